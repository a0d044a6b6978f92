//! GiveUpOffsets: turns a loss in the tier into a gap, which readers skip.
//!
//! Invariant: only a loss that a leader has confirmed and recorded is given up, so a wrong offset hides no record.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        GiveUpOffsetsRequest, GiveUpOffsetsResponse,
        give_up_offsets::{Consent, DescribedLoss},
    },
};
use slog::warn;

use super::{CONFIRM_WAIT, Operation, Progress, RequestContext, access, done, wait, waits_for};
use crate::{
    broker::Broker,
    ids::{FeatureLevel, GroupId, LeaderEpoch, Offset, ProducerId, Waiter},
    log::segment::Row,
    partition::{Aborted, AppendOutcome, PartitionCommand, PartitionState},
    replicas::ProposalOrigin,
    time::Now,
    waits::ControllerError,
};

enum Decision {
    Describe(Option<DescribedLoss>),
    Propose { group: GroupId, command: PartitionCommand, loss: DescribedLoss },
}

#[derive(Debug)]
struct Pending {
    partition: String,
    loss: DescribedLoss,
}

waits_for! {
    enum Event {
        Appended { outcome: Result<AppendOutcome, ErrorCode> },
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: GiveUpOffsetsRequest,
) -> Progress {
    if let Err(code) = access(broker, context).topic(Operation::Delete, &request.topic) {
        return respond(context, Err(code.into()));
    }
    match decide(broker, &request) {
        Ok(Decision::Propose { group, command, loss }) => {
            let origin = ProposalOrigin::Produce(Waiter { request: context.id, part: 0 });
            broker.replicas.propose_to_partition(&broker.network, group, command, origin);
            broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
            wait(Pending { partition: format!("{}-{}", request.topic, request.partition_index), loss }, resume)
        }
        Ok(Decision::Describe(loss)) => respond(context, Ok(loss)),
        Err(error) => respond(context, Err(error)),
    }
}

fn decide(broker: &Broker, request: &GiveUpOffsetsRequest) -> Result<Decision, ControllerError> {
    let GiveUpOffsetsRequest { topic, partition_index, offset, consent } = request;
    let group =
        broker.cluster.led_group(&broker.network, &broker.replicas, topic, *partition_index, LeaderEpoch::UNKNOWN);
    let group = group.map_err(|refusal| refusal.error)?;
    let state = broker.replicas.partition_state(group).ok_or(ErrorCode::InvalidTopicException)?;
    if broker.image().level() < FeatureLevel::SECOND {
        return Err(refusal("this needs feature level 2; run `kauri upgrade finalize`"));
    }
    let Some(found) = state.losses().largest_at(Offset(*offset)) else { return Ok(Decision::Describe(None)) };
    let row = found.row;
    let scan = state.aborted().scan_for(row.offsets());
    if !scan.remaining().is_empty() && scan.remaining().start < state.log_start() {
        return Err(refusal(
            "a backup holds deleted records that depend on these offsets; try again when it has ended",
        ));
    }
    let loss = DescribedLoss {
        start_offset: row.start.0,
        end_offset: row.end.0,
        name: found.name.as_str().into(),
        is_page: row.is_page(),
        scan_from: scan.remaining().start.0,
        markers_from: scan.markers_from().0,
    };
    match consent {
        Some(consent) => Ok(Decision::Propose { group, command: command(state, row, consent)?, loss }),
        None => Ok(Decision::Describe(Some(loss))),
    }
}

fn command(state: &PartitionState, row: Row, consent: &Consent) -> Result<PartitionCommand, ControllerError> {
    let aborted = Vec::from_iter(consent.aborted.iter().map(|it| Aborted {
        producer: ProducerId(it.producer_id),
        first: Offset(it.first_offset),
        marker: Offset(it.marker_offset),
    }));
    if row.offsets() != (Offset(consent.start_offset)..Offset(consent.end_offset)) {
        Err(refusal("the loss has changed since it was described; try again"))
    } else if aborted.iter().any(|it| it.first >= it.marker || it.marker > row.start) {
        Err(ControllerError::new(ErrorCode::InvalidRequest, "an aborted transaction does not lie before the loss"))
    } else if !state.gaps().has_room_for(&aborted) {
        Err(refusal("the partition has too many gaps; copy it with `kauri restore --tier --skip-lost`"))
    } else {
        Ok(PartitionCommand::GiveUp { row, aborted })
    }
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    let Pending { partition, loss } = pending;
    let result = match event {
        Event::Appended { outcome: Ok(_) } => {
            warn!(broker.logger, "offsets in remote storage were given up, and readers skip them";
                "partition" => partition, "offsets" => format!("{}..{}", loss.start_offset, loss.end_offset));
            Ok(Some(loss))
        }
        // The object came back, or another request was faster.
        Event::Appended { outcome: Err(ErrorCode::OffsetOutOfRange) } => Ok(None),
        Event::Appended { outcome: Err(code) } => Err(code.into()),
        Event::Deadline => {
            broker.replicas.withdraw(context.id);
            Err(ErrorCode::RequestTimedOut.into())
        }
    };
    respond(context, result)
}

fn refusal(reason: &str) -> ControllerError {
    ControllerError::new(ErrorCode::PolicyViolation, reason)
}

fn respond(context: &RequestContext, result: Result<Option<DescribedLoss>, ControllerError>) -> Progress {
    let mut response = GiveUpOffsetsResponse::default();
    match result {
        Ok(loss) => response.loss = loss,
        Err(error) => {
            response.error_code = error.code;
            response.error_message = Some(error.message.into());
        }
    }
    done(context, &response)
}
