//! TxnOffsetCommit (28): commits a consumer group's offsets within a transaction (KIP-98, KIP-447).

use super::offset_commit::OffsetCommitResponsePartition;
use crate::wire::{Str, Uuid};

message! {
    TxnOffsetCommit request -> TxnOffsetCommitResponse
    pub struct TxnOffsetCommitRequest {
        transactional_id: Str [0..],
        group_id: Str [0..],
        producer_id: i64 [0..],
        producer_epoch: i16 [0..],
        /// -1 if the client is fenced only by its transactional id, and not by the group's generation.
        generation_id: i32 [3..] = -1,
        member_id: Str [3..],
        group_instance_id: Option<Str> [3..],
        topics: Vec<TxnOffsetCommitRequestTopic> [0..],
    }
}

structure! {
    pub struct TxnOffsetCommitRequestTopic {
        name: Str [0..=5, ignorable],
        /// Replaces the topic name (KIP-1319).
        topic_id: Uuid [6.., ignorable],
        partitions: Vec<TxnOffsetCommitRequestPartition> [0..],
    }
}

structure! {
    pub struct TxnOffsetCommitRequestPartition {
        partition_index: i32 [0..],
        /// The offset of the next record to read.
        committed_offset: i64 [0..],
        committed_leader_epoch: i32 [2.., ignorable] = -1,
        committed_metadata: Option<Str> [0..],
    }
}

message! {
    TxnOffsetCommit response
    pub struct TxnOffsetCommitResponse {
        throttle_time_ms: i32 [0..],
        topics: Vec<TxnOffsetCommitResponseTopic> [0..],
    }
}

structure! {
    pub struct TxnOffsetCommitResponseTopic {
        name: Str [0..=5, ignorable],
        topic_id: Uuid [6.., ignorable],
        partitions: Vec<OffsetCommitResponsePartition> [0..],
    }
}
