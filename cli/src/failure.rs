//! How a command fails: a sentence and an exit status.
//!
//! This module owns the failures that several commands share, and imports no command. Each command declares its other
//! errors itself, as a [`CommandError`].

use std::{any::Any, collections::BTreeSet, io, path::PathBuf, process::ExitCode};

use kauri::{
    driver::{DataDirectoryError, NodeEnd},
    identity_file::IdentityError,
    security::{CertificateError, SecretError},
    settings::SettingsError,
    store::LocationError,
};
use kauri_client::{Error, error::OffsetError};
use kauri_core::{config::Endpoint, io::Exit};

use super::{moves::list, origin::origin};

/// The exit code of a command that does not succeed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExitStatus {
    /// The work failed, or a check found a problem.
    Failed = 1,
    /// The command line or the configuration is wrong.
    Usage = 2,
    /// The command refused to act, to protect data.
    Refused = 3,
}

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status as u8)
    }
}

/// An error of one command or one group of flags. `?` converts it to a [`Failure`].
pub(crate) trait CommandError: std::error::Error + Any + Send + Sync {
    fn exit_status(&self) -> ExitStatus;

    /// The SDK's error behind this one. It selects the advice about TLS, logins and ACLs.
    fn client_error(&self) -> Option<Error> {
        None
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Command(Box<dyn CommandError>),
    #[error("{0}")]
    Settings(#[from] SettingsError),
    #[error("{0}")]
    Secret(#[from] SecretError),
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    #[error("this needs a schema registry: give --registry URL, or save it in the profile")]
    NoRegistry,
    #[error("{0}")]
    Registry(#[from] kauri_schema::Error),
    #[error("--data-dir: {0}")]
    DataDirectory(#[from] DataDirectoryError),
    #[error("{flag}: cannot listen on {endpoint}: {error}")]
    Listen { flag: &'static str, endpoint: Endpoint, error: io::Error },
    #[error("the operating system refused a resource that the node needs: {0}")]
    System(io::Error),
    #[error("standard output cannot be written: {0}")]
    Output(io::Error),
    #[error("{path} cannot be written: {error}")]
    Write { path: PathBuf, error: io::Error },
    #[error("{}{end}", node.map_or_else(String::new, |node| format!("node {node}: ")))]
    NodeEnded { node: Option<i32>, end: NodeEnd },
    #[error("{}: {}", origin(), reason(.0))]
    Cluster(Error),
    #[error("topic {topic} could not be {action}: {}", reason(.error))]
    Topic { action: &'static str, topic: String, error: Error },
    #[error("{what}: {}", reason(.error))]
    Administration { what: String, error: Error },
    #[error("topic {0} does not exist")]
    NoTopic(String),
    #[error("group {group} could not be {action}: {}", reason(.error))]
    Group { action: &'static str, group: String, error: Error },
    #[error("{what} may be missing, because these nodes do not answer: {}; start them, or ask `kauri doctor`", list(.nodes))]
    ListIncomplete { what: &'static str, nodes: BTreeSet<i32> },
    #[error("--partition {partition}: topic {topic} has only the partitions 0 to {}", .partitions - 1)]
    NoPartition { topic: String, partition: i32, partitions: usize },
    #[error("the end of partition {partition} of topic {topic} is not known: {error}")]
    NoEnd { topic: String, partition: i32, error: OffsetError },
    #[error(transparent)]
    Client(#[from] Error),
    #[error("{} cannot be read: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("nothing was changed: {0}; `kauri node list` shows the nodes")]
    NoNode(String),
    #[error("{0}")]
    Location(#[from] LocationError),
    #[error("remote_storage: {0}")]
    RemoteStorage(LocationError),
}

/// The message of an administrative error without the SDK's advice, because commands give their own.
pub(super) fn reason(error: &Error) -> String {
    match error {
        Error::Admin(error) => error.to_string(),
        Error::NoTopic(_) => "it does not exist".to_owned(),
        error => error.to_string(),
    }
}

impl Failure {
    pub(crate) fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Command(error) => error.exit_status(),
            Self::Settings(_)
            | Self::Secret(_)
            | Self::Certificate(_)
            | Self::NoRegistry
            | Self::Location(_)
            | Self::RemoteStorage(_)
            | Self::DataDirectory(DataDirectoryError::NotADirectory { .. }) => ExitStatus::Usage,
            Self::DataDirectory(DataDirectoryError::Locked { .. })
            | Self::NodeEnded { end: NodeEnd::Exit(Exit::Refused(_) | Exit::Removed(_)), .. } => ExitStatus::Refused,
            Self::DataDirectory(_)
            | Self::Listen { .. }
            | Self::System(_)
            | Self::Output(_)
            | Self::Write { .. }
            | Self::NodeEnded { .. }
            | Self::Cluster(_)
            | Self::Topic { .. }
            | Self::Administration { .. }
            | Self::Registry(_)
            | Self::NoNode(_)
            | Self::NoTopic(_)
            | Self::Group { .. }
            | Self::ListIncomplete { .. }
            | Self::NoPartition { .. }
            | Self::NoEnd { .. }
            | Self::Client(_)
            | Self::File { .. } => ExitStatus::Failed,
        }
    }

    /// See [`CommandError::client_error`].
    pub(crate) fn client_error(&self) -> Option<Error> {
        match self {
            Self::Command(error) => error.client_error(),
            Self::Cluster(error)
            | Self::Topic { error, .. }
            | Self::Group { error, .. }
            | Self::Administration { error, .. } => Some(error.clone()),
            Self::NoEnd { error, .. } => Some(error.clone().into()),
            _ => None,
        }
    }

    /// The command's own error, if it has this type.
    pub(crate) fn downcast_ref<E: CommandError>(&self) -> Option<&E> {
        let Self::Command(error) = self else { return None };
        let error: &dyn Any = &**error;
        error.downcast_ref()
    }
}

impl<E: CommandError> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Command(Box::new(error))
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::Unreadable { path, error } => Self::File { path, error },
            IdentityError::Invalid(exit) => Self::NodeEnded { node: None, end: NodeEnd::Exit(exit) },
        }
    }
}
