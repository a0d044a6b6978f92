//! What happened in one run: the requests of the service, and the actions of the test.
//!
//! Invariant: events are only appended, so a position names one event for the whole run.

use std::{fmt, time::Duration};

use tokio::time::Instant;

use super::{output::shortened, service::Instance};

/// How many requests an excerpt shows on each side of the fault.
const CONTEXT: usize = 3;
/// The most lines of each other kind in an excerpt. A service that crashes in a loop has hundreds.
const LINES_MAX: usize = 6;

pub(super) struct Timeline {
    started: Instant,
    events: Vec<Event>,
}

struct Event {
    time: Duration,
    /// `None` for an action of the test.
    sender: Option<Instance>,
    text: String,
    /// The identities of the records in a Produce.
    records: Vec<String>,
    results: Vec<String>,
}

impl Timeline {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), events: Vec::new() }
    }

    /// Returns the event's position.
    pub(super) fn add(&mut self, sender: Option<Instance>, text: String, records: Vec<String>) -> usize {
        self.events.push(Event { time: self.started.elapsed(), sender, text, records, results: Vec::new() });
        self.events.len() - 1
    }

    pub(super) fn add_result(&mut self, position: usize, result: &str) {
        self.events[position].results.push(result.to_owned());
    }

    /// The requests around the one at `fault`, what the test did from then on, and the requests with a wrong record.
    pub(super) fn excerpt(&self, fault: usize, record: Option<&String>) -> Vec<String> {
        let end = self.events.len();
        let has_same_sender = |at: &usize| self.events[*at].sender == self.events[fault].sender;
        let record_in = |at: usize| record.filter(|record| self.events[at].records.contains(record));
        let mut shown: Vec<usize> = (0..fault).rev().filter(has_same_sender).take(CONTEXT).collect();
        shown.extend((fault..end).filter(has_same_sender).take(1 + CONTEXT));
        shown.extend((fault..end).filter(|at| self.events[*at].sender.is_none()).take(LINES_MAX));
        shown.extend((0..end).filter(|at| record_in(*at).is_some()).take(LINES_MAX));
        shown.sort_unstable();
        shown.dedup();
        shown.into_iter().map(|at| self.events[at].line(record_in(at))).collect()
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|event| writeln!(f, "{}", event.line(None)))
    }
}

impl Event {
    /// Shows `record`, or else the first one.
    fn line(&self, record: Option<&String>) -> String {
        let sender = self.sender.map_or_else(|| "test".to_owned(), |instance| instance.to_string());
        let mut line = format!("{:7.3} s  {sender:10}  {}", self.time.as_secs_f64(), self.text);
        if let Some(record) = record.or(self.records.first()) {
            line += &format!(" {}", shortened(record));
        }
        if self.records.len() > 1 {
            line += &format!(" and {} more", self.records.len() - 1);
        }
        if !self.results.is_empty() {
            line += &format!(" -> {}", self.results.join(", "));
        }
        line
    }
}
