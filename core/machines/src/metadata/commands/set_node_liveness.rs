//! The controller marks a node as up or down.

use kauri_base::ids::{BootNumber, ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// Carries the observed boot number, so that a delayed "down" does not affect a node that has restarted.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SetNodeLiveness {
        pub node: NodeId,
        pub boot: BootNumber,
        pub up: bool,
    }
}

impl SetNodeLiveness {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let Self { node, boot, up } = self;
        let known = state.member(node)?;
        let registered = known.registration.as_ref().map(|registration| registration.boot).unwrap_or_default();
        if registered != boot {
            return Err(Refusal::StaleBoot { node, registered, offered: boot });
        }
        if known.registration.is_some() && known.up != up {
            state.change_node(node, version, |node| node.up = up);
        }
        Ok(MetadataOutcome::LivenessSet)
    }
}
