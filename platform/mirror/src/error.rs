//! Why a copy fails as a whole, and why one partition stops.

use kauri_client::{ErrorKind, error::AdminError};
use kauri_protocol::wire::Str;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the source: {what}: {}", reason(.error))]
    Source { what: &'static str, error: kauri_client::Error },
    #[error("the destination: {what}: {}", reason(.error))]
    Destination { what: &'static str, error: kauri_client::Error },
    /// One sentence for each conflict.
    #[error("nothing was changed:\n  {}", .0.join("\n  "))]
    Conflicts(Vec<String>),
    /// One sentence for each thing that applications would find changed after a promotion.
    #[error("nothing was promoted; remove these differences, or give --accept-differences:\n  {}", .0.join("\n  "))]
    Differences(Vec<String>),
    /// Holds the pattern.
    #[error("the source has no topic that this login sees and whose whole name matches the regular expression {0}")]
    NoTopics(String),
    #[error("partition {partition} of topic {topic} has stopped: {stop}")]
    Stopped { topic: Str, partition: i32, stop: Stop },
    /// A partition had only retriable failures until the client's timeout.
    #[error("partition {partition} of topic {topic} is unavailable: {last}")]
    Unavailable { topic: Str, partition: i32, last: String },
    /// One sentence for each reason.
    #[error("the promotion timed out, and mirroring goes on:\n  {}", .0.join("\n  "))]
    NotPromoted(Vec<String>),
    /// One sentence for each partition.
    #[error(
        "the topics are promoted, but the source has records that were not copied; stop its producers, and send these \
         records again:\n  {}", .0.join("\n  ")
    )]
    LeftBehind(Vec<String>),
}

/// Why a partition is not copied any further. Nothing is skipped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    /// The source no longer has the records that were copied.
    #[error(
        "diverged: {0}; promote the copy with --force, or delete it and copy again, which loses the records that only the copy has"
    )]
    Diverged(String),
    #[error(
        "stale: the source has compacted offset {offset}, and the copy has been behind for longer than \
         delete.retention.ms, so it may miss a tombstone; delete the copy and copy again, which loses only what the \
         source has deleted, or give --allow-stale"
    )]
    Stale { offset: i64 },
    #[error(
        "damaged: the source's batch at offset {offset} cannot be read: {reason}; repair the source, and start the \
         command again. The last resort deletes all of the source's records up to there"
    )]
    Damaged { offset: i64, reason: String },
    #[error("refused: {0}")]
    Refused(String),
    /// Only for a backup.
    #[error("the cluster has ended the hold on its records, because a disk is nearly full or the backup was cut off")]
    HoldLost,
    #[error("the topic is promoted")]
    Promoted,
}

impl Error {
    /// Whether the same call may succeed later without any change.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Source { error, .. } | Self::Destination { error, .. } => error.is_retriable(),
            Self::Unavailable { .. } => true,
            Self::Conflicts(_)
            | Self::Differences(_)
            | Self::NoTopics(_)
            | Self::Stopped { .. }
            | Self::NotPromoted(_)
            | Self::LeftBehind(_) => false,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self, Self::Source { error, .. } | Self::Destination { error, .. } if error.kind() == ErrorKind::Closed)
    }

    pub(crate) fn source(what: &'static str) -> impl Fn(kauri_client::Error) -> Self {
        move |error| Self::Source { what, error }
    }

    pub(crate) fn destination(what: &'static str) -> impl Fn(kauri_client::Error) -> Self {
        move |error| Self::Destination { what, error }
    }
}

impl Stop {
    /// The source's topic or cluster has another id than the copy remembers.
    pub fn replaced() -> Self {
        Self::Diverged("the source has another topic of this name now".to_owned())
    }

    /// One word, for tables and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Diverged(_) => "diverged",
            Self::Stale { .. } => "stale",
            Self::Damaged { .. } => "damaged",
            Self::Refused(_) => "refused",
            Self::HoldLost => "released",
            Self::Promoted => "promoted",
        }
    }
}

/// The SDK's message without its advice, which is written for applications.
pub(crate) fn reason(error: &kauri_client::Error) -> String {
    match error {
        kauri_client::Error::Admin(AdminError::TimedOut { last }) => last.clone(),
        kauri_client::Error::Admin(error) => error.to_string(),
        error => error.to_string(),
    }
}
