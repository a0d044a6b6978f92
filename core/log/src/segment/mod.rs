//! A partition's log of applied batches, in memory and in segment files.
//!
//! Invariant: a partition's bytes are append-only and equal on all replicas. Unsynced bytes are in memory, in the
//! *tail*. Segments are checksummed in *chunks* of 64 KiB. A chunk is *proven* durable once its CRC is in the segment's
//! checksum file (`.crc`) or in a checkpoint's *image* of the log. After a restart, the image and WAL replay produce
//! the same appends again, and proven bytes are compared instead of written.
//!
//! Every disk operation is an effect, and the caller decides when to flush. Reads carry an upper bound, because the log
//! does not know the high watermark.
//!
//! Each module uses only earlier ones: `format`, `store`, `references`, `object`, `compacted`, `repair`,
//! `partition_log`, `recovery`.

mod compacted;
mod flush_policy;
mod format;
mod object;
mod partition_log;
mod recovery;
mod references;
mod removal;
mod repair;
mod retention;
mod store;
mod verify;

pub use self::{
    compacted::{
        CompactedCheck, CompactedPlan, Compaction, CompactionPolicy, CopyMismatch, Offer, PassResult, PassSettings,
        PassStep, PassWork,
    },
    flush_policy::{SyncPace, Unwritten, Writes, fewest_to_write, writes_due},
    format::{
        AppliedBatch, Content, Damage, DamageKind, Extent, LogImage, LogImageError, ReadError, RecoveryError,
        References, SegmentId, first_batch, listed_bytes,
    },
    object::{Block, Row, RowKind, build_object},
    partition_log::{PartitionLog, evict_indexes},
    recovery::LogRecovery,
    references::{CopyOutcome, SegmentCopy, SegmentRead, Step},
    removal::Removal,
    repair::{
        ChunkPlan, ChunkRead, DamagedRange, RepairOutcome, RepairStep, ScrubCursor, ScrubPlan, ScrubPosition, Scrubbed,
        SegmentDigest, ServeMode, ServePlan, Serving,
    },
    retention::Retention,
    store::{AheadError, Batches, LogSettings, Place, Read, ReadPlan, ReadResult},
    verify::SegmentCheck,
};

#[cfg(test)]
mod tests;
