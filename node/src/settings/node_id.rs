//! The setting `node`: an id, or `auto`.
//!
//! Invariant: a data directory keeps its id, and every build derives the same id from a peer address. Does not contact
//! the cluster, so it does not know whether a derived id is taken.

use std::{ops::Range, path::Path};

use kauri_core::{
    config::{Endpoint, PeerConfig},
    ids::NodeId,
};
use ring::digest::{SHA256, digest};

use super::server::Parse;
use crate::identity_file;

/// Six digits: above the ids that operators choose, and short enough to type.
const DERIVED_IDS: Range<i32> = 100_000..1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeSetting {
    Id(NodeId),
    Auto,
}

impl Parse for NodeSetting {
    fn parse(text: &str) -> Option<Self> {
        if text == "auto" { Some(Self::Auto) } else { text.parse().ok().map(|id| Self::Id(NodeId(id))) }
    }
}

/// The id that the data directory has, or else the id that `peers` lists for this peer address.
pub(super) fn known_id(data_directory: &Path, address: &Endpoint, peers: &[PeerConfig]) -> Option<NodeId> {
    // The broker reads the file again, and refuses to start if it is damaged or names another node.
    let stored = identity_file::read(data_directory).ok().map(|identity| identity.node);
    stored.or_else(|| peers.iter().find(|peer| peer.address == address.to_string()).map(|peer| peer.node))
}

/// Derives a new node's id from its peer address by SHA-256: `codec::hash` collides often on numbered hosts.
pub(super) fn derived_id(address: &Endpoint) -> NodeId {
    let hash = digest(&SHA256, address.to_string().as_bytes());
    let hash = u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
    let offset = hash % u64::from(DERIVED_IDS.end.abs_diff(DERIVED_IDS.start));
    NodeId(DERIVED_IDS.start + i32::try_from(offset).expect("an offset within DERIVED_IDS fits into i32"))
}
