//! GiveUpOffsets: turns a loss in the tier into a gap, which readers skip.
//!
//! Invariant: only a loss that is recorded, and that new reads confirm, is described or given up. So a wrong offset
//! hides no record.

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
    partition::{Aborted, AppendOutcome, Loss, PartitionCommand, PartitionState},
    replicas::ProposalOrigin,
    time::Now,
    waits::{ControllerError, LossVerdict},
};

struct Found {
    group: GroupId,
    loss: Loss,
    described: DescribedLoss,
    /// `None` without consent.
    command: Option<PartitionCommand>,
}

#[derive(Debug)]
struct Pending {
    partition: String,
    loss: DescribedLoss,
}

waits_for! {
    enum Checked {
        LossChecked { verdict: LossVerdict },
    }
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
    match find(broker, &request) {
        Ok(Some(found)) => {
            let waiter = Waiter { request: context.id, part: 0 };
            broker.with_storage(|storage, host| storage.check_loss(host, now, found.group, &found.loss, waiter));
            wait(request, on_checked)
        }
        result => respond(context, result.map(|_| None)),
    }
}

fn on_checked(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: GiveUpOffsetsRequest,
    Checked::LossChecked { verdict }: Checked,
) -> Progress {
    let found = match verdict {
        // The leadership may have ended meanwhile. A consent names its offsets, so it fits no other loss.
        LossVerdict::Lost => find(broker, &request),
        LossVerdict::Back => Ok(None),
        LossVerdict::Elsewhere(node) => Err(refusal(&format!(
            "offset {} is not lost: node {node} reads it from its remote_storage. Check the location and the mount of node {}",
            request.offset, broker.config.node
        ))),
        LossVerdict::Unknown(reason) => {
            Err(refusal(&format!("the loss of offset {} cannot be confirmed now: {reason}", request.offset)))
        }
    };
    match found {
        Ok(Some(Found { group, described, command: Some(command), .. })) => {
            let origin = ProposalOrigin::Produce(Waiter { request: context.id, part: 0 });
            broker.replicas.propose_to_partition(&broker.network, group, command, origin);
            broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
            wait(
                Pending { partition: format!("{}-{}", request.topic, request.partition_index), loss: described },
                resume,
            )
        }
        result => respond(context, result.map(|found| found.map(|found| found.described))),
    }
}

fn find(broker: &Broker, request: &GiveUpOffsetsRequest) -> Result<Option<Found>, ControllerError> {
    let GiveUpOffsetsRequest { topic, partition_index, offset, consent } = request;
    let group =
        broker.cluster.led_group(&broker.network, &broker.replicas, topic, *partition_index, LeaderEpoch::UNKNOWN);
    let group = group.map_err(|refusal| refusal.error)?;
    let state = broker.replicas.partition_state(group).ok_or(ErrorCode::InvalidTopicException)?;
    if broker.image().level() < FeatureLevel::SECOND {
        return Err(refusal("this needs feature level 2; run `kauri upgrade finalize`"));
    }
    let Some(found) = state.losses().largest_at(Offset(*offset)) else { return Ok(None) };
    let row = found.row;
    let scan = state.aborted().scan_for(row.offsets());
    if !scan.remaining().is_empty() && scan.remaining().start < state.log_start() {
        return Err(refusal(
            "a backup holds deleted records that depend on these offsets; try again when it has ended",
        ));
    }
    let described = DescribedLoss {
        start_offset: row.start.0,
        end_offset: row.end.0,
        name: found.name.as_str().into(),
        is_page: row.is_page(),
        scan_from: scan.remaining().start.0,
        markers_from: scan.markers_from().0,
    };
    let command = consent.as_ref().map(|consent| command(state, row, consent)).transpose()?;
    Ok(Some(Found { group, loss: found.clone(), described, command }))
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
