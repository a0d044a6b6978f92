//! What the APIs of groups have in common: names as clients send them, and reads that miss nothing.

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

/// Has a majority confirm that this node coordinates a group; an [`Event::Confirmed`](super::Event::Confirmed) follows.
/// Returns the group, and the partition that holds it.
pub(super) fn confirm(broker: &mut Broker, group: &Str, waiter: Waiter) -> Result<(GroupName, GroupId), ErrorCode> {
    let group = GroupName::new(group);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    broker.replicas.confirm(&mut broker.waits, partition, waiter).map_err(|_| ErrorCode::NotCoordinator)?;
    Ok((group, partition))
}

/// A group that has members, or shall have some: it needs a name.
pub(super) fn group_with_members(name: &Str) -> Result<GroupName, ErrorCode> {
    if name.is_empty() { Err(ErrorCode::InvalidGroupId) } else { Ok(GroupName::new(name)) }
}

/// `None`: the client has no id yet, or none at all.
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

/// A group as this node has applied it.
pub(super) fn get<'a>(broker: &'a Broker, partition: GroupId, group: &GroupName) -> Option<&'a ClassicGroup> {
    broker.replicas.coordinator::<GroupsState>(partition)?.get(group)
}

/// Whether the groups of a partition, or those of this one's owner, are so large that it gets no new members and offsets.
pub(super) fn is_full(broker: &Broker, context: &RequestContext, partition: GroupId, group: &GroupName) -> bool {
    let groups = broker.replicas.coordinator::<GroupsState>(partition);
    groups.is_some_and(|groups| groups.is_full(group, context.client.owner()))
}

pub(super) fn timers(broker: &mut Broker, partition: GroupId) -> Option<&mut Timers> {
    broker.coordinators.coordinator_leader::<GroupsState>(partition).map(|leader| &mut leader.timers)
}

/// Renews the session of a member. A deposed coordinator may do so a little longer, but none of its commits count.
pub(super) fn heard(broker: &mut Broker, now: Now, partition: GroupId, group: &GroupName, member: &MemberId) {
    if let Some(timers) = timers(broker, partition) {
        timers.heard(now.monotonic, group, member);
    }
}

/// Releases the id of a client that got one and did not join. `false`: there is no such id.
pub(super) fn take_id_back(
    broker: &mut Broker,
    now: Now,
    partition: GroupId,
    group: &GroupName,
    member: &MemberId,
) -> bool {
    timers(broker, partition).is_some_and(|timers| timers.take_back(now.monotonic, group, member))
}

/// The name of a topic that a request about offsets names, by its id in the newest versions (KIP-848, KIP-1319).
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
