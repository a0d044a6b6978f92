//! SyncGroup (14): the group's leader submits the assignments, and each member receives its own.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    SyncGroup request -> SyncGroupResponse
    pub struct SyncGroupRequest {
        group_id: Str [0..],
        generation_id: i32 [0..],
        member_id: Str [0..],
        group_instance_id: Option<Str> [3..],
        protocol_type: Option<Str> [5.., ignorable],
        protocol_name: Option<Str> [5.., ignorable],
        /// Empty unless the sender is the group's leader.
        assignments: Vec<SyncGroupRequestAssignment> [0..],
    }
}

structure! {
    pub struct SyncGroupRequestAssignment {
        member_id: Str [0..],
        assignment: Bytes [0..],
    }
}

message! {
    SyncGroup response
    pub struct SyncGroupResponse {
        throttle_time_ms: i32 [1.., ignorable],
        error_code: ErrorCode [0..],
        protocol_type: Option<Str> [5.., ignorable],
        protocol_name: Option<Str> [5.., ignorable],
        assignment: Bytes [0..],
    }
}
