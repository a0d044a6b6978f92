//! CreateTopics: placement is chosen here, everything else is decided when the command is applied to the metadata.
//!
//! The response is sent when this node's image shows the topic and every partition has had a serving leader, so that
//! even a client without retries can produce at once. This node may have missed a deletion, so it does a linearizable
//! metadata read before it reports that a name is taken.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreateTopicsRequest, CreateTopicsResponse,
        create_topics::{CreatableTopic, CreatableTopicConfigs, CreatableTopicResult},
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, Resource, access, done, new_leaders::NewLeaders,
    quotas::charge_mutations, topics, views, wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::Waiter,
    limits::TOPIC_PARTITIONS_MAX,
    metadata::{
        MetadataOutcome, TopicConfigs,
        placement::{PlacementRequest, Placer},
    },
    time::Now,
    waits::ControllerError,
};

/// How often a request checks whether the remaining nodes of a new cluster have registered.
const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Creating {
    response: CreateTopicsResponse,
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

/// First waits for a new cluster's nodes to register, because clients do not retry INVALID_REPLICATION_FACTOR.
pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: CreateTopicsRequest) -> Progress {
    let deadline = context.deadline(request.timeout_ms);
    if now.monotonic < deadline && lacks_nodes(broker, &request) {
        broker.waits.set_deadline(context.id, deadline.min(now.monotonic + REGISTRATION_CHECK_INTERVAL));
        return wait(request, |broker, now, context, request, _: Event| start(broker, now, context, request));
    }
    let access = access(broker, context);
    let may_create =
        |name| access.may_on_cluster(Operation::Create) || access.may(Operation::Create, Resource::Topic, name);
    if request.topics.iter().any(|topic| may_create(&topic.name) && broker.image().topic_by_name(&topic.name).is_some())
    {
        broker.cluster.controller_client_mut().confirm_metadata(context.id);
        // The metadata read gets `CONFIRM_WAIT` even if the client's timeout is shorter.
        broker.waits.set_deadline(context.id, deadline.max(now.monotonic + CONFIRM_WAIT));
        return wait(request, confirmed);
    }
    create(broker, now, context, request)
}

fn not_confirmed(request: CreateTopicsRequest) -> CreateTopicsResponse {
    let error = ControllerError::not_confirmed();
    let result = |topic: CreatableTopic| {
        let mut result = CreatableTopicResult { name: topic.name, ..Default::default() };
        fail(&mut result, &error);
        result
    };
    CreateTopicsResponse { topics: request.topics.into_iter().map(result).collect(), ..Default::default() }
}

/// Whether a topic needs more nodes than are live, but would have enough once the expected nodes register.
fn lacks_nodes(broker: &Broker, request: &CreateTopicsRequest) -> bool {
    let (live, expected) = (views::live_nodes(broker), views::expected_nodes(broker));
    expected > 0
        && request.topics.iter().any(|topic| {
            let wanted = if topic.assignments.is_empty() { replication_factor(broker, topic) } else { 0 };
            usize::try_from(wanted).is_ok_and(|wanted| live < wanted && wanted <= live + expected)
        })
}

fn create(broker: &mut Broker, now: Now, context: &RequestContext, request: CreateTopicsRequest) -> Progress {
    let deadline = context.deadline(request.timeout_ms);
    let mut pending =
        Creating { response: CreateTopicsResponse::default(), open: BTreeSet::new(), leaders: NewLeaders::default() };
    // Created lazily, because building a placer scans every partition.
    let mut placer = None;
    let mut partitions = 0;
    let mut names = BTreeSet::new();
    let twice: BTreeSet<Str> = request
        .topics
        .iter()
        .filter(|topic| !names.insert(topic.name.clone()))
        .map(|topic| topic.name.clone())
        .collect();
    for (topic, part) in request.topics.into_iter().zip(0..) {
        let waiter = Waiter { request: context.id, part };
        let mut result = CreatableTopicResult { name: topic.name.clone(), ..Default::default() };
        let authorized = access(broker, context).topic_or_cluster(Operation::Create, &topic.name, Operation::Create);
        let started = if let Err(refused) = authorized {
            Err(refused.into())
        } else if twice.contains(&topic.name) {
            Err(ControllerError::new(ErrorCode::InvalidRequest, "the request names the topic twice"))
        } else {
            demand(broker, &topic).and_then(|demand| {
                partitions += i64::from(demand.partitions().max(1));
                if partitions > i64::from(TOPIC_PARTITIONS_MAX) {
                    let message = format!("a request creates at most {TOPIC_PARTITIONS_MAX} partitions");
                    return Err(ControllerError::new(ErrorCode::InvalidPartitions, message));
                }
                result.num_partitions = demand.partitions();
                result.replication_factor = demand.replication_factor();
                let configs = topic.configs.iter().map(|config| {
                    let missing = || ControllerError::new(ErrorCode::InvalidConfig, "a configuration has no value");
                    Ok((config.name.to_string(), config.value.as_ref().ok_or_else(missing)?.to_string()))
                });
                let configs = configs.collect::<Result<Vec<_>, ControllerError>>()?;
                result.configs = Some(describe_configs(broker, &configs)?);
                if !access(broker, context).may(Operation::DescribeConfigs, Resource::Topic, &topic.name) {
                    (result.num_partitions, result.replication_factor, result.configs) = (-1, -1, Some(Vec::new()));
                    if context.version >= 5 {
                        result.topic_config_error_code = ErrorCode::TopicAuthorizationFailed;
                    }
                }
                let placer = placer.get_or_insert_with(|| Placer::new(broker.image()));
                let command =
                    topics::plan_topic(broker, placer, &topic.name, &demand, configs, context.client.owner())?;
                let checked = topics::check_topic(broker, &command);
                // Refuse a user who is over its share without calling the controller. If this node has not yet seen a
                // deletion that made room, the client has to retry.
                if request.validate_only
                    || checked.as_ref().is_err_and(|error| error.code == ErrorCode::PolicyViolation)
                {
                    return checked;
                }
                // Charge no quota for an existing topic, since clients try to create their topics at every start. The
                // command still goes to the controller, which decides whether the topic exists.
                let created = checked.map_or(0, |()| command.partitions.len());
                charge_mutations(broker, now, context, created, &mut pending.response.throttle_time_ms)?;
                topics::create_topic(broker, now, command, waiter)
            })
        };
        match started {
            Ok(()) if request.validate_only => {}
            Ok(()) => {
                pending.open.insert(part);
            }
            Err(error) => fail(&mut result, &error),
        }
        pending.response.topics.push(result);
    }
    if pending.open.is_empty() {
        return done(context, &pending.response);
    }
    broker.waits.set_deadline(context.id, deadline);
    wait(pending, resume)
}

