//! LeaveGroup: members leave a consumer group, or an administrator removes them.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        LeaveGroupRequest, LeaveGroupResponse,
        leave_group::{MemberIdentity, MemberResponse},
    },
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, views, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, Leave, Leaving},
        reply::{GroupReply, Refusal},
        state::GroupsState,
    },
    time::Now,
};

/// The leaving members in request order, each with its result once that is known.
#[derive(Debug)]
struct Pending {
    members: Vec<(MemberIdentity, Option<ErrorCode>)>,
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut request: LeaveGroupRequest,
) -> Progress {
    if context.version < 3 {
        request.members = vec![MemberIdentity { member_id: request.member_id.clone(), ..Default::default() }];
    }
    match leave(broker, now, context, &request) {
        Ok(pending) if pending.members.iter().all(|(_, result)| result.is_some()) => finish(context, pending),
        Ok(pending) => wait(pending, resume),
        Err(error_code) => done(context, &LeaveGroupResponse { error_code, ..Default::default() }),
    }
}

fn leave(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &LeaveGroupRequest,
) -> Result<Pending, ErrorCode> {
    access(broker, context).group(Operation::Read, &request.group_id)?;
    let group = groups::group_with_members(&request.group_id)?;
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    let mut members = Vec::with_capacity(request.members.len());
    let mut leaving = Vec::new();
    for identity in &request.members {
        let member = groups::member(&identity.member_id);
        let had_id_only =
            member.as_ref().is_some_and(|member| groups::release_pending_id(broker, now, partition, &group, member));
        if !had_id_only {
            leaving.push(Leaving { member, instance: groups::instance(identity.group_instance_id.as_ref()) });
        }
        members.push((identity.clone(), had_id_only.then_some(ErrorCode::None)));
    }
    if !leaving.is_empty() {
        let leave = Action::Leave(Leave { members: leaving });
        groups::submit(broker, context, partition, &group, leave, 0);
    }
    Ok(Pending { members })
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: GroupEvent) -> Progress {
    match event.outcome {
        Ok(GroupReply::Each(results)) => {
            let open = pending.members.iter_mut().filter(|(_, result)| result.is_none());
            for ((_, open), result) in open.zip(results) {
                *open = Some(result.map_or_else(Refusal::code, |()| ErrorCode::None));
            }
        }
        Err(error_code) => {
            return done(context, &LeaveGroupResponse { error_code, ..Default::default() });
        }
        Ok(other) => unreachable!("unexpected coordinator reply to LeaveGroup: {other:?}"),
    }
    finish(context, pending)
}

fn finish(context: &RequestContext, pending: Pending) -> Progress {
    let members = pending.members.into_iter().map(|(identity, result)| MemberResponse {
        member_id: identity.member_id,
        group_instance_id: identity.group_instance_id,
        error_code: result.expect("every leaving member has a result"),
    });
    let members: Vec<MemberResponse> = members.collect();
    if context.version < 3 {
        // Old versions have a single member and only a top-level error.
        let error_code = members[0].error_code;
        return done(context, &LeaveGroupResponse { error_code, ..Default::default() });
    }
    done(context, &LeaveGroupResponse { members, ..Default::default() })
}
