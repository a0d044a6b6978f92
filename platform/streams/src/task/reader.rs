//! A task's partition of one input: when it is read, and what each of its lanes offers next.
//!
//! Invariant: a lane falls behind only while the task waits for another lane. So a task that never waits reads each
//! record once.

use std::borrow::Cow;

use kauri_client::{CommittedOffset, Str};

use super::{
    Now, OffsetMetadata, Partitions, Position, Survey, TaskId, Topics, Unread,
    lanes::{Lanes, Queued},
    progress::{FORMAT, FORMAT_WITHOUT_LANES, Holder},
    source::Source,
    watermarks::Watermarks,
};
use crate::{
    Error, Result,
    topology::{Graph, Input},
};

/// A task that need not wait reads this many bytes at a time, so that they stay in the processor's cache.
pub(super) const READ_BYTES: usize = 32 << 10;

pub(super) struct Reader {
    lanes: Lanes,
    order: Order,
    committed: Option<i64>,
    /// The high watermark of the last survey, or 0.
    end: i64,
}

/// Where the positions of the records come from.
enum Order {
    Source(Box<Source>),
    Repartition {
        /// The subtopology that writes the topic.
        writer: usize,
        watermarks: Watermarks,
    },
}

impl Reader {
    pub(super) fn new(
        graph: &Graph,
        id: TaskId,
        input: &Input,
        topics: &impl Topics,
        committed: Option<&CommittedOffset>,
    ) -> Self {
        let metadata = OffsetMetadata::of(committed);
        let committed = committed.map(|it| it.offset);
        let offset = committed.unwrap_or(0);
        if let Some(writer) = graph.repartitioner(&input.topic) {
            let cursors = Watermarks::cursors(offset, metadata, topics.tasks(writer));
            let lanes = Lanes::new(&input.topic, id.partition, cursors);
            let order = Order::Repartition { writer, watermarks: Watermarks::new(&lanes) };
            return Self { lanes, order, committed, end: 0 };
        }
        let is_ordered = graph.subtopologies[id.subtopology].is_ordered;
        let source = Source::new(input, is_ordered, topics.loaded_to(&input.topic, id.partition), offset, metadata);
        let lanes = Lanes::new(&input.topic, id.partition, source.cursors());
        Self { lanes, order: Order::Source(source.into()), committed, end: 0 }
    }

    /// Returns whether the partition has a position yet.
    pub(super) fn start(&mut self, log: &impl Partitions) -> bool {
        self.lanes.start(log)
    }

    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    pub(super) fn topic(&self) -> &Str {
        self.lanes.topic()
    }

    /// `None` for a repartition topic.
    pub(super) fn source(&self) -> Option<&Source> {
        match &self.order {
            Order::Source(source) => Some(source),
            Order::Repartition { .. } => None,
        }
    }

