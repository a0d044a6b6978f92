//! AlterShareGroupOffsets (91): sets the start offsets of a share group that has no members (KIP-932).

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    AlterShareGroupOffsets request -> AlterShareGroupOffsetsResponse
    pub struct AlterShareGroupOffsetsRequest {
        group_id: Str [0..],
        topics: Vec<AlterShareGroupOffsetsRequestTopic> [0..],
    }
}

structure! {
    pub struct AlterShareGroupOffsetsRequestTopic {
        topic_name: Str [0..],
        partitions: Vec<AlterShareGroupOffsetsRequestPartition> [0..],
    }
}

structure! {
    pub struct AlterShareGroupOffsetsRequestPartition {
        partition_index: i32 [0..],
        start_offset: i64 [0..],
    }
}

message! {
    AlterShareGroupOffsets response
    pub struct AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        responses: Vec<AlterShareGroupOffsetsResponseTopic> [0..],
    }
}

structure! {
    pub struct AlterShareGroupOffsetsResponseTopic {
        topic_name: Str [0..],
        topic_id: Uuid [0..],
        partitions: Vec<AlterShareGroupOffsetsResponsePartition> [0..],
    }
}

structure! {
    pub struct AlterShareGroupOffsetsResponsePartition {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
