//! LeaveGroup (13): members leave, or are removed by an administrator (KIP-345).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    LeaveGroup request -> LeaveGroupResponse
    pub struct LeaveGroupRequest {
        group_id: Str [0..],
        /// Replaced by `members` from version 3 on.
        member_id: Str [0..=2],
        members: Vec<MemberIdentity> [3..],
    }
}

structure! {
    /// Identifies a member by member id, instance id, or both.
    pub struct MemberIdentity {
        member_id: Str [3..],
        group_instance_id: Option<Str> [3..],
        reason: Option<Str> [5.., ignorable],
    }
}

message! {
    LeaveGroup response
    pub struct LeaveGroupResponse {
        throttle_time_ms: i32 [1.., ignorable],
        error_code: ErrorCode [0..],
        members: Vec<MemberResponse> [3..],
    }
}

structure! {
    pub struct MemberResponse {
        member_id: Str [3..],
        group_instance_id: Option<Str> [3..],
        error_code: ErrorCode [3..],
    }
}
