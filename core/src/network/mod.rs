//! The links to other nodes.
//!
//! [`Network`] owns the peers and the messages queued for a link. It decodes no message and calls no other component.

mod calls;
mod closed_links;
mod outbox;
mod peer_messages;

use std::{collections::BTreeMap, ops::Deref};

use bytes::Bytes;
use slog::{Logger, warn};

pub(crate) use self::{
    calls::{Calls, Message},
    peer_messages::{Decoded, PeerMessage},
};
use self::{closed_links::ClosedLinks, outbox::Outbox};
use crate::{
    config::{NodeConfig, advertised_hash},
    ids::{NodeId, WriteNumber},
    io::Effects,
    log::identity::Identity,
    replication::peer::{self, ControlKind, NotSent, PeerEvent, Peers, Rejection},
    rng::Rng,
    time::{Now, Wall},
};

/// Dereferences to [`Peers`] for reading.
pub(crate) struct Network {
    peers: Peers,
    peer_events: Vec<PeerEvent>,
    outbox: Outbox,
    closed_links: ClosedLinks,
}

impl Deref for Network {
    type Target = Peers;

    fn deref(&self) -> &Peers {
        &self.peers
    }
}

impl Network {
    pub(crate) fn new(now: Now, config: &NodeConfig, identity: &Identity, recovered: WriteNumber, random: Rng) -> Self {
        let own = peer::Identity {
            node: config.node,
            boot: identity.boot,
            directory: identity.directory,
            cluster: identity.cluster,
            newest_level: config.newest_level,
            configuration: crate::metadata::formation::configuration_hash(config),
            address: own_address(config).to_owned(),
            advertised: advertised_hash(&config.advertised_listeners()),
            rack: config.rack.clone(),
        };
        let mut peers = Peers::new(own, recovered, random);
        let addresses: BTreeMap<_, _> = config.peers.iter().map(|peer| (peer.node, peer.address.clone())).collect();
        peers.set_timeouts(config.timeouts);
        peers.raise_level(identity.level);
        peers.admit_guests(addresses.clone());
        peers.set_peers(now, &addresses);
        peers.set_seeds(now, &config.join);
        Self { peers, peer_events: Vec::new(), outbox: Outbox::default(), closed_links: ClosedLinks::default() }
    }

    /// Sends a message that the caller does not retry. It is queued until it is sent or the node counts as down.
    pub(crate) fn send(&mut self, now: Now, to: NodeId, kind: PeerMessage, bytes: Bytes) {
        self.outbox.send(now, &mut self.peers, to, ControlKind(kind as u16), bytes);
    }

    pub(crate) fn broadcast(&mut self, now: Now, kind: PeerMessage, bytes: &Bytes) {
        self.peers.others().collect::<Vec<_>>().into_iter().for_each(|node| self.send(now, node, kind, bytes.clone()));
    }

    /// Sends a message at once, or fails without queueing it.
    pub(crate) fn try_send(&mut self, now: Now, to: NodeId, kind: PeerMessage, bytes: Bytes) -> Result<(), NotSent> {
        self.peers.send_control(now, to, ControlKind(kind as u16), bytes)
    }

    /// Like [`Self::try_send`], without copying the parts. Returns whether the message was sent.
    pub(crate) fn try_send_parts(&mut self, now: Now, to: NodeId, kind: PeerMessage, parts: Vec<Bytes>) -> bool {
        self.peers.send_control_parts(now, to, ControlKind(kind as u16), parts).is_ok()
    }

    pub(crate) fn retry_outbox(&mut self, now: Now) {
        self.outbox.poll(now, &mut self.peers);
    }

    /// Drops the gossip queued for a node. Called before the full gossip state is resent.
    pub(crate) fn drop_gossip(&mut self, node: NodeId) {
        self.outbox.drop_large(node);
    }

    pub(crate) fn poll_events(&mut self, now: Now, wal_queued_bytes: usize) {
        self.peers.poll_events(now, wal_queued_bytes, &mut self.peer_events);
    }

    /// Sends what the turn has queued.
    pub(crate) fn poll(&mut self, now: Now, wal_queued_bytes: usize, effects: &mut Effects) {
        self.peers.poll(now, wal_queued_bytes, effects, &mut self.peer_events);
    }

    /// Hands out the events in exchange for an empty vector, so that both allocations are reused.
    pub(crate) fn swap_events(&mut self, empty: &mut Vec<PeerEvent>) {
        std::mem::swap(&mut self.peer_events, empty);
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.peer_events.is_empty()
    }

    pub(crate) fn log_rejection(&mut self, logger: &Logger, now: Now, from: Option<NodeId>, reason: &Rejection) {
        if self.closed_links.should_warn(now.monotonic, from, reason) {
            warn!(logger, "a link was closed"; "node" => from.map(|node| node.0), "reason" => %reason);
        }
    }

    /// The timestamp for new entries: the time that nodes agree on, or else the best estimate.
    pub(crate) fn wall(&self, now: Now) -> Wall {
        self.peers.agreed_wall(now).unwrap_or_else(|| self.peers.likely_wall(now))
    }

    /// Whether to name the node as a leader to clients. False as soon as its connection is lost: clients retry soon
    /// without a leader, while a dead one costs them a timeout.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        self.peers.is_connected(node)
    }

    pub(crate) fn assert_sums(&self) {
        self.peers.assert_invariants();
    }

    pub(crate) fn assert_invariants(&self) {
        assert!(self.outbox.waiting.values().all(|queue| !queue.is_empty()), "the outbox keeps no empty queue");
    }

    /// Like [`Self::try_send`], for a replica that may have no node. Returns whether the request was sent.
    pub(crate) fn try_request(&mut self, now: Now, to: Option<NodeId>, kind: PeerMessage, bytes: Bytes) -> bool {
        to.is_some_and(|node| !rare!(RequestNotSent) && self.try_send(now, node, kind, bytes).is_ok())
    }

    pub(crate) fn peers_mut(&mut self) -> &mut Peers {
        &mut self.peers
    }
}

/// The peer address that the configuration gives this node.
pub(crate) fn own_address(config: &NodeConfig) -> &str {
    config.peers.iter().find(|peer| peer.node == config.node).map_or("", |peer| &peer.address)
}
