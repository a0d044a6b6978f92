//! FindCoordinator: which node a group's members or a transactional producer talk to.
//!
//! The first request for a kind of coordinator creates its internal topic. The response then waits for the topic and
//! its leaders, so that the returned coordinator is ready.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{FindCoordinatorRequest, FindCoordinatorResponse, find_coordinator::Coordinator},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, topics, views, wait, waits_for};
use crate::{
    broker::Broker,
    coordinator::{group::GROUPS_TOPIC, partition_in, transaction::TRANSACTIONS_TOPIC},
    ids::Waiter,
    time::{Monotonic, Now},
};

/// How long to wait for a coordinator. Clients retry soon after COORDINATOR_NOT_AVAILABLE.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Only this many keys get an error message, to bound the response: a 1-byte key can cause a 100-byte message.
const ERROR_MESSAGES_MAX: usize = 100;

type LookupError = (ErrorCode, &'static str);

#[derive(Debug)]
struct Pending {
    request: FindCoordinatorRequest,
    topic: &'static str,
    deadline: Monotonic,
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
    let deadline = now.monotonic + WAIT_MAX;
    let resource = if request.key_type == 0 { Resource::Group } else { Resource::TransactionalId };
    let has_key = keys(context, &request).any(|key| access(broker, context).may(Operation::Describe, resource, key));
    let Some(topic) = topic_of(request.key_type).filter(|_| has_key) else {
        return done(context, &build_response(broker, context, request));
    };
    if broker.image().topic_by_name(topic).is_none() {
        let waiter = Waiter { request: context.id, part: 0 };
        if topics::create_internal_topic(broker, now, topic, broker.config.coordinator_partitions, waiter).is_err() {
            // Too few nodes are up for the topic's replication factor.
            return done(context, &build_response(broker, context, request));
        }
        broker.waits.set_deadline(context.id, deadline);
        return wait(Pending { request, topic, deadline }, resume);
    }
    wait_for_leaders(broker, now, context, Pending { request, topic, deadline })
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    match event {
        // Ignore the creation's result: the image shows whether the topic exists.
        Event::Controller | Event::Woken => wait_for_leaders(broker, now, context, pending),
        Event::Deadline => done(context, &build_response(broker, context, pending.request)),
    }
}

fn wait_for_leaders(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending) -> Progress {
    let is_leaderless = |key: &Str| {
        partition_in(broker.image(), pending.topic, key).filter(|partition| !views::is_led(broker, *partition))
    };
    let is_waiting =
        now.monotonic < pending.deadline && keys(context, &pending.request).any(|key| is_leaderless(key).is_some());
    if let Some(topic) = broker.image().topic_by_name(pending.topic).map(|topic| topic.id).filter(|_| is_waiting) {
        views::watch_topic(broker, topic, context.id);
        broker.waits.set_deadline(context.id, pending.deadline);
        return wait(pending, resume);
    }
    done(context, &build_response(broker, context, pending.request))
}

fn keys<'a>(context: &RequestContext, request: &'a FindCoordinatorRequest) -> impl Iterator<Item = &'a Str> + use<'a> {
    request.coordinator_keys.iter().chain((context.version < 4).then_some(&request.key))
}

fn build_response(
    broker: &Broker,
    context: &RequestContext,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    if context.version >= 4 {
        let coordinators = request.coordinator_keys.into_iter().enumerate().map(|(position, key)| {
            let mut coordinator = coordinator(broker, context, request.key_type, &key);
            coordinator.error_message = coordinator.error_message.filter(|_| position < ERROR_MESSAGES_MAX);
            Coordinator { key, ..coordinator }
        });
        return FindCoordinatorResponse { coordinators: coordinators.collect(), ..Default::default() };
    }
    let Coordinator { node_id, host, port, error_code, error_message, .. } =
        coordinator(broker, context, request.key_type, &request.key);
    let error_message = error_message.filter(|_| context.version >= 1);
    FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() }
}

fn coordinator(broker: &Broker, context: &RequestContext, key_type: i8, key: &Str) -> Coordinator {
    let found = match topic_of(key_type) {
        Some(topic) => {
            let access = access(broker, context);
            let authorized = if topic == GROUPS_TOPIC {
                access.group(Operation::Describe, key)
            } else {
                access.transactional_id(Operation::Describe, key)
            };
            authorized
                .map_err(|code| (code, code.message()))
                .and_then(|()| find(broker, &context.client.listener, topic, key))
        }
        None => Err((
            ErrorCode::InvalidRequest,
            "only groups and transactions have coordinators; there are no share groups",
        )),
    };
    found.unwrap_or_else(|(error_code, message)| Coordinator {
        node_id: -1,
        port: -1,
        error_code,
        error_message: Some(Str::from(message)),
        ..Default::default()
    })
}

fn topic_of(key_type: i8) -> Option<&'static str> {
    match key_type {
        0 => Some(GROUPS_TOPIC),
        1 => Some(TRANSACTIONS_TOPIC),
        _ => None,
    }
}

fn find(broker: &Broker, listener: &str, topic: &str, key: &Str) -> Result<Coordinator, LookupError> {
    let not_yet = |why| (ErrorCode::CoordinatorNotAvailable, why);
    let partition = partition_in(broker.image(), topic, key)
        .ok_or(not_yet("the coordinators' topic cannot be created yet: too few nodes are up"))?;
    let leader = broker.cluster.reachable_leader(&broker.network, &broker.replicas, partition);
    if leader.is_some_and(|leader| !broker.cluster.has_listener(leader, listener)) {
        return Err(not_yet("the coordinator's node has no listener with the name of this one"));
    }
    let endpoint = leader.and_then(|leader| broker.cluster.node_endpoint(leader, listener));
    let endpoint = endpoint.ok_or(not_yet("there is no coordinator at the moment"))?;
    Ok(Coordinator { node_id: endpoint.node_id, host: endpoint.host, port: endpoint.port, ..Default::default() })
}
