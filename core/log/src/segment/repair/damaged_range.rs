//! A damaged range of a segment, and the validation of the copies that other replicas send for it.
//!
//! Invariant: fetched bytes are installed only if they match the local checksum or, if that is lost, a second copy. A
//! repair rereads the range in case the error was transient, then fetches it and overwrites it in place.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{ids::Offset, limits::segment_chunk_bytes};
use kauri_protocol::records::HEADER_BYTES;

use super::{
    chunks::{ChunkPlan, ChunkRead},
    merge::merge,
    writes::RepairWriter,
};
use crate::segment::{
    format::{Discarded, chunk_size},
    store::Segments,
};

/// A contiguous range of damaged bytes in one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    pub chunks: Range<usize>,
    /// A byte position in the partition.
    pub position: u64,
    pub bytes: usize,
    /// If the checksum is lost: the copies received so far, all different. A new copy must match one to be accepted.
    pub unconfirmed: Vec<Bytes>,
    /// If the checksum is known: damaged, possibly short copies for merging, the local one first.
    pub copies: Vec<Bytes>,
    /// The number of leading bytes that are discarded. They are filled with zeros instead of fetched.
    pub skipped: usize,
    /// The segment prefix that the repair will discard.
    pub(crate) discard: Option<Discarded>,
}

impl DamagedRange {
    /// Whether `PartitionLog::skip_deleted` succeeded.
    pub fn discards(&self) -> bool {
        self.discard.is_some()
    }

    pub(crate) fn skip_deleted(
        &mut self,
        segments: &Segments,
        needed_from: Offset,
        peer_begin: Option<(Offset, u64)>,
    ) -> bool {
        let Some(discarded) = self.discardable(segments, needed_from, peer_begin) else { return false };
        self.skipped = discarded.skipped(self.chunks.start, self.bytes);
        self.discard = Some(discarded);
        self.unconfirmed.extend(self.copies.first().filter(|own| own.len() == self.bytes).cloned());
        true
    }

    fn discardable(
        &self,
        segments: &Segments,
        needed_from: Offset,
        peer_begin: Option<(Offset, u64)>,
    ) -> Option<Discarded> {
        let segment = Some(&segments[segments.segment_at(self.position)?]).filter(|segment| segment.is_loaded)?;
        let chunk = self.chunks.start;
        if self.chunks.len() != 1 {
            return None;
        }
        let position_of = |file_pos: u32| (segment.start + u64::from(file_pos)).0;
        let indexed = segment.index.entry_from(chunk + 1);
        let indexed = indexed.map(|next| (segment.base.plus(next.offset_delta), position_of(next.file_pos)));
        // Ignore the peer's start position if it falls inside the header of this chunk's first batch.
        let first = segment.index.of_chunk(chunk).map(|first| position_of(first.file_pos));
        let cuts_header =
            |position: u64| first.is_some_and(|first| (first + 1..first + HEADER_BYTES as u64).contains(&position));
        let peer_begin = peer_begin.filter(|(_, position)| !cuts_header(*position));
        let is_usable = |(offset, position): &(Offset, u64)| {
            (segment.base < *offset && segment.first_offset() <= *offset && *offset <= needed_from)
                && (self.position + (self.skipped as u64) < *position && *position <= segment.end().0)
        };
        // The end of an earlier discarded prefix is a candidate too: some deleted bytes before it may still be
        // checksummed.
        let own = (segment.first_offset(), position_of(segment.discarded.file_pos));
        let (offset, position) = indexed.into_iter().chain(peer_begin).chain([own]).find(is_usable)?;
        let file_pos = position - segment.start.0;
        // The recorded checksum covers only what is on disk.
        let verified_from =
            file_pos.min(chunk as u64 * chunk_size() + self.bytes as u64).max(file_pos / chunk_size() * chunk_size());
        Some(Discarded {
            file_pos: u32::try_from(file_pos).ok()?,
            offset_delta: u32::try_from(offset.0 - segment.base.0).ok()?,
            verified_from: u32::try_from(verified_from).ok()?,
            crc: 0,
        })
    }

    pub(crate) fn plan_salvage(&self, segments: &mut Segments) -> Option<ChunkPlan> {
        let number = segments.segment_at(self.position)?;
        let segment = Some(&segments[number]).filter(|segment| segment.is_loaded)?;
        if self.chunks.end > segment.disk_chunks() {
            return None;
        }
        Some(ChunkPlan::new(segments, number, self.chunks.clone()).in_pieces())
    }

