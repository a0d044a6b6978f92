//! Hides new partitions from clients until they accept records.
//!
//! Clients that cache metadata, or do not retry, fail for seconds on a partition without a leader. Kafka appoints
//! leaders when it creates partitions; here they are elected, which takes some milliseconds. So CreateTopics responds,
//! and Metadata shows the partitions, only when each has a serving leader on a node that counts as up.
//!
//! Invariant: a new partition is hidden only until its first leader, and at most for [`HIDDEN_MAX`]. It then stays
//! visible, even without a leader. A starting node hides nothing.

use std::{collections::BTreeMap, time::Duration};

use super::{Cluster, Host};
use crate::{
    ids::GroupId,
    metadata::{MetadataDelta, Topic},
    time::{Monotonic, Now},
};

/// After this long, a partition is shown even without a leader.
const HIDDEN_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct NewPartitions {
    hidden: BTreeMap<GroupId, Hidden>,
    /// A lower bound on the ids of groups created by later images.
    next: GroupId,
}

#[derive(Debug)]
struct Hidden {
    /// When the partition is shown even without a leader.
    until: Monotonic,
    /// How many partitions its topic had before the change that added it.
    count_before: usize,
}

impl NewPartitions {
    /// Hides the partitions that an image adds, unless `is_starting`: a starting node also replays old creations.
    pub(super) fn follow(&mut self, now: Now, delta: &MetadataDelta, is_starting: bool) {
        for group in delta.deletions() {
            self.hidden.remove(&group);
        }
        let known = self.next;
        for topic in delta.created.iter().chain(&delta.changed) {
            // Group ids only increase, so the new partitions come last.
            let count_before = topic.partitions.partition_point(|partition| partition.group < known);
            for partition in &topic.partitions[count_before..] {
                self.next = self.next.max(GroupId(partition.group.0 + 1));
                if !is_starting {
                    self.hidden.insert(partition.group, Hidden { until: now.monotonic + HIDDEN_MAX, count_before });
                }
            }
        }
    }

    pub(super) fn is_shown(&self, group: GroupId) -> bool {
        !self.hidden.contains_key(&group)
    }

    /// How many partitions of a topic clients see; 0 hides the topic. Partitions that were added together appear
    /// together: otherwise producers would hash keys to the wrong partitions until their next metadata refresh.
    pub(super) fn shown_of(&self, topic: &Topic) -> usize {
        let partitions = &topic.partitions;
        if self.hidden.is_empty() {
            return partitions.len();
        }
        let first_hidden = partitions.iter().find(|one| !self.is_shown(one.group));
        first_hidden.map_or(partitions.len(), |partition| self.hidden[&partition.group].count_before)
    }
}

impl Cluster {
    /// Shows a hidden partition if clients can be sent to its leader now, or if it has been hidden for too long.
    pub(super) fn reveal_partition(&mut self, host: &mut Host<'_>, now: Now, group: GroupId) {
        let Some(Hidden { until, .. }) = self.new_partitions.hidden.get(&group) else { return };
        if now.monotonic >= *until
            || self.leaders.record(group).is_some()
                && self.reachable_leader(host.network, host.replicas, group).is_some()
        {
            self.new_partitions.hidden.remove(&group);
            host.waits.wake(group);
        }
    }

    pub(crate) fn reveal_partitions(&mut self, host: &mut Host<'_>, now: Now) {
        let hidden: Vec<GroupId> = self.new_partitions.hidden.keys().copied().collect();
        hidden.into_iter().for_each(|group| self.reveal_partition(host, now, group));
    }
}
