//! A task's partition of a repartition topic, read as one lane for each task that writes it.
//!
//! Records wait in the log. Each lane has a cursor and a bounded queue; one whose queue is full falls behind, and the
//! partition is read again from its cursor later. Invariant: a lane's queue has all its unprocessed records before its
//! cursor, and its bound is a committed watermark only once the cursor has passed all records before that watermark.

use std::{collections::VecDeque, fmt::Write};

use kauri_client::{Bytes, Head, Str};

use super::{Mark, Partitions, Position, Queued, Words};
use crate::{Error, Result};

/// How many watermarks of one writer wait for its cursor. Further ones replace the last.
const PENDING_MAX: usize = 64;
/// The reader seeks ahead if it would pass more than its room, with this many bytes for each offset.
const BYTES_PER_OFFSET: usize = 256;

pub(super) struct Lanes {
    topic: Str,
    partition: i32,
    /// By the writer's partition number.
    lanes: Vec<Lane>,
    /// The reader's position.
    read_to: i64,
}

struct Lane {
    queue: VecDeque<Queued>,
    bytes: usize,
    cursor: i64,
    /// The reader has not passed a record of this lane, so the cursor moves along with it.
    is_following: bool,
    /// No record after the queue has a lesser position.
    bound: Position,
    /// The writer's watermarks, each with the offset that the cursor must reach.
    pending: VecDeque<(i64, Position)>,
    held_by: Option<(Str, i32)>,
}

impl Lane {
    fn at(cursor: i64) -> Self {
        let (queue, pending) = (VecDeque::new(), VecDeque::new());
        Self { queue, bytes: 0, cursor, is_following: true, bound: Position::LEAST, pending, held_by: None }
    }

    fn cursor(&self, read_to: i64) -> i64 {
        if self.is_following { self.cursor.max(read_to) } else { self.cursor }
    }

    /// Adopts the watermarks that the cursor has reached. Returns whether there was one.
    fn adopt(&mut self, read_to: i64) -> bool {
        let reached = self.pending.partition_point(|(end, _)| *end <= self.cursor(read_to));
        self.pending.drain(..reached).next_back().inspect(|(_, watermark)| raise(&mut self.bound, watermark)).is_some()
    }
}

impl Lanes {
    /// `offset` and `words` are what the task has committed.
    pub(super) fn new(topic: &Str, partition: i32, writers: i32, offset: i64, words: Words<'_>) -> Self {
        let distances = words.get("next").into_iter().flat_map(|next| next.split(','));
        let cursor = |distance| offset.saturating_add(i64::from_str_radix(distance, 16).unwrap_or(0));
        let mut lanes: Vec<_> = distances.map(cursor).map(Lane::at).collect();
        lanes.resize_with(lanes.len().max(writers as usize), || Lane::at(0));
        Self { topic: topic.clone(), partition, lanes, read_to: 0 }
    }

    pub(super) fn start_at(&mut self, offset: i64) {
        self.read_to = offset;
    }

    /// Each lane's next position, and whether that is only a bound.
    pub(super) fn heads(&self) -> impl Iterator<Item = (&Position, bool)> {
        self.lanes.iter().map(|lane| lane.queue.front().map_or((&lane.bound, true), |head| (&head.position, false)))
    }

    pub(super) fn held_by(&self, writer: usize) -> Option<&(Str, i32)> {
        self.lanes[writer].held_by.as_ref()
    }

