//! Delivers the decisions of transaction coordinators to the participants, as markers.
//!
//! Invariant: the leader proposes Complete only when every participant has applied the marker or is deleted. Until
//! then, commands for the next transaction of the same transactional id wait here, so clients need not poll.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_protocol::ErrorCode;
use slog::warn;

use super::messages::{Purpose, Request};
use crate::{
    coordinator::{
        group::{
            commands::{Action as GroupAction, GroupCommand},
            names::GroupName,
            state::GroupsState,
        },
        runtime::Caller,
        transaction::{Action, Phase, Reply, TransactionCommand, TransactionalId, TransactionsState},
    },
    coordinators::{Coordinators, Host},
    ids::{GroupId, LeaderEpoch, Term, Waiter},
    limits::{ABORTED_PAGE_ROWS, CALLS_MAX, TRANSACTION_WAIT},
    participant::{Marker, OpenTransaction, ProducerIdentity},
    partition::PartitionCommand,
    replicas::{ProposalOrigin, Replicas},
    time::{Monotonic, Now},
    waits::{Event, Waits},
};

/// A coordinator's Raft group and a transactional id.
type Key = (GroupId, TransactionalId);

/// The most deferred commits in `early_commits`. Evicting one only costs its producer another retry.
const EARLY_COMMITS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Endings {
    by_id: BTreeMap<Key, Ending>,
    /// The deadlines of the waiting commands, in arrival order.
    deadlines: VecDeque<(Monotonic, Key)>,
    /// See [`Coordinators::defers_early_commit`].
    early_commits: BTreeSet<(i64, i16)>,
    pub(super) completed: (u64, u64),
}

#[derive(Debug)]
struct Ending {
    term: Term,
    marker: Marker,
    missing: BTreeSet<GroupId>,
    waiting: VecDeque<(Monotonic, TransactionCommand, Caller)>,
}

impl Endings {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.deadlines.front().map(|(at, _)| *at)
    }
}

impl Coordinators {
    /// Proposes a command to a transaction coordinator that this node leads. A client gets an [`Event::Coordinator`].
    pub(crate) fn submit_to_transactions(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        partition: GroupId,
        command: TransactionCommand,
        caller: Caller,
    ) {
        let (key, term) = ((partition, command.id.clone()), host.replicas.led_term(partition));
        let Endings { by_id, deadlines, .. } = &mut self.transactions.endings;
        let waits = match command.action {
            Action::Init { .. } | Action::Join { adds: true, .. } => true,
            // An EndTxn with the marker's epoch is not a retry: it aborts the next transaction, so it must wait.
            Action::End { producer, spare, .. } => {
                spare.is_some() && by_id.get(&key).is_some_and(|ending| ending.marker.producer == producer)
            }
            _ => false,
        };
        match by_id.get_mut(&key).filter(|ending| waits && Some(ending.term) == term && deadlines.len() < CALLS_MAX) {
            Some(ending) => {
                let deadline = now.monotonic + TRANSACTION_WAIT;
                ending.waiting.push_back((deadline, command, caller));
                deadlines.push_back((deadline, key));
            }
            None => self.submit::<TransactionsState>(host, partition, &command, caller),
        }
    }

    /// Whether to defer a commit (transaction version 2) that arrives with no open transaction. True once per epoch.
    ///
    /// The Java client (4.3.1) can send EndTxn ahead of all batches of its transaction, and INVALID_TXN_STATE is fatal
    /// to it. After a retriable error it sends the batches first, and then the commit.
    pub(crate) fn defers_early_commit(
        &mut self,
        replicas: &Replicas,
        partition: GroupId,
        id: &str,
        producer: ProducerIdentity,
    ) -> bool {
        let known = replicas.coordinator::<TransactionsState>(partition).and_then(|state| state.get(id));
        if !known.is_some_and(|known| known.producer == producer && known.phase != Phase::Open) {
            return false;
        }
        let (deferred, key) = (&mut self.transactions.endings.early_commits, (producer.id.0, producer.epoch.0));
        if deferred.len() >= EARLY_COMMITS_MAX && !deferred.contains(&key) {
            deferred.pop_first();
        }
        deferred.insert(key)
    }

