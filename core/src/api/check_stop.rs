//! CheckStop: the groups that would have no majority if some nodes stopped.
//!
//! Any node responds, after a linearizable read so that it sees all nodes in maintenance.

use std::collections::BTreeSet;

use kauri_protocol::messages::{CheckStopRequest, CheckStopResponse, check_stop::UnavailableTopic};

use super::{Operation, Progress, RequestContext, access, done, security_changes::confirmed, views};
use crate::{
    broker::Broker,
    ids::{GroupId, NodeId},
    metadata::{Refusal, Topic},
    time::Now,
    waits::ControllerError,
};

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: CheckStopRequest) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &CheckStopResponse { error_code, ..Default::default() });
    }
    confirmed(broker, now, context, request, |broker, _, context, request, read| {
        let read = read.map_err(|(code, message)| ControllerError::new(code, message));
        let response = read.and_then(|()| check(broker, request)).unwrap_or_else(|error| CheckStopResponse {
            error_code: error.code,
            error_message: Some(error.message.into()),
            ..Default::default()
        });
        done(context, &response)
    })
}

fn check(broker: &Broker, request: CheckStopRequest) -> Result<CheckStopResponse, ControllerError> {
    let (image, mut stopping) = (broker.image(), BTreeSet::new());
    for node in request.node_ids.into_iter().map(NodeId) {
        stopping.insert(image.node(node).ok_or(Refusal::UnknownNode(node))?.id);
    }
    let outage = views::outage_after_stop(broker, &stopping);
    let unavailable = |topic: &Topic| {
        let named = topic.partitions.iter().zip(0..).filter(|(partition, _)| outage.groups.contains(&partition.group));
        let partition_indexes: Vec<i32> = named.map(|(_, index)| index).collect();
        (!partition_indexes.is_empty())
            .then(|| UnavailableTopic { name: topic.name.as_str().into(), partition_indexes })
    };
    Ok(CheckStopResponse {
        includes_metadata: outage.groups.contains(&GroupId::METADATA),
        topics: image.topics().filter_map(|topic| unavailable(topic)).collect(),
        missing_node_ids: outage.missing.iter().map(|node| node.0).collect(),
        has_too_few_replicas: outage.has_too_few_replicas,
        ..Default::default()
    })
}
