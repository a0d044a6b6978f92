//! The leader of group 0 saw a node go or come back.

use kauri_base::ids::{BootNumber, ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// Names the boot number that was observed, so that a "down" which was on its way while the node started again does
    /// not hit the new start.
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
