//! AuthorizeSchemaChange: decides and audits a change in a schema registry, which is a client and evaluates no ACL.
//!
//! Invariant: it changes nothing, and a user can cause audit records only under its own name.

use kauri_protocol::{
    error::ErrorCode,
    messages::{AuthorizeSchemaChangeRequest, AuthorizeSchemaChangeResponse},
};

use super::{Operation, Progress, RequestContext, Resource, access, done};
use crate::{broker::Broker, time::Now};

pub(super) fn authorize(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: AuthorizeSchemaChangeRequest,
) -> Progress {
    let AuthorizeSchemaChangeRequest { registry_topic, operation, topic, description } = request;
    let access = access(broker, context);
    let may_write_registry_topic = access.has_right(Operation::Write, Resource::Topic, &registry_topic);
    let result = match Operation::from_code(operation) {
        _ if may_write_registry_topic => access.command_on_topic(Operation::Write, &registry_topic, &description),
        Some(operation @ (Operation::Write | Operation::Delete | Operation::AlterConfigs)) => {
            access.command_on_topic(operation, &topic, &description)
        }
        Some(_) | None => Err(ErrorCode::InvalidRequest),
    };
    let response = AuthorizeSchemaChangeResponse {
        error_code: result.err().unwrap_or_default(),
        user: context.client.user().into(),
        may_write_registry_topic,
        ..Default::default()
    };
    done(context, &response)
}
