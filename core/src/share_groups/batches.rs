//! Splits the result of a read into its batches, without copying their records.

use bytes::Bytes;
use kauri_protocol::records::{BatchHeader, BatchView, HEADER_BYTES, RecordIter};

use crate::{ids::Offset, log::segment::Batches, partition::share::Span};

/// Visits the batches of a read in order.
pub(crate) struct BatchCursor {
    rest: std::vec::IntoIter<Bytes>,
    /// What is left of the current slice.
    slice: Bytes,
    /// The slices of the current batch.
    parts: Vec<Bytes>,
}

impl BatchCursor {
    pub(crate) fn new(batches: Batches) -> Self {
        Self { rest: batches.slices.into_iter(), slice: Bytes::new(), parts: Vec::new() }
    }

    /// Moves to the next batch, and returns its header and offsets.
    pub(crate) fn advance(&mut self) -> Option<(BatchHeader, Span)> {
        let (mut header, mut filled) = ([0; HEADER_BYTES], 0);
        for slice in [&self.slice].into_iter().chain(self.rest.as_slice()) {
            let length = slice.len().min(HEADER_BYTES - filled);
            header[filled..filled + length].copy_from_slice(&slice[..length]);
            filled += length;
            if filled == HEADER_BYTES {
                break;
            }
        }
        let header = (filled > 0).then(|| BatchHeader::parse(&header).expect("the log returns verified batches"))?;
        self.parts.clear();
        let mut missing = header.batch_bytes;
        while missing > 0 {
            if self.slice.is_empty() {
                self.slice = self.rest.next().expect("the log returns whole batches");
            }
            let length = missing.min(self.slice.len());
            self.parts.push(self.slice.split_to(length));
            missing -= length;
        }
        Some((header, Span::new(Offset(header.base_offset), Offset(header.next_offset()))))
    }

    /// Takes the bytes of the current batch.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Bytes> {
        self.parts.drain(..)
    }

    /// The records of the current batch. `None` if they take more than `bytes_max` when decompressed.
    pub(crate) fn records(&self, bytes_max: usize) -> Option<RecordIter> {
        let bytes = match self.parts.as_slice() {
            [whole] => whole.clone(),
            parts => parts.concat().into(),
        };
        BatchView::new(bytes).and_then(|batch| batch.records(bytes_max)).ok()
    }
}
