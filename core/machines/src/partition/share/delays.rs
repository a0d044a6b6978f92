//! The records that wait for the end of their backoff.
//!
//! Invariant: a delay never ends early, and at most a sixteenth late.

use std::{collections::BTreeMap, time::Duration};

use kauri_base::{ids::Offset, time::Monotonic};

use super::{Ranges, Span};

/// Beyond this many different times, delays are rounded up, so that neighbours that fail one by one share a range.
const EXACT_TIMES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Delays<T> {
    by_end: BTreeMap<Monotonic, Ranges<T>>,
    ranges: usize,
    /// The records before this offset were removed.
    start: Offset,
}

impl<T: Copy + Eq> Delays<T> {
    pub(super) fn ranges(&self) -> usize {
        self.ranges
    }

    pub(super) fn next_due(&self) -> Option<Monotonic> {
        self.by_end.keys().next().copied()
    }

    pub(super) fn add(&mut self, span: Span, value: T, now: Monotonic, delay: Duration) {
        let end = (now + delay).0;
        let step = if self.by_end.len() < EXACT_TIMES_MAX { 1 } else { ((end - now.0) / 32).next_power_of_two() };
        let ranges = self.by_end.entry(Monotonic(end.next_multiple_of(step))).or_default();
        self.ranges -= ranges.len();
        ranges.set(span, value);
        self.ranges += ranges.len();
    }

    pub(super) fn pop_due(&mut self, now: Monotonic) -> Option<Ranges<T>> {
        let due = self.by_end.first_entry().filter(|first| *first.key() <= now)?.remove();
        self.ranges -= due.len();
        Some(due)
    }

    pub(super) fn remove_before(&mut self, start: Offset) {
        if std::mem::replace(&mut self.start, start) < start {
            self.by_end.values_mut().for_each(|ranges| ranges.remove(Span::ALL.before(start)));
            self.ranges = self.by_end.values().map(Ranges::len).sum();
        }
    }
}
