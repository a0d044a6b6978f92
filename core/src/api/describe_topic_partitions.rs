//! DescribeTopicPartitions: topics sorted by name, in pages (KIP-966). Partitions are described as in Metadata. The
//! list of eligible leader replicas is always empty, because Raft elects leaders.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
        describe_topic_partitions::{Cursor, DescribedPartition, DescribedTopic},
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, Resource, access, done,
    metadata::describe_partition, wait,
};
use crate::{broker::Broker, time::Now};

/// The most partitions in one response, as in Kafka (`max.request.partition.size.limit`).
const PARTITIONS_MAX: i32 = 2000;

/// Waits for a linearizable metadata read to confirm that a topic does not exist.
#[derive(Debug)]
struct Pending(DescribeTopicPartitionsRequest);

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeTopicPartitionsRequest,
) -> Progress {
    let mut visible =
        request.topics.iter().filter(|it| access(broker, context).may(Operation::Describe, Resource::Topic, &it.name));
    if visible.all(|topic| broker.image().topic_by_name(&topic.name).is_some()) {
        return done(context, &build_response(broker, context, request, true));
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait(Pending(request), resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, pending: Pending, event: MetadataRead) -> Progress {
    done(context, &build_response(broker, context, pending.0, matches!(event, MetadataRead::MetadataConfirmed)))
}

/// Builds the response. Missing topics are reported as unknown only if `is_confirmed`.
fn build_response(
    broker: &Broker,
    context: &RequestContext,
    request: DescribeTopicPartitionsRequest,
    is_confirmed: bool,
) -> DescribeTopicPartitionsResponse {
    let (image, access) = (broker.image(), access(broker, context));
    let names: BTreeSet<Str> = if request.topics.is_empty() {
        let shown = image.topics().filter(|topic| broker.cluster.shown_partitions(topic) > 0);
        let shown = shown.filter(|topic| access.may(Operation::Describe, Resource::Topic, topic.name.as_str()));
        shown.map(|topic| Str::from(topic.name.as_str())).collect()
    } else {
        request.topics.into_iter().map(|topic| topic.name).collect()
    };
    let (first_name, first_partition) = match request.cursor {
        Some(cursor) => (cursor.topic_name, usize::try_from(cursor.partition_index).unwrap_or(0)),
        None => (Str::default(), 0),
    };
    let mut left = request.response_partition_limit.clamp(1, PARTITIONS_MAX) as usize;
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names.into_iter().filter(|name| **name >= *first_name) {
        let first = if name == first_name { first_partition } else { 0 };
        if left == 0 {
            response.next_cursor = Some(cursor(name, first));
            break;
        }
        let refused = access.topic(Operation::Describe, &name).err();
        let topic_authorized_operations = access.operations(refused.is_none(), Resource::Topic, &name);
        let Some(topic) = image.topic_by_name(&name).filter(|_| refused.is_none()) else {
            let unknown = if is_confirmed { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::LeaderNotAvailable };
            let error_code = refused.unwrap_or(unknown);
            // A failed topic counts as one partition, which bounds the response size.
            left -= 1;
            response.topics.push(DescribedTopic {
                error_code,
                name: Some(name),
                topic_authorized_operations,
                ..Default::default()
            });
            continue;
        };
        let partitions = topic.partitions.iter().zip(0..).skip(first).take(left).map(|(partition, index)| {
            let described = describe_partition(broker, context, partition, index);
            DescribedPartition {
                error_code: described.error_code,
                partition_index: index,
                leader_id: described.leader_id,
                leader_epoch: described.leader_epoch,
                replica_nodes: described.replica_nodes,
                isr_nodes: described.isr_nodes,
                eligible_leader_replicas: Some(Vec::new()),
                last_known_elr: Some(Vec::new()),
                offline_replicas: described.offline_replicas,
            }
        });
        let partitions: Vec<DescribedPartition> = partitions.collect();
        let end = first + partitions.len();
        left -= partitions.len();
        let rest = (end < topic.partitions.len()).then(|| cursor(name.clone(), end));
        response.topics.push(DescribedTopic {
            error_code: ErrorCode::None,
            name: Some(name),
            topic_id: topic.id.0,
            is_internal: topic.is_internal(),
            partitions,
            topic_authorized_operations,
        });
        if rest.is_some() {
            response.next_cursor = rest;
            break;
        }
    }
    response
}

fn cursor(topic_name: Str, partition: usize) -> Cursor {
    Cursor { topic_name, partition_index: i32::try_from(partition).expect("a partition count fits 31 bits") }
}
