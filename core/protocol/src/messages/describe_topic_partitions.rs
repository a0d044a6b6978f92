//! DescribeTopicPartitions (75): describes topics and their partitions, with pagination (KIP-966).

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    DescribeTopicPartitions request -> DescribeTopicPartitionsResponse
    pub struct DescribeTopicPartitionsRequest {
        /// An empty list requests all topics.
        topics: Vec<TopicRequest> [0..],
        response_partition_limit: i32 [0..] = 2000,
        /// The first partition of the requested page.
        cursor: Option<Cursor> [0..],
    }
}

structure! {
    pub struct TopicRequest {
        name: Str [0..],
    }
}

structure! {
    pub struct Cursor {
        topic_name: Str [0..],
        partition_index: i32 [0..],
    }
}
nullable!(Cursor);

message! {
    DescribeTopicPartitions response
    pub struct DescribeTopicPartitionsResponse {
        throttle_time_ms: i32 [0.., ignorable],
        topics: Vec<DescribedTopic> [0..],
        /// The first partition of the next page; `None` on the last page.
        next_cursor: Option<Cursor> [0..],
    }
}

structure! {
    pub struct DescribedTopic {
        error_code: ErrorCode [0..],
        name: Option<Str> [0..] = Some(Str::default()),
        topic_id: Uuid [0.., ignorable],
        is_internal: bool [0.., ignorable],
        partitions: Vec<DescribedPartition> [0..],
        topic_authorized_operations: i32 [0..] = i32::MIN,
    }
}

structure! {
    pub struct DescribedPartition {
        error_code: ErrorCode [0..],
        partition_index: i32 [0..],
        leader_id: i32 [0..],
        leader_epoch: i32 [0.., ignorable] = -1,
        replica_nodes: Vec<i32> [0..],
        isr_nodes: Vec<i32> [0..],
        eligible_leader_replicas: Option<Vec<i32>> [0..],
        last_known_elr: Option<Vec<i32>> [0..],
        offline_replicas: Vec<i32> [0.., ignorable],
    }
}
