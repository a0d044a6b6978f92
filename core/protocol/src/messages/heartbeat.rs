//! Heartbeat (12): keeps a member's session alive, and reports a rebalance.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    Heartbeat request -> HeartbeatResponse
    pub struct HeartbeatRequest {
        group_id: Str [0..],
        generation_id: i32 [0..],
        member_id: Str [0..],
        group_instance_id: Option<Str> [3..],
    }
}

message! {
    Heartbeat response
    pub struct HeartbeatResponse {
        throttle_time_ms: i32 [1.., ignorable],
        error_code: ErrorCode [0..],
    }
}
