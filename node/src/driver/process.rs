//! The process's file limit, random seeds, and standard Prometheus process metrics.

use std::io;

use kauri_core::metrics::{
    Family,
    Kind::{Counter, Gauge},
};
use slog::{Logger, info};

use crate::os;

/// Raises the soft file limit, because connections and segments need many descriptors.
pub fn allow_many_files(logger: &Logger) {
    if let Err(error) = os::raise_open_files() {
        info!(logger, "could not raise the open file limit"; "error" => %error);
    }
}

/// A seed for a node's random numbers, from the operating system.
pub fn random_seed() -> io::Result<u64> {
    os::random().map(u64::from_ne_bytes)
}

/// Adds the process metrics that the system provides.
pub(super) fn measure(families: &mut Vec<Family>) {
    if let Some(time) = os::processor_time() {
        let help = "Processor time that the process has used.";
        families.push(Family::single(Counter, "process_cpu_seconds_total", help, time.as_secs_f64()));
    }
    if let Some(bytes) = os::resident_bytes() {
        let help = "Memory that the process holds.";
        families.push(Family::single(Gauge, "process_resident_memory_bytes", help, bytes as f64));
    }
    if let Some(count) = os::open_files() {
        let help = "Files and sockets that the process has open.";
        families.push(Family::single(Gauge, "process_open_fds", help, count as f64));
    }
}
