//! A node's health, for operators: [`readiness`] for rollouts, and [`reports`] for `kauri doctor`.
//!
//! Invariant: both are computed on demand and never affect the broker's decisions.

pub(super) mod readiness;
pub(super) mod reports;

use crate::{
    ids::{AssignmentNumber, GroupId, NodeId, ReplicaId},
    metadata::{MetadataImage, Node, Partition, Replica},
};

/// The replicas that the metadata names for a partition or for the metadata group.
pub(super) struct Assignment {
    group: GroupId,
    number: AssignmentNumber,
    replicas: Vec<Replica>,
    /// The nodes whose replicas must be voters now. Excludes replicas that a move may still be adding or have removed.
    required: Vec<NodeId>,
}

impl Assignment {
    fn of_metadata(image: &MetadataImage) -> Self {
        let replica = |node: &Node| Replica { id: node.metadata_replica, node: node.id, directory: node.directory };
        Self {
            group: GroupId::METADATA,
            number: image.metadata_assignment(),
            replicas: image.nodes().map(replica).collect(),
            required: image.nodes().filter(|node| node.voter).map(|node| node.id).collect(),
        }
    }

    fn of_partition(partition: &Partition) -> Self {
        Self {
            group: partition.group,
            number: partition.assignment,
            replicas: partition.all_replicas().copied().collect(),
            required: if partition.moving.is_some() { Vec::new() } else { partition.nodes() },
        }
    }

    fn replica(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Whether a voter was lost with its data directory. Replica ids and assignment numbers share one counter, so an
    /// unlisted voter with an id above this assignment's number is not lost, only newer than the local metadata.
    fn is_lost(&self, voter: ReplicaId) -> bool {
        voter.0 < self.number.0 && self.replica(voter).is_none()
    }
}
