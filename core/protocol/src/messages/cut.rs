//! Cut (21010, Kauri's own): one step of a consistent cut on one node. docs/design/backups.md has the protocol.
//!
//! A *log* is the id of a Raft group. Only [`RENEW`] and [`RELEASE`] may be repeated: after any other failure, the
//! client begins a cut with a new id.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// Reserves the node for the cut. THROTTLING_QUOTA_EXCEEDED if it serves another one, or has paused too recently.
pub const OPEN: i8 = 0;
/// The node's leaders stop proposing.
pub const PAUSE: i8 = 1;
/// If that pause still lasts, they propose the cut and go on.
pub const RESUME: i8 = 2;
/// Takes the next part of what the leaders have captured.
pub const REPORT: i8 = 3;
/// Keeps the holds for another [`LEASE_MS`], except in the `copied` logs.
pub const RENEW: i8 = 4;
/// Ends the cut and all its holds.
pub const RELEASE: i8 = 5;

pub const PAUSE_MS_MAX: i32 = 1000;
pub const LEASE_MS: u64 = 60_000;
/// A Fetch with this replica id reads the held records of the cut whose id is its replica epoch.
pub const CUT_REPLICA: i32 = -21000;
/// The error for a cut, pause or hold that the node does not have, or not any more.
pub const UNKNOWN_CUT: ErrorCode = ErrorCode::SnapshotNotFound;
pub const METADATA_LOG: i64 = 0;

message! {
    Cut request -> CutResponse
    pub struct CutRequest {
        /// Chosen at random by the client.
        cut: i64 [0..],
        step: i8 [0..],
        /// For `OPEN`: the topics that are not needed. Those that the login may not describe are left out too.
        skipped: Vec<Uuid> [0..],
        /// For `PAUSE`: when the pause ends by itself.
        pause_ms: i32 [0..],
        /// For `RESUME`: from the response to `PAUSE`.
        token: i64 [0..],
        /// For `RENEW`.
        copied: Vec<i64> [0..],
    }
}

message! {
    Cut response
    pub struct CutResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        token: i64 [0..],
        report: CutReport [0..],
        /// No further part of the report follows.
        is_complete: bool [0..],
    }
}

structure! {
    /// The state of some logs at the cut.
    pub struct CutReport {
        logs: Vec<CutLog> [0..],
        topics: Vec<CutTopic> [0..],
        /// From coordinators: the transactions that may lack a marker.
        transactions: Vec<CutTransaction> [0..],
        /// A group may be listed several times.
        groups: Vec<CutGroup> [0..],
        share_topics: Vec<CutShareTopic> [0..],
    }
}

structure! {
    /// A log that has applied the cut. Only a partition with records sets the other fields.
    pub struct CutLog {
        log: i64 [0..],
        start_offset: i64 [0..],
        stable_offset: i64 [0..],
        end_offset: i64 [0..],
        /// Tombstones before this offset may be gone.
        tombstone_horizon: i64 [0..],
        /// The transactions without a marker here.
        open: Vec<CutTransaction> [0..],
        shares: Vec<ShareProgress> [0..],
    }
}

structure! {
    pub struct CutTopic {
        name: Str [0..],
        topic_id: Uuid [0..],
        is_internal: bool [0..],
        /// One for each partition.
        logs: Vec<i64> [0..],
    }
}

structure! {
    pub struct CutTransaction {
        producer_id: i64 [0..],
        number: i64 [0..],
        /// Set by a partition.
        first_offset: i64 [0..],
        /// Set by a coordinator that has decided so.
        is_committed: bool [0..],
    }
}

structure! {
    pub struct CutGroup {
        group: Str [0..],
        /// The transaction whose offsets these are. -1 for committed offsets.
        producer_id: i64 [0..] = -1,
        number: i64 [0..],
        offsets: Vec<CutOffset> [0..],
    }
}

structure! {
    pub struct CutOffset {
        log: i64 [0..],
        offset: i64 [0..],
        leader_epoch: i32 [0..],
        metadata: Str [0..],
        /// Of two offsets for one group and log, that with the higher index counts.
        index: i64 [0..],
    }
}

structure! {
    /// What the coordinator knows about a share group in a topic.
    pub struct CutShareTopic {
        group: Str [0..],
        topic_id: Uuid [0..],
        /// The states in the partitions are being deleted.
        is_dropped: bool [0..],
        /// Without a state, these logs start as the group's configuration says, and all others at their beginning.
        unstarted: Vec<i64> [0..],
        /// Start offsets that replace the states of their logs. Only `log` and `offset` are set.
        resets: Vec<CutOffset> [0..],
    }
}

structure! {
    /// The delivery state of a share group in one partition.
    pub struct ShareProgress {
        group: Str [0..],
        start_offset: i64 [0..],
        /// Finished records, failed deliveries and pending dead letters, as in docs/reference/backup-format.md.
        ranges: Bytes [0..],
    }
}
