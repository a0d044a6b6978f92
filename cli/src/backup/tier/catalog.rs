//! Finds the tiers, topics and objects in a store, without their cluster.
//!
//! Invariant: nothing here can write, and a request that fails is an error and never a missing object.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kauri::store::Store;
use kauri_core::{
    ids::{GroupId, Offset},
    io::StorePage,
    log::segment::Row,
    metadata::{
        tier::{Tier, Tombstone},
        tier_description::{Bounds, Description, DescriptionError},
    },
    time::Wall,
};
use kauri_protocol::wire::Uuid;

use super::TierError;
use crate::storage::with_retries;

pub(super) const REQUESTS_AT_ONCE: usize = 16;
/// Holds the index of more than 400 blocks, and an object has a few dozen.
const TAIL_BYTES: u64 = 16 << 10;

/// A store that is only read.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) store: &'a Store,
    /// How long a failing request is repeated.
    pub(super) timeout: Duration,
}

pub(super) struct StoredTopic {
    /// The directory of its tier. It is empty if the location is that directory.
    pub(super) tier: String,
    pub(super) id: Uuid,
    /// The newest one of its partitions.
    pub(super) description: Option<Description>,
    /// Set if its cluster has deleted it, and keeps its objects only for a while.
    pub(super) deleted_at: Option<Wall>,
    /// The groups that have a directory or a description.
    groups: BTreeSet<GroupId>,
    bounds: BTreeMap<GroupId, Bounds>,
}

pub(super) struct StoredPartition {
    /// `None` without a description of its own.
    pub(super) bounds: Option<Bounds>,
    /// By their ends, and without those before the log start. Pages are among them, because their names look alike.
    pub(super) objects: Vec<StoredObject>,
}

pub(super) struct StoredObject {
    pub(super) name: Rc<str>,
    pub(super) end: Offset,
    pub(super) size: u64,
}

/// The directories of the tiers in the listing of a location.
pub(crate) fn tiers_in(location: StorePage) -> impl Iterator<Item = String> {
    location.directories.into_iter().filter(|name| name.parse::<Uuid>().is_ok())
}

impl StoredTopic {
    /// Without a description, the id stands in for it.
    pub(super) fn name(&self) -> String {
        self.description.as_ref().map_or_else(|| self.id.to_string(), |it| it.topic.clone())
    }

    /// In the order of the partitions. Those that were added later have higher groups.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        let described = self.description.as_ref().map_or(&[][..], |it| &it.groups);
        let later = self.groups.iter().filter(|group| !described.contains(group));
        described.iter().chain(later).copied().collect()
    }

    /// Whether the numbers of some partitions are inferred from the order of their directories.
    pub(super) fn has_unnumbered_partitions(&self) -> bool {
        self.description.as_ref().is_none_or(|it| it.groups.len() < self.groups().len())
    }
}

impl StoredPartition {
    /// The end of what was uploaded, whether the store still has it or not.
    pub(super) fn end(&self) -> Offset {
        let stored = self.objects.last().map(|object| object.end).unwrap_or_default();
        let bounds = self.bounds.unwrap_or_default();
        stored.max(bounds.uploaded_end).max(bounds.log_start)
    }
}

