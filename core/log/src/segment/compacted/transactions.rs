//! The transactions that a compaction pass meets. The pass reads their markers itself and needs no index.
//!
//! Invariant: the keys of a transaction count only once its commit marker was seen.

use std::collections::BTreeMap;

use kauri_protocol::records::{BatchHeader, BatchView};

use super::keys::Keys;

/// What a transaction costs beside its keys.
const TRANSACTION_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// By producer id: the first offset and the keys.
    open: BTreeMap<i64, (i64, Keys)>,
    /// By producer id and marker offset: the first offset.
    aborted: BTreeMap<(i64, i64), i64>,
    key_bytes: usize,
}

impl Transactions {
    /// Holds the keys of a transactional batch back.
    pub(super) fn note(&mut self, header: &BatchHeader, seen: &[(Box<[u8]>, i64)]) {
        let (_, keys) = self.open.entry(header.producer.id).or_insert((header.base_offset, Keys::default()));
        self.key_bytes -= keys.bytes();
        seen.iter().for_each(|(key, offset)| keys.note(key, *offset));
        self.key_bytes += keys.bytes();
    }

    /// Takes a marker. The keys of a committed transaction move to `committed`.
    pub(super) fn end(&mut self, marker: &BatchView, committed: &mut Keys) {
        let header = marker.header();
        let Some((first, keys)) = self.open.remove(&header.producer.id) else { return };
        self.key_bytes -= keys.bytes();
        let key = marker.records(usize::MAX).ok().and_then(|mut records| records.next()?.ok()?.key);
        let is_commit = key.expect("the partition wrote this marker").ends_with(&[1]);
        if is_commit || planted!(AbortedKeyCounts) {
            committed.merge(keys);
        }
        if !is_commit {
            self.aborted.insert((header.producer.id, header.base_offset), first);
        }
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn is_aborted(&self, header: &BatchHeader) -> bool {
        let (producer, offset) = (header.producer.id, header.base_offset);
        let next = self.aborted.range((producer, offset)..=(producer, i64::MAX)).next();
        next.is_some_and(|(_, first)| *first <= offset)
    }

    pub(super) fn bytes(&self) -> usize {
        self.key_bytes + TRANSACTION_BYTES * (self.open.len() + self.aborted.len())
    }
}
