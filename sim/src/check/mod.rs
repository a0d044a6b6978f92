//! The properties that every run must satisfy, one per file.
//!
//! [`inside`] inspects the nodes while they run; most other checks examine the clients' history after the run. A check
//! reports its first violation. Invariant: an operation with an unknown outcome may or may not have taken effect, and
//! every check accepts both.

mod calm;
pub(crate) mod disk_audit;
mod ends;
mod kept_segments;
mod log;
mod record_offsets;
mod references_hold;
mod rules;
pub(crate) mod sent_frames;

pub mod inside;

pub mod access_enforced;
pub mod acknowledged_lost;
pub mod commits_kept;
pub mod compacted_files;
pub mod duplicate;
pub mod equal_segment_bytes;
pub mod failed_yet_written;
pub mod floor;
pub mod high_watermark_monotonic;
pub mod inconsistent_offsets;
pub(crate) mod leaders_are_known;
pub mod list_offsets_by_time;
pub mod list_offsets_linearizable;
pub mod may_stop;
pub mod never_refused;
pub mod never_sent;
pub mod nothing_left_over;
pub mod offsets_dense;
pub mod one_owner;
pub mod order;
pub mod placement_converges;
pub mod progress_after_heal;
mod readiness;
pub mod real_time_order;
pub mod recovered_keeps_best_copy;
pub mod refilled;
pub mod removed_replica_stops;
pub mod segments_verify;
pub mod verifier_is_right;

pub use log::Log;
pub use rules::rule;

use crate::{failure::Failure, history::History};

type Check = fn(&History, &Log) -> Result<(), Failure>;

/// The checks of a history, those with the most informative failures first.
const CHECKS: [Check; 14] = [
    inconsistent_offsets::check,
    duplicate::check,
    order::check,
    real_time_order::check,
    access_enforced::check,
    never_refused::check,
    never_sent::check,
    failed_yet_written::check,
    offsets_dense::check,
    high_watermark_monotonic::check,
    list_offsets_linearizable::check,
    list_offsets_by_time::check,
    one_owner::check,
    commits_kept::check,
];

/// Checks a history. Unless consumers have read every partition to its end, the caller must fail the run or report
/// [`acknowledged_lost::unread`].
pub fn history(history: &History, is_read_to_the_end: bool) -> Result<(), Failure> {
    let log = Log::of(history);
    if is_read_to_the_end {
        recovered_keeps_best_copy::check(history, &log)?;
        acknowledged_lost::check(history, &log)?;
    } else {
        acknowledged_lost::check_reread(history)?;
    }
    CHECKS.iter().try_for_each(|check| check(history, &log))
}

/// Histories written by hand, for the tests of the checks.
#[cfg(test)]
mod fixtures {
    use kauri_core::ids::Offset;

    use super::{Check, Log};
    use crate::{
        history::{Found, History, Partition, Read, SearchTarget, Source, Value},
        time::Instant,
    };

    pub(super) const P: Partition = Partition(3);

    /// Builds a history. Each event happens one nanosecond after the previous one.
    #[derive(Clone, Default)]
    pub(super) struct HistoryBuilder {
        pub(super) history: History,
        now: u64,
    }

    pub(super) fn value(producer: u32, number: u32) -> Value {
        Value { producer, number }
    }

    impl HistoryBuilder {
        pub(super) fn now(&mut self) -> Instant {
            self.now += 1;
            Instant(self.now)
        }

        pub(super) fn acknowledged(mut self, producer: u32, number: u32, offset: i64) -> Self {
            let (invoked, at) = (self.now(), self.now());
            let send = self.history.send(P, value(producer, number), invoked);
            self.history.acknowledge(send, Offset(offset), at);
            self
        }

        pub(super) fn failed(mut self, producer: u32, number: u32) -> Self {
            let (invoked, at) = (self.now(), self.now());
            let send = self.history.send(P, value(producer, number), invoked);
            self.history.fail(send, at);
            self
        }

        pub(super) fn unknown(mut self, producer: u32, number: u32) -> Self {
            let invoked = self.now();
            self.history.send(P, value(producer, number), invoked);
            self
        }

        /// Records a fetch that returned `values` from offset `from`, and a high watermark.
        pub(super) fn read(self, consumer: u32, from: i64, values: &[(u32, u32)], high_watermark: i64) -> Self {
            self.read_of(Source::Followed, consumer, from, values, high_watermark)
        }

        pub(super) fn read_of(
            mut self,
            source: Source,
            consumer: u32,
            from: i64,
            values: &[(u32, u32)],
            high_watermark: i64,
        ) -> Self {
            let at = self.now();
            let records = values.iter().zip(from..).map(|((p, n), offset)| (Offset(offset), value(*p, *n))).collect();
            let high_watermark = Some(Offset(high_watermark));
            self.history.read(Read { consumer, partition: P, at, records, high_watermark, source });
            self
        }

        pub(super) fn probed(mut self, response: i64) -> Self {
            let (invoked, at) = (self.now(), self.now());
            let probe = self.history.probe(P, invoked);
            self.history.answer(probe, Offset(response), at);
            self
        }

        /// Records a timestamp search. `found` is the returned offset and timestamp.
        pub(super) fn searched(self, sought: SearchTarget, found: Option<(i64, i64)>) -> Self {
            let found =
                found.map(|(offset, timestamp)| Found { offset: Offset(offset), timestamp, leader_epoch: None });
            self.searched_for(sought, found)
        }

        pub(super) fn searched_for(mut self, sought: SearchTarget, found: Option<Found>) -> Self {
            let (invoked, at) = (self.now(), self.now());
            let search = self.history.search(P, sought, invoked);
            self.history.found(search, found, at);
            self
        }

        /// Advances the time by a millisecond.
        pub(super) fn later(mut self) -> Self {
            self.now += 1_000_000;
            self
        }

        #[track_caller]
        pub(super) fn passes(self, check: Check) {
            assert_eq!(check(&self.history, &Log::of(&self.history)), Ok(()));
        }

        #[track_caller]
        pub(super) fn caught_by(self, check: Check, explanation: &str) {
            let failure = check(&self.history, &Log::of(&self.history)).expect_err("the history fails the check");
            assert_eq!(failure.explanation, explanation);
        }
    }
}
