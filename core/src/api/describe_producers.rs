//! DescribeProducers: what the partitions that this node leads remember of idempotent producers.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeProducersRequest, DescribeProducersResponse,
        describe_producers::{DescribeProducersPartitionResponse, DescribeProducersTopicResponse, ProducerState},
    },
    wire::Str,
};

use super::{Progress, RequestContext, done};
use crate::{broker::Broker, limits::PRODUCERS_LISTED_MAX, time::Now};

/// There are no transactions yet, whose coordinator it would be.
const NO_COORDINATOR: i32 = -1;

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeProducersRequest,
) -> Progress {
    let mut response = DescribeProducersResponse::default();
    let mut listed = 0;
    // Once each: an index costs four bytes, and the answer to it may be long.
    let mut seen = BTreeSet::new();
    for topic in request.topics {
        let indexes = topic.partition_indexes.iter().filter(|index| seen.insert((topic.name.clone(), **index)));
        let partitions = indexes.map(|index| describe(broker, &topic.name, *index, &mut listed)).collect();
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
    let mut answer = DescribeProducersPartitionResponse { partition_index, ..Default::default() };
    match broker.producers_of(topic, partition_index) {
        Ok(producers) if *listed + producers.len() > PRODUCERS_LISTED_MAX => {
            answer.error_code = ErrorCode::PolicyViolation;
            answer.error_message =
                Some(Str::from("there are too many producers for one answer: ask for fewer partitions"));
        }
        Ok(producers) => {
            *listed += producers.len();
            let producers = producers.iter().map(|producer| ProducerState {
                producer_id: producer.id.0,
                producer_epoch: producer.epoch.0.into(),
                last_sequence: producer.last_sequence,
                last_timestamp: producer.last.0,
                coordinator_epoch: NO_COORDINATOR,
                ..Default::default()
            });
            answer.active_producers = producers.collect();
        }
        Err(refusal) => answer.error_code = refusal.error,
    }
    answer
}
