//! OffsetForLeaderEpoch (23): the end offset of a leader epoch, by which consumers detect log truncation (KIP-320).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    OffsetForLeaderEpoch request -> OffsetForLeaderEpochResponse
    pub struct OffsetForLeaderEpochRequest {
        /// -1 for consumers.
        replica_id: i32 [3.., ignorable] = -2,
        topics: Vec<OffsetForLeaderTopic> [0..],
    }
}

structure! {
    pub struct OffsetForLeaderTopic {
        topic: Str [0..],
        partitions: Vec<OffsetForLeaderPartition> [0..],
    }
}

structure! {
    pub struct OffsetForLeaderPartition {
        partition: i32 [0..],
        /// The epoch that the client believes to be current; -1 if it does not say.
        current_leader_epoch: i32 [2.., ignorable] = -1,
        /// The epoch to look up.
        leader_epoch: i32 [0..],
    }
}

message! {
    OffsetForLeaderEpoch response
    pub struct OffsetForLeaderEpochResponse {
        throttle_time_ms: i32 [2.., ignorable],
        topics: Vec<OffsetForLeaderTopicResult> [0..],
    }
}

structure! {
    pub struct OffsetForLeaderTopicResult {
        topic: Str [0..],
        partitions: Vec<EpochEndOffset> [0..],
    }
}

structure! {
    pub struct EpochEndOffset {
        error_code: ErrorCode [0..],
        partition: i32 [0..],
        /// The requested epoch, or the latest earlier epoch that has records.
        leader_epoch: i32 [1.., ignorable] = -1,
        /// The offset after the epoch's last record; -1 if the epoch is unknown.
        end_offset: i64 [0..] = -1,
    }
}