fn confirmed(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: CreateTopicsRequest,
    read: MetadataRead,
) -> Progress {
    match read {
        MetadataRead::MetadataConfirmed => create(broker, now, context, request),
        MetadataRead::Deadline => done(context, &not_confirmed(request)),
    }
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Creating, event: Event) -> Progress {
    match event {
        Event::Controller { part, outcome } => {
            if pending.open.remove(&part) {
                let result = &mut pending.response.topics[part as usize];
                match outcome {
                    Ok(MetadataOutcome::TopicCreated(id)) => {
                        result.topic_id = id.0;
                        pending.leaders.watch(broker, context.id, part, id);
                    }
                    Ok(other) => unreachable!("the controller's outcome does not match the command: {other:?}"),
                    Err(error) => fail(result, &error),
                }
            }
        }
        Event::Woken => {}
        Event::Deadline => {
            let error = ControllerError::new(ErrorCode::RequestTimedOut, "the topic may still be created");
            let open = std::mem::take(&mut pending.open).into_iter().map(|part| (part, error.clone()));
            for (part, error) in open.chain(pending.leaders.time_out(broker)) {
                fail(&mut pending.response.topics[part as usize], &error);
            }
        }
    }
    if !pending.open.is_empty() || pending.leaders.is_waiting(broker) {
        return wait(pending, resume);
    }
    done(context, &pending.response)
}

/// The requested replicas: an explicit assignment, counts, or the defaults (KIP-464). As in Kafka, -1 means the default
/// in all versions; some clients send it in versions 2 and 3.
fn demand(broker: &Broker, topic: &CreatableTopic) -> Result<PlacementRequest, ControllerError> {
    if !topic.assignments.is_empty() {
        if topic.num_partitions != -1 || topic.replication_factor != -1 {
            return Err(ControllerError::new(
                ErrorCode::InvalidRequest,
                "with an assignment, partitions and replication factor must be -1",
            ));
        }
        let mut partitions: Vec<_> = topic.assignments.iter().collect();
        partitions.sort_by_key(|assignment| assignment.partition_index);
        if !partitions.iter().zip(0..).all(|(assignment, index)| assignment.partition_index == index) {
            return Err(ControllerError::new(
                ErrorCode::InvalidReplicaAssignment,
                "the assignment must name the partitions from 0 on, each once",
            ));
        }
        return Ok(PlacementRequest::assigned(partitions.iter().map(|assignment| assignment.broker_ids.as_slice())));
    }
    let partitions = match topic.num_partitions {
        -1 => broker.config.default_partitions,
        number => number,
    };
    let demand =
        if topic.replication_factor == -1 { PlacementRequest::default_factor } else { PlacementRequest::numbers };
    Ok(demand(partitions, replication_factor(broker, topic)))
}

fn replication_factor(broker: &Broker, topic: &CreatableTopic) -> i16 {
    match topic.replication_factor {
        -1 => broker.config.replication_factor(),
        number => number,
    }
}

/// The configuration of the new topic, defaults included (KIP-525).
fn describe_configs(
    broker: &Broker,
    configs: &[(String, String)],
) -> Result<Vec<CreatableTopicConfigs>, ControllerError> {
    let mut configs = TopicConfigs::new(configs.iter().map(|(name, value)| (name.as_str(), value.as_str())))?;
    configs.inherit(&broker.image().dynamic_configs().topic_defaults());
    let described = configs.describe().map(|config| CreatableTopicConfigs {
        name: Str::from(config.name),
        value: Some(Str::from(config.value)),
        config_source: config.source as i8,
        ..Default::default()
    });
    Ok(described.collect())
}

fn fail(result: &mut CreatableTopicResult, error: &ControllerError) {
    result.error_code = error.code;
    result.error_message = Some(Str::from(error.message.as_str()));
    result.num_partitions = -1;
    result.replication_factor = -1;
    result.configs = Some(Vec::new());
}
