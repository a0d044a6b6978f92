//! The order of an input topic: the time of each lane, which gives its records their positions.
//!
//! A partition that only producers write is one lane. Each [writer](super::writers) of another application gets a lane
//! of its own, because their backlogs differ. Invariant: the positions in a lane ascend, and no timestamp moves time
//! further than the clock plus a second.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kauri_client::Str;

use super::{
    Fetched, Now, OffsetMetadata, Position, Survey,
    lanes::{Admission, Lanes, Queued},
    progress::{Mark, Newest, Upstream},
    silence::{Observation, Silence},
    writers::{PRODUCERS, SlotProgress, Writer, Writers},
};
use crate::{
    Error, Result,
    record::{DEFAULT_GRACE_MS, Raw, check_timestamp},
    topology::{Input, Role},
};

/// How far a timestamp may move time beyond the clock, and an event time beyond its record's Kafka timestamp.
const AHEAD_MAX_MS: i64 = 1000;

/// How the records of different writers are ordered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// All records share one queue, because the task processes them in the order of arrival.
    Unordered,
    /// One lane, because a table keeps the order of the log, as compaction does. It is quiet only if all writers are.
    Log,
    /// One lane for each slot.
    ByWriter,
}

pub(super) struct Source {
    mode: Mode,
    rank: u32,
    /// The records before this offset have the time -1.
    loaded_to: i64,
    /// By lane.
    times: Vec<LaneTime>,
    writers: Writers,
    /// By slot: its records before this offset were processed before the task's start. A single lane skips them, which
    /// matters after an upgrade from [`Mode::ByWriter`].
    processed_to: Vec<i64>,
    /// Whether the slot [`PRODUCERS`] has had a record. Beside other writers, nothing waits for it until then.
    has_producers: bool,
    /// The largest time of a record that was read here; -1 if there is none.
    seen: i64,
    /// As `seen`, in all partitions that share their time with this one.
    seen_anywhere: i64,
    newest: Option<Newest>,
}

#[derive(Default)]
struct LaneTime {
    /// The largest timestamp that was processed.
    processed: i64,
    /// The largest timestamp that was read.
    read: i64,
    /// As `read`, without the deletions of a topic whose values have the event time.
    of_values: i64,
    /// The least time of the records that are not read yet.
    floor: i64,
    silence: Silence,
}

impl LaneTime {
    fn at(time: i64) -> Self {
        Self { processed: time, read: time, of_values: time, ..Self::default() }
    }
}

impl Source {
    /// `offset` and `metadata` are what the task has committed.
    pub(super) fn new(
        input: &Input,
        is_ordered: bool,
        loaded_to: i64,
        offset: i64,
        metadata: OffsetMetadata<'_>,
    ) -> Self {
        let mode = match input.role {
            _ if !is_ordered => Mode::Unordered,
            Role::Events => Mode::ByWriter,
            Role::Rows | Role::LookedUpRows => Mode::Log,
        };
        let (writers, slots) = Writers::parse(metadata);
        let time = metadata.time("time").unwrap_or(0);
        let mut times = vec![LaneTime { floor: metadata.time("floor").unwrap_or(0), ..LaneTime::at(time) }];
        if mode == Mode::ByWriter {
            let watermark = Mark::parse(metadata).map_or(0, |mark| mark.watermark.time);
            let of_slot = |slot: &SlotProgress| LaneTime::at(if slot.is_at_watermark { watermark } else { 0 });
            times.extend(slots[1..].iter().map(of_slot));
        }
        Self {
            mode,
            rank: input.rank,
            loaded_to,
            times,
            processed_to: slots.iter().map(|slot| offset.saturating_add(slot.distance)).collect(),
            has_producers: if writers.is_empty() { time > 0 } else { metadata.get("producers").is_some() },
            writers,
            seen: -1,
            seen_anywhere: metadata.time("seen").unwrap_or(-1),
            newest: Newest::parse(metadata),
        }
    }

    /// Where each lane begins. 0 is the reader's own start.
    pub(super) fn cursors(&self) -> Vec<i64> {
        if self.times.len() > 1 { self.processed_to.clone() } else { vec![0] }
    }

    /// No record after the lane's queue has a lesser position. `None` if no record is expected.
    pub(super) fn bound(&self, lane: usize, lanes: &Lanes) -> Option<Position> {
        let LaneTime { read, floor, .. } = self.times[lane];
        let cursor = lanes.cursor(lane);
        if lane == PRODUCERS && lanes.count() > 1 && !self.has_producers {
            None
        } else if cursor < self.loaded_to {
            Some(Position::new(-1, self.rank, lanes.partition(), cursor))
        } else if floor > read {
            Some(Position::after(floor - 1))
        } else {
            Some(Position::new(read, self.rank, lanes.partition(), cursor))
        }
    }

