//! The [`Error`] of all handles, and the details that its variants hold. Most programs need only [`Error::kind`].
//!
//! Invariant: an error keeps the state machine's typed error, and its message ends with advice where there is any.

use std::fmt;

pub use kauri_protocol::{api::ApiKey, records::BatchError};
use kauri_protocol::{error::ErrorCode, wire::Str};

pub use crate::{
    connection::RequestError,
    consumer::{ConsumeError, PartitionError},
    group::{CommitError, GroupError},
    offsets::OffsetError,
    producer::{FailureReason, Outcome, ProduceFailure, SendError, TransactionError},
    security::AccessError,
    share::AcknowledgeError,
};

/// The result of everything that a [`Client`](crate::Client) does.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What failed, why, and what to do next.
///
/// Programs decide by [`Error::kind`], [`Error::is_retriable`] and [`Error::may_have_succeeded`]; the variants hold the
/// details. `Debug` prints the message as well, because that is what `main` and `unwrap` show.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A setting or an argument cannot be used.
    Config(String),
    /// No bootstrap address responds.
    Connect {
        /// The addresses that were tried, as `host:port,...`.
        bootstrap: String,
        /// The most recent failure, as text for people.
        last: String,
    },
    /// A bootstrap address responds, but no broker does at the address that it advertises.
    Advertised {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// A login or a certificate is refused or cannot be used.
    Access(AccessError),
    /// The topic does not exist.
    NoTopic(Str),
    /// The topic exists, but lacks a partition that a subscription names.
    NoPartition {
        /// The name of the partition's topic.
        topic: Str,
        /// The index that was requested.
        partition: i32,
        /// How many partitions the topic has.
        partitions: usize,
    },
    /// The subscription does not read this partition at present.
    NotAssigned {
        /// The name of the partition's topic.
        topic: Str,
        /// The partition's index, counted from 0.
        partition: i32,
    },
    /// A key, value or header cannot be serialized.
    Encode(String),
    /// A record's value cannot be decoded as the requested type.
    Decode {
        /// The topic that the record was read from.
        topic: Str,
        /// The partition's index, counted from 0.
        partition: i32,
        /// The record's offset in that partition.
        offset: i64,
        /// The decoder's error message.
        reason: String,
    },
    /// A record did not enter the send buffer.
    Send(SendError),
    /// A record entered the send buffer and was not acknowledged.
    Produce(ProduceFailure),
    /// A record's condition does not hold. The record is not stored, and its transaction, if any, has aborted.
    Conflict(ProduceFailure),
    /// `failed` records or acknowledgements have failed since the last flush.
    Flush {
        /// At least 1.
        failed: u64,
        /// The most recent of these failures.
        last: Box<Self>,
    },
    /// One partition of a subscription has stopped. The others go on.
    Partition(PartitionError),
    /// A fatal error has ended the group membership of a subscription or queue.
    Group(GroupError),
    /// A consumer group did not confirm a commit, so its records may come again.
    Commit(CommitError),
    /// The acknowledgement of a job was not confirmed, so the job may come again.
    Acknowledge(AcknowledgeError),
    /// The lookup of a partition's start, end or offset for a time failed.
    Offset(OffsetError),
    /// A transaction did not begin or commit. See [`TransactionError::is_fatal`].
    Transaction(TransactionError),
    /// An operation of [`Admin`](crate::Admin) failed, or the lookup of topics when a subscription starts.
    Admin(AdminError),
    /// A subscription, a queue or a transactional producer did not start in time.
    Start {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The client was closed, or its runtime has shut down.
    Closed,
}

/// The category of an [`Error`], by how a program should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Change the setting or the call.
    Config,
    /// The cluster was not reached, or did not respond in time. Try again later.
    Unavailable,
    /// A login or certificate was refused, or an ACL denies access. Change the credentials or the ACLs.
    AccessDenied,
    /// The topic, partition or group does not exist. Create it.
    NotFound,
    /// The topic exists already.
    AlreadyExists,
    /// This record cannot be written or read. Others can.
    InvalidRecord,
    /// A record's condition does not hold. Consume the newer records, and decide again what to write.
    Conflict,
    /// The send buffer is full. Try again, or wait for room.
    BufferFull,
    /// The log does not have the offset. Seek to another one.
    OutOfRange,
    /// The partition is not, or no longer, assigned to this subscription, or the job is no longer locked. Keep reading.
    NotAssigned,
    /// The transaction aborted. Begin another one.
    Aborted,
    /// Another process has the same transactional id or instance id. Stop this one.
    Fenced,
    /// The broker, or this build of the client, lacks a feature.
    Unsupported,
    /// The broker refused for another reason: see [`Error::code`].
    Refused,
    /// The client was closed.
    Closed,
}

