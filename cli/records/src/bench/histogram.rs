//! Latencies in an HDR histogram of microseconds. A percentile is at most 1 % above the true one.

use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Histogram {
    micros: hdrhistogram::Histogram<u64>,
    max: Duration,
}

impl Histogram {
    pub(crate) fn new() -> Self {
        Self {
            micros: hdrhistogram::Histogram::new_with_max(u64::MAX, 2).expect("a histogram supports two digits"),
            max: Duration::ZERO,
        }
    }

    /// Records `times` samples of a latency.
    pub(crate) fn record(&mut self, latency: Duration, times: u64) {
        self.micros.saturating_record_n(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX), times);
        self.max = self.max.max(latency);
    }

    pub(crate) fn max(&self) -> Duration {
        self.max
    }

    /// The latency at the quantile `per_mille` / 1000, or zero without samples.
    pub(crate) fn percentile(&self, per_mille: u64) -> Duration {
        // Aim half a sample below the wanted rank, so that floating-point rounding cannot select the next sample.
        let count = self.micros.len().max(1);
        let quantile = ((count * per_mille).div_ceil(1000) as f64 - 0.5) / count as f64;
        Duration::from_micros(self.micros.value_at_quantile(quantile)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_empty_histogram_reports_zero() {
        assert_eq!(Histogram::new().percentile(500), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn percentiles_are_close_and_never_below(
            mut latencies in prop::collection::vec((0..64u32, any::<u64>()).prop_map(|(shift, n)| n >> shift), 1..300),
            per_mille in 1..=1000u64,
        ) {
            let mut histogram = Histogram::new();
            latencies.iter().for_each(|&micros| histogram.record(Duration::from_micros(micros), 1));
            latencies.sort_unstable();
            let rank = (latencies.len() as u64 * per_mille).div_ceil(1000);
            let exact = u128::from(latencies[usize::try_from(rank).unwrap() - 1]);
            let reported = histogram.percentile(per_mille).as_micros();
            prop_assert!(reported >= exact && reported <= exact + exact / 64 + 1, "got {reported}, expected {exact}");
            prop_assert_eq!(histogram.max().as_micros(), u128::from(*latencies.last().unwrap()));
        }
    }
}