    pub(super) fn seen(&self) -> i64 {
        self.seen
    }

    pub(super) fn newest(&self) -> Option<Newest> {
        self.newest
    }

    pub(super) fn loaded_to(&self) -> i64 {
        self.loaded_to
    }

    /// The application that has written all records of a lane.
    pub(super) fn writer_of(&self, lane: usize) -> Option<&Str> {
        self.writers.application_of(lane)
    }

    pub(super) fn all_applications(&self) -> impl Iterator<Item = &Str> {
        self.writers.applications().map(|(name, _)| name)
    }

    /// The applications that write a lane.
    pub(super) fn applications(&self, lane: usize) -> impl Iterator<Item = &Str> {
        self.all_applications().filter(move |name| self.mode == Mode::Log || self.writer_of(lane) == Some(name))
    }

    /// The applications whose progress decides whether a lane is quiet.
    pub(super) fn awaited(&self, now: Now) -> impl Iterator<Item = &Str> {
        let due = (0..self.times.len()).filter(move |lane| self.times[*lane].silence.is_due(now));
        due.flat_map(|lane| self.applications(lane))
    }

    /// Gives a record to its lane, and returns that lane.
    ///
    /// # Errors
    /// [`Error::Retry`] of a codec. The record is then read again.
    pub(super) fn place(
        &mut self,
        mut fetched: Fetched,
        input: &Input,
        lanes: &mut Lanes,
        room: usize,
        now: Now,
    ) -> Result<usize> {
        let timestamp = match event_time(input, &fetched.record) {
            // What is loaded first has no time.
            Ok(timestamp) => timestamp.filter(|_| fetched.offset >= self.loaded_to),
            Err(retry) => {
                lanes.put_back(fetched);
                return Err(retry);
            }
        };
        // A time that was reached already is allowed too. Otherwise an instance with a slow clock would hold all back.
        let time = timestamp.map(|timestamp| timestamp.min(time_limit(now.clock_limit).max(self.seen_anywhere)));
        if let Some(time) = time {
            // Also for a record that is postponed, so that quiet lanes follow to the end of the backlog at once.
            self.see(Newest { time, offset: fetched.offset });
        }
        let slot = self.slot_of(&mut fetched.record, lanes);
        let lane = if self.mode == Mode::ByWriter { slot } else { PRODUCERS };
        let is_processed = self.processed_to.get(slot).is_some_and(|end| fetched.offset < *end);
        if is_processed || lanes.admit(lane, room) != Admission::Queue {
            lanes.pass(fetched.offset);
            return Ok(lane);
        }
        let is_capped = time < timestamp;
        let is_old_row =
            input.role == Role::LookedUpRows && time.is_some_and(|time| time < self.seen_anywhere - DEFAULT_GRACE_MS);
        // These records may never advance the lane's time. If they ended its silence, other lanes could wait forever.
        if !is_capped && !is_old_row {
            self.times[lane].silence.end();
        }
        let mut queued = self.position(fetched, time, lane, input, lanes.partition());
        queued.is_moved |= is_capped;
        self.seen = self.seen.max(queued.position.time);
        lanes.push(lane, queued);
        Ok(lane)
    }

    pub(super) fn note_processed(&mut self, lane: usize, own_time: i64) {
        self.times[lane].processed = own_time;
    }

    /// Takes a survey that has found the high watermark `end`. A record of the time `newest` is readable now.
    pub(super) fn observe(&mut self, survey: &Survey, end: i64, newest: i64, lanes: &mut Lanes, now: Now) {
        self.seen_anywhere = self.seen_anywhere.max(newest);
        // A writer with a backlog may not have reached this partition yet.
        for (app, count) in survey.writers_of(lanes.topic()) {
            self.add_writers(app, count, lanes);
        }
        for lane in 0..lanes.count() {
            let upstream = |app: &Str| Upstream { app: app.clone(), topic: lanes.topic().clone() };
            let caught_up = self.applications(lane).map(|app| survey.caught_up_at(&upstream(app)));
            let complete_at = caught_up.fold(survey.began(), i64::min);
            let is_drained = lanes.head(lane).is_none() && lanes.cursor(lane) >= end;
            let observation = Observation { end, began: survey.began(), complete_at, newest, is_drained };
            let LaneTime { silence, floor, .. } = &mut self.times[lane];
            silence.observe(observation, *floor - 1, now);
            self.follow(lane, lanes);
        }
    }

