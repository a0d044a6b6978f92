//! Why a fault test does not succeed.

use std::{
    io,
    path::{Path, PathBuf},
};

use kauri::testing;
use kauri_cli_records::lines::LineError;

use crate::failure::{CommandError, ExitStatus};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot read {}: {error}; give a file with one record in each line", path.display())]
    Input { path: PathBuf, error: io::Error },
    #[error("{} is empty: write one record in each line, about 30 in all", .0.display())]
    EmptyInput(PathBuf),
    #[error("the nodes did not store the records for abort-input in {0}; see nodes.log in the report")]
    AbortedInput(String),
    #[error("line {number} of {}: {error}", path.display())]
    Line { path: PathBuf, number: usize, error: LineError },
    #[error("the input names partition {partition}, which {topic} does not have: raise --partitions")]
    NoPartition { topic: String, partition: i32 },
    #[error("cannot write the input to {topic}: {error}")]
    InputRefused { topic: String, error: kauri_client::Error },
    #[error("{0} is an input, so checking it says nothing about the service: name a topic that the service writes")]
    InputIsOutput(String),
    #[error("{flag} names {topic}, so give {other} for that topic too")]
    UnusedTopic { flag: &'static str, other: &'static str, topic: String },
    #[error("cannot use the schema in {}: {reason}", path.display())]
    Schema { path: PathBuf, reason: String },
    #[error("the test's own registry failed, which says nothing about the service: {0}")]
    Registry(String),
    #[error("the test cannot move a leader: {0}")]
    Leader(#[from] crate::fault::LeaderError),
    #[error("--skip leaves no case to run")]
    NoCases,
    #[error(
        "cannot start {program}: {error}; after --, give a program and its arguments as separate words, and variables \
         as `env NAME=VALUE program`"
    )]
    Start { program: String, error: io::Error },
    #[error("--only names {request}, which the service did not send: choose from {}", sent.join(", "))]
    NotSent { request: String, sent: Vec<String> },
    #[error("--setup must succeed before each run, but it {0}")]
    Setup(String),
    #[error(
        "--check succeeds before the service has started, so it cannot notice lost work: make it require the complete \
         result, and make --setup remove the result of the last run"
    )]
    BlindCheck,
    #[error("without any fault, {problem}\nThe timeline and the logs are in {}", logs.display())]
    WithoutFaults { problem: String, logs: PathBuf },
    #[error(
        "two runs without faults differ: only one wrote {record} to {topic}. Name a part that every record has and \
         that is the same in each run, with --identify key, --identify header:NAME or --identify /json/pointer"
    )]
    OutputsDiffer { topic: String, record: String },
    #[error(
        "without any fault, {topic} has {record} more than once. If the instances do not share their work, give \
         --instances 1. If these are different results, tell them apart with --identify or with distinct input"
    )]
    Ambiguous { topic: String, record: String },
    #[error("the service neither fetches input, produces nor commits, so no request can meet a fault")]
    NoRequests,
    #[error(
        "instance {0} is still connected after its processes were killed: stop it yourself, and start the service \
         directly instead of through a daemon such as Docker's or Gradle's"
    )]
    Survived(usize),
    #[error("cannot write {}: {error}; choose another directory with --report", path.display())]
    Report { path: PathBuf, error: io::Error },
    #[error("the test cannot go on: {0}")]
    System(#[from] io::Error),
    #[error("the test's own cluster failed, which says nothing about the service: {0}")]
    Cluster(#[from] testing::Error),
    #[error("a request of the test itself failed: {0}; see nodes.log of the last run in the report")]
    Client(#[from] kauri_client::Error),
    #[error("interrupted before all runs had ended")]
    Interrupted,
    #[error("not every case passed; the timelines and the logs are in {}", .0.display())]
    NotPassed(PathBuf),
}

impl Error {
    pub(super) fn writing(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Report { path: path.to_owned(), error }
    }
}

impl CommandError for Error {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Input { .. }
            | Self::EmptyInput(_)
            | Self::Line { .. }
            | Self::NoPartition { .. }
            | Self::InputIsOutput(_)
            | Self::UnusedTopic { .. }
            | Self::Schema { .. }
            | Self::NoCases
            | Self::Start { .. }
            | Self::NotSent { .. } => ExitStatus::Usage,
            Self::InputRefused { .. }
            | Self::Setup(_)
            | Self::Registry(_)
            | Self::Leader(_)
            | Self::BlindCheck
            | Self::WithoutFaults { .. }
            | Self::OutputsDiffer { .. }
            | Self::Ambiguous { .. }
            | Self::NoRequests
            | Self::Survived(_)
            | Self::Report { .. }
            | Self::System(_)
            | Self::Cluster(_)
            | Self::Client(_)
            | Self::Interrupted
            | Self::AbortedInput(_)
            | Self::NotPassed(_) => ExitStatus::Failed,
        }
    }
}
