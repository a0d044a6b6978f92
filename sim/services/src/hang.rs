//! A broker that stops reading the requests of services, but keeps its partitions and its connections.
//!
//! Invariant: the requests of one connection stay in order.

use std::{collections::BTreeSet, ops::Range};

use kauri_client::Bytes;
use kauri_sim_client::{
    connection::{self, ClientEffects, ClientSocket},
    time::Instant,
};

/// The hang of one broker, as one machine sees it.
#[derive(Clone)]
pub(crate) struct Hang {
    node: usize,
    during: Range<Instant>,
    sockets: BTreeSet<ClientSocket>,
    held: Vec<(ClientSocket, Vec<Bytes>)>,
}

impl Hang {
    pub(crate) fn new(node: usize, during: Range<Instant>) -> Self {
        Self { node, during, sockets: BTreeSet::new(), held: Vec::new() }
    }

    /// Holds requests back until the hang ends. The world drops those whose connection has closed by then.
    pub(crate) fn apply(&mut self, now: Instant, effects: &mut ClientEffects) {
        let dials = effects.dials.iter().filter(|(_, host)| connection::node_of(host) == Some(self.node));
        self.sockets.extend(dials.map(|(socket, _)| *socket));
        if self.during.contains(&now) {
            self.held.extend(effects.sends.extract_if(.., |(socket, _)| self.sockets.contains(socket)));
        } else {
            effects.sends.splice(..0, self.held.drain(..));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        (!self.held.is_empty()).then_some(self.during.end)
    }
}
