//! AlterPartitionReassignments (45): moves replicas to other brokers, or cancels such a move (KIP-455, KIP-860).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterPartitionReassignments request -> AlterPartitionReassignmentsResponse
    pub struct AlterPartitionReassignmentsRequest {
        timeout_ms: i32 [0..] = 60_000,
        allow_replication_factor_change: bool [1..] = true,
        topics: Vec<ReassignableTopic> [0..],
    }
}

structure! {
    pub struct ReassignableTopic {
        name: Str [0..],
        partitions: Vec<ReassignablePartition> [0..],
    }
}

structure! {
    pub struct ReassignablePartition {
        partition_index: i32 [0..],
        /// `None` cancels the move under way.
        replicas: Option<Vec<i32>> [0..],
    }
}

message! {
    AlterPartitionReassignments response
    pub struct AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32 [0..],
        allow_replication_factor_change: bool [1.., ignorable] = true,
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        responses: Vec<ReassignableTopicResponse> [0..],
    }
}

structure! {
    pub struct ReassignableTopicResponse {
        name: Str [0..],
        partitions: Vec<ReassignablePartitionResponse> [0..],
    }
}

structure! {
    pub struct ReassignablePartitionResponse {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
