//! Maps the replicas of a group to their nodes.
//!
//! A group's creation record lists its initial replicas; the metadata lists its target and leaving replicas. Invariant:
//! a replica that this node's metadata does not assign has no node. No messages are exchanged with it and it counts as
//! down, because its directory was replaced or the group removed it. Raft membership is tracked separately.

use crate::{
    ids::{NodeId, ReplicaId},
    metadata::{GroupCreation, GroupMember, Partition},
};

/// A group's replicas and their nodes, in rank order: the preferred leader first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaAssignment(Vec<(ReplicaId, NodeId)>);

impl ReplicaAssignment {
    /// The initial assignment, used until the metadata is known.
    pub(super) fn of_creation(creation: &GroupCreation) -> Self {
        Self::of_members(&creation.members)
    }

    pub(super) fn of_members(members: &[GroupMember]) -> Self {
        Self(members.iter().map(|member| (member.replica, member.node)).collect())
    }

    pub(crate) fn of_partition(partition: &Partition) -> Self {
        Self(partition.all_replicas().map(|replica| (replica.id, replica.node)).collect())
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.0.iter().find(|(id, _)| *id == replica).map(|(_, node)| *node)
    }

    pub(crate) fn ranked(&self) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        self.0.iter().copied()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().map(|(_, node)| *node)
    }
}
