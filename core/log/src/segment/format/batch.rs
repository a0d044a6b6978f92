//! Applied batches, and the header fields that storage needs.
//!
//! Batches are validated before they are proposed, so a bad header means a bug if in memory, or damage if on disk.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::{LeaderEpoch, Offset},
    limits::{BATCH_BYTES_MAX, BATCH_SHARED_BYTES_MIN},
};
use kauri_protocol::{
    crc,
    records::{self, Attributes, BatchError, HEADER_BYTES, NO_PRODUCER, Producer},
};

/// The base timestamp that tells a filler from an empty batch of Kafka's log cleaner, which has -1.
const FILLER_MARK: i64 = i64::MIN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) base_offset: Offset,
    /// The batch's last offset plus one.
    pub(crate) next_offset: Offset,
    pub(crate) leader_epoch: LeaderEpoch,
    /// Milliseconds since 1970.
    pub(crate) max_timestamp: i64,
    pub(crate) is_control: bool,
    /// See [`AppliedBatch::filler`].
    pub(crate) is_filler: bool,
    pub(crate) has_records: bool,
    /// Length of the whole batch, header included.
    pub(crate) bytes: usize,
}

/// The bytes are not a valid batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoBatch;

impl BatchHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Result<Option<Self>, NoBatch> {
        let header = match records::BatchHeader::parse(bytes) {
            Ok(header) => header,
            Err(BatchError::Truncated { .. }) if bytes.len() < HEADER_BYTES => return Ok(None),
            Err(_) => return Err(NoBatch),
        };
        Self::of(&header).map(Some)
    }

    pub(crate) fn of(header: &records::BatchHeader) -> Result<Self, NoBatch> {
        if header.base_offset < 0 || header.last_offset() == i64::MAX {
            return Err(NoBatch);
        }
        let next_offset = match AppliedBatch::is_filler(header) {
            true => header.base_offset.checked_sub(header.producer.id).filter(|next| *next >= header.next_offset()),
            false => Some(header.next_offset()),
        };
        Ok(Self {
            base_offset: Offset(header.base_offset),
            next_offset: Offset(next_offset.ok_or(NoBatch)?),
            leader_epoch: LeaderEpoch(header.partition_leader_epoch),
            max_timestamp: header.max_timestamp,
            is_control: header.attributes.is_control(),
            is_filler: AppliedBatch::is_filler(header),
            has_records: header.record_count > 0,
            bytes: header.batch_bytes,
        })
    }
}

/// Yields the byte position and header of each complete batch.
pub(crate) fn batches(bytes: &[u8]) -> impl Iterator<Item = Result<(usize, BatchHeader), (usize, NoBatch)>> {
    let mut at = 0;
    std::iter::from_fn(move || match BatchHeader::read(&bytes[at..]) {
        Ok(Some(header)) if header.bytes <= bytes.len() - at => {
            let file_pos = at;
            at += header.bytes;
            Some(Ok((file_pos, header)))
        }
        Ok(_) => None,
        Err(no_batch) => {
            let file_pos = at;
            at = bytes.len();
            Some(Err((file_pos, no_batch)))
        }
    })
}

/// One applied batch. The fields must match its header.
#[derive(Clone, Debug)]
pub struct AppliedBatch {
    /// The header's [`HEADER_BYTES`], base offset and leader epoch already set.
    pub header: Bytes,
    /// Everything after the header.
    pub body: Bytes,
    pub base_offset: Offset,
    /// Offsets the batch takes: last offset delta + 1, or more in a filler.
    pub records: i64,
    /// Milliseconds since 1970.
    pub max_timestamp: i64,
    pub leader_epoch: LeaderEpoch,
    /// The size of the allocations that `header` and `body` keep alive. Charged if the batch is shared, not copied.
    pub allocation_bytes: usize,
    /// Unless the batch is large or tiny, it has an allocation of its own; see
    /// [`BATCH_DETACHED_BYTES_MIN`](kauri_base::limits::BATCH_DETACHED_BYTES_MIN).
    pub is_detached: bool,
}

