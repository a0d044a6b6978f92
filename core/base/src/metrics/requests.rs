//! Latency, size and errors of client requests, by API.
//!
//! Latency is measured between the event loop turns that start a request and respond to it. It excludes processing time
//! within a turn, and the time that the client takes to read.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::api::ApiKey;

use super::{Family, Histogram, Kind};

#[derive(Debug, Default)]
pub struct Requests {
    by_api: BTreeMap<ApiKey, ApiMetrics>,
}

#[derive(Debug, Default)]
struct ApiMetrics {
    times: Histogram,
    bytes_in: u64,
    bytes_out: u64,
    errors: BTreeMap<&'static str, u64>,
}

impl Requests {
    /// Records a completed request.
    pub fn record_request(&mut self, api: ApiKey, time: Duration, bytes_in: usize, bytes_out: usize) {
        let metrics = self.by_api.entry(api).or_default();
        metrics.times.record(time);
        metrics.bytes_in += bytes_in as u64;
        metrics.bytes_out += bytes_out as u64;
    }

    /// Records an error in one or more parts of a response.
    pub fn failed(&mut self, api: ApiKey, error: &'static str) {
        *self.by_api.entry(api).or_default().errors.entry(error).or_default() += 1;
    }

    pub fn measure(&self, families: &mut Vec<Family>) {
        let mut times =
            Family::new(Kind::Histogram, "kauri_request_seconds", "Time from the start of a request to its response.");
        let mut bytes_in = Family::new(Kind::Counter, "kauri_request_bytes_total", "Bytes of completed requests.");
        let mut bytes_out = Family::new(Kind::Counter, "kauri_response_bytes_total", "Bytes of responses.");
        let mut errors =
            Family::new(Kind::Counter, "kauri_request_errors_total", "Responses that contained this error.");
        for (api, metrics) in &self.by_api {
            let labels = || [("api", api.api().name.into())];
            times.add_times(labels(), &metrics.times);
            bytes_in.add(labels(), metrics.bytes_in as f64);
            bytes_out.add(labels(), metrics.bytes_out as f64);
            for (error, count) in &metrics.errors {
                errors.add([("api", api.api().name.into()), ("error", (*error).into())], *count as f64);
            }
        }
        families.extend([times, bytes_in, bytes_out, errors]);
    }
}
