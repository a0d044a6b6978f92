//! Why `kauri consume` fails.

use std::time::Duration;

use kauri_cli_records::consume::ReadError;
use kauri_client::{Error, error::PartitionError};

use crate::{
    failure::{CommandError, ExitStatus, Failure, reason},
    time::exact,
};

#[derive(Debug, thiserror::Error)]
pub(super) enum ConsumeFailure {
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

impl CommandError for ConsumeFailure {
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

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotRead(Error::Partition(error)) => ConsumeFailure::NotRead(error).into(),
            ReadError::NotRead(error @ Error::Admin(_)) => Self::Cluster(error),
            ReadError::NotRead(error) | ReadError::Client(error) => Self::Client(error),
            ReadError::NotReadInTime { topic, partition, timeout, last } => {
                ConsumeFailure::NotReadInTime { topic, partition, timeout, last }.into()
            }
            ReadError::NoEnd { topic, partition, error } => Self::NoEnd { topic, partition, error },
            ReadError::NotJoined { group, error } => Self::Group { action: "joined", group, error },
            ReadError::NotCommitted { group, error } => ConsumeFailure::NotCommitted { group, error }.into(),
            ReadError::Registry(error) => Self::Registry(error),
            ReadError::Output(error) => Self::Output(error),
        }
    }
}