impl AppliedBatch {
    /// A batch without records that takes these offsets. It keeps a log dense where imported batches leave a gap. Only
    /// state transfer reads fillers; all other reads skip them. The producer id is minus the number of offsets, which
    /// may not fit the last offset delta. Such a filler is alone in its segment.
    pub fn filler(offsets: Range<Offset>, leader_epoch: LeaderEpoch, max_timestamp: i64) -> Self {
        let count = offsets.end.0 - offsets.start.0;
        assert!(count > 0, "a filler batch covers at least one offset");
        let mut header = records::BatchHeader {
            base_offset: offsets.start.0,
            batch_bytes: HEADER_BYTES,
            partition_leader_epoch: leader_epoch.0,
            checksum: 0,
            attributes: Attributes::default(),
            last_offset_delta: i32::try_from(count).unwrap_or(i32::MAX) - 1,
            base_timestamp: FILLER_MARK,
            max_timestamp,
            producer: Producer { id: -count, ..NO_PRODUCER },
            record_count: 0,
        };
        header.checksum = crc::of(&header.encode()[records::CHECKSUM_START..]);
        Self {
            header: Bytes::copy_from_slice(&header.encode()),
            body: Bytes::new(),
            base_offset: offsets.start,
            records: count,
            max_timestamp,
            leader_epoch,
            allocation_bytes: HEADER_BYTES,
            is_detached: false,
        }
    }

    /// A batch of one offset without a record, as Kafka's log cleaner leaves at the end of a log. Consumers pass it.
    pub fn empty_header(offset: Offset, leader_epoch: LeaderEpoch) -> Bytes {
        let mut header = records::BatchHeader {
            base_offset: offset.0,
            batch_bytes: HEADER_BYTES,
            partition_leader_epoch: leader_epoch.0,
            checksum: 0,
            attributes: Attributes::default(),
            last_offset_delta: 0,
            base_timestamp: -1,
            max_timestamp: -1,
            producer: NO_PRODUCER,
            record_count: 0,
        };
        header.checksum = crc::of(&header.encode()[records::CHECKSUM_START..]);
        Bytes::copy_from_slice(&header.encode())
    }

    pub fn is_filler(header: &records::BatchHeader) -> bool {
        header.record_count == 0 && header.base_timestamp == FILLER_MARK
    }
}

pub(crate) fn check_header(batch: &AppliedBatch) {
    let header = BatchHeader::read(&batch.header).ok().flatten().expect("an applied batch has a header");
    assert_eq!(batch.header.len(), HEADER_BYTES, "the header is a slice of its own");
    let expected = BatchHeader {
        is_control: header.is_control,
        is_filler: header.is_filler,
        has_records: header.has_records,
        base_offset: batch.base_offset,
        next_offset: batch.base_offset.plus(batch.records),
        leader_epoch: batch.leader_epoch,
        max_timestamp: batch.max_timestamp,
        bytes: batch.header.len() + batch.body.len(),
    };
    assert_eq!(header, expected, "an applied batch's fields match its encoded header");
    assert!(header.bytes <= BATCH_BYTES_MAX, "larger batches are refused before they are proposed");
}

/// Builds an [`AppliedBatch`] from a slice of a larger buffer. So that the buffer can be freed, a large batch is copied
/// here; a small one is copied when appended to the log.
pub(crate) fn applied_batch(header: BatchHeader, bytes: &Bytes) -> AppliedBatch {
    let own = if bytes.len() < BATCH_SHARED_BYTES_MIN { bytes.clone() } else { Bytes::copy_from_slice(bytes) };
    AppliedBatch {
        header: own.slice(..HEADER_BYTES),
        body: own.slice(HEADER_BYTES..),
        base_offset: header.base_offset,
        records: header.next_offset.0 - header.base_offset.0,
        max_timestamp: header.max_timestamp,
        leader_epoch: header.leader_epoch,
        allocation_bytes: own.len(),
        is_detached: false,
    }
}
