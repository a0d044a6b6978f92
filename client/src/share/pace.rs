//! Chooses how many records a fetch acquires, from how fast the application took the last ones.
//!
//! Invariant: the limit is at least 1, and grows only after the application has taken records quickly.

use std::time::Duration;

use crate::io::Monotonic;

/// How long the records of one fetch should last.
const WORK_PER_FETCH: Duration = Duration::from_millis(250);
/// The limit is at most this many times the number of records that it was measured on.
const GROWTH_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Pace {
    limit: usize,
    limit_max: usize,
    /// When records last arrived for a waiting application, and how many it has taken since.
    since: Monotonic,
    taken: usize,
}

impl Pace {
    pub(super) fn new(limit_max: usize) -> Self {
        Self { limit: 1, limit_max, since: Monotonic::default(), taken: 0 }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Records have arrived.
    pub(super) fn begin(&mut self, now: Monotonic) {
        (self.since, self.taken) = (now, 0);
    }

    /// The application has taken a record.
    pub(super) fn count(&mut self) {
        self.taken += 1;
    }

    /// The application asks for more than has arrived.
    pub(super) fn end(&mut self, now: Monotonic) {
        let supply = WORK_PER_FETCH.as_nanos() * self.taken as u128 / now.since(self.since).as_nanos().max(1);
        let ceiling = self.limit.max(self.taken * GROWTH_MAX).min(self.limit_max);
        self.limit = usize::try_from(supply).unwrap_or(usize::MAX).min(ceiling).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_with_quick_jobs_and_falls_at_once_with_slow_ones() {
        let mut pace = Pace::new(500);
        let limits = [10, 10, 10, 10, 10, 10, 10_000, 1_000_000].map(|micros_per_job| {
            let jobs = pace.limit() as u64;
            pace.begin(Monotonic(0));
            (0..jobs).for_each(|_| pace.count());
            pace.end(Monotonic(0) + Duration::from_micros(jobs * micros_per_job));
            pace.limit()
        });
        assert_eq!(limits, [4, 16, 64, 256, 500, 500, 25, 1]);
    }
}