/// The details of [`Error::Admin`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The broker returned an error code. Its message, if any, replaces the generic description of the code.
    #[error("{}", match .message { Some(message) => format!("{} ({}): {message}", error.name(), error.code()), None => error.to_string() })]
    Refused {
        /// The error code of Kafka's protocol.
        error: ErrorCode,
        /// The explanation for people, if there is one.
        message: Option<Str>,
    },
    /// No attempt succeeded before the timeout. A change may have taken effect.
    #[error("not done in time: {last}")]
    TimedOut {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
    /// The client was closed before the operation ended. A change may have taken effect.
    #[error("the client is closed")]
    Closed,
}

impl Error {
    /// How a program should react. Match on this rather than on the variants, several of which share each kind.
    pub fn kind(&self) -> ErrorKind {
        use ErrorKind as Kind;
        // In a Produce response, OFFSET_OUT_OF_RANGE means that a condition was false.
        if let Some(code) = self.code().filter(|code| *code != ErrorCode::OffsetOutOfRange || !self.is_about_record()) {
            let is_abort = matches!(self, Self::Transaction(error) if !error.is_fatal());
            return match kind_of_code(code) {
                Kind::Unavailable if is_abort => Kind::Aborted,
                Kind::Refused | Kind::NotFound if is_abort && ends_with_its_transaction(code) => Kind::Aborted,
                kind => kind,
            };
        }
        match self {
            Self::Config(_) | Self::Send(SendError::InvalidPartition(_) | SendError::ConditionWithoutAcks) => {
                Kind::Config
            }
            Self::Connect { .. }
            | Self::Advertised { .. }
            | Self::Start { .. }
            | Self::Admin(AdminError::TimedOut { .. })
            | Self::Commit(CommitError::TimedOut { .. })
            | Self::Acknowledge(AcknowledgeError::Unconfirmed { .. })
            | Self::Offset(OffsetError::TimedOut { .. }) => Kind::Unavailable,
            Self::Access(error) => kind_of_access(error),
            Self::NoTopic(_) | Self::NoPartition { .. } => Kind::NotFound,
            Self::NotAssigned { .. }
            | Self::Commit(CommitError::Lost)
            | Self::Acknowledge(AcknowledgeError::LockLost) => Kind::NotAssigned,
            Self::Encode(_) | Self::Decode { .. } | Self::Send(SendError::RecordTooLarge { .. }) => Kind::InvalidRecord,
            Self::Send(SendError::Record(error)) => kind_of_batch(error),
            Self::Send(SendError::QueueFull) => Kind::BufferFull,
            Self::Send(SendError::NoTransaction)
            | Self::Transaction(TransactionError::Aborted | TransactionError::TimedOut) => Kind::Aborted,
            Self::Produce(failure) | Self::Conflict(failure) => kind_of_failure(failure),
            Self::Transaction(TransactionError::Record(failure)) => match kind_of_failure(failure) {
                Kind::Unavailable => Kind::Aborted,
                kind => kind,
            },
            Self::Flush { last, .. } => last.kind(),
            Self::Partition(PartitionError { error, .. }) => match error {
                ConsumeError::Missing => Kind::NotFound,
                ConsumeError::OutOfRange { .. } => Kind::OutOfRange,
                ConsumeError::Unsendable(error) => kind_of_call(error),
                ConsumeError::Start(error) => Self::Offset(error.clone()).kind(),
                ConsumeError::Damaged { error, .. } => kind_of_batch(error),
                ConsumeError::Refused(_) | ConsumeError::Incomplete { .. } => Kind::Refused,
            },
            Self::Group(GroupError::Fenced) | Self::Transaction(TransactionError::Fenced) => Kind::Fenced,
            Self::Group(GroupError::Incompatible(_)) => Kind::Config,
            Self::Group(GroupError::Unsendable(error))
            | Self::Commit(CommitError::Unsendable(error))
            | Self::Acknowledge(AcknowledgeError::Unsendable(error))
            | Self::Offset(OffsetError::Unsendable(error))
            | Self::Transaction(TransactionError::Unsendable(error))
            | Self::Admin(AdminError::Unsendable(error)) => kind_of_call(error),
            Self::Group(GroupError::Refused(_) | GroupError::RefusedWithMessage { .. })
            | Self::Acknowledge(AcknowledgeError::Refused(_))
            | Self::Commit(CommitError::Refused { .. })
            | Self::Offset(OffsetError::Refused(_))
            | Self::Transaction(TransactionError::Refused(_) | TransactionError::Offsets(_))
            | Self::Admin(AdminError::Refused { .. }) => Kind::Refused,
            Self::Closed | Self::Transaction(TransactionError::Closed) | Self::Admin(AdminError::Closed) => {
                Kind::Closed
            }
        }
    }

