//! ListPartitionReassignments: nothing is ever under way. Replicas stay on the nodes that a topic was created on; one that is
//! filled again after its disk was lost is on the same node as before.

use kauri_protocol::messages::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse};

use super::{Operation, Progress, RequestContext, access, done};
use crate::{broker::Broker, time::Now};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    _: ListPartitionReassignmentsRequest,
) -> Progress {
    let error_code = access(broker, context).cluster(Operation::Describe).err().unwrap_or_default();
    done(context, &ListPartitionReassignmentsResponse { error_code, ..Default::default() })
}
