//! DescribeProducers (61): a partition's state of idempotent and transactional producers (KIP-664).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeProducers request -> DescribeProducersResponse
    pub struct DescribeProducersRequest {
        topics: Vec<DescribeProducersTopicRequest> [0..],
    }
}

structure! {
    pub struct DescribeProducersTopicRequest {
        name: Str [0..],
        partition_indexes: Vec<i32> [0..],
    }
}

message! {
    DescribeProducers response
    pub struct DescribeProducersResponse {
        throttle_time_ms: i32 [0..],
        topics: Vec<DescribeProducersTopicResponse> [0..],
    }
}

structure! {
    pub struct DescribeProducersTopicResponse {
        name: Str [0..],
        partitions: Vec<DescribeProducersPartitionResponse> [0..],
    }
}

structure! {
    pub struct DescribeProducersPartitionResponse {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        active_producers: Vec<ProducerState> [0..],
    }
}

structure! {
    pub struct ProducerState {
        producer_id: i64 [0..],
        producer_epoch: i32 [0..],
        last_sequence: i32 [0..] = -1,
        /// Milliseconds since 1970.
        last_timestamp: i64 [0..] = -1,
        coordinator_epoch: i32 [0..],
        /// -1 if no transaction is open.
        current_txn_start_offset: i64 [0..] = -1,
    }
}
