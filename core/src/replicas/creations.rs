//! Tracks the replicas that are assigned to this node but not created yet.
//!
//! A topic may have ten thousand partitions, so replicas are created a few per turn; otherwise peers would consider
//! this node dead. Invariant: a replica that the image assigns here exists, is pending, or was permanently removed. One
//! that is unassigned while pending is not created.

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
    /// Groups whose replica is yet to be created. All nodes go in id order, so a group's replicas appear together.
    pending: BTreeSet<GroupId>,
    /// Groups that must wait, because their previous replica on this node still has files or pending reads.
    deferred: BTreeSet<GroupId>,
    /// The WAL writes that hold replicas' removal records, until they are durable.
    ending: BTreeMap<GroupId, WriteNumber>,
    /// Removed replicas that the image may still assign here, because a restart replays older metadata.
    destroyed: BTreeSet<(GroupId, ReplicaId)>,
    /// How many more replicas this turn may create.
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

    /// Records a removed replica, whose removal record is in WAL write `write`.
    pub(super) fn replica_ended(&mut self, group: GroupId, replica: ReplicaId, write: WriteNumber) {
        self.ending.insert(group, write);
        self.destroyed.insert((group, replica));
    }

    pub(super) fn forget_destroyed(&mut self, mut is_gone: impl FnMut(GroupId) -> bool) {
        self.destroyed.retain(|(group, _)| !is_gone(*group));
    }
}

impl Replicas {
    /// Creates pending replicas, up to the turn's limit. `has_traces`: a group's earlier replica has files or reads.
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
            // Never recreate a removed replica from an old image: it would vote with an empty log.
            if self.replicas.contains_key(&group)
                || self.creations.destroyed.range((group, own)..).next().is_some_and(|(of, _)| *of == group)
            {
                continue;
            }
            // Wait until the previous replica is gone: it uses the same file names, and crash recovery requires its
            // removal to be durable before the new replica is created.
            if has_traces(group) || self.is_ending(group) {
                self.creations.deferred.insert(group);
                continue;
            }
            let (assignment, has_moved) = (ReplicaAssignment::of_partition(partition), partition.has_moved());
            self.creations.room -= 1;
            self.create_group(config, image, network, process, now, (creation, own));
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.reassign(assignment, has_moved);
            }
        }
    }

    /// Queues the deferred creations again. Called periodically.
    pub(crate) fn retry_deferred(&mut self) {
        self.creations.ending.retain(|_, write| *write > self.wal.durable());
        self.creations.pending.append(&mut self.creations.deferred);
    }

    /// Resets the limit per turn. Returns whether creations are still pending.
    pub(crate) fn end_turn(&mut self) -> bool {
        self.creations.room = CREATIONS_MAX;
        !self.creations.pending.is_empty()
    }

    pub(crate) fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.creations.destroyed.contains(&(group, replica))
    }

    /// The removed replicas, which checkpoints store.
    pub(crate) fn destroyed(&self) -> &BTreeSet<(GroupId, ReplicaId)> {
        &self.creations.destroyed
    }

    pub(crate) fn is_ending(&self, group: GroupId) -> bool {
        self.creations.ending.get(&group).is_some_and(|write| *write > self.wal.durable())
    }

    /// Queues the replicas that a change of the image places on this node.
    pub(crate) fn queue_assigned(&mut self, process: &Process, delta: &MetadataDelta) {
        let placed = delta.creations(self.node, process.identity().directory).map(|(creation, _)| creation.group);
        self.creations.pending.extend(placed.filter(|group| !self.replicas.contains_key(group)));
    }

    /// Creates a new replica of the group if the image places one here.
    pub(crate) fn expect_replica(&mut self, group: GroupId) {
        self.creations.pending.insert(group);
    }
}
