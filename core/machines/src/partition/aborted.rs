//! The aborted transactions of a partition, which read_committed consumers skip (KIP-98).
//!
//! The replicated state lists the newest ones. When the list is long enough, it is appended to the value of the next
//! abort marker in the log, as a *page* of the index. The state then keeps only the page's offset range. Pages are
//! replicated, repaired and deleted with the log, so there is no index file.
//!
//! Invariant: each abort marker from `known_from` on is in the list or one page. No page lists a marker after itself.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use kauri_base::{
    codec::{self, Codec, Decoder, Encode},
    ids::{Offset, ProducerId},
    time::Wall,
};
use kauri_protocol::records::{BatchBuilder, BatchKind, BatchView, Compression, Producer};

use super::AbortScan;
use crate::participant::Marker;

/// The most index pages per partition, enough for 100 million aborted transactions. At this limit the partition refuses
/// new transactions until records are deleted.
const ABORTED_PAGES_MAX: usize = 200_000;
/// The size of a transaction marker's value in Kafka's format: a version and the coordinator's epoch.
const MARKER_VALUE_BYTES: usize = 6;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Aborted {
        pub producer: ProducerId,
        /// The offset of the transaction's first record.
        pub first: Offset,
        pub marker: Offset,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Page {
        /// The lowest start offset of the aborted transactions in this index page.
        first: Offset,
        /// The offset of the abort marker that stores this index page. Its transaction is the page's last entry.
        marker: Offset,
    }

    /// Finds the aborted transactions in a range of offsets.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct AbortedIndex {
        known_from: Offset,
        pages: VecDeque<Page>,
        newest: Vec<Aborted>,
    }
}

impl Aborted {
    /// Whether the range from the first record to the marker overlaps `offsets`.
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.marker >= offsets.start && self.first < offsets.end
    }

    /// Reads the aborted transactions stored in the abort marker at `offset`. `None` if `batch` is not that marker.
    pub fn read_page(batch: Bytes, offset: Offset) -> Option<Vec<Self>> {
        let batch = BatchView::new(batch).ok()?;
        if batch.header().base_offset != offset.0 || !batch.header().attributes.is_control() {
            return None;
        }
        let value = batch.records(usize::MAX).ok()?.next()?.ok()?.value?;
        Codec::decode(&mut Decoder::new(value.get(MARKER_VALUE_BYTES..)?)).ok()
    }
}

impl AbortedIndex {
    /// The aborted transactions in memory that overlap `offsets`, and the offsets of the index pages in the log that
    /// may hold more. `None` if the index no longer goes back that far.
    pub(super) fn find(&self, offsets: &Range<Offset>) -> Option<(Vec<Aborted>, Vec<Offset>)> {
        if offsets.start < self.known_from {
            return None;
        }
        let pages = self.pages.range(self.pages.partition_point(|page| page.marker < offsets.start)..);
        let pages = pages.filter(|page| page.first < offsets.end);
        let rows = self.newest.iter().filter(|row| row.overlaps(offsets));
        Some((rows.copied().collect(), pages.map(|page| page.marker).collect()))
    }

    /// The scan that replaces the pages in the `lost` offsets. It is empty if they list no earlier record.
    pub fn scan_for(&self, lost: Range<Offset>) -> AbortScan {
        let earlier = self.pages.partition_point(|page| page.marker < lost.start);
        let pages = self.pages.range(earlier..).take_while(|page| page.marker < lost.end);
        let first = pages.map(|page| page.first.max(self.known_from)).fold(lost.start, Offset::min);
        let markers_from = self.pages.range(..earlier).next_back().map_or(Offset(0), |page| page.marker.plus(1));
        AbortScan::new(first..lost.start, markers_from)
    }

    /// Whether the page has all transactions that no earlier page lists.
    pub(super) fn is_listed_in(&self, page: &[Aborted]) -> bool {
        self.newest.iter().all(|row| page.contains(row))
    }

    pub(super) fn is_full(&self) -> bool {
        self.pages.len() >= ABORTED_PAGES_MAX
    }

    /// Adds an aborted transaction. If that fills an index page, returns the page's entries to store in its marker.
    pub(super) fn insert(&mut self, aborted: Aborted, page_rows: u16) -> Vec<Aborted> {
        self.newest.push(aborted);
        if self.newest.len() < page_rows.into() {
            return Vec::new();
        }
        let first = self.newest.iter().map(|row| row.first).fold(aborted.first, Offset::min);
        self.pages.push_back(Page { first, marker: aborted.marker });
        std::mem::take(&mut self.newest)
    }

    /// Drops the transactions whose markers are before `offset`.
    pub(super) fn forget_before(&mut self, offset: Offset) {
        self.known_from = self.known_from.max(offset);
        self.pages.drain(..self.pages.partition_point(|page| page.marker < offset));
        self.newest.retain(|row| row.marker >= offset);
    }
}

/// The control batch of a marker, before it has an offset.
pub(super) fn marker_batch(marker: Marker, stamp: Wall, page: &[Aborted]) -> BatchView {
    let key = [0, 0, 0, marker.is_commit.into()];
    let mut value = vec![0, 0];
    value.put_i32(marker.coordinator_epoch);
    if !page.is_empty() {
        codec::encode_list(page.iter(), &mut value);
    }
    let mut builder = BatchBuilder::with_kind(Compression::None, BatchKind::TransactionMarker);
    let producer = Producer { id: marker.producer.id.0, epoch: marker.producer.epoch.0, base_sequence: -1 };
    let batch = builder.append(stamp.0, Some(&key), Some(&value), &[]).and_then(|_| builder.build(producer));
    batch.and_then(BatchView::new).expect("a transaction marker forms a valid batch")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::participant::ProducerIdentity;

    proptest! {
        #[test]
        fn the_paged_index_matches_a_plain_list(
            steps in proptest::collection::vec((1..5i64, 1..60i64), 0..60),
            page_rows in 1..8u16,
            (start, from, length) in (0..100i64, 0..200i64, 1..30i64),
        ) {
            let (mut index, mut all, mut log, mut offset) = (AbortedIndex::default(), Vec::new(), BTreeMap::new(), 0);
            for (gap, records) in steps {
                offset += gap;
                let row = Aborted { producer: ProducerId(gap), first: Offset(offset - records), marker: Offset(offset) };
                all.push(row);
                let marker = Marker { producer: ProducerIdentity::new(gap, 0), fences: false, number: 1, is_commit: false, coordinator_epoch: 1 };
                let batch = marker_batch(marker, Wall(0), &index.insert(row, page_rows));
                log.insert(row.marker, Bytes::from([&batch.patch_header(offset, 1, None)[..], &batch.body()].concat()));
            }
            index.forget_before(Offset(start));
            let offsets = Offset(from)..Offset(from + length);
            let found = AbortedIndex::from_bytes(&index.to_bytes()).unwrap().find(&offsets);
            prop_assert_eq!(found.is_some(), from >= start);
            if let Some((newest, pages)) = found {
                let paged = pages.iter().flat_map(|page| Aborted::read_page(log[page].clone(), *page).unwrap());
                let found: Vec<Aborted> = paged.filter(|row| row.overlaps(&offsets)).chain(newest).collect();
                all.retain(|row| row.overlaps(&offsets));
                prop_assert_eq!(found, all);
            }
        }
    }
}
