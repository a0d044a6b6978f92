//! AlterConfigs and IncrementalAlterConfigs: change the configurations of topics, groups and brokers.
//!
//! The response is sent when this node's image shows the change; partitions adopt it when their leaders see it. As in
//! DeleteTopics, topic names are resolved after a linearizable metadata read.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
        alter_configs::AlterConfigsResourceResponse,
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, access, broker_config,
    describe_configs::{BROKER, GROUP, TOPIC, authorize},
    done, wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::{NodeId, Waiter},
    limits::CONFIG_VALUE_BYTES_MAX,
    metadata::{
        MetadataCommand, MetadataOutcome,
        commands::{AlterBrokerConfigs, AlterGroupConfigs, AlterTopicConfigs},
        config_change::{ConfigChange, ConfigOperation},
        dynamic_config, group_config, topic_config,
    },
    time::Now,
    waits::ControllerError,
};

/// How long to wait for the change. These requests carry no timeout.
const CHANGE_WAIT: Duration = Duration::from_secs(30);

struct Changing {
    responses: Vec<AlterConfigsResourceResponse>,
    open: BTreeSet<u32>,
}

/// One resource of a request.
#[derive(Debug)]
struct ResourceChange {
    kind: i8,
    name: Str,
    replaces: bool,
    /// Set by [`confirm`].
    authorized: Result<(), ErrorCode>,
    /// Name, operation and value, as the client sent them.
    configs: Vec<(Str, i8, Option<Str>)>,
}

