//! ShareFetch (78): acknowledges records and acquires more, for a member of a share group (KIP-932).

use super::leader::{LeaderIdAndEpoch, NodeEndpoint};
use super::share_acknowledge::AcknowledgementBatch;
use crate::error::ErrorCode;
use crate::wire::{Records, Str, Uuid};

/// The share session epoch that opens a session. Each further request adds 1.
pub const OPEN_SESSION_EPOCH: i32 = 0;
/// The share session epoch that closes a session and releases its records.
pub const CLOSE_SESSION_EPOCH: i32 = -1;

/// The acquire mode that rounds `max_records` up to the end of a batch (KIP-1206).
pub const ACQUIRE_BATCH_OPTIMIZED: i8 = 0;
/// The acquire mode that never exceeds `max_records` (KIP-1206).
pub const ACQUIRE_RECORD_LIMIT: i8 = 1;

message! {
    ShareFetch request -> ShareFetchResponse
    pub struct ShareFetchRequest {
        group_id: Option<Str> [0..],
        member_id: Option<Str> [0..],
        share_session_epoch: i32 [0..],
        max_wait_ms: i32 [0..],
        min_bytes: i32 [0..],
        max_bytes: i32 [0..] = i32::MAX,
        max_records: i32 [1..],
        /// How many records the client would like in each range of acquired records.
        batch_size: i32 [1..],
        share_acquire_mode: i8 [2.., ignorable] = ACQUIRE_BATCH_OPTIMIZED,
        /// Whether the request renews locks. If so, it must not ask for records (KIP-1222).
        is_renew_ack: bool [2..],
        /// Partitions to add to the session, and partitions with acknowledgements.
        topics: Vec<ShareFetchTopic> [0..],
        forgotten_topics_data: Vec<ShareForgottenTopic> [0..],
    }
}

structure! {
    /// Kafka's schema calls this FetchTopic.
    pub struct ShareFetchTopic {
        topic_id: Uuid [0..],
        partitions: Vec<ShareFetchPartition> [0..],
    }
}

structure! {
    /// Kafka's schema calls this FetchPartition.
    pub struct ShareFetchPartition {
        partition_index: i32 [0..],
        acknowledgement_batches: Vec<AcknowledgementBatch> [0..],
    }
}

structure! {
    /// Kafka's schema calls this ForgottenTopic.
    pub struct ShareForgottenTopic {
        topic_id: Uuid [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    ShareFetch response
    pub struct ShareFetchResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// How long the acquired records stay locked.
        acquisition_lock_timeout_ms: i32 [1..],
        responses: Vec<ShareFetchableTopicResponse> [0..],
        /// The addresses of the current leaders that the partition errors refer to.
        node_endpoints: Vec<NodeEndpoint> [0..],
    }
}

structure! {
    pub struct ShareFetchableTopicResponse {
        topic_id: Uuid [0..],
        partitions: Vec<ShareFetchPartitionData> [0..],
    }
}

structure! {
    /// Kafka's schema calls this PartitionData.
    pub struct ShareFetchPartitionData {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        acknowledge_error_code: ErrorCode [0..],
        acknowledge_error_message: Option<Str> [0..],
        current_leader: LeaderIdAndEpoch [0..],
        /// Whole batches, which may hold records that were not acquired. Never `None` from version 1 on.
        records: Option<Records> [0.., null 0..=0] = Some(Records::new()),
        acquired_records: Vec<AcquiredRecords> [0..],
    }
}

structure! {
    /// A range of offsets that are now locked for the member. Both ends are included.
    pub struct AcquiredRecords {
        first_offset: i64 [0..],
        last_offset: i64 [0..],
        /// 1 for the first delivery.
        delivery_count: i16 [0..],
    }
}
