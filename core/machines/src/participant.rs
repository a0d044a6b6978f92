//! The transaction state of a participant: a partition or group coordinator that transactions write to.
//!
//! The transaction coordinator numbers each producer's transactions. Every write and marker carries that number.
//!
//! Invariant: a producer has at most one open transaction here, and only the marker with its number ends it. After that
//! marker no write with the number is admitted. So late writes reopen nothing, and repeated markers end nothing twice.
//! Does not decide how a transaction ends.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::{
    codec::{self, Codec, CodecError, Decoder, Encode},
    ids::{ProducerEpoch, ProducerId},
    limits::OPEN_TRANSACTIONS_MAX,
    time::Wall,
};
use kauri_protocol::ErrorCode;
use kauri_replication::command::TransactionTag;

/// The maximum number of producers whose last transaction marker a partition remembers.
const ENDED_TRANSACTIONS_MAX: usize = 50_000;

record! {
    /// A producer id with an epoch. A higher epoch fences the lower ones.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct ProducerIdentity {
        pub id: ProducerId,
        pub epoch: ProducerEpoch,
    }

    /// The coordinator's decision on one transaction. It never changes, so it is safe to resend.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Marker {
        pub producer: ProducerIdentity,
        /// Whether the marker bumps the producer epoch.
        pub fences: bool,
        pub number: u64,
        pub is_commit: bool,
        /// The term in which the coordinator decided.
        pub coordinator_epoch: i32,
    }
}

/// A transaction that has written here and has no marker yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenTransaction<T> {
    pub producer: ProducerIdentity,
    pub tag: TransactionTag,
    pub since: Wall,
    /// The writes that the marker will commit or abort.
    pub written: T,
}

/// A participant's open transactions, and the last marker of each producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transactions<T> {
    open: BTreeMap<ProducerId, OpenTransaction<T>>,
    /// The last marker of each producer, and when it was applied.
    ended: BTreeMap<ProducerId, (Marker, Wall)>,
    ended_by_age: BTreeSet<(Wall, ProducerId)>,
}

/// The part of [`Transactions`] that is the same for all participants.
pub trait Participant {
    /// The producer, tag and start of the producer's open transaction.
    fn open_of(&self, producer: ProducerId) -> Option<OpenTransaction<()>>;
    fn all_open(&self) -> Vec<OpenTransaction<()>>;
    fn last_marker(&self, producer: ProducerId) -> Option<Marker>;
}

impl<T> Participant for Transactions<T> {
    fn open_of(&self, producer: ProducerId) -> Option<OpenTransaction<()>> {
        let OpenTransaction { producer, tag, since, .. } = *self.open.get(&producer)?;
        Some(OpenTransaction { producer, tag, since, written: () })
    }

    fn all_open(&self) -> Vec<OpenTransaction<()>> {
        self.open.keys().filter_map(|producer| self.open_of(*producer)).collect()
    }

    fn last_marker(&self, producer: ProducerId) -> Option<Marker> {
        self.ended.get(&producer).map(|(marker, _)| *marker)
    }
}

impl<T> Transactions<T> {
    /// The open transactions, by producer id.
    pub fn iter(&self) -> impl Iterator<Item = &OpenTransaction<T>> {
        self.open.values()
    }

    pub fn get(&self, producer: ProducerId) -> Option<&OpenTransaction<T>> {
        self.open.get(&producer)
    }

    pub(crate) fn written_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.open.values_mut().map(|open| &mut open.written)
    }

    /// Whether the producer's last transaction marker has a higher epoch than `producer`.
    pub(crate) fn is_fenced(&self, producer: ProducerIdentity) -> bool {
        self.last_marker(producer.id).is_some_and(|marker| marker.producer.epoch > producer.epoch)
    }

    pub(crate) fn has_ended(&self, producer: ProducerId, number: u64) -> bool {
        self.last_marker(producer).is_some_and(|marker| marker.number >= number)
    }

    /// Whether the transaction may write here.
    ///
    /// # Errors
    ///
    /// INVALID_TXN_STATE if the transaction has ended, or the producer has another one open. NOT_ENOUGH_REPLICAS
    /// (retriable) if too many transactions are open.
    pub(crate) fn admit(&self, producer: ProducerId, number: u64) -> Result<(), ErrorCode> {
        if self.has_ended(producer, number) {
            return Err(ErrorCode::InvalidTxnState);
        }
        match self.open.get(&producer) {
            Some(open) if open.tag.number != number => Err(ErrorCode::InvalidTxnState),
            None if self.open.len() >= OPEN_TRANSACTIONS_MAX => Err(ErrorCode::NotEnoughReplicas),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the writes of the producer's open transaction. Inserts `first` if none is open yet.
    pub(crate) fn write(&mut self, first: OpenTransaction<T>) -> &mut T {
        &mut self.open.entry(first.producer.id).or_insert(first).written
    }

    /// Applies a marker. Returns what the transaction wrote, if it was open.
    pub(crate) fn end(&mut self, marker: Marker, now: Wall) -> Option<T> {
        let id = marker.producer.id;
        if !self.has_ended(id, marker.number) {
            self.remember(marker, now);
        }
        let is_its_marker = self.open.get(&id)?.tag.number == marker.number;
        is_its_marker.then(|| self.open.remove(&id)).flatten().map(|open| open.written)
    }

    fn remember(&mut self, marker: Marker, at: Wall) {
        let id = marker.producer.id;
        if let Some((_, before)) = self.ended.insert(id, (marker, at)) {
            self.ended_by_age.remove(&(before, id));
        }
        if self.ended.len() > ENDED_TRANSACTIONS_MAX {
            self.forget_oldest_marker();
        }
        self.ended_by_age.insert((at, id));
    }

    /// Whether [`Transactions::forget_markers`] would forget any.
    pub fn has_markers_before(&self, before: Wall) -> bool {
        self.ended_by_age.first().is_some_and(|(at, _)| *at < before)
    }

    pub(crate) fn forget_markers(&mut self, before: Wall) {
        while self.has_markers_before(before) {
            self.forget_oldest_marker();
        }
    }

    fn forget_oldest_marker(&mut self) {
        if let Some((_, id)) = self.ended_by_age.pop_first() {
            self.ended.remove(&id);
        }
    }
}

impl<T: Codec> Codec for Transactions<T> {
    const BYTES_MIN: usize = 8;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.open.len());
        for open in self.open.values() {
            open.producer.encode(out);
            open.tag.encode(out);
            open.since.encode(out);
            open.written.encode(out);
        }
        codec::encode_list(self.ended.values(), out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut all = Self { open: BTreeMap::new(), ended: BTreeMap::new(), ended_by_age: BTreeSet::new() };
        for _ in 0..from.count(35)? {
            let (producer, tag) = from.read()?;
            all.write(OpenTransaction { producer, tag, since: from.read()?, written: from.read()? });
        }
        for _ in 0..from.count(<(Marker, Wall)>::BYTES_MIN)? {
            all.remember(from.read()?, from.read()?);
        }
        Ok(all)
    }
}

impl ProducerIdentity {
    pub fn new(id: i64, epoch: i16) -> Self {
        Self { id: ProducerId(id), epoch: ProducerEpoch(epoch) }
    }
}
