//! OffsetDelete (47): deletes a group's offsets of topics that it no longer reads (KIP-496).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    OffsetDelete request -> OffsetDeleteResponse
    pub struct OffsetDeleteRequest {
        group_id: Str [0..],
        topics: Vec<OffsetDeleteRequestTopic> [0..],
    }
}

structure! {
    pub struct OffsetDeleteRequestTopic {
        name: Str [0..],
        partitions: Vec<OffsetDeleteRequestPartition> [0..],
    }
}

structure! {
    pub struct OffsetDeleteRequestPartition {
        partition_index: i32 [0..],
    }
}

message! {
    OffsetDelete response
    pub struct OffsetDeleteResponse {
        error_code: ErrorCode [0..],
        throttle_time_ms: i32 [0.., ignorable],
        topics: Vec<OffsetDeleteResponseTopic> [0..],
    }
}

structure! {
    pub struct OffsetDeleteResponseTopic {
        name: Str [0..],
        partitions: Vec<OffsetDeleteResponsePartition> [0..],
    }
}

structure! {
    pub struct OffsetDeleteResponsePartition {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
    }
}
