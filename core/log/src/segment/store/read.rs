//! Plans disk reads of batches and extracts the batches from their results.
//!
//! Invariant: a read covers whole chunks of one file, so every byte is verified before use. Its size is bounded by
//! [`FETCH_BYTES_MAX`] or by one batch. A plan is self-contained, so the log may change during the read.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, Offset},
    io::{DiskAction, DiskResult, FileName},
    limits::{FETCH_BYTES_MAX, segment_chunk_bytes},
};
use kauri_protocol::records::HEADER_BYTES;

use super::{
    file::Segment,
    operations::read_bytes,
    selection::{Batches, ReadLimits, Selection},
};
use crate::segment::format::{
    BatchHeader, Damage, DamageKind, Discarded, ReadError, Salvaged, checksums, chunk_size, chunks_in,
};

/// A disk read for the caller to execute. It pins its file, so it must be returned to its log, even if cancelled.
#[derive(Debug)]
#[must_use]
pub struct ReadPlan {
    pub(crate) file: FileName,
    group: GroupId,
    pub(crate) base: Offset,
    offset: u64,
    length: usize,
    content: Content,
    pub(crate) from: Offset,
    pub(crate) goal: Goal,
}

#[derive(Debug)]
enum Content {
    Batches {
        checksums: Vec<u32>,
        discarded: Discarded,
        /// The file position of a batch at or before the wanted one.
        scan_from: u64,
    },
    /// The segment's checksum file, which must be loaded before its batches are read.
    ChecksumFile,
}

/// The target of a search.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    /// The batches from the start offset on.
    Batches(ReadLimits),
    /// The first batch below `upper` with at least this timestamp.
    Timestamp { timestamp: i64, upper: Offset },
}

/// The result of scanning a completed read.
pub(crate) enum Scan {
    Found(Batches),
    /// The contents of a checksum file.
    Checksums(Salvaged),
    /// No match. The search continues at offset `next`.
    NoMatch {
        next: Offset,
    },
    /// The batch with offset `next` is cut off. Read `needed` bytes at file position `file_pos`.
    Short {
        file_pos: u64,
        needed: usize,
        next: Offset,
    },
}

impl ReadPlan {
    /// Plans a read of at least `needed` bytes from the batch at `file_pos`. `None` if they are damaged.
    pub(crate) fn new(segment: &Segment, file_pos: u64, needed: usize, from: Offset, goal: Goal) -> Option<Self> {
        if segment.discarded.file_pos > 0 && from < segment.first_offset() {
            return None;
        }
        let file_pos = file_pos.max(segment.discarded.file_pos.into());
        let wanted = match goal {
            Goal::Batches(allowance) => allowance.max_bytes.min(FETCH_BYTES_MAX).max(needed),
            Goal::Timestamp { .. } => needed,
        };
        let offset = file_pos / chunk_size() * chunk_size();
        let end = (file_pos + wanted.max(1) as u64).next_multiple_of(chunk_size()).min(segment.disk_bytes);
        let intact = segment.intact_until(offset);
        if intact < file_pos + needed.max(1) as u64 {
            return None;
        }
        let end = end.min(intact);
        Some(Self {
            file: segment.log_file(),
            group: segment.group,
            base: segment.base,
            offset,
            length: usize::try_from(end - offset).expect("a read fits into memory"),
            content: Content::Batches {
                checksums: segment.checksums(offset, end),
                discarded: segment.discarded,
                scan_from: file_pos,
            },
            from,
            goal,
        })
    }

    /// A read of whole chunks of a compacted file; the batch at `file_pos` is where to begin looking.
    pub(crate) fn of_compacted(
        file: FileName,
        group: GroupId,
        span: Range<u64>,
        checksums: Vec<u32>,
        file_pos: u64,
        from: Offset,
        goal: Goal,
    ) -> Self {
        let length = usize::try_from(span.end - span.start).expect("a read fits into memory");
        let content = Content::Batches { checksums, discarded: Discarded::default(), scan_from: file_pos };
        Self { file, group, base: from, offset: span.start, length, content, from, goal }
    }

