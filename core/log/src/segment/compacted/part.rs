//! The in-memory index and damage marks of a finished compacted file.
//!
//! Invariant: batches are in offset order, with gaps. Readers never get a chunk that is marked as damaged.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, Offset},
    io::FileName,
    limits::FETCH_BYTES_MAX,
};
use kauri_protocol::crc;

use super::format::{Chunk, FirstBatch, Trailer, decode_head, decode_index, encode};
use crate::segment::{
    format::{chunk_size, chunks_in},
    store::{Goal, ReadPlan},
};

#[derive(Debug)]
pub(super) struct CompactedFile {
    pub(super) file: FileName,
    group: GroupId,
    pub(super) head: Trailer,
    /// One per chunk.
    crcs: Vec<u32>,
    /// The chunks in which a batch begins, by their numbers.
    first_batches: Vec<(usize, FirstBatch)>,
    damaged: BTreeSet<usize>,
}

/// A summary, for retention, of the batches that begin in one chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkSummary {
    /// An exclusive upper bound of the batches' offsets.
    pub(crate) next_offset: Offset,
    pub(crate) bytes: u64,
    pub(crate) max_timestamp: i64,
}

impl CompactedFile {
    pub(super) fn new(file: FileName, group: GroupId, head: Trailer, chunks: &[Chunk]) -> Self {
        let first_batches =
            chunks.iter().enumerate().filter_map(|(number, chunk)| Some((number, chunk.first?))).collect();
        let crcs = chunks.iter().map(|chunk| chunk.crc).collect();
        Self { file, group, head, crcs, first_batches, damaged: BTreeSet::new() }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.head.data_bytes + super::format::tail_bytes(self.head.data_bytes)
    }

    /// The last index entry at or before `from`, or else the first entry.
    fn first_of(&self, from: Offset) -> usize {
        self.first_batches.partition_point(|(_, first)| first.offset <= from).saturating_sub(1)
    }

    /// The file position at which a scan for `from` starts.
    pub(super) fn position_of(&self, from: Offset) -> u64 {
        file_pos(self.first_batches[self.first_of(from)])
    }

    /// The file position at which a scan for `timestamp` starts. Searches from offset `from` and chunk `chunk` on.
    pub(super) fn find_timestamp(&self, from: Offset, chunk: usize, timestamp: i64) -> Option<u64> {
        let later = self.first_batches.get(self.first_of(from)..)?;
        later.iter().find(|(number, first)| *number >= chunk && first.max_timestamp >= timestamp).copied().map(file_pos)
    }

    /// The largest timestamp in or after the chunk that holds `from`, and an offset from which a scan will find it.
    pub(super) fn max_timestamp(&self, from: Offset) -> Option<(i64, Offset)> {
        let later = self.first_batches.iter().skip(self.first_of(from));
        let latest = later.map(|(_, first)| (first.max_timestamp, first.offset));
        latest.reduce(|best, next| if next.0 > best.0 { next } else { best })
    }

