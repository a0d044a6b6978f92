//! A log's state in a checkpoint: the lengths of its files, and the batches not yet in them.
//!
//! Invariant: an image refers only to synced bytes. It contains all other batches, and the last partial block, which a
//! torn write may destroy. Files only grow, so an old image stays valid. The encoding (version 2) is in
//! docs/reference/segment-format.md.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kauri_base::{
    ids::Offset,
    limits::{PARTITION_BYTES_MAX, SEGMENT_BYTES_MAX, segment_chunk_bytes},
};
use kauri_protocol::crc;

use super::{
    batch::{BatchHeader, batches},
    checksums::{ChunkEntry, ENTRY_FIELDS_BYTES},
    content::{Content, ContentCrc, without_end},
    last_block::BLOCK,
    position::{Begin, Position, chunk_size, chunks_in},
    references::References,
};
use crate::record::FileRange;

const VERSION: u16 = 2;
const HEAD_BYTES: usize = 48;
const BEGIN_BYTES: usize = 24;
const SEGMENT_BYTES: usize = 48;
const APPLIED_BYTES: usize = 20;
const APPLIED: u16 = 1;
const APPLIED_WITHOUT_CRC: u16 = 2;
const CLOSED: u32 = 1;
const HAS_TIMESTAMP: u32 = 2;
/// From feature level 2 on.
const HAS_REFERENCES: u32 = 4;

/// A partition's log at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogImage {
    pub(crate) local_start: Offset,
    pub(crate) begin: Begin,
    /// The base offset of the tail's first batch, or the log end offset.
    pub(crate) next_offset: Offset,
    /// Covers all bytes up to the last full chunk of the last segment.
    pub(crate) content_crc: ContentCrc,
    /// Covers the whole log, including the tail.
    pub(crate) content: Content,
    pub(crate) segments: Vec<SegmentImage>,
    /// Bytes of the tail's first batch that are in the files.
    pub(crate) overlap: u32,
    /// Set if the state machine is behind the log.
    pub(crate) applied: Option<AppliedImage>,
    /// The partial last block of the last segment, unless that is closed.
    pub(crate) partial_block: Bytes,
    /// Batches that are not wholly in the files, back to back.
    pub(crate) tail: Vec<Bytes>,
    /// `applied` is set only because of [`LogImage::trim`], not a state transfer. Not encoded.
    pub(crate) only_trimmed: bool,
}

/// The synced part of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentImage {
    pub(crate) base: Offset,
    /// Synced bytes.
    pub(crate) bytes: u32,
    /// Largest timestamp and the base offset of the first batch that has it.
    pub(crate) max_timestamp: Option<(i64, Offset)>,
    /// Largest timestamp of the first batch.
    pub(crate) first_timestamp: i64,
    /// The checksum file is complete.
    pub(crate) closed: bool,
    /// Full chunks whose entries are in the checksum file.
    pub(crate) proven_chunks: u32,
    /// The entries of the remaining chunks, including a partial one.
    pub(crate) entries: Vec<ChunkEntry>,
    pub(crate) references: Option<References>,
}

/// The progress of a state machine that is behind its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedImage {
    pub(crate) next_offset: Offset,
    /// A byte position in the partition.
    pub(crate) position: u64,
    /// CRC from the start of the chunk to `position`, if known.
    pub(crate) rest_crc: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogImageError {
    #[error("the image of a log has version {version}, which this build does not know")]
    Version { version: u16 },
    #[error("the image of a log ends early")]
    Short,
    #[error("where a log's image says that it begins does not fit its segments")]
    Begin,
    #[error("the image of a log has {bytes} bytes too many")]
    Surplus { bytes: usize },
    #[error("segment {number} of a log's image contradicts itself or the one before it")]
    Segment { number: usize },
    #[error("what a log's image says of the last block does not fit its segments")]
    PartialBlock,
    #[error("the tail of a log's image is no sequence of batches that continues the log")]
    Tail,
    #[error("the checksum of a log's image does not match its parts")]
    Content,
    #[error("a log's image has applied more than it holds")]
    Applied,
}

impl SegmentImage {
    /// The number of entries that the checksum file had when the image was taken.
    pub(crate) fn recorded_entries(&self) -> usize {
        self.proven_chunks as usize + usize::from(self.closed)
    }

