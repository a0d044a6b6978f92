//! Chooses how many records a fetch acquires, from how fast the application took the last ones.
//!
//! Invariant: the limit is at least 1, and grows only after the application has taken records quickly.

use std::time::Duration;

use crate::io::Monotonic;

/// How long the records of one fetch should last.
const WORK_PER_FETCH: Duration = Duration::from_millis(250);
/// How long a batch may last. Much of that time may not depend on its size, as with one transaction for each batch, and
/// the shorter time would then shrink batches to one record. It is a third of the shortest lock.
const WORK_PER_BATCH: Duration = Duration::from_secs(5);
/// The limit is at most this many times the number of records that it was measured on.
const GROWTH_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Pace {
    limit: usize,
    limit_max: usize,
    /// How many records the application's present request takes at once.
    batch_max: usize,
    /// When records last arrived for a waiting application, and how many it has taken since.
    since: Monotonic,
    taken: usize,
}

impl Pace {
    pub(super) fn new(limit_max: usize) -> Self {
        Self { limit: 1, limit_max, batch_max: 1, since: Monotonic::default(), taken: 0 }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn set_batch_max(&mut self, count: usize) {
        self.batch_max = count;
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
        let supply = |work: Duration| {
            let records = work.as_nanos() * self.taken as u128 / now.since(self.since).as_nanos().max(1);
            usize::try_from(records).unwrap_or(usize::MAX)
        };
        let ceiling = self.limit.max(self.taken * GROWTH_MAX).min(self.limit_max);
        let batch = supply(WORK_PER_BATCH).min(std::mem::replace(&mut self.batch_max, 1));
        self.limit = supply(WORK_PER_FETCH).max(batch).min(ceiling).max(1);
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

    #[test]
    fn batches_grow_to_their_size_although_each_is_slow() {
        let mut pace = Pace::new(500);
        let limits = [500, 500, 500, 500, 500, 50_000].map(|millis_per_batch| {
            pace.begin(Monotonic(0));
            (0..pace.limit()).for_each(|_| pace.count());
            pace.set_batch_max(100);
            pace.end(Monotonic(0) + Duration::from_millis(millis_per_batch));
            pace.limit()
        });
        assert_eq!(limits, [4, 16, 64, 100, 100, 10]);
    }
}
