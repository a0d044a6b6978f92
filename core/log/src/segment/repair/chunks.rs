//! Reads of whole chunks, for repair, scrubbing and other replicas.
//!
//! Invariant: a chunk is marked as damaged when it is unreadable or fails its checksum, and unmarked when it verifies.
//! Replicas address bytes by partition position, which is independent of segment boundaries.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{DiskAction, DiskError, DiskOutput, DiskResult, FileName, SegmentFile},
    limits::{SEGMENT_SALVAGE_BYTES, segment_chunk_bytes},
};

use super::writes::RepairWriter;
use crate::segment::{
    format::{Damage, DamageKind, Position, ReadError, chunk_size, chunks_in},
    store::{ReadPlan, Segment, Segments, Tail, read_bytes},
};

/// A read of whole chunks of one segment. Like a [`ReadPlan`], it must be returned to its log.
#[derive(Debug)]
#[must_use]
pub struct ChunkPlan {
    file: FileName,
    base: Offset,
    chunks: Range<usize>,
    length: usize,
    /// `None` for a lost checksum.
    checksums: Vec<Option<u32>>,
    /// Set when reading page by page.
    salvage: Option<Salvage>,
}

/// The progress of a page-by-page read.
#[derive(Debug, Default)]
struct Salvage {
    /// The bytes so far, with zeros for unreadable pages.
    bytes: Vec<u8>,
    /// The first error.
    error: Option<DiskError>,
}

/// The result of a [`ChunkPlan`].
#[derive(Debug)]
pub struct ChunkRead {
    pub base: Offset,
    pub chunks: Range<usize>,
    pub bytes: Bytes,
    /// The first damage found. Chunks with a lost checksum are not verified.
    pub damage: Option<ReadError>,
}

/// A read for another replica.
#[derive(Debug)]
#[must_use]
pub enum ServePlan {
    /// Loads the checksum file first.
    LoadChecksums {
        plan: ReadPlan,
        position: u64,
        length: usize,
        mode: ServeMode,
    },
    Chunks {
        plan: ChunkPlan,
        position: u64,
        length: usize,
        mode: ServeMode,
    },
}

/// Whether bytes for another replica must pass their checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServeMode {
    Verified,
    /// Sends all readable bytes. The requester verifies them.
    Unverified,
}

/// Bytes for another replica.
#[derive(Debug)]
pub enum Serving {
    /// At least one byte. Stops at the end of a segment.
    Ready(Vec<Bytes>),
    NeedsDisk(ServePlan),
    /// This replica has no intact copy either.
    Unavailable,
}

impl ChunkPlan {
    /// Pins a segment whose checksums are loaded.
    pub(crate) fn new(segments: &mut Segments, number: usize, chunks: Range<usize>) -> Self {
        segments.pin(number);
        let segment = &segments[number];
        assert!(segment.is_loaded, "a segment's checksums are loaded before its data is read");
        let end = (chunks.end as u64 * chunk_size()).min(segment.disk_bytes);
        let start = chunks.start as u64 * chunk_size();
        assert!(start < end, "a chunk read covers bytes that are on disk");
        Self {
            file: segment.log_file(),
            base: segment.base,
            length: usize::try_from(end - start).expect("a read fits into memory"),
            checksums: chunks.clone().map(|chunk| segment.checksum_of(chunk)).collect(),
            chunks,
            salvage: None,
        }
    }

    /// Uses the caller's checksums, so the segment's own need not be loaded.
    pub(super) fn with(segment: &Segment, chunks: Range<usize>, checksums: &[u32]) -> Self {
        let end = (chunks.end as u64 * chunk_size()).min(segment.disk_bytes);
        Self {
            file: segment.log_file(),
            base: segment.base,
            length: usize::try_from(end - chunks.start as u64 * chunk_size()).expect("a read fits into memory"),
            checksums: checksums.iter().copied().map(Some).collect(),
            chunks,
            salvage: None,
        }
    }

    pub fn action(&self) -> DiskAction {
        let offset = self.chunks.start as u64 * chunk_size();
        match &self.salvage {
            None => DiskAction::Read { file: self.file, offset, length: self.length },
            Some(salvage) => {
                let length = self.piece_bytes(salvage);
                DiskAction::Read { file: self.file, offset: offset + salvage.bytes.len() as u64, length }
            }
        }
    }

