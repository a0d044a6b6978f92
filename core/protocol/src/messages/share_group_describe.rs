//! ShareGroupDescribe (77): state, epochs and members of share groups (KIP-932).

use super::consumer_group_describe::DescribedAssignment;
use super::describe_groups::OPERATIONS_NOT_ASKED_FOR;
use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ShareGroupDescribe request -> ShareGroupDescribeResponse
    pub struct ShareGroupDescribeRequest {
        group_ids: Vec<Str> [0..],
        include_authorized_operations: bool [0..],
    }
}

message! {
    ShareGroupDescribe response
    pub struct ShareGroupDescribeResponse {
        throttle_time_ms: i32 [0..],
        groups: Vec<DescribedShareGroup> [0..],
    }
}

structure! {
    /// Kafka's schema calls this DescribedGroup.
    pub struct DescribedShareGroup {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        group_id: Str [0..],
        group_state: Str [0..],
        group_epoch: i32 [0..],
        /// The group epoch for which the target assignment was computed.
        assignment_epoch: i32 [0..],
        assignor_name: Str [0..],
        members: Vec<ShareGroupMember> [0..],
        authorized_operations: i32 [0..] = OPERATIONS_NOT_ASKED_FOR,
    }
}

structure! {
    /// Kafka's schema calls this Member.
    pub struct ShareGroupMember {
        member_id: Str [0..],
        rack_id: Option<Str> [0..],
        member_epoch: i32 [0..],
        client_id: Str [0..],
        client_host: Str [0..],
        subscribed_topic_names: Vec<Str> [0..],
        assignment: DescribedAssignment [0..],
    }
}