    /// No record after the lane's queue has a lesser position. `None` if no record is expected.
    pub(super) fn bound(&self, lane: usize) -> Option<Cow<'_, Position>> {
        match &self.order {
            Order::Source(source) => source.bound(lane, &self.lanes).map(Cow::Owned),
            Order::Repartition { watermarks, .. } => Some(Cow::Borrowed(watermarks.bound(lane))),
        }
    }

    /// The input partition of the application that a lane waits for.
    pub(super) fn holder(&self, lane: usize, graph: &Graph) -> Holder {
        match &self.order {
            Order::Source(source) => {
                let applications = Vec::from_iter(source.applications(lane).map(Str::as_str));
                let writer = (!applications.is_empty()).then(|| applications.join(","));
                Holder { topic: self.topic().clone(), partition: self.lanes.partition(), writer }
            }
            Order::Repartition { writer, watermarks } => match watermarks.held_by(lane) {
                Some(holder) => holder.clone(),
                // The writing task has not committed yet.
                None => Holder::first_of(graph, TaskId { partition: lane as i32, subtopology: *writer }),
            },
        }
    }

    /// Takes the watermarks of the writers, or lets quiet lanes follow to `newest`.
    pub(super) fn observe(&mut self, survey: &Survey, newest: i64, now: Now) {
        let Some(end) = survey.end(self.topic(), self.lanes.partition()) else { return };
        self.end = end;
        match &mut self.order {
            Order::Source(source) => source.observe(survey, end, newest, &mut self.lanes, now),
            Order::Repartition { writer, watermarks } => {
                watermarks.observe(end, |partition| survey.mark(TaskId { partition, subtopology: *writer }));
            }
        }
    }

    /// The rest of a backlog, if a full queue keeps the task from seeing a later time than `seen` in it.
    pub(super) fn unread(&self, seen: i64, room: usize) -> Option<Unread> {
        let source = self.source().filter(|source| source.seen() >= seen && self.lanes.has_full_lane(room))?;
        Some(Unread { topic: self.topic().clone(), from: self.lanes.unread_from().max(source.loaded_to()), seen })
    }

    /// Reads for a lane whose queue is empty, also past the records of full ones. Returns whether the task may have
    /// another least position now.
    pub(super) fn read_for(&mut self, lane: usize, input: &Input, log: &mut impl Partitions, now: Now) -> Result<bool> {
        if self.raise_bound(lane) {
            return Ok(true);
        }
        self.lanes.seek_to(lane, log, now.room);
        let count = self.lanes.count();
        loop {
            let has_read = self.read_one(input, log, now.room, now)?.is_some();
            if self.raise_bound(lane) || self.lanes.head(lane).is_some() || self.lanes.count() > count {
                // Another lane may soon need the reader elsewhere, so use what is fetched here.
                let bytes = if count > 1 { now.room } else { now.room.min(READ_BYTES) };
                self.read_ahead(input, log, bytes, now)?;
                return Ok(true);
            } else if !has_read {
                return Ok(false);
            }
        }
    }

    /// Reads until a lane has filled its share of `bytes`. Returns whether it has read a record.
    ///
    /// # Errors
    /// [`Error::Retry`] if all queues stay empty for a codec.
    pub(super) fn read_ahead(
        &mut self,
        input: &Input,
        log: &mut impl Partitions,
        bytes: usize,
        now: Now,
    ) -> Result<bool> {
        let mut has_read = false;
        let mut is_full = self.lanes.has_full_lane(bytes);
        while !is_full {
            // No lane falls behind, because the first full one ends the loop.
            match self.read_one(input, log, usize::MAX, now) {
                Ok(Some(lane)) => is_full = self.lanes.is_full(lane, bytes),
                Ok(None) => break,
                // The records before it need not wait.
                Err(Error::Retry(_)) if self.lanes.has_records() => break,
                Err(error) => return Err(error),
            }
            has_read = true;
        }
        Ok(has_read)
    }

    pub(super) fn pop(&mut self, lane: usize) -> Queued {
        self.lanes.pop(lane)
    }

    /// Undoes [`Reader::pop`] after a failed step.
    pub(super) fn unpop(&mut self, lane: usize, head: Queued) {
        self.lanes.unpop(lane, head);
    }

    pub(super) fn note_processed(&mut self, lane: usize, position: &Position, own_time: i64) {
        match &mut self.order {
            Order::Source(source) => source.note_processed(lane, own_time),
            Order::Repartition { watermarks, .. } => watermarks.note_processed(lane, position),
        }
    }

    /// The offsets up to the high watermark of the last survey.
    pub(super) fn lag(&self) -> u64 {
        u64::try_from(self.end - self.lanes.offset()).unwrap_or(0)
    }

    pub(super) fn has_work(&self) -> bool {
        self.lanes.has_taken() || self.committed != Some(self.lanes.offset())
    }

    /// The least format that understands [`Reader::words`].
    pub(super) fn format(&self) -> u32 {
        let needs_lanes = self.source().is_some_and(|source| source.is_ahead_of_offset(&self.lanes));
        if needs_lanes { FORMAT } else { FORMAT_WITHOUT_LANES }
    }

    pub(super) fn words(&self, watermark: i64) -> String {
        match &self.order {
            Order::Source(source) => source.words(&self.lanes, watermark),
            Order::Repartition { .. } => Watermarks::words(&self.lanes),
        }
    }

    pub(super) fn note_commit(&mut self) {
        self.committed = Some(self.lanes.offset());
        self.lanes.note_commit();
    }

    /// Returns whether the lane's cursor has reached a higher bound.
    fn raise_bound(&mut self, lane: usize) -> bool {
        match &mut self.order {
            Order::Source(source) => source.follow(lane, &self.lanes),
            Order::Repartition { watermarks, .. } => watermarks.adopt(lane, &self.lanes),
        }
    }

    /// Returns the lane of the record, if there is one.
    fn read_one(&mut self, input: &Input, log: &mut impl Partitions, room: usize, now: Now) -> Result<Option<usize>> {
        let Some(fetched) = self.lanes.take(log) else { return Ok(None) };
        let lane = match &mut self.order {
            Order::Source(source) => source.place(fetched, input, &mut self.lanes, room, now)?,
            Order::Repartition { watermarks, .. } => watermarks.place(fetched, &mut self.lanes, room)?,
        };
        Ok(Some(lane))
    }
}
