//! A zero-copy view of a record batch, which validates it and patches its header.

use bytes::Bytes;

use super::header::CHECKSUM_START;
use super::{BatchError, BatchHeader, HEADER_BYTES, Producer, RecordIter};
use crate::{crc, wire::Records};

/// One whole batch: its bytes and its parsed header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchView {
    bytes: Bytes,
    header: BatchHeader,
}

impl BatchView {
    /// Takes `bytes` if they are exactly one batch. The checksum is not computed, see [`BatchView::validate_crc`].
    pub fn new(bytes: Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::parse(&bytes)?;
        match bytes.len().checked_sub(header.batch_bytes) {
            None => Err(BatchError::Truncated { needed: header.batch_bytes, available: bytes.len() }),
            Some(0) => Ok(Self { bytes, header }),
            Some(count) => Err(BatchError::TrailingBytes { count }),
        }
    }

    #[must_use]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The whole batch.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The records, compressed or not, as a slice without a copy.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.bytes.slice(HEADER_BYTES..)
    }

    /// Verifies the checksum, which reads the whole batch.
    pub fn validate_crc(&self) -> Result<(), BatchError> {
        let computed = crc::of(&self.bytes[CHECKSUM_START..]);
        if computed == self.header.checksum {
            Ok(())
        } else {
            Err(BatchError::ChecksumMismatch { stored: self.header.checksum, computed })
        }
    }

    /// The batch's header for the log; the body is unchanged. A `log_append_time` replaces all record timestamps.
    ///
    /// The checksum of the batch must be valid, because the new one is derived from it without reading the body.
    #[must_use]
    pub fn patch_header(
        &self,
        base_offset: i64,
        leader_epoch: i32,
        log_append_time: Option<i64>,
    ) -> [u8; HEADER_BYTES] {
        let mut header = BatchHeader { base_offset, partition_leader_epoch: leader_epoch, ..self.header };
        if let Some(timestamp) = log_append_time {
            header.attributes = header.attributes.with_log_append_time();
            header.max_timestamp = timestamp;
            self.derive_checksum(&mut header);
        }
        header.encode()
    }

    /// As [`BatchView::patch_header`], but also corrects the header's maximum timestamp.
    #[must_use]
    pub fn correct_header(&self, base_offset: i64, leader_epoch: i32, max_timestamp: i64) -> [u8; HEADER_BYTES] {
        let mut header =
            BatchHeader { base_offset, partition_leader_epoch: leader_epoch, max_timestamp, ..self.header };
        self.derive_checksum(&mut header);
        header.encode()
    }

    /// The patched header and the body, as two slices.
    #[must_use]
    pub fn patched(&self, base_offset: i64, leader_epoch: i32, log_append_time: Option<i64>) -> Records {
        let header = self.patch_header(base_offset, leader_epoch, log_append_time);
        [Bytes::copy_from_slice(&header), self.body()].into_iter().collect()
    }

    /// A copy of the header with other producer fields, as needed after an epoch bump. The batch's checksum must be
    /// valid, as for [`BatchView::patch_header`].
    #[must_use]
    pub fn restamp_producer(&self, producer: Producer) -> [u8; HEADER_BYTES] {
        let mut header = BatchHeader { producer, ..self.header };
        self.derive_checksum(&mut header);
        header.encode()
    }

    /// Computes the checksum of `header` followed by this batch's body, without reading the body.
    fn derive_checksum(&self, header: &mut BatchHeader) {
        let before = crc::of(&self.bytes[CHECKSUM_START..HEADER_BYTES]);
        let after = crc::of(&header.encode()[CHECKSUM_START..]);
        header.checksum = self.header.checksum ^ crc::shift(before ^ after, self.bytes.len() - HEADER_BYTES);
    }

    /// The batch's records. Compressed ones are decompressed at once, into at most `limit_bytes`.
    pub fn records(&self, limit_bytes: usize) -> Result<RecordIter, BatchError> {
        let body = self.header.attributes.compression()?.decompress(self.body(), limit_bytes)?;
        Ok(RecordIter::new(&self.header, body))
    }
}

/// Iterates over consecutive batches, as in a segment or a fetch response.
///
/// A fetch may end in the middle of a batch: the iteration then ends before it, and [`Batches::remaining`] says how
/// much is left. Ends after an error.
#[derive(Debug, Clone)]
pub struct Batches {
    bytes: Bytes,
    failed: bool,
}

impl Batches {
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes, failed: false }
    }

    /// The number of bytes after the last returned batch.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }
}

impl Iterator for Batches {
    type Item = Result<BatchView, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed || self.bytes.len() < HEADER_BYTES {
            return None;
        }
        match BatchHeader::parse(&self.bytes) {
            Ok(header) if header.batch_bytes > self.bytes.len() => None,
            Ok(header) => Some(Ok(BatchView { bytes: self.bytes.split_to(header.batch_bytes), header })),
            Err(error) => {
                self.failed = true;
                Some(Err(error))
            }
        }
    }
}