    pub(super) fn expire_waiting_commands(&mut self, waits: &mut Waits, now: Now) {
        while self.transactions.endings.next_deadline().is_some_and(|at| at <= now.monotonic) {
            let Endings { by_id, deadlines, .. } = &mut self.transactions.endings;
            let (_, key) = deadlines.pop_front().expect("the deadline queue is not empty");
            let waiting = by_id.get_mut(&key).map(|ending| &mut ending.waiting);
            let waiting = waiting.filter(|waiting| waiting.front().is_some_and(|(at, ..)| *at <= now.monotonic));
            if let Some((.., caller)) = waiting.and_then(VecDeque::pop_front) {
                self.respond_to(waits, caller, Err(ErrorCode::ConcurrentTransactions));
            }
        }
    }

    pub(super) fn start_endings(&mut self, host: &mut Host<'_>, now: Now, partition: GroupId) {
        let Some(leader) = self.coordinator_leader::<TransactionsState>(partition) else { return };
        for id in leader.take_ending() {
            let known = host.replicas.coordinator::<TransactionsState>(partition).and_then(|state| state.get(&id));
            let (Some(known), Some(term)) = (known, host.replicas.led_term(partition)) else { continue };
            let Phase::Ending(marker) = known.phase else { continue };
            let (key, missing) = ((partition, id), known.participants.clone());
            self.drop_ending(host.waits, &key);
            for &participant in &missing {
                let purpose = Purpose::Marker {
                    coordinator: partition,
                    term,
                    id: key.1.clone(),
                    number: marker.number,
                    participant,
                };
                if rare!(MarkerRepeated) {
                    let later = now.monotonic + TRANSACTION_WAIT;
                    self.transactions.calls.start(later, participant, Request::Marker(marker), purpose.clone());
                }
                self.transactions.calls.start(now.monotonic, participant, Request::Marker(marker), purpose);
            }
            let ending = Ending { term, marker, missing, waiting: VecDeque::new() };
            self.transactions.endings.by_id.insert(key.clone(), ending);
            self.complete_if_done(host, key);
        }
    }

    /// Handles the end of a marker call: the participant applied it or is deleted, or the leadership of `term` ended.
    pub(super) fn marker_call_ended(
        &mut self,
        host: &mut Host<'_>,
        key: Key,
        (term, number): (Term, u64),
        participant: GroupId,
    ) {
        let leads = host.replicas.led_term(key.0) == Some(term) && self.runtime.leads(key.0);
        let ending = self.transactions.endings.by_id.get_mut(&key);
        let Some(ending) = ending.filter(|ending| (ending.term, ending.marker.number) == (term, number)) else {
            return;
        };
        if !leads {
            return self.drop_ending(host.waits, &key);
        }
        ending.missing.remove(&participant);
        self.complete_if_done(host, key);
    }

    fn complete_if_done(&mut self, host: &mut Host<'_>, key: Key) {
        let endings = &mut self.transactions.endings;
        if !endings.by_id[&key].missing.is_empty() {
            return;
        }
        let Ending { marker, waiting, .. } = endings.by_id.remove(&key).expect("the transaction to complete is ending");
        *(if marker.is_commit { &mut endings.completed.0 } else { &mut endings.completed.1 }) += 1;
        let (partition, id) = key;
        let complete = TransactionCommand { id, action: Action::Complete { number: marker.number } };
        self.submit::<TransactionsState>(host, partition, &complete, Caller::Nobody);
        // The waiting commands share one Raft entry with the Complete command.
        for (_, command, caller) in waiting {
            self.submit::<TransactionsState>(host, partition, &command, caller);
        }
    }

    fn drop_ending(&mut self, waits: &mut Waits, key: &Key) {
        for (.., caller) in self.transactions.endings.by_id.remove(key).into_iter().flat_map(|ending| ending.waiting) {
            self.respond_to(waits, caller, Err(ErrorCode::NotCoordinator));
        }
    }

    /// Proposes a marker to a group that this node leads and serves. A calling node is notified when it is applied.
    pub(super) fn propose_marker(
        &mut self,
        host: &mut Host<'_>,
        group: GroupId,
        marker: Marker,
        caller: Caller,
    ) -> Result<(), ErrorCode> {
        if host.replicas[&group].partition().is_some() {
            let page_rows = if rare!(ShortAbortedPage) { 1 } else { ABORTED_PAGE_ROWS };
            let owner = match caller {
                Caller::Node(node, call) => ProposalOrigin::Marker { node, call },
                Caller::Client(_) | Caller::Nobody => ProposalOrigin::Nobody,
            };
            let command = PartitionCommand::EndTransaction { marker, page_rows };
            host.replicas.propose_to_partition(host.network, group, command, owner);
        } else {
            self.coordinator_leader::<GroupsState>(group).ok_or(ErrorCode::NotCoordinator)?;
            host.replicas.check_coordinator_room(host.network, group)?;
            let command =
                GroupCommand { group: GroupName::new(""), user: None, action: GroupAction::EndTransaction(marker) };
            self.submit::<GroupsState>(host, group, &command, caller);
        }
        Ok(())
    }

