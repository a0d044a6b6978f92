//! Connects transaction coordinators with the partitions and group coordinators that transactions write to.
//!
//! A participant's leader asks the coordinator for the transaction's number before its first write ([`joining`]). The
//! coordinator's leader sends markers until every participant has applied one ([`ending`]). Both use [`calls`], also within
//! one node. [`late_requests`] keeps out requests from connections that a producer has left.
//!
//! Invariant: nothing here is durable or decides anything. A call may be lost, repeated or late, and a new leader starts
//! again from the replicated state.

mod awaited_markers;
mod calls;
mod ending;
mod joining;
mod late_requests;
mod messages;

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_protocol::ErrorCode;
use slog::warn;

pub use self::awaited_markers::AwaitedMarker;
use self::{
    calls::{Calls, Purpose},
    ending::Endings,
    joining::Joins,
    late_requests::ProducerConnections,
    messages::{Message, Request},
};
pub(super) use self::{joining::Write, messages::MESSAGES};
use super::{Broker, Machine};
use crate::{
    coordinator::{
        AnyReply,
        runtime::Caller,
        transaction::{Action, Reply, TRANSACTIONS_TOPIC, TransactionsState},
    },
    ids::{GroupId, LeaderEpoch, NodeId, Term},
    participant::Participant,
    time::{Monotonic, Now, earliest},
};

/// See the module head.
#[derive(Debug)]
pub(super) struct Transactions {
    calls: Calls,
    joins: Joins,
    endings: Endings,
    connections: ProducerConnections,
    /// Coordinators that have applied commands, or got this node as their leader.
    changed: BTreeSet<GroupId>,
}

impl Transactions {
    /// `incarnation` differs between all processes of a node.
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

    /// The same with the outcome of a command. A group coordinator's reply acknowledges a marker.
    pub(super) fn respond_for_coordinator(&mut self, node: NodeId, call: u64, outcome: Result<AnyReply, ErrorCode>) {
        self.respond(node, call, outcome.map(|reply| reply.try_of::<TransactionsState>().unwrap_or(Reply::Done)));
    }

    /// Takes a frame of kind [`MESSAGES`]. `false`: it is malformed.
    fn receive(&mut self, from: NodeId, bytes: &Bytes) -> bool {
        messages::decode(bytes).map(|all| all.into_iter().for_each(|message| self.calls.receive(from, message))).is_ok()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.changed.is_empty() || self.calls.has_received()
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        if self.has_work() || self.calls.has_unsent() {
            return Some(Monotonic(0));
        }
        earliest(self.calls.next_deadline(), earliest(self.joins.next_deadline(), self.endings.next_deadline()))
    }

    /// Transactions that this node completed as their coordinator: committed, and aborted.
    pub(super) fn completed(&self) -> (u64, u64) {
        self.endings.completed
    }
}

impl Broker {
    pub(super) fn receive_transaction_messages(&mut self, from: NodeId, bytes: &Bytes) {
        if !self.transactions.receive(from, bytes) {
            warn!(self.logger, "malformed transaction message"; "from" => from.0);
        }
    }

    pub(super) fn advance_transactions(&mut self, now: Now) {
        // First, so that a command finds the ending that it has to wait for.
        while let Some(partition) = self.transactions.changed.pop_first() {
            self.start_endings(now, partition);
        }
        self.expire_joins(now);
        self.expire_waiting_commands(now);
        loop {
            self.send_due_calls(now);
            let Some((from, message)) = self.transactions.calls.next_received() else { break };
            match message {
                Message::Request { call, group, request } => {
                    if let Err(error) = self.serve_call(now, from, call, group, request) {
                        self.transactions.respond(from, call, Err(error));
                    }
                }
                Message::Response { call, result } => {
                    if let Some(purpose) = self.transactions.calls.finish(now.monotonic, call, result) {
                        self.call_ended(now, purpose, result);
                    }
                }
            }
        }
    }

