//! DescribeShareGroupOffsets (90): the start offsets and lags of share groups (KIP-932, KIP-1226).

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    DescribeShareGroupOffsets request -> DescribeShareGroupOffsetsResponse
    pub struct DescribeShareGroupOffsetsRequest {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup> [0..],
    }
}

structure! {
    pub struct DescribeShareGroupOffsetsRequestGroup {
        group_id: Str [0..],
        /// `None` asks for all.
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic>> [0..],
    }
}

structure! {
    pub struct DescribeShareGroupOffsetsRequestTopic {
        topic_name: Str [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    DescribeShareGroupOffsets response
    pub struct DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32 [0..],
        groups: Vec<DescribeShareGroupOffsetsResponseGroup> [0..],
    }
}

structure! {
    pub struct DescribeShareGroupOffsetsResponseGroup {
        group_id: Str [0..],
        topics: Vec<DescribeShareGroupOffsetsResponseTopic> [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}

structure! {
    pub struct DescribeShareGroupOffsetsResponseTopic {
        topic_name: Str [0..],
        topic_id: Uuid [0..],
        partitions: Vec<DescribeShareGroupOffsetsResponsePartition> [0..],
    }
}

structure! {
    pub struct DescribeShareGroupOffsetsResponsePartition {
        partition_index: i32 [0..],
        /// Every record below it is finished. -1 if the group has no state for the partition.
        start_offset: i64 [0..],
        leader_epoch: i32 [0..],
        /// The number of unfinished records, or -1 if it is not known.
        lag: i64 [1.., ignorable] = -1,
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
