//! Errors for damaged segment files.
//!
//! Damage is reported with its exact byte range, which repair fetches from another replica. It never causes truncation.

use std::{fmt, ops::Range};

use kauri_base::{
    ids::{GroupId, Offset},
    io::{DiskError, Exit, FileName},
    limits::segment_chunk_bytes,
};

/// A damaged range of a segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: FileName,
    /// Byte of the file at which the damaged part begins.
    pub offset: u64,
    /// Length of the damaged range, or zero if the whole file is affected.
    pub bytes: u64,
    pub kind: DamageKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamageKind {
    #[error("the bytes of this chunk do not have the checksum that was recorded for them")]
    ChunkChecksum,
    #[error("the write-ahead log leads to other bytes than the checksum recorded for this chunk")]
    ChunkRegenerated,
    #[error("the write-ahead log leads to a longer segment than the one that was closed here")]
    SegmentRegenerated,
    #[error("the write-ahead log continues at offset {expected}, which is not the segment that follows on the disk")]
    SegmentOrder { expected: i64 },
    #[error("the file ends here, but checksums of {proven} bytes were recorded")]
    Short { proven: u64 },
    #[error("checksums were recorded for a file that does not exist")]
    Missing,
    #[error("a read returned fewer bytes than the file holds")]
    ReadShort,
    #[error("there is no record batch at this byte")]
    NoBatch,
    #[error("the header of the checksum file is not ours")]
    ChecksumHeader,
    #[error("the checksum file belongs to another segment")]
    ChecksumOwner,
    #[error("the checksum file has version {version}, which this build does not know")]
    ChecksumVersion { version: u16 },
    #[error("a recorded checksum is damaged although a later one was written after it was safe")]
    ChecksumEntry,
    #[error("a checksum follows the one that closed the segment")]
    ChecksumBehindClosing,
    #[error("the checksum file contradicts a checkpoint")]
    ChecksumContradiction,
    #[error("there is a segment here that a checkpoint does not know")]
    SegmentUnknown,
    #[error("the end of this file does not say what is in it")]
    CompactedEnd,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is damaged at byte {}: {}", self.file.path(), self.offset, self.kind)
    }
}

impl std::error::Error for Damage {}

impl Damage {
    pub(crate) fn whole(file: FileName, kind: DamageKind) -> Self {
        Self { file, offset: 0, bytes: 0, kind }
    }

    pub(crate) fn chunk(file: FileName, chunk: usize, kind: DamageKind) -> Self {
        Self::chunks(file, chunk..chunk + 1, kind)
    }

    pub(crate) fn chunks(file: FileName, chunks: Range<usize>, kind: DamageKind) -> Self {
        let bytes = |chunks: usize| (chunks * segment_chunk_bytes()) as u64;
        Self { file, offset: bytes(chunks.start), bytes: bytes(chunks.len()), kind }
    }

    /// The group and the base offset of the segment.
    pub fn segment(&self) -> (GroupId, Offset) {
        let FileName::Segment { group, base, .. } = self.file else { unreachable!("this damage is in a segment file") };
        (group, base)
    }
}

/// Why a log could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Damaged(#[from] Damage),
    #[error("{0}")]
    Disk(Exit),
}

impl From<RecoveryError> for Exit {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Damaged(damage) => damage.into(),
            RecoveryError::Disk(exit) => exit,
        }
    }
}

impl From<Damage> for Exit {
    fn from(damage: Damage) -> Self {
        Self::Damaged { file: damage.file.path(), offset: damage.offset, what: damage.kind.to_string() }
    }
}

/// Why a read from disk returned no batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Damaged(#[from] Damage),
    #[error("reading {} failed: {error}", file.path())]
    Disk { file: FileName, error: DiskError },
}
