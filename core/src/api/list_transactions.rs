//! ListTransactions: the transactional ids that this node coordinates (KIP-664, KIP-994). Tools ask every node.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{ListTransactionsRequest, ListTransactionsResponse, list_transactions::ListedTransaction},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, views, work};
use crate::{
    broker::Broker,
    coordinator::transaction::{TRANSACTIONS_TOPIC, TransactionsState},
    ids::LeaderEpoch,
    pattern::Pattern,
    time::Now,
};

/// Kafka's transaction states. Kauri never uses the last two.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// Matching blocks the core's thread. This is the worst case, and usual patterns take a fraction of it.
const MATCH_NANOS_MAX: usize = 200_000_000;
/// The cost of looking at one id.
const ID_NANOS: usize = 100;

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> Progress {
    let mut response = ListTransactionsResponse::default();
    // Flink aborts the transactions in this list, so it must be complete: refuse while a new coordinator is loading.
    let partitions = broker.image().topic_by_name(TRANSACTIONS_TOPIC).map_or(0, |topic| topic.partitions.len());
    if (0..)
        .take(partitions)
        .any(|index| views::unserved(broker, TRANSACTIONS_TOPIC, index, LeaderEpoch::UNKNOWN).is_some())
    {
        return refuse(context, ErrorCode::CoordinatorLoadInProgress);
    }
    let text = request.transactional_id_pattern.filter(|pattern| !pattern.is_empty());
    work::charge(broker, text.as_deref().map_or(0, Pattern::compile_nanos));
    let Ok(pattern) = text.as_deref().map(Pattern::new).transpose() else {
        return refuse(context, ErrorCode::InvalidRegularExpression);
    };
    let states: BTreeSet<&str> = request.state_filters.iter().map(Str::as_str).collect();
    let producers: BTreeSet<i64> = request.producer_id_filters.into_iter().collect();
    let all =
        broker.coordinators.led_coordinators::<TransactionsState>(&broker.replicas).flat_map(|state| state.iter());
    let mut nanos = 0;
    let wanted = all.filter(|(_, known)| {
        nanos += ID_NANOS;
        (states.is_empty() || states.contains(known.phase.name()))
            && (producers.is_empty() || producers.contains(&known.producer.id.0))
            && (request.duration_filter < 0 || now.wall.0.saturating_sub(known.started.0) > request.duration_filter)
    });
    let wanted =
        wanted.filter(|(id, _)| access(broker, context).may(Operation::Describe, Resource::TransactionalId, id));
    let mut wanted: Vec<_> = wanted.collect();
    if let Some(pattern) = pattern {
        let matching: usize = wanted.iter().map(|(id, _)| pattern.match_nanos(id)).sum();
        if matching > MATCH_NANOS_MAX {
            work::charge(broker, nanos);
            return refuse(context, ErrorCode::PolicyViolation);
        }
        nanos += matching;
        wanted.retain(|(id, _)| pattern.is_match(id));
    }
    response.transaction_states.extend(wanted.into_iter().map(|(id, known)| ListedTransaction {
        transactional_id: Str::from(&**id),
        producer_id: known.producer.id.0,
        transaction_state: Str::from_static(known.phase.name()),
    }));
    response.unknown_state_filters.extend(states.into_iter().filter(|state| !STATES.contains(state)).map(Str::from));
    work::charge(broker, nanos);
    done(context, &response)
}

fn refuse(context: &RequestContext, error_code: ErrorCode) -> Progress {
    done(context, &ListTransactionsResponse { error_code, ..Default::default() })
}
