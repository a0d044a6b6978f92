//! The controller removes a leaving node that has no replicas left.

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{NodeIntent, refusal::Refusal, state::MetadataState};

record! {
    /// The proposer has checked that the node is not a voter in the metadata group's membership. The node's data
    /// directories are refused from then on.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RemoveNode(pub NodeId);
}

impl RemoveNode {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let node = Arc::clone(state.member(self.0)?);
        if node.intent != NodeIntent::Leaving || node.voter || state.image.replicas_on(node.id) > 0 {
            return Err(Refusal::NodeNotEmpty(node.id));
        }
        Arc::make_mut(&mut state.image.nodes).remove(&node.id);
        let directories = node.replaced.iter().chain([&node.directory]);
        Arc::make_mut(&mut state.image.removed).extend(directories.map(|directory| (*directory, node.id)));
        Arc::make_mut(&mut state.image.dynamic_configs).clear(Some(node.id));
        state.finalize_features();
        state.reassign_metadata(version);
        Ok(MetadataOutcome::NodesChanged)
    }
}