    /// Once per turn, so that all calls and responses for a node share frames.
    pub(super) fn flush_transaction_messages(&mut self, now: Now) {
        for (node, bytes) in self.transactions.calls.take_frames() {
            self.outbox.send(now, &mut self.peers, node, MESSAGES, bytes);
        }
    }

    fn send_due_calls(&mut self, now: Now) {
        while let Some((call, group, purpose)) = self.transactions.calls.next_due(now.monotonic) {
            // A restore can undo the creation of a group, and its id can be used again. An image that lags looks the same.
            let is_lost = self.image.topic_of_group(group).is_none_or(|(topic, _)| {
                matches!(purpose, Purpose::Resolve { .. }) && topic.name.as_str() != TRANSACTIONS_TOPIC
            }) && !self.image.is_deleted(group)
                && self
                    .replicas
                    .get(&GroupId::METADATA)
                    .is_some_and(|own| own.is_serving() || own.group.is_history_confirmed())
                && self.controller_client.is_current(self.image.version(), self.transactions.calls.started(call));
            let result = match &purpose {
                _ if is_lost || self.image.is_deleted(group) => Some(Err(ErrorCode::UnknownTopicOrPartition)),
                Purpose::Marker { coordinator, term, .. } if self.led_term(*coordinator) != Some(*term) => {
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
                    self.call_ended(now, purpose, result);
                }
                None => {
                    let leader = self.leader_of(group).map(|leader| leader.node);
                    let leader = leader.filter(|node| *node == self.config.node || self.peers.is_up(*node));
                    self.transactions.calls.attempt(now.monotonic, call, leader);
                }
            }
        }
    }

    fn call_ended(&mut self, now: Now, purpose: Purpose, result: Result<Reply, ErrorCode>) {
        match purpose {
            Purpose::Join(key) => self.join_ended(now, key, result),
            Purpose::Marker { coordinator, term, id, number, participant } => {
                self.marker_call_ended((coordinator, id), (term, number), participant);
            }
            Purpose::Resolve { participant, transaction, caller, .. } => {
                self.resolved(participant, &transaction, caller, result);
            }
        }
    }

    /// An error that the caller retries, or the response follows.
    fn serve_call(
        &mut self,
        now: Now,
        from: NodeId,
        call: u64,
        group: GroupId,
        request: Request,
    ) -> Result<(), ErrorCode> {
        self.check_led(group, LeaderEpoch::UNKNOWN).map_err(|_| ErrorCode::NotCoordinator)?;
        let (command, after) = match request {
            Request::Marker(marker) => return self.propose_marker(group, marker, Caller::Node(from, call)),
            Request::Command { command, after } => (command, after),
        };
        self.coordinator_leader::<TransactionsState>(group).ok_or(ErrorCode::NotCoordinator)?;
        if let Action::Join { producer, participants, .. } = &command.action {
            // A deposed leader may say yes: then the marker still comes, or the participant refuses the write. A no is
            // fatal for the client, so it goes through the log.
            let known = self.coordinator::<TransactionsState>(group).and_then(|state| state.get(&command.id));
            let number = known.and_then(|known| known.number_with(*producer, participants));
            if let Some(number) = number.filter(|number| *number > after) {
                self.transactions.respond(from, call, Ok(Reply::Joined(number)));
                return Ok(());
            }
        }
        self.check_coordinator_room(group)?;
        self.submit_to_transactions(now, group, command, Caller::Node(from, call));
        Ok(())
    }

    /// The term in which this node leads the group.
    fn led_term(&self, group: GroupId) -> Option<Term> {
        self.replicas.get(&group).filter(|replica| replica.group.is_leader()).map(|replica| replica.group.term())
    }

    /// The applied transactions of a partition or a group coordinator.
    pub(super) fn participant(&self, group: GroupId) -> Option<&dyn Participant> {
        match &self.replicas.get(&group)?.machine {
            Machine::Partition(partition) => Some(partition.state.transactions()),
            Machine::Coordinator(state) => state.as_participant(),
            Machine::Metadata(_) => None,
        }
    }
}
