//! DescribeGroups (15): state and members of groups.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

/// The value of `authorized_operations` if they were not requested.
pub const OPERATIONS_NOT_ASKED_FOR: i32 = i32::MIN;

message! {
    DescribeGroups request -> DescribeGroupsResponse
    pub struct DescribeGroupsRequest {
        groups: Vec<Str> [0..],
        include_authorized_operations: bool [3..],
    }
}

message! {
    DescribeGroups response
    pub struct DescribeGroupsResponse {
        throttle_time_ms: i32 [1.., ignorable],
        groups: Vec<DescribedGroup> [0..],
    }
}

structure! {
    pub struct DescribedGroup {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [6.., ignorable],
        group_id: Str [0..],
        group_state: Str [0..],
        protocol_type: Str [0..],
        /// The name of the chosen protocol, if the group is stable.
        protocol_data: Str [0..],
        members: Vec<DescribedGroupMember> [0..],
        authorized_operations: i32 [3.., ignorable] = OPERATIONS_NOT_ASKED_FOR,
    }
}

structure! {
    pub struct DescribedGroupMember {
        member_id: Str [0..],
        group_instance_id: Option<Str> [4.., ignorable],
        client_id: Str [0..],
        client_host: Str [0..],
        member_metadata: Bytes [0..],
        member_assignment: Bytes [0..],
    }
}
