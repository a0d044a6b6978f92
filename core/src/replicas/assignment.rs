//! Where the replicas of a group are, as far as this node knows.
//!
//! The creation record of a group names the replicas it began with, the metadata those it shall have and those that leave it. Invariant: a
//! replica that the newest metadata seen here do not place anywhere has no node: nothing is sent to it, nothing of it is
//! taken, and it counts as down, because its directory was replaced or the group has removed it. Who is a member is the group's own
//! knowledge, and nothing here.

use crate::{
    ids::{NodeId, ReplicaId},
    metadata::{GroupCreation, GroupMember, Partition},
};

/// In rank order: the preferred leader first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaAssignment(Vec<(ReplicaId, NodeId)>);

impl ReplicaAssignment {
    /// Until the metadata are known.
    pub(super) fn of_creation(creation: &GroupCreation) -> Self {
        Self::of_members(&creation.members)
    }

    pub(super) fn of_members(members: &[GroupMember]) -> Self {
        Self(members.iter().map(|member| (member.replica, member.node)).collect())
    }

    pub(crate) fn of_partition(partition: &Partition) -> Self {
        let count = if planted!(PlacesFollowTarget) { partition.replicas.len() } else { usize::MAX };
        Self(partition.all_replicas().take(count).map(|replica| (replica.id, replica.node)).collect())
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
