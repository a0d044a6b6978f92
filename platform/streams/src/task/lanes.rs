//! A task's partition of a topic, read as one lane for each writer.
//!
//! Records wait in the log. Each lane has a cursor and a bounded queue; one whose queue is full falls behind, and the
//! partition is read again from its cursor later. Invariant: a lane's queue has all its unprocessed records before its
//! cursor. This module does not decide which lane or position a record has.

use std::collections::VecDeque;

use kauri_client::{Bytes, Head, Str};

use super::{Fetched, Partitions, Position};
use crate::record::Raw;

/// The reader seeks ahead if it would pass more than its room, with this many bytes for each offset.
const BYTES_PER_OFFSET: usize = 256;

/// A record that waits for its step.
pub(super) struct Queued {
    pub(super) position: Position,
    /// Its time if its lane had never followed the others.
    pub(super) own_time: i64,
    /// Its time is known to differ from what its event time gives on a replay.
    pub(super) is_moved: bool,
    pub(super) offset: i64,
    pub(super) record: Raw,
}

/// What becomes of a record that the reader has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// It belongs at the end of its lane's queue.
    Queue,
    /// It was queued before.
    Repeated,
    /// Its lane is full or has fallen behind, so it is read again later.
    Postponed,
}

pub(super) struct Lanes {
    topic: Str,
    partition: i32,
    lanes: Vec<Lane>,
    /// The memory of all queues.
    bytes: usize,
    /// The offset after the last record that was queued or passed.
    read_to: i64,
    /// A record whose codec has asked for a retry. It is taken again first.
    returned: Option<Fetched>,
    has_taken: bool,
}

struct Lane {
    queue: VecDeque<Queued>,
    bytes: usize,
    cursor: i64,
    /// The reader has not passed a record of this lane, so the cursor moves along with it.
    is_following: bool,
}

impl Lane {
    fn at(cursor: i64) -> Self {
        Self { queue: VecDeque::new(), bytes: 0, cursor, is_following: true }
    }

    fn cursor(&self, read_to: i64) -> i64 {
        if self.is_following { self.cursor.max(read_to) } else { self.cursor }
    }
}

impl Lanes {
    /// Each lane has processed its records before its cursor.
    pub(super) fn new(topic: &Str, partition: i32, cursors: impl IntoIterator<Item = i64>) -> Self {
        let lanes = cursors.into_iter().map(Lane::at).collect();
        Self { topic: topic.clone(), partition, lanes, bytes: 0, read_to: 0, returned: None, has_taken: false }
    }

    /// Returns whether the reader has a position yet.
    pub(super) fn start(&mut self, log: &impl Partitions) -> bool {
        let Some(position) = log.position(&self.topic, self.partition) else { return false };
        self.read_to = position;
        true
    }

    pub(super) fn topic(&self) -> &Str {
        &self.topic
    }

    pub(super) fn partition(&self) -> i32 {
        self.partition
    }

    pub(super) fn count(&self) -> usize {
        self.lanes.len()
    }

    /// Adds lanes until there are `count`. The reader has met no record of them so far.
    pub(super) fn open(&mut self, count: usize) {
        if count > self.count() {
            let unread_from = self.unread_from();
            self.lanes.resize_with(count, || Lane::at(unread_from));
        }
    }

    pub(super) fn head(&self, lane: usize) -> Option<&Queued> {
        self.lanes[lane].queue.front()
    }

    pub(super) fn has_records(&self) -> bool {
        self.bytes > 0
    }

    /// The offset from which a lane's records are neither processed nor queued.
    pub(super) fn cursor(&self, lane: usize) -> i64 {
        self.lanes[lane].cursor(self.read_to)
    }

    /// The offset from which a lane's records are not processed.
    pub(super) fn next_offset(&self, lane: usize) -> i64 {
        self.head(lane).map_or_else(|| self.cursor(lane), |head| head.offset)
    }

    /// The least offset that is not processed.
    pub(super) fn offset(&self) -> i64 {
        (0..self.count()).map(|lane| self.next_offset(lane)).min().expect("a partition has a lane")
    }

    /// The reader has met all records before this offset.
    pub(super) fn unread_from(&self) -> i64 {
        (0..self.count()).map(|lane| self.cursor(lane)).fold(self.read_to, i64::max)
    }