    /// The length of the next read of a page.
    fn piece_bytes(&self, salvage: &Salvage) -> usize {
        (self.length - salvage.bytes.len()).min(SEGMENT_SALVAGE_BYTES)
    }

    pub fn bytes(&self) -> usize {
        self.length
    }

    /// Reads page by page, so that an unreadable page costs only its own bytes.
    pub(super) fn in_pieces(self) -> Self {
        Self { salvage: Some(Salvage::default()), ..self }
    }

    pub(crate) fn complete(self, segments: &mut Segments, repairs: &RepairWriter, result: DiskResult) -> ChunkRead {
        segments.unpin(self.file);
        let Self { file, base, chunks, length, checksums, salvage: _ } = self;
        let number = segments.segment_of(base);
        let segment = &mut segments[number];
        assert_eq!(segment.base, base, "a segment is not removed during a read");
        let bytes = match result.map(read_bytes) {
            Ok(bytes) => bytes,
            Err(error) => {
                chunks.clone().for_each(|chunk| segment.marks.damage(chunk));
                let damage = Some(ReadError::Disk { file, error });
                return ChunkRead { base, chunks, bytes: Bytes::new(), damage };
            }
        };
        let mut damage = None;
        for (nth, (chunk, checksum)) in chunks.clone().zip(checksums).enumerate() {
            let whole = nth * segment_chunk_bytes()..((nth + 1) * segment_chunk_bytes()).min(length);
            let found = bytes.get(whole);
            // The repair in flight clears the mark itself.
            if repairs.is_repairing(number, chunk) {
                continue;
            }
            match (found, checksum) {
                (Some(found), Some(checksum)) if segment.discarded.verifies(chunk, found, checksum) => {
                    segment.marks.mark_intact(chunk);
                }
                (Some(_), None) => {}
                (found, _) => {
                    segment.marks.damage(chunk);
                    let kind = if found.is_some() { DamageKind::ChunkChecksum } else { DamageKind::ReadShort };
                    damage.get_or_insert(Damage::chunk(file, chunk, kind).into());
                }
            }
        }
        ChunkRead { base, chunks, bytes, damage }
    }

    #[expect(clippy::result_large_err, reason = "the plan moves once for each read of the disk")]
    pub(crate) fn complete_piece(
        mut self,
        segments: &mut Segments,
        repairs: &RepairWriter,
        result: DiskResult,
    ) -> Result<ChunkRead, Self> {
        let Some(mut salvage) = self.salvage.take() else { return Ok(self.complete(segments, repairs, result)) };
        let start = salvage.bytes.len();
        let end = start + self.piece_bytes(&salvage);
        match result.map(read_bytes) {
            Ok(bytes) => salvage.bytes.extend_from_slice(&bytes),
            Err(error) => {
                salvage.error = salvage.error.or(Some(error));
                let (number, chunk) =
                    (segments.segment_of(self.base), self.chunks.start + start / segment_chunk_bytes());
                if !repairs.is_repairing(number, chunk) {
                    segments[number].marks.damage(chunk);
                }
            }
        }
        salvage.bytes.resize(end, 0);
        if end < self.length {
            self.salvage = Some(salvage);
            return Err(self);
        }
        let bytes = Bytes::from(salvage.bytes);
        let Some(error) = salvage.error else {
            return Ok(self.complete(segments, repairs, Ok(DiskOutput::Read(bytes))));
        };
        segments.unpin(self.file);
        let damage = Some(ReadError::Disk { file: self.file, error });
        Ok(ChunkRead { base: self.base, chunks: self.chunks, bytes, damage })
    }
}

impl ServePlan {
    pub fn action(&self) -> DiskAction {
        match self {
            Self::LoadChecksums { plan, .. } => plan.action(),
            Self::Chunks { plan, .. } => plan.action(),
        }
    }

    pub(crate) fn file(&self) -> FileName {
        match self {
            Self::LoadChecksums { plan, .. } => plan.file,
            Self::Chunks { plan, .. } => plan.file,
        }
    }
}

fn chunks_of(offset: u64, bytes: u64) -> Range<usize> {
    chunks_in(offset)..chunks_in(offset + bytes + chunk_size() - 1)
}

