//! A node came back with another data directory: its disk was wiped or replaced.

use kauri_base::{
    ids::{AssignmentNumber, ImageVersion, NodeId},
    limits::NODE_REPLACEMENTS_MAX,
};

use super::{JoinNode, MetadataOutcome, RegisterNode};
use crate::metadata::{Partition, refusal::Refusal, state::MetadataState};

record! {
    /// Sent instead of [`RegisterNode`] by a node whose directory is not in the formation record. If the node is down,
    /// the directory replaces the registered one for good. All of the node's replicas get new ids, including that of
    /// the metadata group, because their votes and acknowledgements are lost. A retry is a normal registration, and an
    /// unknown node joins.
    ///
    /// The encoding is that of [`RegisterNode`], which never replaces a directory.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ReplaceNode(pub RegisterNode);
}

impl ReplaceNode {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let Self(command) = self;
        let (node, directory) = (command.node, command.directory);
        let Some(known) = state.image.node(node) else { return JoinNode(command).apply(state, version) };
        if known.directory == directory || state.image.removed.contains_key(&directory) {
            return command.apply(state, version);
        }
        if known.replaced.contains(&directory) {
            return Err(Refusal::ReplacedDirectory { node, registered: known.directory, offered: directory });
        }
        if known.up {
            return Err(Refusal::DirectoryInUse { node, registered: known.directory, offered: directory });
        }
        if known.replaced.len() >= NODE_REPLACEMENTS_MAX {
            return Err(Refusal::TooManyReplacements(node));
        }
        state.check_registration(&command.registration)?;
        let metadata_replica = state.take_replica_id();
        state.note_host(node, &command.registration);
        state.change_node(node, version, |node| {
            node.replaced.push(std::mem::replace(&mut node.directory, directory));
            node.metadata_replica = metadata_replica;
            node.registration = None;
            node.register(command.registration);
        });
        state.finalize_features();
        replace_replicas(state, node, version);
        state.reassign_metadata(version);
        Ok(state.registered(node))
    }
}

/// Gives each of the node's target replicas a new id, ordered by topic id and partition. Drops its leaving replicas.
fn replace_replicas(state: &mut MetadataState, node: NodeId, version: ImageVersion) {
    let partitions = state.image.topics.by_id.values().flat_map(|topic| &topic.partitions);
    let on_node =
        |partition: &Partition| partition.all_replicas().any(|replica| replica.node == node).then_some(partition.group);
    let lost: Vec<_> = partitions.filter_map(on_node).collect();
    let replaced: Vec<_> = lost.into_iter().map(|group| (group, state.new_replica(node))).collect();
    // The caller allocates this assignment number after this function returns.
    let assignment = AssignmentNumber(state.next_replica);
    for (group, new) in replaced {
        state.change_topic(group, version, |topic, index| {
            let partition = &mut topic.partitions[index];
            if let Some(moving) = &mut partition.moving {
                moving.leaving.retain(|replica| replica.node != node);
            }
            partition.replace(new);
            partition.assignment = assignment;
        });
    }
}
