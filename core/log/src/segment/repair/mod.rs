//! Finds and repairs damage in segments, which it borrows from the store.

mod checksum_rebuild;
mod chunks;
pub(super) mod merge;
mod planner;
mod rescue;
mod scrub;
mod want;
mod writes;

pub use self::{
    chunks::{ChunkPlan, ChunkRead, ServeMode, ServePlan, Serving},
    planner::RepairStep,
    scrub::{ScrubCursor, ScrubPlan, ScrubPosition, Scrubbed, SegmentDigest},
    want::{DamagedRange, RepairOutcome},
};
pub(super) use self::{
    chunks::{mark_unread, serve},
    planner::RepairPlanner,
    rescue::{plan_rescue, read_rescued, rescue_batches},
    want::still_damaged,
    writes::RepairWriter,
};
