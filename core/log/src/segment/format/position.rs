//! A place in the bytes of a partition.

use std::ops::{Add, Sub};

use kauri_base::{ids::Offset, limits::SEGMENT_CHUNK_BYTES};

/// Bytes of a partition before this place, counted over all its segments. Not a place in a file: a segment knows the
/// position at which its file begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(pub(crate) u64);

impl Add<u64> for Position {
    type Output = Self;

    fn add(self, bytes: u64) -> Self {
        Self(self.0 + bytes)
    }
}

impl Sub<u64> for Position {
    type Output = Self;

    fn sub(self, bytes: u64) -> Self {
        Self(self.0 - bytes)
    }
}

impl Sub for Position {
    type Output = u64;

    fn sub(self, earlier: Self) -> u64 {
        self.0 - earlier.0
    }
}

pub(crate) const CHUNK: u64 = SEGMENT_CHUNK_BYTES as u64;

/// Full chunks in so many bytes of a file.
pub(crate) fn chunks_in(bytes: u64) -> usize {
    usize::try_from(bytes / CHUNK).expect("a segment is smaller than 4 GiB")
}

/// The start of a log's first segment, or of the next one if there is none. Positions include deleted bytes, so they
/// are equal on all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Begin {
    /// Of the first batch that is here, or of the next one if there is none.
    pub(crate) offset: Offset,
    pub(crate) position: Position,
    /// From here on bytes count for the checksum of the log's content: what came before, this replica may never have had.
    pub(crate) counted: Position,
}
