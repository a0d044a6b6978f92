//! Computes bounds on the wall time that a majority of hosts may agree on, given a plan's clock errors.
//!
//! The plan generator and clients use this to decide which data may expire. Invariant: the bounds hold whichever nodes
//! can reach each other. Times are in milliseconds ahead of true time.

use std::time::Duration;

use kauri_core::limits::CLOCK_ERROR_MAX;

use super::{Fault, Plan};

/// The maximum difference between agreeing clocks. Two that agree with a third may differ by twice this.
const ERROR: i64 = CLOCK_ERROR_MAX.as_millis() as i64;

/// The largest error of a clock that counts as correct.
const ACCURATE_WITHIN_MS: i64 = 1_000;

/// The bounds at the start of the run and after each clock jump.
#[derive(Clone, Debug)]
pub(crate) struct AgreedTime(Vec<ClockState>);

#[derive(Clone, Copy, Debug)]
struct ClockState {
    /// The latest time that a majority of the clocks may agree on. `None` if no majority agrees; nothing expires then.
    agreed: Option<i64>,
    /// The earliest timestamp that the cluster may assign.
    stamped: i64,
    /// A majority agrees on the true time.
    is_right: bool,
    /// A majority is correct, and every other clock is so far off that its node uses the majority's time.
    is_exact: bool,
}

impl Plan {
    pub(crate) fn agreed_time(&self) -> AgreedTime {
        let mut clocks: Vec<i64> = self.nodes.iter().map(|node| node.wall_offset_milliseconds).collect();
        let hosts = Vec::from_iter((0..clocks.len()).filter(|node| self.first_on_host(*node) == *node));
        let state = |clocks: &[i64]| match self.elastic {
            Some(_) => ClockState::of_any(clocks),
            None => ClockState::of(&Vec::from_iter(hosts.iter().map(|first| clocks[*first]))),
        };
        let mut states = vec![state(&clocks)];
        let mut faults: Vec<_> = self.faults.iter().collect();
        faults.sort_by_key(|timed| timed.at);
        for timed in faults {
            if let Fault::ClockJump { node, milliseconds } = timed.fault {
                clocks[node] = clocks[node].saturating_add(milliseconds);
                states.push(state(&clocks));
            }
        }
        AgreedTime(states)
    }
}

impl ClockState {
    /// The worst-case bounds for an elastic cluster, which may shrink to any single node and use that node's clock.
    fn of_any(clocks: &[i64]) -> Self {
        let alone = clocks.iter().map(|clock| Self::of(&[*clock]));
        let worst = alone.reduce(|a, b| Self {
            agreed: a.agreed.max(b.agreed),
            stamped: a.stamped.min(b.stamped),
            is_right: a.is_right && b.is_right,
            is_exact: a.is_exact && b.is_exact,
        });
        worst.expect("a plan has a node")
    }

    fn of(clocks: &[i64]) -> Self {
        let mut clocks = clocks.to_vec();
        clocks.sort_unstable();
        let agree = |with: i64, error: i64| {
            2 * clocks.iter().filter(|clock| (**clock - with).abs() <= error).count() > clocks.len()
        };
        Self {
            agreed: clocks.iter().rev().copied().find(|clock| agree(*clock, 2 * ERROR)),
            // Without agreement, a leader uses the latest clock among the majority it reaches: at least the median.
            stamped: clocks[clocks.len() / 2] - 2 * ERROR,
            is_right: agree(0, ERROR / 2),
            is_exact: agree(0, ACCURATE_WITHIN_MS)
                && clocks.iter().all(|clock| clock.abs() <= ACCURATE_WITHIN_MS || clock.abs() > 4 * ERROR),
        }
    }
}

impl AgreedTime {
    /// Whether a majority of the clocks is correct throughout the run.
    pub(crate) fn is_right(&self) -> bool {
        self.0.iter().all(|state| state.is_right)
    }

    /// Whether all timestamps that the cluster assigns are within a few seconds of true time.
    pub(crate) fn is_exact(&self) -> bool {
        self.0.iter().all(|state| state.is_exact)
    }

