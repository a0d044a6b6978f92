//! ConsumerGroupDescribe: a linearizable read of the state, epochs and members of consumer groups (KIP-848).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
        consumer_group_describe::{
            ConsumerGroupMember, DescribedAssignment, DescribedConsumerGroup, DescribedTopicPartitions,
            MEMBER_TYPE_CLASSIC, MEMBER_TYPE_CONSUMER,
        },
        consumer_group_heartbeat::STATIC_LEAVE_EPOCH,
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, groups, groups::Described, member_heartbeat};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::{Group, Kind},
        managed::{
            ManagedGroup,
            member::{Member, Partitions},
        },
        names::MemberId,
    },
    ids::TopicId,
    time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> Progress {
    groups::describe::<DescribedConsumerGroup>(
        broker,
        context,
        request.group_ids,
        request.include_authorized_operations,
    )
}

impl Described for DescribedConsumerGroup {
    fn refused(group_id: Str, error_code: ErrorCode) -> Self {
        Self { group_id, error_code, ..Default::default() }
    }

    fn new(broker: &Broker, context: &RequestContext, group_id: Str, known: Option<&Group>, operations: i32) -> Self {
        let Some(Kind::Consumer(group)) = known.map(Group::kind) else {
            let error = if group_id.is_empty() { ErrorCode::InvalidGroupId } else { ErrorCode::GroupIdNotFound };
            return Self { error_message: Some(groups::why_not_found(known)), ..Self::refused(group_id, error) };
        };
        let access = access(broker, context);
        if !group.topics().values().all(|topic| access.may(Operation::Describe, Resource::Topic, &topic.name)) {
            let error_message = Some(Str::from_static("the group reads topics that this user may not describe"));
            return Self { error_message, ..Self::refused(group_id, ErrorCode::TopicAuthorizationFailed) };
        }
        Self {
            group_id,
            group_state: Str::from_static(group.state_name()),
            group_epoch: group.epoch(),
            assignment_epoch: group.target_epoch(),
            assignor_name: Str::from_static(group.assignor().name()),
            members: group.members().iter().map(|(id, member)| describe(group, id, member)).collect(),
            authorized_operations: operations,
            ..Default::default()
        }
    }

    fn respond(context: &RequestContext, groups: Vec<Self>) -> Progress {
        done(context, &ConsumerGroupDescribeResponse { groups, ..Default::default() })
    }
}

fn describe(group: &ManagedGroup, id: &MemberId, member: &Member) -> ConsumerGroupMember {
    let (settings, profile) = (&member.settings, &member.settings.profile);
    ConsumerGroupMember {
        member_id: Str::from(id.as_str()),
        instance_id: profile.instance.as_ref().map(|instance| Str::from(instance.as_str())),
        rack_id: settings.rack.as_deref().map(Str::from),
        member_epoch: if member.is_away { STATIC_LEAVE_EPOCH } else { member.epoch },
        client_id: Str::from(&*profile.client),
        client_host: Str::from(&*profile.host),
        subscribed_topic_names: settings.subscription.names.iter().map(|name| Str::from(&**name)).collect(),
        subscribed_topic_regex: settings.subscription.regex.as_deref().map(Str::from),
        assignment: assignment(group, &member.assignment()),
        target_assignment: assignment(group, &member.target),
        member_type: if member.is_classic() { MEMBER_TYPE_CLASSIC } else { MEMBER_TYPE_CONSUMER },
    }
}

/// Some of a group's partitions, with the names of their topics.
pub(super) fn assignment(group: &ManagedGroup, partitions: &Partitions) -> DescribedAssignment {
    let topics = member_heartbeat::by_topic(partitions).into_iter().map(|topic| DescribedTopicPartitions {
        topic_id: topic.topic_id,
        topic_name: Str::from(&*group.topics()[&TopicId(topic.topic_id)].name),
        partitions: topic.partitions,
    });
    DescribedAssignment { topic_partitions: topics.collect() }
}
