//! Sets new target assignments, for an operator (KIP-455) or for the balancer.

use std::collections::BTreeSet;

use kauri_base::{
    ids::{AssignmentNumber, GroupId, ImageVersion, NodeId},
    limits::REPLICAS_MAX,
    time::Wall,
};

use super::MetadataOutcome;
use crate::metadata::{MetadataImage, Move, MoveCause, NodeIntent, Partition, refusal::Refusal, state::MetadataState};

record! {
    /// Each partition succeeds or is refused on its own. At most
    /// [`REASSIGNMENTS_MAX`](kauri_base::limits::REASSIGNMENTS_MAX).
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Reassign {
        pub at: Wall,
        pub partitions: Vec<Reassignment>,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Reassignment {
        pub group: GroupId,
        /// The assignment that the change was planned from. The change is refused if the assignment has changed since.
        pub planned_from: Option<AssignmentNumber>,
        pub change: Change,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Change {
        /// The new target, preferred leader first. Replaces a running move. [`MoveCause::Operator`] pins the partition.
        To(Vec<NodeId>, MoveCause) = 0,
        /// Returns the partition to the nodes that it had before the move.
        Cancel = 1,
        /// The balancer may move the partition again.
        Unpin = 2,
    }
}

impl Reassign {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> MetadataOutcome {
        let results = self.partitions.iter().map(|partition| partition.apply(state, self.at, version));
        MetadataOutcome::Reassigned(
            (0..).zip(results).filter_map(|(position, result)| Some((position, result.err()?))).collect(),
        )
    }
}

impl Reassignment {
    /// Validates the change. Returns the partition, and its nodes after the change.
    pub fn check<'a>(&self, image: &'a MetadataImage) -> Result<(&'a Partition, Vec<NodeId>), Refusal> {
        let partition = image.partition_of_group(self.group).ok_or(Refusal::UnknownPartition)?;
        if self.planned_from.is_some_and(|number| number != partition.assignment) {
            return Err(Refusal::OutdatedPlan);
        }
        let settled = partition.moving.as_ref().map(|moving| moving.from.as_slice());
        let nodes = match &self.change {
            Change::To(nodes, _) => nodes.clone(),
            Change::Cancel => settled.ok_or(Refusal::NoReassignment)?.to_vec(),
            Change::Unpin => partition.nodes(),
        };
        if !(1..=REPLICAS_MAX).contains(&nodes.len()) || nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len() {
            return Err(Refusal::InvalidReplicaAssignment);
        }
        for id in &nodes {
            let node = image.node(*id).ok_or(Refusal::InvalidReplicaAssignment)?;
            let has_replica = partition.is_on(*id) || settled.is_some_and(|settled| settled.contains(id));
            if node.intent != NodeIntent::Active && !has_replica {
                return Err(Refusal::NodeNotActive(*id));
            }
        }
        // A registration may have put two replicas on one host. They may stay there, so that other changes can go on.
        let is_old = |(one, other): &(NodeId, NodeId)| {
            partition.is_on(*one) && partition.is_on(*other)
                || settled.is_some_and(|settled| settled.contains(one) && settled.contains(other))
        };
        if let Some((one, other)) = image.neighbours(&nodes).find(|pair| !is_old(pair)) {
            return Err(Refusal::SameHost(one, other));
        }
        Ok((partition, nodes))
    }

    fn apply(&self, state: &mut MetadataState, at: Wall, version: ImageVersion) -> Result<(), Refusal> {
        let (partition, nodes) = self.check(&state.image)?;
        let mut partition = partition.clone();
        let before = partition.nodes();
        let was_pinned = partition.is_pinned;
        let (cause, is_pinned) = match self.change {
            Change::To(_, cause) => (cause, was_pinned || cause == MoveCause::Operator),
            Change::Cancel => (MoveCause::Cancellation, partition.moving.as_ref().is_some_and(|old| old.was_pinned)),
            Change::Unpin => (MoveCause::Operator, false),
        };
        partition.is_pinned = is_pinned;
        if cause == MoveCause::Disk {
            partition.moved_for_disk = Some(at);
        }
        if cause == MoveCause::Traffic {
            // If no replica leaves, the move only changes the preferred leader, and so relieves the old one.
            let relieved = before.iter().find(|node| !nodes.contains(node)).or(before.first());
            partition.moved_for_traffic = relieved.map(|node| (at, *node));
        }
        let changes_factor = cause == MoveCause::Operator && nodes.len() != before.len();
        if matches!(self.change, Change::To(_, MoveCause::Operator)) {
            partition.factor_before_removal = None;
        }
        if cause == MoveCause::Removal && nodes.len() < before.len() {
            let factor = u8::try_from(before.len()).expect("a replication factor is at most REPLICAS_MAX");
            partition.factor_before_removal = partition.factor_before_removal.max(Some(factor));
        }
        if nodes.len() != before.len() || nodes.iter().any(|node| !before.contains(node)) {
            let new = || Box::new(Move { cause, from: before, was_pinned, leaving: Vec::new(), since: at });
            partition.moving.get_or_insert_with(new).cause = cause;
        }
        // Reuse a leaving replica's data. If the group has already removed the replica, the leader reports `Retired`.
        let replica = |node: NodeId| {
            let known = partition.all_replicas().find(|replica| replica.node == node);
            known.copied().unwrap_or_else(|| state.new_replica(node))
        };
        let replicas = nodes.into_iter().map(replica).collect();
        partition.assign(replicas);
        partition.assignment = state.take_assignment_number();
        state.change_topic(self.group, version, |topic, index| {
            topic.has_default_factor &= !changes_factor;
            topic.partitions[index] = partition;
        });
        Ok(())
    }
}
