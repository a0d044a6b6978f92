//! Reads fetch responses of Apache Kafka, whose logs may still hold messages of formats 0 and 1 (KIP-31, KIP-32).
//!
//! Invariant: each message, or compressed wrapper of messages, becomes one batch of format 2 with the same offsets,
//! timestamps, keys and values. So the batches do not depend on where a response begins or ends.

use bytes::{Buf, Bytes};

use super::{
    Attributes, BatchBuilder, BatchError, BatchHeader, BatchView, Compression, NO_PRODUCER, TimestampType,
    header::LENGTH_OVERHEAD,
};

/// The position of the magic byte in all formats. A message's checksum covers everything from here on.
const MAGIC_AT: usize = 16;
/// How many times larger a response may become by conversion. The smallest message grows from 26 bytes to 68.
const GROWTH_MAX: usize = 3;

/// As [`Batches`](super::Batches), for all three formats. Iterating decompresses nothing.
#[derive(Debug, Clone)]
pub struct FetchedBatches {
    bytes: Bytes,
    failed: bool,
}

/// A batch of any format.
#[derive(Debug, Clone)]
pub struct FetchedBatch(Format);

#[derive(Debug, Clone)]
enum Format {
    Current(BatchView),
    /// Its checksum is valid.
    Legacy(Message),
}

#[derive(Debug, Clone)]
struct Message {
    /// In a wrapper, that of its last message.
    offset: i64,
    magic: u8,
    attributes: Attributes,
    /// -1 in format 0.
    timestamp: i64,
    key: Option<Bytes>,
    value: Option<Bytes>,
}

impl FetchedBatches {
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes, failed: false }
    }

    /// The number of bytes after the last returned batch.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// The batches in format 2, for storing: a wrapper of up to `limit_bytes` is compressed again with its codec. Ends
    /// early, as a response may, if the batches become much larger than the response.
    pub fn converted(self, limit_bytes: usize) -> impl Iterator<Item = Result<BatchView, BatchError>> {
        let mut room = self.remaining().saturating_mul(GROWTH_MAX);
        self.map_while(move |fetched| {
            let batch = (room > 0).then(|| fetched?.convert(limit_bytes, true))?;
            room = batch.as_ref().map_or(0, |batch| room.saturating_sub(batch.bytes().len()));
            Some(batch)
        })
    }

    fn split(&mut self) -> Result<Format, BatchError> {
        if !matches!(self.bytes.get(MAGIC_AT), Some(0 | 1)) {
            let length = BatchHeader::parse(&self.bytes)?.batch_bytes;
            return BatchView::new(take(&mut self.bytes, length)?).map(Format::Current);
        }
        let mut rest = self.bytes.clone();
        let frame = frame(&mut rest)?;
        // Checked at once, because a batch of format 2 with a damaged magic byte would seem to have other offsets.
        let (stored, computed) = ((&frame[LENGTH_OVERHEAD..]).get_u32(), crc_fast::crc32_iso_hdlc(&frame[MAGIC_AT..]));
        if stored != computed {
            return Err(BatchError::ChecksumMismatch { stored, computed });
        }
        let message = Message::parse(frame)?;
        self.bytes = rest;
        Ok(Format::Legacy(message))
    }
}

impl Iterator for FetchedBatches {
    type Item = Result<FetchedBatch, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed || self.bytes.len() <= MAGIC_AT {
            return None;
        }
        match self.split() {
            Err(BatchError::Truncated { .. }) => None,
            result => {
                self.failed = result.is_err();
                Some(result.map(FetchedBatch))
            }
        }
    }
}

impl FetchedBatch {
    /// The offset after the batch.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        match &self.0 {
            Format::Current(batch) => batch.header().next_offset(),
            Format::Legacy(message) => message.offset.saturating_add(1),
        }
    }

    /// The batch in format 2, for reading: a wrapper is decompressed, into at most `limit_bytes`.
    pub fn into_view(self, limit_bytes: usize) -> Result<BatchView, BatchError> {
        self.convert(limit_bytes, false)
    }

    fn convert(self, limit_bytes: usize, compresses: bool) -> Result<BatchView, BatchError> {
        let outer = match self.0 {
            Format::Current(batch) => return Ok(batch),
            Format::Legacy(message) => message,
        };
        let compression = outer.attributes.compression()?;
        let mut builder = BatchBuilder::new(if compresses { compression } else { Compression::None });
        let base_offset = if compression == Compression::None {
            builder.append(outer.timestamp, outer.key.as_deref(), outer.value.as_deref(), &[])?;
            outer.offset
        } else {
            outer.unwrap_into(&mut builder, compression, limit_bytes)?
        };
        let batch = BatchView::new(builder.build(NO_PRODUCER)?)?;
        BatchView::new(batch.patched(base_offset, -1, outer.log_append_time()).to_bytes())
    }
}

