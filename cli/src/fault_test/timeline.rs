//! What happened in one run: the requests of the service, and the actions of the test.
//!
//! Invariant: events are only appended, so a position names one event for the whole run.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    output::{Content, shortened},
    service::Instance,
};

/// How many requests an excerpt shows on each side of the fault.
const CONTEXT: usize = 3;
/// The most lines of each other kind in an excerpt. A service that crashes in a loop has hundreds.
const LINES_MAX: usize = 6;

/// Gives the identity of a record. Its schema is known only at the end of a run.
type Name<'a> = &'a dyn Fn(&Content) -> String;

pub(super) struct Timeline {
    started: Instant,
    events: Vec<Event>,
}

struct Event {
    time: Duration,
    /// `None` for an action of the test.
    sender: Option<Instance>,
    text: String,
    /// The records in a Produce.
    records: Vec<Content>,
    results: Vec<String>,
}

impl Timeline {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), events: Vec::new() }
    }

    /// Returns the event's position.
    pub(super) fn add(&mut self, sender: Option<Instance>, text: String, records: Vec<Content>) -> usize {
        self.events.push(Event { time: self.started.elapsed(), sender, text, records, results: Vec::new() });
        self.events.len() - 1
    }

    pub(super) fn add_result(&mut self, position: usize, result: &str) {
        self.events[position].results.push(result.to_owned());
    }

    pub(super) fn text(&self, name: Name<'_>) -> String {
        self.events.iter().map(|event| event.line(None, name) + "\n").collect()
    }

    /// The requests around the one at `fault`, what the test did from then on, and the requests with a wrong record.
    pub(super) fn excerpt(&self, fault: usize, record: Option<&String>, name: Name<'_>) -> Vec<String> {
        let end = self.events.len();
        let has_same_sender = |at: &usize| self.events[*at].sender == self.events[fault].sender;
        let record_in =
            |at: usize| record.filter(|record| self.events[at].records.iter().any(|it| name(it) == **record));
        let mut shown: Vec<usize> = (0..fault).rev().filter(has_same_sender).take(CONTEXT).collect();
        shown.extend((fault..end).filter(has_same_sender).take(1 + CONTEXT));
        shown.extend((fault..end).filter(|at| self.events[*at].sender.is_none()).take(LINES_MAX));
        shown.extend((0..end).filter(|at| record_in(*at).is_some()).take(LINES_MAX));
        shown.sort_unstable();
        shown.dedup();
        shown.into_iter().map(|at| self.events[at].line(record_in(at), name)).collect()
    }
}

impl Event {
    /// Shows `record`, or else the first one.
    fn line(&self, record: Option<&String>, name: Name<'_>) -> String {
        let sender = self.sender.map_or_else(|| "test".to_owned(), |instance| instance.to_string());
        let mut line = format!("{:7.3} s  {sender:10}  {}", self.time.as_secs_f64(), self.text);
        if let Some(record) = record.cloned().or_else(|| self.records.first().map(name)) {
            line += &format!(" {}", shortened(&record));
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
