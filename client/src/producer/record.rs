//! The records, results and errors of a producer.

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchError, condition::CONDITION_PREFIX},
    wire::Str,
};

use crate::connection::RequestError;

/// A header of a record: key and value.
pub type RecordHeader<'a> = (&'a [u8], Option<&'a [u8]>);

pub(super) fn has_condition(headers: &[RecordHeader<'_>]) -> bool {
    headers.iter().any(|(name, _)| name.starts_with(CONDITION_PREFIX))
}

/// A record to be written; its bytes are copied once, into the batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProducerRecord<'a> {
    /// If it is missing, [`ProducerConfig::create_topics`](crate::ProducerConfig::create_topics) applies.
    pub topic: &'a str,
    /// If `None`, the key's hash chooses the partition; records without a key use the sticky partitioner.
    pub partition: Option<i32>,
    /// `None` is null, which differs from an empty key.
    pub key: Option<&'a [u8]>,
    /// `None` is a tombstone, which deletes its key from a compacted topic.
    pub value: Option<&'a [u8]>,
    /// Names and values in the producer's order. A name may be repeated.
    pub headers: &'a [RecordHeader<'a>],
    /// Milliseconds since 1970; the time of `send` if not given.
    pub timestamp: Option<i64>,
}

/// Identifies an accepted record. Ids ascend in the order of `send`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SendId(pub u64);

/// Why a record was not accepted into the buffer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// Try again after reading a record's result, which frees buffer space.
    #[error("the producer's buffer is full")]
    QueueFull,
    /// The record does not fit into a request.
    #[error("a record of {bytes} bytes is over the limit of {bytes_max}")]
    RecordTooLarge {
        /// An upper bound of its encoded size, before compression.
        bytes: usize,
        /// See [`ProducerConfig::request_bytes`](crate::ProducerConfig::request_bytes).
        bytes_max: usize,
    },
    /// The record names a negative partition.
    #[error("{0} is not a valid partition")]
    InvalidPartition(i32),
    /// The producer gets no responses, so it could not report a conflict.
    #[error("a record with a condition cannot be sent with acks=0")]
    ConditionWithoutAcks,
    /// No transaction is open. If it has failed, the commit reports the reason.
    #[error("no transaction is open, or it has failed")]
    NoTransaction,
    /// Kafka's batch format cannot hold the record.
    #[error(transparent)]
    Record(#[from] BatchError),
}

/// The position of a written record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivered {
    /// The name of the topic that it was sent to.
    pub topic: Str,
    /// The index that the record named, or that the producer chose for it.
    pub partition: i32,
    /// `None` with `acks=0`, or if the broker reports a duplicate without its offset.
    pub offset: Option<i64>,
    /// Milliseconds since 1970, as in the log.
    pub timestamp: i64,
}

/// Whether a record that failed may be in the log nevertheless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// The record is not in the log and never will be.
    NotWritten,
    /// The record may be or become written: at most once with idempotence, possibly several times without.
    Unknown,
}

/// The failure of a record that had entered the send buffer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}{}", match .outcome { Outcome::NotWritten => "", Outcome::Unknown => " (the record may have been written)" })]
#[non_exhaustive]
pub struct ProduceFailure {
    /// Tells whether sending the record again risks a duplicate.
    pub outcome: Outcome,
    /// Why the producer stopped trying.
    pub reason: FailureReason,
}

impl ProduceFailure {
    /// Whether the record's condition does not hold, and no copy of the record is stored.
    pub fn is_conflict(&self) -> bool {
        self.outcome == Outcome::NotWritten
            && matches!(self.reason, FailureReason::Refused { error: ErrorCode::OffsetOutOfRange, .. })
    }
}

/// The cause of a [`ProduceFailure`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FailureReason {
    /// The broker returned an error code that is not retried.
    #[error("{}", match .message { Some(message) => format!("{} ({}): {message}", error.name(), error.code()), None => error.to_string() })]
    Refused {
        /// The error code of Kafka's protocol.
        error: ErrorCode,
        /// The explanation for people, if there is one.
        message: Option<Str>,
    },
    /// The topic was still missing after a short wait.
    #[error(
        "topic {0} does not exist, and writing to it does not create it: create it first, for example with `kauri topic create {0}`"
    )]
    NoTopic(Str),
    /// The record names a partition that was still missing after a short wait.
    #[error("topic {topic} has no partition {partition}: it has {partitions}, counted from 0")]
    NoPartition {
        /// The name of the partition's topic.
        topic: Str,
        /// The index that the record names.
        partition: i32,
        /// How many partitions the topic has.
        partitions: i32,
    },
    /// The [delivery timeout](crate::Builder::delivery_timeout) has passed.
    #[error("not written in time: {last}")]
    TimedOut {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The broker has lost this producer's state, so a retry could duplicate the record.
    #[error("the broker cannot tell any more whether the record was written: {0}")]
    SequenceLost(ErrorCode),
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
    /// The record's batch cannot be encoded or compressed.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// The record has a condition, and its broker is Apache Kafka or Kauri 0.1.
    #[error("the broker would ignore the record's condition: conditions need Kauri 0.2 or later")]
    ConditionUnsupported,
    /// The producer stopped before the record had a result.
    #[error("the producer was closed")]
    Closed,
}

/// A record that waits for its topic's partitions to be known.
#[derive(Debug)]
pub(super) struct Unpartitioned {
    pub(super) id: SendId,
    pub(super) partition: Option<i32>,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    pub(super) headers: Vec<(Bytes, Option<Bytes>)>,
    pub(super) timestamp: i64,
    pub(super) charge: usize,
}

impl Unpartitioned {
    pub(super) fn new(id: SendId, record: &ProducerRecord<'_>, timestamp: i64, charge: usize) -> Self {
        let own = Bytes::copy_from_slice;
        Self {
            id,
            partition: record.partition,
            key: record.key.map(own),
            value: record.value.map(own),
            headers: record.headers.iter().map(|(key, value)| (own(key), value.map(own))).collect(),
            timestamp,
            charge,
        }
    }
}
