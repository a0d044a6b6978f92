//! The log of every partition, as all readers together saw it.
//!
//! Invariant: the first value read at an offset is kept; [`super::inconsistent_offsets`] reports conflicts.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::Offset;

use crate::{
    history::{History, Outcome, Partition, Read, Value},
    time::{Instant, Span},
};

/// The values that were read, by partition and offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    partitions: BTreeMap<Partition, BTreeMap<Offset, Value>>,
    /// Permitted duplicates: the producer retried when its state in the partition may have expired.
    repeated: BTreeSet<(Partition, Offset)>,
}

/// The maximum clock skew between nodes in runs in which producers expire.
const CLOCKS: Span = Span::seconds(5);

impl Log {
    pub fn of(history: &History) -> Self {
        let mut log = Self::of_reads(history.reads().iter());
        if let Some(expiration) = history.producers_expire() {
            log.repeated = log.repeated_after(history, expiration);
        }
        log
    }

    fn repeated_after(&self, history: &History, expiration: Span) -> BTreeSet<(Partition, Offset)> {
        let mut seen = BTreeSet::new();
        let again = |(partition, offset, value)| (!seen.insert(value)).then_some(((partition, offset), value));
        let mut again: BTreeMap<(Partition, Offset), Value> = self.records().filter_map(again).collect();
        if again.is_empty() {
            return BTreeSet::new();
        }
        let sent: BTreeMap<Value, Instant> = history.sends().iter().map(|send| (send.value, send.invoked)).collect();
        // The first acknowledgement or read of an offset is an upper bound of when it was written.
        let acknowledged = history.sends().iter().filter_map(|send| match send.outcome {
            Outcome::Acknowledged { offset, at } => Some(((send.partition, offset), at)),
            Outcome::Unknown | Outcome::Delivered | Outcome::Deleted | Outcome::Failed { .. } => None,
        });
        let read = history
            .reads()
            .iter()
            .flat_map(|read| read.records.iter().map(|(offset, _)| ((read.partition, *offset), read.at)));
        for (key, at) in acknowledged.chain(read) {
            let is_early = |value| sent.get(value).is_some_and(|sent| at.since(*sent) + CLOCKS < expiration);
            if again.get(&key).is_some_and(is_early) {
                again.remove(&key);
            }
        }
        again.into_keys().collect()
    }

    pub fn of_reads<'a>(reads: impl Iterator<Item = &'a Read>) -> Self {
        let mut partitions: BTreeMap<Partition, BTreeMap<Offset, Value>> = BTreeMap::new();
        for read in reads {
            let log = partitions.entry(read.partition).or_default();
            for (offset, value) in &read.records {
                log.entry(*offset).or_insert(*value);
            }
        }
        Self { partitions, repeated: BTreeSet::new() }
    }

    /// How many records below `end` are duplicates from producers that had expired.
    pub fn repeated_below(&self, partition: Partition, end: Offset) -> usize {
        self.repeated.iter().filter(|(of, offset)| *of == partition && *offset < end).count()
    }

    pub fn at(&self, partition: Partition, offset: Offset) -> Option<Value> {
        self.partitions.get(&partition)?.get(&offset).copied()
    }

    /// The offset after the last record that was read.
    pub fn end(&self, partition: Partition) -> Offset {
        let last = self.partitions.get(&partition).and_then(BTreeMap::last_key_value);
        last.map_or(Offset(0), |(offset, _)| offset.plus(1))
    }

    /// All records that were read, without permitted duplicates.
    pub fn records_once(&self) -> impl Iterator<Item = (Partition, Offset, Value)> + '_ {
        self.records().filter(|(partition, offset, _)| !self.repeated.contains(&(*partition, *offset)))
    }

    /// All records that were read, ordered by partition and offset.
    pub fn records(&self) -> impl Iterator<Item = (Partition, Offset, Value)> + '_ {
        self.partitions
            .iter()
            .flat_map(|(partition, log)| log.iter().map(|(offset, value)| (*partition, *offset, *value)))
    }
}
