//! Limits the rate at which this node fetches or serves data for partition moves. The serving side needs its own limit:
//! rates adapt to producer latency, and a new node that is fetching has no producers yet.
//!
//! The rate limit grows while it is holding moves back, and halves when clients' WAL writes slow down. Invariant: it
//! never falls below a floor, so that a node removal always finishes; only an operator's limit can be lower.

use std::time::Duration;

use crate::{
    config::NodeConfig,
    limits::{TRANSFER_PAUSE, TRANSFER_RATE_MAX, TRANSFER_RESPONSE_BYTES_MAX, TRANSFER_RESPONSE_BYTES_MIN},
    metrics::Histogram,
    time::Monotonic,
};

/// The initial and the minimum fetch rate of all moves to a node, in bytes per second. An operator may set less.
const MOVE_RATE_FIRST: u64 = 16 << 20;
const MOVE_RATE_MIN: u64 = 4 << 20;
/// The most bytes in flight for all moves to a node. Kept small because large Raft appends queue behind them.
const MOVE_RESPONSES_BYTES_MAX: usize = 2 << 20;
const WINDOW: Duration = Duration::from_secs(5);
const RATE_STEP: u64 = 8 << 20;
/// Unused budget accumulates for this long, so that the round trip of a request does not lower the rate.
const CREDIT: Duration = Duration::from_millis(100);
/// The rate grows if it delayed moves this long within a window. Short, as a node may serve moves only in bursts.
const DELAY_TO_GROW: Duration = Duration::from_millis(500);
/// WAL writes count as slow above 1.5 times their usual duration plus this margin.
const WRITE_SLACK: Duration = Duration::from_millis(5);

/// The rate limits for fetching and for serving moves. Both cover segments and compacted files.
#[derive(Debug, Default)]
pub(crate) struct MoveBudgets {
    pub(crate) fetching: MoveBudget,
    pub(crate) serving: MoveBudget,
}

impl MoveBudgets {
    pub(super) fn configure(&mut self, config: &NodeConfig) {
        self.fetching.set_limit(config.move_bytes_per_second);
        self.serving.set_limit(config.move_serving_bytes_per_second);
    }
}

#[derive(Debug)]
pub(crate) struct MoveBudget {
    /// The adaptive rate, in bytes per second.
    rate: u64,
    /// The operator's limit, in bytes per second.
    limit: Option<u64>,
    /// When the rate limit will have covered all bytes moved so far.
    debt_until: Monotonic,
    window_start: Monotonic,
    window_bytes: u64,
    window_delay: Duration,
    /// A client has waited for this node's WAL in the window.
    has_clients: bool,
    /// Count and time of all WAL writes at the start of the window.
    writes: (u64, Duration),
    /// The mean time of a WAL write in windows without moves.
    usual_write: Duration,
    pub(crate) total_bytes: u64,
}

impl Default for MoveBudget {
    fn default() -> Self {
        let (debt_until, window_start, window_bytes, window_delay, writes, usual_write, total_bytes) =
            Default::default();
        Self {
            rate: MOVE_RATE_FIRST,
            limit: None,
            debt_until,
            window_start,
            window_bytes,
            window_delay,
            has_clients: false,
            writes,
            usual_write,
            total_bytes,
        }
    }
}

impl MoveBudget {
    pub(crate) fn ready_at(&self) -> Monotonic {
        self.debt_until
    }

    /// Whether to refuse a peer's request as busy. A refusal makes the peer wait `TRANSFER_PAUSE`, so refuse only when
    /// the rate limit calls for more than twice that delay.
    pub(crate) fn refuses(&self, now: Monotonic) -> bool {
        self.debt_until > now + 2 * TRANSFER_PAUSE
    }

    /// The effective rate, in bytes per second.
    pub(crate) fn rate(&self) -> u64 {
        self.limit.map_or(self.rate, |limit| self.rate.min(limit).max(1))
    }

    /// The response size for each of `moves` concurrent moves. Together the responses use at most one second of the
    /// rate limit: larger ones would force long pauses, and the transfers would time out.
    pub(crate) fn response_bytes(&self, moves: usize) -> usize {
        let all = MOVE_RESPONSES_BYTES_MAX.min(usize::try_from(self.rate()).unwrap_or(usize::MAX));
        (all / moves.max(1)).clamp(TRANSFER_RESPONSE_BYTES_MIN, TRANSFER_RESPONSE_BYTES_MAX)
    }

