//! ConsumerGroupHeartbeat (68): joins, stays in and leaves a consumer group whose coordinator assigns (KIP-848).

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// The member epoch with which a member joins a consumer or share group.
pub const JOIN_EPOCH: i32 = 0;
/// The member epoch with which a member leaves a consumer or share group.
pub const LEAVE_EPOCH: i32 = -1;
/// The member epoch with which a static member leaves and keeps its partitions for its successor.
pub const STATIC_LEAVE_EPOCH: i32 = -2;

message! {
    /// Except in a join, a field that is `None` or -1 has not changed since the last heartbeat.
    ConsumerGroupHeartbeat request -> ConsumerGroupHeartbeatResponse
    pub struct ConsumerGroupHeartbeatRequest {
        group_id: Str [0..],
        /// Chosen by the client from version 1 on (KIP-1082).
        member_id: Str [0..],
        member_epoch: i32 [0..],
        instance_id: Option<Str> [0..],
        rack_id: Option<Str> [0..],
        /// How long the member may take to revoke partitions.
        rebalance_timeout_ms: i32 [0..] = -1,
        subscribed_topic_names: Option<Vec<Str>> [0..],
        /// In RE2's syntax. The empty string ends a subscription by regular expression.
        subscribed_topic_regex: Option<Str> [1..],
        server_assignor: Option<Str> [0..],
        /// The partitions that the member owns.
        topic_partitions: Option<Vec<TopicPartitions>> [0..],
    }
}

structure! {
    pub struct TopicPartitions {
        topic_id: Uuid [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    ConsumerGroupHeartbeat response
    pub struct ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        member_id: Option<Str> [0..],
        member_epoch: i32 [0..],
        heartbeat_interval_ms: i32 [0..],
        /// `None` if it has not changed.
        assignment: Option<Assignment> [0..],
    }
}

structure! {
    /// All partitions that a member may use.
    pub struct Assignment {
        topic_partitions: Vec<TopicPartitions> [0..],
    }
}
nullable!(Assignment);
