//! The controller chooses the voters of the metadata group.

use kauri_base::{
    ids::{ImageVersion, NodeId},
    limits::METADATA_VOTERS_MAX,
};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// Sets the target; the group's leader then changes the membership. All other nodes are learners.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SetVoters(pub Vec<NodeId>);
}

impl SetVoters {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        if !(1..=METADATA_VOTERS_MAX).contains(&self.0.len()) {
            return Err(Refusal::InvalidMembers);
        }
        self.0.iter().try_for_each(|node| state.member(*node).map(drop))?;
        let changed = state.image.nodes().filter(|node| node.voter != self.0.contains(&node.id));
        for node in changed.map(|node| node.id).collect::<Vec<_>>() {
            state.change_node(node, version, |node| node.voter = !node.voter);
            state.reassign_metadata(version);
        }
        Ok(MetadataOutcome::NodesChanged)
    }
}
