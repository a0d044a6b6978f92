//! The cluster that users run their own services against, with `kauri-sim-services`.
//!
//! Invariant: no fault loses an acknowledged record, and wall clocks stay within minutes of the true time.

use super::{DiskFaultKind, Fault, Plan, Swarm};

const NODES: usize = 3;
/// Clock errors stay small, because brokers reject records that seem future-dated and delete those that seem old.
const CLOCK_ERROR_MILLISECONDS_MAX: i64 = 60_000;

impl Plan {
    /// Three nodes with default timeouts, their faults, and no workload. Network faults may also name the first client.
    pub fn draw_for_services(seed: u64) -> Self {
        let mut plan = Self::draw_for_others(seed, NODES);
        let mut swarm = Swarm { one_over_budget_in: 0, ..Swarm::default() };
        // Poison faults match only the records of the built-in workloads.
        swarm
            .kinds
            .retain(|kind| !matches!(kind, DiskFaultKind::Disaster | DiskFaultKind::Restore | DiskFaultKind::Poison));
        plan.add_disk_faults(&swarm);
        plan.configuration.default_timeouts = true;
        let offsets = plan.nodes.iter_mut().map(|node| &mut node.wall_offset_milliseconds);
        let jumps = plan.faults.iter_mut().filter_map(|timed| match &mut timed.fault {
            Fault::ClockJump { milliseconds, .. } => Some(milliseconds),
            _ => None,
        });
        for error in offsets.chain(jumps) {
            *error = (*error).clamp(-CLOCK_ERROR_MILLISECONDS_MAX, CLOCK_ERROR_MILLISECONDS_MAX);
        }
        plan
    }
}
