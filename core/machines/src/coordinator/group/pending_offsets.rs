//! Offsets that open transactions have sent (KIP-98, KIP-447). They count as committed only after a commit marker.
//!
//! Invariant: a marker removes all pending offsets of its transaction, in every consumer group.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    fair_limits::FairLimits,
    ids::{ProducerId, UserId},
    limits::{GROUPS_BYTES_MAX, OPEN_TRANSACTIONS_MAX, PRODUCER_ID_EXPIRATION},
    time::Wall,
};
use kauri_protocol::ErrorCode;

use super::{names::GroupName, offsets::Offsets, reply::Refusal};
use crate::participant::{Marker, OpenTransaction, Participant, Transactions};

/// The limit on the encoded size of all pending offsets.
const BYTES_MAX: usize = GROUPS_BYTES_MAX / 4;
/// Bytes charged per open transaction, so that one user cannot use up [`OPEN_TRANSACTIONS_MAX`].
const TRANSACTION_WEIGHT: usize = BYTES_MAX / OPEN_TRANSACTIONS_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingOffsets {
    transactions: Transactions<TransactionOffsets>,
    /// The encoded size of the offsets.
    bytes: usize,
    /// Each user's bytes, plus [`TRANSACTION_WEIGHT`] per transaction.
    weights: FairLimits,
}

record! {
    /// The offsets of one transaction.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(super) struct TransactionOffsets {
        pub(super) groups: BTreeMap<GroupName, Offsets>,
        /// The user who sent the transaction's first offsets.
        pub(super) owner: Option<UserId>,
    }
}

impl TransactionOffsets {
    fn bytes(&self) -> usize {
        self.groups.iter().map(|(name, offsets)| 6 + name.as_str().len() + offsets.bytes()).sum()
    }

    fn weight(&self) -> usize {
        TRANSACTION_WEIGHT + self.bytes()
    }
}

impl PendingOffsets {
    /// A consumer group's pending offsets, for each open transaction.
    pub fn of<'a>(&'a self, group: &GroupName) -> Vec<&'a Offsets> {
        self.transactions.iter().filter_map(|open| open.written.groups.get(group)).collect()
    }

    /// All pending offsets, with the producer and the number of their transaction.
    pub fn iter(&self) -> impl Iterator<Item = ((ProducerId, u64), &GroupName, &Offsets)> {
        self.transactions.iter().flat_map(|open| {
            open.written.groups.iter().map(|(group, offsets)| ((open.producer.id, open.tag.number), group, offsets))
        })
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn participant(&self) -> &dyn Participant {
        &self.transactions
    }

    pub(super) fn check(
        &self,
        transaction: &OpenTransaction<()>,
        user: Option<UserId>,
        growth: usize,
    ) -> Result<(), Refusal> {
        if self.transactions.is_fenced(transaction.producer) {
            return Err(Refusal::Transaction(ErrorCode::InvalidProducerEpoch));
        }
        if self.bytes >= BYTES_MAX || user.is_some() && !self.weights.has_room(user, growth, BYTES_MAX) {
            return Err(Refusal::Transaction(ErrorCode::CoordinatorLoadInProgress));
        }
        self.transactions.admit(transaction.producer.id, transaction.tag.number).map_err(Refusal::Transaction)
    }

    /// Lets a transaction that passed [`PendingOffsets::check`] change its offsets of a consumer group.
    pub(super) fn write(
        &mut self,
        transaction: &OpenTransaction<()>,
        user: Option<UserId>,
        group: &GroupName,
        write: impl FnOnce(&mut Offsets),
    ) {
        let OpenTransaction { producer, tag, since, .. } = *transaction;
        let weight = self.transactions.get(producer.id).map_or(0, |open| open.written.weight());
        let written = TransactionOffsets { owner: user, ..TransactionOffsets::default() };
        let sent = self.transactions.write(OpenTransaction { producer, tag, since, written });
        self.bytes -= sent.bytes();
        write(sent.groups.entry(group.clone()).or_default());
        self.bytes += sent.bytes();
        self.weights.resize(sent.owner, weight, sent.weight());
    }

    /// Returns the offsets that the marker commits.
    pub(super) fn end(&mut self, marker: Marker, now: Wall) -> TransactionOffsets {
        self.transactions.forget_markers(Wall(now.0.saturating_sub(PRODUCER_ID_EXPIRATION.as_millis() as i64)));
        let Some(sent) = self.transactions.end(marker, now) else { return TransactionOffsets::default() };
        self.bytes -= sent.bytes();
        self.weights.resize(sent.owner, sent.weight(), 0);
        if marker.is_commit { sent } else { TransactionOffsets::default() }
    }

    pub(super) fn forget_group(&mut self, group: &GroupName) {
        for sent in self.transactions.written_mut() {
            let before = sent.bytes();
            sent.groups.remove(group);
            self.bytes -= before - sent.bytes();
            self.weights.resize(sent.owner, before, sent.bytes());
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.transactions.encode(out);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let transactions = Transactions::<TransactionOffsets>::decode(from)?;
        Ok(Self {
            bytes: transactions.iter().map(|open| open.written.bytes()).sum(),
            weights: transactions.iter().map(|open| (open.written.owner, open.written.weight())).collect(),
            transactions,
        })
    }
}
