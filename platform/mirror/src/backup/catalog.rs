//! What a backup holds: its topics, where their batches are, and the offsets of groups.
//!
//! Invariant: a catalog is whole. It names all objects that a restore needs, also those that earlier runs wrote.

use std::collections::BTreeSet;

use kauri_protocol::{messages::cut::ShareProgress, wire::Str};

use super::names::DataName;
use crate::{GroupConfigs, Groups, Pattern, Position, Security, Topic};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Catalog {
    pub cluster_id: Str,
    /// When it was written, in milliseconds since 1970.
    pub written_ms: i64,
    /// The [`Pattern`] that selected the topics.
    pub pattern: Str,
    /// Sorted by name.
    pub topics: Vec<TopicCopy>,
    /// As the source had them. One may be past the end of its copy, by aborted or deleted records only.
    pub groups: Groups,
    pub group_configs: GroupConfigs,
    /// `None` if it was left out.
    pub security: Option<Security>,
    /// Sentences on what the backup cannot guarantee. A consistent cut has none.
    pub limits: Vec<Str>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TopicCopy {
    pub topic: Topic,
    /// One for each of the topic's partitions.
    pub partitions: Vec<PartitionCopy>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionCopy {
    /// What a restore reaches.
    pub position: Position,
    /// Where the next run goes on. The objects after it are the *tail*: they depend on transactions that were open.
    pub(super) stable: Position,
    /// The copy has no value that a tombstone before this offset had deleted, unless it also has that tombstone.
    pub(super) tombstone_horizon: i64,
    pub shares: Vec<ShareProgress>,
    /// Each lists objects. Those come before `objects`.
    pub(super) pages: Vec<Part>,
    pub(super) objects: Vec<Part>,
}

/// Refers to an object or a page. The numbers of a page cover all of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) name: DataName,
    /// The checksum at its end. It tells a sound object from another one that was put in its place.
    pub(super) checksum: u32,
    /// The base offset of the first batch, and the offset after the last.
    pub(super) start: i64,
    pub(super) end: i64,
    /// Of the batches.
    pub(super) bytes: u64,
    /// The lowest and the highest `max_timestamp` of the batches.
    pub(super) oldest_ms: i64,
    pub(super) newest_ms: i64,
}

impl Catalog {
    /// The bytes of all batches. The oldest page or object of a partition may count some that are deleted.
    pub fn bytes(&self) -> u64 {
        self.topics.iter().map(TopicCopy::bytes).fold(0, u64::saturating_add)
    }

    pub fn partitions(&self) -> usize {
        self.topics.iter().map(|copy| copy.partitions.len()).sum()
    }

    /// The consumer groups and share groups that have offsets.
    pub fn group_names(&self) -> BTreeSet<&Str> {
        self.groups.keys().chain(self.topics.iter().flat_map(TopicCopy::share_groups)).collect()
    }

    pub(super) fn has_topic(&self, name: &Str) -> bool {
        self.topics.binary_search_by(|copy| copy.topic.name.cmp(name)).is_ok()
    }

    fn has_passwords(&self) -> bool {
        self.security.iter().flat_map(|it| it.users.values()).any(|credentials| !credentials.is_empty())
    }

    /// Whether this catalog selected all that an older one holds. A topic that it lacks was then deleted, unless it is
    /// `hidden` from the login.
    pub(super) fn covers(&self, older: &Self, hidden: &[Str]) -> bool {
        let has_users = self.security.as_ref().is_some_and(|it| !it.users.is_empty());
        let selects_all = |pattern: Pattern| older.topics.iter().all(|copy| pattern.matches(&copy.topic.name));
        self.cluster_id == older.cluster_id
            && (self.security.is_some() || older.security.is_none())
            && (self.has_passwords() || !has_users || !older.has_passwords())
            && hidden.iter().all(|name| self.has_topic(name))
            && self.pattern.parse().is_ok_and(selects_all)
    }
}

impl TopicCopy {
    pub(super) fn share_groups(&self) -> impl Iterator<Item = &Str> {
        self.partitions.iter().flat_map(|copy| &copy.shares).map(|share| &share.group)
    }

    pub fn bytes(&self) -> u64 {
        self.partitions.iter().map(PartitionCopy::bytes).fold(0, u64::saturating_add)
    }
}

impl PartitionCopy {
    pub fn bytes(&self) -> u64 {
        self.parts().map(|part| part.bytes).fold(0, u64::saturating_add)
    }

    /// The pages, and then the objects that are in none.
    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.pages.iter().chain(&self.objects)
    }

    /// What another run can build on.
    pub(super) fn without_tail(&self) -> Self {
        let objects = self.objects.iter().copied().filter(|object| object.end <= self.stable.end).collect();
        Self { position: self.stable, objects, shares: Vec::new(), pages: self.pages.clone(), ..*self }
    }

    /// Moves to a position, and forgets the parts that lie before its log start.
    pub(super) fn advance(&mut self, position: Position) {
        (self.position, self.stable) = (position, position);
        self.pages.retain(|page| page.end > position.log_start);
        self.objects.retain(|object| object.end > position.log_start);
    }
}

impl Part {
    /// Covers this part and the one that follows it.
    pub(super) fn followed_by(self, next: Self) -> Self {
        Self {
            end: next.end,
            bytes: self.bytes.saturating_add(next.bytes),
            oldest_ms: self.oldest_ms.min(next.oldest_ms),
            newest_ms: self.newest_ms.max(next.newest_ms),
            ..self
        }
    }
}
