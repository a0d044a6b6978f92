//! Byte positions in a partition, and chunk arithmetic.

use std::ops::{Add, Sub};

use kauri_base::{ids::Offset, limits::segment_chunk_bytes};

/// A byte position in a partition, counted across all segments ever written. Not a file position.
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

/// [`segment_chunk_bytes`] for positions in files.
pub(crate) fn chunk_size() -> u64 {
    segment_chunk_bytes() as u64
}

/// The number of full chunks in `bytes`.
pub(crate) fn chunks_in(bytes: u64) -> usize {
    usize::try_from(bytes / chunk_size()).expect("a segment is smaller than 4 GiB")
}

/// The start of a log's first segment, or of the next one if there is none. Positions include deleted bytes, so they
/// are equal on all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Begin {
    /// The base offset of the first stored batch, or the log end offset.
    pub(crate) offset: Offset,
    pub(crate) position: Position,
    /// The position at which the content CRC starts. This replica may never have had earlier bytes.
    pub(crate) counted: Position,
}
