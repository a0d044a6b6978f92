//! A task's partition of an input topic: its next records with their positions, and its time while it is quiet.
//!
//! Invariant: positions ascend. The time of a quiet partition rises to T only if the partition has had no record for
//! `patience` since a record of time T became readable.

use std::{
    collections::VecDeque,
    fmt::Write,
    panic::{AssertUnwindSafe, catch_unwind},
};

use kauri_client::{Head, Str};

use super::{Now, Partitions, Position, Queued, Words};
use crate::{
    Error, Result,
    record::{Raw, check_timestamp},
    topology::Input,
};

/// With `idle_after`, time rises in steps of this many milliseconds at most, because each costs a commit.
const IDLE_STEP_MAX: i64 = 1000;

pub(super) struct Source {
    topic: Str,
    partition: i32,
    rank: u32,
    /// The records before this offset have the time -1.
    loaded_to: i64,
    queue: VecDeque<Queued>,
    bytes: usize,
    /// A record whose codec has asked for a retry. It follows the queue.
    undecoded: Option<(i64, Raw)>,
    /// The offset after the queue.
    read_to: i64,
    /// The largest timestamp that was processed, and that was read.
    time: i64,
    read_time: i64,
    /// As `read_time`, without the deletions of a topic whose values have the event time.
    value_time: i64,
    /// The least time of the records that are not read yet.
    floor: i64,
    /// Since when the partition is silent beside each newest time of the application. Both ascend.
    silence: VecDeque<(i64, i64)>,
    /// When that newest time was first noted, the time itself, and the time that idleness counts from.
    idle: Option<(i64, i64, i64)>,
}

impl Source {
    pub(super) fn new(input: &Input, partition: i32, loaded_to: i64, words: Words<'_>) -> Self {
        let (time, floor) = (words.time("time").unwrap_or(0), words.time("floor").unwrap_or(0));
        Self {
            topic: input.topic.clone(),
            partition,
            rank: input.rank,
            loaded_to,
            queue: VecDeque::new(),
            bytes: 0,
            undecoded: None,
            read_to: 0,
            time,
            read_time: time,
            value_time: time,
            floor,
            silence: VecDeque::new(),
            idle: None,
        }
    }

    pub(super) fn start_at(&mut self, offset: i64) {
        self.read_to = offset;
    }

    pub(super) fn head(&self) -> Option<&Queued> {
        self.queue.front()
    }

    /// No record after the queue has a lesser position.
    pub(super) fn bound(&self) -> Position {
        if self.read_to < self.loaded_to {
            Position::new(-1, self.rank, self.partition, self.read_to)
        } else if self.floor > self.read_time {
            Position::after(self.floor - 1)
        } else {
            Position::new(self.read_time, self.rank, self.partition, self.read_to)
        }
    }

    /// The largest time of a record that was read.
    pub(super) fn seen(&self) -> i64 {
        self.queue.back().map_or(-1, |last| last.position.time)
    }

    pub(super) fn is_full(&self, room: usize) -> bool {
        self.bytes >= room
    }

    /// The offset of the next record to process.
    pub(super) fn offset(&self) -> i64 {
        self.head().map_or(self.read_to, |head| head.offset)
    }

    /// The first offset that is not read, and counts for the partition's time.
    pub(super) fn unread_from(&self) -> i64 {
        self.read_to.max(self.loaded_to)
    }

    /// Reads until the queue has `room` bytes. Returns whether it got a record.
    ///
    /// # Errors
    /// [`Error::Retry`] if the queue stays empty for a codec.
    pub(super) fn read(&mut self, input: &Input, log: &mut impl Partitions, room: usize, now: Now) -> Result<bool> {
        let before = self.queue.len();
        while !self.is_full(room) {
            let next = self.undecoded.take().map_or_else(|| log.take(&self.topic, self.partition), Head::Record);
            let Head::Record((offset, record)) = next else {
                // Markers and aborted records move the position too.
                self.read_to = log.position(&self.topic, self.partition).unwrap_or(0).max(self.read_to);
                break;
            };
            (self.read_to, self.idle) = (offset, None);
            self.silence.clear();
            let timestamp = match event_time(input, &record, now.clock_limit) {
                Err(error @ Error::Retry(_)) => {
                    self.undecoded = Some((offset, record));
                    return if self.queue.is_empty() { Err(error) } else { Ok(self.queue.len() > before) };
                }
                timestamp => timestamp,
            };
            let (is_loaded, has_own_time) =
                (offset < self.loaded_to, input.timestamp.is_none() || record.value.is_some());
            if let (Ok(Some(timestamp)), false) = (&timestamp, is_loaded) {
                self.read_time = self.read_time.max(*timestamp);
                self.value_time = self.value_time.max(if has_own_time { *timestamp } else { 0 });
            }
            let time = if is_loaded { -1 } else { self.read_time.max(self.floor) };
            let position = Position::new(time, self.rank, self.partition, offset);
            let problem = timestamp.err().map(|error| error.to_string().into());
            (self.read_to, self.bytes) = (offset + 1, self.bytes + record.bytes());
            let is_passed = has_own_time && self.value_time < self.read_time;
            self.queue.push_back(Queued { position, own_time: self.read_time, is_passed, offset, record, problem });
        }
        Ok(self.queue.len() > before)
    }

