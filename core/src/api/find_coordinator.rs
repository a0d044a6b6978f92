//! FindCoordinator: which node a group's members talk to.
//!
//! The topic that holds groups is created on the first request for a group coordinator. The answer then waits for it,
//! and for leaders of its partitions, so that a client which is told of a coordinator finds one.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{FindCoordinatorRequest, FindCoordinatorResponse, find_coordinator::Coordinator},
    wire::Str,
};

use super::{Progress, RequestContext, done, wait, waits_for};
use crate::{
    broker::Broker,
    coordinator::{Coordinator as _, group::state::GroupsState, partition_for},
    ids::Waiter,
    time::{Monotonic, Now},
};

const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// Clients ask again soon when they are told that there is no coordinator yet.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Coordinators that an error is explained with. A key takes a byte, and the reason a hundred: a small request must not
/// make an answer that takes much of the memory for answers.
const EXPLAINED_MAX: usize = 100;

/// Why there is no coordinator to name.
type Unfound = (ErrorCode, &'static str);

#[derive(Debug)]
struct Pending {
    request: FindCoordinatorRequest,
    give_up: Monotonic,
}

waits_for! {
    enum Event {
        Controller,
        Woken,
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: FindCoordinatorRequest,
) -> Progress {
    let give_up = now.monotonic + WAIT_MAX;
    if request.key_type != GROUP {
        return done(context, &answer(broker, context, request));
    }
    if broker.image().topic_by_name(GroupsState::TOPIC).is_none() {
        let waiter = Waiter { request: context.id, part: 0 };
        if broker.create_internal_topic(now, GroupsState::TOPIC, broker.config.groups_partitions, waiter).is_err() {
            // Too few nodes are up for as many replicas as it shall have.
            return done(context, &answer(broker, context, request));
        }
        broker.set_deadline(context.id, give_up);
        return wait(Pending { request, give_up }, resume);
    }
    wait_for_leaders(broker, now, context, Pending { request, give_up })
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    match event {
        // Whatever became of the topic, the image says whether there is one.
        Event::Controller | Event::Woken => wait_for_leaders(broker, now, context, pending),
        Event::Deadline => done(context, &answer(broker, context, pending.request)),
    }
}

fn wait_for_leaders(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending) -> Progress {
    let is_unled =
        |key: &Str| partition_for::<GroupsState>(broker.image(), key).filter(|partition| !broker.is_led(*partition));
    let request = &pending.request;
    let mut keys = request.coordinator_keys.iter().chain((context.version < 4).then_some(&request.key));
    let is_waiting = now.monotonic < pending.give_up && keys.any(|key| is_unled(key).is_some());
    if let Some(topic) = broker.image().topic_by_name(GroupsState::TOPIC).map(|topic| topic.id).filter(|_| is_waiting) {
        broker.watch_topic(topic, context.id);
        broker.set_deadline(context.id, pending.give_up);
        return wait(pending, resume);
    }
    done(context, &answer(broker, context, pending.request))
}

fn answer(broker: &Broker, context: &RequestContext, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
    if context.version >= 4 {
        let coordinators = request.coordinator_keys.into_iter().enumerate().map(|(place, key)| {
            let mut coordinator = coordinator(broker, request.key_type, &key);
            coordinator.error_message = coordinator.error_message.filter(|_| place < EXPLAINED_MAX);
            Coordinator { key, ..coordinator }
        });
        return FindCoordinatorResponse { coordinators: coordinators.collect(), ..Default::default() };
    }
    let Coordinator { node_id, host, port, error_code, error_message, .. } =
        coordinator(broker, request.key_type, &request.key);
    let error_message = error_message.filter(|_| context.version >= 1);
    FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() }
}

fn coordinator(broker: &Broker, key_type: i8, key: &Str) -> Coordinator {
    let found = match key_type {
        GROUP => group_coordinator(broker, key),
        TRANSACTION => Err(NO_TRANSACTIONS),
        _ => Err((ErrorCode::InvalidRequest, "only groups have coordinators; there are no share groups")),
    };
    found.unwrap_or_else(|(error_code, message)| Coordinator {
        node_id: -1,
        port: -1,
        error_code,
        error_message: Some(Str::from(message)),
        ..Default::default()
    })
}

/// The code is chosen by what clients do with it: this one ends the attempt at once, where codes that would describe it
/// better make librdkafka or the Java client ask again for ever.
const NO_TRANSACTIONS: Unfound = (
    ErrorCode::TransactionalIdAuthorizationFailed,
    "Kauri does not support transactions yet: remove transactional.id; idempotent producers work",
);

fn group_coordinator(broker: &Broker, group: &Str) -> Result<Coordinator, Unfound> {
    let not_yet = |why| (ErrorCode::CoordinatorNotAvailable, why);
    let partition = partition_for::<GroupsState>(broker.image(), group)
        .ok_or(not_yet("the topic that holds groups cannot be created yet: too few nodes are up"))?;
    let leader = broker.reachable_leader(partition);
    let endpoint = leader.and_then(|leader| broker.node_endpoint(leader));
    let endpoint = endpoint.ok_or(not_yet("the group has no coordinator at the moment"))?;
    Ok(Coordinator { node_id: endpoint.node_id, host: endpoint.host, port: endpoint.port, ..Default::default() })
}
