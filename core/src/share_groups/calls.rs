//! The calls of share groups to the leaders of partitions: both ends. The layout is in docs/reference/peer-protocol.md.
//!
//! Invariant: a call may be lost, repeated or late. State epochs make resets and drops idempotent, and a repeated call
//! with dead letters stores them twice at worst.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_protocol::ErrorCode;

use super::{Caller, Host, Key, Lookup, Reading, ShareGroups, dead_letters, envelope::Contents};
use crate::{
    coordinator::group::{
        names::GroupName,
        share::{Confirmation, Order},
    },
    ids::{GroupId, LeaderEpoch, NodeId, Term, UserId, Waiter},
    network::{Decoded, Message},
    partition::share::{ShareAction, ShareCommand, Start, StateChange, StateEpoch, StateReply},
    replicas::Replicas,
    time::{Monotonic, Now},
    waits::{Event, ReadOutcome, ShareOffsets},
};

/// How long a call for offsets or with dead letters is repeated.
pub(super) const CALL_MAX: Duration = Duration::from_secs(5);

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum Request {
        Change { group: GroupName, epoch: StateEpoch, change: StateChange, owner: Option<UserId> } = 1,
        Describe(GroupName) = 2,
        /// A record batch for a dead letter topic.
        Letters(Bytes) = 5,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Reply {
        State(StateReply) = 1,
        Offsets(Option<ShareOffsets>) = 2,
        Stored = 3,
    }
}

/// The responses to orders, by the coordinator's Raft group and the share group.
pub(crate) type Confirmations = BTreeMap<(GroupId, GroupName), Vec<Confirmation>>;

#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Order { order: Order, coordinator: GroupId, term: Term },
    Describe(Waiter),
    Letters(Key, Contents),
}

impl ShareGroups {
    /// Sends an order until its partition responds or is deleted, or the coordinator's leadership ends. It replaces an
    /// earlier order for the same group and partition.
    pub(crate) fn order(&mut self, replicas: &Replicas, now: Now, coordinator: GroupId, order: Order) {
        let Some(term) = replicas.led_term(coordinator) else { return };
        let Order { log: partition, group, epoch, change, owner, .. } = order.clone();
        let request = Request::Change { group: group.clone(), epoch, change, owner };
        let call = self.calls.start(now.monotonic, partition, request, Purpose::Order { order, coordinator, term });
        if let Some(earlier) = self.orders.insert((partition, group), call) {
            self.calls.cancel(earlier);
        }
    }

    pub(crate) fn take_confirmations(&mut self) -> Confirmations {
        std::mem::take(&mut self.confirmations)
    }

    /// Asks a partition's leader for the offsets of a group. An [`Event::ShareOffsets`] follows.
    pub(crate) fn describe(&mut self, now: Now, (partition, group): Key, waiter: Waiter) {
        self.calls.start(now.monotonic, partition, Request::Describe(group), Purpose::Describe(waiter));
    }

    pub(crate) fn open_calls(&self) -> usize {
        self.calls.len()
    }

    pub(crate) fn on_messages(&mut self, from: NodeId, bytes: &[u8]) -> Decoded {
        self.calls.receive_frame(from, bytes)
    }

    pub(super) fn respond(&mut self, node: NodeId, call: u64, result: Result<Reply, ErrorCode>) {
        self.serving.remove(&(node, call));
        self.calls.send(node, Message::Response { call, result });
    }

    pub(super) fn advance_calls(&mut self, host: &mut Host<'_>, now: Now) {
        loop {
            self.send_due_calls(host, now);
            match self.calls.next_received() {
                None => return,
                Some((from, Message::Request { call, group, request })) => {
                    if self.serving.insert((from, call))
                        && let Err(error) = self.serve(host, group, request, (from, call))
                    {
                        self.respond(from, call, Err(error));
                    }
                }
                Some((_, Message::Response { call, result })) => {
                    let retries = |request: &Request| {
                        result.is_err_and(|error| error.is_retriable() || matches!(request, Request::Change { .. }))
                    };
                    if let Some(purpose) = self.calls.finish(now.monotonic, call, retries) {
                        self.call_ended(host, now.monotonic, purpose, result);
                    }
                }
            }
        }
    }

