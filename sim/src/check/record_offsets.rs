//! The offsets of records, as known from acknowledgements and reads.
//!
//! Invariant: a record without a known offset is either absent or after all records that existed when it was sent.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::Offset;

use super::Log;
use crate::{
    history::{History, Outcome, Partition, Send, Value},
    time::Instant,
};

#[derive(Default)]
pub(super) struct RecordOffsets<'a> {
    pub(super) known: BTreeMap<Offset, &'a Send>,
    /// Records with an unknown outcome that were never read.
    pub(super) unknown: Vec<&'a Send>,
    /// The records of `known` that were sent later than every record at a lower offset.
    steps: Vec<(Offset, &'a Send)>,
}

impl<'a> RecordOffsets<'a> {
    pub(super) fn of(history: &'a History, log: &Log) -> BTreeMap<Partition, Self> {
        let sends: BTreeMap<Value, &Send> = history.sends().iter().map(|send| (send.value, send)).collect();
        let read = log.records().filter_map(|(partition, at, value)| Some((partition, at, *sends.get(&value)?)));
        let acknowledged = history.acknowledged().map(|(send, offset)| (send.partition, offset, send));
        let mut partitions: BTreeMap<Partition, Self> = BTreeMap::new();
        let mut placed = BTreeSet::new();
        for (partition, offset, send) in read.chain(acknowledged) {
            partitions.entry(partition).or_default().known.insert(offset, send);
            placed.insert(send.value);
        }
        for send in history.sends() {
            if send.outcome == Outcome::Unknown && !placed.contains(&send.value) {
                partitions.entry(send.partition).or_default().unknown.push(send);
            }
        }
        for record_offsets in partitions.values_mut() {
            for (offset, send) in &record_offsets.known {
                if record_offsets.steps.last().is_none_or(|(_, last)| last.invoked < send.invoked) {
                    record_offsets.steps.push((*offset, send));
                }
            }
        }
        partitions
    }

    /// The first record in the log that was sent after `moment`. Its offset bounds the log's end at that moment.
    pub(super) fn sent_after(&self, moment: Instant) -> Option<(Offset, &'a Send)> {
        self.steps.get(self.steps.partition_point(|(_, send)| send.invoked <= moment)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{HistoryBuilder, P, value},
        *,
    };

    #[test]
    fn offsets_come_from_acknowledgements_and_reads() {
        let mut builder = HistoryBuilder::default().acknowledged(1, 1, 1).unknown(2, 1).unknown(2, 2).failed(2, 3);
        let between = builder.now();
        let builder = builder.acknowledged(1, 2, 3).acknowledged(1, 3, 2).read(1, 0, &[(2, 1), (1, 1)], 4);
        let log = Log::of(&builder.history);
        let record_offsets = RecordOffsets::of(&builder.history, &log);
        let known = |offset| record_offsets[&P].known[&Offset(offset)].value;
        assert_eq!([0, 1, 2, 3].map(known), [value(2, 1), value(1, 1), value(1, 3), value(1, 2)]);
        assert_eq!(record_offsets[&P].unknown.iter().map(|send| send.value).collect::<Vec<_>>(), [value(2, 2)]);
        let later = record_offsets[&P].sent_after(between).map(|(offset, send)| (offset, send.value));
        assert_eq!(later, Some((Offset(2), value(1, 3))));
        assert!(record_offsets[&P].sent_after(Instant(u64::MAX)).is_none());
    }
}
