//! Batches that a state transfer appends before the state machine applies them.
//!
//! A partition's bytes are equal on all replicas, so apply later compares its batches with these instead of writing
//! them. Invariant: all batches of an append are validated before the first is stored.

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{FileName, SegmentFile},
    limits::BATCH_BYTES_MAX,
};
use kauri_protocol::{
    crc,
    records::{BatchError, BatchView},
};

use super::{
    file::{LogSettings, Segment},
    segments::Segments,
};
use crate::segment::format::{
    AppliedBatch, AppliedImage, BatchHeader, Begin, Damage, DamageKind, Position, chunk_size, chunks_in,
};

/// Why transferred batches were rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AheadError {
    #[error("byte {at} of the transferred bytes begins no batch: {error}")]
    Batch { at: usize, error: BatchError },
    #[error("the transferred bytes end within the batch at byte {at}")]
    Incomplete { at: usize },
    #[error("a transferred batch has {bytes} bytes")]
    TooLarge { bytes: usize },
    #[error("a transferred batch begins at offset {found}, but the log ends at {expected}")]
    Gap { expected: Offset, found: Offset },
    #[error("{0}")]
    Damaged(#[from] Damage),
}

/// The position of a state machine that is behind its log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ApplyCursor {
    /// Below the first stored batch.
    Before {
        next_offset: Offset,
        position: Position,
    },
    Within(Within),
}

/// A batch boundary within the segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Within {
    pub(crate) segment: usize,
    /// The file position in that segment.
    bytes: u64,
    /// CRC from the start of the chunk to this position, if known.
    rest_crc: Option<u32>,
    next_offset: Offset,
}

impl ApplyCursor {
    pub(crate) fn at_end(segments: &[Segment], next_offset: Offset) -> Self {
        let Some(last) = segments.last() else { return Self::at_begin(next_offset) };
        let rest_crc = Some(last.rest().crc);
        Self::Within(Within { segment: segments.len() - 1, bytes: last.bytes, rest_crc, next_offset })
    }

    pub(super) fn at_begin(next_offset: Offset) -> Self {
        Self::Within(Within { segment: 0, bytes: 0, rest_crc: Some(0), next_offset })
    }

    pub(crate) fn restored(image: AppliedImage, begin: Begin, segments: &[Segment]) -> Self {
        let AppliedImage { next_offset, position, rest_crc } = image;
        if position < begin.position.0 {
            return Self::Before { next_offset, position: Position(position) };
        }
        let segment = segments.partition_point(|segment| segment.start.0 <= position).saturating_sub(1);
        let bytes = position - segments.get(segment).map_or(begin.position, |segment| segment.start).0;
        // At the start of a segment the partial chunk is empty, so its CRC is known.
        let rest_crc = if bytes == 0 { Some(0) } else { rest_crc };
        Self::Within(Within { segment, bytes, rest_crc, next_offset })
    }

    pub(crate) fn next_offset(&self) -> Offset {
        match self {
            Self::Before { next_offset, .. } | Self::Within(Within { next_offset, .. }) => *next_offset,
        }
    }

    pub(crate) fn image(&self, begin: Begin, segments: &[Segment]) -> AppliedImage {
        match *self {
            Self::Before { next_offset, position } => {
                AppliedImage { next_offset, position: position.0, rest_crc: None }
            }
            Self::Within(Within { segment, bytes, rest_crc, next_offset }) => {
                let start = segments.get(segment).map_or(begin.position, |segment| segment.start);
                AppliedImage { next_offset, position: (start + bytes).0, rest_crc }
            }
        }
    }
}

impl Within {
    /// Renumbers the position after the first `count` segments were removed.
    pub(crate) fn segments_removed(&mut self, count: usize) {
        *self = match self.segment.checked_sub(count) {
            Some(segment) => Self { segment, ..*self },
            // The position was the end of the last removed segment.
            None => Self { segment: 0, bytes: 0, rest_crc: Some(0), ..*self },
        };
    }

