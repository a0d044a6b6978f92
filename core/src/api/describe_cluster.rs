//! DescribeCluster: brokers and controller, for tools.

use std::collections::BTreeSet;

use kauri_protocol::{
    acl::CLUSTER_NAME,
    error::ErrorCode,
    messages::{DescribeClusterRequest, DescribeClusterResponse, describe_cluster::DescribeClusterBroker},
    wire::Str,
};

use super::{Progress, RequestContext, Resource, access, done};
use crate::{broker::Broker, time::Now};

const BROKERS: i8 = 1;

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeClusterRequest,
) -> Progress {
    let endpoint_type = if context.version >= 1 { request.endpoint_type } else { BROKERS };
    if endpoint_type != BROKERS {
        // There are no controller endpoints: every broker forwards to the controller.
        return done(
            context,
            &DescribeClusterResponse {
                error_code: ErrorCode::MismatchedEndpointType,
                error_message: Some(Str::from("this is a broker; Kauri has no separate controllers")),
                endpoint_type: BROKERS,
                ..Default::default()
            },
        );
    }
    let listed: BTreeSet<_> = broker.cluster.listed_nodes().map(|node| node.id).collect();
    let brokers = broker.image().nodes().filter_map(|node| {
        let endpoint = node.advertised(&context.client.listener)?;
        let is_fenced = !listed.contains(&node.id);
        (!is_fenced || request.include_fenced_brokers).then(|| DescribeClusterBroker {
            broker_id: node.id.0,
            host: Str::from(endpoint.host.as_str()),
            port: i32::from(endpoint.port),
            rack: node.rack().map(Str::from),
            is_fenced,
        })
    });
    done(
        context,
        &DescribeClusterResponse {
            endpoint_type: BROKERS,
            cluster_id: broker.process.cluster_id().map(|id| Str::from(id.to_string())).unwrap_or_default(),
            controller_id: broker.config.node.0,
            brokers: brokers.collect(),
            cluster_authorized_operations: access(broker, context).operations(
                request.include_cluster_authorized_operations,
                Resource::Cluster,
                CLUSTER_NAME,
            ),
            ..Default::default()
        },
    )
}
