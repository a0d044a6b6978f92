//! Which replicas that the metadata place on this node are still to come.
//!
//! A topic may have ten thousand partitions. Their replicas are created some at a time: a turn for all of them takes so long
//! that others take this node for dead. Invariant: a group that the image places here has its replica, or stands here, or
//! its replica was removed for good. What is not placed here any more when its turn comes is not created.

use std::collections::BTreeSet;

use super::{Broker, replica_assignment::ReplicaAssignment};
use crate::{ids::GroupId, limits::CREATIONS_MAX, time::Now};

#[derive(Debug)]
pub(super) struct Creations {
    /// Created in the order of their ids, so that the members of a group come to be at about the same time.
    pending: BTreeSet<GroupId>,
    /// How many more this turn has room for.
    room: usize,
}

impl Default for Creations {
    fn default() -> Self {
        Self { pending: BTreeSet::new(), room: CREATIONS_MAX }
    }
}

impl Creations {
    pub(super) fn add(&mut self, groups: impl Iterator<Item = GroupId>) {
        self.pending.extend(groups);
    }

    pub(super) fn is_pending(&self, group: GroupId) -> bool {
        self.pending.contains(&group)
    }

    /// The next turn has room again. Whether it is needed.
    pub(super) fn end_turn(&mut self) -> bool {
        self.room = CREATIONS_MAX;
        !self.pending.is_empty()
    }
}

impl Broker {
    /// Creates replicas that are still to come, as many as this turn has room for.
    pub(super) fn create_replicas(&mut self, now: Now) {
        while self.creations.room > 0
            && let Some(group) = self.creations.pending.pop_first()
        {
            let Some((topic, index)) = self.image.topic_of_group(group) else { continue };
            let (Some(creation), Some(partition)) = (topic.creation(index), topic.partition(index)) else { continue };
            let Some(own) = partition.replica_in(self.config.node, self.identity.directory) else { continue };
            // A replica that was removed is not there again because an old image is: it would vote with an empty log.
            if self.replicas.contains_key(&group) || self.destroyed.contains(&(group, own)) {
                continue;
            }
            let (places, has_moved) = (ReplicaAssignment::of_partition(partition), partition.has_moved());
            self.creations.room -= 1;
            self.create_group(now, creation, own);
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.place(places, has_moved);
            }
        }
    }
}