    pub(crate) fn install_repair(
        &self,
        segments: &mut Segments,
        repairs: &mut RepairWriter,
        bytes: &Bytes,
        is_only_copy: bool,
    ) -> RepairOutcome {
        let Some(number) = segments.segment_at(self.position) else { return RepairOutcome::Obsolete };
        let segment = &mut segments[number];
        let is_on_disk = self.chunks.end <= segment.disk_chunks() && segment.is_loaded;
        let sizes = self.chunks.clone().filter(|_| is_on_disk).map(|chunk| segment.chunk_bytes(chunk));
        let sizes: Vec<u64> = sizes.collect();
        // The segment's last chunk may have grown since the copy was requested.
        let fits = sizes.iter().sum::<u64>() == bytes.len() as u64;
        if !repairs.is_idle() || !fits {
            return RepairOutcome::Obsolete;
        }
        let agrees = |other_copy: &Bytes| other_copy.get(self.skipped..) == bytes.get(self.skipped..);
        let mut rest = bytes.clone();
        for (chunk, size) in self.chunks.clone().zip(sizes) {
            let found = rest.split_to(usize::try_from(size).expect("a chunk's size fits into usize"));
            // Without the discarded bytes, the recorded checksum cannot verify the rest.
            match segment.checksum_of(chunk).filter(|_| !self.discards()) {
                Some(crc) if !segment.discarded.verifies(chunk, &found, crc) => return RepairOutcome::Mismatch,
                Some(_) => {}
                None if is_only_copy || self.skipped == bytes.len() || self.unconfirmed.iter().any(agrees) => {}
                None => return RepairOutcome::NeedsSecondCopy,
            }
        }
        if let Some(discarded) = self.discard {
            let crc = segment.stored_checksum(self.chunks.start);
            segment.discard(discarded.with_rest_of(self.chunks.start, bytes, crc));
            // A crash before the new header is durable leaves the chunk damaged, and the repair repeats.
            segment.marks.mark_header_lost();
        }
        repairs.write_chunks(number, segment, self.chunks.clone(), vec![bytes.clone()]);
        RepairOutcome::Accepted
    }

    pub(crate) fn merge(&self, segments: &Segments) -> Option<Bytes> {
        let segment = Some(&segments[segments.segment_at(self.position)?]).filter(|segment| segment.is_loaded)?;
        if self.chunks.end > segment.disk_chunks() || self.copies.iter().any(|copy| copy.len() > self.bytes) {
            return None;
        }
        let mut merged = Vec::with_capacity(self.bytes);
        for chunk in self.chunks.clone() {
            let crc = segment.checksum_of(chunk)?;
            let length = usize::try_from(segment.chunk_bytes(chunk)).expect("a chunk's size fits into usize");
            let range_in = |copy: &Bytes| merged.len().min(copy.len())..(merged.len() + length).min(copy.len());
            let copies: Vec<&[u8]> = self.copies.iter().map(|copy| &copy[range_in(copy)]).collect();
            let indexed = segment.index.of_chunk(chunk).map(|first| (first.file_pos, first.offset_delta));
            let first = indexed.map(|first| first.max((segment.discarded.file_pos, segment.discarded.offset_delta)));
            let first =
                first.map(|(file_pos, delta)| (file_pos as usize % segment_chunk_bytes(), segment.base.plus(delta)));
            let chunk = merge(&copies, length, first, |bytes| segment.discarded.verifies(chunk, bytes, crc))?;
            merged.extend(chunk);
        }
        Some(merged.into())
    }
}

/// The result of offering a fetched copy to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The copy is being written.
    Accepted,
    /// The copy fails the checksum.
    Mismatch,
    /// The checksum is lost, so a second copy must agree.
    NeedsSecondCopy,
    /// The damaged range has changed, or another repair is in flight.
    Obsolete,
}

pub(crate) fn still_damaged(segments: &Segments, read: &ChunkRead) -> Option<DamagedRange> {
    let segment = &segments[segments.segment_of(read.base)];
    let run = |is_known| segment.marks.damaged_run(read.chunks.start, read.chunks.len(), is_known);
    let chunks = run(true).filter(|run| run.start < read.chunks.end).or_else(|| run(false))?;
    let chunks = chunks.start..chunks.end.min(read.chunks.end);
    if chunks.is_empty() {
        return None;
    }
    let bytes: u64 = chunks.clone().map(|chunk| segment.chunk_bytes(chunk)).sum();
    let position = (segment.start + chunks.start as u64 * chunk_size()).0;
    let skip = (chunks.start - read.chunks.start) * segment_chunk_bytes();
    let own = read.bytes.slice(skip.min(read.bytes.len())..);
    let is_known = segment.marks.knows_checksum(chunks.start);
    let bytes = usize::try_from(bytes).expect("a damaged range fits into memory");
    let own: Vec<Bytes> = if own.len() < bytes { Vec::new() } else { vec![own.slice(..bytes)] };
    let (copies, unconfirmed) = if is_known { (own, Vec::new()) } else { (Vec::new(), own) };
    let skipped = segment.discarded.skipped(chunks.start, bytes);
    Some(DamagedRange { chunks, position, bytes, unconfirmed, copies, skipped, discard: None })
}
