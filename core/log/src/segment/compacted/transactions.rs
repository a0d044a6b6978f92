//! The transactions that a compaction pass meets. The pass reads their markers itself and needs no index.
//!
//! Invariant: a transaction is open from its first batch until its marker. Only aborted ones are kept after that.

use std::collections::BTreeMap;

use kauri_protocol::records::{BatchHeader, BatchView};

/// The approximate memory size of a map entry.
const TRANSACTION_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// The first offset of each open transaction, by producer id.
    open: BTreeMap<i64, i64>,
    /// The first offset of each aborted transaction, by producer id and marker offset.
    aborted: BTreeMap<(i64, i64), i64>,
}

impl Transactions {
    /// Opens the batch's transaction, unless it is already open.
    pub(super) fn track(&mut self, header: &BatchHeader) {
        self.open.entry(header.producer.id).or_insert(header.base_offset);
    }

    /// Ends the transaction that the marker belongs to.
    pub(super) fn end(&mut self, marker: &BatchView) {
        let header = marker.header();
        let Some(first) = self.open.remove(&header.producer.id) else { return };
        let key = marker.records(usize::MAX).ok().and_then(|mut records| records.next()?.ok()?.key);
        if !key.expect("a stored transaction marker is well-formed").ends_with(&[1]) {
            self.aborted.insert((header.producer.id, header.base_offset), first);
        }
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether the records of the batch replace earlier ones.
    pub(super) fn is_committed(&self, header: &BatchHeader) -> bool {
        let is_open = self.open.get(&header.producer.id).is_some_and(|first| *first <= header.base_offset);
        !is_open && !self.is_aborted(header)
    }

    pub(super) fn is_aborted(&self, header: &BatchHeader) -> bool {
        let (producer, offset) = (header.producer.id, header.base_offset);
        let next = self.aborted.range((producer, offset)..=(producer, i64::MAX)).next();
        next.is_some_and(|(_, first)| *first <= offset)
    }

    pub(super) fn bytes(&self) -> usize {
        TRANSACTION_BYTES * (self.open.len() + self.aborted.len())
    }
}
