//! ListPartitionReassignments: nothing is ever under way. Replicas stay on the nodes that a topic was created on; one that is
//! filled again after its disk was lost is on the same node as before.

use kauri_protocol::messages::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse};

use super::{Progress, RequestContext, done};
use crate::{broker::Broker, time::Now};

pub(super) fn start(
    _: &mut Broker,
    _: Now,
    context: &RequestContext,
    _: ListPartitionReassignmentsRequest,
) -> Progress {
    done(context, &ListPartitionReassignmentsResponse::default())
}
