//! Holds transactional writes on a participant's leader until the coordinator returns their transaction's number.
//!
//! Invariant: the writes of one producer epoch reach the log in arrival order, and only after the coordinator has
//! applied the command that adds the participant to the transaction.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::ErrorCode;

use super::messages::{Purpose, Request};
use crate::{
    command::TransactionTag,
    coordinator::{
        group::{
            commands::{Action as GroupAction, CommitInTransaction, CommitOffsets, GroupCommand},
            names::GroupName,
            state::GroupsState,
        },
        partition_for,
        runtime::Caller,
        transaction::{Action, Reply, TransactionCommand, TransactionalId, TransactionsState},
    },
    coordinators::{Coordinators, Host},
    ids::{GroupId, Term, UserId, Waiter},
    limits::{TRANSACTION_WAIT, TRANSACTIONAL_ID_BYTES_MAX},
    participant::{OpenTransaction, ProducerIdentity},
    replicas::{Proposal, ProposalOrigin},
    time::{Monotonic, Now},
    waits::{Event, Waits},
};

/// The most bytes of batches on one node that may wait for a transaction coordinator's response.
const TRANSACTION_WAITING_BYTES_MAX: usize = 64 << 20;

/// A transactional write to a participant.
#[derive(Debug)]
pub(crate) enum Write {
    Batch(Proposal),
    Offsets { user: Option<UserId>, group: GroupName, commit: CommitOffsets, waiter: Waiter },
}

/// A participant and a producer.
type Writer = (GroupId, ProducerIdentity);
/// The key includes the transactional id, so that a client that forges a producer id cannot fail that producer's
/// writes.
pub(super) type Key = (Writer, TransactionalId);

#[derive(Debug, Default)]
pub(super) struct Joins {
    waiting: BTreeMap<Key, Join>,
    deadlines: BTreeSet<(Monotonic, Key)>,
    bytes: usize,
}

#[derive(Debug)]
struct Join {
    /// The transaction's tag, whose number is not known yet.
    tag: TransactionTag,
    term: Term,
    call: u64,
    deadline: Monotonic,
    /// The waiting writes. The first one started the call.
    writes: Vec<Write>,
}

impl Write {
    fn bytes(&self) -> usize {
        match self {
            Self::Batch(proposal) => proposal.data.len(),
            Self::Offsets { group, commit, .. } => {
                let names = group.as_str().len()
                    + commit.member.as_ref().map_or(0, |member| member.as_str().len())
                    + commit.instance.as_ref().map_or(0, |instance| instance.as_str().len());
                let positions = commit.topics.iter().flat_map(|(_, partitions)| partitions);
                names + positions.map(|entry| size_of_val(entry) + entry.1.metadata.len()).sum::<usize>()
            }
        }
    }
}

impl Joins {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    fn take(&mut self, key: &Key) -> Option<Join> {
        let join = self.waiting.remove(key)?;
        self.deadlines.remove(&(join.deadline, key.clone()));
        self.bytes -= join.writes.iter().map(Write::bytes).sum::<usize>();
        Some(join)
    }
}

impl Coordinators {
    /// Sends offsets of a transaction to a group coordinator that this node leads. An [`Event::Coordinator`] follows.
    /// `version` is Kafka's transaction.version.
    pub(crate) fn commit_in_transaction(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        (id, version): (&str, u8),
        writer: Writer,
        (user, group, commit): (Option<UserId>, GroupName, CommitOffsets),
        waiter: Waiter,
    ) {
        self.write_in_transaction(host, now, (id, version), writer, Write::Offsets { user, group, commit, waiter });
    }

