//! Which batches a read returns.
//!
//! Invariant: whole batches only, in order and with no gap but empty batches, each wholly below the upper bound; no
//! more bytes than allowed, except for the first batch of a read that must make progress.

use bytes::Bytes;
use kauri_base::ids::Offset;
use kauri_protocol::records::HEADER_BYTES;

use crate::segment::format::BatchHeader;

/// Consecutive batches as shared slices. A slice may hold many batches or part of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batches {
    pub slices: Vec<Bytes>,
    /// The total length of the slices. Zero if the first batch exceeds the size limit or ends after the upper bound.
    pub bytes: usize,
    /// The total size of the allocations that the slices keep alive.
    pub held_bytes: usize,
    /// The offset after the last batch, where the next read begins; `None` without a batch.
    pub next_offset: Option<Offset>,
}

impl Batches {
    /// The base offset of the first batch. `None` if there is at most a batch without records.
    pub fn first_record_offset(&self) -> Option<Offset> {
        let base_offset = self.slices.iter().flatten().take(size_of::<i64>());
        (self.bytes > HEADER_BYTES).then(|| Offset(base_offset.fold(0, |value, byte| value << 8 | i64::from(*byte))))
    }
}

/// The limits of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadLimits {
    pub(crate) upper: Offset,
    pub(crate) max_bytes: usize,
    pub(crate) at_least_one: bool,
    /// Whether to skip fillers and other batches without records. They do not count towards `max_bytes`.
    pub(crate) skips_fillers: bool,
}

impl ReadLimits {
    /// Exactly the first batch, whatever its size.
    pub(super) fn one_batch(upper: Offset) -> Self {
        Self { upper, max_bytes: 0, at_least_one: true, skips_fillers: false }
    }
}

/// Collects batches until a limit is reached.
#[derive(Debug)]
pub(crate) struct Selection {
    allowance: ReadLimits,
    wanted_bytes: usize,
    batches: Batches,
}

impl Selection {
    pub(crate) fn new(allowance: ReadLimits) -> Self {
        Self { allowance, wanted_bytes: 0, batches: Batches::default() }
    }

    /// Whether the read passes over this batch. Ask before [`Selection::wants`].
    pub(crate) fn skips(&self, batch: &BatchHeader) -> bool {
        // Kafka's log cleaner leaves batches without records, and KafkaJS stalls on a response with only those.
        // The last one is served, so that a consumer's position reaches the end.
        let is_gap = !batch.has_records && batch.next_offset < self.allowance.upper;
        (batch.is_filler || is_gap) && self.allowance.skips_fillers
    }

    /// Whether the next batch belongs to the result; if so, pass its slices to [`Selection::take`]. Must not be called
    /// again after it returns false.
    pub(crate) fn wants(&mut self, batch: &BatchHeader) -> bool {
        let first_of_all = self.wanted_bytes == 0 && self.allowance.at_least_one;
        let fits = self.wanted_bytes + batch.bytes <= self.allowance.max_bytes || first_of_all;
        // An empty last batch is returned alone, so that an upload to the tier can leave it out.
        let is_deferred = !batch.has_records && self.allowance.skips_fillers && self.wanted_bytes > 0;
        let wanted = fits && !is_deferred && batch.next_offset <= self.allowance.upper;
        if wanted {
            self.wanted_bytes += batch.bytes;
            self.batches.next_offset = Some(batch.next_offset);
        }
        wanted
    }

    pub(crate) fn take(&mut self, slice: Bytes) {
        self.batches.bytes += slice.len();
        self.batches.slices.push(slice);
    }

    /// Charges an allocation that the taken slices keep alive. Call once per allocation.
    pub(crate) fn hold(&mut self, allocation_bytes: usize) {
        self.batches.held_bytes += allocation_bytes;
    }

    pub(crate) fn taken(&self) -> usize {
        self.batches.slices.len()
    }

    pub(crate) fn finish(self) -> Batches {
        assert_eq!(self.batches.bytes, self.wanted_bytes, "every wanted batch was taken");
        self.batches
    }
}
