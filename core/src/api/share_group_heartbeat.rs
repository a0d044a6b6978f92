//! ShareGroupHeartbeat: joins, stays in and leaves a share group (KIP-932).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
        consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH},
    },
    wire::Str,
};

use super::{
    Progress, RequestContext, done,
    member_heartbeat::{self, HeartbeatReply, Refused},
};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::GroupType,
        commands::Heartbeat,
        names::{GroupName, MemberId},
    },
    limits::SHARE_NAME_BYTES_MAX,
    time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ShareGroupHeartbeatRequest,
) -> Progress {
    let topics = request.subscribed_topic_names.as_deref();
    let checked = member_heartbeat::authorize(broker, context, &request.group_id, topics)
        .and_then(|()| validate(&request).map_err(|why| (ErrorCode::InvalidRequest, why)));
    if let Err(refused) = checked {
        return respond(context, Err(refused));
    }
    let (group, member) = (GroupName::new(&request.group_id), MemberId::new(&request.member_id));
    let heartbeat = Heartbeat {
        rack: request.rack_id.as_deref().map(Into::into),
        topics: topics.map(|names| names.iter().map(|name| name.as_str().into()).collect()),
        // Clients repeat their subscription after an error, when they may have missed a response.
        wants_assignment: topics.is_some(),
        ..member_heartbeat::empty(broker, context, (group.as_str(), GroupType::Share), member, request.member_epoch)
    };
    member_heartbeat::start(broker, now, context, group, heartbeat, respond)
}

fn validate(request: &ShareGroupHeartbeatRequest) -> Result<(), &'static str> {
    let is_blank = |text: &Str| text.trim().is_empty();
    let has_topics = request.subscribed_topic_names.as_ref().is_some_and(|names| !names.is_empty());
    let faults = [
        (is_blank(&request.group_id), "the group id is empty"),
        (is_blank(&request.member_id), "the member id is empty"),
        (
            request.group_id.len().max(request.member_id.len()) > SHARE_NAME_BYTES_MAX,
            "the group id or the member id is longer than 1024 bytes",
        ),
        (request.rack_id.as_ref().is_some_and(is_blank), "the rack id is empty"),
        (request.member_epoch < LEAVE_EPOCH, "the member epoch is below -1"),
        (request.member_epoch == JOIN_EPOCH && !has_topics, "a join needs topic names"),
    ];
    faults.into_iter().find(|(is_faulty, _)| *is_faulty).map_or(Ok(()), |(_, why)| Err(why))
}

fn respond(context: &RequestContext, result: Result<HeartbeatReply, Refused>) -> Progress {
    let mut response = ShareGroupHeartbeatResponse::default();
    match result {
        Ok(beat) => {
            (response.member_id, response.member_epoch) = (Some(beat.member), beat.epoch);
            (response.heartbeat_interval_ms, response.assignment) = (beat.interval_ms, beat.assignment);
        }
        Err((error, why)) => (response.error_code, response.error_message) = (error, Some(Str::from_static(why))),
    }
    done(context, &response)
}
