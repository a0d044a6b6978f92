//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets, on a share group's coordinator.
//!
//! The offsets live in the partitions. A description asks their leaders. A change is recorded by the coordinator first,
//! and is carried out even if the request times out before all partitions have confirmed it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
        DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
        alter_share_group_offsets::{AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic},
        delete_share_group_offsets::DeleteShareGroupOffsetsResponseTopic,
        describe_share_group_offsets::{
            DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
            DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
            DescribeShareGroupOffsetsResponseTopic,
        },
    },
    wire::{Str, Uuid},
};

use super::{Operation, Progress, RequestContext, Resource, access, done, groups, views, wait, waits_for, work};
use crate::{
    broker::Broker,
    coordinator::{
        AnyReply,
        group::{
            commands::{Action, ShareChange},
            names::GroupName,
            share::{SeenTopic, ShareGroup},
            state::GroupsState,
        },
    },
    ids::{GroupId, Offset, PartitionIndex, TopicId, Waiter},
    limits::{CLUSTER_PARTITIONS_MAX, SHARE_NAME_BYTES_MAX},
    time::Now,
    waits::ShareOffsets,
};

/// How long a change waits for its partitions. Kafka's admin client gives up after 30 s.
pub(super) const CHANGE_WAIT: Duration = Duration::from_secs(15);
/// The partitions that one request describes, and that a node asks at a time.
const DESCRIBED_MAX: usize = CLUSTER_PARTITIONS_MAX / 2;
/// The cost of asking one partition's leader.
const CALL_NANOS: usize = 1000;

#[derive(Debug)]
struct Description {
    response: DescribeShareGroupOffsetsResponse,
    /// The position in the response of each partition that was asked: group, topic and partition.
    asked: Vec<(usize, usize, usize)>,
    open: usize,
    /// The partitions in the response.
    listed: usize,
}

waits_for! {
    enum Described {
        ShareOffsets { part: u32, result: Result<Option<ShareOffsets>, ErrorCode> },
    }
}

waits_for! {
    enum Changed {
        Coordinator { outcome: Result<AnyReply, ErrorCode> },
        Deadline,
    }
}

impl Changed {
    fn error(self) -> ErrorCode {
        match self {
            Self::Coordinator { outcome } => outcome.err().unwrap_or(ErrorCode::None),
            Self::Deadline => ErrorCode::RequestTimedOut,
        }
    }
}

pub(super) fn describe(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeShareGroupOffsetsRequest,
) -> Progress {
    let mut description = Description { response: Default::default(), asked: Vec::new(), open: 0, listed: 0 };
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    for group in request.groups.into_iter().filter(|group| seen.insert(group.group_id.clone())) {
        let group_id = group.group_id.clone();
        let (topics, error_code) = match description.add(broker, now, context, group) {
            Ok(topics) => (topics, ErrorCode::None),
            Err(error) => (Vec::new(), error),
        };
        let group = DescribeShareGroupOffsetsResponseGroup { group_id, topics, error_code, error_message: None };
        description.response.groups.push(group);
    }
    description.respond_if_complete(context)
}

