//! The heartbeats of members whose partitions the coordinator assigns, for every such type of group.
//!
//! Invariant: a response comes from the applied state only if the heartbeat changes nothing and is not refused.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::consumer_group_heartbeat::{Assignment, TopicPartitions},
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, groups, groups::GroupEvent, security_changes::confirmed, views, wait,
    work,
};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::{Group, GroupType},
        commands::{Action, Heartbeat, TopicIds},
        managed::member::Partitions,
        names::{GroupName, MemberId},
        reply::{GroupReply, Membership},
        state::GroupsState,
        timers,
    },
    ids::GroupId,
    time::Now,
};

/// The cost of looking at one partition of a member.
const PARTITION_NANOS: usize = 100;

/// The content of a successful response.
#[derive(Debug)]
pub(super) struct HeartbeatReply {
    pub(super) member: Str,
    pub(super) epoch: i32,
    pub(super) interval_ms: i32,
    pub(super) assignment: Option<Assignment>,
}

/// An error code with its message.
pub(super) type Refused = (ErrorCode, &'static str);
/// Encodes the response of one API.
pub(super) type Respond = fn(&RequestContext, Result<HeartbeatReply, Refused>) -> Progress;

#[derive(Debug)]
struct Pending {
    partition: GroupId,
    group: GroupName,
    group_type: GroupType,
    member: MemberId,
    is_join: bool,
    respond: Respond,
}

pub(super) fn refused(error: ErrorCode) -> Refused {
    let full = "the group is too large, or the node has no memory for more: delete unused groups, or raise `memory`";
    (error, if error == ErrorCode::GroupMaxSizeReached { full } else { error.message() })
}

/// Checks that the client may read the group, and describe the topics that it subscribes to by name.
pub(super) fn authorize(
    broker: &Broker,
    context: &RequestContext,
    group: &Str,
    topics: Option<&[Str]>,
) -> Result<(), Refused> {
    let access = access(broker, context);
    access.group(Operation::Read, group).map_err(refused)?;
    topics.into_iter().flatten().try_for_each(|topic| access.topic(Operation::Describe, topic)).map_err(refused)
}

/// A heartbeat that reports nothing, with the settings that do not come from the request's body.
pub(super) fn empty(
    broker: &Broker,
    context: &RequestContext,
    (group, group_type): (&str, GroupType),
    member: MemberId,
    epoch: i32,
) -> Heartbeat {
    let Settings { session_timeout, members_max, .. } = settings(broker, group, group_type);
    Heartbeat {
        group_type,
        member,
        epoch,
        instance: None,
        client: context.client.id.as_str().into(),
        host: groups::client_host(context),
        rack: None,
        session_timeout: u32::try_from(session_timeout.as_millis()).unwrap_or(u32::MAX),
        rebalance_timeout: None,
        members_max,
        topics: None,
        regex: None,
        viewer: groups::viewer(broker, context),
        assignor: None,
        owned: None,
        wants_assignment: false,
        topic_ids: TopicIds::new(),
    }
}

struct Settings {
    session_timeout: Duration,
    /// `None` unless the operator has set one.
    interval: Option<Duration>,
    members_max: u32,
}

fn settings(broker: &Broker, group: &str, group_type: GroupType) -> Settings {
    let config = broker.image().group_config(group);
    match group_type {
        GroupType::Share => Settings {
            session_timeout: config.share_session_timeout(),
            interval: config.share_heartbeat_interval(),
            members_max: broker.config.share_group_members_max,
        },
        GroupType::Classic | GroupType::Consumer => Settings {
            session_timeout: config.consumer_session_timeout(),
            interval: config.consumer_heartbeat_interval(),
            members_max: broker.config.consumer_group_members_max,
        },
    }
}

/// Serves a heartbeat that was authorized and validated.
pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    group: GroupName,
    mut heartbeat: Heartbeat,
    respond: Respond,
) -> Progress {
    let partition = match views::coordinated::<GroupsState>(broker, group.as_str()) {
        Ok(partition) => partition,
        Err(error) => return respond(context, Err(refused(error))),
    };
    let (group_type, member, is_join) = (heartbeat.group_type, heartbeat.member.clone(), heartbeat.is_join());
    let pending = Pending { partition, group, group_type, member, is_join, respond };
    if let Some(timer) = member_timer(broker, now, &pending) {
        // The member may have missed a response that was sent on another connection.
        heartbeat.wants_assignment |= timer.has_reconnected(context.id.connection);
    }
    let known =
        groups::get(broker, partition, &pending.group).and_then(|it| it.managed()?.members().get(&pending.member));
    // The heartbeat of a member that has its whole target looks at no partition.
    let busy = known
        .filter(|it| heartbeat.wants_assignment || !it.revoking.is_empty() || it.assigned.len() != it.target.len());
    work::charge(broker, busy.map_or(0, |it| it.target.len() + it.revoking.len()) * PARTITION_NANOS);
    if let Some(reply) = groups::get(broker, partition, &pending.group).and_then(|known| heartbeat.unchanged(known)) {
        if heartbeat.wants_assignment
            && let Some(timer) = member_timer(broker, now, &pending)
        {
            timer.note_connection(context.id.connection);
        }
        return build_response(broker, now, context, &pending, reply);
    }
    let Some(classic) = upgraded(broker, &pending) else { return submit(broker, now, context, pending, heartbeat) };
    work::charge(broker, classic.claims_nanos());
    // An upgrade must know every partition that a classic member owns, however new it is.
    confirmed(broker, now, context, (pending, heartbeat), |broker, now, context, (pending, heartbeat), read| {
        let is_led = views::coordinated::<GroupsState>(broker, pending.group.as_str());
        match read.map_err(|_| ErrorCode::CoordinatorLoadInProgress).and(is_led) {
            Ok(_) => submit(broker, now, context, pending, heartbeat),
            Err(error) => (pending.respond)(context, Err(refused(error))),
        }
    })
}

