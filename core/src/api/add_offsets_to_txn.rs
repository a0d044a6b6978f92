//! AddOffsetsToTxn: opens a transaction and adds the coordinator of a consumer group to it (KIP-98).

use kauri_protocol::{
    error::ErrorCode,
    messages::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse},
};

use super::{
    Operation, Progress, RequestContext, access, done, topics, transactions, transactions::TransactionEvent, wait,
    waits_for,
};
use crate::{
    broker::Broker,
    coordinator::{Coordinator, group::state::GroupsState, partition_for, transaction::Action},
    ids::Waiter,
    participant::ProducerIdentity,
    time::Now,
};

waits_for! {
    /// The creation of the consumer groups' internal topic succeeded or failed.
    enum Created {
        Controller,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AddOffsetsToTxnRequest,
) -> Progress {
    let access = access(broker, context);
    let authorized = access.transactional_id(Operation::Write, &request.transactional_id);
    if let Err(refused) = authorized.and_then(|()| access.group(Operation::Read, &request.group_id)) {
        return finish(context, refused);
    }
    let waiter = Waiter { request: context.id, part: 0 };
    if broker.image().topic_by_name(GroupsState::TOPIC).is_none()
        && topics::create_internal_topic(broker, now, GroupsState::TOPIC, broker.config.coordinator_partitions, waiter)
            .is_ok()
    {
        return wait(request, |broker, now, context, request, Created::Controller| {
            join(broker, now, context, &request)
        });
    }
    join(broker, now, context, &request)
}

fn join(broker: &mut Broker, now: Now, context: &RequestContext, request: &AddOffsetsToTxnRequest) -> Progress {
    let Some(group) = partition_for::<GroupsState>(broker.image(), &request.group_id) else {
        return finish(context, ErrorCode::CoordinatorNotAvailable);
    };
    let producer = ProducerIdentity::new(request.producer_id, request.producer_epoch);
    let action = Action::Join { producer, participants: vec![group], adds: true };
    match transactions::submit(broker, now, context, &request.transactional_id, action) {
        Ok(()) => wait((), |_, _, context, (), TransactionEvent(outcome)| {
            finish(context, outcome.err().unwrap_or(ErrorCode::None))
        }),
        Err(error) => finish(context, error),
    }
}

fn finish(context: &RequestContext, error: ErrorCode) -> Progress {
    done(context, &AddOffsetsToTxnResponse { error_code: transactions::code_for(context, error), ..Default::default() })
}
