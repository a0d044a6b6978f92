//! Counts and logs the records that share groups give up without a dead letter.
//!
//! Invariant: a record is reported only after its partition has applied that it is done. A worker can fail thousands
//! of records in a second, so those of one group, partition and cause share a line in each [`INTERVAL`].

use std::{collections::BTreeMap, time::Duration};

use slog::{info, warn};

use super::{Host, Key};
use crate::{
    partition::share::{Cause, Ranges, Span},
    time::Monotonic,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// The ranges of offsets that one line names. Its number of records includes the others.
const LINE_RANGES_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct GivenUp {
    rejected: Tally,
    exhausted: Tally,
    quiet_until: Monotonic,
}

/// The records of one cause.
#[derive(Debug, Default)]
struct Tally {
    total: u64,
    unlogged: BTreeMap<Key, Line>,
}

#[derive(Debug, Default)]
struct Line {
    records: u64,
    offsets: Ranges<()>,
}

impl GivenUp {
    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.total
    }

    pub(crate) fn exhausted(&self) -> u64 {
        self.exhausted.total
    }

    pub(super) fn add(&mut self, key: &Key, span: Span, cause: Cause) {
        let tally = match cause {
            Cause::Rejected => &mut self.rejected,
            Cause::Exhausted => &mut self.exhausted,
        };
        tally.total += span.len();
        let line = tally.unlogged.entry(key.clone()).or_default();
        line.records += span.len();
        if line.offsets.len() < LINE_RANGES_MAX {
            line.offsets.set(span, ());
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let is_logged = self.rejected.unlogged.is_empty() && self.exhausted.unlogged.is_empty();
        (!is_logged).then_some(self.quiet_until)
    }

    pub(super) fn log_if_due(&mut self, host: &Host<'_>, now: Monotonic) {
        if self.next_deadline().is_none_or(|due| now < due) {
            return;
        }
        self.quiet_until = now + INTERVAL;
        for (key, line) in std::mem::take(&mut self.exhausted.unlogged) {
            warn!(host.logger_of(&key), "records are given up after their last attempt: name a dead letter topic";
                "records" => line.records, "offsets" => line.offsets_text());
        }
        // The application has decided this, so it is no warning.
        for (key, line) in std::mem::take(&mut self.rejected.unlogged) {
            info!(host.logger_of(&key), "rejected records are given up: their group names no dead letter topic";
                "records" => line.records, "offsets" => line.offsets_text());
        }
    }
}

impl Line {
    /// As in `3,7-9`.
    fn offsets_text(&self) -> String {
        let mut parts = Vec::new();
        for (span, ()) in self.offsets.iter() {
            let first = span.start.0;
            let last = span.end.0 - 1;
            parts.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
        if self.offsets.offsets() < self.records {
            parts.push("...".to_owned());
        }
        parts.join(",")
    }
}
