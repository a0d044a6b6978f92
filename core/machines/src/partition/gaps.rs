//! The offsets of a tiered partition that were lost, and that an operator has given up. Readers skip them.
//!
//! A gap may have held pages of the [aborted transactions](super::AbortedIndex) before it. An [`AbortScan`] of those
//! records rebuilds their rows, which are kept here.
//!
//! Invariant: a gap is made of whole batches below the local start. No aborted record becomes visible by it.

use std::{collections::BTreeMap, ops::Range};

use kauri_base::ids::{Offset, ProducerId};
use kauri_protocol::records::BatchView;

use super::Aborted;

/// These bound a partition's state.
const GAPS_MAX: usize = 1024;
const ABORTED_MAX: usize = 32 << 10;

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Gaps where Self::check {
        /// Ascending. None touches the next.
        gaps: Vec<Gap>,
        /// In place of the pages in the gaps.
        aborted: Vec<Aborted>,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Gap {
        start: Offset,
        end: Offset,
    }
}

impl Gaps {
    pub fn iter(&self) -> impl Iterator<Item = Range<Offset>> {
        self.gaps.iter().map(|gap| gap.start..gap.end)
    }

    /// The first offset from `offset` on that is in no gap.
    pub fn skip(&self, offset: Offset) -> Offset {
        let next = self.gaps.get(self.gaps.partition_point(|gap| gap.end <= offset));
        next.filter(|gap| gap.start <= offset).map_or(offset, |gap| gap.end)
    }

    pub fn contains(&self, offset: Offset) -> bool {
        self.skip(offset) > offset
    }

    /// Whether all these offsets were given up.
    pub fn covers(&self, offsets: Range<Offset>) -> bool {
        self.skip(offsets.start) >= offsets.end
    }

    /// Whether another gap fits, with these rebuilt rows.
    pub fn has_room_for(&self, aborted: &[Aborted]) -> bool {
        self.gaps.len() < GAPS_MAX && self.aborted.len() + aborted.len() <= ABORTED_MAX
    }

    pub(super) fn aborted(&self) -> &[Aborted] {
        &self.aborted
    }

    pub(super) fn insert(&mut self, offsets: Range<Offset>, aborted: Vec<Aborted>) {
        let mut merged = Gap { start: offsets.start, end: offsets.end };
        for touched in self.gaps.extract_if(.., |gap| gap.start <= offsets.end && gap.end >= offsets.start) {
            merged.start = merged.start.min(touched.start);
            merged.end = merged.end.max(touched.end);
        }
        self.gaps.insert(self.gaps.partition_point(|gap| gap.end < merged.start), merged);
        // librdkafka takes one row off its list for each marker, so a second row would hide committed records.
        self.aborted.extend(aborted);
        self.aborted.sort_by_key(|row| (row.marker, row.producer, row.first));
        self.aborted.dedup_by_key(|row| (row.marker, row.producer));
    }

    pub(super) fn forget_before(&mut self, kept_start: Offset) {
        self.gaps.retain(|gap| gap.end > kept_start);
        self.aborted.retain(|row| row.marker >= kept_start);
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid =
            self.gaps.iter().all(|gap| gap.start < gap.end) && self.gaps.is_sorted_by(|one, next| one.end < next.start);
        if is_valid { Ok(()) } else { Err("the gaps of a partition") }
    }
}

/// Rebuilds the rows of lost pages of aborted transactions, from the intact batches before the loss.
///
/// A transaction that is open where batches are missing is *undecided*: its marker may be among them. It counts as
/// aborted, with a marker at the first missing offset, so its later records keep their own outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbortScan {
    /// The offsets that are left to read.
    offsets: Range<Offset>,
    /// Earlier markers are in earlier pages.
    markers_from: Offset,
    /// The first offset of each open transaction.
    open: BTreeMap<ProducerId, Offset>,
    found: Scanned,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    pub aborted: Vec<Aborted>,
    pub undecided: Vec<Aborted>,
}

impl AbortScan {
    /// `offsets` ends where the loss begins.
    pub fn new(offsets: Range<Offset>, markers_from: Offset) -> Self {
        Self { offsets, markers_from, open: BTreeMap::new(), found: Scanned::default() }
    }

    /// The offsets whose batches [`Self::push`] needs.
    pub fn remaining(&self) -> Range<Offset> {
        self.offsets.clone()
    }

    pub fn markers_from(&self) -> Offset {
        self.markers_from
    }

    /// Takes the next batch of a read_uncommitted fetch.
    pub fn push(&mut self, batch: &BatchView) {
        let header = batch.header();
        let offset = Offset(header.base_offset);
        // A batch without records stands for a gap at the end of the log.
        self.skip_to(if header.record_count == 0 { Offset(header.next_offset()) } else { offset });
        if self.offsets.is_empty() || header.next_offset() <= self.offsets.start.0 {
            return;
        }
        self.offsets.start = Offset(header.next_offset());
        let producer = ProducerId(header.producer.id);
        if header.attributes.is_control() {
            let first = self.open.remove(&producer).filter(|_| offset >= self.markers_from && !is_commit(batch));
            self.found.aborted.extend(first.map(|first| Aborted { producer, first, marker: offset }));
        } else if header.attributes.is_transactional() {
            self.open.entry(producer).or_insert(offset);
        }
    }

    /// Notes that the batches before `offset` are missing.
    pub fn skip_to(&mut self, offset: Offset) {
        if offset > self.offsets.start {
            self.close_transactions();
            self.offsets.start = offset;
        }
    }

    pub fn finish(mut self) -> Scanned {
        assert!(self.offsets.is_empty(), "a scan reads all batches before the loss");
        self.close_transactions();
        self.found
    }

    fn close_transactions(&mut self) {
        for (producer, first) in std::mem::take(&mut self.open) {
            self.found.undecided.push(Aborted { producer, first, marker: self.offsets.start });
        }
    }
}

/// The key of a marker is a version, then 0 for an abort or 1 for a commit, in 16 bits each.
pub(super) fn is_commit(marker: &BatchView) -> bool {
    let record = marker.records(marker.bytes().len()).ok().and_then(|mut records| records.next()?.ok());
    matches!(record.and_then(|record| record.key).as_deref(), Some([_, _, 0, 1]))
}
