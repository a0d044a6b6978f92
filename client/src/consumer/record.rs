//! The records, batches and errors that a consumer returns.

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchError, Headers, Record, RecordIter},
    wire::{Str, Uuid},
};

use crate::{connection::SendError, io::Monotonic, offsets::OffsetError};

/// A record. Key, value and headers keep their whole fetch response in memory, so copy them for long-term use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumedRecord {
    pub topic: Str,
    /// Tells the topic from a deleted one of the same name. Zero if the broker has no topic ids.
    pub topic_id: Uuid,
    pub partition: i32,
    pub offset: i64,
    /// -1 if the batch has no leader epoch.
    pub leader_epoch: i32,
    /// Milliseconds since 1970.
    pub timestamp: i64,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Headers,
}

/// What comes next in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Head<R = ConsumedRecord> {
    Record(R),
    /// The last fetch found nothing more to read. For `read_committed` an open transaction counts as the end.
    End,
    /// The broker has records that are not fetched yet, or its state is not known.
    Pending,
}

impl<R> Head<R> {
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
    pub topic: Str,
    /// See [`ConsumedRecord::topic_id`].
    pub topic_id: Uuid,
    pub partition: i32,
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
pub struct PartitionError {
    pub topic: Str,
    /// -1 if the error concerns the whole topic.
    pub partition: i32,
    pub error: ConsumeError,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsumeError {
    /// The topic or partition does not exist. This is reported once, and the consumer keeps retrying.
    #[error("it does not exist; waiting until somebody creates it, for example with `kauri topic`, or writes to it")]
    Missing,
    #[error("offset {offset} is not in the log")]
    OutOfRange { offset: i64 },
    #[error(transparent)]
    Refused(ErrorCode),
    #[error(transparent)]
    Unsendable(#[from] SendError),
    #[error("the start position could not be found: {0}")]
    Start(#[from] OffsetError),
    #[error("the batch at or after offset {offset} is damaged: {error}")]
    Damaged { offset: i64, error: BatchError },
    #[error("the broker sent less than one batch at offset {offset}, which will not change")]
    Incomplete { offset: i64 },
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
