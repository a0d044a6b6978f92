//! Helpers for the APIs that change ACLs, users and quotas. Mirrors use its waits too.
//!
//! Invariant: a change is acknowledged once every reachable node enforces it, and the response lists the unreachable
//! nodes. A client may repeat a change that timed out.

use std::time::Duration;

use kauri_protocol::{error::ErrorCode, messages::Message, wire::Str};

use super::{CONFIRM_WAIT, MetadataRead, Progress, RequestContext, done, wait, waits_for};
use crate::{
    broker::Broker,
    ids::{NodeId, Waiter},
    metadata::{
        MetadataCommand, MetadataOutcome,
        commands::AlterSecurity,
        security::{Change, QuotaKey},
    },
    time::Now,
    waits::ControllerError,
};

/// How long to wait for the other nodes to apply a change.
const NODES_WAIT: Duration = Duration::from_secs(5);

/// Why a part of a request failed.
pub(super) type Invalid = (ErrorCode, &'static str);

/// Goes on with a request `R`, or fails it for the given reason.
pub(super) type Continuation<R> = fn(&mut Broker, Now, &RequestContext, R, Result<(), Invalid>) -> Progress;

/// A response with a result for each part of its request.
pub(super) trait Results: Message + Send + 'static {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)>;
}

waits_for! {
    pub(super) enum Decided {
        Controller { outcome: Result<MetadataOutcome, ControllerError> },
    }
}

waits_for! {
    enum Propagation {
        AppliedEverywhere { unreachable: Vec<NodeId> },
        Deadline,
    }
}

/// The error code and message of a part.
pub(super) fn result_of<T>(result: &Result<T, Invalid>) -> (ErrorCode, Option<Str>) {
    result.as_ref().err().map_or((ErrorCode::None, None), |(code, message)| (*code, Some(Str::from_static(message))))
}

/// Calls `next` once this node's image has every change acknowledged before the request, or the read has failed.
pub(super) fn confirmed<R: Send + 'static>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: R,
    next: Continuation<R>,
) -> Progress {
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait((request, next), |broker, now, context, (request, next), read| {
        // Cancel this wait, because `next` expects other events.
        broker.stop_waiting(context.id);
        let unconfirmed = (ErrorCode::RequestTimedOut, "the controller did not respond; nothing was done");
        next(
            broker,
            now,
            context,
            request,
            if matches!(read, MetadataRead::MetadataConfirmed) { Ok(()) } else { Err(unconfirmed) },
        )
    })
}

/// Proposes the changes. The parts of `response` that have no error yet get the result. Without changes it still waits
/// for the other nodes: this may be the retry of a revocation that some have not applied.
pub(super) fn submit<R: Results>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    changes: Vec<Change>,
    response: R,
) -> Progress {
    submit_as(broker, now, context, (MetadataCommand::AlterSecurity, changes), response)
}

/// As [`submit`], with another command that takes changes.
pub(super) fn submit_as<R: Results>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    (command, changes): (impl FnOnce(AlterSecurity) -> MetadataCommand, Vec<Change>),
    mut response: R,
) -> Progress {
    if !response.results().any(|(code, _)| is_open(*code)) {
        return done(context, &response);
    }
    if changes.is_empty() {
        return await_propagation(broker, now, context, response);
    }
    changes.iter().for_each(|change| audit(broker, context, change));
    let command = command(AlterSecurity(changes));
    match broker.cluster.controller_client_mut().call(now.monotonic, command, Waiter { request: context.id, part: 0 }) {
        Ok(()) => wait(response, |broker, now, context, response, Decided::Controller { outcome }| match outcome {
            Ok(_) => await_propagation(broker, now, context, response),
            Err(error) => finish(context, response, error.code, &error.message),
        }),
        Err(error) => finish(context, response, error.code, &error.message),
    }
}

/// Responds once all reachable nodes have caught up with the image of this node.
pub(super) fn await_propagation<R: Results>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    response: R,
) -> Progress {
    broker.security.await_all_nodes(&mut broker.network, &broker.cluster, now, context.id);
    broker.waits.set_deadline(context.id, now.monotonic + NODES_WAIT);
    wait(response, |_, _, context, response, event| match event {
        Propagation::AppliedEverywhere { unreachable } if unreachable.is_empty() => done(context, &response),
        Propagation::AppliedEverywhere { unreachable } => {
            let nodes = unreachable.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
            let message = format!("these nodes cannot be reached, and apply the change when they return: {nodes}");
            finish(context, response, ErrorCode::None, &message)
        }
        Propagation::Deadline => {
            let message =
                "the change is stored, and some nodes have not applied it yet; repeat the request to wait for them";
            finish(context, response, ErrorCode::RequestTimedOut, message)
        }
    })
}

/// Whether a result must wait for the other nodes. "Not found" must too: they may still have the credential.
fn is_open(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::None | ErrorCode::ResourceNotFound)
}

fn finish<R: Results>(context: &RequestContext, mut response: R, error: ErrorCode, message: &str) -> Progress {
    let text = Str::from(message);
    for (code, message) in response.results().filter(|(code, _)| is_open(**code)) {
        (*code, *message) = (if error.is_error() { error } else { *code }, Some(text.clone()));
    }
    done(context, &response)
}

fn audit(broker: &Broker, context: &RequestContext, change: &Change) {
    let (operation, resource, rule) = match change {
        Change::Origin { .. } => return,
        Change::AddAcl(acl) => ("AddAcl", format!("User:{}", acl.user), acl.to_string()),
        Change::RemoveAcl(acl) => ("RemoveAcl", format!("User:{}", acl.user), acl.to_string()),
        Change::Credential { user, hash, credential } => (
            if credential.is_some() { "SetPassword" } else { "RemovePassword" },
            format!("User:{user}"),
            format!("{hash:?}"),
        ),
        Change::Quota { entity, key, quota } => {
            let value = quota.map_or_else(|| "none".to_owned(), |quota| quota.per_second().to_string());
            let entity_kind = match key {
                QuotaKey::Connections => format!("Ip:{}", entity.address),
                _ => format!("User:{} Client:{}", entity.user, entity.client),
            };
            ("SetQuota", entity_kind, format!("{}={value}", key.name()))
        }
    };
    broker.security.audit().record_change(context, operation, &resource, &rule);
}
