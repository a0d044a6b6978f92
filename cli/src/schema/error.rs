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
        "nothing was deleted: records with these schemas could no longer be read, and would be misread if an import \
         gave their ids to other schemas; give --yes to delete them permanently"
    )]
    NoConsentToDeleteSchemas,
    #[error(
        "nothing was changed. Records whose id is left out could not be read, or would be misread, and clients apply no \
         rule that is left out. An empty registry has no other schemas in the way; --partial imports the rest"
    )]
    ImportRefused,
    #[error("the import is incomplete: this registry has changed meanwhile, or runs another version; run it again")]
    NotImported,
}

impl CommandError for SchemaError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoSchemaFormat(_) => ExitStatus::Usage,
            Self::NoConsentToDeleteSchemas | Self::ImportRefused => ExitStatus::Refused,
            Self::Incompatible(_) | Self::NotImported => ExitStatus::Failed,
        }
    }
}
