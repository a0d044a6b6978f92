//! The progress of long work, on standard error.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tokio::time::Instant;

use super::{LAYOUT, escaped};

/// How often the line is printed if standard error is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A line that is redrawn in place on a terminal, and otherwise printed periodically. It is erased when it is dropped.
pub(super) struct ProgressLine {
    is_terminal: bool,
    printed: Option<Instant>,
}

impl ProgressLine {
    pub(super) fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), printed: None }
    }

    pub(super) fn show(&mut self, line: &str) {
        if self.is_terminal {
            self.write(line);
        } else if self.printed.is_none_or(|printed| printed.elapsed() >= LINE_INTERVAL) {
            self.printed = Some(Instant::now());
            self.note(line);
        }
    }

    /// Prints a line that stays.
    pub(super) fn note(&self, line: &str) {
        self.write(&format!("{line}\n"));
    }

    fn write(&self, text: &str) {
        let erase = if self.is_terminal { "\r\x1b[K" } else { "" };
        drop(write!(io::stderr(), "{erase}{}", escaped(text, LAYOUT)));
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.write("");
    }
}
