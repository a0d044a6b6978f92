//! Validates the records of a produced batch against its header.
//!
//! Validation is one streaming pass, so its memory does not grow with the records.

use std::io::BufRead;

use super::{
    BatchError, BatchHeader, BatchView, Compression, HEADER_BYTES, compression::BodyVisitor,
    condition::CONDITION_PREFIX, varint,
};

/// How far a decompressor can run ahead of the reader: the size of the largest LZ4 block.
const READ_AHEAD_BYTES_MAX: usize = 4 << 20;

/// The summary of one validated record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSummary {
    /// The record's index in the batch, which equals its offset delta.
    pub index: i32,
    /// The producer's timestamp.
    pub timestamp: i64,
    pub has_key: bool,
    /// The name of a header begins with [`CONDITION_PREFIX`].
    pub has_condition: bool,
    /// The record's uncompressed length, excluding its length field.
    pub bytes: usize,
}

impl BatchView {
    /// Passes each record to `visit`. Rejects a wrong count or length, non-consecutive offsets, and trailing bytes.
    ///
    /// `budget_bytes` is the decompression budget and is reduced by the bytes decompressed. Exceeding it returns
    /// [`BatchError::OverLimit`]. A failed check is also charged for the decompressor's read-ahead.
    pub fn validate_records(
        &self,
        budget_bytes: &mut usize,
        visit: impl FnMut(RecordSummary),
    ) -> Result<(), BatchError> {
        self.validate(budget_bytes, 0, visit)
    }

    /// As [`BatchView::validate_records`], for a batch that compaction may have thinned: offsets only have to ascend.
    pub fn validate_sparse_records(&self, budget_bytes: &mut usize) -> Result<(), BatchError> {
        self.validate(budget_bytes, i32::MAX, |_| {})
    }

    fn validate(
        &self,
        budget_bytes: &mut usize,
        gap_max: i32,
        visit: impl FnMut(RecordSummary),
    ) -> Result<(), BatchError> {
        let header = self.header();
        let compression = header.attributes.compression()?;
        let body = &self.bytes()[HEADER_BYTES..];
        // Uncompressed records are not charged to the budget.
        let mut everything = usize::MAX;
        let left = if compression == Compression::None { &mut everything } else { budget_bytes };
        let limit_bytes = *left;
        if limit_bytes == 0 {
            return Err(BatchError::OverLimit { limit_bytes });
        }
        let result = compression.stream(body, Validation { header, compression, left, limit_bytes, gap_max, visit });
        result.inspect_err(|_| *left = left.saturating_sub(READ_AHEAD_BYTES_MAX))
    }
}

struct Validation<'a, V> {
    header: &'a BatchHeader,
    compression: Compression,
    left: &'a mut usize,
    limit_bytes: usize,
    /// The most offsets that may be missing before a record.
    gap_max: i32,
    visit: V,
}

impl<V: FnMut(RecordSummary)> BodyVisitor for Validation<'_, V> {
    type Output = ();

    fn read(self, body: impl BufRead) -> Result<(), BatchError> {
        let Self { header, compression, left, limit_bytes, gap_max, mut visit } = self;
        let mut fields = Fields { body, compression, left: *left, limit_bytes };
        let mut last = -1;
        let result = (0..header.record_count).try_for_each(|_| {
            let record = fields.record(last, gap_max, header)?;
            last = record.index;
            visit(record);
            Ok(())
        });
        let result = result.and_then(|()| match fields.buffer()?.len() {
            0 => Ok(()),
            count => Err(BatchError::TrailingBytes { count }),
        });
        *left = fields.left;
        result
    }
}

/// Reads record fields across the boundaries of decompressed chunks.
struct Fields<B> {
    body: B,
    compression: Compression,
    /// The remaining budget in bytes.
    left: usize,
    limit_bytes: usize,
}

