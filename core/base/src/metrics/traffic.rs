//! The recent throughput and produce latency of a node, for the console's plots.
//!
//! Invariant: it holds at most [`TRAFFIC_INTERVALS`] intervals, and only requests change it, so an idle node does no
//! work for it. Intervals follow the wall clock, so that those of different nodes line up.

use std::{collections::VecDeque, time::Duration};

use kauri_protocol::{
    api::{ApiKey, CarriesRecords},
    messages::describe_replicas::{TRAFFIC_INTERVAL_MS, TRAFFIC_INTERVALS, TrafficReport},
};

use super::Histogram;
use crate::time::Now;

#[derive(Debug, Default)]
pub struct Traffic {
    /// The intervals that had requests, oldest first.
    intervals: VecDeque<Interval>,
}

#[derive(Debug, Default)]
struct Interval {
    start_ms: i64,
    produced_bytes: usize,
    fetched_bytes: usize,
    produce_times: Histogram,
}

impl Traffic {
    const INTERVALS: usize = TRAFFIC_INTERVALS as usize;

    /// Counts a completed request, with the sizes of its frame and of its response.
    pub fn record_request(&mut self, now: Now, api: ApiKey, time: Duration, bytes_in: usize, bytes_out: usize) {
        if api.api().records == CarriesRecords::InRequest {
            let interval = self.at(now.wall.0);
            interval.produced_bytes += bytes_in;
            interval.produce_times.record(time);
        } else if api.api().records == CarriesRecords::InResponse {
            self.at(now.wall.0).fetched_bytes += bytes_out;
        }
    }

    /// The intervals that had requests, oldest first. The last one may not be over.
    pub fn reports(&self) -> Vec<TrafficReport> {
        let signed = |number: u128| i64::try_from(number).unwrap_or(i64::MAX);
        let report = |interval: &Interval| {
            let micros = |rank| interval.produce_times.quantile(rank).map_or(-1, |time| signed(time.as_micros()));
            TrafficReport {
                start_ms: interval.start_ms,
                produced_bytes: signed(interval.produced_bytes as u128),
                fetched_bytes: signed(interval.fetched_bytes as u128),
                produce_p50_us: micros(0.5),
                produce_p99_us: micros(0.99),
            }
        };
        self.intervals.iter().map(report).collect()
    }

    fn at(&mut self, wall_ms: i64) -> &mut Interval {
        let start_ms = wall_ms.saturating_sub(wall_ms.rem_euclid(TRAFFIC_INTERVAL_MS));
        // The clock may have been set back.
        while self.intervals.back().is_some_and(|last| last.start_ms > start_ms) {
            self.intervals.pop_back();
        }
        if self.intervals.back().is_none_or(|last| last.start_ms < start_ms) {
            if self.intervals.len() == Self::INTERVALS {
                self.intervals.pop_front();
            }
            self.intervals.push_back(Interval { start_ms, ..Interval::default() });
        }
        self.intervals.back_mut().expect("the interval was found or added")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_bounded_and_stay_in_order_when_the_clock_goes_back() {
        let mut traffic = Traffic::default();
        for wall_ms in (0..1_000_000).step_by(1000) {
            traffic.at(wall_ms).fetched_bytes += 1;
        }
        let reports = traffic.reports();
        assert_eq!(reports.len(), Traffic::INTERVALS);
        assert!(reports.iter().all(|report| (report.fetched_bytes, report.produce_p99_us) == (2, -1)));
        traffic.at(900_001).fetched_bytes += 1;
        assert_eq!(traffic.reports().pop().map(|last| (last.start_ms, last.fetched_bytes)), Some((900_000, 3)));
    }
}
