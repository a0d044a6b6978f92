//! EndTxn: commits or aborts a transaction. Responds once the decision is committed, before the markers are written.

use kauri_protocol::{
    error::ErrorCode,
    messages::{EndTxnRequest, EndTxnResponse},
};

use super::{
    Operation, Progress, RequestContext, access, done,
    init_producer_id::{holder, with_producer_id},
    transactions,
    transactions::TransactionEvent,
    wait,
};
use crate::{
    broker::Broker,
    coordinator::transaction::{Action, LAST_EPOCH, Reply},
    ids::ProducerId,
    participant::ProducerIdentity,
    time::Now,
};

/// The first version of EndTxn that bumps the producer epoch (KIP-890).
const RAISES_EPOCH_FROM: i16 = 5;

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: EndTxnRequest) -> Progress {
    if let Err(refused) = access(broker, context).transactional_id(Operation::Write, &request.transactional_id) {
        return finish(context, Err(refused));
    }
    if context.version >= RAISES_EPOCH_FROM && request.producer_epoch >= LAST_EPOCH.0 {
        return with_producer_id(broker, now, context, holder(context, Some(&request.transactional_id)), request, end);
    }
    // This request cannot exhaust the epoch, so it needs no spare producer id.
    end(broker, now, context, request, Ok(ProducerId::NONE))
}

fn end(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: EndTxnRequest,
    spare: Result<ProducerId, ErrorCode>,
) -> Progress {
    let producer = ProducerIdentity::new(request.producer_id, request.producer_epoch);
    let submitted = spare.and_then(|spare| {
        let spare = (context.version >= RAISES_EPOCH_FROM).then_some(spare);
        let action = Action::End { producer, is_commit: request.committed, spare };
        transactions::submit(broker, now, context, &request.transactional_id, action)
    });
    match submitted {
        Ok(()) => wait((), |_, _, context, (), TransactionEvent(outcome)| finish(context, outcome)),
        Err(error) => finish(context, Err(error)),
    }
}

fn finish(context: &RequestContext, outcome: Result<Reply, ErrorCode>) -> Progress {
    let mut response = EndTxnResponse::default();
    match outcome {
        Ok(Reply::Producer(next)) => (response.producer_id, response.producer_epoch) = (next.id.0, next.epoch.0),
        Ok(_) => {}
        Err(error) => response.error_code = transactions::code_for(context, error),
    }
    done(context, &response)
}
