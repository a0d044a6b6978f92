//! Reads a data directory's identity file for commands and settings. A running node uses disk operations instead.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kauri_core::{
    io::{Exit, FileName},
    log::identity::Identity,
};

#[derive(Debug)]
pub(crate) enum IdentityError {
    Unreadable {
        path: PathBuf,
        error: io::Error,
    },
    /// The file is damaged or from a newer build. A node would exit with this error.
    Invalid(Exit),
}

pub(crate) fn read(data_directory: &Path) -> Result<Identity, IdentityError> {
    let path = data_directory.join(FileName::Identity.path());
    let bytes = fs::read(&path).map_err(|error| IdentityError::Unreadable { path, error })?;
    Identity::decode(&bytes.into()).map_err(IdentityError::Invalid)
}
