//! OffsetFetch: the committed offsets of consumer groups. Linearizable: a read index confirms that this node is still
//! the coordinator, so no acknowledged commit is missed.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetFetchRequest, OffsetFetchResponse,
        offset_fetch::{
            OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchResponseGroup, OffsetFetchResponsePartition,
            OffsetFetchResponseTopic,
        },
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, groups, wait, waits_for};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::Group,
        names::GroupName,
        offsets::{Committed, Offsets},
        state::GroupsState,
    },
    ids::{GroupId, Offset, PartitionIndex, Waiter},
    time::Now,
};

/// The first version that knows UNSTABLE_OFFSET_COMMIT.
const UNSTABLE_FROM: i16 = 7;
/// The offset returned with an error. librdkafka ignores the error if its assignment has changed meanwhile, and uses
/// this offset. -1 would trigger auto.offset.reset; this value, `RD_KAFKA_OFFSET_STORED`, makes it retry.
const RETRY_OFFSET: i64 = -1000;

#[derive(Debug)]
struct Pending {
    groups: Vec<GroupFetch>,
    /// The number of groups that wait.
    open: usize,
    require_stable: bool,
}

#[derive(Debug)]
struct GroupFetch {
    request: OffsetFetchRequestGroup,
    /// The consumer group and its coordinator partition, while the read index is pending.
    waits: Option<(GroupName, GroupId)>,
    response: OffsetFetchResponseGroup,
}

waits_for! {
    enum Event {
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
    }
}

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: OffsetFetchRequest) -> Progress {
    let requested = if context.version >= 8 {
        request.groups
    } else {
        vec![OffsetFetchRequestGroup { group_id: request.group_id, topics: request.topics, ..Default::default() }]
    };
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    let requested = requested.into_iter().filter(|group| seen.insert(group.group_id.clone()));
    let groups = requested.zip(0..).map(|(request, part)| {
        let response = OffsetFetchResponseGroup { group_id: request.group_id.clone(), ..Default::default() };
        let mut requested = GroupFetch { request, waits: None, response };
        let authorized = access(broker, context).group(Operation::Describe, &requested.request.group_id);
        match authorized
            .and_then(|()| groups::confirm(broker, &requested.request.group_id, Waiter { request: context.id, part }))
        {
            Ok(waits) => requested.waits = Some(waits),
            Err(error) => requested.fail(context.version, error),
        }
        requested
    });
    let groups: Vec<_> = groups.collect();
    let open = groups.iter().filter(|requested| requested.waits.is_some()).count();
    respond_if_complete(context, Pending { groups, open, require_stable: request.require_stable })
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    let Event::Confirmed { part, result } = event;
    pending.open -= 1;
    let requested = &mut pending.groups[part as usize];
    let (group, partition) = requested.waits.take().expect("each group's read index is confirmed once");
    let confirmed = result.map_err(|_| ErrorCode::NotCoordinator).and(groups::check_response_room(broker));
    match confirmed.and_then(|()| requested.check_member(groups::get(broker, partition, &group))) {
        Ok(()) => requested.fill(broker, context, &group, partition, pending.require_stable),
        Err(error) => requested.fail(context.version, error),
    }
    let partitions = requested.response.topics.iter().flat_map(|topic| &topic.partitions);
    let bytes = partitions.map(|it| size_of_val(it) + it.metadata.as_ref().map_or(0, |text| text.len()));
    broker.response_budget.keep_unreserved(context.id, bytes.sum());
    respond_if_complete(context, pending)
}

fn respond_if_complete(context: &RequestContext, pending: Pending) -> Progress {
    if pending.open > 0 {
        return wait(pending, resume);
    }
    let mut groups = pending.groups.into_iter().map(|requested| requested.response);
    if context.version >= 8 {
        return done(context, &OffsetFetchResponse { groups: groups.collect(), ..Default::default() });
    }
    let only = groups.next().expect("before version 8, OffsetFetch has exactly one group");
    done(context, &OffsetFetchResponse { topics: only.topics, error_code: only.error_code, ..Default::default() })
}

impl GroupFetch {
    /// A request that names a member of a consumer group needs that member's current epoch (KIP-848).
    fn check_member(&self, group: Option<&Group>) -> Result<(), ErrorCode> {
        let Some(group) = group.and_then(Group::managed) else { return Ok(()) };
        match self.request.member_id.as_ref().and_then(groups::member) {
            Some(member) => Ok(group.check_epoch(&member, self.request.member_epoch)?),
            None if self.request.member_epoch < 0 => Ok(()),
            None => Err(ErrorCode::UnknownMemberId),
        }
    }

