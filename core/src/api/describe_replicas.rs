//! DescribeReplicas: the Raft status of this node's replicas.

use kauri_protocol::messages::{DescribeReplicasRequest, DescribeReplicasResponse};

use super::{Operation, Progress, RequestContext, access, done, work};
use crate::{broker::Broker, status, time::Now};

/// The estimated processor time to collect the status of one replica.
const REPORT_NANOS: usize = 1000;

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeReplicasRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeReplicasResponse { error_code, ..Default::default() });
    }
    let response = status::describe_replicas(broker, now, &request);
    broker.clients.add_work(work::of_partitions(response.partition_count.unsigned_abs() as usize));
    work::charge(broker, response.replicas.len() * REPORT_NANOS);
    done(context, &response)
}