    /// Whether the same call, or a new transaction, may succeed later without any change. Look at
    /// [`Error::may_have_succeeded`] first if a duplicate matters.
    pub fn is_retriable(&self) -> bool {
        matches!(self.kind(), ErrorKind::Unavailable | ErrorKind::BufferFull | ErrorKind::Aborted)
    }

    /// Whether the record, commit or change may have taken effect in spite of this error.
    pub fn may_have_succeeded(&self) -> bool {
        match self {
            Self::Produce(failure) => failure.outcome == Outcome::Unknown,
            Self::Transaction(error) => error.is_fatal(),
            // These errors may cover several records or partitions, some of which may have succeeded.
            Self::Flush { .. } | Self::Commit(_) => true,
            Self::Admin(AdminError::TimedOut { .. } | AdminError::Closed)
            | Self::Acknowledge(AcknowledgeError::Unconfirmed { .. }) => true,
            _ => false,
        }
    }

    /// The error code of Kafka's protocol, if a broker refused.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Produce(ProduceFailure { reason: FailureReason::Refused { error, .. }, .. })
            | Self::Conflict(ProduceFailure { reason: FailureReason::Refused { error, .. }, .. })
            | Self::Partition(PartitionError {
                error: ConsumeError::Refused(error) | ConsumeError::Start(OffsetError::Refused(error)),
                ..
            })
            | Self::Group(GroupError::Refused(error) | GroupError::RefusedWithMessage { error, .. })
            | Self::Acknowledge(AcknowledgeError::Refused(error))
            | Self::Commit(CommitError::Refused { error, .. })
            | Self::Offset(OffsetError::Refused(error))
            | Self::Transaction(
                TransactionError::Refused(error)
                | TransactionError::Offsets(error)
                | TransactionError::Record(ProduceFailure { reason: FailureReason::Refused { error, .. }, .. }),
            )
            | Self::Admin(AdminError::Refused { error, .. }) => Some(*error),
            Self::Flush { last, .. } => last.code(),
            _ => None,
        }
    }

    fn is_about_record(&self) -> bool {
        matches!(
            self,
            Self::Produce(_) | Self::Conflict(_) | Self::Flush { .. } | Self::Transaction(TransactionError::Record(_))
        )
    }

    /// The advice to append, unless the message already has some.
    fn advice(&self) -> Option<&'static str> {
        Some(match (self, self.kind()) {
            (Self::Flush { .. }, _) => return None,
            (_, ErrorKind::Conflict) => "read on, and decide again",
            (Self::Produce(_), _) if self.code() == Some(ErrorCode::OffsetOutOfRange) => {
                "read on, and look for the record"
            }
            (Self::Connect { .. }, _) => "check the address and that a broker runs there",
            (Self::Advertised { .. }, _) => "configure the brokers to advertise addresses that this client can reach",
            (Self::Send(SendError::RecordTooLarge { .. }), _) => {
                "raise Builder::record_bytes_max and the topic's max.message.bytes"
            }
            (Self::Commit(CommitError::Lost), _) => {
                "go on reading; the new owners get the records since the last commit"
            }
            (Self::Acknowledge(AcknowledgeError::LockLost), _) => {
                "the job may come again; use Job::renew if it takes longer than share.record.lock.duration.ms"
            }
            (Self::Acknowledge(_), ErrorKind::Unavailable) => "go on; the job may come again",
            (_, ErrorKind::Unavailable) => "check that the cluster is healthy and reachable, then try again",
            (_, ErrorKind::AccessDenied) if self.code().is_some() => {
                "grant this client access, for example with `kauri acl`"
            }
            (_, ErrorKind::BufferFull) => "try again later, or use enqueue, which waits for room",
            (Self::Partition(_), ErrorKind::OutOfRange) => {
                "retention may have deleted it; seek to another offset, or subscribe with a reset policy"
            }
            (Self::Partition(_), ErrorKind::InvalidRecord) => "seek behind the batch to go on with this partition",
            (Self::Group(GroupError::Fenced), _) => "give each process its own instance id",
            (_, ErrorKind::Aborted) => "begin another transaction",
            _ => return None,
        })
    }
}

