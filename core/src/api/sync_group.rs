//! SyncGroup: a member is told what it is assigned, once the leader has said it.

use kauri_protocol::{
    error::ErrorCode,
    messages::{SyncGroupRequest, SyncGroupResponse},
    wire::Str,
};

use super::{Event, Exchange, Progress, done, groups, groups::GroupEvent};
use crate::{
    broker::Broker,
    coordinator::group::{
        answer::{Assigned, GroupAnswer},
        commands::{Action, Sync},
        state::GroupsState,
    },
    ids::Waiter,
    time::Now,
};

pub(super) fn start(broker: &mut Broker, now: Now, exchange: Exchange, request: SyncGroupRequest) -> Progress {
    match sync(broker, now, exchange, &request) {
        Ok(()) => Progress::Waiting(super::Pending::SyncGroup),
        Err(error_code) => done(exchange, &SyncGroupResponse { error_code, ..Default::default() }),
    }
}

fn sync(broker: &mut Broker, now: Now, exchange: Exchange, request: &SyncGroupRequest) -> Result<(), ErrorCode> {
    let group = groups::group_with_members(&request.group_id)?;
    let partition = broker.coordinated_with_room::<GroupsState>(group.as_str())?;
    let member = groups::member(&request.member_id).ok_or(ErrorCode::UnknownMemberId)?;
    groups::heard(broker, now, partition, &group, &member);
    let text = |text: &Option<Str>| text.as_ref().map(|text| text.as_str().into());
    let mut assignments = Vec::with_capacity(request.assignments.len());
    for assignment in &request.assignments {
        if let Some(member) = groups::member(&assignment.member_id) {
            assignments.push((member, assignment.assignment.clone()));
        }
    }
    let sync = Sync {
        generation: request.generation_id,
        member,
        instance: groups::instance(request.group_instance_id.as_ref()),
        protocol_type: text(&request.protocol_type),
        protocol: text(&request.protocol_name),
        assignments,
    };
    groups::submit(broker, partition, &group, Action::Sync(sync), Waiter { request: exchange.id, part: 0 });
    Ok(())
}

pub(super) fn resume(exchange: Exchange, event: Event) -> Progress {
    let response = match GroupEvent::from(event).outcome {
        Ok(GroupAnswer::Assigned(assigned)) => {
            let Assigned { protocol_type, protocol, assignment } = assigned;
            SyncGroupResponse {
                protocol_type: Some(Str::from(&*protocol_type)),
                protocol_name: Some(Str::from(&*protocol)),
                assignment,
                ..Default::default()
            }
        }
        Err(error_code) => SyncGroupResponse { error_code, ..Default::default() },
        Ok(other) => unreachable!("SyncGroup waits for its assignment, not for {other:?}"),
    };
    done(exchange, &response)
}
