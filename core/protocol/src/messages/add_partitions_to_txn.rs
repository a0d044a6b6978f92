//! AddPartitionsToTxn (24): adds partitions to a transaction (KIP-98). Versions above 3 are for brokers.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AddPartitionsToTxn request -> AddPartitionsToTxnResponse
    pub struct AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: Str [0..=3],
        v3_and_below_producer_id: i64 [0..=3],
        v3_and_below_producer_epoch: i16 [0..=3],
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic> [0..=3],
    }
}

structure! {
    pub struct AddPartitionsToTxnTopic {
        name: Str [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    AddPartitionsToTxn response
    pub struct AddPartitionsToTxnResponse {
        throttle_time_ms: i32 [0..],
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult> [0..=3],
    }
}

structure! {
    pub struct AddPartitionsToTxnTopicResult {
        name: Str [0..],
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> [0..],
    }
}

structure! {
    pub struct AddPartitionsToTxnPartitionResult {
        partition_index: i32 [0..],
        partition_error_code: ErrorCode [0..],
    }
}
