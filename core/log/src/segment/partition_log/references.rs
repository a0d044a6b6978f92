//! The part of a partition's log that deals with batches which stay in the WAL.
//!
//! Invariant: no copy begins while a flush adds references to one of its files.

use std::collections::BTreeSet;

use kauri_base::{
    ids::{FileSequence, Offset},
    io::SegmentFile,
    time::Monotonic,
};

use super::PartitionLog;
use crate::{
    record::FileRange,
    segment::{
        format::{AppliedBatch, Damage, DamageKind, References, SegmentId},
        references::SegmentCopy,
        store::Place,
    },
};

impl PartitionLog {
    /// Like [`PartitionLog::append`]. A flush may refer to the `place` of the batch's body instead of copying it.
    pub fn append_placed(&mut self, at: Monotonic, batch: AppliedBatch, place: Option<Place>) -> Result<(), Damage> {
        // Otherwise a state transfer has brought the batch, and it is not the log's last.
        let is_new = self.apply_cursor.is_none();
        self.append(at, batch)?;
        if let Some(place) = place.filter(|_| is_new && self.unsynced_bytes() > 0) {
            self.writeback.places.add(self.segments.end(), place);
        }
        Ok(())
    }

    /// Must be called before the WAL releases these files.
    pub fn forget_places_before(&mut self, file: FileSequence) {
        self.writeback.places.forget_files_before(file);
    }

    pub(in crate::segment) fn set_has_cut_references(&mut self) {
        self.has_cut_references = true;
    }

    /// Whether start-up has cut off reference lists. Replay should write them again, since the batches may not fit.
    pub fn has_cut_references(&self) -> bool {
        self.has_cut_references
    }

    /// The segments that refer to WAL files, oldest first.
    pub fn references(&self) -> impl Iterator<Item = (SegmentId, References)> {
        self.segments.iter().filter_map(|segment| Some((segment.id(), segment.references?)))
    }

    /// `None` also if the log has no segment with this base offset.
    pub fn references_of(&self, base: Offset) -> Option<References> {
        self.segments.get(self.segments.segment_of(base)).filter(|segment| segment.base == base)?.references
    }

    /// The WAL files of trimmed segments whose trim record is not durable yet.
    pub fn trimmed_references(&self) -> Option<FileRange> {
        self.trimming.referenced_files()
    }

    /// Starts to copy the chunks that lie in `files` into a segment that has references. The segment is pinned as by a
    /// read, until [`PartitionLog::end_segment_copy`]. `None` while a flush adds references to one of the files.
    pub fn begin_segment_copy(&mut self, base: Offset, files: &BTreeSet<FileSequence>) -> Option<SegmentCopy> {
        if self.writeback.refers_to().is_some_and(|flushed| files.iter().any(|file| flushed.contains(*file))) {
            return None;
        }
        let number = self.segments.segment_of(base);
        self.segments.pin(number);
        Some(SegmentCopy::new(&self.segments[number], files))
    }

    /// Ends a copy, finished or not, and marks the chunks that it could not read. Returns the first of them.
    pub fn end_segment_copy(&mut self, copy: &SegmentCopy) -> Option<Damage> {
        let file = copy.segment().file(SegmentFile::Log);
        self.segments.unpin(file);
        let number = self.segments.segment_of(copy.segment().base);
        for chunk in copy.damaged_chunks() {
            self.segments[number].marks.damage(*chunk);
        }
        copy.damaged_chunks().first().map(|chunk| Damage::chunk(file, *chunk, DamageKind::ChunkChecksum))
    }
}
