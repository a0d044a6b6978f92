//! DeleteGroups: deletes empty consumer groups and their committed offsets.

use kauri_protocol::{
    error::ErrorCode,
    messages::{DeleteGroupsRequest, DeleteGroupsResponse, delete_groups::DeletableGroupResult},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, views, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, DeleteGroup},
        names::GroupName,
        state::GroupsState,
    },
    time::Now,
};

#[derive(Debug)]
struct Pending {
    response: DeleteGroupsResponse,
    open: usize,
}

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: DeleteGroupsRequest) -> Progress {
    let mut open = 0;
    let results = request.groups_names.into_iter().zip(0..).map(|(group_id, part)| {
        let error_code = match access(broker, context)
            .group(Operation::Delete, &group_id)
            .and_then(|()| delete(broker, context, &group_id, part))
        {
            Ok(()) => {
                open += 1;
                ErrorCode::None
            }
            Err(error) => error,
        };
        DeletableGroupResult { group_id, error_code, error_message: None }
    });
    let response = DeleteGroupsResponse { results: results.collect(), ..Default::default() };
    respond_if_complete(context, Pending { response, open })
}

fn delete(broker: &mut Broker, context: &RequestContext, group: &Str, part: u32) -> Result<(), ErrorCode> {
    let group = GroupName::new(group);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    groups::submit(broker, context, partition, &group, Action::DeleteGroup(DeleteGroup), part);
    Ok(())
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: GroupEvent) -> Progress {
    let GroupEvent { part, outcome } = event;
    pending.open -= 1;
    pending.response.results[part as usize].error_code = outcome.err().unwrap_or(ErrorCode::None);
    respond_if_complete(context, pending)
}

fn respond_if_complete(context: &RequestContext, pending: Pending) -> Progress {
    if pending.open > 0 {
        return wait(pending, resume);
    }
    done(context, &pending.response)
}
