//! Once a transaction is decided, its marker reaches every writable partition, even if the disk is full.
//!
//! Faults may delay a marker indefinitely, so this checks only markers that wait for no network or write: one node
//! leads both coordinator and partition, and the partition has applied its whole log. Process pauses do not count.

use std::collections::BTreeMap;

use kauri_core::status::AwaitedMarker;

use crate::{
    failure::Failure,
    time::{Instant, Span},
    world::{core::NodeView, node::node_id},
};

/// The longest that a marker may stay pending. A coordinator retries it every half second.
const WAIT_MAX: Span = Span::seconds(5);
/// Caps the time counted between two inspections, to exclude process pauses. A running node ticks more often.
const COUNTED_MAX: Span = Span::milliseconds(200);

#[derive(Debug)]
pub struct MarkersAreWritten {
    /// Per node, the time of the last inspection and how long each marker had been pending.
    nodes: Vec<(Instant, BTreeMap<AwaitedMarker, Span>)>,
}

impl MarkersAreWritten {
    pub fn new(nodes: usize) -> Self {
        Self { nodes: vec![Default::default(); nodes] }
    }

    pub fn observe(&mut self, node: usize, now: Instant, view: &NodeView) -> Result<(), Failure> {
        let (observed_at, waits) = &mut self.nodes[node];
        let passed = now.since(std::mem::replace(observed_at, now)).min(COUNTED_MAX);
        let waited =
            |marker: &AwaitedMarker| (*marker, waits.get(marker).map_or(Span::ZERO, |so_far| *so_far + passed));
        *waits = view.awaited_markers.iter().map(waited).collect();
        let Some((marker, _)) = waits.iter().find(|(_, waited)| **waited > WAIT_MAX) else { return Ok(()) };
        let AwaitedMarker { partition: (group, _), producer, number, .. } = marker;
        let explanation = format!(
            "node {node} has decided transaction {number} of producer {} and leads group {group}, which can write and \
             has no marker after {WAIT_MAX}",
            producer.0,
            node = node_id(node)
        );
        Err(Failure::new("markers_are_written", explanation))
    }
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::{GroupId, ProducerId, Term};

    use super::*;

    /// `term` gives the partition's term at each inspection.
    fn observe_often(count: u64, every: Span, term: fn(u64) -> u64) -> Result<(), Failure> {
        let mut check = MarkersAreWritten::new(1);
        (0..count).try_for_each(|observe| {
            let (partition, coordinator) = ((GroupId(7), Term(term(observe))), (GroupId(3), Term(1)));
            let marker = AwaitedMarker { partition, coordinator, producer: ProducerId(5), number: 2 };
            let view = NodeView { awaited_markers: vec![marker], ..NodeView::default() };
            check.observe(0, Instant::default() + every * observe, &view)
        })
    }

    #[test]
    fn a_marker_that_is_never_written_is_caught() {
        assert_eq!(observe_often(50, Span::milliseconds(100), |_| 1), Ok(()));
        assert_eq!(observe_often(60, Span::milliseconds(100), |_| 1).unwrap_err().checker, "markers_are_written");
    }

    #[test]
    fn pauses_do_not_count_and_a_new_term_resets_the_wait() {
        assert_eq!(observe_often(5, Span::seconds(20), |_| 1), Ok(()));
        assert_eq!(observe_often(200, Span::milliseconds(100), |observe| observe / 40), Ok(()));
    }
}