    pub(super) fn pop(&mut self) -> Queued {
        let head = self.queue.pop_front().expect("only a source with a record is chosen");
        self.bytes -= head.record.bytes();
        head
    }

    pub(super) fn unpop(&mut self, head: Queued) {
        self.bytes += head.record.bytes();
        self.queue.push_front(head);
    }

    pub(super) fn note_processed(&mut self, own_time: i64) {
        self.time = own_time;
    }

    /// Lets a quiet partition follow the others. The high watermark `end` was read after `began`, and a record of the
    /// time `newest` is readable now.
    pub(super) fn follow(&mut self, end: i64, began: i64, newest: i64, now: Now) {
        if !self.queue.is_empty() || self.undecoded.is_some() || self.read_to < end {
            // An open transaction may hide records, so it is no silence.
            self.idle = None;
            return;
        }
        while let Some(&(since, time)) = self.silence.front()
            && began - since >= now.patience
        {
            self.floor = self.floor.max(time + 1);
            self.silence.pop_front();
        }
        let limit = |time: i64| time.min(now.clock_limit.unwrap_or(i64::MAX));
        if self.silence.back().map_or(self.floor - 1, |(_, time)| *time) < limit(newest) {
            self.silence.push_back((now.steady, limit(newest)));
        }
        if let (Some(idle_after), 0..) = (now.idle_after, newest) {
            let idle = self.idle.filter(|(_, noted, _)| *noted == newest);
            let (since, _, base) = *self.idle.insert(idle.unwrap_or((now.steady, newest, newest.max(self.floor - 1))));
            let (silent, step) = (began - since, idle_after.clamp(1, IDLE_STEP_MAX));
            if silent >= idle_after.max(now.patience) {
                self.floor = self.floor.max(limit(base + silent - silent % step) + 1);
            }
        }
    }

    pub(super) fn write_words(&self, text: &mut String) {
        write!(text, " time={} floor={}", self.time, self.floor).expect("a string takes any text");
    }
}

/// The time that a record adds to its partition. `None` if it is malformed in a way that its operators report.
///
/// # Errors
/// [`Error::Function`] if its time is malformed, and [`Error::Retry`] of a codec.
pub(crate) fn event_time(input: &Input, record: &Raw, clock: Option<i64>) -> Result<Option<i64>> {
    let timestamp = match input.timestamp.as_ref().map(|of| catch_unwind(AssertUnwindSafe(|| of(record)))) {
        None => record.timestamp,
        Some(Ok(Ok(timestamp))) => timestamp,
        Some(Ok(Err(retry @ Error::Retry(_)))) => return Err(retry),
        Some(Ok(Err(_)) | Err(_)) => return Ok(None),
    };
    let Ok(timestamp) = check_timestamp(timestamp) else { return Ok(None) };
    let Some(ahead_max) = input.ahead_max else { return Ok(Some(timestamp)) };
    // The record's own timestamp judges it in the same way on every replay. The clock is for wrong timestamps.
    for (what, limit) in [("its Kafka timestamp", Some(record.timestamp).filter(|it| *it >= 0)), ("the clock", clock)] {
        if let Some(limit) = limit.filter(|limit| timestamp - limit > ahead_max) {
            return Err(Error::Function(format!(
                "its time {timestamp} is {} ms ahead of {what}, and would make later records late; if that time is \
                 right, raise Topic::ahead_max",
                timestamp - limit
            )));
        }
    }
    Ok(Some(timestamp))
}
