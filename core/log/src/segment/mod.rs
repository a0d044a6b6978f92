//! The applied batches of one partition: appended, written behind to segments, read from memory or disk.
//!
//! Invariant: the bytes of a partition are the concatenation of its segments, append-only, and equal on every replica.
//! What is not synced is in memory; data whose checksum is in a segment's side file (`.crc`) or in a checkpoint's image
//! of the log is *proven*: it is on disk and never written again. After a start a log is restored from its image, and
//! the write-ahead log leads to the same further appends in the same order: where a side file proves the bytes they are
//! compared, neither written nor kept.
//!
//! Every disk operation is an effect; the caller says by a budget when to begin a write. Does not know which offsets
//! are committed (reads name an upper bound), decodes no records, and removes only what lies before the log start offset.
//!
//! Each module uses only earlier ones of this list: `format`, `store`, `compacted`, `repair`, `partition_log`, `recovery`.

mod compacted;
mod flush_policy;
mod format;
mod partition_log;
mod recovery;
mod removal;
mod repair;
mod retention;
mod store;
mod verify;

pub use self::{
    compacted::{
        CompactedCheck, Compaction, Dirt, NotTheFile, Offer, PartPlan, PassResult, PassSettings, PassStep, PassWork,
    },
    flush_policy::{SyncPace, Unwritten, Writes, fewest_to_write, writes_due},
    format::{
        AppliedBatch, Content, Damage, DamageKind, LogImage, LogImageError, ReadError, RecoveryError, first_batch,
    },
    partition_log::{PartitionLog, evict_indexes},
    recovery::LogRecovery,
    removal::Removal,
    repair::{
        Care, ChunkPlan, ChunkRead, Look, Mended, ScrubCursor, ScrubPlan, ScrubPosition, Scrubbed, SegmentDigest,
        ServePlan, Serving, Want,
    },
    retention::Retention,
    store::{AheadError, Batches, LogSettings, Read, ReadPlan, ReadResult},
    verify::SegmentCheck,
};

#[cfg(test)]
mod tests;
