//! ConsumerGroupHeartbeat: joins, stays in and leaves a consumer group whose coordinator assigns (KIP-848).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
        consumer_group_heartbeat::{JOIN_EPOCH, STATIC_LEAVE_EPOCH, TopicPartitions},
    },
    wire::Str,
};

use super::{
    Progress, RequestContext, done, groups,
    member_heartbeat::{self, HeartbeatReply, Refused},
    work,
};
use crate::{
    broker::Broker,
    coordinator::{
        group::{
            any_group::GroupType,
            commands::Heartbeat,
            managed::{
                assignors::Assignor,
                member::{Member, Partitions},
            },
            names::{GroupName, MemberId},
            state::GroupsState,
        },
        partition_for,
    },
    ids::{PartitionIndex, TopicId},
    pattern::Pattern,
    time::Now,
};

/// The rebalance timeout of a request that does not change it.
const UNCHANGED: i32 = -1;

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> Progress {
    let (group, topics) = (GroupName::new(&request.group_id), request.subscribed_topic_names.as_deref());
    let parsed = member_heartbeat::authorize(broker, context, &request.group_id, topics)
        .and_then(|()| validate(context, &request).map_err(|why| (ErrorCode::InvalidRequest, why)))
        .and_then(|()| parse(broker, context, &group, &request));
    match parsed {
        Ok(heartbeat) => member_heartbeat::start(broker, now, context, group, heartbeat, respond),
        Err(refused) => respond(context, Err(refused)),
    }
}

fn validate(context: &RequestContext, request: &ConsumerGroupHeartbeatRequest) -> Result<(), &'static str> {
    let is_blank = |text: &Str| text.trim().is_empty();
    let is_join = request.member_epoch == JOIN_EPOCH;
    let faults = [
        (is_blank(&request.group_id), "the group id is empty"),
        // In version 0 the coordinator chooses the id.
        (is_blank(&request.member_id) && !(is_join && context.version == 0), "the member id is empty"),
        (request.instance_id.as_ref().is_some_and(is_blank), "the instance id is empty"),
        (request.rack_id.as_ref().is_some_and(is_blank), "the rack id is empty"),
        (request.member_epoch < STATIC_LEAVE_EPOCH, "the member epoch is below -2"),
        (request.member_epoch == STATIC_LEAVE_EPOCH && request.instance_id.is_none(), "epoch -2 needs an instance id"),
        (request.rebalance_timeout_ms < UNCHANGED, "the rebalance timeout is negative"),
        (is_join && request.rebalance_timeout_ms == UNCHANGED, "a join needs a rebalance timeout"),
        (is_join && !has_subscription(request), "a join needs topic names or a regular expression"),
        (
            is_join && request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()),
            "a join needs an empty list of owned partitions",
        ),
    ];
    faults.into_iter().find(|(is_faulty, _)| *is_faulty).map_or(Ok(()), |(_, why)| Err(why))
}

fn has_subscription(request: &ConsumerGroupHeartbeatRequest) -> bool {
    request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some()
}

fn parse(
    broker: &mut Broker,
    context: &RequestContext,
    group: &GroupName,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<Heartbeat, Refused> {
    let id = groups::member(&request.member_id);
    let id = id.unwrap_or_else(|| MemberId::new(&broker.process.random_uuid().to_string()));
    let partition = partition_for::<GroupsState>(broker.image(), group.as_str());
    let known = partition.and_then(|partition| groups::get(broker, partition, group)?.managed()?.members().get(&id));
    let unsupported = (ErrorCode::UnsupportedAssignor, "the assignors are uniform and range");
    let assignor = request.server_assignor.as_ref().map(|name| Assignor::parse(name).ok_or(unsupported)).transpose()?;
    let regex = request.subscribed_topic_regex.as_deref();
    let is_known = known.is_some_and(|known| known.settings.subscription.regex.as_deref() == regex);
    let owned = request.topic_partitions.as_ref().map(|topics| owned(topics, known));
    if let Some(regex) = regex.filter(|regex| !is_known && !regex.is_empty()) {
        work::charge(broker, Pattern::compile_nanos(regex));
        Pattern::new(regex).map_err(|why| (ErrorCode::InvalidRegularExpression, why))?;
    }
    let text = |text: &Str| text.as_str().into();
    Ok(Heartbeat {
        instance: groups::instance(request.instance_id.as_ref()),
        rack: request.rack_id.as_ref().map(text),
        rebalance_timeout: u32::try_from(request.rebalance_timeout_ms).ok(),
        topics: request.subscribed_topic_names.as_ref().map(|names| names.iter().map(text).collect()),
        regex: regex.map(Into::into),
        assignor,
        owned,
        // Clients send all fields after an error, when they may have missed a response.
        wants_assignment: request.rebalance_timeout_ms != UNCHANGED
            && has_subscription(request)
            && request.topic_partitions.is_some(),
        ..member_heartbeat::empty(broker, context, (group.as_str(), GroupType::Consumer), id, request.member_epoch)
    })
}

/// The partitions that the member says it owns. Those that it was never given count as one, which bounds the command.
fn owned(topics: &[TopicPartitions], known: Option<&Member>) -> Partitions {
    let mut has_foreign = false;
    let all =
        topics.iter().flat_map(|it| it.partitions.iter().map(|index| (TopicId(it.topic_id), PartitionIndex(*index))));
    all.filter(|it| known.is_some_and(|known| known.holds(it)) || !std::mem::replace(&mut has_foreign, true)).collect()
}

fn respond(context: &RequestContext, result: Result<HeartbeatReply, Refused>) -> Progress {
    let response = match result {
        Ok(HeartbeatReply { member, epoch, interval_ms, assignment }) => ConsumerGroupHeartbeatResponse {
            member_id: Some(member),
            member_epoch: epoch,
            heartbeat_interval_ms: interval_ms,
            assignment,
            ..Default::default()
        },
        Err((error_code, why)) => ConsumerGroupHeartbeatResponse {
            error_code,
            error_message: Some(Str::from_static(why)),
            ..Default::default()
        },
    };
    done(context, &response)
}