    /// The unfinished chunk, if its entry is not in the checksum file.
    pub(crate) fn rest(&self) -> Option<ChunkEntry> {
        self.entries.last().copied().filter(|entry| (entry.bytes as usize) < segment_chunk_bytes())
    }
}

impl LogImage {
    pub fn empty(start: Offset) -> Self {
        Self {
            local_start: start,
            begin: Begin { offset: start, ..Begin::default() },
            next_offset: start,
            content_crc: ContentCrc::default(),
            content: Content { next_offset: start, bytes: 0, counted_from: 0, crc: 0 },
            segments: Vec::new(),
            overlap: 0,
            applied: None,
            partial_block: Bytes::new(),
            tail: Vec::new(),
            only_trimmed: false,
        }
    }

    pub fn local_start(&self) -> Offset {
        self.local_start
    }

    /// The log's fingerprint, including the tail.
    pub fn content(&self) -> Content {
        self.content
    }

    /// The offset up to which batches are applied.
    pub fn applied_offset(&self) -> Offset {
        self.applied.map_or(self.content.next_offset, |applied| applied.next_offset)
    }

    /// Marks all batches as applied, for a snapshot that covers the whole log.
    #[must_use]
    pub fn applied_to_end(self) -> Self {
        Self { applied: None, ..self }
    }

    /// The offset after the last record.
    pub fn end_offset(&self) -> Offset {
        self.content.next_offset
    }

    /// Whether the log has batches that the state machine has not applied yet.
    pub fn is_ahead(&self) -> bool {
        self.applied.is_some()
    }

    /// Whether a state transfer into this log was under way.
    pub fn is_being_filled(&self) -> bool {
        self.is_ahead() && !self.only_trimmed
    }

    /// Bytes of the batches that the image carries because segments do not hold them.
    pub fn tail_bytes(&self) -> usize {
        self.tail.iter().map(Bytes::len).sum()
    }

    pub fn encoded_bytes(&self) -> usize {
        let applied = if self.applied.is_some() { APPLIED_BYTES } else { 0 };
        let entries: usize = self.segments.iter().map(|segment| segment.entries.len() * ENTRY_FIELDS_BYTES).sum();
        let references = self.segments.iter().filter(|segment| segment.references.is_some()).count();
        HEAD_BYTES
            + BEGIN_BYTES
            + applied
            + references * References::ENCODED_BYTES
            + self.segments.len() * SEGMENT_BYTES
            + entries
            + self.partial_block.len()
            + self.tail_bytes()
    }

    /// Appends the encoding to `out`, without copying the tail.
    pub fn encode(&self, out: &mut Vec<Bytes>) {
        let mut head = BytesMut::with_capacity(self.encoded_bytes() - self.tail_bytes());
        head.put_u16_le(VERSION);
        head.put_u16_le(match self.applied {
            None => 0,
            Some(AppliedImage { rest_crc: Some(_), .. }) => APPLIED,
            Some(AppliedImage { rest_crc: None, .. }) => APPLIED_WITHOUT_CRC,
        });
        head.put_u32_le(count(self.segments.len()));
        head.put_i64_le(self.local_start.0);
        head.put_i64_le(self.next_offset.0);
        head.put_u32_le(self.content_crc.value());
        head.put_u32_le(self.content.crc);
        head.put_u32_le(self.overlap);
        head.put_u32_le(count(self.partial_block.len()));
        head.put_u64_le(self.tail_bytes() as u64);
        head.put_i64_le(self.begin.offset.0);
        head.put_u64_le(self.begin.position.0);
        head.put_u64_le(self.begin.counted.0);
        if let Some(applied) = self.applied {
            head.put_i64_le(applied.next_offset.0);
            head.put_u64_le(applied.position);
            head.put_u32_le(applied.rest_crc.unwrap_or(0));
        }
        for segment in &self.segments {
            let flags = u32::from(segment.closed) * CLOSED
                + u32::from(segment.max_timestamp.is_some()) * HAS_TIMESTAMP
                + u32::from(segment.references.is_some()) * HAS_REFERENCES;
            let (timestamp, offset) = segment.max_timestamp.unwrap_or((0, Offset(0)));
            head.put_i64_le(segment.base.0);
            head.put_u32_le(segment.bytes);
            head.put_u32_le(flags);
            head.put_i64_le(timestamp);
            head.put_i64_le(offset.0);
            head.put_i64_le(segment.first_timestamp);
            head.put_u32_le(segment.proven_chunks);
            head.put_u32_le(count(segment.entries.len()));
            if let Some(references) = &segment.references {
                references.encode(&mut head);
            }
            segment.entries.iter().for_each(|entry| entry.encode(&mut head));
        }
        head.put_slice(&self.partial_block);
        out.push(head.freeze());
        out.extend(self.tail.iter().cloned());
    }

