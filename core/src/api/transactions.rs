//! Helpers for the transaction coordinator's APIs.

use kauri_protocol::{api::ApiKey, error::ErrorCode};

use super::{RequestContext, views};
use crate::{
    broker::{Broker, host},
    coordinator::{
        AnyReply,
        runtime::Caller,
        transaction::{Action, Reply, TransactionCommand, TransactionsState},
    },
    ids::{GroupId, Waiter},
    limits::TRANSACTIONAL_ID_BYTES_MAX,
    participant::ProducerIdentity,
    time::Now,
    waits::Event,
};

/// The transaction coordinator's reply to a command.
#[derive(Debug)]
pub(super) struct TransactionEvent(pub(super) Result<Reply, ErrorCode>);

impl TryFrom<Event> for TransactionEvent {
    type Error = Event;

    fn try_from(event: Event) -> Result<Self, Event> {
        let Event::Coordinator { outcome, .. } = event else { return Err(event) };
        Ok(Self(outcome.map(AnyReply::of::<TransactionsState>)))
    }
}

/// The partition that holds the transactional id, if this node is its coordinator and can write to it.
pub(super) fn coordinated(broker: &Broker, id: &str) -> Result<GroupId, ErrorCode> {
    if id.is_empty() || id.len() > TRANSACTIONAL_ID_BYTES_MAX {
        return Err(ErrorCode::InvalidRequest);
    }
    views::coordinated_with_room::<TransactionsState>(broker, id)
}

/// Proposes a command. A [`TransactionEvent`] follows.
pub(super) fn submit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    id: &str,
    action: Action,
) -> Result<(), ErrorCode> {
    let partition = coordinated(broker, id)?;
    // Within one producer epoch, a delayed duplicate differs from a new request only by the connection it came on.
    if let Action::Join { producer, .. } | Action::End { producer, spare: None, .. } = action {
        let is_commit = matches!(action, Action::End { is_commit: true, .. });
        let fingerprint = (context.api as u64) << 1 | u64::from(is_commit);
        if is_current(broker, partition, id, producer)
            && !broker.coordinators.admits_request(&broker.replicas, partition, id, producer, context, fingerprint)
        {
            return Err(ErrorCode::ConcurrentTransactions);
        }
    }
    if let Action::End { producer, is_commit: true, spare: Some(_) } = action
        && broker.coordinators.defers_early_commit(&broker.replicas, partition, id, producer)
    {
        return Err(ErrorCode::ConcurrentTransactions);
    }
    let caller = Caller::Client(Waiter { request: context.id, part: 0 });
    let command = TransactionCommand { id: id.into(), action };
    broker.coordinators.submit_to_transactions(host!(broker, coordinators), now, partition, command, caller);
    Ok(())
}

fn is_current(broker: &Broker, partition: GroupId, id: &str, producer: ProducerIdentity) -> bool {
    let known = broker.replicas.coordinator::<TransactionsState>(partition).and_then(|state| state.get(id));
    known.is_some_and(|known| known.producer == producer)
}

/// Maps an error to a code that the request's version supports.
pub(super) fn code_for(context: &RequestContext, error: ErrorCode) -> ErrorCode {
    let knows_fenced = context.version >= if context.api == ApiKey::InitProducerId { 4 } else { 2 };
    if error == ErrorCode::ProducerFenced && !knows_fenced { ErrorCode::InvalidProducerEpoch } else { error }
}
