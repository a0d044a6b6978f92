//! An operator replaces a node with another one.

use kauri_base::ids::{ImageVersion, NodeId};

use super::{MetadataOutcome, SetNodeIntent};
use crate::metadata::{MetadataImage, Node, NodeIntent, refusal::Refusal, state::MetadataState};

record! {
    /// The node leaves, and its replicas move to the successor. If the successor is not a member yet, the removal
    /// starts when the successor joins, before the balancer can fill it with other replicas.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SetSuccessor {
        pub node: NodeId,
        pub successor: NodeId,
    }
}

impl SetSuccessor {
    pub fn check(self, image: &MetadataImage) -> Result<(), Refusal> {
        let Self { node, successor } = self;
        image.node(node).ok_or(Refusal::UnknownNode(node))?;
        let is_taken = |other: &Node| other.id != node && other.successor == Some(successor);
        if successor.0 < 0 || successor == node || image.nodes().any(is_taken) {
            return Err(Refusal::InvalidSuccessor(successor));
        }
        match image.node(successor) {
            Some(known) if known.intent != NodeIntent::Active => Err(Refusal::NodeNotActive(successor)),
            Some(_) => self.removal().check(image),
            None => Ok(()),
        }
    }

    fn removal(self) -> SetNodeIntent {
        SetNodeIntent { nodes: vec![self.node], intent: NodeIntent::Leaving, lowers_replicas: false }
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        self.check(&state.image)?;
        if state.image.node(self.successor).is_some() {
            self.removal().apply(state, version)?;
        }
        state.change_node(self.node, version, |node| node.successor = Some(self.successor));
        Ok(MetadataOutcome::NodesChanged)
    }
}
