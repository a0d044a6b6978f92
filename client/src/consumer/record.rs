//! The records, batches and errors that a consumer returns.

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchError, Headers, Record, RecordIter},
    wire::{Str, Uuid},
};

use crate::{connection::RequestError, io::Monotonic, offsets::OffsetError};

/// A record. Key, value and headers keep their whole fetch response in memory, so copy them for long-term use.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumedRecord {
    /// The name of the topic that it was read from.
    pub topic: Str,
    /// Tells the topic from a deleted one of the same name. Zero if the broker has no topic ids.
    pub topic_id: Uuid,
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// Ascends within the partition. Compaction and transactions leave gaps.
    pub offset: i64,
    /// -1 if the batch has no leader epoch.
    pub leader_epoch: i32,
    /// Milliseconds since 1970.
    pub timestamp: i64,
    /// `None` is null, which differs from an empty key.
    pub key: Option<Bytes>,
    /// `None` is a tombstone, which deletes its key from a compacted topic.
    pub value: Option<Bytes>,
    /// Names and values in the producer's order. A name may be repeated.
    pub headers: Headers,
}

/// What comes next in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Head<R = ConsumedRecord> {
    /// The next record is fetched and ready.
    Record(R),
    /// The last fetch found nothing more to read. For `read_committed` an open transaction counts as the end.
    End,
    /// The broker has records that are not fetched yet, or its state is not known.
    Pending,
}

impl<R> Head<R> {
    /// Converts the record, if there is one.
    pub fn map<T>(self, change: impl FnOnce(R) -> T) -> Head<T> {
        match self {
            Self::Record(record) => Head::Record(change(record)),
            Self::End => Head::End,
            Self::Pending => Head::Pending,
        }
    }
}

/// The records of one batch, decoded one by one.
#[derive(Clone, Debug)]
pub struct ConsumedBatch {
    /// The name of the partition's topic.
    pub topic: Str,
    /// See [`ConsumedRecord::topic_id`].
    pub topic_id: Uuid,
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// The epoch of the leader that appended the batch; -1 if it has none.
    pub leader_epoch: i32,
    /// The position after the batch.
    pub next_offset: i64,
    pub(super) records: RecordIter,
    /// Records before this offset are skipped.
    pub(super) from: i64,
}

impl ConsumedBatch {
    /// The consumer's position before this batch. Earlier records are skipped.
    pub fn position(&self) -> i64 {
        self.from
    }

    /// The next record, without topic, partition and leader epoch.
    pub fn next_plain(&mut self) -> Option<Result<Record, BatchError>> {
        let from = self.from;
        self.records.find(|record| !matches!(record, Ok(record) if record.offset < from))
    }
}

impl Iterator for ConsumedBatch {
    type Item = Result<ConsumedRecord, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = match self.next_plain()? {
            Ok(record) => record,
            Err(error) => return Some(Err(error)),
        };
        Some(Ok(ConsumedRecord {
            topic: self.topic.clone(),
            topic_id: self.topic_id,
            partition: self.partition,
            offset: record.offset,
            leader_epoch: self.leader_epoch,
            timestamp: record.timestamp,
            key: record.key,
            value: record.value,
            headers: record.headers,
        }))
    }
}

/// An error of one partition. Other partitions are not affected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}topic {topic}: {error}", if *.partition < 0 { String::new() } else { format!("partition {partition} of ") })]
#[non_exhaustive]
pub struct PartitionError {
    /// The name of the partition's topic.
    pub topic: Str,
    /// -1 if the error concerns the whole topic.
    pub partition: i32,
    /// The cause, which tells whether the partition [has stopped](ConsumeError::is_final).
    pub error: ConsumeError,
}

/// The cause of a [`PartitionError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// The topic or partition does not exist. This is reported once, and the consumer keeps retrying.
    #[error("it does not exist; waiting until somebody creates it, for example with `kauri topic`, or writes to it")]
    Missing,
    /// The position is outside of the log, and the policy is [`OffsetReset::Fail`](crate::OffsetReset::Fail).
    #[error("offset {offset} is not in the log")]
    OutOfRange {
        /// The position that was fetched.
        offset: i64,
    },
    /// The broker returned an error code that is not retried.
    #[error(transparent)]
    Refused(ErrorCode),
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
    /// The lookup of the offset for a [`Start`](crate::Start) or a reset failed.
    #[error("the start position could not be found: {0}")]
    Start(#[from] OffsetError),
    /// A batch cannot be verified, decompressed or decoded.
    #[error("the batch at or after offset {offset} is damaged: {error}")]
    Damaged {
        /// The batch is at or after this offset.
        offset: i64,
        /// What is wrong with the batch.
        error: BatchError,
    },
    /// A response holds only part of its first batch, so fetching cannot advance.
    #[error("the broker sent less than one batch at offset {offset}, which will not change")]
    Incomplete {
        /// The position that was fetched.
        offset: i64,
    },
}

/// A retriable failure that stalls a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failing {
    /// No request for the partition has succeeded since this time.
    pub since: Monotonic,
    /// The last failure, for error messages.
    pub last: String,
}

impl ConsumeError {
    /// Whether the partition is stopped until it is assigned again or its position is set.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Missing => false,
            Self::OutOfRange { .. }
            | Self::Refused(_)
            | Self::Unsendable(_)
            | Self::Start(_)
            | Self::Damaged { .. }
            | Self::Incomplete { .. } => true,
        }
    }
}