    /// Takes the committed marks of the writers, and a high watermark that was read after them.
    pub(super) fn observe<'a>(&mut self, end: i64, mark_of: impl Fn(i32) -> Option<&'a Mark>) {
        for (writer, lane) in (0..).zip(&mut self.lanes) {
            let Some(Mark { watermark, held_by, .. }) = mark_of(writer) else { continue };
            lane.held_by = Some(held_by.clone());
            if watermark > lane.pending.back().map_or(&lane.bound, |(_, last)| last) {
                let end = end.max(lane.pending.back().map_or(0, |(last, _)| *last));
                lane.pending.truncate(PENDING_MAX - 1);
                lane.pending.push_back((end, watermark.clone()));
            }
        }
    }

    /// Reads for a lane whose queue is empty, also past the records of full ones. Returns whether it has a record or a
    /// higher bound now. `room` is the memory for all queues, in bytes.
    pub(super) fn read_for(&mut self, writer: usize, log: &mut impl Partitions, room: usize) -> Result<bool> {
        if self.lanes[writer].adopt(self.read_to) {
            return Ok(true);
        }
        let Lane { cursor, is_following, .. } = self.lanes[writer];
        if !is_following || cursor - self.read_to > (room / BYTES_PER_OFFSET) as i64 {
            for lane in &mut self.lanes {
                lane.cursor = lane.cursor(self.read_to);
                lane.is_following = lane.cursor >= cursor;
            }
            log.seek(&self.topic, self.partition, cursor);
            self.read_to = cursor;
        }
        loop {
            let has_read = self.read_one(log, room)?.is_some();
            if self.lanes[writer].adopt(self.read_to) || !self.lanes[writer].queue.is_empty() {
                // Another lane may soon need the reader elsewhere, so use what is fetched here.
                return self.read_ahead(log, room).map(|_| true);
            } else if !has_read {
                return Ok(false);
            }
        }
    }

    /// Reads until the next record might find its queue full. Returns whether it has read one.
    pub(super) fn read_ahead(&mut self, log: &mut impl Partitions, room: usize) -> Result<bool> {
        let (share, before) = (room / self.lanes.len(), self.read_to);
        if self.lanes.iter().any(|lane| lane.is_following && lane.cursor <= before && lane.bytes > share) {
            return Ok(false);
        }
        let mut has_read = false;
        while let Some(writer) = self.read_one(log, room)? {
            has_read = true;
            if self.lanes[writer].is_following && self.lanes[writer].bytes > share {
                break;
            }
        }
        Ok(has_read)
    }

    /// Returns the writer of the record, if there is one.
    fn read_one(&mut self, log: &mut impl Partitions, room: usize) -> Result<Option<usize>> {
        let Head::Record((offset, mut record)) = log.take(&self.topic, self.partition) else {
            // Markers and aborted records move the position too.
            self.read_to = log.position(&self.topic, self.partition).unwrap_or(0).max(self.read_to);
            return Ok(None);
        };
        let Some((writer, position)) = Position::take_header(&mut record) else {
            let Self { topic, partition, .. } = self;
            return Err(Error::Topics(format!(
                "another program has written offset {offset} in partition {partition} of the internal topic {topic}; \
                 reset the application with App::reset"
            )));
        };
        let writer = usize::from(writer);
        // The writer's input has got more partitions.
        self.lanes.resize_with(self.lanes.len().max(writer + 1), || Lane::at(offset));
        let share = room / self.lanes.len();
        let lane = &mut self.lanes[writer];
        self.read_to = offset + 1;
        if lane.is_following && offset >= lane.cursor {
            lane.is_following = lane.bytes <= share;
            lane.cursor = offset + i64::from(lane.is_following);
            if lane.is_following {
                // A few waiting records would otherwise keep many whole fetch responses in memory.
                let parts =
                    record.headers.iter_mut().map(|(_, value)| value).chain([&mut record.key, &mut record.value]);
                parts.flatten().for_each(|bytes| *bytes = Bytes::copy_from_slice(bytes));
                lane.bytes += record.bytes();
                lane.queue.push_back(Queued {
                    own_time: position.time,
                    is_passed: false,
                    position,
                    offset,
                    record,
                    problem: None,
                });
            }
        }
        Ok(Some(writer))
    }

    pub(super) fn pop(&mut self, writer: usize) -> Queued {
        let lane = &mut self.lanes[writer];
        let head = lane.queue.pop_front().expect("only a lane with a record is chosen");
        lane.bytes -= head.record.bytes();
        // A writer's records ascend.
        raise(&mut lane.bound, &head.position);
        head
    }

    pub(super) fn unpop(&mut self, writer: usize, head: Queued) {
        self.lanes[writer].bytes += head.record.bytes();
        self.lanes[writer].queue.push_front(head);
    }

    /// The least offset that is not processed.
    pub(super) fn offset(&self) -> i64 {
        self.next_offsets().min().expect("a repartition topic has a writer")
    }

    pub(super) fn write_words(&self, text: &mut String) {
        let least = self.offset();
        for (writer, next) in self.next_offsets().enumerate() {
            let separator = if writer == 0 { " next=" } else { "," };
            write!(text, "{separator}{:x}", next - least).expect("a string takes any text");
        }
    }

    fn next_offsets(&self) -> impl Iterator<Item = i64> {
        self.lanes.iter().map(|lane| lane.queue.front().map_or(lane.cursor(self.read_to), |head| head.offset))
    }
}

/// Raises a position to at least `to`.
pub(super) fn raise(position: &mut Position, to: &Position) {
    if *to > *position {
        let Position { time, rank, partition, offset, .. } = *to;
        (position.time, position.rank, position.partition, position.offset) = (time, rank, partition, offset);
        position.path.clone_from(&to.path);
    }
}