    /// Whether a majority of the clocks is correct at the end of the run.
    pub(crate) fn ends_right(&self) -> bool {
        self.0.last().is_some_and(|state| state.is_right)
    }

    /// Whether the cluster's time may run at least `by` ahead of true time, so that new data looks that old.
    pub(crate) fn may_be_ahead(&self, by: Duration) -> bool {
        self.0.iter().any(|state| state.agreed.is_some_and(|agreed| agreed >= milliseconds(by)))
    }

    /// Whether the cluster's time may jump forward by at least `by`, so that data it just timestamped looks that old.
    pub(crate) fn may_leap(&self, by: Duration) -> bool {
        let mut earliest = i64::MAX;
        self.0.iter().any(|state| {
            earliest = earliest.min(state.stamped);
            state.agreed.is_some_and(|agreed| agreed - earliest >= milliseconds(by))
        })
    }
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).expect("milliseconds fit into i64")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{plan::TimedFault, time::Span};

    const YEAR: i64 = 365 * 86_400_000;

    fn time(offsets: &[i64], jumps: &[(usize, i64)]) -> AgreedTime {
        let mut plan = Plan::draw_real(1, Some(offsets.len()));
        for (node, offset) in plan.nodes.iter_mut().zip(offsets) {
            node.wall_offset_milliseconds = *offset;
        }
        let jumps = jumps.iter().map(|&(node, milliseconds)| Fault::ClockJump { node, milliseconds });
        plan.faults = jumps.map(|fault| TimedFault { at: Span::seconds(9), fault }).collect();
        plan.agreed_time()
    }

    /// The maximum lead and the maximum forward jump of the cluster's time, in years.
    fn years(time: &AgreedTime) -> (u64, u64) {
        let most = |may: &dyn Fn(Duration) -> bool| {
            (1..100).take_while(|years| may(Duration::from_secs(years * 365 * 86_400))).last().unwrap_or(0)
        };
        (most(&|by| time.may_be_ahead(by)), most(&|by| time.may_leap(by)))
    }

    #[test]
    fn one_wrong_clock_changes_nothing() {
        let own = time(&[7 * YEAR, 0, -700], &[(0, -YEAR)]);
        assert!(own.is_right() && own.ends_right() && own.is_exact());
        assert_eq!(years(&own), (0, 0));
    }

    #[test]
    fn a_majority_that_is_always_ahead_causes_no_leap() {
        let ahead = time(&[7 * YEAR, 0, 7 * YEAR], &[(1, 7 * YEAR)]);
        assert!(!ahead.is_right() && !ahead.ends_right());
        assert_eq!(years(&ahead), (7, 0));
    }

    #[test]
    fn successive_jumps_of_a_majority_cause_a_leap() {
        assert_eq!(years(&time(&[0, 0, 0], &[(1, YEAR), (2, YEAR)])), (1, 1));
        let back = time(&[0, 0, 0], &[(1, YEAR), (2, YEAR), (1, -YEAR)]);
        assert!(!back.is_right() && back.ends_right());
        assert_eq!(years(&back), (1, 1), "two clocks were ahead for a while");
        assert_eq!(years(&time(&[0, 0, 0], &[(1, YEAR), (2, -YEAR)])), (0, 0), "no two clocks agree");
    }

    #[test]
    fn timestamps_assigned_without_agreement_may_seem_old_later() {
        assert_eq!(years(&time(&[-40 * YEAR, -30 * YEAR, 0], &[(0, 40 * YEAR)])), (0, 30));
    }

    #[test]
    fn clocks_at_the_limit_of_agreement_are_not_trusted() {
        let barely_agreed = time(&[0, 2 * ERROR, 7 * YEAR], &[]);
        assert!(!barely_agreed.is_right());
        assert!(!time(&[0, 0, 90_000], &[]).is_exact(), "an error of 90 s is not corrected");
        assert_eq!(years(&barely_agreed), (0, 0));
    }
}