    /// Proposes a write to a participant that this node leads, once the number of its transaction is known.
    pub(crate) fn write_in_transaction(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        (id, version): (&str, u8),
        writer: Writer,
        write: Write,
    ) {
        if id.len() > TRANSACTIONAL_ID_BYTES_MAX {
            return self.fail_write(host.waits, write, ErrorCode::InvalidProducerIdMapping);
        }
        let ((group, producer), key) = (writer, (writer, TransactionalId::from(id)));
        let Some(term) = host.replicas.led_term(group) else {
            return self.fail_write(host.waits, write, ErrorCode::NotLeaderOrFollower);
        };
        if self.transactions.joins.waiting.get(&key).is_some_and(|join| join.term != term) {
            self.fail_join(host.waits, &key, ErrorCode::NotLeaderOrFollower);
        }
        // Use the state only if this leader serves. Before that, it may not have applied the latest transaction marker.
        let state = host.replicas.participant(group).filter(|_| host.replicas[&group].is_serving());
        let open = state.and_then(|state| state.open_of(producer.id)).filter(|open| open.producer == producer);
        let open = open.filter(|_| !host.replicas[&group].inherited_transactions.contains(&producer.id));
        // Always verify offset commits with the transaction coordinator: the participant is a partition that holds the
        // consumer groups of all users, and no ACL protects it.
        let open = open.filter(|_| matches!(write, Write::Batch(_)));
        let after = state.map_or(u64::MAX, |state| state.last_marker(producer.id).map_or(0, |marker| marker.number));
        let joins = &mut self.transactions.joins;
        if let Some(open) = open.filter(|_| !joins.waiting.contains_key(&key)) {
            return self.propose_write(host, writer, TransactionTag { version, ..open.tag }, write);
        }
        if joins.bytes >= TRANSACTION_WAITING_BYTES_MAX {
            return self.fail_write(host.waits, write, ErrorCode::NotEnoughReplicas);
        }
        if let Some(join) = joins.waiting.get_mut(&key) {
            joins.bytes += write.bytes();
            return join.writes.push(write);
        }
        let Some(coordinator) = partition_for::<TransactionsState>(host.cluster.image(), id) else {
            return self.fail_write(host.waits, write, ErrorCode::NotEnoughReplicas);
        };
        let action = Action::Join { producer, participants: vec![group], adds: version >= 2 };
        let request = Request::Command { command: TransactionCommand { id: key.1.clone(), action }, after };
        let purpose = Purpose::Join(key.clone());
        let call = self.transactions.calls.start(now.monotonic, coordinator, request, purpose);
        let (tag, deadline) = (TransactionTag { number: 0, coordinator, version }, now.monotonic + TRANSACTION_WAIT);
        let joins = &mut self.transactions.joins;
        joins.bytes += write.bytes();
        joins.deadlines.insert((deadline, key.clone()));
        joins.waiting.insert(key, Join { tag, term, call, deadline, writes: vec![write] });
    }

