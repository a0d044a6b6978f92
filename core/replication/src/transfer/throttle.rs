//! The rate limit of a transfer. It starts low, and doubles while the receiver catches up too slowly.
//!
//! Invariant: the rate never falls. It rises only if the receiver's lag, sampled every second, shrinks too slowly to
//! reach zero within a minute.

use std::time::Duration;

use kauri_base::{
    limits::{TRANSFER_RATE_MAX, TRANSFER_RATE_MIN},
    time::Monotonic,
};

/// The interval between two samples of the receiver's lag.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The rate is high enough if the gap closes within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

/// An adaptive rate limiter for one transfer.
#[derive(Debug)]
pub struct Throttle {
    /// Bytes per second.
    rate: u64,
    /// When the bytes fetched so far would have finished arriving at `rate`. The next fetch waits until then.
    next_fetch_at: Monotonic,
    last_sample: Option<(Monotonic, u64)>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { rate: TRANSFER_RATE_MIN, next_fetch_at: Monotonic(0), last_sample: None }
    }
}

impl Throttle {
    /// When the next bytes may be fetched.
    pub fn ready_at(&self) -> Monotonic {
        self.next_fetch_at
    }

    /// Records that `bytes` were fetched and `gap` bytes are still missing.
    pub fn fetched(&mut self, now: Monotonic, bytes: usize, gap: u64) {
        let nanos = bytes as u128 * Duration::from_secs(1).as_nanos() / u128::from(self.rate);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.next_fetch_at = self.next_fetch_at.max(now) + cost;
        match self.last_sample {
            None => self.last_sample = Some((now, gap)),
            Some((at, before)) if now.since(at) >= SAMPLE_INTERVAL => {
                let closed = u128::from(before.saturating_sub(gap));
                let in_time = closed * CATCH_UP_TIME.as_nanos() >= u128::from(gap) * now.since(at).as_nanos();
                if !in_time {
                    self.rate = (self.rate * 2).min(TRANSFER_RATE_MAX);
                }
                self.last_sample = Some((now, gap));
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The seconds needed to close `gap` while the leader's log grows by `growth` MiB per second.
    fn seconds(mut gap: u64, growth: u64) -> Option<u64> {
        let mut throttle = Throttle::default();
        let start = Monotonic(1);
        let mut now = start;
        let mut grown = 0;
        while now.since(start) < Duration::from_secs(3600) {
            now = now.max(throttle.ready_at()) + Duration::from_millis(1);
            let growth = growth * MIB * u64::try_from(now.since(start).as_millis()).unwrap() / 1000;
            gap += growth - grown;
            grown = growth;
            gap = gap.saturating_sub(MIB);
            if gap == 0 {
                return Some(now.since(start).as_secs());
            }
            throttle.fetched(now, MIB as usize, gap);
        }
        None
    }

    #[test]
    fn a_small_gap_is_closed_at_the_initial_rate() {
        let seconds = seconds(160 * MIB, 0).unwrap();
        assert!((9..=12).contains(&seconds), "{seconds} s for 160 MiB at 16 MiB/s");
    }

    #[test]
    fn a_growing_gap_raises_the_rate() {
        assert!(seconds(100 * MIB, 100).is_some_and(|seconds| seconds < 120), "a gap growing by 100 MiB/s closes");
    }

    #[test]
    fn a_large_gap_closes_within_minutes() {
        let seconds = seconds(100 << 30, 0).unwrap();
        assert!(seconds < 240, "{seconds} s for 100 GiB");
    }

    #[test]
    fn fetched_bytes_delay_the_next_request() {
        let mut throttle = Throttle::default();
        throttle.fetched(Monotonic(7), TRANSFER_RATE_MIN as usize, 1 << 40);
        assert_eq!(throttle.ready_at(), Monotonic(7) + Duration::from_secs(1));
    }
}
