//! InitProducerId: a producer id and an epoch (KIP-98, KIP-360).
//!
//! An idempotent producer gets a new id every time, as in Kafka: without a transactional id nothing needs fencing. A
//! transactional one gets the next epoch of its id, after the transaction that was open has ended everywhere.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{InitProducerIdRequest, InitProducerIdResponse},
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, done, transactions, transactions::TransactionEvent, wait, waits_for,
};
use crate::{
    broker::Broker,
    coordinator::transaction::{Action, LAST_EPOCH, Reply},
    ids::ProducerId,
    limits::TRANSACTION_WAIT,
    participant::ProducerIdentity,
    requests::Holder,
    time::Now,
};

/// How long a request waits for a new block of producer ids from the metadata group when this node has none left.
const WAIT_MAX: Duration = Duration::from_secs(10);

waits_for! {
    enum Event {
        ProducerIds,
        Deadline,
    }
}

/// Continues a request with an unused producer id.
type Next<S> = fn(&mut Broker, Now, &RequestContext, S, Result<ProducerId, ErrorCode>) -> Progress;

/// The holder that a producer id is tagged with. `None` without a login: such clients get untagged ids.
pub(super) fn holder(context: &RequestContext, transactional_id: Option<&str>) -> Option<Holder> {
    context.client.user_id().map(|user| Holder::new(user, transactional_id))
}

pub(super) fn with_producer_id<S: Send + 'static>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    holder: Option<Holder>,
    state: S,
    next: Next<S>,
) -> Progress {
    if let Some(id) = broker.cluster.controller_client_mut().take_producer_id(context.id) {
        // Cancel this wait, because `next` expects other events.
        broker.stop_waiting(context.id);
        let id = holder.map_or(Some(id), |holder| holder.tagged(id)).ok_or(ErrorCode::UnknownServerError);
        return next(broker, now, context, state, id);
    }
    broker.waits.set_deadline(context.id, context.started + WAIT_MAX);
    wait((holder, state, next), |broker, now, context, (holder, state, next), event| match event {
        Event::ProducerIds if now.monotonic < context.started + WAIT_MAX => {
            with_producer_id(broker, now, context, holder, state, next)
        }
        Event::ProducerIds | Event::Deadline => {
            next(broker, now, context, state, Err(ErrorCode::CoordinatorNotAvailable))
        }
    })
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: InitProducerIdRequest,
) -> Progress {
    let authorized = match &request.transactional_id {
        Some(id) => access(broker, context).transactional_id(Operation::Write, id),
        None => access(broker, context).idempotent_write(),
    };
    if let Err(refused) = authorized {
        return finish(context, Err(refused));
    }
    let Some(id) = request.transactional_id else {
        return with_producer_id(broker, now, context, holder(context, None), (), |_, _, context, (), id| {
            finish(context, id.map(|id| ProducerIdentity::new(id.0, 0)))
        });
    };
    let timeout_max = broker.config.transaction_max_timeout.as_millis();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let Some(timeout_ms) = timeout_ms.filter(|timeout| (1..=timeout_max).contains(&(*timeout).into())) else {
        return finish(context, Err(ErrorCode::InvalidTransactionTimeout));
    };
    let expected = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (-1, _) | (_, -1) => return finish(context, Err(ErrorCode::InvalidRequest)),
        (id, epoch) => Some(ProducerIdentity::new(id, epoch)),
    };
    if let Err(error) = transactions::coordinated(broker, &id) {
        return finish(context, Err(error));
    }
    with_producer_id(
        broker,
        now,
        context,
        holder(context, Some(&id)),
        (id, expected, timeout_ms),
        |broker, now, context, state, spare| {
            let (id, expected, timeout_ms) = state;
            let epoch = if rare!(FewEpochsLeft) { LAST_EPOCH.0 - 3 } else { 0 };
            match spare.map(|spare| ProducerIdentity::new(spare.0, epoch)) {
                Ok(spare) => {
                    let user = context.client.owner();
                    submit(broker, now, context, (id, Action::Init { expected, timeout_ms, spare, user }))
                }
                Err(error) => finish(context, Err(error)),
            }
        },
    )
}

fn submit(broker: &mut Broker, now: Now, context: &RequestContext, (id, action): (Str, Action)) -> Progress {
    if let Err(error) = transactions::submit(broker, now, context, &id, action.clone()) {
        return finish(context, Err(error));
    }
    wait((id, action), |broker, now, context, (id, action), TransactionEvent(outcome)| match outcome {
        Ok(Reply::Producer(producer)) => finish(context, Ok(producer)),
        Ok(reply) => unreachable!("Init replies with a producer, not with {reply:?}"),
        // The command aborted an open transaction. Resubmit it to wait for the markers.
        Err(ErrorCode::ConcurrentTransactions) if now.monotonic < context.started + TRANSACTION_WAIT => {
            submit(broker, now, context, (id, action))
        }
        Err(error) => finish(context, Err(error)),
    })
}

fn finish(context: &RequestContext, outcome: Result<ProducerIdentity, ErrorCode>) -> Progress {
    let error_code = transactions::code_for(context, outcome.err().unwrap_or(ErrorCode::None));
    let (producer_id, producer_epoch) = outcome.map_or((-1, -1), |producer| (producer.id.0, producer.epoch.0));
    done(context, &InitProducerIdResponse { error_code, producer_id, producer_epoch, ..Default::default() })
}
