//! The ordered list of a log's segments, with the running CRC of their contents.
//!
//! Invariant: the segments are contiguous from `begin` to `next_offset`. They are added at the end and removed from the
//! front, never while a read is in flight.

use kauri_base::{ids::Offset, io::FileName};

use super::file::Segment;
use crate::segment::format::{
    AppliedBatch, Begin, Content, ContentCrc, Damage, LogImage, Position, SegmentImage, chunks_in,
};

/// Dereferences to a slice, so other modules can change a segment but not the list.
#[derive(Debug)]
pub(crate) struct Segments {
    list: Vec<Segment>,
    begin: Begin,
    next_offset: Offset,
    /// CRC of all bytes up to the last full chunk of the last segment.
    content_crc: ContentCrc,
    /// The log's running CRC, up to the last full chunk that the latest checkpoint image has in segment files.
    checkpointed: CrcCursor,
}

impl std::ops::Deref for Segments {
    type Target = [Segment];

    fn deref(&self) -> &[Segment] {
        &self.list
    }
}

impl std::ops::DerefMut for Segments {
    fn deref_mut(&mut self) -> &mut [Segment] {
        &mut self.list
    }
}

/// The content CRC up to a chunk boundary.
#[derive(Clone, Copy, Debug, Default)]
struct CrcCursor {
    segment: usize,
    chunks: usize,
    crc: ContentCrc,
}

impl CrcCursor {
    /// Extends the CRC to cover `chunks` chunks of the last segment.
    fn advance(&mut self, segments: &[Segment], chunks: usize) {
        let last = segments.len() - 1;
        while self.segment < last {
            let segment = &segments[self.segment];
            self.append(segment, chunks_in(segment.bytes));
            *self = Self { segment: self.segment + 1, chunks: 0, crc: self.crc.with_rest(segment.rest()) };
        }
        self.append(&segments[last], chunks);
    }

    fn append(&mut self, segment: &Segment, chunks: usize) {
        (self.chunks..chunks).for_each(|chunk| self.crc.append_chunk(segment.chunk_crc(chunk)));
        self.chunks = self.chunks.max(chunks);
    }
}

impl Segments {
    pub(crate) fn new(image: &LogImage, mut segments: Vec<Segment>) -> Self {
        if let Some((_, before)) = segments.split_last_mut() {
            // All segments but the last are rolled, even if their checksum files still lack the closing entry.
            before.iter_mut().for_each(|segment| segment.rolled = true);
        }
        let checkpointed = CrcCursor {
            segment: segments.len().saturating_sub(1),
            chunks: segments.last().map_or(0, |last| chunks_in(last.bytes)),
            crc: image.content_crc,
        };
        Self {
            list: segments,
            begin: image.begin,
            next_offset: image.next_offset,
            content_crc: image.content_crc,
            checkpointed,
        }
    }

    pub(crate) fn begin(&self) -> Begin {
        self.begin
    }

    pub(crate) fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Rolls the last segment and adds the next.
    pub(crate) fn push(&mut self, segment: Segment) {
        assert_eq!((segment.base, segment.start), (self.next_offset, self.end()), "segments are contiguous");
        if let Some(last) = self.list.last_mut() {
            last.rolled = true;
            self.content_crc = self.content_crc.with_rest(last.rest());
        }
        self.list.push(segment);
    }

    /// Adds a batch to the last segment, which already holds its first `present` bytes.
    pub(crate) fn append(&mut self, batch: &AppliedBatch, present: usize) -> Result<&Segment, Damage> {
        let next_offset = batch.base_offset.plus(batch.records);
        let segment = self.list.last_mut().expect("a log rolls a segment before its first append");
        let slices = [&batch.header[..], &batch.body[..]];
        segment.append(slices, present, batch.base_offset, next_offset, batch.max_timestamp, &mut self.content_crc)?;
        self.next_offset = next_offset;
        Ok(segment)
    }

