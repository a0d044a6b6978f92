//! Connects transaction coordinators with the partitions and group coordinators that transactions write to.
//!
//! A participant's leader asks the coordinator for the transaction's number before its first write ([`joining`]). The
//! coordinator's leader sends markers until every participant has applied one ([`ending`]). Both use [`Calls`], also
//! within one node. [`late_requests`] keeps out requests from connections that a producer has left.
//!
//! Invariant: nothing here is durable or decides anything. A call may be lost, repeated or late, and a new leader
//! starts again from the replicated state.

mod ending;
pub(super) mod joining;
mod late_requests;
mod messages;

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_protocol::ErrorCode;

use self::{
    ending::Endings,
    joining::Joins,
    late_requests::ProducerConnections,
    messages::{Purpose, Request},
};
use super::{Coordinators, Host};
use crate::{
    coordinator::{
        AnyReply,
        runtime::Caller,
        transaction::{Action, Reply, TRANSACTIONS_TOPIC, TransactionsState},
    },
    ids::{GroupId, LeaderEpoch, NodeId},
    network::{Calls, Decoded, Message, Network, PeerMessage},
    time::{Monotonic, Now, earliest},
};

/// This node's in-memory state for calls between transaction coordinators and participants.
#[derive(Debug)]
pub(crate) struct Transactions {
    calls: Calls<Request, Reply, Purpose>,
    joins: Joins,
    endings: Endings,
    connections: ProducerConnections,
    /// Coordinators that have applied commands, or got this node as their leader.
    changed: BTreeSet<GroupId>,
}

impl Transactions {
    /// `incarnation` is unique to this process of the node.
    pub(super) fn new(node: NodeId, incarnation: u64) -> Self {
        Self {
            calls: Calls::new(node, incarnation),
            joins: Joins::default(),
            endings: Endings::default(),
            connections: ProducerConnections::default(),
            changed: BTreeSet::new(),
        }
    }

    pub(super) fn coordinator_changed(&mut self, partition: GroupId) {
        self.changed.insert(partition);
    }

    /// Responds to a call that [`Caller::Node`] names.
    pub(super) fn respond(&mut self, node: NodeId, call: u64, result: Result<Reply, ErrorCode>) {
        self.calls.send(node, Message::Response { call, result });
    }

    /// Responds to a call with the outcome of a command. A group coordinator's reply acknowledges a marker.
    pub(super) fn respond_for_coordinator(&mut self, node: NodeId, call: u64, outcome: Result<AnyReply, ErrorCode>) {
        self.respond(node, call, outcome.map(|reply| reply.try_of::<TransactionsState>().unwrap_or(Reply::Done)));
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.changed.is_empty() || self.calls.has_received()
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        if self.has_work() || self.calls.has_unsent() {
            return Some(Monotonic(0));
        }
        earliest(self.calls.next_deadline(), earliest(self.joins.next_deadline(), self.endings.next_deadline()))
    }

    /// Transactions that this node completed as their coordinator: committed, and aborted.
    pub(crate) fn completed(&self) -> (u64, u64) {
        self.endings.completed
    }
}

impl Coordinators {
    pub(crate) fn on_messages(&mut self, from: NodeId, bytes: &Bytes) -> Decoded {
        self.transactions.calls.receive_frame(from, bytes)
    }

    pub(crate) fn advance_transactions(&mut self, host: &mut Host<'_>, now: Now) {
        // Start sending the markers of decided transactions first, so that the commands handled below can wait for
        // them.
        while let Some(partition) = self.transactions.changed.pop_first() {
            self.start_endings(host, now, partition);
        }
        self.expire_joins(host.waits, now);
        self.expire_waiting_commands(host.waits, now);
        loop {
            self.send_due_calls(host, now);
            let Some((from, message)) = self.transactions.calls.next_received() else { break };
            match message {
                Message::Request { call, group, request } => {
                    if let Err(error) = self.serve_call(host, now, from, call, group, request) {
                        self.transactions.respond(from, call, Err(error));
                    }
                }
                Message::Response { call, result } => {
                    let retries = |request: &Request| {
                        result.is_err_and(|error| matches!(request, Request::Marker(_)) || error.is_retriable())
                    };
                    if let Some(purpose) = self.transactions.calls.finish(now.monotonic, call, retries) {
                        self.call_ended(host, now, purpose, result);
                    }
                }
            }
        }
    }