    pub(super) fn chunk_summaries(&self) -> impl Iterator<Item = ChunkSummary> + '_ {
        let next = self.first_batches.iter().skip(1).map(|next| (next.1.offset, file_pos(*next)));
        let next = next.chain([(self.head.compaction.until, self.head.data_bytes)]);
        self.first_batches.iter().zip(next).map(|(first, (next_offset, end))| ChunkSummary {
            next_offset,
            bytes: end - file_pos(*first),
            max_timestamp: first.1.max_timestamp,
        })
    }

    /// Plans a read of at least `needed` bytes from the batch at `file_pos`. `None` if they are damaged.
    pub(super) fn plan(&self, file_pos: u64, needed: usize, from: Offset, goal: Goal) -> Option<ReadPlan> {
        let wanted = match goal {
            Goal::Batches(allowance) => allowance.max_bytes.min(FETCH_BYTES_MAX).max(needed),
            Goal::Timestamp { .. } => needed,
        };
        let begin = file_pos / chunk_size() * chunk_size();
        let needed_end = (file_pos + needed.max(1) as u64).min(self.head.data_bytes);
        let end = (file_pos + wanted.max(1) as u64).next_multiple_of(chunk_size()).min(self.head.data_bytes);
        let first = chunks_in(begin);
        let intact_end = self.damaged.range(first..).next().map_or(u64::MAX, |chunk| *chunk as u64 * chunk_size());
        if intact_end < needed_end {
            return None;
        }
        let end = end.min(intact_end);
        let checksums = self.crcs[first..chunks_in(end.next_multiple_of(chunk_size()))].to_vec();
        Some(ReadPlan::of_compacted(self.file, self.group, begin..end, checksums, file_pos, from, goal))
    }

    /// Marks chunks as damaged.
    pub(super) fn damage(&mut self, chunks: Range<usize>) {
        self.damaged.extend(chunks);
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    pub(super) fn damaged_chunks(&self) -> usize {
        self.damaged.len()
    }

    pub(super) fn forget_damage(&mut self) {
        self.damaged.clear();
    }

    /// The next chunks to scrub and their byte range, or `None` at the end. Index and trailer count as one more chunk,
    /// because the next startup needs them.
    pub(super) fn chunks_from(&self, chunk: usize, most: usize) -> Option<(Range<usize>, Range<u64>)> {
        let tail = self.crcs.len();
        let chunks = chunk..if chunk < tail { tail.min(chunk + most) } else { tail + 1 };
        (chunk <= tail).then(|| (chunks.clone(), self.span(chunk).start..self.span(chunks.end - 1).end))
    }

    /// The byte range of a chunk.
    pub(super) fn span(&self, chunk: usize) -> Range<u64> {
        if chunk == self.crcs.len() {
            return self.head.data_bytes..self.file_bytes();
        }
        chunk as u64 * chunk_size()..((chunk as u64 + 1) * chunk_size()).min(self.head.data_bytes)
    }

    /// Verifies a read at `at` for another replica. `None` if batches are damaged. Index and trailer are re-encoded
    /// from memory, so damage there is not copied.
    pub(super) fn for_copy(&mut self, at: u64, read: Bytes) -> Option<Bytes> {
        let batches = usize::try_from(self.head.data_bytes.saturating_sub(at)).unwrap_or(usize::MAX).min(read.len());
        if self.verify(at..at + batches as u64, &read).is_some() {
            return None;
        }
        if batches == read.len() {
            return Some(read);
        }
        let mut chunks: Vec<Chunk> = self.crcs.iter().map(|crc| Chunk { crc: *crc, first: None }).collect();
        self.first_batches.iter().for_each(|(number, first)| chunks[*number].first = Some(*first));
        let tail = encode(self.group, self.head, &chunks);
        let skipped = usize::try_from(at.saturating_sub(self.head.data_bytes)).expect("the index fits into memory");
        Some([&read[..batches], &tail[skipped..][..read.len() - batches]].concat().into())
    }

    /// Verifies the whole chunks within `requested` and marks damaged ones. Returns the first of those.
    pub(super) fn verify(&mut self, requested: Range<u64>, bytes: &[u8]) -> Option<usize> {
        let tail = self.crcs.len();
        let is_damaged = |chunk: &usize| {
            let span = self.span(*chunk);
            if span.start < requested.start || span.end > requested.end {
                return false;
            }
            let at =
                |file_pos: u64| usize::try_from(file_pos - requested.start).expect("the position is within the read");
            let Some(bytes) = bytes.get(at(span.start)..at(span.end)) else { return true };
            match self.crcs.get(*chunk) {
                Some(crc) => crc::of(bytes) != *crc,
                None => {
                    decode_head(self.group, bytes, self.file_bytes()) != Some(self.head)
                        || decode_index(self.head, bytes).is_none()
                }
            }
        };
        let touched = chunks_in(requested.start)..tail.min(chunks_in(requested.end) + 1);
        let damaged: Vec<usize> = touched.chain([tail]).filter(is_damaged).collect();
        self.damaged.extend(&damaged);
        damaged.first().copied()
    }
}

fn file_pos((number, first): (usize, FirstBatch)) -> u64 {
    number as u64 * chunk_size() + u64::from(first.file_pos)
}