    fn send_due_calls(&mut self, host: &mut Host<'_>, now: Now) {
        while let Some((call, partition, purpose)) = self.calls.next_due(now.monotonic) {
            let is_over = match &purpose {
                Purpose::Order { coordinator, term, .. } => host.replicas.led_term(*coordinator) != Some(*term),
                Purpose::Letters(key, _) if dead_letters::route(host, key).is_err() => true,
                Purpose::Describe(_) | Purpose::Letters(..) => now.monotonic.since(self.calls.started(call)) > CALL_MAX,
            };
            let is_deleted = host.cluster.image().is_deleted(partition);
            if is_over || is_deleted {
                self.calls.cancel(call);
                let error = if is_deleted { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::RequestTimedOut };
                self.call_ended(host, now.monotonic, purpose, Err(error));
            } else {
                self.calls.attempt(now.monotonic, call, host.cluster.callee(host.network, host.replicas, partition));
            }
        }
    }

    fn call_ended(&mut self, host: &mut Host<'_>, now: Monotonic, purpose: Purpose, result: Result<Reply, ErrorCode>) {
        match purpose {
            Purpose::Order { order: Order { group, partition, log, epoch, .. }, coordinator, .. } => {
                self.orders.remove(&(log, group.clone()));
                // The coordinator learns of a deleted partition from the metadata.
                if let Ok(Reply::State(reply)) = result {
                    self.confirmations.entry((coordinator, group)).or_default().push(Confirmation {
                        partition,
                        epoch,
                        reply,
                    });
                }
            }
            Purpose::Describe(Waiter { request, part }) => {
                let result = result.map(|reply| if let Reply::Offsets(offsets) = reply { offsets } else { None });
                host.waits.notify(request, Event::ShareOffsets { part, result });
            }
            Purpose::Letters(key, sent) => self.letters_sent(host, now, key, &sent, result.map(drop)),
        }
    }

    /// Returns `Ok` if the response is sent or follows.
    fn serve(
        &mut self,
        host: &mut Host<'_>,
        partition: GroupId,
        request: Request,
        (node, call): (NodeId, u64),
    ) -> Result<(), ErrorCode> {
        let led = host.cluster.check_led(host.network, host.replicas, partition, LeaderEpoch::UNKNOWN);
        let replica = led.map_err(|_| ErrorCode::NotLeaderOrFollower)?;
        let state = &replica.partition().ok_or(ErrorCode::InvalidTopicException)?.state;
        match request {
            Request::Letters(batch) => self.store_letters(host, partition, batch, (node, call))?,
            Request::Describe(group) => {
                let offsets = state.shares().get(&group).map(|share| ShareOffsets {
                    start: share.start(),
                    lag: share.lag(state.next_offset()),
                    leader_epoch: LeaderEpoch::from_term(replica.group.term()),
                });
                self.respond(node, call, Ok(Reply::Offsets(offsets)));
            }
            // Committed state shows that the command would change nothing, so it needs no entry.
            Request::Change { group, epoch, change: StateChange::Reset { keeps: true, .. }, .. }
                if state.shares().get(&group).is_some_and(|share| share.epoch() >= epoch) =>
            {
                self.respond(node, call, Ok(Reply::State(StateReply::Applied)));
            }
            Request::Change { group, epoch, change, owner } => {
                let (action, since) = match change {
                    StateChange::Drop => (ShareAction::Drop, None),
                    StateChange::Reset { start: Start::At(start), keeps } => {
                        (ShareAction::Reset { start, keeps, owner }, None)
                    }
                    StateChange::Reset { start: Start::Since(time), keeps } => {
                        (ShareAction::Reset { start: state.next_offset(), keeps, owner }, Some(time))
                    }
                };
                let command = ShareCommand { group, epoch, action };
                match since {
                    None => self.submit(partition, command, Caller::Node(node, call)),
                    Some(time) => {
                        self.start_read(
                            partition,
                            Lookup::Since(time),
                            Reading::Start { partition, command, node, call },
                        );
                    }
                }
            }
        }
        Ok(())
    }

    /// Proposes a reset whose start was searched by time.
    pub(super) fn start_found(
        &mut self,
        host: &Host<'_>,
        partition: GroupId,
        mut command: ShareCommand,
        (node, call): (NodeId, u64),
        outcome: &ReadOutcome,
    ) {
        let is_served = host.replicas.get(&partition).is_some_and(|replica| replica.is_serving());
        let (ReadOutcome::Found(found), true) = (outcome, is_served) else {
            return self.respond(node, call, Err(ErrorCode::NotLeaderOrFollower));
        };
        if let (ShareAction::Reset { start, .. }, Some(found)) = (&mut command.action, found) {
            *start = found.offset.min(*start);
        }
        self.submit(partition, command, Caller::Node(node, call));
    }
}