fn kind_of_code(code: ErrorCode) -> ErrorKind {
    match code {
        ErrorCode::TopicAuthorizationFailed
        | ErrorCode::GroupAuthorizationFailed
        | ErrorCode::ClusterAuthorizationFailed
        | ErrorCode::TransactionalIdAuthorizationFailed => ErrorKind::AccessDenied,
        ErrorCode::UnknownTopicOrPartition | ErrorCode::GroupIdNotFound => ErrorKind::NotFound,
        ErrorCode::TopicAlreadyExists => ErrorKind::AlreadyExists,
        ErrorCode::MessageTooLarge | ErrorCode::InvalidRecord | ErrorCode::InvalidTimestamp => ErrorKind::InvalidRecord,
        ErrorCode::OffsetOutOfRange => ErrorKind::OutOfRange,
        ErrorCode::FencedInstanceId => ErrorKind::Fenced,
        ErrorCode::UnsupportedAssignor | ErrorCode::InvalidRegularExpression => ErrorKind::Config,
        ErrorCode::UnsupportedVersion | ErrorCode::UnsupportedCompressionType => ErrorKind::Unsupported,
        code if code.is_retriable() => ErrorKind::Unavailable,
        _ => ErrorKind::Refused,
    }
}

/// Whether a new transaction, with a new epoch and the group's new generation, may avoid this error.
fn ends_with_its_transaction(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::ProducerFenced
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::InvalidProducerIdMapping
            | ErrorCode::UnknownProducerId
            | ErrorCode::OutOfOrderSequenceNumber
            | ErrorCode::InvalidTxnState
            | ErrorCode::TransactionAbortable
            | ErrorCode::IllegalGeneration
            | ErrorCode::UnknownMemberId
            | ErrorCode::StaleMemberEpoch
            | ErrorCode::GroupIdNotFound
            | ErrorCode::RebalanceInProgress
            | ErrorCode::UnknownServerError
    )
}

fn kind_of_failure(failure: &ProduceFailure) -> ErrorKind {
    match &failure.reason {
        _ if failure.is_conflict() => ErrorKind::Conflict,
        // Without idempotence, a retry may have met its own first copy, whose response was lost.
        FailureReason::Refused { error: ErrorCode::OffsetOutOfRange, .. } => ErrorKind::Unavailable,
        FailureReason::Refused { error, .. } => kind_of_code(*error),
        FailureReason::ConditionUnsupported => ErrorKind::Unsupported,
        FailureReason::NoTopic(_) | FailureReason::NoPartition { .. } => ErrorKind::NotFound,
        FailureReason::TimedOut { .. } | FailureReason::SequenceLost(_) => ErrorKind::Unavailable,
        FailureReason::Unsendable(error) => kind_of_call(error),
        FailureReason::Batch(error) => kind_of_batch(error),
        FailureReason::Closed => ErrorKind::Closed,
    }
}

