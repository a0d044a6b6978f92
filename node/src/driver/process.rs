//! The process's file limit, random seeds, and standard Prometheus process metrics.

use std::{fs, io};

use kauri_core::metrics::{
    Family,
    Kind::{Counter, Gauge},
};
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, Rlimit, getrlimit, setrlimit},
    rand::{GetRandomFlags, getrandom},
};
use slog::{Logger, info};

/// Raises the soft file limit to the hard limit, because connections and segments need many descriptors.
pub(crate) fn allow_many_files(logger: &Logger) {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        info!(logger, "could not raise the open file limit";
            "limit" => limit.current.unwrap_or(u64::MAX), "error" => %error);
    }
}

pub(crate) fn random_seed() -> io::Result<u64> {
    let mut seed = [0; 8];
    let count = getrandom(&mut seed, GetRandomFlags::empty())?;
    assert_eq!(count, seed.len(), "getrandom delivers up to 256 bytes at once");
    Ok(u64::from_ne_bytes(seed))
}

/// Adds the process metrics that /proc provides.
pub(super) fn measure(families: &mut Vec<Family>) {
    if let Some((user, system)) = processor_ticks() {
        let seconds = (user + system) as f64 / clock_ticks_per_second() as f64;
        let help = "Processor time that the process has used.";
        families.push(Family::single(Counter, "process_cpu_seconds_total", help, seconds));
    }
    let pages = fs::read_to_string("/proc/self/statm").ok().and_then(|text| number(&text, 1));
    if let Some(pages) = pages {
        let bytes = (pages * page_size() as u64) as f64;
        families.push(Family::single(Gauge, "process_resident_memory_bytes", "Memory that the process holds.", bytes));
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        let help = "Files and sockets that the process has open.";
        families.push(Family::single(Gauge, "process_open_fds", help, open.count() as f64));
    }
}

/// Processor ticks in user mode and in the kernel.
fn processor_ticks() -> Option<(u64, u64)> {
    let text = fs::read_to_string("/proc/self/stat").ok()?;
    // The process name is in parentheses, and may contain spaces and parentheses.
    let (_, behind_name) = text.rsplit_once(')')?;
    Some((number(behind_name, 11)?, number(behind_name, 12)?))
}

fn number(text: &str, place: usize) -> Option<u64> {
    text.split_whitespace().nth(place)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_files() {
        let mut families = Vec::new();
        measure(&mut families);
        assert_eq!(families.len(), 3);
        assert!(processor_ticks().is_some());
    }
}
