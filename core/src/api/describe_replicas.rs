//! DescribeReplicas: the Raft status of this node's replicas.

use kauri_protocol::messages::{DescribeReplicasRequest, DescribeReplicasResponse};

use super::{Operation, Progress, RequestContext, access, done};
use crate::{broker::Broker, status, time::Now};

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeReplicasRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeReplicasResponse { error_code, ..Default::default() });
    }
    done(context, &status::describe_replicas(broker, now, &request))
}