/// The classic group with members that the heartbeat upgrades.
fn upgraded<'a>(broker: &'a Broker, pending: &Pending) -> Option<&'a Group> {
    let upgrades = pending.is_join && pending.group_type == GroupType::Consumer;
    let known = groups::get(broker, pending.partition, &pending.group);
    known.filter(|known| upgrades && known.classic().is_some() && known.member_count() > 0)
}

fn submit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    pending: Pending,
    mut heartbeat: Heartbeat,
) -> Progress {
    if let Err(error) = admit(broker, now, context, &pending, &heartbeat) {
        return (pending.respond)(context, Err(refused(error)));
    }
    if let Some(classic) = upgraded(broker, &pending).and_then(Group::classic) {
        match classic.topics_owned(&broker.config, broker.image()) {
            Ok(ids) => heartbeat.topic_ids = ids,
            Err(refusal) => return (pending.respond)(context, Err(refused(refusal.code()))),
        }
    }
    groups::submit(broker, context, pending.partition, &pending.group, Action::Heartbeat(heartbeat), 0);
    wait(pending, |broker, now, context, pending, GroupEvent { outcome }| match outcome {
        Ok(GroupReply::Member(reply)) => build_response(broker, now, context, &pending, reply),
        Err(ErrorCode::GroupIdNotFound) => {
            let why = "the group has another type, and cannot be converted: use another group id";
            (pending.respond)(context, Err((ErrorCode::GroupIdNotFound, why)))
        }
        Err(error) => (pending.respond)(context, Err(refused(error))),
        Ok(other) => unreachable!("unexpected coordinator reply to a heartbeat: {other:?}"),
    })
}

