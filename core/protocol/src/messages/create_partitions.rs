//! CreatePartitions (37): more partitions for topics that exist.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    CreatePartitions request -> CreatePartitionsResponse
    pub struct CreatePartitionsRequest {
        topics: Vec<CreatePartitionsTopic> [0..],
        timeout_ms: i32 [0..],
        validate_only: bool [0..],
    }
}

structure! {
    pub struct CreatePartitionsTopic {
        name: Str [0..],
        /// The new total number of partitions.
        count: i32 [0..],
        /// The brokers of each new partition; `None` leaves them to the cluster.
        assignments: Option<Vec<CreatePartitionsAssignment>> [0..],
    }
}

structure! {
    pub struct CreatePartitionsAssignment {
        broker_ids: Vec<i32> [0..],
    }
}

message! {
    CreatePartitions response
    pub struct CreatePartitionsResponse {
        throttle_time_ms: i32 [0..],
        results: Vec<CreatePartitionsTopicResult> [0..],
    }
}

structure! {
    pub struct CreatePartitionsTopicResult {
        name: Str [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