    /// Decodes all of `bytes`. The tail shares their memory.
    pub fn decode(mut bytes: Bytes) -> Result<Self, LogImageError> {
        if bytes.len() < HEAD_BYTES {
            return Err(LogImageError::Short);
        }
        let version = bytes.get_u16_le();
        if version != VERSION {
            return Err(LogImageError::Version { version });
        }
        let applied = bytes.get_u16_le();
        let segments = bytes.get_u32_le() as usize;
        let (local_start, next_offset) = (Offset(bytes.get_i64_le()), Offset(bytes.get_i64_le()));
        let content_crc = ContentCrc::new(bytes.get_u32_le());
        let crc = bytes.get_u32_le();
        let overlap = bytes.get_u32_le();
        let partial_block_bytes = bytes.get_u32_le() as usize;
        let tail_bytes = bytes.get_u64_le();
        let begin = if bytes.len() < BEGIN_BYTES {
            return Err(LogImageError::Short);
        } else {
            Begin {
                offset: Offset(bytes.get_i64_le()),
                position: Position(bytes.get_u64_le()),
                counted: Position(bytes.get_u64_le()),
            }
        };
        if begin.offset > next_offset || begin.counted > begin.position || begin.position.0 > PARTITION_BYTES_MAX {
            return Err(LogImageError::Begin);
        }
        let applied = match applied {
            0 => None,
            APPLIED => Some(AppliedImage::decode(&mut bytes)?),
            APPLIED_WITHOUT_CRC => Some(AppliedImage { rest_crc: None, ..AppliedImage::decode(&mut bytes)? }),
            _ => return Err(LogImageError::Applied),
        };
        let segments = decode_segments(&mut bytes, segments, next_offset)?;
        if segments.first().map_or(next_offset, |first| first.base) != begin.offset {
            return Err(LogImageError::Begin);
        }
        let last = segments.last().filter(|last| !last.closed);
        if partial_block_bytes > 0
            && last.is_none_or(|last| u64::from(last.bytes) % BLOCK != partial_block_bytes as u64)
        {
            return Err(LogImageError::PartialBlock);
        }
        if bytes.len() < partial_block_bytes {
            return Err(LogImageError::Short);
        }
        let partial_block = bytes.split_to(partial_block_bytes);
        match (bytes.len() as u64).checked_sub(tail_bytes) {
            None => return Err(LogImageError::Short),
            Some(0) => {}
            Some(more) => return Err(LogImageError::Surplus { bytes: usize::try_from(more).unwrap_or(usize::MAX) }),
        }
        let content = Content { next_offset, bytes: 0, counted_from: begin.counted.0, crc };
        let tail = if bytes.is_empty() { Vec::new() } else { vec![bytes] };
        let mut image = Self {
            local_start,
            begin,
            next_offset,
            content_crc,
            content,
            segments,
            overlap,
            applied,
            partial_block,
            tail,
            only_trimmed: false,
        };
        image.check()?;
        Ok(image)
    }

