//! A node joins a cluster that exists.

use std::sync::Arc;

use kauri_base::{ids::ImageVersion, limits::CLUSTER_NODES_MAX};

use super::{MetadataOutcome, RegisterNode, ReplaceNode};
use crate::metadata::{GroupMember, Node, NodeIntent, refusal::Refusal, state::MetadataState};

record! {
    /// Sent instead of [`RegisterNode`] by a node that was started with addresses to join. It becomes a learner of the
    /// metadata group. It replaces a member with the same id only if it has the same peer address: a mistyped id must
    /// not replace a node that is down.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct JoinNode(pub RegisterNode);
}

impl JoinNode {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let Self(command) = self;
        let (node, directory) = (command.node, command.directory);
        if state.image.cluster.is_none() || state.image.removed.contains_key(&directory) {
            return command.apply(state, version);
        }
        if let Some(known) = state.image.node(node) {
            let address = known.registration.as_ref().map(|known| &known.peer_address);
            let was_here = known.directory == directory || known.replaced.contains(&directory);
            if !was_here && address != Some(&command.registration.peer_address) {
                return Err(Refusal::NodeIdTaken(node));
            }
            return ReplaceNode(command).apply(state, version);
        }
        state.check_registration(&command.registration)?;
        let is_copy = state.image.nodes().any(|known| known.directory == directory);
        if node.0 < 0 || is_copy || state.image.nodes.len() >= CLUSTER_NODES_MAX {
            return Err(Refusal::CannotJoin(node));
        }
        let member = GroupMember { replica: state.take_replica_id(), node, directory, voter: false };
        Arc::make_mut(&mut state.image.nodes).insert(node, Arc::new(Node::new(member)));
        state.image.has_resized = true;
        let replaced = state.image.nodes().find(|other| other.successor == Some(node)).map(|other| other.id);
        if let Some(replaced) = replaced {
            state.change_node(replaced, version, |replaced| {
                replaced.add_intent(NodeIntent::Leaving);
                replaced.successor = Some(node);
            });
        }
        state.reassign_metadata(version);
        command.apply(state, version)
    }
}