    pub(crate) fn remove_front(&mut self, count: usize) -> Vec<Segment> {
        if self.checkpointed.segment < count {
            // Extend the running CRC over the removed segments now, because the next checkpoint continues from it.
            let last = &self.list[count - 1];
            self.checkpointed.advance(&self.list[..count], chunks_in(last.bytes));
            self.checkpointed =
                CrcCursor { segment: count, chunks: 0, crc: self.checkpointed.crc.with_rest(last.rest()) };
        }
        self.checkpointed.segment -= count;
        let gone: Vec<Segment> = self.list.drain(..count).collect();
        let last = gone.last().expect("at least one segment is removed");
        self.begin = Begin { offset: last.next_offset, position: last.end(), ..self.begin };
        if self.list.is_empty() {
            self.content_crc = self.content_crc.with_rest(last.rest());
        }
        assert!(gone.iter().all(|segment| segment.reads == 0), "a segment is not removed during a read");
        assert!(self.first().is_none_or(|first| first.start == self.begin.position), "segments are contiguous");
        gone
    }

    /// Removes all segments and restarts the content CRC at `begin`.
    pub(crate) fn reset(&mut self, begin: Begin) {
        let (list, content_crc, checkpointed) = Default::default();
        *self = Self { list, begin, next_offset: begin.offset, content_crc, checkpointed };
    }

    /// The images of the segments up to `synced`, and the content CRC up to the last full chunk there.
    pub(crate) fn image(&mut self, synced: Position) -> (Vec<SegmentImage>, ContentCrc) {
        let held = if synced == self.begin.position {
            &[][..]
        } else {
            &self.list[..=self.list.partition_point(|segment| segment.end() < synced)]
        };
        let segments: Vec<_> =
            held.iter().map(|segment| segment.image(segment.bytes.min(synced - segment.start))).collect();
        if let Some(last) = held.last() {
            self.checkpointed.advance(held, chunks_in(last.bytes.min(synced - last.start)));
        }
        (segments, self.checkpointed.crc)
    }

    /// The segments whose index can be reloaded from the checksum file, newest first.
    pub(crate) fn evictable(&mut self, applied: Offset) -> impl Iterator<Item = &mut Segment> {
        // The next image needs the checksums from `checkpointed` on, and apply needs those from `applied` on.
        self.list.iter_mut().take(self.checkpointed.segment).rev().filter(move |segment| {
            let is_closed = segment.proven_closing.is_some() && segment.bytes == segment.disk_bytes;
            let is_intact = segment.marks.is_empty() && segment.discarded.file_pos == 0;
            segment.is_loaded && is_closed && is_intact && segment.reads == 0 && segment.next_offset < applied
        })
    }

    /// Ends a read that [`Segments::pin`] counted.
    pub(crate) fn unpin(&mut self, file: FileName) {
        let FileName::Segment { group, base, .. } = file else { unreachable!("only segment files are pinned") };
        let number = self.segment_of(base);
        let segment = &mut self.list[number];
        assert_eq!((segment.group, segment.base), (group, base), "a read releases the segment that it pinned");
        segment.reads = segment.reads.checked_sub(1).expect("each read releases its file once");
    }

    pub(crate) fn content(&self) -> Content {
        let crc = self.last().map_or(self.content_crc, |last| self.content_crc.with_rest(last.rest()));
        let counted_from = self.begin.counted.0;
        Content { next_offset: self.next_offset, bytes: self.end().0, counted_from, crc: crc.value() }
    }

    pub(crate) fn end(&self) -> Position {
        self.last().map_or(self.begin.position, Segment::end)
    }

    /// The index of the segment that holds an offset.
    pub(crate) fn segment_of(&self, offset: Offset) -> usize {
        self.partition_point(|segment| segment.base <= offset).saturating_sub(1)
    }

    /// Pins a segment until its read ends.
    pub(crate) fn pin(&mut self, segment: usize) {
        self.list[segment].reads += 1;
    }

    /// The segment that holds a byte of the partition.
    pub(crate) fn segment_at(&self, position: u64) -> Option<usize> {
        let number = self.partition_point(|segment| segment.end().0 <= position);
        self.get(number).is_some_and(|segment| segment.start.0 <= position).then_some(number)
    }

    pub(crate) fn digest(&self, position: u64, bytes: u64) -> Option<u32> {
        let number = self.partition_point(|segment| segment.start < Position(position));
        let segment = self.get(number).filter(|segment| segment.start == Position(position))?;
        segment.digest.filter(|_| segment.disk_bytes == bytes && segment.marks.is_empty())
    }
}
