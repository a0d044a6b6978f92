//! ShareAcknowledge (79): accepts, releases, rejects or renews records that a member has acquired (KIP-932).
//!
//! It uses the session of [`super::share_fetch`], and cannot open one.

use super::leader::{LeaderIdAndEpoch, NodeEndpoint};
use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// The offset holds no record for consumers.
pub const ACKNOWLEDGE_GAP: i8 = 0;
/// The record was processed.
pub const ACKNOWLEDGE_ACCEPT: i8 = 1;
/// The record should be delivered again.
pub const ACKNOWLEDGE_RELEASE: i8 = 2;
/// The record cannot be processed, and must not be delivered again.
pub const ACKNOWLEDGE_REJECT: i8 = 3;
/// The record is still being processed: its lock starts again (KIP-1222).
pub const ACKNOWLEDGE_RENEW: i8 = 4;

message! {
    ShareAcknowledge request -> ShareAcknowledgeResponse
    pub struct ShareAcknowledgeRequest {
        group_id: Option<Str> [0..],
        member_id: Option<Str> [0..],
        share_session_epoch: i32 [0..],
        /// Must be set if any type is [`ACKNOWLEDGE_RENEW`].
        is_renew_ack: bool [2..],
        topics: Vec<AcknowledgeTopic> [0..],
    }
}

structure! {
    pub struct AcknowledgeTopic {
        topic_id: Uuid [0..],
        partitions: Vec<AcknowledgePartition> [0..],
    }
}

structure! {
    pub struct AcknowledgePartition {
        partition_index: i32 [0..],
        /// In ascending order and without overlaps.
        acknowledgement_batches: Vec<AcknowledgementBatch> [0..],
    }
}

structure! {
    /// A range of offsets. Both ends are included.
    pub struct AcknowledgementBatch {
        first_offset: i64 [0..],
        last_offset: i64 [0..],
        /// One type for the whole range, or one for each offset.
        acknowledge_types: Vec<i8> [0..],
    }
}

message! {
    ShareAcknowledge response
    pub struct ShareAcknowledgeResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// How long renewed records stay locked.
        acquisition_lock_timeout_ms: i32 [2.., ignorable],
        responses: Vec<ShareAcknowledgeTopicResponse> [0..],
        /// The addresses of the current leaders that the partition errors refer to.
        node_endpoints: Vec<NodeEndpoint> [0..],
    }
}

structure! {
    pub struct ShareAcknowledgeTopicResponse {
        topic_id: Uuid [0..],
        partitions: Vec<ShareAcknowledgePartitionData> [0..],
    }
}

structure! {
    /// Kafka's schema calls this PartitionData.
    pub struct ShareAcknowledgePartitionData {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        current_leader: LeaderIdAndEpoch [0..],
    }
}
