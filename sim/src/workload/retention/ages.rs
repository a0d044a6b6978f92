//! Decides the timestamps of records in a topic with one year of retention, and whether they may or must expire.
//!
//! Invariant: one wrong clock must not expire records, but records must expire if most nodes' clocks say so.

use std::time::Duration;

use kauri_protocol::{Str, messages::create_topics::CreatableTopicConfig};

use super::Dated;
use crate::{plan::Plan, time::Instant, workload::admin::unlimited_retention, world::clock::true_wall};

const YEAR: i64 = 365 * 86_400_000;
const HALF_A_YEAR: Duration = Duration::from_millis(YEAR as u64 / 2);

/// Predicts from the plan's clock faults whether a topic's records may or must expire.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ages {
    dated: Dated,
    /// Whether a majority of the clocks is correct throughout the run.
    is_time_correct: bool,
    /// Whether a majority of the clocks may be half a year ahead at the same time.
    may_be_ahead: bool,
    /// Whether a majority of the clocks is correct after the chaos, and no node may be lost.
    ends_correct: bool,
}

impl Ages {
    pub(super) fn new(plan: &Plan, dated: Dated) -> Self {
        let time = plan.agreed_time();
        Self {
            dated,
            is_time_correct: time.is_right(),
            may_be_ahead: time.may_be_ahead(HALF_A_YEAR),
            ends_correct: !plan.budget.over && time.ends_right(),
        }
    }

    /// The topic's retention settings. If the brokers' time may be wrong, they also allow future timestamps.
    pub(super) fn configs(&self) -> Vec<CreatableTopicConfig> {
        let config = |name, value: i64| CreatableTopicConfig {
            name: Str::from_static(name),
            value: Some(Str::from(value.to_string())),
        };
        match self.dated {
            Dated::Never => vec![unlimited_retention()],
            Dated::Now | Dated::Formerly if self.is_time_correct => vec![config("retention.ms", YEAR)],
            Dated::Now | Dated::Formerly => {
                vec![config("retention.ms", YEAR), config("message.timestamp.after.max.ms", i64::MAX)]
            }
        }
    }

    /// The timestamp of a record written now.
    pub(super) fn timestamp(&self, now: Instant) -> i64 {
        match self.dated {
            // Use a timestamp that no broker's clock, however wrong, sees as in the future.
            Dated::Never => 0,
            Dated::Now => true_wall(now),
            Dated::Formerly => true_wall(now) - 2 * YEAR,
        }
    }

    /// Whether records may expire.
    pub(super) fn may_expire_records(&self) -> bool {
        match self.dated {
            Dated::Never => false,
            Dated::Now => self.may_be_ahead,
            Dated::Formerly => true,
        }
    }

    /// Whether all records must expire after the chaos.
    pub(super) fn must_expire_records(&self) -> bool {
        self.dated == Dated::Formerly && self.ends_correct
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan::{Fault, TimedFault},
        time::{Instant, Span},
    };

    fn ages(offsets: [i64; 3], jumps: &[(usize, i64)], dated: Dated) -> Ages {
        let mut plan = Plan::draw_real(1, Some(3));
        for (node, offset) in plan.nodes.iter_mut().zip(offsets) {
            node.wall_offset_milliseconds = offset;
        }
        let jumps = jumps.iter().map(|&(node, milliseconds)| Fault::ClockJump { node, milliseconds });
        plan.faults = jumps.map(|fault| TimedFault { at: Span::seconds(9), fault }).collect();
        Ages::new(&plan, dated)
    }

    #[test]
    fn one_wrong_clock_expires_no_records() {
        let (own, most) = ([7 * YEAR, 0, -YEAR], [7 * YEAR, 0, 7 * YEAR]);
        assert!(!ages(own, &[], Dated::Now).may_expire_records());
        assert!(ages(most, &[], Dated::Now).may_expire_records());
        assert!(
            ages([0; 3], &[(1, YEAR), (2, YEAR), (1, -YEAR)], Dated::Now).may_expire_records(),
            "two of three clocks were ahead for a while"
        );
        assert!(!ages(most, &[], Dated::Never).may_expire_records());
    }

    #[test]
    fn old_records_must_expire_if_most_clocks_are_correct() {
        assert!(ages([90_000, -40 * YEAR, 0], &[], Dated::Formerly).must_expire_records());
        assert!(!ages([90_000, -40 * YEAR, 0], &[(0, 70_000)], Dated::Formerly).must_expire_records());
        assert!(!ages([0, 0, 0], &[(0, YEAR), (1, -YEAR)], Dated::Formerly).must_expire_records());
        assert!(!ages([0, 0, 0], &[], Dated::Now).must_expire_records());
    }

    #[test]
    fn timestamps_follow_simulated_or_real_time() {
        let then = Instant::default() + Span::seconds(3);
        let now = ages([0; 3], &[], Dated::Now).timestamp(then);
        assert_eq!(now, crate::world::clock::EPOCH_MILLISECONDS + 3_000);
        assert_eq!(ages([0; 3], &[], Dated::Formerly).timestamp(then), now - 2 * YEAR);
        let real = Instant::default() + Span::milliseconds(1_900_000_000_000);
        assert_eq!(ages([0; 3], &[], Dated::Now).timestamp(real), 1_900_000_000_000);
    }
}
