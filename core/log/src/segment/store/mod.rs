//! Stores a log's batches: the list of segments, the tail in memory, and their reads, writes and removals.

mod damage_marks;
mod file;
mod operations;
mod places;
mod read;
mod reader;
mod segments;
mod selection;
mod snapshot_batches;
mod tail;
mod trimming;
mod writeback;

pub use self::{
    file::LogSettings,
    places::Place,
    read::{Read, ReadPlan, ReadResult},
    selection::Batches,
    snapshot_batches::AheadError,
};
pub(super) use self::{
    file::Segment,
    operations::{Operations, read_bytes},
    read::{Goal, Scan},
    reader::Reader,
    segments::Segments,
    selection::{ReadLimits, Selection},
    snapshot_batches::{ApplyCursor, check_ahead, skip_batch},
    tail::{NewBatch, Tail},
    trimming::Trimming,
    writeback::Writeback,
};