    /// Computes the end of the log and checks that the fields are consistent.
    fn check(&mut self) -> Result<(), LogImageError> {
        let on_disk: u64 = self.segments.iter().map(|segment| u64::from(segment.bytes)).sum();
        let overlap = self.overlap as usize;
        let tail = self.tail.first().cloned().unwrap_or_default();
        let mut next_offset = self.next_offset;
        let mut end = 0;
        for batch in batches(&tail) {
            let (file_pos, header) = batch.map_err(|_| LogImageError::Tail)?;
            if header.base_offset != next_offset || file_pos == 0 && overlap >= header.bytes {
                return Err(LogImageError::Tail);
            }
            next_offset = header.next_offset;
            end = file_pos + header.bytes;
        }
        if end != tail.len() || overlap > 0 && (tail.is_empty() || overlap as u64 > on_disk) {
            return Err(LogImageError::Tail);
        }
        let stored_bytes = on_disk + (tail.len() - overlap) as u64;
        let bytes = self.begin.position.0.checked_add(stored_bytes).ok_or(LogImageError::Begin)?;
        let last = self.segments.last();
        // Only the checksum file has the CRC of a closed segment's partial chunk.
        if last.is_none_or(|last| !last.closed) {
            let (rest_bytes, rest_crc) =
                last.and_then(SegmentImage::rest).map_or((0, 0), |rest| (rest.bytes as usize, rest.crc));
            let on_disk = crc::combine(self.content_crc.value(), rest_crc, rest_bytes);
            if crc::append(on_disk, &tail[overlap..]) != self.content.crc {
                return Err(LogImageError::Content);
            }
        }
        if self.local_start > next_offset {
            return Err(LogImageError::Content);
        }
        if self.applied.is_some_and(|applied| applied.next_offset >= next_offset || applied.position >= bytes) {
            return Err(LogImageError::Applied);
        }
        self.content = Content { next_offset, bytes, ..self.content };
        Ok(())
    }

    /// Derives the CRC of the last segment's partial chunk from the content CRC.
    pub(crate) fn rest_crc(&self) -> u32 {
        let tail = self.tail.concat();
        let after_overlap = &tail[self.overlap as usize..];
        let on_disk = without_end(self.content.crc, crc::of(after_overlap), after_overlap.len());
        let rest = self.segments.last().map_or(0, |last| u64::from(last.bytes) % chunk_size());
        self.content_crc.rest_of(on_disk, usize::try_from(rest).expect("a chunk is below 4 GiB"))
    }

    /// Whether the image's segments end at this position.
    pub(crate) fn ends_at(&self, end: Position) -> bool {
        let on_disk: u64 = self.segments.iter().map(|segment| u64::from(segment.bytes)).sum();
        end == self.begin.position + on_disk
    }

    /// The number of leading segments that are closed and fully applied. Their checksum files are loaded on demand.
    pub(crate) fn settled(&self) -> usize {
        let compared_from = self.applied.map_or(u64::MAX, |applied| applied.position);
        let before_last = self.segments.len().saturating_sub(1);
        let mut end = self.begin.position.0;
        let settled = self.segments[..before_last].iter().take_while(|segment| {
            end += u64::from(segment.bytes);
            segment.closed && end <= compared_from
        });
        settled.count()
    }

    /// Splits the tail into batches.
    pub(crate) fn tail_batches(&self) -> impl Iterator<Item = (BatchHeader, Bytes)> + use<> {
        let tail = match self.tail.as_slice() {
            [] => Bytes::new(),
            [one] => one.clone(),
            many => many.concat().into(),
        };
        let positions: Vec<_> = batches(&tail).map(|batch| batch.expect("an image holds whole batches")).collect();
        positions.into_iter().map(move |(file_pos, header)| (header, tail.slice(file_pos..file_pos + header.bytes)))
    }

    /// The base offset of the first stored batch, or the log end offset.
    pub fn begin(&self) -> Offset {
        self.begin.offset
    }

    /// Applies a trim record that is newer than this image: drops the data below the segment that starts at offset
    /// `before` and byte `position`. If the image ends earlier, WAL replay advances the state machine to `before`.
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
            self.only_trimmed |= self.applied.is_none();
            self.applied.get_or_insert(applied);
            self.content = Content { next_offset: before, bytes: position.0, counted_from: position.0, crc: 0 };
            self.content_crc = ContentCrc::default();
            tail.clear();
            position
        } else {
            let is_behind = |batch: Result<(usize, BatchHeader), _>| {
                let (file_pos, header) = batch.expect("an image holds whole batches");
                (header.base_offset >= before).then_some(file_pos)
            };
            let begin = batches(&tail).find_map(is_behind).unwrap_or(tail.len());
            tail = tail.slice(begin..);
            self.content_crc = ContentCrc::new(without_end(end.crc, crc::of(&tail), tail.len()));
            self.begin.counted
        };
        self.begin = Begin { offset: before, position, counted };
        self.next_offset = before;
        (self.overlap, self.partial_block) = (0, Bytes::new());
        self.tail = if tail.is_empty() { Vec::new() } else { vec![tail] };
    }

    /// Whether the state machine has not reached the first stored batch.
    pub fn begins_ahead(&self) -> bool {
        self.applied.is_some_and(|applied| applied.next_offset < self.begin.offset)
    }

    /// The WAL files that the image's segments may refer to.
    pub fn referenced_files(&self) -> Option<FileRange> {
        self.segments.iter().filter_map(|segment| Some(segment.references?.files)).reduce(FileRange::join)
    }

    /// `None` also if the image lacks the segment.
    pub(crate) fn references_of(&self, base: Offset) -> Option<References> {
        let number = self.segments.binary_search_by_key(&base, |segment| segment.base).ok()?;
        self.segments[number].references
    }

    /// The base offsets of the image's segments.
    pub fn segments(&self) -> impl Iterator<Item = Offset> + '_ {
        self.segments.iter().map(|segment| segment.base)
    }
}

