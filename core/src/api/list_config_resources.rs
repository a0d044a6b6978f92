//! ListConfigResources: topics, brokers, and the groups that have set a configuration.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ListConfigResourcesRequest, ListConfigResourcesResponse,
        list_config_resources::{CLIENT_METRICS, ConfigResource},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access,
    describe_configs::{BROKER, BROKER_LOGGER, GROUP, TOPIC},
    done,
};
use crate::{broker::Broker, time::Now};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: ListConfigResourcesRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::DescribeConfigs) {
        return done(context, &ListConfigResourcesResponse { error_code, ..Default::default() });
    }
    let is_known = |kind: &i8| [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP].contains(kind);
    if !request.resource_types.iter().all(is_known) {
        let error_code = ErrorCode::UnsupportedVersion;
        return done(context, &ListConfigResourcesResponse { error_code, ..Default::default() });
    }
    // Version 0 lists only client metrics.
    let is_requested =
        |kind| context.version >= 1 && (request.resource_types.is_empty() || request.resource_types.contains(&kind));
    let mut config_resources = Vec::new();
    let mut list =
        |resource_type, resource_name| config_resources.push(ConfigResource { resource_name, resource_type });
    if is_requested(BROKER) {
        broker.cluster.listed_nodes().for_each(|node| list(BROKER, Str::from(node.id.to_string())));
    }
    if is_requested(TOPIC) {
        broker.image().topics().for_each(|topic| list(TOPIC, Str::from(topic.name.as_str())));
    }
    if is_requested(GROUP) {
        broker.image().configured_groups().for_each(|group| list(GROUP, Str::from(group)));
    }
    done(context, &ListConfigResourcesResponse { config_resources, ..Default::default() })
}
