//! The progress of many runs, on standard error.

use std::{
    io::{IsTerminal, Write as _},
    time::{Duration, Instant},
};

use kauri_sim::report::summary::Summary;

use super::now;

/// Shows progress: a line updated in place on a terminal, and periodic lines otherwise.
pub(super) struct Progress {
    total: u64,
    /// What is counted, in the plural.
    unit: &'static str,
    began: Instant,
    shown: Option<Instant>,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn new(total: u64, unit: &'static str) -> Self {
        Self { total, unit, began: now(), shown: None, is_terminal: std::io::stderr().is_terminal() }
    }

    pub(super) fn show(&mut self, summary: &Summary) {
        let pause = if self.is_terminal { Duration::from_millis(200) } else { Duration::from_secs(20) };
        let elapsed = self.began.elapsed();
        if self.shown.unwrap_or(self.began).elapsed() < pause {
            return;
        }
        self.shown = Some(self.began + elapsed);
        let seconds = elapsed.as_secs_f64().max(0.001);
        let unit = self.unit;
        let line = format!(
            "{} of {} {unit}, {} failures, {:.0} {unit} per minute, {:.0} simulated seconds per second",
            summary.seeds,
            self.total,
            summary.failures,
            summary.seeds as f64 * 60.0 / seconds,
            summary.simulated_seconds as f64 / seconds
        );
        if self.is_terminal {
            eprint!("\r{line}\x1b[K");
        } else {
            eprintln!("{line}");
        }
        // Ignore errors: the progress line is optional.
        drop(std::io::stderr().flush());
    }

    pub(super) fn clear(&mut self) {
        if self.is_terminal {
            self.shown = None;
            eprint!("\r\x1b[K");
        }
    }
}
