//! DeleteGroups: deletes empty groups, with their committed offsets or delivery states.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{DeleteGroupsRequest, DeleteGroupsResponse, delete_groups::DeletableGroupResult},
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, done, groups, share_group_offsets::CHANGE_WAIT, views, wait, waits_for,
};
use crate::{
    broker::Broker,
    coordinator::{
        AnyReply,
        group::{
            commands::{Action, DeleteGroup},
            names::GroupName,
            state::GroupsState,
        },
    },
    time::Now,
};

/// Each command takes a hundred times the memory of a short name. Clients send the other groups again.
const COMMANDS_MAX: usize = 10_000;

#[derive(Debug)]
struct Pending {
    response: DeleteGroupsResponse,
    open: usize,
}

waits_for! {
    enum Event {
        Coordinator { part: u32, outcome: Result<AnyReply, ErrorCode> },
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: DeleteGroupsRequest) -> Progress {
    // Deduplicate as Kafka does, because each command costs by the size of its group.
    let (mut seen, mut open) = (BTreeSet::new(), 0);
    let names = request.groups_names.into_iter().filter(|name| seen.insert(name.clone()));
    let results = names.zip(0..).map(|(group_id, part)| {
        let error_code = match access(broker, context)
            .group(Operation::Delete, &group_id)
            .and((open < COMMANDS_MAX).then_some(()).ok_or(ErrorCode::CoordinatorLoadInProgress))
            .and_then(|()| delete(broker, context, &group_id, part))
        {
            Ok(()) => {
                open += 1;
                ErrorCode::RequestTimedOut
            }
            Err(error) => error,
        };
        DeletableGroupResult { group_id, error_code, error_message: None }
    });
    let response = DeleteGroupsResponse { results: results.collect(), ..Default::default() };
    // A share group is deleted only when the leaders of its partitions have responded.
    broker.waits.set_deadline(context.id, now.monotonic + CHANGE_WAIT);
    respond_if_complete(context, Pending { response, open })
}

fn delete(broker: &mut Broker, context: &RequestContext, group: &Str, part: u32) -> Result<(), ErrorCode> {
    let group = GroupName::new(group);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    groups::submit(broker, context, partition, &group, Action::DeleteGroup(DeleteGroup), part);
    Ok(())
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    let Event::Coordinator { part, outcome } = event else { return done(context, &pending.response) };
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
