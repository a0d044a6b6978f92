//! Links with nodes that are not in this node's metadata: they are joining, or joined while this node was down.
//!
//! Such a *guest* sends its address in its hello, and is dialled like a member. A joining node knows only addresses,
//! its *seeds*. It dials them with a negative receiver id; the receiver admits it as a guest and closes that link.
//!
//! Invariants: the number of guests is bounded, and one that is down is forgotten. A guest never counts towards a
//! majority. Authentication is left to the driver's TLS.

use std::{collections::BTreeMap, time::Duration};

use kauri_base::{
    ids::NodeId,
    limits::{NODE_TEXT_BYTES_MAX, PEER_GUESTS_MAX},
    time::{Monotonic, Now},
};

use super::{Hello, Peer, Peers, Rejection};

/// A guest that is down is forgotten this long after its last hello.
const GUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerRole {
    Member,
    Guest { until: Monotonic },
    Seed,
}

impl Peers {
    /// From now on, accepts links from nodes outside the metadata, provided that this node belongs to a cluster, has
    /// seeds or knows no other member. The addresses in `configured` override those in registrations and hellos.
    pub fn admit_guests(&mut self, configured: BTreeMap<NodeId, String>) {
        self.configured = Some(configured);
    }

    /// Sets the seed addresses, which this node keeps dialling in order to join. Replaces the earlier seeds.
    pub fn set_seeds(&mut self, now: Now, addresses: &[String]) {
        self.remove_peers(now.monotonic, |_, peer| peer.role == PeerRole::Seed);
        for (address, number) in addresses.iter().zip(1..) {
            self.peers.insert(NodeId(-number), Peer::new(now.monotonic, address.clone(), PeerRole::Seed));
            self.idle = None;
        }
    }

    pub(super) fn configured_address(&self, node: NodeId) -> Option<&String> {
        self.configured.as_ref()?.get(&node)
    }

    /// Adds the sender of a hello as a guest, unless it is already a peer.
    pub(super) fn admit(&mut self, now: Monotonic, node: NodeId, hello: &Hello) -> Result<(), Rejection> {
        let guest = PeerRole::Guest { until: now + GUEST_TIMEOUT };
        if let Some(peer) = self.peers.get_mut(&node) {
            if peer.role != PeerRole::Member {
                peer.role = guest;
            }
            return Ok(());
        }
        let has_seeds = self.peers.values().any(|peer| peer.role == PeerRole::Seed);
        let is_alone = self.peers.values().all(|peer| peer.role != PeerRole::Member);
        let guests = self.peers.values().filter(|peer| matches!(peer.role, PeerRole::Guest { .. })).count();
        let is_open = self.configured.is_some() && (self.own.cluster.is_some() || has_seeds || is_alone);
        if !is_open || guests >= PEER_GUESTS_MAX || !is_address(&hello.address) {
            return Err(Rejection::UnknownNode(node));
        }
        let address = self.configured_address(node).unwrap_or(&hello.address).clone();
        self.peers.insert(node, Peer::new(now, address, guest));
        self.peers_changed(now);
        Ok(())
    }

    /// Adopts the address in a hello: a node whose address changed cannot register until peers dial the new address.
    pub(super) fn learn_address(&mut self, now: Monotonic, node: NodeId, hello: &Hello) {
        if self.configured.as_ref().is_some_and(|configured| !configured.contains_key(&node))
            && is_address(&hello.address)
        {
            self.peers.get_mut(&node).expect("an admitted guest is a peer").has_hello_address = true;
            self.set_address(now, node, hello.address.clone());
        }
    }

    pub(super) fn expire_guests(&mut self, now: Monotonic) {
        let is_expired = |peer: &Peer| matches!(peer.role, PeerRole::Guest { until } if until <= now);
        let over = self.peers.iter().filter(|(node, peer)| is_expired(peer) && !self.detector.is_up(**node));
        let over: Vec<NodeId> = over.map(|(node, _)| *node).collect();
        self.remove_peers(now, |node, _| over.contains(&node));
    }
}

fn is_address(text: &str) -> bool {
    (1..=NODE_TEXT_BYTES_MAX + ":65535".len()).contains(&text.len())
}