    /// Compares an applied batch with the stored checksums. Returns whether the state machine is still behind.
    pub(crate) fn compare(&mut self, segments: &Segments, batch: &AppliedBatch) -> Result<bool, Damage> {
        let slices = [&batch.header[..], &batch.body[..]];
        let (next_offset, end) = (batch.base_offset.plus(batch.records), segments.next_offset());
        if self.bytes == segments[self.segment].bytes {
            *self = Self { segment: self.segment + 1, bytes: 0, rest_crc: Some(0), ..*self };
        }
        let segment = &segments[self.segment];
        let begin = chunks_in(self.bytes);
        let differs = |chunk| Damage::chunk(segment.log_file(), chunk, DamageKind::ChunkRegenerated);
        if self.bytes + (slices[0].len() + slices[1].len()) as u64 > segment.bytes {
            return Err(differs(begin));
        }
        for mut slice in slices {
            while !slice.is_empty() {
                let room =
                    usize::try_from(chunk_size() - self.bytes % chunk_size()).expect("a chunk's size fits into usize");
                let (now, later) = slice.split_at(room.min(slice.len()));
                self.rest_crc = self.rest_crc.map(|crc| crc::append(crc, now));
                self.bytes += now.len() as u64;
                slice = later;
                if self.bytes.is_multiple_of(chunk_size()) {
                    let chunk = chunks_in(self.bytes) - 1;
                    let crc = self.rest_crc.replace(0).filter(|_| segment.marks.knows_checksum(chunk));
                    if crc.is_some_and(|crc| crc != segment.chunk_crc(chunk)) {
                        return Err(differs(chunk));
                    }
                }
            }
        }
        self.next_offset = next_offset;
        let segment_ends = self.bytes == segment.bytes;
        let last = self.segment + 1 == segments.len();
        let knows_rest = segment.marks.knows_checksum(chunks_in(segment.bytes));
        let rest_crc = self.rest_crc.filter(|_| segment_ends && knows_rest);
        if rest_crc.is_some_and(|crc| crc != segment.rest().crc) || (segment_ends && last) != (next_offset == end) {
            return Err(differs(begin));
        }
        Ok(next_offset < end)
    }
}

pub(crate) fn check_ahead(segments: &Segments, bytes: &Bytes) -> Result<Vec<(BatchHeader, Bytes)>, AheadError> {
    let mut found = Vec::new();
    let mut expected = segments.next_offset();
    let mut at = 0;
    while at < bytes.len() {
        let invalid = |error| AheadError::Batch { at, error };
        let length = match kauri_protocol::records::BatchHeader::batch_bytes(&bytes[at..]) {
            Ok(length) => length,
            Err(BatchError::Truncated { .. }) => return Err(AheadError::Incomplete { at }),
            Err(error) => return Err(invalid(error)),
        };
        if length > BATCH_BYTES_MAX {
            return Err(AheadError::TooLarge { bytes: length });
        }
        if length > bytes.len() - at {
            return Err(AheadError::Incomplete { at });
        }
        let view = BatchView::new(bytes.slice(at..at + length)).map_err(invalid)?;
        view.validate_crc().map_err(invalid)?;
        let header = BatchHeader::of(view.header())
            .map_err(|_| AheadError::Gap { expected, found: Offset(view.header().base_offset) })?;
        if header.base_offset != expected {
            return Err(AheadError::Gap { expected, found: header.base_offset });
        }
        expected = header.next_offset;
        at += length;
        found.push((header, view.bytes().clone()));
    }
    Ok(found)
}

/// Skips an applied batch below the first segment. Returns the state machine's new position.
pub(crate) fn skip_batch(
    segments: &Segments,
    settings: &LogSettings,
    position: Position,
    batch: &AppliedBatch,
) -> Result<Option<ApplyCursor>, Damage> {
    let next_offset = batch.base_offset.plus(batch.records);
    let position = position + (batch.header.len() + batch.body.len()) as u64;
    let (offset, begins) = (segments.begin().offset, segments.begin().position);
    if (next_offset < offset) != (position < begins) || next_offset > offset || position > begins {
        let file = FileName::Segment { group: settings.group, base: offset, kind: SegmentFile::Log };
        return Err(Damage::whole(file, DamageKind::SegmentOrder { expected: next_offset.0 }));
    }
    Ok(if next_offset < offset {
        Some(ApplyCursor::Before { next_offset, position })
    } else {
        (next_offset < segments.next_offset()).then(|| ApplyCursor::at_begin(next_offset))
    })
}
