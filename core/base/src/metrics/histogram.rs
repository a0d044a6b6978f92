//! Histograms of durations.

use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// One count per bucket, not cumulative. The last bucket holds durations above all bounds.
    counts: [u64; Self::BOUNDS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Upper bounds of the buckets, in microseconds: from a cheap sync (0.1 ms) to the clients' timeout (30 s).
    const BOUNDS: [u64; 17] = [
        100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
        5_000_000, 10_000_000, 30_000_000,
    ];

    pub fn record(&mut self, time: Duration) {
        let bucket = Self::BOUNDS.partition_point(|bound| Duration::from_micros(*bound) < time);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(time);
    }

    /// Each bound in seconds, with the number of durations up to it.
    pub fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        let mut count = 0;
        Self::BOUNDS.iter().zip(self.counts).map(move |(bound, own)| {
            count += own;
            (Duration::from_micros(*bound).as_secs_f64(), count)
        })
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Estimates the time below which this share (0 to 1) of the times lies, by interpolating within its bucket.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let (rank, mut lower) = (share * self.count() as f64, (0.0, 0));
        for (bound, count) in self.cumulative() {
            if count > lower.1 && count as f64 >= rank {
                let within = (rank - lower.1 as f64) / (count - lower.1) as f64;
                return Some(Duration::from_secs_f64(lower.0 + within * (bound - lower.0)));
            }
            lower = (bound, count);
        }
        (self.count() > 0).then(|| Duration::from_secs_f64(lower.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let mut times = Histogram::default();
        for time in [0, 100, 101, 1_000_000, 90_000_000] {
            times.record(Duration::from_micros(time));
        }
        let upto = |seconds: f64| times.cumulative().find(|(bound, _)| *bound == seconds).unwrap().1;
        assert_eq!((upto(0.0001), upto(0.00025), upto(0.5), upto(1.0), upto(30.0)), (2, 3, 3, 4, 4));
        assert_eq!((times.count(), times.sum()), (5, Duration::from_micros(91_000_201)));
        let quantiles = [0.2, 0.5, 0.99].map(|share| times.quantile(share).unwrap().as_micros());
        assert_eq!((quantiles, Histogram::default().quantile(0.5)), ([50, 175, 30_000_000], None));
    }
}
