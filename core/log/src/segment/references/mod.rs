//! Reads and copies the chunks that flushes have left in the WAL.
//!
//! Invariant: such a chunk has two places, the WAL and the `.log`, and its checksum chooses between them. So a list
//! never changes, a read pins no WAL file, and a stale reference cannot serve wrong bytes.

mod copy;
mod gather;
mod read;

use kauri_base::io::DiskAction;

pub use self::{
    copy::{CopyOutcome, SegmentCopy},
    read::SegmentRead,
};

/// The progress of a task that takes several disk operations.
#[derive(Debug)]
#[must_use]
pub enum Step<T> {
    /// At least one operation. Run them in any order, and pass all results in this order to the task's `advance`.
    Disk(Vec<DiskAction>),
    Done(T),
}
