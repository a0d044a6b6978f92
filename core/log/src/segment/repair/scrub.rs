//! Scrubbing: reads a log's files in the background, to find damage before a client does.
//!
//! Reads each segment's checksum file, then its chunks, a few at a time. Invariant: scrubbing an intact segment does
//! not load its index. An intact closed segment gets a digest, which replicas compare.

use kauri_base::{
    ids::{GroupId, Offset},
    io::{DiskAction, DiskResult, FileName},
    limits::SEGMENT_REPAIR_CHUNKS_MAX,
};
use kauri_protocol::crc;

use super::{chunks::ChunkPlan, writes::RepairWriter};
use crate::segment::{
    compacted::{Compacted, CompactedPlan},
    format::{ContentCrc, Damage, DamageKind, ReadError, checksums, chunk_size, chunks_in},
    store::{Segments, read_bytes},
};

/// The progress of one partition's scrub.
#[derive(Debug, Default)]
pub struct ScrubCursor {
    /// The base offset of the current segment.
    base: Option<Offset>,
    /// The current segment's checksums, once they are read.
    checksums: Option<Vec<u32>>,
    chunk: usize,
    /// The next chunk of the compacted file, which is scrubbed first.
    compacted_chunk: usize,
    /// The unfinished chunk was read.
    has_rest: bool,
    crc: ContentCrc,
    is_whole: bool,
}

/// Where scrubbing resumes after a restart. Every value is valid, and the default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubPosition {
    pub group: GroupId,
    /// The base offset of a segment, or the negated number of a chunk of the compacted file.
    pub progress: i64,
}

#[derive(Debug)]
#[must_use]
pub enum ScrubPlan {
    ChecksumFile { file: FileName, group: GroupId, base: Offset, entries: usize },
    Chunks(ChunkPlan),
    Compacted(CompactedPlan),
}

/// The checksum of an intact, closed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentDigest {
    /// The segment's start in the partition.
    pub position: u64,
    pub bytes: u64,
    /// CRC-32C of the whole segment.
    pub crc: u32,
}

#[derive(Debug, Default)]
pub struct Scrubbed {
    pub damage: Option<ReadError>,
    pub digest: Option<SegmentDigest>,
}

impl ScrubCursor {
    /// Resumes at a saved position.
    pub fn at(ScrubPosition { progress, .. }: ScrubPosition) -> Self {
        let compacted_chunk = usize::try_from(progress.saturating_neg()).unwrap_or(0);
        Self { base: (progress > 0).then_some(Offset(progress)), compacted_chunk, ..Self::default() }
    }

    pub fn position(&self, group: GroupId) -> ScrubPosition {
        ScrubPosition { group, progress: self.base.map_or(-(self.compacted_chunk as i64), |base| base.0) }
    }

    /// Whether the scrub has finished all segments with records before this offset.
    pub fn has_passed(&self, offset: Offset) -> bool {
        self.base.is_some_and(|base| base >= offset)
    }

    pub(crate) fn next_read(&mut self, segments: &mut Segments, compacted: &mut Compacted) -> Option<ScrubPlan> {
        if self.base.is_none()
            && let Some((plan, next)) = compacted.plan_scrub(self.compacted_chunk)
        {
            self.compacted_chunk = next;
            return Some(ScrubPlan::Compacted(plan));
        }
        self.scrub_segments(segments)
    }

    fn scrub_segments(&mut self, segments: &mut Segments) -> Option<ScrubPlan> {
        loop {
            let number = match self.base {
                None => 0,
                Some(base) => segments.partition_point(|segment| segment.base < base),
            };
            let segment = segments.get(number).filter(|segment| segment.created)?;
            let finished = segment.finished_chunks();
            if self.base == Some(segment.base)
                && let Some(known) = &self.checksums
            {
                self.chunk = self.chunk.max(segment.discarded.first_chunk());
                self.is_whole &= segment.discarded.file_pos == 0;
                let end = finished.min(known.len()).min(self.chunk + SEGMENT_REPAIR_CHUNKS_MAX);
                if self.chunk >= end {
                    let chunks = segment.disk_chunks();
                    let grows = segment.proven_closing.is_none() && !segment.disk_bytes.is_multiple_of(chunk_size());
                    if !self.has_rest && grows && segment.marks.is_empty() {
                        // Use the current checksum: the chunk may have grown since the checksum file was read.
                        self.has_rest = true;
                        return Some(ScrubPlan::Chunks(ChunkPlan::new(segments, number, chunks - 1..chunks)));
                    }
                    *self = Self { base: Some(Offset(segment.base.0 + 1)), ..Self::default() };
                    continue;
                }
                let chunks = self.chunk..end;
                let plan = ChunkPlan::with(segment, chunks.clone(), &known[chunks]);
                segments.pin(number);
                return Some(ScrubPlan::Chunks(plan));
            }
            let (file, group, base) = (segment.checksum_file(), segment.group, segment.base);
            *self = Self { base: Some(base), is_whole: true, ..Self::default() };
            if segment.is_loaded && !segment.marks.is_empty() {
                // Skip a segment under repair, which rereads it anyway.
                *self = Self { base: Some(Offset(base.0 + 1)), ..Self::default() };
                continue;
            }
            let entries = if segment.is_loaded { segment.recorded_entries() } else { chunks_in(segment.bytes) + 1 };
            segments.pin(number);
            return Some(ScrubPlan::ChecksumFile { file, group, base, entries });
        }
    }

