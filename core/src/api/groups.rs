//! Helpers for the consumer group APIs: name parsing, commands and linearizable reads.

use std::collections::BTreeSet;

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    wire::{Str, Uuid},
};

use super::{Operation, Progress, RequestContext, Resource, access, views, wait, waits_for, work};
use crate::{
    broker::{Broker, host},
    coordinator::{
        AnyReply,
        group::{
            any_group::Group,
            commands::{Action, GroupCommand},
            managed::{ManagedGroup, member::Partitions},
            memory::GroupMemory,
            names::{GroupName, InstanceId, MemberId},
            reply::{GroupReply, Refusal},
            state::GroupsState,
            timers::Timers,
            viewer::Viewer,
        },
        runtime::Caller,
    },
    ids::{GroupId, Offset, TopicId, Waiter},
    security::Mode,
    time::Now,
    waits::Event,
};

/// How many times a description is larger than the encoded members, unless their topics have very short names.
const DESCRIPTION_FACTOR: usize = 3;

/// Requests a read index to confirm that this node coordinates a group; an
/// [`Event::Confirmed`](super::Event::Confirmed) follows. Returns the group, and the partition that holds it.
pub(super) fn confirm(broker: &mut Broker, group: &Str, waiter: Waiter) -> Result<(GroupName, GroupId), ErrorCode> {
    let group = GroupName::new(group);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    broker.replicas.confirm(partition, waiter).map_err(|_| ErrorCode::NotCoordinator)?;
    Ok((group, partition))
}

/// Many requests can wait for a read index at once, and none of them had a response when the next one was admitted.
pub(super) fn check_response_room(broker: &Broker) -> Result<(), ErrorCode> {
    if broker.response_budget.is_exhausted() { Err(ErrorCode::CoordinatorLoadInProgress) } else { Ok(()) }
}

/// One group in the response of an API that describes groups.
pub(super) trait Described: Sized + Send + 'static {
    fn refused(group_id: Str, error_code: ErrorCode) -> Self;

    /// `known` may be of another type. `operations` is the field of the authorized operations.
    fn new(broker: &Broker, context: &RequestContext, group_id: Str, known: Option<&Group>, operations: i32) -> Self;

    fn respond(context: &RequestContext, groups: Vec<Self>) -> Progress;
}

struct Describing<D> {
    /// Each group's description, or its name and coordinator partition while its read index is pending.
    groups: Vec<Result<D, (GroupName, GroupId)>>,
    pending: usize,
    wants_operations: bool,
}

waits_for! {
    enum Read {
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
    }
}

/// Describes groups from a linearizable read.
pub(super) fn describe<D: Described>(
    broker: &mut Broker,
    context: &RequestContext,
    names: Vec<Str>,
    wants_operations: bool,
) -> Progress {
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    let groups = names.into_iter().filter(|name| seen.insert(name.clone())).zip(0..).map(|(name, part)| {
        let authorized = access(broker, context).group(Operation::Describe, &name);
        match authorized.and_then(|()| confirm(broker, &name, Waiter { request: context.id, part })) {
            Ok(read) => Err(read),
            Err(error) => Ok(D::refused(name, error)),
        }
    });
    let groups: Vec<_> = groups.collect();
    let pending = groups.iter().filter(|group| group.is_err()).count();
    Describing { groups, pending, wants_operations }.respond_if_complete(context)
}

impl<D: Described> Describing<D> {
    fn respond_if_complete(self, context: &RequestContext) -> Progress {
        if self.pending == 0 {
            return D::respond(context, self.groups.into_iter().flatten().collect());
        }
        wait(self, |broker, _, context, mut this, Read::Confirmed { part, result }| {
            let group = &mut this.groups[part as usize];
            let Err((name, partition)) = &*group else { unreachable!("each group's read index is confirmed once") };
            let (id, known) = (Str::from(name.as_str()), get(broker, *partition, name));
            *group = Ok(match result.map_err(|_| ErrorCode::NotCoordinator).and(check_response_room(broker)) {
                Err(error) => D::refused(id, error),
                Ok(()) => {
                    let operations = access(broker, context).operations(this.wants_operations, Resource::Group, &id);
                    let bytes = known.map_or(0, Group::bytes_without_offsets) * DESCRIPTION_FACTOR;
                    let described = D::new(broker, context, id, known, operations);
                    broker.response_budget.keep_unreserved(context.id, bytes);
                    described
                }
            });
            this.pending -= 1;
            this.respond_if_complete(context)
        })
    }
}

/// Parses the group name of a membership request, where it must not be empty.
pub(super) fn group_with_members(name: &Str) -> Result<GroupName, ErrorCode> {
    if name.is_empty() { Err(ErrorCode::InvalidGroupId) } else { Ok(GroupName::new(name)) }
}