    /// Loads a segment's checksum file, after which the search continues.
    pub(super) fn of_checksum_file(segment: &Segment, from: Offset, goal: Goal) -> Self {
        Self {
            file: segment.checksum_file(),
            group: segment.group,
            base: segment.base,
            offset: 0,
            length: usize::try_from(segment.checksum_file_bytes()).expect("a checksum file fits into memory"),
            content: Content::ChecksumFile,
            from,
            goal,
        }
    }

    /// Loads a segment's checksum file without searching.
    pub(crate) fn to_load(segment: &Segment) -> Self {
        Self::of_checksum_file(segment, segment.base, Goal::Batches(ReadLimits::one_batch(segment.base)))
    }

    pub fn action(&self) -> DiskAction {
        DiskAction::Read { file: self.file, offset: self.offset, length: self.length }
    }

    /// The size of the read. The returned batches keep all of it alive.
    pub fn bytes(&self) -> usize {
        self.length
    }

    pub(crate) fn chunks(&self) -> Range<usize> {
        chunks_in(self.offset)..chunks_in(self.offset + self.length as u64 + chunk_size() - 1)
    }

    pub(super) fn is_of_checksum_file(&self) -> bool {
        matches!(self.content, Content::ChecksumFile)
    }

    pub(crate) fn scan(&self, result: DiskResult) -> Result<Scan, ReadError> {
        if self.is_of_checksum_file() {
            // An unreadable or missing file counts as damaged.
            let bytes = result.map(read_bytes).unwrap_or_default();
            let salvaged = checksums::salvage(self.group, self.base, &bytes);
            return Ok(Scan::Checksums(salvaged.map_err(|kind| Damage::whole(self.file, kind))?));
        }
        let bytes = match result.map(read_bytes) {
            Ok(bytes) => bytes,
            Err(error) => return Err(ReadError::Disk { file: self.file, error }),
        };
        if bytes.len() != self.length {
            let missing = (self.length - bytes.len()) as u64;
            return Err(Damage { bytes: missing, ..self.damage(bytes.len(), DamageKind::ReadShort) }.into());
        }
        let (checksums, discarded, scan_from) = match &self.content {
            Content::Batches { checksums, discarded, scan_from } => (checksums, discarded, scan_from),
            Content::ChecksumFile => unreachable!("a checksum file is not scanned for batches"),
        };
        self.verify(&bytes, checksums, *discarded)?;
        let first = usize::try_from(scan_from - self.offset).expect("the position is in the first chunk");
        let scan = match self.goal {
            Goal::Batches(allowance) => self.scan_batches(&bytes, first, allowance),
            Goal::Timestamp { timestamp, upper } => self.scan_timestamps(&bytes, first, timestamp, upper),
        };
        Ok(scan?)
    }

    fn verify(&self, bytes: &[u8], checksums: &[u32], discarded: Discarded) -> Result<(), Damage> {
        let chunks = bytes.chunks(segment_chunk_bytes());
        assert_eq!(chunks.len(), checksums.len(), "a plan has a checksum for each chunk");
        let mut intact = chunks
            .zip(checksums)
            .zip(self.chunks())
            .map(|((bytes, &crc), chunk)| discarded.verifies(chunk, bytes, crc));
        let Some(first) = intact.position(|intact| !intact) else { return Ok(()) };
        let more = intact.take_while(|intact| !intact).count();
        let first = chunks_in(self.offset) + first;
        Err(Damage::chunks(self.file, first..first + 1 + more, DamageKind::ChunkChecksum))
    }

