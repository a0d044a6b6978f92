//! An operator replaces a node with another one.

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{ImageVersion, NodeId},
};

use super::{MetadataOutcome, SetNodeIntent};
use crate::metadata::{MetadataImage, Node, NodeIntent, refusal::Refusal, state::MetadataState};

/// The node leaves, and its replicas go to the successor. If that is no member yet, the node leaves when it joins. The
/// balancer then has no moment in which it fills the new node with other replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetSuccessor {
    pub node: NodeId,
    pub successor: NodeId,
}

impl SetSuccessor {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.put_i32(self.node.0);
        out.put_i32(self.successor.0);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self { node: NodeId(from.i32()?), successor: NodeId(from.i32()?) })
    }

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