    pub(crate) fn complete(
        &mut self,
        segments: &mut Segments,
        repairs: &RepairWriter,
        compacted: &mut Compacted,
        plan: ScrubPlan,
        result: DiskResult,
    ) -> Scrubbed {
        match plan {
            ScrubPlan::ChecksumFile { file, group, base, entries } => {
                segments.unpin(file);
                self.scrub_checksum_file(segments, (file, group, base), entries, result)
            }
            ScrubPlan::Chunks(plan) => self.scrub_chunks(segments, repairs, plan, result),
            ScrubPlan::Compacted(plan) => Scrubbed { damage: compacted.complete_scrub(&plan, result), digest: None },
        }
    }

    fn scrub_checksum_file(
        &mut self,
        segments: &mut Segments,
        (file, group, base): (FileName, GroupId, Offset),
        entries: usize,
        result: DiskResult,
    ) -> Scrubbed {
        let (bytes, error) = match result.map(read_bytes) {
            Ok(bytes) => (bytes, None),
            Err(error) => (bytes::Bytes::new(), Some(ReadError::Disk { file, error })),
        };
        let found = match checksums::salvage(group, base, &bytes) {
            Ok(found) => found,
            Err(kind) => {
                *self = Self { base: Some(Offset(base.0 + 1)), ..Self::default() };
                return Scrubbed { damage: Some(Damage::whole(file, kind).into()), digest: None };
            }
        };
        let number = segments.segment_of(base);
        let segment = &mut segments[number];
        assert_eq!(segment.base, base, "a segment is not removed during a read");
        let lost = if segment.is_loaded {
            segment.compare_checksum_file(&found, entries)
        } else {
            let rest = u32::try_from(segment.bytes % chunk_size()).expect("a chunk is below 4 GiB");
            let (proof, lost) = found.fill(chunks_in(segment.bytes) + 1, Some(rest));
            if lost.is_empty() && found.has_header && found.discarded.file_pos == 0 {
                self.checksums = Some(proof.chunks.iter().chain(&proof.closing).map(|entry| entry.crc).collect());
                None
            } else {
                segment.load_checksums(&found);
                lost.first().copied().or((!found.has_header).then_some(0))
            }
        };
        if segment.is_loaded && segment.marks.first_unknown().is_none() {
            let all = 0..segment.finished_chunks();
            self.checksums = Some(all.filter_map(|chunk| segment.checksum_of(chunk)).collect());
        } else if self.checksums.is_none() {
            *self = Self { base: Some(Offset(base.0 + 1)), ..Self::default() };
        }
        let damage = lost.map(|entry| Damage::entry(file, entry, DamageKind::ChecksumEntry).into());
        Scrubbed { damage: error.or(damage), digest: None }
    }

    fn scrub_chunks(
        &mut self,
        segments: &mut Segments,
        repairs: &RepairWriter,
        plan: ChunkPlan,
        result: DiskResult,
    ) -> Scrubbed {
        let read = plan.complete(segments, repairs, result);
        let segment = &mut segments.iter_mut().find(|segment| segment.base == read.base);
        let segment = segment.as_mut().expect("a segment is not removed during a read");
        let known = self.checksums.as_ref().expect("chunks are read when their checksums are known");
        if self.has_rest {
            return Scrubbed { damage: read.damage, digest: None };
        }
        for chunk in read.chunks.clone() {
            if (chunk as u64 + 1) * chunk_size() <= segment.disk_bytes {
                self.crc.append_chunk(known[chunk]);
            }
        }
        self.chunk = read.chunks.end;
        self.is_whole &= read.damage.is_none();
        let is_closed = segment.proven_closing.is_some() && self.chunk == segment.disk_chunks();
        if !is_closed || !self.is_whole {
            return Scrubbed { damage: read.damage, digest: None };
        }
        let rest = usize::try_from(segment.disk_bytes % chunk_size()).expect("a chunk is below 4 GiB");
        let last = if rest > 0 { known[self.chunk - 1] } else { 0 };
        let crc = crc::combine(self.crc.value(), last, rest);
        segment.digest = Some(crc);
        let digest = SegmentDigest { position: segment.start.0, bytes: segment.disk_bytes, crc };
        Scrubbed { damage: None, digest: Some(digest) }
    }
}

impl ScrubPlan {
    pub fn action(&self) -> DiskAction {
        match self {
            Self::ChecksumFile { file, .. } => DiskAction::Read { file: *file, offset: 0, length: self.bytes() },
            Self::Chunks(plan) => plan.action(),
            Self::Compacted(plan) => plan.action(),
        }
    }

    pub fn bytes(&self) -> usize {
        match self {
            Self::ChecksumFile { entries, .. } => {
                usize::try_from(checksums::entry_offset(*entries)).expect("a checksum file fits into memory")
            }
            Self::Chunks(plan) => plan.bytes(),
            Self::Compacted(plan) => plan.bytes(),
        }
    }
}
