//! The transactional ids of one partition of `__transaction_state`.
//!
//! Invariant: the snapshot stays within [`TRANSACTIONS_BYTES_MAX`], and new ids cannot use up the room that existing
//! ids need. Neither can one user use up the room of the others: see [`FairLimits`].

use std::{collections::BTreeMap, time::Duration};

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    fair_limits::FairLimits,
    ids::{FeatureLevel, LeaderEpoch, ProducerId, UserId},
    time::Wall,
};
use kauri_replication::command::{ApplyOutput, Entry, Response, StateMachine, WaiterToken};

use super::{Action, Phase, Refusal, Reply, Transaction, TransactionCommand, TransactionalId};
use crate::coordinator::batch;

/// The size limit of the image of one partition of `__transaction_state`. New ids are refused at two thirds of it.
const TRANSACTIONS_BYTES_MAX: usize = 24 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionsState {
    level: FeatureLevel,
    ids: BTreeMap<TransactionalId, Transaction>,
    /// The latest timestamp of any entry. A leader with a slow clock must not make ids look old to the next one.
    time: Wall,
    bytes: FairLimits,
}

/// Work for the leader on one transactional id.
#[derive(Debug, PartialEq, Eq)]
pub enum Intent {
    RunTimeout { id: TransactionalId, number: u64, timeout: Duration, age: Duration },
    SendMarkers(TransactionalId),
}

impl TransactionsState {
    pub fn get(&self, id: &str) -> Option<&Transaction> {
        self.ids.get(id)
    }

    /// In the order of the ids.
    pub fn iter(&self) -> impl Iterator<Item = (&TransactionalId, &Transaction)> {
        self.ids.iter()
    }

    /// Commands that expire the transactional ids that are unused since `old`.
    pub(super) fn unused(&self, old: Wall) -> impl Iterator<Item = TransactionCommand> {
        let unused = self.iter().filter(move |(_, known)| !known.phase.is_running() && known.changed.1 < old);
        unused.map(|(id, known)| TransactionCommand {
            id: id.clone(),
            action: Action::Forget { changed: known.changed.0 },
        })
    }

    /// Retires all producer ids after a recovery: lost commands may have used their next epochs and transaction
    /// numbers.
    pub(super) fn retire_producers(&mut self) {
        self.ids.values_mut().for_each(Transaction::retire_producer);
    }

    fn id_of(&self, producer: ProducerId) -> Option<TransactionalId> {
        self.iter().find(|(_, known)| known.has_producer(producer)).map(|(id, _)| id.clone())
    }

    fn size_of(&self, id: &str) -> (Option<UserId>, usize) {
        let Some(known) = self.get(id) else { return (None, 0) };
        (known.owner, id.len() + Transaction::BYTES + known.owner.map_or(0, |_| 9) + 8 * known.participants.len())
    }

    fn decide(&mut self, id: &TransactionalId, action: Action, entry: &Entry) -> Result<Reply, Refusal> {
        let term = LeaderEpoch::from_term(entry.term).0;
        let Some(known) = self.ids.get_mut(id) else {
            let Action::Init { timeout_ms, spare, user, .. } = action else { return Err(Refusal::UnknownProducer) };
            if !self.bytes.has_room(user, 1, TRANSACTIONS_BYTES_MAX / 3 * 2) {
                return Err(Refusal::Full);
            }
            let new = self.ids.entry(id.clone()).or_insert(Transaction::new(spare, timeout_ms));
            new.owner = user;
            return Ok(Reply::Producer(new.producer));
        };
        match action {
            Action::Init { expected, timeout_ms, spare, user } => {
                known.owner = known.owner.or(user);
                return known.init(expected, timeout_ms, spare.id, term);
            }
            Action::Join { adds: true, .. } if !self.bytes.has_room(known.owner, 1, TRANSACTIONS_BYTES_MAX) => {
                return Err(Refusal::Full);
            }
            Action::Join { producer, participants, adds } => {
                return known.join(producer, &participants, adds, entry.header.stamp, term);
            }
            Action::End { producer, is_commit, spare } => return known.end(producer, is_commit, spare, term),
            Action::Resolve { producer, number, aborts } => {
                sometimes!(TransactionResolved);
                if number > known.number || producer.id == known.producer.id && producer.epoch > known.producer.epoch {
                    // The participant is ahead, so this coordinator was restored from an older backup. The producer's
                    // next epochs and transaction numbers were already used, so retire its id.
                    known.expire(known.number, term);
                    known.retire_producer();
                } else if aborts {
                    known.expire(number, term);
                }
                return Ok(known.result_of(number));
            }
            Action::Expire { number } => known.expire(number, term),
            Action::Age { number, age_ms } => known.record_age(number, age_ms),
            Action::Complete { number } => known.complete(number),
            Action::Forget { changed } => {
                if known.changed.0 == changed && !known.phase.is_running() {
                    self.ids.remove(id);
                }
            }
        }
        Ok(Reply::Done)
    }

    fn apply_command(
        &mut self,
        command: TransactionCommand,
        entry: &Entry,
        intents: &mut Vec<Intent>,
    ) -> Result<Reply, Refusal> {
        let id = match command.action {
            Action::Resolve { producer, .. } => match self.id_of(producer.id) {
                Some(id) => id,
                None => return Ok(Reply::Ended { is_commit: false }),
            },
            _ => command.id,
        };
        let (bytes, phase) = (self.size_of(&id), self.get(&id).map(|known| known.phase));
        let result = self.decide(&id, command.action, entry);
        self.bytes.replace(bytes, self.size_of(&id));
        if let Some(known) = self.ids.get_mut(&id) {
            let has_moved = phase != Some(known.phase);
            if has_moved || result.is_ok() {
                known.changed = (entry.index, self.time);
            }
            intents.extend(intent(&id, known).filter(|_| has_moved));
        }
        result
    }
}

fn intent(id: &TransactionalId, known: &Transaction) -> Option<Intent> {
    let timeout = Duration::from_millis(known.timeout_ms.into());
    let age = Duration::from_millis(known.age_ms.into());
    match known.phase {
        Phase::Open => Some(Intent::RunTimeout { id: id.clone(), number: known.number, timeout, age }),
        Phase::Ending(_) => Some(Intent::SendMarkers(id.clone())),
        Phase::Empty | Phase::Complete { .. } => None,
    }
}

impl StateMachine for TransactionsState {
    type Response = Result<Reply, Refusal>;
    type Intent = Intent;

    fn on_leader(&self) -> Vec<Intent> {
        self.iter().filter_map(|(id, known)| intent(id, known)).collect()
    }

    fn apply(&mut self, entry: &Entry, out: &mut ApplyOutput<Self::Response, Intent>) {
        self.level = self.level.max(entry.header.level);
        self.time = self.time.max(entry.header.stamp);
        for (token, command) in batch::commands(entry) {
            let response = self.apply_command(command, entry, &mut out.intents);
            if token != WaiterToken::NONE {
                out.responses.push(Response { origin: entry.header.origin, term: entry.term, token, response });
            }
        }
    }

    fn level(&self) -> FeatureLevel {
        self.level
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.ids.encode(out);
        self.time.encode(out);
    }

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError> {
        let mut state = Self { level, ids: from.read()?, time: from.read()?, bytes: FairLimits::default() };
        state.bytes = state.ids.keys().map(|id| state.size_of(id)).collect();
        Ok(state)
    }
}
