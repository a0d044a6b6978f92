//! Assigns racks to consumers, for fetching from followers (KIP-392).
//!
//! Invariant: racks use their own random stream, so they change nothing else about a client.

use kauri_protocol::{Str, messages::FetchRequest};

use crate::{
    plan::{Configuration, Plan},
    rng::Rng,
};

/// The first version of Fetch that names a rack.
pub(super) const RACK_VERSION: i16 = 11;

pub(super) struct Racks {
    configuration: Configuration,
    nodes: usize,
    rng: Rng,
}

impl Racks {
    /// `kind` and `number` identify the client.
    pub(super) fn new(plan: &Plan, kind: &str, number: usize) -> Self {
        let rng = Rng::new(plan.seed, &format!("racks of {kind}"), number, 0);
        Self { configuration: plan.configuration.clone(), nodes: plan.nodes.len(), rng }
    }

    pub(super) fn of_node(&self, node: usize) -> Option<String> {
        self.configuration.rack_of(node)
    }

    /// A random node's rack, or sometimes none.
    pub(super) fn draw(&mut self) -> Option<String> {
        let node = self.rng.index(self.nodes);
        self.of_node(node).filter(|_| self.rng.below(4) > 0)
    }

    /// Whether the consumer changes its rack now, which may take it to a replica that lags.
    pub(super) fn moves(&mut self) -> bool {
        self.configuration.racks > 0 && self.rng.below(30) == 0
    }

    /// Sends a fetch to a random node by setting that node's rack. Returns the node, or `leader` if racks are unusable.
    pub(super) fn redirect_to_replica(&mut self, request: &mut FetchRequest, version: i16, leader: usize) -> usize {
        let node = self.rng.index(self.nodes);
        let Some(rack) = self.of_node(node).filter(|_| version >= RACK_VERSION) else { return leader };
        request.rack_id = Str::from(rack);
        node
    }
}
