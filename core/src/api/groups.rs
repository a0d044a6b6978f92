//! Helpers for the consumer group APIs: name parsing, commands and linearizable reads.

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    wire::{Str, Uuid},
};

use super::{RequestContext, views};
use crate::{
    broker::{Broker, host},
    coordinator::{
        AnyReply,
        group::{
            classic::ClassicGroup,
            commands::{Action, GroupCommand},
            names::{GroupName, InstanceId, MemberId},
            reply::GroupReply,
            state::GroupsState,
            timers::Timers,
        },
        runtime::Caller,
    },
    ids::{GroupId, TopicId, Waiter},
    time::Now,
    waits::Event,
};

/// Requests a read index to confirm that this node coordinates a group; an
/// [`Event::Confirmed`](super::Event::Confirmed) follows. Returns the group, and the partition that holds it.
pub(super) fn confirm(broker: &mut Broker, group: &Str, waiter: Waiter) -> Result<(GroupName, GroupId), ErrorCode> {
    let group = GroupName::new(group);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    broker.replicas.confirm(partition, waiter).map_err(|_| ErrorCode::NotCoordinator)?;
    Ok((group, partition))
}

/// Parses the group name of a membership request, where it must not be empty.
pub(super) fn group_with_members(name: &Str) -> Result<GroupName, ErrorCode> {
    if name.is_empty() { Err(ErrorCode::InvalidGroupId) } else { Ok(GroupName::new(name)) }
}

/// Parses a member id. Returns `None` for an empty id.
pub(super) fn member(id: &Str) -> Option<MemberId> {
    (!id.is_empty()).then(|| MemberId::new(id))
}

pub(super) fn instance(id: Option<&Str>) -> Option<InstanceId> {
    id.map(|id| InstanceId::new(id))
}

/// The group coordinator's reply to a command.
#[derive(Debug)]
pub(super) struct GroupEvent {
    pub(super) part: u32,
    pub(super) outcome: Result<GroupReply, ErrorCode>,
}

impl TryFrom<Event> for GroupEvent {
    type Error = Event;

    fn try_from(event: Event) -> Result<Self, Event> {
        let Event::Coordinator { part, outcome } = event else { return Err(event) };
        Ok(Self { part, outcome: outcome.map(AnyReply::of::<GroupsState>) })
    }
}

/// Proposes a command about a group that this node coordinates. A [`GroupEvent`] follows.
pub(super) fn submit(
    broker: &mut Broker,
    context: &RequestContext,
    partition: GroupId,
    group: &GroupName,
    action: Action,
    part: u32,
) {
    let command = GroupCommand { group: group.clone(), user: context.client.owner(), action };
    let caller = Caller::Client(Waiter { request: context.id, part });
    broker.coordinators.submit::<GroupsState>(host!(broker, coordinators), partition, &command, caller);
}

/// The applied state of a consumer group.
pub(super) fn get<'a>(broker: &'a Broker, partition: GroupId, group: &GroupName) -> Option<&'a ClassicGroup> {
    broker.replicas.coordinator::<GroupsState>(partition)?.get(group)
}

/// Whether the partition or the group's owner is at its size limit, so that new members and offsets are refused.
pub(super) fn is_full(broker: &Broker, context: &RequestContext, partition: GroupId, group: &GroupName) -> bool {
    let groups = broker.replicas.coordinator::<GroupsState>(partition);
    groups.is_some_and(|groups| groups.is_full(group, context.client.owner()))
}

pub(super) fn timers(broker: &mut Broker, partition: GroupId) -> Option<&mut Timers> {
    broker.coordinators.coordinator_leader::<GroupsState>(partition).map(|leader| &mut leader.timers)
}

/// Renews the session of a member. A deposed coordinator may do so a little longer, but it cannot commit anything.
pub(super) fn heard(broker: &mut Broker, now: Now, partition: GroupId, group: &GroupName, member: &MemberId) {
    if let Some(timers) = timers(broker, partition) {
        timers.heard(now.monotonic, group, member);
    }
}

/// Releases a member id that was issued but never joined. Returns `false` if the id is not pending.
pub(super) fn release_pending_id(
    broker: &mut Broker,
    now: Now,
    partition: GroupId,
    group: &GroupName,
    member: &MemberId,
) -> bool {
    timers(broker, partition).is_some_and(|timers| timers.take_back(now.monotonic, group, member))
}

/// Resolves the topic name of an offset request. The newest versions send a topic id instead (KIP-848, KIP-1319).
pub(super) fn topic_name<'a>(
    broker: &'a Broker,
    context: &RequestContext,
    name: &'a str,
    id: Uuid,
) -> Result<&'a str, ErrorCode> {
    if !has_topic_ids(context) {
        return Ok(name);
    }
    broker.image().topic(TopicId(id)).map(|topic| topic.name.as_str()).ok_or(ErrorCode::UnknownTopicId)
}

pub(super) fn has_topic_ids(context: &RequestContext) -> bool {
    matches!(
        (context.api, context.version),
        (ApiKey::OffsetCommit | ApiKey::OffsetFetch, 10..) | (ApiKey::TxnOffsetCommit, 6..)
    )
}
