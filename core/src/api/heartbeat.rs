//! Heartbeat: renews a member's session and reports whether it must rejoin. Responds at once, without a Raft entry.

use kauri_protocol::{
    error::ErrorCode,
    messages::{HeartbeatRequest, HeartbeatResponse},
};

use super::{Operation, Progress, RequestContext, access, done, groups, views};
use crate::{
    broker::Broker,
    coordinator::group::{reply::Refusal, state::GroupsState},
    time::Now,
};

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: HeartbeatRequest) -> Progress {
    let authorized = access(broker, context).group(Operation::Read, &request.group_id);
    let error_code = authorized.and_then(|()| handle_heartbeat(broker, now, &request)).err().unwrap_or(ErrorCode::None);
    done(context, &HeartbeatResponse { error_code, ..Default::default() })
}

fn handle_heartbeat(broker: &mut Broker, now: Now, request: &HeartbeatRequest) -> Result<(), ErrorCode> {
    let name = groups::group_with_members(&request.group_id)?;
    let partition = views::coordinated::<GroupsState>(broker, name.as_str())?;
    let member = groups::member(&request.member_id).ok_or(ErrorCode::UnknownMemberId)?;
    let instance = groups::instance(request.group_instance_id.as_ref());
    let group = groups::get(broker, partition, &name).ok_or(ErrorCode::UnknownMemberId)?;
    let result = group.heartbeat(request.generation_id, &member, instance.as_ref());
    if matches!(result, Ok(()) | Err(Refusal::RebalanceInProgress)) {
        groups::renew_session(broker, now, partition, &name, &member);
    }
    result.map_err(Refusal::code)
}