impl Message {
    fn parse(mut frame: Bytes) -> Result<Self, BatchError> {
        let mut fields = || {
            let (offset, _length_and_checksum) = (frame.try_get_i64().ok()?, frame.try_get_u64().ok()?);
            let magic = frame.try_get_u8().ok().filter(|magic| *magic <= 1)?;
            let attributes = Attributes(frame.try_get_u8().ok()?.into());
            let timestamp = if magic == 0 { -1 } else { frame.try_get_i64().ok()? };
            let mut nullable = || match usize::try_from(frame.try_get_i32().ok()?) {
                Ok(length) => take(&mut frame, length).ok().map(Some),
                Err(_) => Some(None),
            };
            let (key, value) = (nullable()?, nullable()?);
            frame.is_empty().then_some(Self { offset, magic, attributes, timestamp, key, value })
        };
        fields().ok_or(BatchError::InvalidMessage("its fields do not fit its length"))
    }

    fn log_append_time(&self) -> Option<i64> {
        (self.magic > 0 && self.attributes.timestamp_type() == TimestampType::LogAppendTime).then_some(self.timestamp)
    }

    /// Appends the messages of this wrapper, whose checksum covers them. Returns the offset of the first.
    fn unwrap_into(
        &self,
        builder: &mut BatchBuilder,
        compression: Compression,
        limit_bytes: usize,
    ) -> Result<i64, BatchError> {
        let body = self.value.clone().unwrap_or_default();
        #[cfg(feature = "compression")]
        let body = match (self.magic, compression) {
            (0, Compression::Lz4) => super::lz4::with_header_checksum(&body).into(),
            _ => body,
        };
        let mut rest = compression.decompress(body, limit_bytes)?;
        let disorder = || BatchError::InvalidMessage("the offsets in a compressed message do not ascend to its own");
        let (mut first, mut last_delta) = (None, -1);
        while !rest.is_empty() {
            let inner = Self::parse(frame(&mut rest)?)?;
            if inner.attributes.compression()? != Compression::None {
                return Err(BatchError::InvalidMessage("it is compressed twice"));
            }
            let delta = inner.offset.checked_sub(*first.get_or_insert(inner.offset));
            let delta = delta.and_then(|delta| i32::try_from(delta).ok());
            last_delta = delta.filter(|delta| *delta > last_delta).ok_or_else(disorder)?;
            builder.skip_to(last_delta);
            let timestamp = self.log_append_time().unwrap_or(inner.timestamp);
            builder.append(timestamp, inner.key.as_deref(), inner.value.as_deref(), &[])?;
        }
        let first = first.ok_or(BatchError::InvalidMessage("a compressed message is empty"))?;
        // Inner offsets are absolute in format 0, and relative in format 1.
        let base_offset = self.offset.checked_sub(last_delta.into());
        base_offset.filter(|base| *base >= 0 && (self.magic > 0 || *base == first)).ok_or_else(disorder)
    }
}

/// Splits off one message with its offset and length. It reaches at least to the magic byte.
fn frame(bytes: &mut Bytes) -> Result<Bytes, BatchError> {
    let length = (&take(&mut bytes.clone(), LENGTH_OVERHEAD)?[8..]).get_i32();
    let whole = usize::try_from(length).ok().map(|length| LENGTH_OVERHEAD + length);
    take(bytes, whole.filter(|whole| *whole > MAGIC_AT).ok_or(BatchError::InvalidLength { length })?)
}

fn take(bytes: &mut Bytes, needed: usize) -> Result<Bytes, BatchError> {
    let available = bytes.len();
    if needed <= available { Ok(bytes.split_to(needed)) } else { Err(BatchError::Truncated { needed, available }) }
}

