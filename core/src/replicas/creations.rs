//! Which replicas that the metadata place on this node are still to come.
//!
//! A topic may have ten thousand partitions. Their replicas are created some at a time: a turn for all of them takes so long
//! that others take this node for dead. Invariant: a group that the image places here has its replica, or stands here, or
//! its replica was removed for good. What is not placed here any more when its turn comes is not created.

use std::collections::{BTreeMap, BTreeSet};

use super::{Replicas, assignment::ReplicaAssignment};
use crate::{
    config::NodeConfig,
    ids::{GroupId, ReplicaId, WriteNumber},
    limits::CREATIONS_MAX,
    metadata::{MetadataDelta, MetadataImage},
    network::Network,
    process::Process,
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

    pub(super) fn is_pending(&self, group: GroupId) -> bool {
        self.pending.contains(&group) || self.deferred.contains(&group)
    }

    /// `write` holds the record of a replica's end.
    pub(super) fn replica_ended(&mut self, group: GroupId, replica: ReplicaId, write: WriteNumber) {
        self.ending.insert(group, write);
        self.destroyed.insert((group, replica));
    }

    pub(super) fn forget_destroyed(&mut self, mut is_gone: impl FnMut(GroupId) -> bool) {
        self.destroyed.retain(|(group, _)| !is_gone(*group));
    }
}

impl Replicas {
    /// Creates replicas that are still to come, as many as this turn has room for.
    /// `has_traces`: whether an earlier replica of a group still has files or reads.
    pub(crate) fn create(
        &mut self,
        config: &NodeConfig,
        image: &MetadataImage,
        network: &Network,
        process: &mut Process,
        now: Now,
        has_traces: impl Fn(GroupId) -> bool,
    ) {
        while self.creations.room > 0
            && let Some(group) = self.creations.pending.pop_first()
        {
            let Some((topic, index)) = image.topic_of_group(group) else { continue };
            let (Some(creation), Some(partition)) = (topic.creation(index), topic.partition(index)) else { continue };
            let Some(own) = partition.replica_in(self.node, process.identity().directory) else { continue };
            // A replica that was removed is not there again because an old image is: it would vote with an empty log.
            if self.replicas.contains_key(&group)
                || self.creations.destroyed.range((group, own)..).next().is_some_and(|(of, _)| *of == group)
            {
                continue;
            }
            // Both replicas use the same file names. Recovery also relies on the end of one being durable before the next begins.
            if has_traces(group) || self.is_ending(group) {
                self.creations.deferred.insert(group);
                continue;
            }
            let (places, has_moved) = (ReplicaAssignment::of_partition(partition), partition.has_moved());
            self.creations.room -= 1;
            self.create_group(config, image, network, process, now, (creation, own));
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.place(places, has_moved);
            }
        }
    }

    /// Called periodically.
    pub(crate) fn retry_deferred(&mut self) {
        self.creations.ending.retain(|_, write| *write > self.wal.durable());
        self.creations.pending.append(&mut self.creations.deferred);
    }

    /// The next turn has room again. Whether it is needed.
    pub(crate) fn end_turn(&mut self) -> bool {
        self.creations.room = CREATIONS_MAX;
        !self.creations.pending.is_empty()
    }

    pub(crate) fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.creations.destroyed.contains(&(group, replica))
    }

    /// A checkpoint records them.
    pub(crate) fn destroyed(&self) -> &BTreeSet<(GroupId, ReplicaId)> {
        &self.creations.destroyed
    }

    pub(crate) fn is_ending(&self, group: GroupId) -> bool {
        self.creations.ending.get(&group).is_some_and(|write| *write > self.wal.durable())
    }

    /// Queues the replicas that a change of the image places on this node.
    pub(crate) fn expect_placed(&mut self, process: &Process, delta: &MetadataDelta) {
        let placed = delta.creations(self.node, process.identity().directory).map(|(creation, _)| creation.group);
        self.creations.pending.extend(placed.filter(|group| !self.replicas.contains_key(group)));
    }

    /// Creates a new replica of the group if the image places one here.
    pub(crate) fn expect_replica(&mut self, group: GroupId) {
        self.creations.pending.insert(group);
    }
}
