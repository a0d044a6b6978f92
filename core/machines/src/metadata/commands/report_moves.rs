//! Partition leaders report the progress of their moves.

use kauri_base::ids::{AssignmentNumber, GroupId, ImageVersion, ReplicaId};

use super::MetadataOutcome;
use crate::metadata::state::MetadataState;

record! {
    /// Each report states what is committed in the group's log, so it stays true if its sender has lost the leadership.
    /// A report that no longer matters changes nothing.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ReportMoves(pub Vec<(GroupId, MoveReport)>);

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum MoveReport {
        /// The group has committed the assignment with this number, so no leader follows an older one again.
        Reached(AssignmentNumber) = 1,
        /// The group has removed this target replica, or its node has abandoned it. The node needs a new replica id.
        Retired(ReplicaId) = 0,
    }
}

impl ReportMoves {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> MetadataOutcome {
        for (group, report) in self.0 {
            if let (GroupId::METADATA, MoveReport::Retired(id)) = (group, report) {
                replace_metadata_replica(state, id, version);
            }
            let Some(partition) = state.image.partition_of_group(group) else { continue };
            match report {
                MoveReport::Reached(number) if number == partition.assignment && partition.moving.is_some() => {
                    state.change_topic(group, version, |topic, index| {
                        (topic.partitions[index].moving, topic.partitions[index].settled) = (None, number);
                    });
                }
                MoveReport::Reached(_) => {}
                MoveReport::Retired(id) => {
                    let Some(spent) = partition.replicas.iter().find(|replica| replica.id == id) else { continue };
                    let (new, number) = (state.new_replica(spent.node), state.take_assignment_number());
                    state.change_topic(group, version, |topic, index| {
                        topic.partitions[index].replace(new);
                        topic.partitions[index].assignment = number;
                    });
                }
            }
        }
        MetadataOutcome::MovesReported
    }
}

fn replace_metadata_replica(state: &mut MetadataState, spent: ReplicaId, version: ImageVersion) {
    let Some(node) = state.image.nodes().find(|node| node.metadata_replica == spent).map(|node| node.id) else {
        return;
    };
    let new = state.take_replica_id();
    state.change_node(node, version, |node| node.metadata_replica = new);
    state.reassign_metadata(version);
}