    fn scan_batches(&self, bytes: &Bytes, mut at: usize, allowance: ReadLimits) -> Result<Scan, Damage> {
        let mut selection = Selection::new(allowance);
        // The start of the batches that are wanted and not taken yet, and the offset after the leading fillers.
        let (mut run, mut from) = (None, self.from);
        loop {
            let is_begun = run.is_some() || selection.taken() > 0;
            let header = match self.header(bytes, at)? {
                Some(header) => header,
                None if is_begun => break,
                // The batch after the fillers may be in the next segment.
                None if from > self.from => return Ok(Scan::NoMatch { next: from }),
                None => return Ok(self.short(at, HEADER_BYTES, self.from)),
            };
            if header.next_offset <= self.from {
                at += header.bytes;
                continue;
            }
            if selection.skips(&header) {
                run.take().into_iter().for_each(|start| selection.take(bytes.slice(start..at)));
                (at, from) = (at + header.bytes, header.next_offset);
                continue;
            }
            let whole = header.bytes <= bytes.len() - at;
            if !whole && is_begun {
                break;
            }
            if !selection.wants(&header) {
                break;
            }
            if !whole {
                return Ok(self.short(at, header.bytes, from));
            }
            run.get_or_insert(at);
            at += header.bytes;
        }
        run.into_iter().for_each(|start| selection.take(bytes.slice(start..at)));
        if selection.taken() > 0 {
            selection.hold(bytes.len());
        }
        Ok(Scan::Found(selection.finish()))
    }

    fn scan_timestamps(&self, bytes: &Bytes, mut at: usize, timestamp: i64, upper: Offset) -> Result<Scan, Damage> {
        let mut next = self.from;
        while at < bytes.len() {
            let Some(header) = self.header(bytes, at)? else { return Ok(self.short(at, HEADER_BYTES, next)) };
            if header.next_offset > upper {
                return Ok(Scan::NoMatch { next: upper });
            }
            if header.next_offset > self.from && header.max_timestamp >= timestamp {
                if header.bytes > bytes.len() - at {
                    return Ok(self.short(at, header.bytes, next));
                }
                let mut selection = Selection::new(ReadLimits::one_batch(upper));
                assert!(selection.wants(&header), "a read always selects its first batch below the upper bound");
                selection.take(bytes.slice(at..at + header.bytes));
                selection.hold(bytes.len());
                return Ok(Scan::Found(selection.finish()));
            }
            next = next.max(header.next_offset);
            at += header.bytes;
        }
        Ok(Scan::NoMatch { next })
    }

    /// The header at `at`; `None` if the bytes end before it does.
    fn header(&self, bytes: &[u8], at: usize) -> Result<Option<BatchHeader>, Damage> {
        let rest = bytes.get(at..).unwrap_or_default();
        BatchHeader::read(rest).map_err(|_| self.damage(at, DamageKind::NoBatch))
    }

    fn short(&self, at: usize, needed: usize, next: Offset) -> Scan {
        Scan::Short { file_pos: self.offset + at as u64, needed, next }
    }

    fn damage(&self, at: usize, kind: DamageKind) -> Damage {
        Damage { file: self.file, offset: self.offset + at as u64, bytes: HEADER_BYTES as u64, kind }
    }

    /// The error for a missing batch at a file position.
    pub(crate) fn no_batch(&self, file_pos: u64) -> Damage {
        Damage { file: self.file, offset: file_pos, bytes: HEADER_BYTES as u64, kind: DamageKind::NoBatch }
    }
}

/// A fetch from one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    pub from: Offset,
    /// High watermark or last stable offset: no batch that ends after it is returned.
    pub upper: Offset,
    pub max_bytes: usize,
    /// The first batch is returned even if it is larger than `max_bytes`.
    pub at_least_one: bool,
}

#[derive(Debug)]
#[must_use]
pub enum ReadResult {
    /// The first batch holds the requested offset, or follows the gap that holds it.
    Ready(Batches),
    /// Carry out the plan, then call `PartitionLog::complete_read`.
    NeedsDisk(ReadPlan),
    /// There is nothing (yet) below the upper bound.
    Empty,
    /// Below the log start offset, or above the next offset.
    OutOfRange,
    /// The batches are damaged on disk. Retry after the repair.
    Damaged,
}
