//! OffsetFetch (9): returns a consumer group's committed offsets.

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    OffsetFetch request -> OffsetFetchResponse
    pub struct OffsetFetchRequest {
        group_id: Str [0..=7],
        /// `None` asks for all; from version 2 on.
        topics: Option<Vec<OffsetFetchRequestTopic>> [0..=7, null 2..=7] = Some(Vec::new()),
        /// From version 8 on, instead of the fields above (KIP-709).
        groups: Vec<OffsetFetchRequestGroup> [8..],
        /// Wait for transactions with pending offset commits (KIP-447).
        require_stable: bool [7..],
    }
}

structure! {
    pub struct OffsetFetchRequestTopic {
        name: Str [0..=9, ignorable],
        /// Replaces the topic name (KIP-848).
        topic_id: Uuid [10.., ignorable],
        partition_indexes: Vec<i32> [0..],
    }
}

structure! {
    pub struct OffsetFetchRequestGroup {
        group_id: Str [8..],
        member_id: Option<Str> [9.., ignorable],
        member_epoch: i32 [9.., ignorable] = -1,
        topics: Option<Vec<OffsetFetchRequestTopic>> [8..],
    }
}

message! {
    OffsetFetch response
    pub struct OffsetFetchResponse {
        throttle_time_ms: i32 [3.., ignorable],
        topics: Vec<OffsetFetchResponseTopic> [0..=7],
        error_code: ErrorCode [2..=7, ignorable],
        groups: Vec<OffsetFetchResponseGroup> [8..],
    }
}

structure! {
    pub struct OffsetFetchResponseTopic {
        name: Str [0..=9, ignorable],
        /// Replaces the topic name (KIP-848).
        topic_id: Uuid [10.., ignorable],
        partitions: Vec<OffsetFetchResponsePartition> [0..],
    }
}

structure! {
    pub struct OffsetFetchResponsePartition {
        partition_index: i32 [0..],
        /// -1 if nothing is committed.
        committed_offset: i64 [0..] = -1,
        committed_leader_epoch: i32 [5.., ignorable] = -1,
        metadata: Option<Str> [0..] = Some(Str::default()),
        error_code: ErrorCode [0..],
    }
}

structure! {
    pub struct OffsetFetchResponseGroup {
        group_id: Str [8..],
        topics: Vec<OffsetFetchResponseTopic> [8..],
        error_code: ErrorCode [8..],
    }
}