    /// Sets the error on the group and on each partition, using the codes that every client retries.
    ///
    /// Versions 0 and 1 have only partition errors. aiokafka (request versions up to 3) checks only partition errors,
    /// and would otherwise assume that nothing was committed. librdkafka (request versions 7 and later) retries only
    /// partitions with UNSTABLE_OFFSET_COMMIT, and never consumes a partition with any other error.
    fn fail(&mut self, version: i16, error: ErrorCode) {
        // Consumers treat COORDINATOR_NOT_AVAILABLE as fatal here, but look up and retry after NOT_COORDINATOR.
        let error = if error == ErrorCode::CoordinatorNotAvailable { ErrorCode::NotCoordinator } else { error };
        self.response.error_code = error;
        let error_code = if version >= UNSTABLE_FROM && error != ErrorCode::GroupAuthorizationFailed {
            ErrorCode::UnstableOffsetCommit
        } else {
            error
        };
        let refuse = |partition_index| OffsetFetchResponsePartition {
            partition_index,
            committed_offset: RETRY_OFFSET,
            error_code,
            ..Default::default()
        };
        let topics = self.request.topics.take().unwrap_or_default().into_iter();
        self.response.topics = topics
            .map(|OffsetFetchRequestTopic { name, topic_id, partition_indexes }| OffsetFetchResponseTopic {
                name,
                topic_id,
                partitions: partition_indexes.into_iter().map(refuse).collect(),
            })
            .collect();
    }

    /// With `require_stable`, a partition with an offset pending in an open transaction gets a retriable error.
    fn fill(
        &mut self,
        broker: &Broker,
        context: &RequestContext,
        group: &GroupName,
        partition: GroupId,
        require_stable: bool,
    ) {
        let offsets = groups::get(broker, partition, group).map(|group| group.offsets());
        let state = broker.replicas.coordinator::<GroupsState>(partition).filter(|_| require_stable);
        let pending = state.map(|state| state.pending().of(group)).unwrap_or_default();
        let unstable: BTreeSet<_> = pending.into_iter().flat_map(|offsets| current(broker, offsets)).collect();
        let topics = self.request.topics.take().unwrap_or_else(|| {
            let committed = offsets.into_iter().flat_map(|offsets| current(broker, offsets));
            let mut all: Vec<OffsetFetchRequestTopic> = Vec::new();
            for (topic, partition) in committed.chain(unstable.iter().copied()).collect::<BTreeSet<_>>() {
                if all.last().is_none_or(|last| last.name.as_str() != topic) {
                    let id = broker.image().topic_by_name(topic).map(|known| known.id.0);
                    if id.is_none() && groups::has_topic_ids(context) {
                        continue;
                    }
                    all.push(OffsetFetchRequestTopic {
                        name: Str::from(topic),
                        topic_id: id.unwrap_or_default(),
                        ..Default::default()
                    });
                }
                all.last_mut().expect("the topic has a result entry").partition_indexes.push(partition.0);
            }
            all.retain(|topic| access(broker, context).may(Operation::Describe, Resource::Topic, &topic.name));
            all
        });
        // Deduplicate, so that a small request cannot cause a huge response.
        let mut seen = BTreeSet::new();
        let describe = |mut requested: OffsetFetchRequestTopic| {
            let (sent, id) = (requested.name.clone(), requested.topic_id);
            requested.partition_indexes.retain(|index| seen.insert((*index, id, sent.clone())));
            let name = groups::topic_name(broker, context, &sent, id);
            let authorized = name.and_then(|name| access(broker, context).topic(Operation::Describe, name));
            let name = name.unwrap_or_default();
            describe(requested, |index| {
                authorized?;
                if unstable.contains(&(name, index)) {
                    return Err(ErrorCode::UnstableOffsetCommit);
                }
                let committed = offsets.and_then(|offsets| offsets.get(name, index));
                Ok(committed.filter(|committed| committed.is_current(broker.image(), name, index)))
            })
        };
        self.response.topics = topics.into_iter().map(describe).collect();
    }
}

/// The partitions that still exist.
fn current<'a>(broker: &'a Broker, offsets: &'a Offsets) -> impl Iterator<Item = (&'a str, PartitionIndex)> {
    let current = offsets.iter().filter(|(topic, index, it)| it.is_current(broker.image(), topic, *index));
    current.map(|(topic, index, _)| (topic, index))
}

/// Builds one topic's response from the committed offsets of the requested partitions.
fn describe<'a>(
    requested: OffsetFetchRequestTopic,
    committed: impl Fn(PartitionIndex) -> Result<Option<&'a Committed>, ErrorCode>,
) -> OffsetFetchResponseTopic {
    let partitions = requested.partition_indexes.into_iter().map(|partition_index| {
        let nothing = OffsetFetchResponsePartition { partition_index, ..Default::default() };
        match committed(PartitionIndex(partition_index)) {
            Ok(None) => nothing,
            Err(error_code) => OffsetFetchResponsePartition { committed_offset: RETRY_OFFSET, error_code, ..nothing },
            Ok(Some(Committed { position, .. })) => OffsetFetchResponsePartition {
                committed_offset: position.offset.0,
                committed_leader_epoch: position.leader_epoch.0,
                metadata: Some(Str::from(&*position.metadata)),
                ..nothing
            },
        }
    });
    OffsetFetchResponseTopic { name: requested.name, topic_id: requested.topic_id, partitions: partitions.collect() }
}
