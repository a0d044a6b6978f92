//! CreatePartitions: adds partitions to existing topics.
//!
//! As in DeleteTopics, topic names are resolved after a linearizable metadata read. As in CreateTopics, the response
//! waits briefly for the new leaders, so that the client can produce at once.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse,
        create_partitions::{CreatePartitionsTopic, CreatePartitionsTopicResult},
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, Resource, access, done, new_leaders::NewLeaders,
    quotas::charge_mutations, topics, wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::{NodeId, Waiter},
    limits::TOPIC_PARTITIONS_MAX,
    metadata::{MetadataOutcome, commands::AddPartitions, placement::Placer},
    time::Now,
    waits::ControllerError,
};

#[derive(Debug)]
struct Adding {
    response: CreatePartitionsResponse,
    /// Response positions of the topics that still wait for the controller.
    open: BTreeSet<u32>,
    leaders: NewLeaders,
}

waits_for! {
    enum Event {
        Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
        Woken,
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: CreatePartitionsRequest,
) -> Progress {
    if !request.topics.iter().any(|topic| access(broker, context).may(Operation::Alter, Resource::Topic, &topic.name)) {
        return add(broker, now, context, request);
    }
    let deadline = context.deadline(request.timeout_ms);
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    // The metadata read gets `CONFIRM_WAIT` even if the client's timeout is shorter.
    broker.waits.set_deadline(context.id, deadline.max(now.monotonic + CONFIRM_WAIT));
    wait(request, confirmed)
}

fn confirmed(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: CreatePartitionsRequest,
    read: MetadataRead,
) -> Progress {
    match read {
        MetadataRead::MetadataConfirmed => add(broker, now, context, request),
        MetadataRead::Deadline => {
            let error = ControllerError::not_confirmed();
            let results = request.topics.into_iter().map(|topic| failed(topic.name, &error)).collect();
            done(context, &CreatePartitionsResponse { results, ..Default::default() })
        }
    }
}

fn add(broker: &mut Broker, now: Now, context: &RequestContext, request: CreatePartitionsRequest) -> Progress {
    let deadline = context.deadline(request.timeout_ms);
    let mut pending =
        Adding { response: CreatePartitionsResponse::default(), open: BTreeSet::new(), leaders: NewLeaders::default() };
    let mut placer = None;
    let mut names = BTreeSet::new();
    let twice: BTreeSet<Str> = request
        .topics
        .iter()
        .filter(|topic| !names.insert(topic.name.clone()))
        .map(|topic| topic.name.clone())
        .collect();
    let mut partitions = 0;
    for (topic, part) in request.topics.into_iter().zip(0..) {
        let name = topic.name.clone();
        let waiter = Waiter { request: context.id, part };
        let started = if let Err(refused) = access(broker, context).topic(Operation::Alter, &name) {
            Err(refused.into())
        } else if twice.contains(&name) {
            Err(ControllerError::new(ErrorCode::InvalidRequest, "the request names the topic twice"))
        } else {
            let before = partitions;
            let placer = placer.get_or_insert_with(|| Placer::new(broker.image()));
            plan(broker, context, placer, topic, &mut partitions).and_then(|command| {
                topics::check_partitions(broker, &command)?;
                if request.validate_only {
                    return Ok(());
                }
                charge_mutations(broker, now, context, partitions - before, &mut pending.response.throttle_time_ms)?;
                topics::add_partitions(broker, now, command, waiter)
            })
        };
        match started {
            Ok(()) => {
                if !request.validate_only {
                    pending.open.insert(part);
                }
                pending.response.results.push(CreatePartitionsTopicResult { name, ..Default::default() });
            }
            Err(error) => pending.response.results.push(failed(name, &error)),
        }
    }
    if pending.open.is_empty() {
        return done(context, &pending.response);
    }
    broker.waits.set_deadline(context.id, deadline);
    wait(pending, resume)
}

/// Plans the new partitions of a topic. `partitions` is the request's running total; a topic counts at least one.
fn plan(
    broker: &mut Broker,
    context: &RequestContext,
    placer: &mut Placer,
    requested: CreatePartitionsTopic,
    partitions: &mut usize,
) -> Result<AddPartitions, ControllerError> {
    let topic = broker.image().topic_by_name(&requested.name).cloned();
    let topic = topic.ok_or_else(|| ControllerError::from(ErrorCode::UnknownTopicOrPartition))?;
    if topic.is_mirror() {
        let message = "the topic is a mirror: add the partitions at its source, or promote it";
        return Err(ControllerError::new(ErrorCode::PolicyViolation, message));
    }
    if requested.count > TOPIC_PARTITIONS_MAX {
        return Err(crate::metadata::refusal::Refusal::InvalidPartitions.into());
    }
    // Check the partition limit first: planning takes time per partition, even if the command is later refused.
    let new = usize::try_from(requested.count).unwrap_or(0).saturating_sub(topic.partitions.len());
    *partitions += new.max(1);
    if *partitions > TOPIC_PARTITIONS_MAX as usize {
        let message = format!("a request creates at most {TOPIC_PARTITIONS_MAX} partitions");
        return Err(ControllerError::new(ErrorCode::InvalidPartitions, message));
    }
    let nodes = requested.assignments.map(|assignments| {
        let nodes = |ids: Vec<i32>| ids.into_iter().map(NodeId).collect();
        assignments.into_iter().map(|assignment| nodes(assignment.broker_ids)).collect()
    });
    topics::plan_partitions(broker, placer, &topic, requested.count, nodes, context.client.owner())
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Adding, event: Event) -> Progress {
    match event {
        Event::Controller { part, outcome } => {
            if pending.open.remove(&part) {
                let result = &mut pending.response.results[part as usize];
                match outcome {
                    Ok(MetadataOutcome::PartitionsAdded(id)) => {
                        pending.leaders.watch(broker, context.id, part, id);
                    }
                    Ok(other) => unreachable!("the controller's outcome does not match the command: {other:?}"),
                    Err(error) => *result = failed(result.name.clone(), &error),
                }
            }
        }
        Event::Woken => {}
        Event::Deadline => {
            let error = ControllerError::new(ErrorCode::RequestTimedOut, "the topic may still get the partitions");
            let open = std::mem::take(&mut pending.open).into_iter().map(|part| (part, error.clone()));
            for (part, error) in open.chain(pending.leaders.time_out(broker)) {
                let result = &mut pending.response.results[part as usize];
                *result = failed(result.name.clone(), &error);
            }
        }
    }
    if !pending.open.is_empty() || pending.leaders.is_waiting(broker) {
        return wait(pending, resume);
    }
    done(context, &pending.response)
}

fn failed(name: Str, error: &ControllerError) -> CreatePartitionsTopicResult {
    let error_message = Some(Str::from(error.message.as_str()));
    CreatePartitionsTopicResult { name, error_code: error.code, error_message }
}
