//! Which replicas that the metadata place on this node are still to come.
//!
//! A topic may have ten thousand partitions. Their replicas are created some at a time: a turn for all of them takes so long
//! that others take this node for dead. Invariant: a group that the image places here has its replica, or stands here, or
//! its replica was removed for good. What is not placed here any more when its turn comes is not created.

use std::collections::{BTreeMap, BTreeSet};

use super::{Broker, replica_assignment::ReplicaAssignment};
use crate::{
    ids::{GroupId, ReplicaId, WriteNumber},
    limits::CREATIONS_MAX,
    time::Now,
};

#[derive(Debug)]
pub(super) struct Creations {
    /// Created in the order of their ids, so that the members of a group come to be at about the same time.
    pending: BTreeSet<GroupId>,
    /// Groups whose earlier replica on this node still has files or reads.
    deferred: BTreeSet<GroupId>,
    /// The WAL writes that hold the ends of replicas, until they are durable.
    ending: BTreeMap<GroupId, WriteNumber>,
    /// Replicas that this node removed and that its image may still show, because it is read again after a start.
    destroyed: BTreeSet<(GroupId, ReplicaId)>,
    /// How many more this turn has room for.
    room: usize,
}

impl Creations {
    pub(super) fn new(destroyed: BTreeSet<(GroupId, ReplicaId)>) -> Self {
        let (pending, deferred, ending) = Default::default();
        Self { pending, deferred, ending, destroyed, room: CREATIONS_MAX }
    }

    pub(super) fn add(&mut self, groups: impl Iterator<Item = GroupId>) {
        self.pending.extend(groups);
    }

    pub(super) fn is_pending(&self, group: GroupId) -> bool {
        self.pending.contains(&group) || self.deferred.contains(&group)
    }

    /// Called periodically.
    pub(super) fn retry_deferred(&mut self, durable: WriteNumber) {
        self.ending.retain(|_, write| *write > durable);
        self.pending.append(&mut self.deferred);
    }

    /// `write` holds the record of a replica's end.
    pub(super) fn replica_ended(&mut self, group: GroupId, replica: ReplicaId, write: WriteNumber) {
        self.ending.insert(group, write);
        self.destroyed.insert((group, replica));
    }

    pub(super) fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.destroyed.contains(&(group, replica))
    }

    /// A checkpoint records them.
    pub(super) fn destroyed(&self) -> &BTreeSet<(GroupId, ReplicaId)> {
        &self.destroyed
    }

    pub(super) fn forget_destroyed(&mut self, mut is_gone: impl FnMut(GroupId) -> bool) {
        self.destroyed.retain(|(group, _)| !is_gone(*group));
    }

    pub(super) fn is_ending(&self, group: GroupId, durable: WriteNumber) -> bool {
        self.ending.get(&group).is_some_and(|write| *write > durable)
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
            if self.replicas.contains_key(&group)
                || self.creations.destroyed.range((group, own)..).next().is_some_and(|(of, _)| *of == group)
            {
                continue;
            }
            // Both replicas use the same file names. Recovery also relies on the end of one being durable before the next begins.
            if self.logs.has_traces_of(group) || self.creations.is_ending(group, self.wal.durable()) {
                self.creations.deferred.insert(group);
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
