//! ShareGroupHeartbeat (76): joins, stays in and leaves a share group (KIP-932).
//!
//! The special member epochs are those of [`super::consumer_group_heartbeat`].

use super::consumer_group_heartbeat::Assignment;
use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    /// Except in a join, a field that is `None` has not changed since the last heartbeat.
    ShareGroupHeartbeat request -> ShareGroupHeartbeatResponse
    pub struct ShareGroupHeartbeatRequest {
        group_id: Str [0..],
        /// Chosen by the client.
        member_id: Str [0..],
        member_epoch: i32 [0..],
        rack_id: Option<Str> [0..],
        subscribed_topic_names: Option<Vec<Str>> [0..],
    }
}

message! {
    ShareGroupHeartbeat response
    pub struct ShareGroupHeartbeatResponse {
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
