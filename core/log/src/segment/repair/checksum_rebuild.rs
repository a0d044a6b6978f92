//! Rebuilds lost entries of a checksum file from the segment's batches.
//!
//! A batch is verified by its own CRC, a consecutive offset and a non-decreasing leader epoch. Invariant: an entry is
//! rebuilt only if all batches verify between the indexed batches (or segment ends) around its chunk. Otherwise the
//! chunk needs another replica's copy.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::{LeaderEpoch, Offset},
    limits::{BATCH_BYTES_MAX, SEGMENT_CHUNK_BYTES},
};
use kauri_protocol::{
    crc,
    records::{self, HEADER_BYTES},
};

use crate::segment::{
    format::{BatchHeader, ChunkEntry, IndexEntry, chunk_size, chunks_in},
    store::Segment,
};

/// The length of the batch prefix that the batch's CRC does not cover.
const UNCOVERED_BYTES: u64 = 21;

/// A walk over the batches of a segment, chunk by chunk.
#[derive(Debug)]
pub(crate) struct Rebuild {
    pub(crate) segment: usize,
    /// The next chunk to scan.
    pub(crate) chunk: usize,
    /// `first..end` are the chunks with lost checksums.
    first: usize,
    end: usize,
    next: Offset,
    /// Where the next batch begins.
    file_pos: u64,
    epoch: LeaderEpoch,
    /// Buffers a header that spans two chunks.
    header: Vec<u8>,
    batch: Option<Open>,
    rebuilt: Vec<(usize, ChunkEntry)>,
}

/// A partly scanned batch.
#[derive(Debug)]
struct Open {
    end: u64,
    crc: u32,
    expected: u32,
}

#[derive(Debug)]
pub(crate) enum Step {
    More,
    /// The rebuilt entries, by chunk number.
    Done(Vec<(usize, ChunkEntry)>),
    /// A batch failed verification.
    Unproven,
    /// The last batch is only partly on disk.
    Incomplete,
}

impl Rebuild {
    /// Starts at the segment's first lost checksum, if there is one.
    pub(crate) fn new(number: usize, segment: &Segment) -> Option<Self> {
        let first = segment.marks.first_unknown()?;
        let end = (first..)
            .find(|chunk| segment.marks.knows_checksum(*chunk))
            .expect("only finitely many checksums are lost");
        // The batch boundaries in the lost chunk can only be found from an earlier indexed batch.
        let known =
            segment.index.before_chunk(first).filter(|index_entry| index_entry.file_pos >= segment.discarded.file_pos);
        let (file_pos, next) = known
            .map_or((segment.discarded.file_pos.into(), segment.first_offset()), |index_entry| {
                (u64::from(index_entry.file_pos), segment.base.plus(index_entry.offset_delta))
            });
        Some(Self {
            segment: number,
            chunk: chunks_in(file_pos),
            first,
            end,
            next,
            file_pos,
            epoch: LeaderEpoch(i32::MIN),
            header: Vec::new(),
            batch: None,
            rebuilt: Vec::new(),
        })
    }

    pub(crate) fn lost(&self) -> Range<usize> {
        self.first..self.end
    }

