//! The error type of the crate.

use std::{any::Any, fmt};

/// The result of running an application, or of using one of its stores.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error of a codec, a storage or a function of the application.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why an application did not start or has stopped. Failed brokers and rebalances are no errors: workers retry.
///
/// `Debug` prints the message, because that is what `main` and `unwrap` show.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The topology or a setting is wrong.
    #[error("{0}")]
    Config(String),
    /// The topics or the consumer group in the cluster do not fit the topology.
    #[error("{0}")]
    Topics(String),
    /// The cluster lacks the transactions of KIP-890.
    #[error("the broker is too old: the transactions of Kauri Streams need Kauri, or Apache Kafka 4.0 or newer")]
    BrokerTooOld,
    /// An input record is malformed, or its processing has failed. Nothing of it has taken effect, and the next start
    /// reads it again.
    #[error(
        "cannot process offset {offset} in partition {partition} of topic {topic}: {reason}; to go on without it, add `t.skip(\"{topic}/{partition}/{offset}\")` to the topology"
    )]
    Record {
        /// An input topic or a repartition topic.
        topic: String,
        /// The partition's index, counted from 0.
        partition: i32,
        /// The record's offset in that partition.
        offset: i64,
        /// The message of the error or panic.
        reason: String,
    },
    /// The result of a closing window, of an unmatched record or of a timer has failed. Nothing of it has taken effect.
    #[error(
        "cannot process {what} in partition {partition} of store {store}: {reason}; to go on without it, add `t.skip(\"{id}\")` to the topology"
    )]
    Timer {
        /// The store that holds the window, the record or the timer.
        store: String,
        /// The partition's index, counted from 0.
        partition: i32,
        /// Names the key, and the window or the time.
        what: String,
        /// The argument for [`Topology::skip`](crate::Topology::skip).
        id: String,
        /// The message of the error or panic.
        reason: String,
    },
    /// A codec or a function of `process` returns this to wait, as for a schema registry. Its task undoes the step and
    /// tries it again every 100 ms, and [`Metrics::retrying`](crate::Metrics::retrying) has the text meanwhile.
    #[error("{0}")]
    Retry(String),
    /// The topology or its types do not fit the state that an earlier version has left, or a newer version has taken over.
    /// Or the state has the format of a later release of this library.
    #[error("{0}")]
    Upgrade(String),
    /// A function or a codec has failed outside of a step, as in a view.
    #[error("{0}")]
    Function(String),
    /// The local state cannot be read or written.
    #[error("{0}")]
    Storage(String),
    /// The key belongs to a partition that another instance has, or that this one is still restoring.
    #[error("the key is in partition {partition}, which this instance does not serve now; ask another, or try again")]
    NotHere {
        /// The index of the store's partition that was needed.
        partition: i32,
    },
    /// The cluster failed the start, or refused something that workers do not retry, such as access to a topic.
    #[error(transparent)]
    Client(#[from] kauri_client::Error),
}

impl Error {
    /// Keeps an error of this crate that the application has passed on with `?`.
    pub(crate) fn of_function(error: BoxError) -> Self {
        error.downcast().map_or_else(|other| Self::Function(other.to_string()), |own| *own)
    }

    /// Keeps a request to retry, and puts `context` before any other error.
    pub(crate) fn of_codec(error: BoxError, context: impl fmt::Display) -> Self {
        match error.downcast_ref() {
            Some(own @ (Self::Retry(_) | Self::Config(_))) => own.clone(),
            _ => Self::Function(format!("{context}: {error}")),
        }
    }

    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        Self::Function(format!("a function has panicked: {}", panic_text(panic)))
    }

    pub(crate) fn of_storage(error: BoxError) -> Self {
        Self::Storage(format!("the local state cannot be used: {error}; check the disk and its free space"))
    }

    pub(crate) fn is_retriable(&self) -> bool {
        matches!(self, Self::Client(error) if error.is_retriable())
    }
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied()).unwrap_or("no message")
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