impl Source<'_> {
    /// The topics of all tiers. The location is a `remote_storage`, or the directory of one tier in it.
    pub(super) async fn topics(self) -> Result<Vec<StoredTopic>, TierError> {
        let mut topics = self.topics_of("").await?;
        for tier in tiers_in(self.list("").await?) {
            topics.extend(self.topics_of(&tier).await?);
        }
        topics.sort_by_key(StoredTopic::name);
        Ok(topics)
    }

    pub(super) async fn topics_of(self, tier: &str) -> Result<Vec<StoredTopic>, TierError> {
        let listed = self.list(tier).await?;
        let described = listed.objects.iter().filter_map(|(name, _)| name.strip_suffix(Description::SUFFIX));
        let directories: BTreeSet<&str> = described.chain(listed.directories.iter().map(String::as_str)).collect();
        let reads = directories.into_iter().filter_map(|directory| {
            let group = Tier::group_in(directory)?;
            let id = topic_in(directory)?;
            Some(async move { (id, group, self.description(path(tier, directory) + Description::SUFFIX).await) })
        });
        let mut reads = stream::iter(reads).buffered(REQUESTS_AT_ONCE);
        let mut topics = BTreeMap::new();
        while let Some((id, group, description)) = reads.next().await {
            let topic = topics.entry(id).or_insert_with(|| StoredTopic {
                tier: tier.to_owned(),
                id,
                description: None,
                deleted_at: None,
                groups: BTreeSet::new(),
                bounds: BTreeMap::new(),
            });
            topic.groups.insert(group);
            let Some(description) = description? else { continue };
            topic.bounds.insert(group, description.bounds);
            if topic.description.as_ref().is_none_or(|known| known.version < description.version) {
                topic.description = Some(description);
            }
        }
        for tombstone in listed.objects.iter().filter_map(|(name, _)| Tombstone::parse(name)) {
            if let Some(topic) = topic_in(tombstone.directory).and_then(|id| topics.get_mut(&id)) {
                topic.deleted_at = Some(tombstone.at);
            }
        }
        Ok(topics.into_values().collect())
    }

    /// `None` if it is missing or damaged.
    async fn description(self, name: String) -> Result<Option<Description>, TierError> {
        let Some(object) = self.get(&name, Store::WHOLE).await? else { return Ok(None) };
        match Description::from_object(&object) {
            Ok(description) => Ok(Some(description)),
            Err(DescriptionError::Damaged) => Ok(None),
            Err(DescriptionError::NewerFormat) => Err(TierError::NewerFormat(name)),
        }
    }

    pub(super) async fn partitions(self, topic: &StoredTopic) -> Result<Vec<StoredPartition>, TierError> {
        let listings = topic.groups().into_iter().map(|group| self.partition(topic, group));
        stream::iter(listings).buffered(REQUESTS_AT_ONCE).try_collect().await
    }

    pub(super) async fn partition(self, topic: &StoredTopic, group: GroupId) -> Result<StoredPartition, TierError> {
        let directory = path(&topic.tier, &format!("{group}-{}", topic.id));
        let bounds = topic.bounds.get(&group).copied();
        let mut objects = Vec::new();
        for (name, size) in self.list(&directory).await?.objects {
            // Only the temporary file of an unfinished upload has an extension.
            if let Some(end) = Row::end_in(&name).filter(|_| !name.contains('.'))
                && end > bounds.unwrap_or_default().log_start
            {
                objects.push(StoredObject { name: path(&directory, &name).into(), end, size });
            }
        }
        Ok(StoredPartition { bounds, objects })
    }

    /// Empty for a page, and for an object that is gone or has a damaged index.
    pub(super) async fn blocks(self, object: &StoredObject) -> Result<Vec<Row>, TierError> {
        if object.size == 0 {
            return Ok(Vec::new());
        }
        let tail = self.get(&object.name, object.size.saturating_sub(TAIL_BYTES)..object.size).await?;
        Ok(tail.and_then(|tail| Row::blocks_in_tail(&tail, object.size, object.end)).unwrap_or_default())
    }

    pub(super) async fn get(self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, TierError> {
        with_retries(self.timeout, || self.store.get(name, range.clone())).await.map_err(TierError::Store)
    }

    pub(super) async fn list(self, directory: &str) -> Result<StorePage, TierError> {
        with_retries(self.timeout, || self.store.list(directory)).await.map_err(TierError::Store)
    }
}

fn topic_in(directory: &str) -> Option<Uuid> {
    Tier::topic_in(directory).map(|topic| topic.0)
}

fn path(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}
