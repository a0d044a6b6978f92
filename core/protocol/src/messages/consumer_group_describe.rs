//! ConsumerGroupDescribe (69): state, epochs and members of consumer groups (KIP-848).

use super::describe_groups::OPERATIONS_NOT_ASKED_FOR;
use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// The `member_type` of a member that uses JoinGroup and SyncGroup.
pub const MEMBER_TYPE_CLASSIC: i8 = 0;
/// The `member_type` of a member that uses ConsumerGroupHeartbeat.
pub const MEMBER_TYPE_CONSUMER: i8 = 1;

message! {
    ConsumerGroupDescribe request -> ConsumerGroupDescribeResponse
    pub struct ConsumerGroupDescribeRequest {
        group_ids: Vec<Str> [0..],
        include_authorized_operations: bool [0..],
    }
}

message! {
    ConsumerGroupDescribe response
    pub struct ConsumerGroupDescribeResponse {
        throttle_time_ms: i32 [0..],
        groups: Vec<DescribedConsumerGroup> [0..],
    }
}

structure! {
    /// Kafka's schema calls this DescribedGroup.
    pub struct DescribedConsumerGroup {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        group_id: Str [0..],
        group_state: Str [0..],
        group_epoch: i32 [0..],
        /// The group epoch for which the target assignment was computed.
        assignment_epoch: i32 [0..],
        assignor_name: Str [0..],
        members: Vec<ConsumerGroupMember> [0..],
        authorized_operations: i32 [0..] = OPERATIONS_NOT_ASKED_FOR,
    }
}

structure! {
    /// Kafka's schema calls this Member.
    pub struct ConsumerGroupMember {
        member_id: Str [0..],
        instance_id: Option<Str> [0..],
        rack_id: Option<Str> [0..],
        member_epoch: i32 [0..],
        client_id: Str [0..],
        client_host: Str [0..],
        subscribed_topic_names: Vec<Str> [0..],
        subscribed_topic_regex: Option<Str> [0..],
        assignment: DescribedAssignment [0..],
        target_assignment: DescribedAssignment [0..],
        /// -1 if unknown.
        member_type: i8 [1.., ignorable] = -1,
    }
}

structure! {
    /// Kafka's schema calls this Assignment.
    pub struct DescribedAssignment {
        topic_partitions: Vec<DescribedTopicPartitions> [0..],
    }
}

structure! {
    /// Kafka's schema calls this TopicPartitions.
    pub struct DescribedTopicPartitions {
        topic_id: Uuid [0..],
        topic_name: Str [0..],
        partitions: Vec<i32> [0..],
    }
}