waits_for! {
    enum Event {
        Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: AlterConfigsRequest) -> Progress {
    let requested = request.resources.into_iter().map(|resource| ResourceChange {
        authorized: Ok(()),
        kind: resource.resource_type,
        name: resource.resource_name,
        replaces: true,
        configs: resource.configs.into_iter().map(|config| (config.name, 0, config.value)).collect(),
    });
    let requested = requested.collect();
    confirm(broker, now, context, requested, request.validate_only)
}

pub(super) fn start_incremental(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: IncrementalAlterConfigsRequest,
) -> Progress {
    let requested = request.resources.into_iter().map(|resource| ResourceChange {
        authorized: Ok(()),
        kind: resource.resource_type,
        name: resource.resource_name,
        replaces: false,
        configs: resource
            .configs
            .into_iter()
            .map(|config| (config.name, config.config_operation, config.value))
            .collect(),
    });
    let requested = requested.collect();
    confirm(broker, now, context, requested, request.validate_only)
}

fn confirm(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut requested: Vec<ResourceChange>,
    validate_only: bool,
) -> Progress {
    for requested in &mut requested {
        requested.authorized = check_access(broker, context, requested);
    }
    if requested.iter().all(|requested| requested.authorized.is_err()) {
        return change(broker, now, context, requested, validate_only);
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait((requested, validate_only), confirmed)
}

/// Dead letters are written as the users who name their topic and switch copies on. A user without Write on that topic
/// is refused here already, because the letters would stay pending.
fn check_access(broker: &Broker, context: &RequestContext, requested: &ResourceChange) -> Result<(), ErrorCode> {
    authorize(broker, context, Operation::AlterConfigs, requested.kind, &requested.name)?;
    if requested.kind != GROUP {
        return Ok(());
    }
    let change = |key: &str| {
        let (_, operation, value) = requested.configs.iter().find(|(name, ..)| name.as_str() == key)?;
        Some(value.as_ref().filter(|_| *operation == 0).map_or("", |value| value.trim()))
    };
    let copies = change(group_config::DEAD_LETTER_COPY).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let kept =
        broker.image().group_config(&requested.name).dead_letter_topic().filter(|_| copies && !requested.replaces);
    let topic = change(group_config::DEAD_LETTER_TOPIC).or(kept).filter(|topic| !topic.is_empty());
    topic.map_or(Ok(()), |topic| access(broker, context).topic(Operation::Write, topic))
}

fn confirmed(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    (requested, validate_only): (Vec<ResourceChange>, bool),
    read: MetadataRead,
) -> Progress {
    match read {
        MetadataRead::MetadataConfirmed => change(broker, now, context, requested, validate_only),
        MetadataRead::Deadline => {
            let error = ControllerError::not_confirmed();
            build_response(context, requested.iter().map(|requested| response(requested, Some(&error))).collect())
        }
    }
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, changing: Changing, event: Event) -> Progress {
    let Changing { mut responses, mut open } = changing;
    match event {
        Event::Controller { part, outcome } => {
            if open.remove(&part)
                && let Err(error) = outcome
            {
                fail(&mut responses[part as usize], &error);
            }
            if !open.is_empty() {
                return wait(Changing { responses, open }, resume);
            }
        }
        Event::Deadline => {
            let error = ControllerError::new(ErrorCode::RequestTimedOut, "the configuration may still change");
            open.iter().for_each(|part| fail(&mut responses[*part as usize], &error));
        }
    }
    build_response(context, responses)
}

fn change(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    requested: Vec<ResourceChange>,
    validate_only: bool,
) -> Progress {
    let mut times: BTreeMap<(i8, &str), usize> = BTreeMap::new();
    for requested in &requested {
        *times.entry((requested.kind, requested.name.as_str())).or_default() += 1;
    }
    let mut responses = Vec::new();
    let mut open = BTreeSet::new();
    for (part, requested) in (0u32..).zip(&requested) {
        let started = if let Err(refused) = requested.authorized {
            Err(refused.into())
        } else if times[&(requested.kind, requested.name.as_str())] > 1 {
            Err(ControllerError::new(ErrorCode::InvalidRequest, "the resource is named more than once"))
        } else {
            command(broker, context, requested).and_then(|command| {
                if validate_only {
                    return Ok(());
                }
                broker.cluster.controller_client_mut().call_for(
                    context.client.user_id(),
                    now.monotonic,
                    command,
                    Waiter { request: context.id, part },
                )?;
                open.insert(part);
                Ok(())
            })
        };
        responses.push(response(requested, started.err().as_ref()));
    }
    if open.is_empty() {
        return build_response(context, responses);
    }
    broker.waits.set_deadline(context.id, now.monotonic + CHANGE_WAIT);
    wait(Changing { responses, open }, resume)
}

/// Builds the metadata command and validates it against this node's image.
fn command(
    broker: &Broker,
    context: &RequestContext,
    requested: &ResourceChange,
) -> Result<MetadataCommand, ControllerError> {
    let invalid = |message: &str| ControllerError::new(ErrorCode::InvalidRequest, message);
    let mut names = BTreeSet::new();
    let mut changes = Vec::new();
    for (name, operation, value) in &requested.configs {
        if !names.insert(name.as_str()) {
            return Err(invalid("a configuration is named more than once"));
        }
        let value = value.as_ref().map(|value| value.to_string());
        let operation = match (operation, value) {
            (1, _) => ConfigOperation::Delete,
            // `kafka-reassign-partitions --throttle` lists every moving replica, which may be too long to store. Store
            // `*` instead: Kauri applies the throttle to all moves anyway.
            (0, Some(value)) if value.len() > CONFIG_VALUE_BYTES_MAX && name.ends_with(".throttled.replicas") => {
                ConfigOperation::Set("*".to_owned())
            }
            (0, Some(value)) => ConfigOperation::Set(value),
            (2, Some(value)) => ConfigOperation::Append(value),
            (3, Some(value)) => ConfigOperation::Subtract(value),
            (0 | 2 | 3, None) => return Err(invalid("a value is missing")),
            _ => return Err(invalid("there is no such operation")),
        };
        changes.push(ConfigChange { name: name.to_string(), operation });
    }
    let replaces = requested.replaces;
    // Deleting an unsupported key is a no-op: it already has its default.
    let is_deletion = |change: &ConfigChange| change.operation == ConfigOperation::Delete;
    match requested.kind {
        TOPIC => {
            let topic = broker.image().topic_by_name(&requested.name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
            changes.retain(|change| !is_deletion(change) || topic_config::find(&change.name).is_some());
            let command = AlterTopicConfigs { topic: topic.id, replaces, changes, user: context.client.owner() };
            command.outcome(broker.image(), &topic.configs)?;
            Ok(MetadataCommand::AlterTopicConfigs(command))
        }
        BROKER => {
            let node = (!requested.name.is_empty()).then(|| requested.name.parse().map(NodeId)).transpose();
            let node = node.map_err(|_| invalid("the name of a broker is its id, or empty for the cluster"))?;
            changes.retain(|change| !is_deletion(change) || dynamic_config::find(&change.name).is_some());
            let command = AlterBrokerConfigs { node, replaces, changes };
            let configs = command.outcome(broker.image())?;
            broker_config::check_dynamic_configs(broker, &configs)
                .map_err(|error| ControllerError::new(ErrorCode::InvalidConfig, error.to_string()))?;
            Ok(MetadataCommand::AlterBrokerConfigs(command))
        }
        GROUP if requested.name.is_empty() => Err(invalid("the name of the group is missing")),
        GROUP => {
            changes.retain(|change| !is_deletion(change) || group_config::find(&change.name).is_some());
            let (user, author) = (context.client.owner(), context.client.author(broker.image().version()));
            let command = AlterGroupConfigs { group: requested.name.to_string(), replaces, changes, user, author };
            command.outcome(broker.image())?;
            Ok(MetadataCommand::AlterGroupConfigs(command))
        }
        _ => Err(invalid("only the configurations of topics, groups and brokers can be changed")),
    }
}

fn response(requested: &ResourceChange, error: Option<&ControllerError>) -> AlterConfigsResourceResponse {
    let mut response = AlterConfigsResourceResponse {
        resource_type: requested.kind,
        resource_name: requested.name.detached(),
        ..Default::default()
    };
    if let Some(error) = error {
        fail(&mut response, error);
    }
    response
}

fn fail(response: &mut AlterConfigsResourceResponse, error: &ControllerError) {
    // The client identified the topic by name, not by id.
    response.error_code = match error.code {
        ErrorCode::UnknownTopicId => ErrorCode::UnknownTopicOrPartition,
        code => code,
    };
    response.error_message = Some(Str::from(error.message.as_str()));
}

fn build_response(context: &RequestContext, responses: Vec<AlterConfigsResourceResponse>) -> Progress {
    if context.api == ApiKey::AlterConfigs {
        done(context, &AlterConfigsResponse { responses, ..Default::default() })
    } else {
        done(context, &IncrementalAlterConfigsResponse { responses, ..Default::default() })
    }
}
