//! Assigns racks to consumers, for fetching from followers (KIP-392).
//!
//! Invariant: racks use their own random stream, so they change nothing else about a client.

use kauri_protocol::{Str, messages::FetchRequest};

use crate::{plan::Plan, rng::Rng};

/// The first version of Fetch that names a rack.
pub(super) const RACK_VERSION: i16 = 11;

pub(super) struct Racks {
    of_nodes: Vec<Option<String>>,
    rng: Rng,
}

impl Racks {
    /// `kind` and `number` identify the client.
    pub(super) fn new(plan: &Plan, kind: &str, number: usize) -> Self {
        let rng = Rng::new(plan.seed, &format!("racks of {kind}"), number, 0);
        Self { of_nodes: (0..plan.nodes.len()).map(|node| plan.rack_of(node)).collect(), rng }
    }

    pub(super) fn of_node(&self, node: usize) -> Option<String> {
        self.of_nodes[node].clone()
    }

    /// A random node's rack, or sometimes none.
    pub(super) fn draw(&mut self) -> Option<String> {
        let node = self.rng.index(self.of_nodes.len());
        self.of_node(node).filter(|_| self.rng.below(4) > 0)
    }

    /// Whether the consumer changes its rack now, which may take it to a replica that lags.
    pub(super) fn moves(&mut self) -> bool {
        self.of_nodes[0].is_some() && self.rng.below(30) == 0
    }

    /// Sends a fetch to a random node by setting that node's rack. Returns the node, or `leader` if racks are unusable.
    pub(super) fn redirect_to_replica(&mut self, request: &mut FetchRequest, version: i16, leader: usize) -> usize {
        let node = self.rng.index(self.of_nodes.len());
        let Some(rack) = self.of_node(node).filter(|_| version >= RACK_VERSION) else { return leader };
        request.rack_id = Str::from(rack);
        node
    }
}
