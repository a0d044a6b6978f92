//! The limits that several lines of a plan share, and the check of all limits.
//!
//! Invariant: a plan within its limits runs without overflow, in practical time and memory. Generated plans stay far
//! below the limits. [`Plan::check`] checks that the lines are consistent.

use std::{fmt, ops::RangeInclusive};

use super::{
    Plan, PlanError, TimedFault,
    line::{Field, OutOfRange, within},
};
use crate::{rng::Chance, time::Span};

/// The limit of the chaos, of the healing time and of every fault's end time.
pub(crate) const TIME_MAX: Span = Span::seconds(3_600);
pub(crate) const NODES_MAX: usize = 256;
const CLIENTS_MAX: usize = 256;
/// The maximum number of partitions across all topics.
pub(crate) const PARTITIONS_MAX: u32 = 1_000;
/// The allowed client pauses. With longer ones, a client would test almost nothing.
pub(crate) const PAUSES: RangeInclusive<Span> = Span::milliseconds(1)..=Span::seconds(60);
/// The limit on the bytes that all clients may send during the chaos. Every replica keeps them in memory.
const SENT_BYTES_MAX: u64 = 1 << 30;
/// The approximate size of a request without its values.
pub(crate) const REQUEST_BYTES: u64 = 100;
/// Slightly below the broker's batch size limit.
pub(crate) const BATCH_BYTES_MAX: u64 = 1_000_000;
/// The limit on the mean latency of a disk operation or sync.
pub(crate) const DISK_TIME_MAX: Span = Span::milliseconds(100);
/// The limits on a path's typical delay and on its outliers.
pub(crate) const DELAY_MAX: Span = Span::milliseconds(100);
pub(crate) const LATE_DELAY_MAX: Span = Span::seconds(10);
/// The limit on a path's baseline packet loss; no cluster could work above it. Temporary faults may reach 100%.
pub(crate) const USUAL_LOSS_MAX: Chance = Chance::percent(10);
pub(crate) const SPEED_MAX: u64 = 1_000_000;
pub(crate) const TURN_MAX: Span = Span::milliseconds(1);
pub(crate) const SOCKET_TIMEOUTS: RangeInclusive<Span> = Span::milliseconds(100)..=Span::seconds(30);
pub(crate) const CLOCK_PPM: RangeInclusive<i64> = -100_000..=100_000;
/// Wall clock offsets and jumps are limited to a hundred years in either direction.
pub(crate) const CLOCK_MILLISECONDS: RangeInclusive<i64> = -3_153_600_000_000..=3_153_600_000_000;
pub(crate) const FACTORS: RangeInclusive<u64> = 1..=1_000_000;
/// Bits or sectors that one fault damages.
pub(crate) const DAMAGED_MAX: u32 = 1_000;
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 30;
pub(crate) const DISK_BYTES_MAX: u64 = 1 << 36;

/// Fails at the first number outside its allowed range.
pub(super) fn check(plan: &Plan) -> Result<(), PlanError> {
    for (word, number, line) in plan.lines() {
        line.check_limits("").map_err(|error| match number {
            Some(number) => of(&format_args!("{word} {number}"), error),
            None => of(&word, error),
        })?;
    }
    check_totals(plan).map_err(|error| of(&"the plan", error))?;
    check_faults(plan)
}

pub(super) fn check_faults(plan: &Plan) -> Result<(), PlanError> {
    plan.faults.iter().try_for_each(|timed| check_fault(timed).map_err(|error| of(timed, error)))
}

fn of(part: &dyn fmt::Display, error: OutOfRange) -> PlanError {
    PlanError::OutOfRange { part: part.to_string(), error }
}

/// Checks plan-wide totals. Call after checking each line's limits, so that no sum overflows.
fn check_totals(plan: &Plan) -> Result<(), OutOfRange> {
    plan.chaos.check_limits("chaos")?;
    plan.heal.check_limits("heal")?;
    within("the number of nodes", &plan.nodes.len(), 1..=NODES_MAX)?;
    within("the number of clients", &plan.clients(), 1..=CLIENTS_MAX)?;
    let partitions: u64 = plan.workload.topics.iter().map(|topic| u64::from(topic.partitions)).sum();
    within("the number of partitions", &partitions, 1..=u64::from(PARTITIONS_MAX))?;
    let loads = plan.workload.lines().filter_map(|(_, _, line)| line.load());
    let sent: u64 = loads.map(|(pause, bytes)| plan.chaos.0 / pause.0 * bytes).sum();
    within("what its clients send in bytes", &sent, 0..=SENT_BYTES_MAX)
}

fn check_fault(TimedFault { at, fault }: &TimedFault) -> Result<(), OutOfRange> {
    at.check_limits("its time")?;
    fault.check_limits("")?;
    (*at + fault.lasting()).check_limits("its end")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parse error after replacing the first line that starts with `begins` by `line`.
    #[track_caller]
    fn refused(begins: &str, line: &str) -> String {
        let text = Plan::example("bridge").to_string();
        let old = text.lines().find(|old| old.starts_with(begins)).expect("the plan has such a line");
        text.replacen(old, line, 1).parse::<Plan>().expect_err(line).to_string()
    }

    #[test]
    fn range_errors_name_the_line_key_and_limits() {
        assert_eq!(
            refused("chaos", "chaos 18446744073s"),
            "the plan: chaos is 18446744073s, and must be from 0s to 3600s"
        );
        assert_eq!(refused("probe", "probe pause=0s"), "probe 0: pause is 0s, and must be from 1ms to 60s");
        assert_eq!(
            refused("at", "at 9s twin-rot node=1 bits=4294967295 draw=7"),
            "at 9s twin-rot node=1 bits=4294967295 draw=7: bits is 4294967295, and must be from 1 to 1000"
        );
    }

    #[test]
    fn extreme_numbers_are_refused() {
        for (begins, line) in [
            ("heal", "heal 18446744073s"),
            ("topic", "topic name=orders partitions=4294967295 replicas=3"),
            ("topic", "topic name=orders partitions=3 replicas=6"),
            ("producer", "producer client=sdk pause=18446744073s value_bytes=100"),
            ("producer", "producer client=sdk pause=1ms value_bytes=900000"),
            ("sockets", "sockets buffer_bytes=65536 give_up=0s..18446744073s dial_timeout=1s"),
            ("network", "network delay=constant:18446744073s loss=0 fragment=0 bytes_per_microsecond=125"),
            ("at", "at 18446744073s reset a=1 b=2"),
            ("at", "at 9s rollback node=1 age=18446744073s down=1s"),
            ("at", "at 9s aimed node=1 moment=any-done count=1 kind=power down=18446744073s within=18446744073s"),
            ("at", "at 9s full-disk node=1 room=18446744073709551615 for=5s"),
            ("at", "at 9s bit-rot node=1 place=any bits=4294967295 draw=7"),
            ("at", "at 9s sector-error node=1 place=any sectors=4294967295 draw=7"),
            ("at", "at 9s clock-jump node=1 milliseconds=-9223372036854775808"),
        ] {
            let message = refused(begins, line);
            assert!(message.contains("must be from"), "{line}: {message}");
        }
        let node =
            "node voter=true operation=50us sync=500us bytes_per_microsecond=500 depth=4 sector=512 power=A wall=0";
        let message =
            refused("node", &format!("{node} drift=-9223372036854775808 rate=0 turn=10us input=1us inputs_max=9"));
        assert_eq!(message, "node 1: drift is -9223372036854775808, and must be from -100000 to 100000");
    }
}