/// The checks before a command. None of them costs a member its partitions.
fn admit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    pending: &Pending,
    heartbeat: &Heartbeat,
) -> Result<(), ErrorCode> {
    let known = groups::get(broker, pending.partition, &pending.group);
    let member = known.and_then(|known| known.managed()?.members().get(&pending.member));
    if heartbeat.is_join() {
        views::coordinated_with_room::<GroupsState>(broker, pending.group.as_str())?;
        let is_admitted = member.is_some()
            || known.zip(heartbeat.instance.as_ref()).is_some_and(|(known, it)| known.static_member(it).is_some());
        if !is_admitted && groups::is_full(broker, context, pending.partition, &pending.group) {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
    }
    let is_sender = heartbeat.is_join() || known.is_some_and(|known| heartbeat.sender(known).is_some());
    let Some(member) = member.filter(|_| is_sender) else { return Ok(()) };
    let releases = heartbeat.is_join() || heartbeat.releases_partitions(member);
    groups::renew_session(broker, now, pending.partition, &pending.group, &pending.member);
    let is_late = member_timer(broker, now, pending).is_some_and(|timer| timer.note_connection(context.id.connection));
    // A request that the member has abandoned may say that it owns less than it does by now. A live one is repeated.
    if is_late && releases { Err(ErrorCode::CoordinatorLoadInProgress) } else { Ok(()) }
}

/// The sender's timers, if it is a member.
fn member_timer<'a>(broker: &'a mut Broker, now: Now, pending: &Pending) -> Option<&'a mut timers::MemberTimer> {
    groups::get(broker, pending.partition, &pending.group)?.profile(&pending.member)?;
    groups::timers(broker, pending.partition)?.member(now.monotonic, &pending.group, &pending.member)
}

fn build_response(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    pending: &Pending,
    reply: Membership,
) -> Progress {
    let Settings { session_timeout, interval, .. } = settings(broker, pending.group.as_str(), pending.group_type);
    let mut interval = interval.unwrap_or_else(|| {
        let led = broker.coordinators.led_coordinators::<GroupsState>(&broker.replicas);
        timers::usual_interval(led.map(GroupsState::managed_members).sum(), session_timeout)
    });
    groups::renew_session(broker, now, pending.partition, &pending.group, &pending.member);
    let group = groups::get(broker, pending.partition, &pending.group).and_then(Group::managed);
    if group.zip(reply.assignment.as_ref()).is_some_and(|(group, it)| !groups::may_see(broker, context, group, it)) {
        // The member asks again, and its next target lacks those topics.
        return (pending.respond)(context, Err(refused(ErrorCode::CoordinatorLoadInProgress)));
    }
    // The memory ran out between the join and the first target. The member would wait for partitions without a reason.
    if !pending.is_join
        && reply.epoch > 0
        && group.is_some_and(|group| group.topics().is_empty())
        && groups::memory(broker, context, pending.partition, &pending.group).is_full()
    {
        return (pending.respond)(context, Err(refused(ErrorCode::GroupMaxSizeReached)));
    }
    let is_settled = group.and_then(|group| Some(group.is_settled(group.members().get(&pending.member)?)));
    if let Some(is_settled) = is_settled
        && let Some(timer) = member_timer(broker, now, pending)
    {
        if pending.is_join {
            timer.note_connection(context.id.connection);
        }
        interval = timer.interval(now.monotonic, pending.is_join, is_settled, interval);
    }
    let beat = HeartbeatReply {
        member: Str::from(pending.member.as_str()),
        epoch: reply.epoch,
        interval_ms: if reply.epoch < 0 { 0 } else { i32::try_from(interval.as_millis()).unwrap_or(i32::MAX) },
        assignment: reply.assignment.map(|partitions| Assignment { topic_partitions: by_topic(&partitions) }),
    };
    (pending.respond)(context, Ok(beat))
}

/// Lists partitions as Kafka's messages do.
pub(super) fn by_topic(partitions: &Partitions) -> Vec<TopicPartitions> {
    let mut topics: Vec<TopicPartitions> = Vec::new();
    for (topic, index) in partitions {
        match topics.last_mut().filter(|last| last.topic_id == topic.0) {
            Some(last) => last.partitions.push(index.0),
            None => topics.push(TopicPartitions { topic_id: topic.0, partitions: vec![index.0] }),
        }
    }
    topics
}
