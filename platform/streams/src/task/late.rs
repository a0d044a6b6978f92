//! What a task has to say about records that came too late, in the words of the log.
//!
//! Invariant: each record that is dropped without `late_to` is in the [`Lateness`] of its transaction.

use std::collections::BTreeSet;

use kauri_client::Str;

use super::progress::Mover;
use crate::Origin;

/// A record that an operator has dropped in the running step.
#[derive(Clone, Copy)]
pub(crate) struct Dropped {
    /// The operator's store.
    pub(crate) store: &'static str,
    pub(crate) timestamp: i64,
    /// How long earlier operators may have held it, in milliseconds. That needs no grace.
    pub(crate) delay: i64,
}

/// Records of one kind, with a description of the one that was furthest behind.
#[derive(Clone, Default)]
pub(crate) struct Incidents {
    count: u64,
    worst: String,
    behind_ms: i64,
}

impl Incidents {
    pub(super) fn add(&mut self, behind_ms: i64, describe: impl FnOnce() -> String) {
        if self.count == 0 || behind_ms > self.behind_ms {
            self.worst = describe();
            self.behind_ms = behind_ms;
        }
        self.count += 1;
    }

    /// `None` if there is none.
    pub(crate) fn describe(self) -> Option<String> {
        match self.count {
            0 => None,
            1 => Some(self.worst),
            count => Some(format!("{count} records; of these, {}", self.worst)),
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        if other.count > 0 {
            self.add(other.behind_ms, || other.worst);
            self.count += other.count - 1;
        }
    }
}

/// What the user must be told of a transaction.
#[derive(Clone, Default)]
pub(crate) struct Lateness {
    pub(crate) dropped: Incidents,
    /// Records and rows that have reached a lookup after the other side had passed them with the same key.
    pub(crate) doubtful: Incidents,
    /// Records whose event time is so far ahead of their Kafka timestamp that time has not followed.
    pub(crate) ahead: Incidents,
}

/// Why the task's time is what it is.
pub(super) enum Advance {
    /// This task has processed that record.
    By(Mover),
    /// The record that did it is not known here, but this one is the newest of all inputs.
    Towards(Mover),
    Unknown,
}

/// Names the cause of a step. `input` is the record of the application's input that it comes from.
pub(super) fn describe_cause(read: Option<Origin>, input: Option<Origin>, writer: Option<&Str>) -> String {
    let Some(record) = input.or(read) else { return "the result of a timer".to_owned() };
    let writer = writer.map(|app| format!(", which the application {app} wrote,")).unwrap_or_default();
    format!("{}{writer}", describe_origin(&record))
}

/// Names the applications that write the task's inputs, if there are any.
pub(super) fn describe_chain(applications: BTreeSet<&Str>) -> String {
    if applications.is_empty() {
        return String::new();
    }
    let names = Vec::from_iter(applications.into_iter().map(Str::as_str)).join(" or ");
    format!(" If {names} had a backlog, see \"One application behind another\" in the guide to Streams.")
}

/// Describes a record of [`Lateness::ahead`].
pub(super) fn describe_ahead(cause: &str, event_time: i64, kafka_timestamp: i64) -> String {
    format!(
        "{cause} has the event time {event_time} and the Kafka timestamp {kafka_timestamp}. Its windows and timers \
         wait until the Kafka timestamps reach that time. `timestamp_by` must return milliseconds since 1970; if the \
         time is right, the producer must send it as the record's timestamp."
    )
}

impl Dropped {
    /// The grace that would have sufficed at this time of the task.
    pub(super) fn behind_ms(self, time: i64) -> i64 {
        time - self.delay - self.timestamp
    }

    pub(super) fn describe(self, cause: &str, time: i64, advance: Advance) -> String {
        let Self { store, timestamp, .. } = self;
        let mut text = format!("{cause} has the timestamp {timestamp}, and is too late for store {store}.");
        if self.behind_ms(time) <= 0 {
            return text + " That had passed this time before the offsets were set back.";
        }
        text += &format!(" Time had reached {time}");
        text += &match advance {
            Advance::By(Mover { origin, .. }) => format!(" by {}.", describe_origin(&origin)),
            Advance::Towards(Mover { origin, time }) => {
                format!("; the newest input is {}, at {time}.", describe_origin(&origin))
            }
            Advance::Unknown => ".".to_owned(),
        };
        text + &format!(
            " A grace of {} ms would have sufficed, and a window's `late_to` keeps such records. If a fast clock has \
             moved time, set message.timestamp.after.max.ms=60000 or message.timestamp.type=LogAppendTime on its topic.",
            self.behind_ms(time)
        )
    }
}

fn describe_origin(Origin { topic, partition, offset }: &Origin) -> String {
    format!("offset {offset} in partition {partition} of topic {topic}")
}
