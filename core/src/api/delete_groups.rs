//! DeleteGroups: groups without members, and what they committed.

use kauri_protocol::{
    error::ErrorCode,
    messages::{DeleteGroupsRequest, DeleteGroupsResponse, delete_groups::DeletableGroupResult},
    wire::Str,
};

use super::{Event, Exchange, Progress, done, groups, groups::GroupEvent};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, DeleteGroup},
        names::GroupName,
        state::GroupsState,
    },
    ids::Waiter,
};

#[derive(Debug)]
pub struct Pending {
    response: DeleteGroupsResponse,
    open: usize,
}

pub(super) fn start(broker: &mut Broker, exchange: Exchange, request: DeleteGroupsRequest) -> Progress {
    let mut open = 0;
    let results = request.groups_names.into_iter().zip(0..).map(|(group_id, part)| {
        let error_code = match delete(broker, &group_id, Waiter { request: exchange.id, part }) {
            Ok(()) => {
                open += 1;
                ErrorCode::None
            }
            Err(error) => error,
        };
        DeletableGroupResult { group_id, error_code }
    });
    let response = DeleteGroupsResponse { results: results.collect(), ..Default::default() };
    go_on(exchange, Pending { response, open })
}

fn delete(broker: &mut Broker, group: &Str, waiter: Waiter) -> Result<(), ErrorCode> {
    let group = GroupName::new(group);
    let partition = broker.coordinated::<GroupsState>(group.as_str())?;
    groups::submit(broker, partition, &group, Action::DeleteGroup(DeleteGroup), waiter);
    Ok(())
}

pub(super) fn resume(exchange: Exchange, mut pending: Pending, event: Event) -> Progress {
    let GroupEvent { part, outcome } = GroupEvent::from(event);
    pending.open -= 1;
    pending.response.results[part as usize].error_code = outcome.err().unwrap_or(ErrorCode::None);
    go_on(exchange, pending)
}

fn go_on(exchange: Exchange, pending: Pending) -> Progress {
    if pending.open > 0 {
        return Progress::Waiting(super::Pending::DeleteGroups(pending));
    }
    done(exchange, &pending.response)
}
