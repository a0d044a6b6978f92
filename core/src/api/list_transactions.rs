//! ListTransactions: the transactional ids that this node coordinates (KIP-664, KIP-994). Tools ask every node.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{ListTransactionsRequest, ListTransactionsResponse, list_transactions::ListedTransaction},
    wire::Str,
};

use super::{Progress, RequestContext, done};
use crate::{
    broker::Broker,
    coordinator::transaction::{TRANSACTIONS_TOPIC, TransactionsState},
    ids::LeaderEpoch,
    time::Now,
};

/// Kafka's states. No id is ever in the last two here.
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

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> Progress {
    let mut response = ListTransactionsResponse::default();
    // Flink aborts the transactions that it finds in this list, so a new leader must not leave its own out.
    let partitions = broker.image().topic_by_name(TRANSACTIONS_TOPIC).map_or(0, |topic| topic.partitions.len());
    if (0..).take(partitions).any(|index| broker.unserved(TRANSACTIONS_TOPIC, index, LeaderEpoch::UNKNOWN).is_some()) {
        response.error_code = ErrorCode::CoordinatorLoadInProgress;
        return done(context, &response);
    }
    let states: BTreeSet<&str> = request.state_filters.iter().map(Str::as_str).collect();
    let producers: BTreeSet<i64> = request.producer_id_filters.into_iter().collect();
    let all = broker.led_coordinators::<TransactionsState>().flat_map(|state| state.iter());
    let wanted = all.filter(|(_, known)| {
        (states.is_empty() || states.contains(known.phase.name()))
            && (producers.is_empty() || producers.contains(&known.producer.id.0))
            && (request.duration_filter < 0 || now.wall.0.saturating_sub(known.started.0) > request.duration_filter)
    });
    response.transaction_states.extend(wanted.map(|(id, known)| ListedTransaction {
        transactional_id: Str::from(&**id),
        producer_id: known.producer.id.0,
        transaction_state: Str::from_static(known.phase.name()),
    }));
    response.unknown_state_filters.extend(states.into_iter().filter(|state| !STATES.contains(state)).map(Str::from));
    done(context, &response)
}
