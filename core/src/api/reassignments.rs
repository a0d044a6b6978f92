//! AlterPartitionReassignments, ListPartitionReassignments (KIP-455) and UnpinPartitions.
//!
//! Each begins with a linearizable read, because tools send their steps to different nodes. A change is acknowledged
//! when the metadata holds the new target, not when the data has moved.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ListPartitionReassignmentsRequest,
        ListPartitionReassignmentsResponse, UnpinPartitionsRequest, UnpinPartitionsResponse,
        alter_partition_reassignments::{
            ReassignablePartition, ReassignablePartitionResponse, ReassignableTopicResponse,
        },
        list_partition_reassignments::{OngoingPartitionReassignment, OngoingTopicReassignment},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, done,
    security_changes::{Decided, Invalid, confirmed},
    wait,
};
use crate::{
    broker::Broker,
    ids::{NodeId, PartitionIndex, Waiter},
    limits::REASSIGNMENTS_MAX,
    metadata::{
        MetadataCommand, MetadataImage, MetadataOutcome, MoveCause, Refusal,
        commands::{Change, Reassign, Reassignment},
    },
    time::Now,
    waits::ControllerError,
};

pub(super) fn alter(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterPartitionReassignmentsRequest,
) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return refuse(context, code.into());
    }
    if request.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() > REASSIGNMENTS_MAX {
        let message = format!("a request reassigns at most {REASSIGNMENTS_MAX} partitions: send several");
        return refuse(context, ControllerError::new(ErrorCode::PolicyViolation, message));
    }
    confirmed(broker, now, context, request, reassign)
}

fn refuse(context: &RequestContext, error: ControllerError) -> Progress {
    let (error_code, error_message) = (error.code, Some(error.message.into()));
    done(context, &AlterPartitionReassignmentsResponse { error_code, error_message, ..Default::default() })
}

fn reassign(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterPartitionReassignmentsRequest,
    read: Result<(), Invalid>,
) -> Progress {
    if let Err((code, message)) = read {
        return refuse(context, ControllerError::new(code, message));
    }
    let allow_replication_factor_change = request.allow_replication_factor_change;
    let mut response = AlterPartitionReassignmentsResponse { allow_replication_factor_change, ..Default::default() };
    // For each change, the positions of its topic and partition in the response.
    let (mut changes, mut positions) = (Vec::new(), Vec::new());
    for topic in request.topics {
        let mut partitions = Vec::new();
        for requested in topic.partitions {
            let mut result =
                ReassignablePartitionResponse { partition_index: requested.partition_index, ..Default::default() };
            match plan(broker.image(), &topic.name, requested, allow_replication_factor_change) {
                Ok(change) => {
                    changes.push(change);
                    positions.push((response.responses.len(), partitions.len()));
                }
                Err(error) => (result.error_code, result.error_message) = (error.code, Some(error.message.into())),
            }
            partitions.push(result);
        }
        response.responses.push(ReassignableTopicResponse { name: topic.name, partitions });
    }
    if changes.is_empty() {
        return done(context, &response);
    }
    if let Err(error) = propose(broker, now, context, changes) {
        return refuse(context, error);
    }
    wait((response, positions), |_, _, context, (mut response, positions), Decided::Controller { outcome }| {
        match outcome {
            Ok(MetadataOutcome::Reassigned(refused)) => {
                for (position, refusal) in refused {
                    let Some(&(topic, partition)) = positions.get(position as usize) else { continue };
                    let result = &mut response.responses[topic].partitions[partition];
                    (result.error_code, result.error_message) = (refusal.code(), Some(refusal.to_string().into()));
                }
                done(context, &response)
            }
            Ok(other) => unreachable!("the controller's outcome does not match the command: {other:?}"),
            Err(error) => refuse(context, error),
        }
    })
}

fn plan(
    image: &MetadataImage,
    topic: &str,
    requested: ReassignablePartition,
    may_change_factor: bool,
) -> Result<Reassignment, ControllerError> {
    let partition =
        image.topic_by_name(topic).and_then(|topic| topic.partition(PartitionIndex(requested.partition_index)));
    let partition = partition.ok_or(Refusal::UnknownPartition)?;
    let change = match requested.replicas {
        Some(nodes) => Change::To(nodes.into_iter().map(NodeId).collect(), MoveCause::Operator),
        None => Change::Cancel,
    };
    let reassignment = Reassignment { group: partition.group, change, planned_from: None };
    let (before, after) = (partition.replicas.len(), reassignment.check(image)?.1.len());
    if before != after && !may_change_factor && reassignment.change != Change::Cancel {
        let message =
            format!("the replication factor would change from {before} to {after}, which the request forbids");
        return Err(ControllerError::new(ErrorCode::InvalidReplicationFactor, message));
    }
    Ok(reassignment)
}

