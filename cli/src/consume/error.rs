//! Why `kauri consume` fails.

use std::time::Duration;

use kauri_client::{Error, error::PartitionError};

use crate::{
    failure::{CommandError, ExitStatus, reason},
    time::exact,
};

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadingError {
    #[error("{0}")]
    NotRead(PartitionError),
    #[error(
        "offset {offset} is not in partition {partition} of topic {topic}; give {flag} a number from {first} to {end}"
    )]
    NoOffset { topic: String, partition: i32, offset: i64, flag: &'static str, first: i64, end: i64 },
    #[error(
        "partition {partition} of topic {topic} could not be read for {}: {last}; check its brokers with `kauri doctor`, \
         or give them longer with --timeout",
        exact(*.timeout)
    )]
    NotReadInTime { topic: String, partition: i32, timeout: Duration, last: String },
    #[error("group {group} may get the last records again, because they were not committed: {}", reason(.error))]
    NotCommitted { group: String, error: Error },
}

impl CommandError for ReadingError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }

    fn client_error(&self) -> Option<Error> {
        match self {
            Self::NotRead(error) => Some(error.clone().into()),
            Self::NotCommitted { error, .. } => Some(error.clone()),
            Self::NoOffset { .. } | Self::NotReadInTime { .. } => None,
        }
    }
}
