//! Why `kauri schema` fails.

use std::path::PathBuf;

use crate::failure::{CommandError, ExitStatus};

#[derive(Debug, thiserror::Error)]
pub(super) enum SchemaError {
    #[error("the ending of {} names no format: give --format", .0.display())]
    NoSchemaFormat(PathBuf),
    #[error("the schema is incompatible with {0}; change it, or the subject's level with `kauri schema level`")]
    Incompatible(String),
    #[error(
        "nothing was deleted: records with these schemas could no longer be read; give --yes to delete them permanently"
    )]
    NoConsentToDeleteSchemas,
    #[error(
        "the import is incomplete. Records whose id has another schema here would be misread: delete those subjects \
         here permanently, or import into an empty registry"
    )]
    NotImported,
}

impl CommandError for SchemaError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoSchemaFormat(_) => ExitStatus::Usage,
            Self::NoConsentToDeleteSchemas => ExitStatus::Refused,
            Self::Incompatible(_) | Self::NotImported => ExitStatus::Failed,
        }
    }
}
