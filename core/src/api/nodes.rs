//! AlterNodes and UnregisterBroker: an operator cordons, maintains or removes nodes.
//!
//! Invariant: neither API drops a replica. Both only record the operator's intent, and the controller removes a node
//! once it holds no replicas.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{AlterNodesRequest, AlterNodesResponse, UnregisterBrokerRequest, UnregisterBrokerResponse},
};

use super::{
    Operation, Progress, RequestContext, access, done,
    security_changes::{Decided, confirmed},
    wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::{NodeId, Waiter},
    metadata::{
        MetadataCommand, NodeIntent, Refusal,
        commands::{SetNodeIntent, SetSuccessor},
    },
    time::{Monotonic, Now},
    waits::ControllerError,
};

/// UnregisterBroker waits this long for the removal, and checks for it every `REMOVAL_CHECK`.
const REMOVAL_WAIT: Duration = Duration::from_secs(15);
const REMOVAL_CHECK: Duration = Duration::from_millis(100);

waits_for! {
    enum Elapsed {
        Deadline,
    }
}

pub(super) fn alter(broker: &mut Broker, now: Now, context: &RequestContext, request: AlterNodesRequest) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return altered(context, Err(code.into()));
    }
    let Some(intent) = NodeIntent::ALL.into_iter().find(|intent| intent.name() == &*request.intent) else {
        let message = "the intent must be active, cordoned, maintenance or leaving";
        return altered(context, Err(ControllerError::new(ErrorCode::InvalidRequest, message)));
    };
    let nodes: BTreeSet<NodeId> = request.node_ids.into_iter().map(NodeId).collect();
    let command = SetNodeIntent { nodes: nodes.into_iter().collect(), intent, lowers_replicas: request.lower_replicas };
    let replacement = match (&command.nodes[..], intent, request.successor_id) {
        (_, _, -1) => None,
        (&[node], NodeIntent::Leaving, successor) => Some(SetSuccessor { node, successor: NodeId(successor) }),
        _ => {
            let message = "only a single leaving node can have a successor";
            return altered(context, Err(ControllerError::new(ErrorCode::InvalidRequest, message)));
        }
    };
    confirmed(
        broker,
        now,
        context,
        (command, replacement, request.validate_only),
        |broker, now, context, state, read| {
            let (command, replacement, validate_only) = state;
            let (checked, command) = match replacement {
                Some(replacement) => (replacement.check(broker.image()), MetadataCommand::SetSuccessor(replacement)),
                None => (command.check(broker.image()), MetadataCommand::SetNodeIntent(command)),
            };
            let checked =
                read.map_err(|(code, message)| ControllerError::new(code, message)).and_then(|()| Ok(checked?));
            if checked.is_err() || validate_only {
                return altered(context, checked);
            }
            match propose(broker, now, context, command) {
                Ok(()) => {
                    wait((), |_, _, context, (), Decided::Controller { outcome }| altered(context, outcome.map(drop)))
                }
                Err(error) => altered(context, Err(error)),
            }
        },
    )
}

fn altered(context: &RequestContext, result: Result<(), ControllerError>) -> Progress {
    let (error_code, error_message) = result.err().map(|it| (it.code, Some(it.message.into()))).unwrap_or_default();
    done(context, &AlterNodesResponse { error_code, error_message, ..Default::default() })
}

fn propose(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    command: MetadataCommand,
) -> Result<(), ControllerError> {
    let waiter = Waiter { request: context.id, part: 0 };
    broker.cluster.controller_client_mut().call(now.monotonic, command, waiter)
}

/// Refuses while the node has replicas. Kafka would unregister even a broker with the only copy of a partition.
pub(super) fn unregister(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: UnregisterBrokerRequest,
) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return unregistered(context, Err(code.into()));
    }
    confirmed(broker, now, context, NodeId(request.broker_id), |broker, now, context, node, read| {
        let command = SetNodeIntent { nodes: vec![node], intent: NodeIntent::Leaving, lowers_replicas: false };
        let started = match read {
            Err((code, message)) => Err(ControllerError::new(code, message)),
            Ok(()) if broker.image().replicas_on(node) > 0 => Err(Refusal::NodeNotEmpty(node).into()),
            Ok(()) => propose(broker, now, context, MetadataCommand::SetNodeIntent(command)),
        };
        if started.is_err() {
            return unregistered(context, started);
        }
        wait(node, |broker, now, context, node, Decided::Controller { outcome }| match outcome {
            // Do not wait for this node's own removal: it would stop before it could respond.
            Ok(_) if node != broker.config.node => {
                await_removal(broker, now, context, node, now.monotonic + REMOVAL_WAIT)
            }
            outcome => unregistered(context, outcome.map(drop)),
        })
    })
}

fn await_removal(broker: &mut Broker, now: Now, context: &RequestContext, node: NodeId, until: Monotonic) -> Progress {
    if broker.image().node(node).is_none() {
        return unregistered(context, Ok(()));
    }
    if now.monotonic >= until {
        let message = format!("node {node} is leaving and has not left yet: `kauri node list` shows its state");
        return unregistered(context, Err(ControllerError::new(ErrorCode::RequestTimedOut, message)));
    }
    broker.waits.set_deadline(context.id, now.monotonic + REMOVAL_CHECK);
    wait((node, until), |broker, now, context, (node, until), Elapsed::Deadline| {
        await_removal(broker, now, context, node, until)
    })
}

fn unregistered(context: &RequestContext, result: Result<(), ControllerError>) -> Progress {
    let (error_code, error_message) = result.err().map(|it| (it.code, Some(it.message.into()))).unwrap_or_default();
    done(context, &UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}