    pub(crate) fn spend(&mut self, now: Monotonic, bytes: usize) {
        let nanos = bytes as u128 * Duration::from_secs(1).as_nanos() / u128::from(self.rate());
        let delayed_until = self.debt_until.max(now);
        self.debt_until = self.debt_until.max(now - CREDIT)
            + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX).min(1 << 56));
        if self.limit.is_none_or(|limit| self.rate < limit) {
            self.window_delay += self.debt_until.since(delayed_until);
        }
        self.window_bytes += bytes as u64;
        self.total_bytes += bytes as u64;
    }

    /// Sets the operator's limit. A change clears the accumulated debt.
    fn set_limit(&mut self, limit: Option<u64>) {
        if self.limit != limit {
            (self.limit, self.debt_until) = (limit, Monotonic(0));
        }
    }

    pub(super) fn note_client_write(&mut self) {
        self.has_clients = true;
    }

    /// Adapts the rate to the latency of WAL writes. Called periodically.
    pub(super) fn adapt(&mut self, now: Monotonic, writes: &Histogram) {
        if now.since(self.window_start) < WINDOW {
            return;
        }
        let (count, time) = (writes.count() - self.writes.0, writes.sum() - self.writes.1);
        let mean = u32::try_from(count).ok().and_then(|count| time.checked_div(count));
        if self.window_bytes == 0 {
            self.usual_write = mean.map_or(self.usual_write, |mean| (self.usual_write + mean) / 2);
            self.rate = (self.rate / 2).max(MOVE_RATE_FIRST);
        } else if self.has_clients && mean.is_some_and(|mean| mean > self.usual_write * 3 / 2 + WRITE_SLACK) {
            self.rate = (self.rate / 2).max(MOVE_RATE_MIN);
        } else if self.window_delay >= DELAY_TO_GROW {
            self.rate = (self.rate + RATE_STEP).min(TRANSFER_RATE_MAX);
        }
        (self.window_start, self.window_bytes, self.writes) = (now, 0, (writes.count(), writes.sum()));
        (self.window_delay, self.has_clients) = (Duration::ZERO, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Fetches at the allowed rate while each WAL write takes `write`. Returns the MiB fetched.
    fn fetch(
        budget: &mut MoveBudget,
        writes: &mut Histogram,
        seconds: u64,
        write: Duration,
        limit: Option<u64>,
    ) -> u64 {
        budget.set_limit(limit);
        let (mut now, before) = (budget.ready_at(), budget.total_bytes);
        let end = now + Duration::from_secs(seconds);
        while now < end {
            budget.spend(now, MIB as usize);
            writes.record(write);
            budget.note_client_write();
            budget.adapt(now, writes);
            now = budget.ready_at();
        }
        (budget.total_bytes - before) / MIB
    }

    #[test]
    fn the_rate_grows_while_writes_are_fast_and_keeps_a_floor_when_they_are_slow() {
        let (mut budget, mut writes) = (MoveBudget::default(), Histogram::default());
        assert!(fetch(&mut budget, &mut writes, 120, Duration::from_millis(1), None) > 10 << 10);
        fetch(&mut budget, &mut writes, 60, Duration::from_millis(50), None);
        assert_eq!(fetch(&mut budget, &mut writes, 100, Duration::from_millis(50), None), 400);
    }

    /// A new node writes its WAL only at the end of each move, while its disk is busy with that move.
    #[test]
    fn slow_writes_that_no_client_waits_for_do_not_lower_the_rate() {
        let (mut budget, mut writes) = (MoveBudget::default(), Histogram::default());
        budget.note_client_write();
        while budget.total_bytes < 10_000 * MIB {
            let now = budget.ready_at();
            budget.spend(now, MIB as usize);
            writes.record(Duration::from_millis(50));
            budget.adapt(now, &writes);
        }
        assert!(budget.ready_at().since(Monotonic(0)) < Duration::from_secs(120));
    }

    #[test]
    fn round_trips_do_not_lower_the_rate_and_it_grows_no_further_than_moves_can_use() {
        // Round trips cap throughput at 50 MiB/s. Without a limit, the adaptive rate stops growing at 48 MiB/s.
        for (limit, expected) in [(Some(10 * MIB), 10), (None, 48)] {
            let (mut budget, mut now) = (MoveBudget { limit, ..MoveBudget::default() }, Monotonic(0));
            while now.since(Monotonic(0)) < Duration::from_secs(1000) {
                now = now.max(budget.ready_at()) + Duration::from_millis(20);
                budget.spend(now, MIB as usize);
                budget.adapt(now, &Histogram::default());
            }
            assert_eq!((budget.total_bytes / MIB + 500) / 1000, expected);
            assert!(budget.rate <= expected * MIB + RATE_STEP);
        }
    }

    #[test]
    fn the_limit_of_an_operator_holds_even_below_the_floor() {
        let (mut budget, mut writes) = (MoveBudget::default(), Histogram::default());
        assert_eq!(fetch(&mut budget, &mut writes, 100, Duration::from_millis(1), Some(MIB / 2)), 50);
    }
}