    /// Whether the lane's next record would make it fall behind. `room` is the memory for all queues, in bytes. Busy
    /// lanes may exceed their shares while half of it is free.
    pub(super) fn is_full(&self, lane: usize, room: usize) -> bool {
        let Lane { bytes, cursor, is_following, .. } = self.lanes[lane];
        is_following && cursor <= self.read_to && self.bytes > room / 2 && bytes.saturating_mul(self.count()) > room
    }

    pub(super) fn has_full_lane(&self, room: usize) -> bool {
        (0..self.count()).any(|lane| self.is_full(lane, room))
    }

    /// Moves the reader to a lane's cursor, unless it gets there soon by reading on.
    pub(super) fn seek_to(&mut self, lane: usize, log: &mut impl Partitions, room: usize) {
        let Lane { cursor, is_following, .. } = self.lanes[lane];
        if is_following && cursor - self.read_to <= (room / BYTES_PER_OFFSET) as i64 {
            return;
        }
        for lane in &mut self.lanes {
            lane.cursor = lane.cursor(self.read_to);
            lane.is_following = lane.cursor >= cursor;
        }
        log.seek(&self.topic, self.partition, cursor);
        self.read_to = cursor;
        self.returned = None;
    }

    /// The reader's next record. Call [`Lanes::push`], [`Lanes::pass`] or [`Lanes::put_back`] for it.
    pub(super) fn take(&mut self, log: &mut impl Partitions) -> Option<Fetched> {
        if self.returned.is_some() {
            return self.returned.take();
        }
        let Head::Record(fetched) = log.take(&self.topic, self.partition) else {
            // Markers and aborted records move the position too.
            self.read_to = log.position(&self.topic, self.partition).unwrap_or(0).max(self.read_to);
            return None;
        };
        self.read_to = fetched.offset;
        self.has_taken = true;
        Some(fetched)
    }

    /// Decides on the record that was just taken. A full lane falls behind here.
    pub(super) fn admit(&mut self, lane: usize, room: usize) -> Admission {
        let is_full = self.is_full(lane, room);
        let lane = &mut self.lanes[lane];
        if is_full {
            lane.cursor = self.read_to;
            lane.is_following = false;
        }
        if self.read_to < lane.cursor {
            Admission::Repeated
        } else if lane.is_following {
            Admission::Queue
        } else {
            Admission::Postponed
        }
    }

    pub(super) fn push(&mut self, lane: usize, mut queued: Queued) {
        if self.count() > 1 {
            // A few waiting records would otherwise keep many whole fetch responses in memory.
            let Raw { key, value, headers, .. } = &mut queued.record;
            for bytes in headers.iter_mut().map(|(_, value)| value).chain([key, value]).flatten() {
                *bytes = Bytes::copy_from_slice(bytes);
            }
        }
        self.pass(queued.offset);
        self.add_bytes(lane, &queued);
        self.lanes[lane].queue.push_back(queued);
    }

    pub(super) fn pass(&mut self, offset: i64) {
        self.read_to = offset + 1;
    }

    pub(super) fn put_back(&mut self, fetched: Fetched) {
        self.returned = Some(fetched);
    }

    pub(super) fn pop(&mut self, lane: usize) -> Queued {
        let head = self.lanes[lane].queue.pop_front().expect("only a lane with a record is chosen");
        let bytes = head.record.bytes();
        self.lanes[lane].bytes -= bytes;
        self.bytes -= bytes;
        head
    }

    /// Undoes [`Lanes::pop`] after a failed step.
    pub(super) fn unpop(&mut self, lane: usize, head: Queued) {
        self.add_bytes(lane, &head);
        self.lanes[lane].queue.push_front(head);
    }

    /// Whether a record was taken since the last commit. The subscription has then added its own position to the
    /// transaction, which the task must replace by its offset.
    pub(super) fn has_taken(&self) -> bool {
        self.has_taken
    }

    pub(super) fn note_commit(&mut self) {
        self.has_taken = false;
    }

    fn add_bytes(&mut self, lane: usize, queued: &Queued) {
        let bytes = queued.record.bytes();
        self.lanes[lane].bytes += bytes;
        self.bytes += bytes;
    }
}
