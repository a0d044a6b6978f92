//! Rewrites batches: removes records for compaction, and changes the compression.
//!
//! Invariant: retained records keep their bytes, offsets and timestamps. The batch keeps its offset range.

use std::ops::Range;

use bytes::Bytes;

use super::header::CHECKSUM_START;
use super::{BatchError, BatchHeader, BatchView, Compression, HEADER_BYTES, TimestampType, record::Parts};
use crate::crc;

/// The fields of a record that compaction decides by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keyed<'a> {
    pub offset: i64,
    pub key: Option<&'a [u8]>,
    /// The value is null, which marks the key as deleted.
    pub is_tombstone: bool,
    /// The uncompressed size of the whole record.
    pub bytes: usize,
}

/// The result of [`BatchView::retain`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Retained {
    /// The batch is unchanged.
    All,
    Nothing,
    /// A batch with fewer records.
    Some(Bytes),
}

impl BatchView {
    /// Passes every record to `visit`. Compressed ones are decompressed at once, into at most `limit_bytes`.
    pub fn visit_keys(&self, limit_bytes: usize, mut visit: impl FnMut(Keyed<'_>)) -> Result<(), BatchError> {
        let body = self.header().attributes.compression()?.decompress(self.body(), limit_bytes)?;
        walk(self.header(), &body, |keyed, _, _| visit(keyed))
    }

    /// Keeps only the records for which `keep` is true, with the same compression. An error means that the records
    /// cannot be decoded, so the caller may have to keep the whole batch.
    pub fn retain(&self, limit_bytes: usize, mut keep: impl FnMut(Keyed<'_>) -> bool) -> Result<Retained, BatchError> {
        let header = self.header();
        let compression = header.attributes.compression()?;
        let body = compression.decompress(self.body(), limit_bytes)?;
        let mut kept: Vec<Range<usize>> = Vec::new();
        let (mut count, mut max_timestamp) = (0, i64::MIN);
        walk(header, &body, |keyed, range, timestamp| {
            if !keep(keyed) {
                return;
            }
            count += 1;
            max_timestamp = max_timestamp.max(timestamp);
            match kept.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                Some(_) | None => kept.push(range),
            }
        })?;
        if count == header.record_count {
            return Ok(Retained::All);
        }
        if count == 0 {
            return Ok(Retained::Nothing);
        }
        let records = kept.into_iter().map(|range| &body[range]).collect::<Vec<_>>().concat();
        let max_timestamp = match header.attributes.timestamp_type() {
            TimestampType::CreateTime => max_timestamp,
            // All records have the log append time.
            TimestampType::LogAppendTime => header.max_timestamp,
        };
        let header = BatchHeader { record_count: count, max_timestamp, ..*header };
        Ok(Retained::Some(encode(header, None, &records)?.into()))
    }

    /// The same records with another compression, at `level` if that has levels. Fails if they take more than
    /// `limit_bytes` after decompression.
    pub fn convert(&self, to: Compression, level: Option<i32>, limit_bytes: usize) -> Result<Vec<u8>, BatchError> {
        let header = self.header();
        let body = header.attributes.compression()?.decompress(self.body(), limit_bytes)?;
        encode(BatchHeader { attributes: header.attributes.with_compression(to), ..*header }, level, &body)
    }
}

/// A batch of uncompressed `records` with the compression of `header`. Sets its length and its checksum.
pub(super) fn encode(header: BatchHeader, level: Option<i32>, records: &[u8]) -> Result<Vec<u8>, BatchError> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + records.len());
    bytes.resize(HEADER_BYTES, 0);
    header.attributes.compression()?.compress_at(level, records, &mut bytes)?;
    if i32::try_from(bytes.len()).is_err() {
        return Err(BatchError::TooLarge);
    }
    let header = BatchHeader { batch_bytes: bytes.len(), ..header };
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    let checksum = crc::of(&bytes[CHECKSUM_START..]);
    bytes[CHECKSUM_START - 4..CHECKSUM_START].copy_from_slice(&checksum.to_be_bytes());
    Ok(bytes)
}

/// Visits the records of an uncompressed body, with their byte ranges and create timestamps.
fn walk(
    header: &BatchHeader,
    body: &[u8],
    mut visit: impl FnMut(Keyed<'_>, Range<usize>, i64),
) -> Result<(), BatchError> {
    let mut rest = body;
    let mut next_delta = 0;
    for _ in 0..header.record_count {
        let start = body.len() - rest.len();
        let Parts { timestamp_delta, offset_delta: delta, key, value, .. } = Parts::read(&mut rest)?;
        if i64::from(delta) < next_delta || delta > header.last_offset_delta {
            return Err(BatchError::InvalidOffsetDelta { delta });
        }
        next_delta = i64::from(delta) + 1;
        let base = header.base_timestamp;
        let timestamp =
            base.checked_add(timestamp_delta).ok_or(BatchError::InvalidTimestamp { base, delta: timestamp_delta })?;
        let range = start..body.len() - rest.len();
        let (offset, bytes) = (header.base_offset + i64::from(delta), range.len());
        visit(Keyed { offset, key, is_tombstone: value.is_none(), bytes }, range, timestamp);
    }
    match rest.len() {
        0 => Ok(()),
        count => Err(BatchError::TrailingBytes { count }),
    }
}
