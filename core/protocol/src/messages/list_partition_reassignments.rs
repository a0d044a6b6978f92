//! ListPartitionReassignments (46): the reassignments in progress (KIP-455).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ListPartitionReassignments request -> ListPartitionReassignmentsResponse
    pub struct ListPartitionReassignmentsRequest {
        timeout_ms: i32 [0..] = 60_000,
        /// `None` requests all topics.
        topics: Option<Vec<ListPartitionReassignmentsTopics>> [0..],
    }
}

structure! {
    pub struct ListPartitionReassignmentsTopics {
        name: Str [0..],
        partition_indexes: Vec<i32> [0..],
    }
}

message! {
    ListPartitionReassignments response
    pub struct ListPartitionReassignmentsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        topics: Vec<OngoingTopicReassignment> [0..],
    }
}

structure! {
    pub struct OngoingTopicReassignment {
        name: Str [0..],
        partitions: Vec<OngoingPartitionReassignment> [0..],
    }
}

structure! {
    pub struct OngoingPartitionReassignment {
        partition_index: i32 [0..],
        replicas: Vec<i32> [0..],
        adding_replicas: Vec<i32> [0..],
        removing_replicas: Vec<i32> [0..],
    }
}