impl<B: BufRead> Fields<B> {
    /// Reads the record after the one with offset delta `last`.
    fn record(&mut self, last: i32, gap_max: i32, header: &BatchHeader) -> Result<RecordSummary, BatchError> {
        let base_timestamp = header.base_timestamp;
        let length = i64::from(self.varint_i32()?);
        let before = self.left;
        // The attributes of a record have no meaning yet.
        self.skip(1)?;
        let timestamp_delta = self.varint()?;
        let offset_delta = self.varint_i32()?;
        if offset_delta <= last || offset_delta - 1 - last > gap_max || offset_delta > header.last_offset_delta {
            return Err(BatchError::InvalidOffsetDelta { delta: offset_delta });
        }
        let has_key = self.skip_nullable()?;
        self.skip_nullable()?;
        let headers = self.varint_i32()?;
        if headers < 0 {
            return Err(BatchError::InvalidRecordLength { length: headers.into() });
        }
        let mut has_condition = false;
        for _ in 0..headers {
            // Each header takes at least two bytes, so the body's length bounds this loop.
            has_condition |= self.skip_header_name()?;
            self.skip_nullable()?;
        }
        if i64::try_from(before - self.left) != Ok(length) {
            return Err(BatchError::InvalidRecordLength { length });
        }
        let timestamp = base_timestamp
            .checked_add(timestamp_delta)
            .ok_or(BatchError::InvalidTimestamp { base: base_timestamp, delta: timestamp_delta })?;
        Ok(RecordSummary { index: offset_delta, timestamp, has_key, has_condition, bytes: before - self.left })
    }

    fn buffer(&mut self) -> Result<&[u8], BatchError> {
        let compression = self.compression;
        self.body.fill_buf().map_err(|error| compression.failure(error))
    }

    fn consume(&mut self, bytes: usize) -> Result<(), BatchError> {
        let limit_bytes = self.limit_bytes;
        self.left = self.left.checked_sub(bytes).ok_or(BatchError::OverLimit { limit_bytes })?;
        self.body.consume(bytes);
        Ok(())
    }

    #[inline]
    fn varint(&mut self) -> Result<i64, BatchError> {
        let buffer = self.buffer()?;
        let mut rest = buffer;
        match varint::read_i64(&mut rest) {
            Ok(value) => {
                let bytes = buffer.len() - rest.len();
                self.consume(bytes)?;
                Ok(value)
            }
            Err(BatchError::Truncated { .. }) => self.split_varint(),
            Err(error) => Err(error),
        }
    }

    /// Reads a varint that spans chunks or is truncated.
    #[cold]
    fn split_varint(&mut self) -> Result<i64, BatchError> {
        let mut bytes = Vec::with_capacity(10);
        while let Some(&byte) = self.buffer()?.first() {
            self.consume(1)?;
            bytes.push(byte);
            match varint::read_i64(&mut &bytes[..]) {
                Err(BatchError::Truncated { .. }) => {}
                result => return result,
            }
        }
        Err(BatchError::Truncated { needed: bytes.len() + 1, available: bytes.len() })
    }

    fn varint_i32(&mut self) -> Result<i32, BatchError> {
        let before = self.left;
        let value = self.varint()?;
        // Java's consumer throws on a varint longer than five bytes, even if the value fits into 32 bits.
        i32::try_from(value).ok().filter(|_| before - self.left <= 5).ok_or(BatchError::InvalidVarint)
    }

    /// Returns whether the name begins with [`CONDITION_PREFIX`]. It may span chunks, so this compares byte by byte.
    fn skip_header_name(&mut self) -> Result<bool, BatchError> {
        let mut length = self.varint_i32()?;
        for expected in CONDITION_PREFIX {
            if length <= 0 || self.buffer()?.first() != Some(expected) {
                return self.skip(length).map(|()| false);
            }
            self.consume(1)?;
            length -= 1;
        }
        self.skip(length).map(|()| true)
    }

    /// Skips a nullable byte string. Returns false if it is null.
    fn skip_nullable(&mut self) -> Result<bool, BatchError> {
        match self.varint_i32()? {
            -1 => Ok(false),
            length => self.skip(length).map(|()| true),
        }
    }

    fn skip(&mut self, length: i32) -> Result<(), BatchError> {
        let needed = usize::try_from(length).map_err(|_| BatchError::InvalidRecordLength { length: length.into() })?;
        let mut missing = needed;
        while missing > 0 {
            let taken = self.buffer()?.len().min(missing);
            if taken == 0 {
                return Err(BatchError::Truncated { needed, available: needed - missing });
            }
            self.consume(taken)?;
            missing -= taken;
        }
        Ok(())
    }
}