    /// Queries the coordinators about a participant's open transactions. A marker can be missing only after
    /// `kauri recover` rebuilt a group, or after `__transaction_state` was deleted.
    pub(in crate::coordinators) fn resolve_open_transactions(&mut self, host: &mut Host<'_>, now: Now, group: GroupId) {
        let Some(wall) = host.network.agreed_wall(now) else { return };
        let age = i64::try_from(host.config.producer_id_expiration_check.as_millis()).unwrap_or(i64::MAX);
        for open in host.replicas.participant(group).map(|state| state.all_open()).unwrap_or_default() {
            // The call is safe at any time; the age threshold only reduces traffic.
            if wall.0.abs_diff(open.since.0) >= age.min(60_000).unsigned_abs() {
                self.resolve(now, group, open, None);
            }
        }
    }

    /// Queries the coordinators about transactions opened under an earlier leader, with no write under the current one.
    pub(in crate::coordinators) fn resolve_inherited_transactions(&mut self, replicas: &Replicas, now: Now) {
        let mut inherited = Vec::new();
        for (group, replica) in replicas.iter().filter(|(_, replica)| replica.is_serving()) {
            inherited.extend(replica.inherited_transactions.iter().map(|producer| (*group, *producer)));
        }
        for (group, producer) in inherited {
            if let Some(open) = replicas.participant(group).and_then(|state| state.open_of(producer)) {
                self.resolve(now, group, open, None);
            }
        }
    }

    /// Asks the coordinator to abort the transaction that a producer has open in a partition, unless it is decided
    /// already. An [`Event::Aborted`] follows.
    pub(crate) fn abort_transaction(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        (topic, index): (&str, i32),
        producer: ProducerIdentity,
        waiter: Waiter,
    ) -> Result<(), ErrorCode> {
        let group = host
            .cluster
            .led_group(host.network, host.replicas, topic, index, LeaderEpoch::UNKNOWN)
            .map_err(|refusal| refusal.error)?;
        let open = host.replicas.participant(group).and_then(|state| state.open_of(producer.id));
        let open = open.ok_or(ErrorCode::InvalidTxnState)?;
        if open.producer != producer {
            return Err(ErrorCode::InvalidProducerEpoch);
        }
        self.resolve(now, group, open, Some(waiter));
        Ok(())
    }

    pub(super) fn resolve(
        &mut self,
        now: Now,
        participant: GroupId,
        transaction: OpenTransaction<()>,
        caller: Option<Waiter>,
    ) {
        let (producer, tag) = (transaction.producer, transaction.tag);
        let action = Action::Resolve { producer, number: tag.number, aborts: caller.is_some() };
        let request = Request::Command { command: TransactionCommand { id: "".into(), action }, after: 0 };
        let purpose =
            Purpose::Resolve { participant, transaction, caller, until: now.monotonic + 5 * TRANSACTION_WAIT };
        self.transactions.calls.start(now.monotonic, tag.coordinator, request, purpose);
    }

    pub(super) fn resolved(
        &mut self,
        host: &mut Host<'_>,
        group: GroupId,
        transaction: &OpenTransaction<()>,
        caller: Option<Waiter>,
        result: Result<Reply, ErrorCode>,
    ) {
        let result = match result {
            // The coordinator's topic is deleted.
            Err(ErrorCode::UnknownTopicOrPartition) => Ok(Reply::Ended { is_commit: false }),
            result => result,
        };
        let OpenTransaction { producer, tag, .. } = *transaction;
        let open = host.replicas.participant(group).and_then(|state| state.open_of(producer.id));
        let result = result.and_then(|reply| match reply {
            Reply::Ended { is_commit } if open.as_ref() == Some(transaction) => {
                host.cluster
                    .check_led(host.network, host.replicas, group, LeaderEpoch::UNKNOWN)
                    .map_err(|refusal| refusal.error)?;
                warn!(host.logger, "a transaction gets no marker from its coordinator, and is ended here";
                    "group" => group.0, "producer" => producer.id.0, "committed" => is_commit);
                let marker = Marker { producer, fences: false, number: tag.number, is_commit, coordinator_epoch: 0 };
                self.propose_marker(host, group, marker, Caller::Nobody)
            }
            _ => Ok(()),
        });
        if let Some(Waiter { request, part }) = caller {
            host.waits.notify(request, Event::Aborted { part, result });
        }
    }
}
