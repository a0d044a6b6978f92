//! When a lane of an input topic has been quiet for long enough to follow the time of the others.
//!
//! Invariant: a lane follows to the time T only after these events, in this order: a record of time T was readable; the
//! patience has passed; the lane's writer, if it is an application, has processed the input that it had by then; the
//! partition's high watermark was fetched; the lane was read up to there without a record that ends the silence.

use std::collections::VecDeque;

use super::Now;

/// How many times wait for the lane to follow. Further ones replace the last.
const NOTES_MAX: usize = 256;
/// With `idle_after`, time rises in steps of this many milliseconds at most, because each costs a commit.
const IDLE_STEP_MAX: i64 = 1000;

/// What a survey tells about one lane. Instants are those of [`Now::steady`].
#[derive(Clone, Copy)]
pub(super) struct Observation {
    /// The partition's high watermark.
    pub(super) end: i64,
    /// An instant before `end` was fetched.
    pub(super) began: i64,
    /// All that the lane's writer had to send at this instant is below `end`.
    pub(super) complete_at: i64,
    /// The largest time that the application has seen; -1 if there is none.
    pub(super) newest: i64,
    /// The lane has processed all its records below `end`.
    pub(super) is_drained: bool,
}

#[derive(Default)]
pub(super) struct Silence {
    /// By ascending time.
    notes: VecDeque<Note>,
    idle: Option<Idle>,
}

/// A time to which the lane follows, unless it gets a record first.
struct Note {
    time: i64,
    waits_for: Condition,
}

#[derive(Clone, Copy)]
enum Condition {
    /// An observation that is complete at this instant.
    Instant(i64),
    /// The lane's cursor at this offset. An open transaction keeps it from there, and so is no silence.
    Offset(i64),
}

/// A period in which no partition has got a later record; see [`App::idle_after`](crate::App::idle_after).
#[derive(Clone, Copy)]
struct Idle {
    since: i64,
    newest: i64,
    /// The time to which the length of the period is added.
    base: i64,
}

impl Silence {
    /// The lane has a record.
    pub(super) fn end(&mut self) {
        self.notes.clear();
        self.idle = None;
    }

    /// `reached` is the time to which the lane has followed already.
    pub(super) fn observe(&mut self, observation: Observation, reached: i64, now: Now) {
        self.note(observation.newest, now.steady + now.patience, reached);
        if let Some(time) = self.idle_time(observation, reached, now) {
            // The idle period has included the patience.
            self.note(time, observation.began, reached);
        }
        for Note { waits_for, .. } in &mut self.notes {
            if matches!(waits_for, Condition::Instant(instant) if *instant <= observation.complete_at) {
                *waits_for = Condition::Offset(observation.end);
            }
        }
    }

    /// The time to which the lane may follow now, if that has risen.
    pub(super) fn follow(&mut self, cursor: i64) -> Option<i64> {
        let is_met = |note: &&Note| matches!(note.waits_for, Condition::Offset(end) if end <= cursor);
        let met = self.notes.iter().take_while(is_met).count();
        self.notes.drain(..met).next_back().map(|note| note.time)
    }

    /// Whether the patience has passed for a note, so that it matters how far the lane's writer has come.
    pub(super) fn is_due(&self, now: Now) -> bool {
        self.notes.iter().any(|note| matches!(note.waits_for, Condition::Instant(instant) if instant <= now.steady))
    }

    fn note(&mut self, time: i64, instant: i64, reached: i64) {
        if time > self.notes.back().map_or(reached, |last| last.time) {
            self.notes.truncate(NOTES_MAX - 1);
            self.notes.push_back(Note { time, waits_for: Condition::Instant(instant) });
        }
    }

    /// The time that the clock alone has brought, once the idle period is long enough.
    fn idle_time(&mut self, observation: Observation, reached: i64, now: Now) -> Option<i64> {
        let Observation { began, newest, is_drained, .. } = observation;
        let idle_after = now.idle_after?;
        if !is_drained || newest < 0 {
            self.idle = None;
            return None;
        }
        let running = self.idle.filter(|idle| idle.newest == newest);
        let idle = *self.idle.insert(running.unwrap_or(Idle { since: now.steady, newest, base: newest.max(reached) }));
        let length = began - idle.since;
        let time = idle.base + length - length % idle_after.clamp(1, IDLE_STEP_MAX);
        (length >= idle_after.max(now.patience)).then(|| time.min(now.clock_limit.unwrap_or(i64::MAX)))
    }
}