    /// Sends the queued messages. Called once per turn, so that all messages to a node share frames.
    pub(crate) fn flush_messages(&mut self, network: &mut Network, now: Now) {
        for (node, bytes) in self.transactions.calls.take_frames() {
            network.send(now, node, PeerMessage::Transactions, bytes);
        }
    }

    fn send_due_calls(&mut self, host: &mut Host<'_>, now: Now) {
        while let Some((call, group, purpose)) = self.transactions.calls.next_due(now.monotonic) {
            let (version, started) = (host.cluster.image().version(), self.transactions.calls.started(call));
            // A restore can undo the creation of the called group, and its id can then be reused. A lagging image may
            // also lack the group, so treat the group as lost only if the image is known to be current.
            let is_lost = host.cluster.image().topic_of_group(group).is_none_or(|(topic, _)| {
                matches!(purpose, Purpose::Resolve { .. }) && topic.name.as_str() != TRANSACTIONS_TOPIC
            }) && !host.cluster.image().is_deleted(group)
                && host
                    .replicas
                    .get(&GroupId::METADATA)
                    .is_some_and(|own| own.is_serving() || own.group.is_history_confirmed())
                && host.cluster.controller_client_mut().is_current(version, started);
            let result = match &purpose {
                _ if is_lost || host.cluster.image().is_deleted(group) => Some(Err(ErrorCode::UnknownTopicOrPartition)),
                Purpose::Marker { coordinator, term, .. } if host.replicas.led_term(*coordinator) != Some(*term) => {
                    Some(Err(ErrorCode::NotCoordinator))
                }
                Purpose::Resolve { until, .. } if *until <= now.monotonic => {
                    Some(Err(ErrorCode::CoordinatorNotAvailable))
                }
                Purpose::Join(_) | Purpose::Marker { .. } | Purpose::Resolve { .. } => None,
            };
            match result {
                Some(result) => {
                    self.transactions.calls.cancel(call);
                    self.call_ended(host, now, purpose, result);
                }
                None => {
                    let leader = host.cluster.callee(host.network, host.replicas, group);
                    self.transactions.calls.attempt(now.monotonic, call, leader);
                }
            }
        }
    }

    fn call_ended(&mut self, host: &mut Host<'_>, now: Now, purpose: Purpose, result: Result<Reply, ErrorCode>) {
        match purpose {
            Purpose::Join(key) => self.join_ended(host, now, key, result),
            Purpose::Marker { coordinator, term, id, number, participant } => {
                self.marker_call_ended(host, (coordinator, id), (term, number), participant);
            }
            Purpose::Resolve { participant, transaction, caller, .. } => {
                self.resolved(host, participant, &transaction, caller, result);
            }
        }
    }

    /// Handles a call from a node. Returns a retriable error, or `Ok` if a response follows.
    fn serve_call(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        from: NodeId,
        call: u64,
        group: GroupId,
        request: Request,
    ) -> Result<(), ErrorCode> {
        host.cluster
            .check_led(host.network, host.replicas, group, LeaderEpoch::UNKNOWN)
            .map_err(|_| ErrorCode::NotCoordinator)?;
        let (command, after) = match request {
            Request::Marker(marker) => return self.propose_marker(host, group, marker, Caller::Node(from, call)),
            Request::Command { command, after } => (command, after),
        };
        self.coordinator_leader::<TransactionsState>(group).ok_or(ErrorCode::NotCoordinator)?;
        if let Action::Join { producer, participants, .. } = &command.action {
            // Accepting a join from stale state is safe: either the marker still follows, or the participant refuses
            // the write. Rejecting a join is fatal for the client, so that decision goes through the Raft log.
            let known = host.replicas.coordinator::<TransactionsState>(group).and_then(|state| state.get(&command.id));
            let number = known.and_then(|known| known.number_with(*producer, participants));
            if let Some(number) = number.filter(|number| *number > after) {
                self.transactions.respond(from, call, Ok(Reply::Joined(number)));
                return Ok(());
            }
        }
        host.replicas.check_coordinator_room(host.network, group)?;
        self.submit_to_transactions(host, now, group, command, Caller::Node(from, call));
        Ok(())
    }
}
