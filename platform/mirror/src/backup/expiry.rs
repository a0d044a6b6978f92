//! Deletes old catalogs, and then the objects that no catalog needs. docs/design/backups.md has the argument.
//!
//! Invariant: a run deletes only while it is announced and no other run is. An object goes only if it was listed before
//! the runs were, and those before the catalogs.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use kauri_protocol::wire::Str;

use super::{
    Catalog, CreateOptions, Defect, Error, Event, Repository, Result, Run,
    names::{CatalogName, DATA, DataName, State},
    repository::REQUESTS_AT_ONCE,
};

/// Backups expire in this many steps within the time that they are kept, because each step reads all catalogs.
const STEPS: i64 = 10;

/// What a run has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expired {
    pub backups: usize,
    /// With pages.
    pub objects: usize,
}

impl Repository<'_> {
    /// `own` must be announced, and have written `catalog`. `hidden_of` selects the topics that its login may not see.
    pub(super) async fn expire(
        &self,
        own: Run,
        catalog: &Catalog,
        options: &CreateOptions,
        hidden_of: impl AsyncFn(Vec<Str>) -> Result<Vec<Str>>,
        on_progress: &dyn Fn(Event<'_>),
    ) -> Result<Expired> {
        let mut expired = Expired::default();
        let has_unlocked = self.unlock_abandoned(own, options.abandoned_after).await?;
        if !self.is_alone(own, on_progress).await? {
            return Ok(expired);
        }
        let outdated = self.outdated(own, catalog, options.keep, hidden_of, on_progress).await?;
        if outdated.is_empty() && !has_unlocked {
            return Ok(expired);
        }
        self.delete_all(outdated.iter().map(CatalogName::to_string)).await?;
        expired.backups = outdated.iter().filter(|name| name.state == State::Complete).count();

        let mut files = self.list(DATA).await?;
        // A run that has begun meanwhile may have read a catalog that is gone now.
        if !self.is_alone(own, on_progress).await? {
            return Ok(expired);
        }
        let inventory = self.inventory(self.catalog_names().await?.into_iter()).await?;
        if let Some(damage) = inventory.damage.first() {
            return Err(Error::Unreadable { name: damage.name.clone(), defect: damage.defect });
        }
        files.retain(|file| DataName::parse(file).is_some_and(|name| !inventory.needs(&name)));
        self.delete_all(files.iter().map(|file| format!("{DATA}/{file}"))).await?;
        Ok(Expired { objects: files.len(), ..expired })
    }

    /// Unlocks the runs that have written no checkpoint for this long. Returns whether there were any.
    async fn unlock_abandoned(&self, own: Run, after: Duration) -> Result<bool> {
        let since_ms = self.clock.now().wall_ms.saturating_sub(millis(after));
        let mut runs = self.announced().await?;
        runs.retain(|run| *run != own && run.started_ms < since_ms);
        if runs.is_empty() {
            return Ok(false);
        }
        for name in self.catalog_names().await? {
            if matches!(name.state, State::Checkpoint(written_ms) if written_ms >= since_ms) {
                runs.remove(&name.run);
            }
        }
        self.delete_all(runs.iter().map(|run| run.announcement())).await?;
        Ok(!runs.is_empty())
    }

    async fn is_alone(&self, own: Run, on_progress: &dyn Fn(Event<'_>)) -> Result<bool> {
        let runs = self.announced().await?;
        if let Some(other) = runs.iter().find(|run| **run != own) {
            on_progress(Event::Warning(&format!(
                "old backups and objects stay for now, because run {other} is under way or was killed; \
                 `kauri backup unlock` removes a killed run"
            )));
        }
        Ok(runs.iter().eq([&own]))
    }

    /// The checkpoints and the expired backups that a newer backup covers.
    async fn outdated(
        &self,
        own: Run,
        catalog: &Catalog,
        keep: Option<Duration>,
        hidden_of: impl AsyncFn(Vec<Str>) -> Result<Vec<Str>>,
        on_progress: &dyn Fn(Event<'_>),
    ) -> Result<BTreeSet<CatalogName>> {
        let cutoff_ms = keep.map(millis).map_or(i64::MIN, |keep_ms| {
            let exact = self.clock.now().wall_ms.max(0).saturating_sub(keep_ms).max(0);
            exact - exact % (keep_ms / STEPS).max(1)
        });
        let (mut outdated, mut kept) = (BTreeSet::new(), Vec::new());
        for &name in self.catalog_names().await?.range(..own.catalog()).rev() {
            let (is_complete, is_old) = (name.state == State::Complete, name.run.started_ms < cutoff_ms);
            if is_complete && !is_old {
                continue;
            }
            let older = match self.catalog(name).await {
                Err(Error::Unreadable { defect: Defect::Damaged(_) | Defect::Missing, .. }) => {
                    outdated.insert(name);
                    continue;
                }
                older => older?,
            };
            let has_expired = is_old && older.written_ms < cutoff_ms;
            let lacking = older.topics.iter().map(|copy| &copy.topic.name).filter(|name| !catalog.has_topic(name));
            let hidden = hidden_of(lacking.cloned().collect()).await?;
            let is_covered = std::iter::once(catalog).chain(&kept).any(|newer| newer.covers(&older, &hidden));
            let is_outdated = if is_complete { has_expired && is_covered } else { has_expired || is_covered };
            if is_outdated {
                outdated.insert(name);
            } else if is_complete && has_expired {
                on_progress(Event::Warning(&format!(
                    "{name} has expired, and stays: it holds topics, ACLs or passwords that this run leaves out"
                )));
                kept.push(older);
            }
        }
        Ok(outdated)
    }

    async fn delete_all(&self, names: impl Iterator<Item = String>) -> Result<()> {
        let deletes = names.map(|name| async move { self.delete(&name).await });
        stream::iter(deletes).buffer_unordered(REQUESTS_AT_ONCE).try_collect().await
    }
}

fn millis(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}