/// Parses a member id. Returns `None` for an empty id.
pub(super) fn member(id: &Str) -> Option<MemberId> {
    (!id.is_empty()).then(|| MemberId::new(id))
}

/// The client's address in Java's format, which Kafka's tools display.
pub(super) fn client_host(context: &RequestContext) -> Box<str> {
    format!("/{}", context.client.address.to_canonical()).into()
}

/// The client, if ACLs are enforced.
pub(super) fn viewer(broker: &Broker, context: &RequestContext) -> Option<Viewer> {
    let has_acls = broker.config.security.as_ref().is_some_and(|config| config.mode == Mode::On);
    has_acls.then(|| Viewer { user: context.client.user().into(), address: context.client.address.to_canonical() })
}

/// Whether the client may be told about these partitions. Targets respect ACLs, but a target may be older than a
/// revocation, and a client may use the id of another member.
pub(super) fn may_see(
    broker: &Broker,
    context: &RequestContext,
    group: &ManagedGroup,
    partitions: &Partitions,
) -> bool {
    viewer(broker, context).is_none_or(|viewer| {
        let topics: BTreeSet<TopicId> = partitions.iter().map(|(topic, _)| *topic).collect();
        let mut topics = topics.iter().filter_map(|id| group.topics().get(id));
        topics.all(|topic| viewer.may_describe(&broker.config, broker.image(), &topic.name))
    })
}

pub(super) fn instance(id: Option<&Str>) -> Option<InstanceId> {
    id.map(|id| InstanceId::new(id))
}

/// The group coordinator's reply to a command.
#[derive(Debug)]
pub(super) struct GroupEvent {
    pub(super) outcome: Result<GroupReply, ErrorCode>,
}

impl TryFrom<Event> for GroupEvent {
    type Error = Event;

    fn try_from(event: Event) -> Result<Self, Event> {
        let Event::Coordinator { outcome, .. } = event else { return Err(event) };
        Ok(Self { outcome: outcome.map(AnyReply::of::<GroupsState>) })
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
    work::charge(broker, get(broker, partition, group).map_or(0, |known| action.nanos(known)));
    if action.needs_more_memory(get(broker, partition, group)) && !memory(broker, context, partition, group).may_grow()
    {
        let refusal =
            if matches!(action, Action::CommitOffsets(_)) { Refusal::OffsetsFull } else { Refusal::GroupFull };
        return broker.waits.notify(context.id, Event::Coordinator { part, outcome: Err(refusal.code()) });
    }
    let command = GroupCommand { group: group.clone(), user: context.client.owner(), action };
    let caller = Caller::Client(Waiter { request: context.id, part });
    broker.coordinators.submit::<GroupsState>(host!(broker, coordinators), partition, &command, caller);
}

/// The applied state of a consumer group.
pub(super) fn get<'a>(broker: &'a Broker, partition: GroupId, group: &GroupName) -> Option<&'a Group> {
    broker.replicas.coordinator::<GroupsState>(partition)?.get(group)
}

/// The message for a request about a group that does not exist, or has another type than the request is for.
pub(super) fn not_found_message(known: Option<&Group>) -> Str {
    known.map_or(Str::from_static("there is no such group"), |known| {
        format!("this is a {} group", known.group_type().name()).into()
    })
}

/// Whether the partition, the node or the group's owner is at its limit, so that new members and offsets are refused.
pub(super) fn is_full(broker: &Broker, context: &RequestContext, partition: GroupId, group: &GroupName) -> bool {
    let groups = broker.replicas.coordinator::<GroupsState>(partition);
    groups.is_some_and(|groups| groups.is_full(group, context.client.owner()))
        || memory(broker, context, partition, group).is_full()
}

/// The node's memory for groups, as the owner of this group sees it.
pub(super) fn memory(broker: &Broker, context: &RequestContext, partition: GroupId, group: &GroupName) -> GroupMemory {
    let owner =
        broker.replicas.coordinator::<GroupsState>(partition).and_then(|it| it.owner(group, context.client.owner()));
    GroupMemory::of(owner, &broker.config, broker.image(), &broker.replicas)
}

pub(super) fn timers(broker: &mut Broker, partition: GroupId) -> Option<&mut Timers> {
    broker.coordinators.coordinator_leader::<GroupsState>(partition).map(|leader| &mut leader.timers)
}

/// Renews the session of a member. A deposed coordinator may do so a little longer, but it cannot commit anything.
pub(super) fn renew_session(broker: &mut Broker, now: Now, partition: GroupId, group: &GroupName, member: &MemberId) {
    if let Some(timers) = timers(broker, partition) {
        timers.renew_session(now.monotonic, group, member);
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
    timers(broker, partition).is_some_and(|timers| timers.remove_pending_id(now.monotonic, group, member))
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