    /// Scans the next chunk. The caller has verified it if its checksum is known.
    pub(crate) fn take(&mut self, segment: &Segment, bytes: &Bytes) -> Step {
        let start = self.chunk as u64 * chunk_size();
        let mut index_entry: Option<IndexEntry> = None;
        let mut at = start.max(if self.batch.is_some() || !self.header.is_empty() { start } else { self.file_pos });
        let end = start + bytes.len() as u64;
        while at < end {
            let rest = &bytes[usize::try_from(at - start).expect("the position is within the chunk")..];
            match &mut self.batch {
                None => {
                    let missing = HEADER_BYTES - self.header.len();
                    let taken = missing.min(rest.len());
                    if self.header.is_empty() {
                        self.file_pos = at;
                    }
                    self.header.extend_from_slice(&rest[..taken]);
                    at += taken as u64;
                    if self.header.len() < HEADER_BYTES {
                        break;
                    }
                    let Some((header, open)) = self.open() else { return Step::Unproven };
                    if self.file_pos >= start {
                        index_batch(&mut index_entry, segment.base, self.file_pos, &header);
                    } else if let Some((_, before)) = self.rebuilt.last_mut() {
                        // The batch started in the previous chunk.
                        index_batch(&mut before.index_entry, segment.base, self.file_pos, &header);
                    }
                    (self.next, self.epoch) = (header.next_offset, header.leader_epoch);
                    self.batch = Some(open);
                    self.header.clear();
                }
                Some(open) => {
                    let taken = usize::try_from((open.end - at).min(rest.len() as u64))
                        .expect("the position is within the chunk");
                    open.crc = crc::append(open.crc, &rest[..taken]);
                    at += taken as u64;
                }
            }
            if let Some(open) = self.batch.take_if(|open| open.end == at) {
                if open.crc != open.expected {
                    return Step::Unproven;
                }
                self.file_pos = at;
            }
        }
        let fields = ChunkEntry {
            bytes: u32::try_from(bytes.len()).expect("a chunk is below 4 GiB"),
            crc: segment.discarded.checksum(self.chunk, bytes),
            index_entry,
        };
        self.rebuilt.push((self.chunk, fields));
        self.chunk += 1;
        self.try_finish(segment, end)
    }

    /// Finishes if the scan has reached an indexed batch or the end of the segment.
    fn try_finish(&mut self, segment: &Segment, at: u64) -> Step {
        // The next indexed batch may start in this chunk or a later one.
        let known = segment.index.entry_from(self.end);
        if let Some(known) = known.filter(|known| u64::from(known.file_pos) < at) {
            let (_, last) = self.rebuilt.last().expect("at least one checksum entry was rebuilt");
            let matches_index = last
                .index_entry
                .is_some_and(|found| (found.file_pos, found.offset_delta) == (known.file_pos, known.offset_delta));
            return if matches_index { self.finish() } else { Step::Unproven };
        }
        if at < segment.disk_bytes {
            return Step::More;
        }
        // The file of the active segment may end within a batch.
        let is_between = self.batch.is_none() && self.header.is_empty();
        if !is_between && (!segment.rolled || at < segment.bytes) {
            return Step::Incomplete;
        }
        let is_whole = is_between && (!segment.rolled || self.next == segment.next_offset);
        if is_whole { self.finish() } else { Step::Unproven }
    }

    fn finish(&mut self) -> Step {
        let mut rebuilt = std::mem::take(&mut self.rebuilt);
        rebuilt.retain(|(chunk, _)| *chunk < self.end);
        Step::Done(rebuilt)
    }

    /// Validates the buffered header.
    fn open(&self) -> Option<(BatchHeader, Open)> {
        let parsed = records::BatchHeader::parse(&self.header).ok()?;
        let header = BatchHeader::of(&parsed).ok()?;
        let is_next = header.base_offset == self.next && header.leader_epoch >= self.epoch;
        if !is_next || header.bytes < HEADER_BYTES || header.bytes > BATCH_BYTES_MAX {
            return None;
        }
        let covered = &self.header[UNCOVERED_BYTES as usize..];
        let open = Open { end: self.file_pos + header.bytes as u64, crc: crc::of(covered), expected: parsed.checksum };
        Some((header, open))
    }
}

fn index_batch(index_entry: &mut Option<IndexEntry>, base: Offset, file_pos: u64, header: &BatchHeader) {
    match index_entry {
        Some(index_entry) => {
            index_entry.max_timestamp = index_entry.max_timestamp.max(header.max_timestamp);
            index_entry.has_control |= header.is_control;
        }
        None => {
            *index_entry = Some(IndexEntry {
                offset_delta: u32::try_from(header.base_offset.0 - base.0).unwrap_or(u32::MAX),
                file_pos: u32::try_from(file_pos).expect("a segment is smaller than 4 GiB"),
                max_timestamp: header.max_timestamp,
                has_control: header.is_control,
            });
        }
    }
}

const _: () = assert!(HEADER_BYTES < SEGMENT_CHUNK_BYTES);