    pub(super) fn join_ended(&mut self, host: &mut Host<'_>, now: Now, key: Key, result: Result<Reply, ErrorCode>) {
        let writer @ (group, producer) = key.0;
        let Some(term) = self.transactions.joins.waiting.get(&key).map(|join| join.term) else { return };
        let number = match result {
            _ if host.replicas.led_term(group) != Some(term) => {
                return self.fail_join(host.waits, &key, ErrorCode::NotLeaderOrFollower);
            }
            Ok(Reply::Joined(number)) => Some(number),
            Err(ErrorCode::InvalidTxnState) => None,
            Err(ErrorCode::ProducerFenced) => return self.fail_join(host.waits, &key, ErrorCode::InvalidProducerEpoch),
            Err(error @ (ErrorCode::InvalidProducerIdMapping | ErrorCode::PolicyViolation)) => {
                return self.fail_join(host.waits, &key, error);
            }
            Ok(_) | Err(_) => return self.fail_join(host.waits, &key, ErrorCode::NotEnoughReplicas),
        };
        match host.replicas.participant(group).and_then(|state| state.open_of(producer.id)) {
            // An older transaction is still open here: either its marker was lost, or the coordinator has forgotten it.
            Some(open) if number.is_some_and(|number| number > open.tag.number) => self.resolve(now, group, open, None),
            Some(open) if number != Some(open.tag.number) => {}
            Some(_) | None => {
                host.replicas.forget_inherited(group, producer.id);
            }
        }
        let Join { tag, writes, .. } = self.transactions.joins.take(&key).expect("the transaction has a pending join");
        let newest = host.replicas.participant(group).and_then(|state| {
            let open = state.open_of(producer.id).map(|open| (open.tag.number, open.producer));
            open.max(state.last_marker(producer.id).map(|marker| (marker.number, marker.producer)))
        });
        if let Some((newest, known)) = newest
            && number.is_some_and(|number| number < newest || producer.epoch < known.epoch)
        {
            // This participant has seen a newer transaction or epoch. Either the response is late, or the coordinator
            // lost transactions in a restore. Let the coordinator decide.
            let tag = TransactionTag { number: newest, ..tag };
            self.resolve(now, group, OpenTransaction { producer: known, tag, since: now.wall, written: () }, None);
        }
        for (position, write) in writes.into_iter().enumerate() {
            match number {
                Some(number) => self.propose_write(host, writer, TransactionTag { number, ..tag }, write),
                None if position == 0 => self.fail_write(host.waits, write, ErrorCode::InvalidTxnState),
                // This write arrived after the call began and may belong to the next transaction, so retry it.
                None => self.write_in_transaction(host, now, (&key.1, tag.version), writer, write),
            }
        }
    }

    pub(super) fn expire_joins(&mut self, waits: &mut Waits, now: Now) {
        while let Some((_, key)) =
            self.transactions.joins.deadlines.first().filter(|(at, _)| *at <= now.monotonic).cloned()
        {
            self.fail_join(waits, &key, ErrorCode::NotEnoughReplicas);
        }
    }

    fn propose_write(&mut self, host: &mut Host<'_>, (group, producer): Writer, tag: TransactionTag, write: Write) {
        match write {
            Write::Batch(proposal) => {
                host.replicas.queue_proposal(host.network, group, Proposal { transaction: Some(tag), ..proposal });
            }
            Write::Offsets { user, group: name, commit, waiter } if self.runtime.leads(group) => {
                let action = GroupAction::CommitInTransaction(CommitInTransaction { producer, tag, commit });
                self.submit::<GroupsState>(
                    host,
                    group,
                    &GroupCommand { group: name, user, action },
                    Caller::Client(waiter),
                );
            }
            write @ Write::Offsets { .. } => self.fail_write(host.waits, write, ErrorCode::NotLeaderOrFollower),
        }
    }

    fn fail_join(&mut self, waits: &mut Waits, key: &Key, error: ErrorCode) {
        let join = self.transactions.joins.take(key).expect("the transaction has a pending join");
        self.transactions.calls.cancel(join.call);
        join.writes.into_iter().for_each(|write| self.fail_write(waits, write, error));
    }

    /// Fails a write. `error` is a Produce error code, which TxnOffsetCommit translates.
    fn fail_write(&mut self, waits: &mut Waits, write: Write, error: ErrorCode) {
        match write {
            Write::Batch(Proposal { owner: ProposalOrigin::Produce(Waiter { request, part }), .. }) => {
                waits.notify(request, Event::appended(part, Err(error.into())));
            }
            Write::Batch(_) => unreachable!("only producers send batches"),
            Write::Offsets { waiter: Waiter { request, part }, .. } => {
                waits.notify(request, Event::Coordinator { part, outcome: Err(error) });
            }
        }
    }

    pub(in crate::coordinators) fn assert_joins(&self) {
        let Joins { waiting, deadlines, bytes } = &self.transactions.joins;
        assert_eq!(waiting.len(), deadlines.len(), "every pending join has exactly one deadline");
        assert_eq!(waiting.values().flat_map(|join| &join.writes).map(Write::bytes).sum::<usize>(), *bytes);
    }
}
