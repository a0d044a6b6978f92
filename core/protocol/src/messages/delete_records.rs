//! DeleteRecords (21): deletes the records of partitions before an offset (KIP-107).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DeleteRecords request -> DeleteRecordsResponse
    pub struct DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic> [0..],
        timeout_ms: i32 [0..],
    }
}

structure! {
    pub struct DeleteRecordsTopic {
        name: Str [0..],
        partitions: Vec<DeleteRecordsPartition> [0..],
    }
}

structure! {
    pub struct DeleteRecordsPartition {
        partition_index: i32 [0..],
        /// Records before this offset are deleted; -1 means the high watermark.
        offset: i64 [0..],
    }
}

message! {
    DeleteRecords response
    pub struct DeleteRecordsResponse {
        throttle_time_ms: i32 [0..],
        topics: Vec<DeleteRecordsTopicResult> [0..],
    }
}

structure! {
    pub struct DeleteRecordsTopicResult {
        name: Str [0..],
        partitions: Vec<DeleteRecordsPartitionResult> [0..],
    }
}

structure! {
    pub struct DeleteRecordsPartitionResult {
        partition_index: i32 [0..],
        /// The first offset that is left; -1 with an error.
        low_watermark: i64 [0..] = -1,
        error_code: ErrorCode [0..],
    }
}
