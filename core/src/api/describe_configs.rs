//! DescribeConfigs: topics and groups from the metadata, brokers from this node's config; client metrics and loggers
//! have none. As in [`super::metadata`], a topic is reported as unknown only if it did not exist when the request
//! arrived.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeConfigsRequest, DescribeConfigsResponse,
        describe_configs::{
            DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
        },
        list_config_resources::CLIENT_METRICS,
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, Resource, access, broker_config, done, wait,
};
use crate::{
    broker::Broker,
    metadata::{
        dynamic_config::{self, DynamicConfigs},
        group_config,
        topic_config::{ConfigSource, DescribedConfig},
    },
    time::Now,
};

pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
pub(super) const BROKER_LOGGER: i8 = 8;
pub(super) const GROUP: i8 = 32;

/// The groups that one response describes. Any name is a group, and its description takes some 10 kB.
const GROUPS_MAX: usize = 2000;

/// Waits for a linearizable metadata read to confirm that a topic does not exist.
#[derive(Debug)]
struct Pending(DescribeConfigsRequest);

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeConfigsRequest,
) -> Progress {
    let is_unknown = |resource: &DescribeConfigsResource| {
        resource.resource_type == TOPIC
            && access(broker, context).may(Operation::DescribeConfigs, Resource::Topic, &resource.resource_name)
            && broker.image().topic_by_name(&resource.resource_name).is_none()
    };
    if !request.resources.iter().any(is_unknown) {
        return build_response(broker, context, &request, true);
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait(Pending(request), resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, pending: Pending, event: MetadataRead) -> Progress {
    build_response(broker, context, &pending.0, matches!(event, MetadataRead::MetadataConfirmed))
}

/// Builds the response. Missing topics are reported as unknown only if `is_confirmed`.
fn build_response(
    broker: &Broker,
    context: &RequestContext,
    request: &DescribeConfigsRequest,
    is_confirmed: bool,
) -> Progress {
    // Deduplicate, so that a small request cannot cause a huge response.
    let (mut seen, mut groups) = (BTreeSet::new(), 0);
    let resources = request.resources.iter();
    let once = resources.filter(|resource| seen.insert((resource.resource_type, resource.resource_name.clone())));
    let results = once.map(|resource| {
        let mut result = DescribeConfigsResult {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            ..Default::default()
        };
        groups += usize::from(resource.resource_type == GROUP);
        let described = match resource.resource_type {
            GROUP if groups > GROUPS_MAX => Err((ErrorCode::InvalidRequest, "too many groups: ask again")),
            _ => describe(broker, context, request, resource),
        };
        match described {
            Ok(configs) => result.configs = configs,
            Err((ErrorCode::UnknownTopicOrPartition, _)) if !is_confirmed => {
                result.error_code = ErrorCode::RequestTimedOut;
                result.error_message = Some(Str::from("the controller did not respond: the topic may exist"));
            }
            Err((code, message)) => {
                result.error_code = code;
                result.error_message = Some(Str::from_static(message));
            }
        }
        result
    });
    done(context, &DescribeConfigsResponse { results: results.collect(), ..Default::default() })
}

/// Checks access to a config resource. Brokers, loggers and client metrics need access to the cluster.
pub(super) fn authorize(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    kind: i8,
    name: &str,
) -> Result<(), ErrorCode> {
    match kind {
        TOPIC => access(broker, context).topic(operation, name),
        GROUP => access(broker, context).group(operation, name),
        _ => access(broker, context).cluster(operation),
    }
}

fn describe(
    broker: &Broker,
    context: &RequestContext,
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
) -> Result<Vec<DescribeConfigsResourceResult>, (ErrorCode, &'static str)> {
    authorize(broker, context, Operation::DescribeConfigs, resource.resource_type, &resource.resource_name)
        .map_err(|code| (code, code.message()))?;
    let dynamic = broker.image().dynamic_configs();
    let configs: Vec<DescribedConfig> = match resource.resource_type {
        TOPIC => {
            let topic = broker
                .image()
                .topic_by_name(&resource.resource_name)
                .ok_or((ErrorCode::UnknownTopicOrPartition, "there is no topic of this name"))?;
            topic.configs.describe().collect()
        }
        BROKER if resource.resource_name.is_empty() => broker_config::describe_cluster(&broker.config, dynamic),
        BROKER if *resource.resource_name == broker.config.node.to_string() => {
            broker_config::describe(&broker.config, dynamic)
        }
        BROKER => return Err((ErrorCode::InvalidRequest, "ask the broker whose configuration is meant")),
        BROKER_LOGGER | CLIENT_METRICS | GROUP if resource.resource_name.is_empty() => {
            return Err((ErrorCode::InvalidRequest, "the name of the resource is missing"));
        }
        GROUP => broker.image().group_config(&resource.resource_name).describe().collect(),
        // These resources have no configs, but tools request them anyway.
        BROKER_LOGGER | CLIENT_METRICS => Vec::new(),
        _ => return Err((ErrorCode::InvalidRequest, "there is no such type of resource")),
    };
    let wanted = |name: &str| match &resource.configuration_keys {
        Some(keys) if !keys.is_empty() => keys.iter().any(|key| &**key == name),
        Some(_) | None => true,
    };
    let configs =
        configs.into_iter().filter(|config| wanted(config.name)).map(|config| DescribeConfigsResourceResult {
            name: Str::from_static(config.name),
            synonyms: if request.include_synonyms {
                synonyms(dynamic, resource.resource_type, &config)
            } else {
                Vec::new()
            },
            value: Some(Str::from(config.value)),
            read_only: config.read_only,
            config_source: config.source as i8,
            is_sensitive: false,
            config_type: if context.version >= 3 { config.kind as i8 } else { 0 },
            documentation: request.include_documentation.then(|| Str::from_static(config.documentation)),
        });
    Ok(configs.collect())
}

/// The effective value, followed by the values it overrides (KIP-226). Tools show the last one as the default.
fn synonyms(dynamic: &DynamicConfigs, kind: i8, config: &DescribedConfig) -> Vec<DescribeConfigsSynonym> {
    let synonym = |name: &'static str, value: &str, source: ConfigSource| DescribeConfigsSynonym {
        name: Str::from_static(name),
        value: Some(Str::from(value)),
        source: source as i8,
    };
    let own = synonym(config.name, &config.value, config.source);
    let mut defaults = dynamic_config::TABLE.iter().filter_map(|key| Some((key.name, key.of_topics()?)));
    let default = match kind {
        TOPIC => defaults.find(|(_, key)| key.name == config.name),
        GROUP => group_config::find(config.name).and_then(|key| Some((key.cluster.as_ref()?.default.name, &key.own))),
        _ => None,
    };
    let Some((name, key)) = default else { return vec![own] };
    let own = matches!(config.source, ConfigSource::Topic | ConfigSource::Group).then_some(own);
    let of_cluster = dynamic.get(None, name).map(|value| synonym(name, value, ConfigSource::DynamicCluster));
    own.into_iter().chain(of_cluster).chain([synonym(name, key.default, ConfigSource::Default)]).collect()
}
