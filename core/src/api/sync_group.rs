//! SyncGroup: returns a member's assignment once the group leader has sent it.

use kauri_protocol::{
    error::ErrorCode,
    messages::{SyncGroupRequest, SyncGroupResponse},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, views, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::Group,
        commands::{Action, Sync},
        names::{GroupName, MemberId},
        reply::{Assigned, GroupReply},
        state::GroupsState,
    },
    ids::GroupId,
    time::Now,
};

/// A member, with its group and the coordinator partition of that.
type Sender = (GroupId, GroupName, MemberId);

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: SyncGroupRequest) -> Progress {
    match sync(broker, now, context, &request) {
        Ok(sender) => wait(sender, resume),
        Err(error_code) => done(context, &SyncGroupResponse { error_code, ..Default::default() }),
    }
}

fn sync(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &SyncGroupRequest,
) -> Result<Sender, ErrorCode> {
    access(broker, context).group(Operation::Read, &request.group_id)?;
    let group = groups::group_with_members(&request.group_id)?;
    let partition = views::coordinated_with_room::<GroupsState>(broker, group.as_str())?;
    let member = groups::member(&request.member_id).ok_or(ErrorCode::UnknownMemberId)?;
    groups::renew_session(broker, now, partition, &group, &member);
    let text = |text: &Option<Str>| text.as_ref().map(|text| text.as_str().into());
    let mut assignments = Vec::with_capacity(request.assignments.len());
    for assignment in &request.assignments {
        if let Some(member) = groups::member(&assignment.member_id) {
            assignments.push((member, assignment.assignment.clone()));
        }
    }
    let sync = Sync {
        generation: request.generation_id,
        member: member.clone(),
        instance: groups::instance(request.group_instance_id.as_ref()),
        protocol_type: text(&request.protocol_type),
        protocol: text(&request.protocol_name),
        assignments,
    };
    groups::submit(broker, context, partition, &group, Action::Sync(sync), 0);
    Ok((partition, group, member))
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, sender: Sender, event: GroupEvent) -> Progress {
    let (partition, group, member) = sender;
    let managed = groups::get(broker, partition, &group).and_then(Group::managed);
    let is_hidden = managed.is_some_and(|group| {
        group.members().get(&member).is_none_or(|member| !groups::may_see(broker, context, group, &member.assignment()))
    });
    let response = match event.outcome {
        // The member joins again, and its next target lacks those topics.
        Ok(_) if is_hidden => SyncGroupResponse { error_code: ErrorCode::RebalanceInProgress, ..Default::default() },
        Ok(GroupReply::Assigned(assigned)) => {
            let Assigned { protocol_type, protocol, assignment } = assigned;
            SyncGroupResponse {
                protocol_type: Some(Str::from(&*protocol_type)),
                protocol_name: Some(Str::from(&*protocol)),
                assignment,
                ..Default::default()
            }
        }
        Err(error_code) => SyncGroupResponse { error_code, ..Default::default() },
        Ok(other) => unreachable!("unexpected coordinator reply to SyncGroup: {other:?}"),
    };
    done(context, &response)
}