    /// Lets a quiet lane follow the others. Returns whether it has.
    pub(super) fn follow(&mut self, lane: usize, lanes: &Lanes) -> bool {
        // After a crash, the committed floor would also apply to the records that are queued now.
        if lanes.head(lane).is_some() {
            return false;
        }
        let LaneTime { silence, floor, .. } = &mut self.times[lane];
        let Some(time) = silence.follow(lanes.cursor(lane)) else { return false };
        *floor = time + 1;
        true
    }

    /// Whether a record beyond the committed offset may be processed already.
    pub(super) fn is_ahead_of_offset(&self, lanes: &Lanes) -> bool {
        let offset = lanes.offset();
        (0..self.writers.slots()).any(|slot| self.next_offset(slot, lanes) > offset)
    }

    pub(super) fn words(&self, lanes: &Lanes, watermark: i64) -> String {
        let LaneTime { processed, floor, .. } = self.times[PRODUCERS];
        let mut words = format!(" time={processed} floor={floor}");
        words.extend(self.newest.map(Newest::word));
        // Downstream applications wait for each listed writer, so an unordered task lists them only to keep offsets.
        if self.writers.is_empty() || self.mode == Mode::Unordered && !self.is_ahead_of_offset(lanes) {
            return words;
        }
        let offset = lanes.offset();
        words += &self.writers.word(|slot| SlotProgress {
            distance: self.next_offset(slot, lanes) - offset,
            is_at_watermark: self.times.get(slot).is_some_and(|time| time.processed == watermark),
        });
        words.extend(self.has_producers.then_some(" producers=1"));
        words
    }

    /// The offset from which a slot's records are not processed.
    fn next_offset(&self, slot: usize, lanes: &Lanes) -> i64 {
        match self.mode {
            Mode::ByWriter => lanes.next_offset(slot),
            Mode::Unordered | Mode::Log => lanes.offset().max(self.processed_to.get(slot).copied().unwrap_or(0)),
        }
    }

    /// Removes the record's header. One header opens the lanes of all writers of its application.
    fn slot_of(&mut self, record: &mut Raw, lanes: &mut Lanes) -> usize {
        let header = Writer::take_header(record);
        let writer = header.as_ref().and_then(|header| Writer::parse(header, lanes.topic()));
        if let Some(writer) = writer.filter(|_| self.mode != Mode::Unordered) {
            self.add_writers(writer.app, writer.count, lanes);
        }
        let slot = writer.map_or(PRODUCERS, |writer| self.writers.slot_of(writer));
        self.has_producers |= slot == PRODUCERS;
        slot
    }

    fn add_writers(&mut self, app: &str, count: usize, lanes: &mut Lanes) {
        self.writers.add(app, count);
        if self.mode == Mode::ByWriter {
            lanes.open(self.writers.slots());
            self.times.resize_with(lanes.count(), LaneTime::default);
        }
    }

    fn see(&mut self, record: Newest) {
        self.seen = self.seen.max(record.time);
        if self.newest.is_none_or(|newest| newest.time < record.time) {
            self.newest = Some(record);
        }
    }

    /// Adds a record's time to its lane.
    fn position(&mut self, fetched: Fetched, time: Option<i64>, lane: usize, input: &Input, partition: i32) -> Queued {
        let Fetched { offset, record } = fetched;
        let lane = &mut self.times[lane];
        let has_event_time = input.timestamp.is_none() || record.value.is_some();
        lane.read = lane.read.max(time.unwrap_or(0));
        if has_event_time {
            lane.of_values = lane.of_values.max(time.unwrap_or(0));
        }
        let time = if offset < self.loaded_to { -1 } else { lane.read.max(lane.floor) };
        // A deletion has only its Kafka timestamp, which may have moved the lane past this record.
        let is_moved = has_event_time && lane.of_values < lane.read;
        let position = Position::new(time, self.rank, partition, offset);
        Queued { position, own_time: lane.read, is_moved, offset, record }
    }
}

/// The largest time that a record can bring at this time of the clock.
pub(crate) fn time_limit(clock: Option<i64>) -> i64 {
    clock.map_or(i64::MAX, |clock| clock + AHEAD_MAX_MS)
}

/// The time that a record brings on a replay. `None` if it is malformed, which its operators report.
///
/// # Errors
/// [`Error::Retry`] of a codec.
pub(crate) fn event_time(input: &Input, record: &Raw) -> Result<Option<i64>> {
    let kafka_timestamp = check_timestamp(record.timestamp).ok();
    let Some(timestamp_by) = &input.timestamp else { return Ok(kafka_timestamp) };
    match catch_unwind(AssertUnwindSafe(|| timestamp_by(record))) {
        // An event precedes the sending of its record. Unlike the clock, that limit is the same on every replay.
        Ok(Ok(timestamp)) => Ok(Some(timestamp.min(time_limit(kafka_timestamp)))),
        Ok(Err(retry @ Error::Retry(_))) => Err(retry),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}
