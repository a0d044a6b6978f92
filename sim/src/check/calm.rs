//! Checks that a nearly fault-free cluster has few elections and no warnings, and acknowledges records promptly.
//!
//! Retries hide most defects that only cost time. This check applies to plans with `calm=true`, whose only possible
//! fault is a node that stays down.

use crate::{
    failure::Failure,
    history::{Outcome, Send},
    plan::draw::QUIET_START,
    time::{Instant, Span},
    world::{World, core::Core},
};

/// A few round trips and syncs, and the time for which a producer collects records.
const MEDIAN_MAX: Span = Span::milliseconds(50);
/// Raw producers send some requests to the wrong node or out of order, and then back off.
const LATENCY_MAX: Span = Span::seconds(2);
/// The failure detector and an election come on top of that.
const FAILOVER: Span = Span::seconds(2);
/// Producers restart now and then, and forget the records that are in flight.
const ACKNOWLEDGED_PER_LOST: usize = 10;
/// The first leader, and the preferred one.
const LEADERS_MAX: usize = 2;

impl<C: Core> World<C> {
    /// Call at the end of the chaos.
    pub(crate) fn check_calm(&self) -> Result<(), Failure> {
        if !self.plan.configuration.calm {
            return Ok(());
        }
        let fail = |explanation| Err(Failure::new("calm", explanation));
        let (faults, mut latencies, mut unacknowledged) = (&self.plan.faults, Vec::new(), 0);
        // The other topics are created and deleted by their clients.
        let is_judged = |send: &&Send| {
            send.partition.0 < self.plan.partitions() && send.invoked >= Instant::default() + QUIET_START
        };
        for send in self.history.sends().iter().filter(is_judged) {
            let Outcome::Acknowledged { at, .. } = send.outcome else {
                unacknowledged += usize::from(self.now().since(send.invoked) > LATENCY_MAX);
                continue;
            };
            let mut begins = faults.iter().map(|timed| Instant::default() + timed.at);
            let meets_fault = begins.any(|fault| fault < at && send.invoked < fault + FAILOVER);
            if at.since(send.invoked) > LATENCY_MAX + if meets_fault { FAILOVER } else { Span::ZERO } {
                return fail(format!("a record sent to {} at {} waits until {at}", send.partition, send.invoked));
            }
            latencies.push(at.since(send.invoked));
        }
        latencies.sort_unstable();
        let Some(median) = latencies.get(latencies.len() / 2) else {
            return fail(format!("no record that was sent after the first {QUIET_START} is acknowledged in the chaos"));
        };
        if *median > MEDIAN_MAX {
            return fail(format!("half of all records wait for {median} or longer"));
        }
        if unacknowledged * ACKNOWLEDGED_PER_LOST > latencies.len() {
            return fail(format!("{} records are acknowledged, and {unacknowledged} are not", latencies.len()));
        }
        match self.inside.election_safety.most_elected() {
            Some((group, leaders)) if leaders > LEADERS_MAX + faults.len() => {
                fail(format!("group {group} has had {leaders} leaders"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
