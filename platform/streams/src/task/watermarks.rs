//! The order of a repartition topic: records bring their positions, and the writers' watermarks bound the next ones.
//!
//! Each writing task has the lane of its partition number. Invariant: a lane's bound is a committed watermark only once
//! its cursor has passed all records before that watermark.

use std::collections::VecDeque;

use super::{
    Fetched, OffsetMetadata, Position,
    lanes::{Admission, Lanes, Queued},
    progress::{Holder, Mark},
};
use crate::{Error, Result};

/// How many watermarks of one writer wait for its cursor. Further ones replace the last.
const PENDING_MAX: usize = 64;

/// By lane.
pub(super) struct Watermarks(Vec<Writer>);

struct Writer {
    /// No record after the lane's queue has a lesser position.
    bound: Position,
    pending: VecDeque<Pending>,
    held_by: Option<Holder>,
}

struct Pending {
    watermark: Position,
    /// The offset that the cursor must reach.
    end: i64,
}

impl Writer {
    fn new() -> Self {
        Self { bound: Position::LEAST, pending: VecDeque::new(), held_by: None }
    }
}

impl Watermarks {
    pub(super) fn new(lanes: &Lanes) -> Self {
        Self((0..lanes.count()).map(|_| Writer::new()).collect())
    }

    /// The cursors of at least `writers` lanes, from what [`Watermarks::words`] has committed with `offset`.
    pub(super) fn cursors(offset: i64, metadata: OffsetMetadata<'_>, writers: i32) -> Vec<i64> {
        let distances = metadata.get("next").into_iter().flat_map(|next| next.split(','));
        let cursor = |distance| offset.saturating_add(i64::from_str_radix(distance, 16).unwrap_or(0));
        let mut cursors = Vec::from_iter(distances.map(cursor));
        cursors.resize(cursors.len().max(writers as usize), 0);
        cursors
    }

    pub(super) fn words(lanes: &Lanes) -> String {
        let least = lanes.offset();
        let distances = (0..lanes.count()).map(|lane| format!("{:x}", lanes.next_offset(lane) - least));
        format!(" next={}", Vec::from_iter(distances).join(","))
    }

    pub(super) fn bound(&self, lane: usize) -> &Position {
        &self.0[lane].bound
    }

    pub(super) fn held_by(&self, lane: usize) -> Option<&Holder> {
        self.0[lane].held_by.as_ref()
    }

    /// Takes the committed marks of the writers, and a high watermark that was read after them.
    pub(super) fn observe<'a>(&mut self, end: i64, mark_of: impl Fn(i32) -> Option<&'a Mark>) {
        for (partition, writer) in (0..).zip(&mut self.0) {
            let Some(Mark { watermark, held_by, .. }) = mark_of(partition) else { continue };
            writer.held_by = Some(held_by.clone());
            let last = writer.pending.back();
            if watermark > last.map_or(&writer.bound, |last| &last.watermark) {
                let end = end.max(last.map_or(0, |last| last.end));
                writer.pending.truncate(PENDING_MAX - 1);
                writer.pending.push_back(Pending { watermark: watermark.clone(), end });
            }
        }
    }

    /// Adopts the watermarks that a lane's cursor has reached. Returns whether there was one.
    pub(super) fn adopt(&mut self, lane: usize, lanes: &Lanes) -> bool {
        let Writer { bound, pending, .. } = &mut self.0[lane];
        let reached = pending.partition_point(|it| it.end <= lanes.cursor(lane));
        let Some(last) = pending.drain(..reached).next_back() else { return false };
        bound.raise(&last.watermark);
        true
    }

    /// Gives a record to the lane that its header names, and returns that lane.
    pub(super) fn place(&mut self, fetched: Fetched, lanes: &mut Lanes, room: usize) -> Result<usize> {
        let Fetched { offset, mut record } = fetched;
        let Some((writer, position)) = Position::take_header(&mut record) else {
            return Err(Error::Topics(format!(
                "another program has written offset {offset} in partition {} of the internal topic {}; reset the \
                 application with App::reset",
                lanes.partition(),
                lanes.topic()
            )));
        };
        let lane = usize::from(writer);
        // The writer's input may have got more partitions.
        lanes.open(lane + 1);
        self.0.resize_with(lanes.count(), Writer::new);
        match lanes.admit(lane, room) {
            Admission::Queue => {
                lanes.push(lane, Queued { own_time: position.time, is_moved: false, position, offset, record });
            }
            Admission::Repeated | Admission::Postponed => lanes.pass(offset),
        }
        Ok(lane)
    }

    /// A writer's positions ascend, so each bounds the next.
    pub(super) fn note_processed(&mut self, lane: usize, position: &Position) {
        self.0[lane].bound.raise(position);
    }
}
