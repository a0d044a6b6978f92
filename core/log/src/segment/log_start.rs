//! Where a log begins: at its first segment, and without one where the next will.
//!
//! What lies before the log start offset goes in whole segments, from the front; when everything is old, the last one goes,
//! too. A replica that missed more than others still have lets go of everything that it has and begins anew where they
//! begin. Invariant: positions count every byte that was ever written, so they are the same on all replicas wherever
//! those begin; and what anything still refers to stays.

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{FileName, SegmentFile},
};

use super::{
    AppliedBatch, Content, Imaged, PartitionLog,
    batch::{BatchHeader, batches},
    content::{ContentCrc, without_end},
    damage::{Damage, DamageKind},
    file::{Segment, chunks_in},
    image::{AppliedImage, LogImage},
    position::Position,
    snapshot_batches::Behind,
    tail::Tail,
    writeback::Writeback,
};

/// See the module head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Begin {
    /// Of the first batch that is here, or of the next one if there is none.
    pub(super) offset: Offset,
    pub(super) position: Position,
    /// From here on bytes count for the checksum of the log's content: what came before, this replica may never have had.
    pub(super) counted: Position,
}

impl PartitionLog {
    /// Offset of the first batch that is here, or of the next one if there is none, and the bytes of the partition
    /// before it.
    pub fn begins(&self) -> (Offset, u64) {
        (self.begin.offset, self.begin.position.0)
    }

    /// Lets go of the first segments if they lie before the log start offset and nothing refers to them. Returns where the
    /// log begins, as [`PartitionLog::begins`], if that has to be recorded before their files can go; whoever records it
    /// says so by [`PartitionLog::begin_recorded`].
    pub fn trim(&mut self) -> Option<(Offset, u64)> {
        self.let_go();
        self.trimming.wants_record().then(|| self.begins())
    }

    pub(super) fn let_go(&mut self) {
        self.compacted.forget_before(self.log_start, self.begin.offset);
        let count = (0..self.segments.len()).take_while(|number| self.may_go(*number)).count();
        if count == 0 {
            return;
        }
        sometimes!(SegmentsTrimmed);
        if self.imaged.segment < count {
            // What the next image says of the rest begins behind them.
            let last = &self.segments[count - 1];
            self.imaged.advance(&self.segments[..count], chunks_in(last.bytes));
            self.imaged = Imaged { segment: count, chunks: 0, crc: self.imaged.crc.with_rest(last.rest()) };
        }
        self.imaged.segment -= count;
        let gone: Vec<Segment> = self.segments.drain(..count).collect();
        let last = gone.last().expect("there is one");
        self.begin = Begin { offset: last.next_offset, position: last.end(), ..self.begin };
        if self.segments.is_empty() {
            self.content_crc = self.content_crc.with_rest(last.rest());
        }
        if self.writeback.synced() < self.begin.position {
            self.writeback.adopt(self.begin.position);
        }
        self.writeback.segments_gone(count);
        self.mending.segments_gone(count);
        if let Some(rebuild) = &mut self.rebuild {
            match rebuild.segment.checked_sub(count) {
                Some(segment) => rebuild.segment = segment,
                None => self.rebuild = None,
            }
        }
        if let Some(Behind::Within(within)) = &mut self.behind {
            within.segments_gone(count);
        }
        self.trimming.add(gone.iter().flat_map(Segment::files));
    }

    fn may_go(&self, number: usize) -> bool {
        let segment = &self.segments[number];
        let is_free = segment.next_offset <= self.needed_from() && segment.reads == 0 && !self.mending.is_in(number);
        // What was not written yet never will be.
        let is_over = segment.proven_closing.is_some() || self.proven.is_empty() && self.writeback.is_idle();
        is_free && is_over && segment.bytes >= segment.disk_bytes
    }

    /// What lies before this offset is not read from segments any more.
    pub(super) fn needed_from(&self) -> Offset {
        let compacted = if self.compacted.damaged_chunks() == 0 { self.compacted.until() } else { Offset(0) };
        // A state machine that is behind it has yet to lead there.
        if compacted <= self.applied_offset() { self.log_start.max(compacted) } else { self.log_start }
    }

    /// It is durable that this log begins at `begin` or behind it; [`PartitionLog::poll`] must follow.
    pub fn begin_recorded(&mut self, begin: Offset) {
        self.trimming.recorded(begin);
    }

    /// Whether something is old and stays until [`PartitionLog::trim`] is called again.
    pub fn holds_old_segments(&self) -> bool {
        self.trimming.waits_for_record()
            || self.segments.first().is_some_and(|first| first.next_offset <= self.needed_from())
    }

