//! InitProducerId: a producer id nobody had before (KIP-98). Epoch bumps of idempotent producers (KIP-360) get a new
//! id too, as in Kafka: without a transactional id nothing needs fencing.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{InitProducerIdRequest, InitProducerIdResponse},
};

use super::{Progress, RequestContext, done, wait, waits_for};
use crate::{broker::Broker, ids::ProducerId, time::Now};

/// Ids come in blocks from the metadata group; a client that finds the block empty waits this long for the next.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits for the next block of ids.
#[derive(Debug)]
struct Pending;

waits_for! {
    enum Event {
        ProducerIds,
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: InitProducerIdRequest,
) -> Progress {
    if request.transactional_id.is_some() {
        // Of all codes this is the one that every client treats as fatal at once.
        return refuse(context, ErrorCode::TransactionalIdAuthorizationFailed);
    }
    match broker.controller_client.take_producer_id(context.id) {
        Some(id) => accept(context, id),
        None => {
            broker.set_deadline(context.id, now.monotonic + WAIT_MAX);
            wait(Pending, resume)
        }
    }
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    match event {
        Event::ProducerIds => match broker.controller_client.take_producer_id(context.id) {
            Some(id) => accept(context, id),
            None => wait(pending, resume),
        },
        Event::Deadline => refuse(context, ErrorCode::CoordinatorNotAvailable),
    }
}

fn accept(context: &RequestContext, id: ProducerId) -> Progress {
    done(context, &InitProducerIdResponse { producer_id: id.0, producer_epoch: 0, ..Default::default() })
}

fn refuse(context: &RequestContext, error_code: ErrorCode) -> Progress {
    done(context, &InitProducerIdResponse { error_code, producer_id: -1, producer_epoch: -1, ..Default::default() })
}
