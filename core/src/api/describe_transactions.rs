//! DescribeTransactions: the applied state of transactional ids that this node coordinates (KIP-664).

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeTransactionsRequest, DescribeTransactionsResponse,
        describe_transactions::{TopicData, TransactionState},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, views};
use crate::{
    broker::Broker,
    coordinator::transaction::{Phase, TransactionsState},
    time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeTransactionsRequest,
) -> Progress {
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    let states = request.transactional_ids.into_iter().filter(|id| seen.insert(id.clone())).map(|transactional_id| {
        let failed = |error_code| TransactionState { error_code, ..Default::default() };
        TransactionState {
            transactional_id: transactional_id.clone(),
            ..describe(broker, context, &transactional_id).unwrap_or_else(failed)
        }
    });
    done(context, &DescribeTransactionsResponse { transaction_states: states.collect(), ..Default::default() })
}

fn describe(broker: &Broker, context: &RequestContext, id: &str) -> Result<TransactionState, ErrorCode> {
    access(broker, context).transactional_id(Operation::Describe, id)?;
    if id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }
    let state = broker.replicas.coordinator::<TransactionsState>(views::coordinated::<TransactionsState>(broker, id)?);
    let known = state.and_then(|state| state.get(id)).ok_or(ErrorCode::TransactionalIdNotFound)?;
    let mut topics: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for (topic, index) in known.participants.iter().filter_map(|group| broker.image().topic_of_group(*group)) {
        topics.entry(topic.name.as_str()).or_default().push(index.0);
    }
    topics.retain(|topic, _| access(broker, context).may(Operation::Describe, Resource::Topic, topic));
    Ok(TransactionState {
        transaction_state: Str::from_static(known.phase.name()),
        transaction_timeout_ms: known.timeout_ms.cast_signed(),
        transaction_start_time_ms: if known.phase == Phase::Empty || known.number == 0 { -1 } else { known.started.0 },
        producer_id: known.producer.id.0,
        producer_epoch: known.producer.epoch.0,
        topics: topics.into_iter().map(|(topic, partitions)| TopicData { topic: topic.into(), partitions }).collect(),
        ..Default::default()
    })
}
