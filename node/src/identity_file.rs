//! Reads a data directory's identity file for commands and settings. A running node uses disk operations instead.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use kauri_core::{
    ids::FeatureLevel,
    io::{Exit, FileName},
    log::identity::Identity,
};

use crate::settings::Key;

/// Why an identity file cannot be used.
#[derive(Debug)]
pub enum IdentityError {
    Unreadable {
        path: PathBuf,
        error: io::Error,
    },
    /// The file is damaged or from a newer build. A node would exit with this error.
    Invalid(Exit),
}

/// Reads and decodes the identity file, without locking the directory.
pub fn read(data_directory: &Path) -> Result<Identity, IdentityError> {
    let path = data_directory.join(FileName::Identity.path());
    let bytes = fs::read(&path).map_err(|error| IdentityError::Unreadable { path, error })?;
    Identity::decode(&bytes.into()).map_err(IdentityError::Invalid)
}

/// As [`read`], for a command that opens the other files too. Like a node, it accepts the artificial feature level only
/// if `KAURI_NEWEST_FEATURE_LEVEL` names it, because the next release will use that level for new formats.
pub fn read_supported(data_directory: &Path) -> Result<Identity, IdentityError> {
    let identity = read(data_directory)?;
    let named = env::var(Key::NewestFeatureLevel.variable()).ok().and_then(|it| it.parse().ok());
    let newest = named.and_then(FeatureLevel::supported).unwrap_or(FeatureLevel::NEWEST);
    identity.check_level(newest).map_err(IdentityError::Invalid)?;
    Ok(identity)
}
