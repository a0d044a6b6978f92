//! DescribeProducers: the idempotent producer state of this node's replicas (KIP-664).
//!
//! Followers respond too, from their applied state: `kafka-transactions find-hanging` queries all replicas of a node.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeProducersRequest, DescribeProducersResponse,
        describe_producers::{DescribeProducersPartitionResponse, DescribeProducersTopicResponse, ProducerState},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, views};
use crate::{broker::Broker, limits::PRODUCERS_LISTED_MAX, participant::Participant, time::Now};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeProducersRequest,
) -> Progress {
    let mut response = DescribeProducersResponse::default();
    let mut listed = 0;
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    for topic in request.topics {
        let indexes = topic.partition_indexes.iter().filter(|index| seen.insert((topic.name.clone(), **index)));
        let authorized = access(broker, context).topic(Operation::Read, &topic.name);
        let partitions = indexes.map(|&partition_index| match authorized {
            Ok(()) => describe(broker, &topic.name, partition_index, &mut listed),
            Err(error_code) => DescribeProducersPartitionResponse { partition_index, error_code, ..Default::default() },
        });
        let partitions = partitions.collect();
        response.topics.push(DescribeProducersTopicResponse { name: topic.name.clone(), partitions });
    }
    done(context, &response)
}

fn describe(
    broker: &Broker,
    topic: &str,
    partition_index: i32,
    listed: &mut usize,
) -> DescribeProducersPartitionResponse {
    let mut response = DescribeProducersPartitionResponse { partition_index, ..Default::default() };
    match views::local_group(broker, topic, partition_index).map(|group| broker.replicas.partition_state(group)) {
        Ok(Some(state)) if *listed + state.producers().len() > PRODUCERS_LISTED_MAX => {
            response.error_code = ErrorCode::PolicyViolation;
            response.error_message =
                Some(Str::from("there are too many producers for one answer: ask for fewer partitions"));
        }
        Ok(Some(state)) => {
            *listed += state.producers().len();
            let producers = state.producers().iter().map(|producer| {
                let marker = state.transactions().last_marker(producer.id);
                let epoch = marker.map_or(producer.epoch, |marker| marker.producer.epoch.max(producer.epoch));
                ProducerState {
                    producer_id: producer.id.0,
                    producer_epoch: epoch.0.into(),
                    last_sequence: if epoch == producer.epoch { producer.last_sequence } else { -1 },
                    last_timestamp: producer.last.0,
                    coordinator_epoch: marker.map_or(-1, |marker| marker.coordinator_epoch),
                    current_txn_start_offset: state.transactions().get(producer.id).map_or(-1, |open| open.written.0),
                }
            });
            response.active_producers = producers.collect();
        }
        // Report no producers for an internal topic, not an error: `kafka-transactions find-hanging` queries all
        // topics.
        Ok(None) => {}
        Err(error) => response.error_code = error,
    }
    response
}
