//! AddPartitionsToTxn: opens a transaction and adds partitions to it, all or none (KIP-98).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
        add_partitions_to_txn::{AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult},
    },
};

use super::{Operation, Progress, RequestContext, access, done, transactions, transactions::TransactionEvent, wait};
use crate::{
    broker::Broker, coordinator::transaction::Action, ids::PartitionIndex, participant::ProducerIdentity, time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AddPartitionsToTxnRequest,
) -> Progress {
    let (mut response, mut participants, mut is_whole) = (AddPartitionsToTxnResponse::default(), Vec::new(), true);
    let authorized = access(broker, context).transactional_id(Operation::Write, &request.v3_and_below_transactional_id);
    for topic in request.v3_and_below_topics {
        let refused = authorized.and_then(|()| access(broker, context).topic(Operation::Write, &topic.name)).err();
        let known = broker.image().topic_by_name(&topic.name);
        let results = topic.partitions.into_iter().map(|partition_index| {
            let partition_error_code = refused.unwrap_or_else(|| {
                match known.and_then(|topic| topic.partition(PartitionIndex(partition_index))) {
                    None => ErrorCode::UnknownTopicOrPartition,
                    Some(_) if known.is_some_and(|topic| topic.is_internal()) => ErrorCode::InvalidTopicException,
                    Some(partition) => {
                        participants.push(partition.group);
                        ErrorCode::None
                    }
                }
            });
            is_whole &= partition_error_code == ErrorCode::None;
            AddPartitionsToTxnPartitionResult { partition_index, partition_error_code }
        });
        let result = AddPartitionsToTxnTopicResult { results_by_partition: results.collect(), name: topic.name };
        response.results_by_topic_v3_and_below.push(result);
    }
    if !is_whole || authorized.is_err() {
        return finish(context, response, ErrorCode::OperationNotAttempted);
    }
    let producer = ProducerIdentity::new(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let action = Action::Join { producer, participants, adds: true };
    match transactions::submit(broker, now, context, &request.v3_and_below_transactional_id, action) {
        Ok(()) => wait(response, |_, _, context, response, TransactionEvent(outcome)| {
            finish(context, response, outcome.err().unwrap_or(ErrorCode::None))
        }),
        Err(error) => finish(context, response, error),
    }
}

/// Responds with `error` for every partition that has no error of its own.
fn finish(context: &RequestContext, mut response: AddPartitionsToTxnResponse, error: ErrorCode) -> Progress {
    let all = response.results_by_topic_v3_and_below.iter_mut().flat_map(|topic| &mut topic.results_by_partition);
    for partition in all.filter(|partition| partition.partition_error_code == ErrorCode::None) {
        partition.partition_error_code = transactions::code_for(context, error);
    }
    done(context, &response)
}