#[cfg(test)]
#[cfg(feature = "compression")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 1 << 20;
    const APPEND_TIME: u8 = 8;

    /// It has no key, and in format 1 its timestamp is its offset.
    fn message(magic: u8, attributes: u8, offset: i64, value: &[u8]) -> Vec<u8> {
        let (offset, length) = (offset.to_be_bytes(), (value.len() as u32).to_be_bytes());
        let body = [&[magic, attributes][..], &offset[..8 * usize::from(magic)], &[0xff; 4], &length, value].concat();
        let checksum = crc_fast::crc32_iso_hdlc(&body).to_be_bytes();
        [&offset[..], &(body.len() as u32 + 4).to_be_bytes(), &checksum, &body].concat()
    }

    fn wrap(magic: u8, attributes: u8, offset: i64, inner: &[u8]) -> Vec<u8> {
        let (compression, mut value) = (Attributes(attributes.into()).compression().unwrap(), Vec::new());
        compression.compress(inner, &mut value).unwrap();
        if (magic, compression) == (0, Compression::Lz4) {
            value[6] = 0x1a;
        }
        message(magic, attributes, offset, &value)
    }

    fn wrapper(magic: u8, attributes: u8, offset: i64, inner: &[i64]) -> Vec<u8> {
        wrap(magic, attributes, offset, &inner.iter().flat_map(|it| message(magic, 0, *it, b"v")).collect::<Vec<_>>())
    }

    /// Offsets and timestamps. Every batch must pass the checks of an import.
    fn read(bytes: &[u8]) -> Result<Vec<(i64, i64)>, BatchError> {
        let mut found = Vec::new();
        for batch in FetchedBatches::new(Bytes::copy_from_slice(bytes)).converted(LIMIT) {
            let batch = batch?;
            batch.validate_crc().and_then(|()| batch.validate_sparse_records(&mut { LIMIT })).unwrap();
            found.extend(batch.records(LIMIT).unwrap().map(Result::unwrap).map(|it| (it.offset, it.timestamp)));
        }
        Ok(found)
    }

    #[test]
    fn wrappers_keep_offsets_gaps_and_timestamps() {
        for codec in 1..=3 {
            assert_eq!(read(&wrapper(0, codec, 17, &[12, 13, 17])), Ok(vec![(12, -1), (13, -1), (17, -1)]));
            assert_eq!(read(&wrapper(1, codec, 17, &[2, 3, 7])), Ok(vec![(12, 2), (13, 3), (17, 7)]));
            assert_eq!(read(&wrapper(1, codec | APPEND_TIME, 17, &[0, 1])), Ok(vec![(16, 17), (17, 17)]));
        }
    }

    #[test]
    fn a_response_of_mixed_formats_may_end_anywhere() {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(9, None, None, &[]).unwrap();
        let parts = [builder.build(NO_PRODUCER).unwrap().to_vec(), message(0, 0, 1, b""), message(1, 0, 5, b"v")];
        let bytes = parts.concat();
        for end in 0..=bytes.len() {
            let whole = (1..=3).filter(|count| parts[..*count].concat().len() <= end).count();
            assert_eq!(read(&bytes[..end]).unwrap(), [(0, 9), (1, -1), (5, 5)][..whole]);
        }
    }

    #[test]
    fn malformed_and_oversized_messages_are_refused() {
        let mut flipped = message(1, 0, 0, b"v");
        *flipped.last_mut().unwrap() ^= 1;
        assert!(matches!(read(&flipped), Err(BatchError::ChecksumMismatch { .. })));
        assert!(matches!(read(&wrap(1, 2, 0, &vec![0; LIMIT + 1])), Err(BatchError::OverLimit { .. })));
        for inner in [&[][..], &[1, 1], &[0, 10], &[i64::MIN, i64::MAX], &[0, i32::MAX.into()]] {
            assert!(read(&wrapper(1, 2, 9, inner)).is_err(), "{inner:?}");
        }
        assert!(read(&wrapper(0, 2, 9, &[7, 8])).is_err());
        assert!(read(&wrap(1, 2, 9, &wrapper(1, 2, 0, &[0]))).is_err());
    }

    proptest! {
        #[test]
        fn hostile_wrappers_never_panic(magic in 0..2u8, offset: i64, at in 0..54usize, byte: u8) {
            let mut inner = [message(magic, 0, 0, b"v"), message(magic, 0, 1, b"v")].concat();
            inner[at] = byte;
            read(&wrap(magic, 2, offset, &inner)).ok();
        }
    }
}
