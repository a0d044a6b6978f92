//! Why `kauri recover` fails.

use std::path::PathBuf;

use kauri_core::{disaster_recovery::TakeBackError, io::Exit};

use crate::failure::{CommandError, ExitStatus};

#[derive(Debug, thiserror::Error)]
pub(super) enum RecoverError {
    #[error("--data-dir: a node runs on {}; stop it first", path.display())]
    NodeRuns { path: PathBuf },
    #[error("--data-dir: {} belongs to no cluster yet; leave it out", path.display())]
    InNoCluster { path: PathBuf },
    #[error("--data-dir: {} and {} are the same directory, or one is a copy of the other; give one of them", first.display(), second.display())]
    SameDirectory { first: PathBuf, second: PathBuf },
    #[error("--data-dir: {} and {} belong to different clusters", first.display(), second.display())]
    DirectoriesOfClusters { first: PathBuf, second: PathBuf },
    #[error("nothing was changed; give --yes to recover from the remaining replicas and accept any data loss")]
    NoConsent,
    #[error("none of these directories can be read")]
    NothingReadable,
    #[error("{}: {exit}; unfinished groups are unchanged; run the same command again to resume", path.display())]
    RecoverStopped { path: PathBuf, exit: Exit },
    #[error("{}: {why}", path.display())]
    NotTakenBack { path: PathBuf, why: TakeBackError },
    #[error("groups that were not recovered: {0}")]
    NotRecovered(usize),
}

impl CommandError for RecoverError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::SameDirectory { .. } | Self::InNoCluster { .. } | Self::DirectoriesOfClusters { .. } => {
                ExitStatus::Usage
            }
            Self::NodeRuns { .. }
            | Self::NoConsent
            | Self::NotTakenBack { why: TakeBackError::NothingBefore | TakeBackError::Replaced, .. } => {
                ExitStatus::Refused
            }
            Self::NothingReadable
            | Self::RecoverStopped { .. }
            | Self::NotTakenBack { why: TakeBackError::Disk(_), .. }
            | Self::NotRecovered(_) => ExitStatus::Failed,
        }
    }
}