pub(crate) fn serve(
    segments: &mut Segments,
    tail: &mut Tail,
    position: u64,
    length: usize,
    mode: ServeMode,
) -> Serving {
    let at = Position(position);
    let Some(number) = segments.segment_at(position).filter(|_| length > 0) else { return Serving::Unavailable };
    let segment = &segments[number];
    let file_pos = at - segment.start;
    if file_pos >= segment.disk_bytes {
        let end = (at + length as u64).min(segment.end());
        return Serving::Ready(tail.slices(at..end));
    }
    if !segment.is_loaded {
        segments.pin(number);
        let segment = &segments[number];
        let plan = ReadPlan::to_load(segment);
        return Serving::NeedsDisk(ServePlan::LoadChecksums { plan, position, length, mode });
    }
    let first = chunks_in(file_pos);
    let end = (file_pos + length as u64).min(segment.disk_bytes);
    let chunks = first..chunks_in(end + chunk_size() - 1);
    let marked = segment.marks.next_marked(first).filter(|_| mode == ServeMode::Verified);
    let intact = marked.unwrap_or(usize::MAX).min(chunks.end);
    if intact <= first {
        return Serving::Unavailable;
    }
    let mut plan = ChunkPlan::new(segments, number, first..intact);
    plan.salvage = (mode == ServeMode::Unverified).then(Salvage::default);
    Serving::NeedsDisk(ServePlan::Chunks { plan, position, length, mode })
}

/// Marks the chunks of a failed read as damaged.
pub(crate) fn mark_unread(segments: &mut Segments, repairs: &RepairWriter, plan: &ReadPlan, error: &ReadError) {
    let number = segments.segment_of(plan.base);
    let segment = &mut segments[number];
    assert_eq!(segment.base, plan.base, "a segment is not removed during a read");
    let FileName::Segment { kind: SegmentFile::Log, .. } = plan.file else { return };
    let chunks = match error {
        ReadError::Disk { .. } => plan.chunks(),
        ReadError::Damaged(damage) => match damage.kind {
            DamageKind::ChunkChecksum => chunks_of(damage.offset, damage.bytes),
            DamageKind::ReadShort => chunks_in(damage.offset)..plan.chunks().end,
            // These errors do not indicate a damaged chunk.
            DamageKind::ChunkRegenerated
            | DamageKind::SegmentRegenerated
            | DamageKind::SegmentOrder { .. }
            | DamageKind::Short { .. }
            | DamageKind::Missing
            | DamageKind::NoBatch
            | DamageKind::ChecksumHeader
            | DamageKind::ChecksumOwner
            | DamageKind::ChecksumVersion { .. }
            | DamageKind::ChecksumEntry
            | DamageKind::ChecksumBehindClosing
            | DamageKind::ChecksumContradiction
            | DamageKind::SegmentUnknown
            | DamageKind::CompactedEnd => return,
        },
    };
    let first = chunks.start;
    for chunk in first..chunks.end {
        if !repairs.is_repairing(number, chunk) {
            segment.marks.damage(chunk);
        }
    }
}

impl ChunkRead {
    /// Extracts the bytes that the peer requested from this read, plus any that are only in memory.
    pub(crate) fn served(
        self,
        segments: &Segments,
        tail: &mut Tail,
        position: u64,
        length: usize,
        mode: ServeMode,
    ) -> Serving {
        let segment = &segments[segments.segment_of(self.base)];
        let start = segment.start + self.chunks.start as u64 * chunk_size();
        let skip = usize::try_from(Position(position) - start).expect("the position is in the first chunk");
        let is_refused = self.damage.is_some() && mode == ServeMode::Verified;
        let is_discarded = Position(position) - segment.start < u64::from(segment.discarded.verified_from);
        if is_refused || is_discarded || self.bytes.len() <= skip {
            return Serving::Unavailable;
        }
        let bytes = self.bytes.slice(skip..self.bytes.len().min(skip + length));
        let at = Position(position) + bytes.len() as u64;
        let missing = (length - bytes.len()) as u64;
        let end = (at + missing).min(segment.end());
        let mut slices = vec![bytes];
        // The remaining bytes may be in the tail.
        if at < end && at >= segment.disk_end() {
            slices.extend(tail.slices(at..end));
        }
        Serving::Ready(slices)
    }
}
