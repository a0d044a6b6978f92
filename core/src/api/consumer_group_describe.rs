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
        any_group::{Group, GroupType},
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
        let group = match visible(broker, context, (&group_id, GroupType::Consumer), known) {
            Ok(group) => group,
            Err((error, why)) => return Self { error_message: Some(why), ..Self::refused(group_id, error) },
        };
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

/// The members of a group of this type, if the client may describe all of their topics.
pub(super) fn visible<'a>(
    broker: &Broker,
    context: &RequestContext,
    (name, group_type): (&str, GroupType),
    known: Option<&'a Group>,
) -> Result<&'a ManagedGroup, (ErrorCode, Str)> {
    let Some(group) = known.filter(|known| known.group_type() == group_type).and_then(Group::managed) else {
        let error = if name.is_empty() { ErrorCode::InvalidGroupId } else { ErrorCode::GroupIdNotFound };
        return Err((error, groups::not_found_message(known)));
    };
    let access = access(broker, context);
    if !group.topics().values().all(|topic| access.may(Operation::Describe, Resource::Topic, &topic.name)) {
        let why = Str::from_static("the group reads topics that this user may not describe");
        return Err((ErrorCode::TopicAuthorizationFailed, why));
    }
    Ok(group)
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
