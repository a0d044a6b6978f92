//! JoinGroup (11): a member joins a group, or rejoins for the next generation (KIP-62, KIP-345, KIP-394).

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    JoinGroup request -> JoinGroupResponse
    pub struct JoinGroupRequest {
        group_id: Str [0..],
        session_timeout_ms: i32 [0..],
        /// Version 0 lacks this field and uses the session timeout.
        rebalance_timeout_ms: i32 [1.., ignorable] = -1,
        /// Empty until the coordinator assigns a member id.
        member_id: Str [0..],
        /// Set for a static member.
        group_instance_id: Option<Str> [5..],
        protocol_type: Str [0..],
        /// In order of preference.
        protocols: Vec<JoinGroupRequestProtocol> [0..],
        reason: Option<Str> [8.., ignorable],
    }
}

structure! {
    pub struct JoinGroupRequestProtocol {
        name: Str [0..],
        metadata: Bytes [0..],
    }
}

message! {
    JoinGroup response
    pub struct JoinGroupResponse {
        throttle_time_ms: i32 [2.., ignorable],
        error_code: ErrorCode [0..],
        generation_id: i32 [0..] = -1,
        protocol_type: Option<Str> [7.., ignorable],
        /// `None` only from version 7 on.
        protocol_name: Option<Str> [0.., null 7..] = Some(Str::default()),
        leader: Str [0..],
        /// A static leader has rejoined and must keep the existing assignment (KIP-814).
        skip_assignment: bool [9..],
        member_id: Str [0..],
        /// All members, in the response to the leader; otherwise empty.
        members: Vec<JoinGroupResponseMember> [0..],
    }
}

structure! {
    pub struct JoinGroupResponseMember {
        member_id: Str [0..],
        group_instance_id: Option<Str> [5.., ignorable],
        metadata: Bytes [0..],
    }
}
