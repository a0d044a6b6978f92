//! Registers a node's addresses and capabilities after it starts.

use kauri_base::ids::{DirectoryId, ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{node::Registration, refusal::Refusal, state::MetadataState};

record! {
    /// Every node retries this after its start until it gets a response. Success marks the node as up. An unregistered
    /// data directory is refused; see [`super::ReplaceNode`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RegisterNode {
        pub node: NodeId,
        pub directory: DirectoryId,
        pub registration: Registration,
    }
}

impl RegisterNode {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let Self { node, directory, registration } = self;
        if state.image.removed.contains_key(&directory) {
            return Err(Refusal::NodeRemoved(node));
        }
        let known = state.member(node)?;
        if known.replaced.contains(&directory) {
            return Err(Refusal::ReplacedDirectory { node, registered: known.directory, offered: directory });
        }
        if known.directory != directory {
            return Err(Refusal::UnknownDirectory { node, registered: known.directory, offered: directory });
        }
        state.check_registration(&registration)?;
        state.check_boot(node, registration.boot)?;
        let unchanged = known.up && known.registration.as_ref() == Some(&registration);
        if !unchanged {
            state.note_host(node, &registration);
            state.change_node(node, version, |node| node.register(registration));
            state.finalize_features();
        }
        Ok(state.registered(node))
    }
}
