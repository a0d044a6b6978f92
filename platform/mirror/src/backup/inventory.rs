//! All pages and objects that some catalogs need, and the verification of each.
//!
//! Backups share most of their parts, so each part is read once, however many catalogs name it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, future::LocalBoxFuture, stream};
use kauri_protocol::wire::Str;

use super::{
    Defect, Error, Event, Repository, Result, Run,
    catalog::Part,
    names::{CatalogName, DataName},
    partition_label,
    repository::REQUESTS_AT_ONCE,
};

const OBJECTS_AT_ONCE: usize = 4;

/// A catalog, page or object that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// In the store.
    pub name: String,
    pub defect: Defect,
    /// Words for what it holds, with the offsets.
    pub content: String,
    /// The oldest and the newest backup that may need it.
    pub backups: (Run, Run),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    pub backups: usize,
    pub objects: usize,
    /// Of the batches in the objects.
    pub bytes: u64,
    pub damage: Vec<Damage>,
}

#[derive(Clone)]
struct Needed {
    part: Part,
    topic: Str,
    partition: i32,
    /// The lowest of all catalogs. The objects of a page that end before it are not needed.
    log_start: i64,
    backups: (Run, Run),
}

#[derive(Default)]
pub(super) struct Inventory {
    pages: BTreeMap<DataName, Needed>,
    objects: BTreeMap<DataName, Needed>,
    /// If there is any, objects may be missing here.
    pub(super) damage: Vec<Damage>,
}

impl Inventory {
    pub(super) fn needs(&self, name: &DataName) -> bool {
        self.objects.contains_key(name) || self.pages.contains_key(name)
    }
}

impl Needed {
    fn add_to(self, all: &mut BTreeMap<DataName, Self>) {
        let (log_start, (oldest, newest)) = (self.log_start, self.backups);
        let known = all.entry(self.part.name).or_insert(self);
        known.log_start = known.log_start.min(log_start);
        known.backups = (known.backups.0.min(oldest), known.backups.1.max(newest));
    }

    /// The damage that a failed read shows. Other failures are passed on.
    fn damage(&self, error: Error) -> Result<Damage> {
        let Error::Unreadable { name, defect } = error else { return Err(error) };
        let (first, last) = (self.part.start, self.part.end.saturating_sub(1));
        let content = format!("offsets {first} to {last} of {}", partition_label(&self.topic, self.partition));
        Ok(Damage { name, defect, content, backups: self.backups })
    }
}

impl Repository<'_> {
    /// Reads everything that these backups need, and checks it against their catalogs. A backup that expires meanwhile
    /// is left out.
    pub fn verify<'a>(
        &'a self,
        backups: Vec<Run>,
        on_progress: &'a dyn Fn(Event<'_>),
    ) -> LocalBoxFuture<'a, Result<Verified>> {
        Box::pin(self.verify_backups(backups, on_progress))
    }

    async fn verify_backups(&self, mut backups: Vec<Run>, on_progress: &dyn Fn(Event<'_>)) -> Result<Verified> {
        let mut sound = BTreeSet::new();
        loop {
            let Inventory { objects, damage, .. } = self.inventory(backups.iter().map(|it| it.catalog())).await?;
            let mut verified = Verified { backups: backups.len(), objects: 0, bytes: 0, damage };
            let checks = objects.values().map(|needed| {
                let is_known = sound.contains(&needed.part.name);
                async move { (needed, if is_known { Ok(()) } else { self.object(&needed.part).await.map(drop) }) }
            });
            let (mut checks, mut found) = (stream::iter(checks).buffered(OBJECTS_AT_ONCE), BTreeSet::new());
            while let Some((needed, result)) = checks.next().await {
                match result {
                    Ok(()) => found.extend([needed.part.name]),
                    Err(error) => verified.damage.push(needed.damage(error)?),
                }
                verified.objects += 1;
                verified.bytes = verified.bytes.saturating_add(needed.part.bytes);
                on_progress(Event::Progress { bytes: verified.bytes, done: verified.objects, all: objects.len() });
            }
            drop(checks);
            sound = found;
            // A catalog is deleted before its objects. So if all are still there, the damage is real.
            let left = self.backups().await?;
            backups.retain(|backup| left.contains(backup));
            if verified.damage.is_empty() || backups.len() == verified.backups {
                return Ok(verified);
            }
        }
    }

    /// Reads these catalogs and their pages.
    pub(super) async fn inventory(&self, catalogs: impl Iterator<Item = CatalogName>) -> Result<Inventory> {
        let mut all = Inventory::default();
        let reads = catalogs.map(|name| async move { ((name.run, name.run), self.catalog(name).await) });
        let mut reads = stream::iter(reads).buffered(OBJECTS_AT_ONCE);
        while let Some((backups, catalog)) = reads.next().await {
            let topics = match catalog {
                Err(Error::Unreadable { name, defect }) => {
                    all.damage.push(Damage { name, defect, content: "the catalog".to_owned(), backups });
                    continue;
                }
                catalog => catalog?.topics,
            };
            for topic in &topics {
                for (copy, partition) in topic.partitions.iter().zip(0..) {
                    let (topic, log_start) = (&topic.topic.name, copy.position.log_start);
                    let needed = |&part: &Part| Needed { part, topic: topic.clone(), partition, log_start, backups };
                    copy.pages.iter().for_each(|page| needed(page).add_to(&mut all.pages));
                    copy.objects.iter().for_each(|object| needed(object).add_to(&mut all.objects));
                }
            }
        }
        let reads = all.pages.values().map(|page| async move { (page, self.page(&page.part).await) });
        let mut reads = stream::iter(reads).buffered(REQUESTS_AT_ONCE);
        while let Some((page, objects)) = reads.next().await {
            match objects {
                Ok(objects) => {
                    let objects = objects.into_iter().filter(|object| object.end > page.log_start);
                    objects.for_each(|part| Needed { part, ..page.clone() }.add_to(&mut all.objects));
                }
                Err(error) => all.damage.push(page.damage(error)?),
            }
        }
        drop(reads);
        Ok(all)
    }
}