fn propose(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    partitions: Vec<Reassignment>,
) -> Result<(), ControllerError> {
    let command = MetadataCommand::Reassign(Reassign { at: broker.network.wall(now), partitions });
    broker.cluster.controller_client_mut().call(now.monotonic, command, Waiter { request: context.id, part: 0 })
}

pub(super) fn list(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ListPartitionReassignmentsRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &ListPartitionReassignmentsResponse { error_code, ..Default::default() });
    }
    confirmed(broker, now, context, request, |broker, _, context, request, read| {
        let mut response = ListPartitionReassignmentsResponse::default();
        match read {
            Ok(()) => response.topics = ongoing(broker, request),
            Err((code, message)) => (response.error_code, response.error_message) = (code, Some(message.into())),
        }
        done(context, &response)
    })
}

fn ongoing(broker: &Broker, request: ListPartitionReassignmentsRequest) -> Vec<OngoingTopicReassignment> {
    let requested = request.topics.map(|topics| {
        let mut requested: BTreeMap<Str, BTreeSet<i32>> = BTreeMap::new();
        for topic in topics {
            requested.entry(topic.name).or_default().extend(topic.partition_indexes);
        }
        requested
    });
    let mut topics: BTreeMap<&str, Vec<OngoingPartitionReassignment>> = BTreeMap::new();
    for partition in broker.cluster.moving_partitions() {
        let (topic, index) =
            broker.image().topic_of_group(partition.group).expect("a moving partition is in the image");
        let name = topic.name.as_str();
        if requested
            .as_ref()
            .is_none_or(|requested| requested.get(name).is_some_and(|indexes| indexes.contains(&index.0)))
        {
            topics.entry(name).or_default().push(OngoingPartitionReassignment {
                partition_index: index.0,
                replicas: partition.all_replicas().map(|replica| replica.node.0).collect(),
                adding_replicas: partition.adding().map(|node| node.0).collect(),
                removing_replicas: partition.leaving().iter().map(|replica| replica.node.0).collect(),
            });
        }
    }
    topics.into_iter().map(|(name, partitions)| OngoingTopicReassignment { name: name.into(), partitions }).collect()
}

pub(super) fn unpin(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: UnpinPartitionsRequest,
) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return unpinned(context, Err(code.into()));
    }
    confirmed(broker, now, context, request, |broker, now, context, request, read| {
        match read.map_err(|(code, message)| ControllerError::new(code, message)).and_then(|()| pinned(broker, request))
        {
            Ok(changes) => unpin_next(broker, now, context, changes, 0),
            Err(error) => unpinned(context, Err(error)),
        }
    })
}

fn pinned(broker: &Broker, request: UnpinPartitionsRequest) -> Result<Vec<Reassignment>, ControllerError> {
    let requested: Option<BTreeSet<Str>> = request.topics.map(BTreeSet::from_iter);
    if requested.iter().flatten().any(|name| broker.image().topic_by_name(name).is_none()) {
        return Err(ControllerError::new(ErrorCode::UnknownTopicOrPartition, "the topic does not exist"));
    }
    let topics = broker
        .image()
        .topics()
        .filter(|topic| requested.as_ref().is_none_or(|requested| requested.contains(topic.name.as_str())));
    let partitions = topics.flat_map(|topic| &topic.partitions).filter(|partition| partition.is_pinned);
    Ok(partitions
        .map(|partition| Reassignment { group: partition.group, change: Change::Unpin, planned_from: None })
        .collect())
}

/// Proposes the changes one command at a time. `count` is the number of partitions unpinned so far.
fn unpin_next(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut changes: Vec<Reassignment>,
    count: usize,
) -> Progress {
    if changes.is_empty() {
        return unpinned(context, Ok(count));
    }
    let rest = changes.split_off(changes.len().min(REASSIGNMENTS_MAX));
    let count = count + changes.len();
    if let Err(error) = propose(broker, now, context, changes) {
        return unpinned(context, Err(error));
    }
    wait((rest, count), |broker, now, context, (rest, count), Decided::Controller { outcome }| match outcome {
        Ok(_) => unpin_next(broker, now, context, rest, count),
        Err(error) => unpinned(context, Err(error)),
    })
}

fn unpinned(context: &RequestContext, result: Result<usize, ControllerError>) -> Progress {
    let mut response = UnpinPartitionsResponse::default();
    match result {
        Ok(count) => response.unpinned = i32::try_from(count).unwrap_or(i32::MAX),
        Err(error) => (response.error_code, response.error_message) = (error.code, Some(error.message.into())),
    }
    done(context, &response)
}
