//! How far a partition is copied, and the step from one position to the next.

use kauri_protocol::records::{BatchHeader, BatchView};

/// All that a copy must remember about a partition. It is stored atomically with the batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub log_start: i64,
    /// Every committed batch before this offset is copied, unless the source had removed it.
    pub end: i64,
    /// The leader epoch of the last batch, or -1.
    pub last_epoch: i32,
    /// The header of the last batch. That batch ends at `end`, unless the log start is there too.
    pub last_batch: Option<BatchHeader>,
    /// The last time at which the copy was empty or complete, in milliseconds since 1970. -1 before the copy begins.
    pub synced_ms: i64,
}

impl Default for Position {
    /// Nothing is copied yet.
    fn default() -> Self {
        Self { log_start: 0, end: 0, last_epoch: -1, last_batch: None, synced_ms: -1 }
    }
}

/// The next part of a partition. It may have no batches, and then only moves the log start or the time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// It continues only a copy that ends here.
    pub from: i64,
    /// Committed batches and markers with valid checksums, ascending, from `from` on.
    pub batches: Vec<BatchView>,
    pub after: Position,
}

impl Chunk {
    pub fn bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.bytes().len()).sum()
    }
}
