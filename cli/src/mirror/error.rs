//! Why `kauri mirror` fails.

use std::path::PathBuf;

use super::properties::PropertiesError;
use crate::failure::{CommandError, ExitStatus};

#[derive(Debug, thiserror::Error)]
pub(super) enum MirrorError {
    #[error("--from-config: {}: {error}", path.display())]
    Properties { path: PathBuf, error: PropertiesError },
    #[error("partitions whose copy differs: {0}; delete their topics here, and let the mirror copy them again")]
    CopyDiffers(usize),
    #[error("topics with a problem, which the status describes: {0}")]
    MirrorStopped(usize),
    #[error("nothing was changed; give --yes to promote these topics for good, and lose what is not copied")]
    NoConsentToPromote,
    #[error("--quiet must be shorter than --timeout")]
    QuietTooLong,
    #[error(
        "interrupted; unless the topics take writes already, producers go on waiting here. Run the command again, or \
         return to mirroring with `kauri mirror promote --cancel`"
    )]
    PromotionInterrupted,
}

impl CommandError for MirrorError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Properties { .. } | Self::QuietTooLong => ExitStatus::Usage,
            Self::NoConsentToPromote => ExitStatus::Refused,
            Self::CopyDiffers(_) | Self::MirrorStopped(_) | Self::PromotionInterrupted => ExitStatus::Failed,
        }
    }
}

impl CommandError for kauri_mirror::Error {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}