fn kind_of_call(error: &RequestError) -> ErrorKind {
    match error {
        RequestError::ResponseTooLong { .. } => ErrorKind::Config,
        RequestError::Unsupported(_) | RequestError::Inexpressible(_) => ErrorKind::Unsupported,
        RequestError::Access(error) => kind_of_access(error),
    }
}

fn kind_of_access(error: &AccessError) -> ErrorKind {
    match error {
        AccessError::TlsConfig(_) | AccessError::NeedsTls(_) => ErrorKind::Config,
        _ => ErrorKind::AccessDenied,
    }
}

fn kind_of_batch(error: &BatchError) -> ErrorKind {
    if matches!(error, BatchError::CompressionNotBuilt { .. }) {
        ErrorKind::Unsupported
    } else {
        ErrorKind::InvalidRecord
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(message) => f.write_str(message),
            Self::Connect { bootstrap, last } => write!(f, "cannot connect to {bootstrap} ({last})"),
            Self::Advertised { last } => write!(f, "no broker responds at the address that it advertises ({last})"),
            Self::Access(error) => write!(f, "{error}"),
            Self::NoTopic(topic) => {
                write!(
                    f,
                    "topic {topic} does not exist; create it with Admin::create_topic or `kauri topic create {topic}`"
                )
            }
            Self::NoPartition { topic, partition, partitions } => {
                write!(f, "topic {topic} has no partition {partition}: it has {partitions}, counted from 0")
            }
            Self::NotAssigned { topic, partition } => write!(
                f,
                "partition {partition} of topic {topic} is not assigned to this subscription; in a group, wait until next_event reports it"
            ),
            Self::Encode(reason) => write!(f, "the record cannot be serialized: {reason}"),
            Self::Decode { topic, partition, offset, reason } => {
                write!(
                    f,
                    "the value at offset {offset} in partition {partition} of topic {topic} is malformed: {reason}"
                )
            }
            Self::Send(error) => write!(f, "{error}"),
            Self::Produce(error) | Self::Conflict(error) => write!(f, "{error}"),
            Self::Flush { failed, last } => {
                write!(f, "{failed} record(s) failed since the last flush; the last one: {last}")
            }
            Self::Partition(error) => write!(f, "{error}"),
            Self::Group(error) => write!(f, "{error}"),
            Self::Commit(error) => write!(f, "the commit failed: {error}"),
            Self::Acknowledge(error) => write!(f, "the acknowledgement failed: {error}"),
            Self::Offset(error) => write!(f, "{error}"),
            Self::Transaction(error) => write!(f, "{error}"),
            Self::Admin(error) => write!(f, "{error}"),
            Self::Start { last } => write!(f, "not started in time: {last}"),
            Self::Closed => f.write_str("the client is closed, or its runtime has shut down; connect again"),
        }?;
        self.advice().map_or(Ok(()), |advice| write!(f, "; {advice}"))
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind())
    }
}

impl std::error::Error for Error {}

impl From<ProduceFailure> for Error {
    fn from(failure: ProduceFailure) -> Self {
        if failure.is_conflict() { Self::Conflict(failure) } else { Self::Produce(failure) }
    }
}

impl From<TransactionError> for Error {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::Record(failure) if failure.is_conflict() => Self::Conflict(failure),
            error => Self::Transaction(error),
        }
    }
}

macro_rules! from {
    ($($variant:ident($error:ty),)*) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::$variant(error)
            }
        }
    )*};
}

from! {
    Acknowledge(AcknowledgeError),
    Access(AccessError),
    Send(SendError),
    Partition(PartitionError),
    Group(GroupError),
    Commit(CommitError),
    Offset(OffsetError),
    Admin(AdminError),
}
