//! Compares a table that has a key. Each side is read in chunks, whose keys are looked up on the other side, so the
//! two may sort differently.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::{
    DIFFERENCES_MAX, PAUSE,
    cells::{Cells, Side, hash},
    pair::{Pair, cells},
};
use crate::{Error, Result, Value, connector::database::capture::Log};

/// So many rows are watched at a time, by the command and by a worker.
const SUSPECTS_MAX: usize = 100_000;
const BACKGROUND_SUSPECTS_MAX: usize = 256;
/// A row that changes so often before its copy is seen to be equal cannot be compared.
const CHANGES_MAX: u32 = 3;

/// A row that has differed.
struct Suspect {
    /// Its key, with the types of the side where it was found.
    key: Vec<Value>,
    /// The hash of the source's row.
    version: u64,
    unchanged_since: Instant,
    changes: u32,
}

impl<L: Log> Pair<'_, '_, L> {
    pub(super) async fn compare_by_keys(&mut self) -> Result<()> {
        self.scan(Side::Source).await?;
        if self.report.may_have_more { Ok(()) } else { self.scan(Side::Copy).await }
    }

    /// Looks for each row of this side on the other.
    async fn scan(&mut self, side: Side) -> Result<()> {
        let is_background = self.verification.background.is_some();
        let suspects_max = if is_background { BACKGROUND_SUSPECTS_MAX } else { SUSPECTS_MAX };
        let mut suspects = BTreeMap::new();
        while !is_background || self.report.differences.is_empty() {
            let rows = match side {
                Side::Source => self.source.next_rows().await.and_then(|rows| self.expose(rows))?,
                Side::Copy => self.copy.next_rows().await?,
            };
            if rows.is_empty() {
                return self.settle(side, suspects).await;
            }
            let values =
                |row: &Vec<Value>| self.key.iter().map(|&at| row[self.columns[at].place(side).index].clone()).collect();
            let keys = Vec::from_iter(rows.iter().map(values));
            let others = match side {
                Side::Source => {
                    self.report.rows += rows.len() as u64;
                    self.look_up(Side::Copy, side, &keys).await?
                }
                Side::Copy => self.look_up_keys_of_copy(&keys).await?,
            };
            for (row, key) in rows.iter().zip(keys) {
                let row = cells(&self.columns, side, row);
                let version = match (side, others.get(&self.key_of(&row))) {
                    (Side::Source, other) if other != Some(&row) => hash(Some(&row)),
                    (Side::Copy, None) => hash(None),
                    // The scan of the source has compared the rows that both sides have.
                    _ => continue,
                };
                suspects
                    .insert(self.key_of(&row), Suspect { key, version, unchanged_since: Instant::now(), changes: 0 });
            }
            self.rest(Duration::ZERO).await;
            if suspects.len() >= suspects_max {
                self.settle(side, std::mem::take(&mut suspects)).await?;
            }
        }
        Ok(())
    }

    /// Looks for keys of the copy in the source, whose server may refuse them as malformed.
    async fn look_up_keys_of_copy(&mut self, keys: &[Vec<Value>]) -> Result<BTreeMap<Cells, Cells>> {
        let found = self.look_up(Side::Source, Side::Copy, keys).await;
        // A table that was dropped or altered meanwhile fails without any key too.
        if found.as_ref().is_err_and(|error| !error.is_retriable()) && self.source.has_value(None).await.is_ok() {
            self.report
                .differences
                .push("the copy has a key that does not fit the type of the source's key".to_owned());
        }
        found
    }

    /// The rows of one `side` by their keys. The `keys` have the types of the side `origin`.
    async fn look_up(&mut self, side: Side, origin: Side, keys: &[Vec<Value>]) -> Result<BTreeMap<Cells, Cells>> {
        let fields = Vec::from_iter(self.key.iter().map(|&at| self.columns[at].place(origin).field.clone()));
        let rows = match side {
            Side::Source => self.source.look_up(&fields, keys).await.and_then(|rows| self.expose(rows))?,
            Side::Copy => self.copy.look_up(&fields, keys).await?,
        };
        Ok(rows.iter().map(|row| cells(&self.columns, side, row)).map(|row| (self.key_of(&row), row)).collect())
    }

    fn key_of(&self, row: &Cells) -> Cells {
        self.key.iter().map(|&at| row[at].clone()).collect()
    }

    /// Looks at the suspects of one side again and again, until each was equal once or surely differs.
    async fn settle(&mut self, origin: Side, mut suspects: BTreeMap<Cells, Suspect>) -> Result<()> {
        let wait = self.verification.wait;
        let began = Instant::now();
        let mut first_version = None;
        let mut looks = 0;
        while !suspects.is_empty() {
            let keys = Vec::from_iter(suspects.values().map(|suspect| suspect.key.clone()));
            let ours = self.look_up(Side::Source, origin, &keys).await?;
            let read_at = Instant::now();
            let is_quiet = self.catch_up().await?;
            let theirs = self.look_up(Side::Copy, origin, &keys).await?;
            // In a worker, catching up has shown that the sink runs.
            let is_written = self.verification.background.is_some() || {
                let version = self.copy.version().await?;
                *first_version.get_or_insert_with(|| version.clone()) != version
            };
            looks += 1;
            for (key, mut suspect) in std::mem::take(&mut suspects) {
                let ours = ours.get(&key);
                let theirs = theirs.get(&key);
                if ours == theirs || ours.is_none() && self.report.may_have_more {
                    continue;
                }
                let has_changed = hash(ours) != suspect.version;
                if has_changed {
                    suspect.version = hash(ours);
                    suspect.unchanged_since = read_at;
                    suspect.changes += 1;
                }
                let is_busy = suspect.changes >= CHANGES_MAX;
                // At the first look, the copy may already have a change that followed the read of the source.
                let is_certain = looks > 1 && !has_changed && (is_quiet || read_at - suspect.unchanged_since >= wait);
                if is_busy && is_written && theirs.is_some() && began.elapsed() >= wait {
                    self.report.changing += 1;
                } else if is_certain || is_busy && read_at - began >= 2 * wait {
                    self.report.differences.push(self.describe_difference(ours, theirs));
                } else {
                    suspects.insert(key, suspect);
                }
            }
            self.rest(if suspects.is_empty() { Duration::ZERO } else { PAUSE }).await;
        }
        if self.report.differences.len() > DIFFERENCES_MAX {
            return Err(Error::fatal(format!(
                "the comparison has ended early, after more than {DIFFERENCES_MAX} differences"
            )));
        }
        Ok(())
    }

    fn describe_difference(&self, ours: Option<&Cells>, theirs: Option<&Cells>) -> String {
        let key = self.describe(self.key.clone(), ours.or(theirs).expect("one side has a row that differs"));
        match (ours, theirs) {
            (Some(ours), Some(theirs)) => {
                let columns = (0..ours.len()).filter(|&at| ours[at] != theirs[at]);
                format!(
                    "the row {key} has {}, and its copy {}",
                    self.describe(columns.clone(), ours),
                    self.describe(columns, theirs)
                )
            }
            (Some(_), None) => format!("the row {key} is missing in the copy"),
            (None, _) => format!("the row {key} is only in the copy"),
        }
    }
}