impl Description {
    /// Lists the partitions of a group as having no offsets, and asks the leaders of those that have a state.
    fn add(
        &mut self,
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        request: DescribeShareGroupOffsetsRequestGroup,
    ) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, ErrorCode> {
        access(broker, context).group(Operation::Describe, &request.group_id)?;
        let coordinator = views::coordinated::<GroupsState>(broker, &request.group_id)?;
        let name = GroupName::new(&request.group_id);
        if self.listed.max(broker.share_groups.open_calls()) >= DESCRIBED_MAX {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        // As in Kafka, a missing group has no offsets.
        let group = share_group(broker, coordinator, &name)?;
        let (mut topics, mut logs) = (Vec::new(), Vec::new());
        let mut seen = BTreeSet::new();
        for topic in request.topics.unwrap_or_else(|| all_topics(broker, context, group)) {
            let authorized = access(broker, context).topic(Operation::Describe, &topic.topic_name);
            let found = broker.image().topic_by_name(&topic.topic_name).filter(|_| authorized.is_ok());
            let mut partitions = Vec::new();
            for partition_index in topic.partitions {
                let index = PartitionIndex(partition_index);
                let found = found.filter(|topic| group.is_some_and(|group| group.is_initialized((topic.id, index))));
                if let Some(partition) = found.and_then(|topic| topic.partition(index)) {
                    if !seen.insert(partition.group) {
                        continue;
                    }
                    logs.push((partition.group, (self.response.groups.len(), topics.len(), partitions.len())));
                }
                partitions.push(DescribeShareGroupOffsetsResponsePartition {
                    partition_index,
                    start_offset: -1,
                    error_code: authorized.err().unwrap_or(ErrorCode::None),
                    ..Default::default()
                });
            }
            self.listed += partitions.len();
            let topic_id = found.map_or(Uuid::ZERO, |topic| topic.id.0);
            topics.push(DescribeShareGroupOffsetsResponseTopic { topic_name: topic.topic_name, topic_id, partitions });
        }
        if logs.len() > DESCRIBED_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        work::charge(broker, logs.len() * CALL_NANOS);
        for (log, place) in logs {
            let waiter = Waiter { request: context.id, part: self.asked.len() as u32 };
            broker.share_groups.describe(now, (log, name.clone()), waiter);
            self.asked.push(place);
            self.open += 1;
        }
        Ok(topics)
    }

    fn respond_if_complete(self, context: &RequestContext) -> Progress {
        if self.open == 0 {
            return done(context, &self.response);
        }
        wait(self, |_, _, context, mut description: Self, Described::ShareOffsets { part, result }| {
            let (group, topic, partition) = description.asked[part as usize];
            let response = &mut description.response.groups[group].topics[topic].partitions[partition];
            match result {
                Ok(Some(ShareOffsets { start, lag, leader_epoch })) => {
                    (response.start_offset, response.leader_epoch) = (start.0, leader_epoch.0);
                    response.lag = lag.cast_signed();
                }
                Ok(None) => {}
                Err(error) => response.error_code = error,
            }
            description.open -= 1;
            description.respond_if_complete(context)
        })
    }
}

/// The partitions in which a group has state, in the topics that the client may describe.
fn all_topics(
    broker: &Broker,
    context: &RequestContext,
    group: Option<&ShareGroup>,
) -> Vec<DescribeShareGroupOffsetsRequestTopic> {
    let Some(group) = group else { return Vec::new() };
    let topics = group.topics().filter_map(|id| broker.image().topic(id));
    let visible =
        topics.filter(|it| access(broker, context).may(Operation::Describe, Resource::Topic, it.name.as_str()));
    let listed = visible.map(|topic| {
        let indexes = (0..).take(topic.partitions.len());
        let partitions = indexes.filter(|index| group.is_initialized((topic.id, PartitionIndex(*index)))).collect();
        DescribeShareGroupOffsetsRequestTopic { topic_name: topic.name.as_str().into(), partitions }
    });
    listed.filter(|topic| !topic.partitions.is_empty()).collect()
}

pub(super) fn alter(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterShareGroupOffsetsRequest,
) -> Progress {
    let refuse = |context: &RequestContext, error_code| {
        done(context, &AlterShareGroupOffsetsResponse { error_code, ..Default::default() })
    };
    let (name, coordinator) = match coordinator(broker, context, Operation::Read, &request.group_id) {
        Ok(found) => found,
        Err(error) => return refuse(context, error),
    };
    if let Err(error) = broker.replicas.check_coordinator_room(&broker.network, coordinator) {
        return refuse(context, error);
    }
    let mut response = AlterShareGroupOffsetsResponse::default();
    let mut changes: BTreeMap<TopicId, (SeenTopic, Vec<(PartitionIndex, Offset)>)> = BTreeMap::new();
    for topic in request.topics {
        let found = access(broker, context).topic(Operation::Read, &topic.topic_name).and_then(|()| {
            let found = broker.image().topic_by_name(&topic.topic_name).filter(|topic| !topic.is_internal());
            found.ok_or(ErrorCode::UnknownTopicOrPartition)
        });
        let partitions = topic.partitions.iter().map(|asked| {
            let index = PartitionIndex(asked.partition_index);
            let result = found.and_then(|topic| {
                topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
                let (_, starts) = changes.entry(topic.id).or_insert_with(|| (SeenTopic::of(topic), Vec::new()));
                starts.push((index, Offset(asked.start_offset)));
                Ok(())
            });
            let error_code = result.err().unwrap_or(ErrorCode::None);
            AlterShareGroupOffsetsResponsePartition { partition_index: index.0, error_code, error_message: None }
        });
        let (partitions, topic_id) = (partitions.collect(), found.map_or(Uuid::ZERO, |topic| topic.id.0));
        response.responses.push(AlterShareGroupOffsetsResponseTopic {
            topic_name: topic.topic_name,
            topic_id,
            partitions,
        });
    }
    submit(broker, now, context, (coordinator, &name), ShareChange::Alter(changes.into_values().collect()));
    wait((coordinator, name, response), |broker, _, context, (coordinator, name, mut response), event: Changed| {
        response.error_code = event.error();
        if response.error_code != ErrorCode::None {
            response.responses.clear();
        }
        let group = share_group(broker, coordinator, &name).ok().flatten();
        for topic in &mut response.responses {
            for partition in topic.partitions.iter_mut().filter(|it| it.error_code == ErrorCode::None) {
                let place = (TopicId(topic.topic_id), PartitionIndex(partition.partition_index));
                if broker.image().topic(place.0).is_none() {
                    partition.error_code = ErrorCode::UnknownTopicOrPartition;
                } else if !group.is_some_and(|group| group.is_initialized(place)) {
                    partition.error_code = ErrorCode::GroupMaxSizeReached;
                    partition.error_message = Some("the partition has too many share groups: delete some".into());
                }
            }
        }
        done(context, &response)
    })
}

pub(super) fn delete(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DeleteShareGroupOffsetsRequest,
) -> Progress {
    let (name, coordinator) = match coordinator(broker, context, Operation::Delete, &request.group_id) {
        Ok(found) => found,
        Err(error_code) => return done(context, &DeleteShareGroupOffsetsResponse { error_code, ..Default::default() }),
    };
    let known = share_group(broker, coordinator, &name).ok().flatten();
    let known: BTreeSet<TopicId> = known.into_iter().flat_map(ShareGroup::topics).collect();
    let (mut response, mut dropped) = (DeleteShareGroupOffsetsResponse::default(), BTreeSet::new());
    for topic_name in request.topics.into_iter().map(|topic| topic.topic_name) {
        let found = access(broker, context).topic(Operation::Read, &topic_name).and_then(|()| {
            // As in Kafka, a topic in which the group has no state counts as unknown.
            let found = broker.image().topic_by_name(&topic_name).map(|topic| topic.id);
            found.filter(|id| known.contains(id)).ok_or(ErrorCode::UnknownTopicOrPartition)
        });
        dropped.extend(found);
        let (topic_id, error_code) = (found.map_or(Uuid::ZERO, |id| id.0), found.err().unwrap_or(ErrorCode::None));
        response.responses.push(DeleteShareGroupOffsetsResponseTopic {
            topic_name,
            topic_id,
            error_code,
            error_message: None,
        });
    }
    submit(broker, now, context, (coordinator, &name), ShareChange::Drop(dropped.into_iter().collect()));
    wait(response, |_, _, context, response, event: Changed| match event.error() {
        ErrorCode::None => done(context, &response),
        error_code => done(context, &DeleteShareGroupOffsetsResponse { error_code, ..Default::default() }),
    })
}

/// Checks access to a group, and finds the partition that holds it.
fn coordinator(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    group: &Str,
) -> Result<(GroupName, GroupId), ErrorCode> {
    access(broker, context).group(operation, group)?;
    if !(1..=SHARE_NAME_BYTES_MAX).contains(&group.len()) {
        return Err(ErrorCode::InvalidGroupId);
    }
    Ok((GroupName::new(group), views::coordinated::<GroupsState>(broker, group)?))
}

/// Fails if the group has another type.
fn share_group<'a>(
    broker: &'a Broker,
    coordinator: GroupId,
    name: &GroupName,
) -> Result<Option<&'a ShareGroup>, ErrorCode> {
    groups::get(broker, coordinator, name).map(|group| group.share().ok_or(ErrorCode::GroupIdNotFound)).transpose()
}

fn submit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    (coordinator, name): (GroupId, &GroupName),
    change: ShareChange,
) {
    groups::submit(broker, context, coordinator, name, Action::Share(change), 0);
    broker.waits.set_deadline(context.id, now.monotonic + CHANGE_WAIT);
}
