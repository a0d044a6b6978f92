//! Finds and repairs damage in segments, which it borrows from the store.

mod checksum_rebuild;
mod chunks;
mod damaged_range;
pub(super) mod merge;
mod planner;
pub(super) mod rescue;
mod scrub;
mod writes;

pub use self::{
    chunks::{ChunkPlan, ChunkRead, ServeMode, ServePlan, Serving},
    damaged_range::{DamagedRange, RepairOutcome},
    planner::RepairStep,
    scrub::{ScrubCursor, ScrubPlan, ScrubPosition, Scrubbed, SegmentDigest},
};
pub(super) use self::{
    chunks::{mark_unread, serve},
    damaged_range::still_damaged,
    planner::RepairPlanner,
    rescue::{plan_rescue, read_rescued, rescue_batches},
    writes::RepairWriter,
};