impl AppliedImage {
    fn decode(bytes: &mut Bytes) -> Result<Self, LogImageError> {
        if bytes.len() < APPLIED_BYTES {
            return Err(LogImageError::Short);
        }
        let (next_offset, position) = (Offset(bytes.get_i64_le()), bytes.get_u64_le());
        Ok(Self { next_offset, position, rest_crc: Some(bytes.get_u32_le()) })
    }
}

fn decode_segments(
    bytes: &mut Bytes,
    segments: usize,
    next_offset: Offset,
) -> Result<Vec<SegmentImage>, LogImageError> {
    if bytes.len() / SEGMENT_BYTES < segments {
        return Err(LogImageError::Short);
    }
    let mut decoded: Vec<SegmentImage> = Vec::with_capacity(segments);
    for number in 0..segments {
        let segment = SegmentImage::decode(bytes, number)?;
        let follows = decoded.last().is_none_or(|last| last.base < segment.base);
        if !follows || segment.base > next_offset {
            return Err(LogImageError::Segment { number });
        }
        decoded.push(segment);
    }
    Ok(decoded)
}

impl SegmentImage {
    fn decode(bytes: &mut Bytes, number: usize) -> Result<Self, LogImageError> {
        if bytes.len() < SEGMENT_BYTES {
            return Err(LogImageError::Short);
        }
        let base = Offset(bytes.get_i64_le());
        let length = bytes.get_u32_le();
        let flags = bytes.get_u32_le();
        let (timestamp, offset) = (bytes.get_i64_le(), Offset(bytes.get_i64_le()));
        let first_timestamp = bytes.get_i64_le();
        let proven_chunks = bytes.get_u32_le();
        let entries = bytes.get_u32_le() as usize;
        let invalid = LogImageError::Segment { number };
        let references = if flags & HAS_REFERENCES == 0 {
            None
        } else {
            let references = References::decode(bytes).filter(|it| it.listed_bytes() <= u64::from(length));
            Some(references.ok_or(invalid)?)
        };
        let full = chunks_in(u64::from(length));
        let closed = flags & CLOSED != 0;
        let wanted = match full.checked_sub(proven_chunks as usize) {
            Some(0) if closed => 0,
            Some(missing) if !closed => missing + usize::from(!u64::from(length).is_multiple_of(chunk_size())),
            Some(_) | None => return Err(invalid),
        };
        if length == 0 || u64::from(length) > 2 * SEGMENT_BYTES_MAX || entries != wanted {
            return Err(invalid);
        }
        if bytes.len() / ENTRY_FIELDS_BYTES < entries {
            return Err(LogImageError::Short);
        }
        let decoded = (proven_chunks as usize..).take(entries).map(|chunk| {
            let fields = bytes.split_to(ENTRY_FIELDS_BYTES);
            let wanted = if chunk < full { chunk_size() } else { u64::from(length) % chunk_size() };
            ChunkEntry::decode(chunk, &fields).filter(|entry| u64::from(entry.bytes) == wanted)
        });
        let entries: Option<Vec<ChunkEntry>> = decoded.collect();
        Ok(Self {
            base,
            bytes: length,
            max_timestamp: (flags & HAS_TIMESTAMP != 0).then_some((timestamp, offset)),
            first_timestamp,
            closed,
            proven_chunks,
            entries: entries.ok_or(invalid)?,
            references,
        })
    }
}

fn count(items: usize) -> u32 {
    u32::try_from(items).expect("each list in a log image has fewer than 2^32 items")
}
