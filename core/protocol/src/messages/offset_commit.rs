//! OffsetCommit (8): stores a consumer group's offsets.

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// Kauri's own generation, with which a mirror copies offsets into a group without members. The coordinator ignores
/// each offset that is not above the committed one and the last copied one, and those of topics that are no mirrors.
pub const MIRROR_GENERATION: i32 = -21000;
/// As [`MIRROR_GENERATION`], for offsets that are lower at the source, or deleted there (-1). Only copies follow them.
/// POLICY_VIOLATION says that the source has reset an offset from which the group has continued here.
pub const REWIND_GENERATION: i32 = -21001;

message! {
    OffsetCommit request -> OffsetCommitResponse
    pub struct OffsetCommitRequest {
        group_id: Str [0..],
        /// -1 for a client that stores offsets without being a member.
        generation_id_or_member_epoch: i32 [1.., ignorable] = -1,
        member_id: Str [1.., ignorable],
        group_instance_id: Option<Str> [7..],
        retention_time_ms: i64 [2..=4, ignorable] = -1,
        topics: Vec<OffsetCommitRequestTopic> [0..],
    }
}

structure! {
    pub struct OffsetCommitRequestTopic {
        name: Str [0..=9, ignorable],
        /// Replaces the topic name (KIP-848).
        topic_id: Uuid [10.., ignorable],
        partitions: Vec<OffsetCommitRequestPartition> [0..],
    }
}

structure! {
    pub struct OffsetCommitRequestPartition {
        partition_index: i32 [0..],
        /// The offset of the next record to read.
        committed_offset: i64 [0..],
        committed_leader_epoch: i32 [6.., ignorable] = -1,
        committed_metadata: Option<Str> [0..],
    }
}

message! {
    OffsetCommit response
    pub struct OffsetCommitResponse {
        throttle_time_ms: i32 [3.., ignorable],
        topics: Vec<OffsetCommitResponseTopic> [0..],
    }
}

structure! {
    pub struct OffsetCommitResponseTopic {
        name: Str [0..=9, ignorable],
        /// Replaces the topic name (KIP-848).
        topic_id: Uuid [10.., ignorable],
        partitions: Vec<OffsetCommitResponsePartition> [0..],
    }
}

structure! {
    pub struct OffsetCommitResponsePartition {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
    }
}
