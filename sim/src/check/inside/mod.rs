//! Invariants of the nodes' internal state, checked while they run.
//!
//! Invariant: checks are read-only, and their memory grows with the number of groups, not with time.

pub mod acknowledged_is_intact;
pub mod applied_is_durable;
pub mod balancer_rules;
pub mod bounded_memory;
pub mod committed_is_durable;
pub mod election_safety;
pub mod equal_state_hash;
pub mod image_restores_state;
pub mod log_matching;
pub mod markers_are_written;
pub mod metadata_rules;
pub mod missing_only_if_lost;
pub mod moves;
pub mod no_false_alarm;
pub mod positions_monotonic;
pub mod promoted_has_caught_up;
pub mod rests_when_idle;
pub mod serving_has_applied;
pub mod tier_keeps_records;

use self::{
    acknowledged_is_intact::AcknowledgedIsIntact, bounded_memory::BoundedMemory, election_safety::ElectionSafety,
    equal_state_hash::EqualStateHash, markers_are_written::MarkersAreWritten, metadata_rules::MetadataRules,
    no_false_alarm::NoFalseAlarm, positions_monotonic::PositionsMonotonic, promoted_has_caught_up::PromotedHasCaughtUp,
    rests_when_idle::RestsWhenIdle, serving_has_applied::ServingHasApplied,
};
use crate::{failure::Failure, world::core::NodeView};

/// All checks of the nodes' internal state.
#[derive(Debug)]
pub struct InternalChecks {
    pub election_safety: ElectionSafety,
    equal_state_hash: EqualStateHash,
    positions_monotonic: PositionsMonotonic,
    bounded_memory: BoundedMemory,
    promoted_has_caught_up: PromotedHasCaughtUp,
    serving_has_applied: ServingHasApplied,
    pub acknowledged_is_intact: AcknowledgedIsIntact,
    pub markers_are_written: MarkersAreWritten,
    pub metadata_rules: MetadataRules,
    pub no_false_alarm: NoFalseAlarm,
    pub rests_when_idle: RestsWhenIdle,
    /// The most recently started node. A rolling restart would wait for it to become ready.
    pub last_started: Option<usize>,
}

impl InternalChecks {
    pub fn new(nodes: usize) -> Self {
        Self {
            election_safety: ElectionSafety::default(),
            equal_state_hash: EqualStateHash::default(),
            positions_monotonic: PositionsMonotonic::new(nodes),
            bounded_memory: BoundedMemory,
            promoted_has_caught_up: PromotedHasCaughtUp::default(),
            serving_has_applied: ServingHasApplied::default(),
            acknowledged_is_intact: AcknowledgedIsIntact::new(nodes),
            markers_are_written: MarkersAreWritten::new(nodes),
            metadata_rules: MetadataRules::default(),
            no_false_alarm: NoFalseAlarm::default(),
            rests_when_idle: RestsWhenIdle::new(nodes),
            last_started: None,
        }
    }

    /// Notes a process start. The new process may be behind the applied index of the previous one.
    pub fn node_started(&mut self, node: usize) {
        self.last_started = Some(node);
        self.positions_monotonic.node_started(node);
        self.acknowledged_is_intact.node_started(node);
    }

    /// Resets the checks that quorum loss recovery would fail by replacing voters and reusing indexes (never terms).
    pub fn disaster(&mut self) {
        self.equal_state_hash = EqualStateHash::default();
        self.promoted_has_caught_up = PromotedHasCaughtUp::default();
        self.serving_has_applied = ServingHasApplied::default();
    }

    /// Runs the checks on one node. `is_damaged`: its disk may have lost data since it was last empty.
    pub fn observe(&mut self, node: usize, view: &NodeView, is_damaged: bool) -> Result<(), Failure> {
        self.acknowledged_is_intact.observe(node, view);
        self.election_safety.observe(node, view)?;
        self.positions_monotonic.observe(node, view)?;
        self.equal_state_hash.observe(node, view)?;
        self.serving_has_applied.observe(node, view)?;
        self.promoted_has_caught_up.observe(node, view, is_damaged)?;
        missing_only_if_lost::observe(node, view, is_damaged)?;
        self.bounded_memory.observe(node, view)
    }
}

/// Views written by hand, for the tests of the checks.
#[cfg(test)]
pub(super) mod fixtures {
    use kauri_core::ids::{GroupId, LogIndex, Offset, ReplicaId, Term};

    use crate::world::core::{GroupView, NodeView, PartitionView};

    pub(crate) fn group() -> GroupView {
        GroupView {
            group: GroupId(7),
            replica: ReplicaId(1),
            term: Term(2),
            is_leader: false,
            serves: false,
            commit: LogIndex(10),
            applied: LogIndex(10),
            last: LogIndex(10),
            faulty: None,
            state_hash: None,
            partition: Some(PartitionView { log_start: Offset(0), compacted_until: Offset(0), next_offset: Offset(8) }),
        }
    }

    pub(crate) fn node(group: GroupView) -> NodeView {
        NodeView { groups: vec![group], ..NodeView::default() }
    }
}