    /// Whether nothing is under way that refers to what is here.
    pub fn is_at_rest(&self) -> bool {
        self.reads() == 0 && self.mending.is_idle() && self.writeback.is_idle() && !self.trimming.holds_writes()
    }

    /// Lets go of everything, and begins behind it: at a batch with this offset and so many bytes before it. The state
    /// machine is where it was, and what it leads to is not kept until it comes there.
    pub fn begin_at(&mut self, offset: Offset, position: u64) {
        assert!(self.is_at_rest(), "the caller asked");
        assert!(offset > self.next_offset && position > self.end().0, "a log begins anew behind its end");
        self.compacted.abandon();
        let behind = Behind::Before { next_offset: self.applied_offset(), position: Position(self.applied_bytes()) };
        self.discard_proven();
        self.trimming.add(self.segments.drain(..).flat_map(|segment| segment.files()));
        let position = Position(position);
        self.begin = Begin { offset, position, counted: position };
        self.tail = Tail::default();
        self.writeback = Writeback::new(&self.settings, position, Bytes::new(), true);
        self.rebuild = None;
        self.next_offset = offset;
        self.content_crc = ContentCrc::default();
        self.imaged = Imaged::default();
        self.behind = Some(behind);
    }

    /// Has the files removed that are proven and were not come to. No checkpoint names them, and new ones may get their
    /// names.
    pub(super) fn discard_proven(&mut self) {
        let group = self.settings.group;
        let unnamed = self.proven.drain(..).flat_map(|proven| {
            [SegmentFile::Log, SegmentFile::Checksums].map(|kind| FileName::Segment { group, base: proven.base, kind })
        });
        self.trimming.add_useless(unnamed);
    }

    /// The state machine comes to a batch before everything that is here.
    pub(super) fn pass_over(&mut self, position: Position, batch: &AppliedBatch) -> Result<(), Damage> {
        let next_offset = batch.base_offset.plus(batch.records);
        let position = position + (batch.header.len() + batch.body.len()) as u64;
        let (offset, begins) = (self.begin.offset, self.begin.position);
        if (next_offset < offset) != (position < begins) || next_offset > offset || position > begins {
            let file = FileName::Segment { group: self.settings.group, base: offset, kind: SegmentFile::Log };
            return Err(Damage::whole(file, DamageKind::SegmentOrder { expected: next_offset.0 }));
        }
        self.behind = if next_offset < offset {
            Some(Behind::Before { next_offset, position })
        } else {
            (next_offset < self.next_offset).then(|| Behind::at_begin(next_offset))
        };
        Ok(())
    }
}

impl LogImage {
    /// The offset of the first batch that is here, or of the next one.
    pub fn begin(&self) -> Offset {
        self.begin.offset
    }

    /// Forgets what lies before an offset, at which a segment begins, behind so many bytes of the partition: a replica let it
    /// go after this image was taken. If the log was shorter then, the write-ahead log leads its state machine there.
    pub fn trim(&mut self, before: Offset, position: u64) {
        if before <= self.begin.offset {
            return;
        }
        let position = Position(position);
        self.segments.drain(..self.segments.partition_point(|segment| segment.base < before));
        if !self.segments.is_empty() {
            self.begin = Begin { offset: before, position, ..self.begin };
            return;
        }
        let end = self.content;
        let mut tail = Bytes::from(self.tail.concat());
        let counted = if before > end.next_offset {
            let applied = AppliedImage { next_offset: end.next_offset, position: end.bytes, rest_crc: None };
            self.only_trimmed = self.applied.is_none();
            self.applied.get_or_insert(applied);
            self.content = Content { next_offset: before, bytes: position.0, counted_from: position.0, crc: 0 };
            self.content_crc = ContentCrc::default();
            tail.clear();
            position
        } else {
            let is_behind = |batch: Result<(usize, BatchHeader), _>| {
                let (place, header) = batch.expect("an image holds whole batches");
                (header.base_offset >= before).then_some(place)
            };
            let begin = batches(&tail).find_map(is_behind).unwrap_or(tail.len());
            tail = tail.slice(begin..);
            self.content_crc = ContentCrc::new(without_end(end.crc, crc32c::crc32c(&tail), tail.len()));
            self.begin.counted
        };
        self.begin = Begin { offset: before, position, counted };
        self.next_offset = before;
        (self.overlap, self.edge) = (0, Bytes::new());
        self.tail = if tail.is_empty() { Vec::new() } else { vec![tail] };
    }

    /// Whether the state machine has yet to come to the first batch: the log began anew.
    pub fn begins_ahead(&self) -> bool {
        self.applied.is_some_and(|applied| applied.next_offset < self.begin.offset)
    }
}
