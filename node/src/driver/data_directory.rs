//! One data directory, held by one process at a time.
//!
//! Invariant: the lock excludes other processes, so two nodes never write one WAL. Does not interpret the files.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use crate::os::sync_directory;

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    /// Locked until it is closed.
    _lock: File,
    is_temporary: bool,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    #[error("{path} is in use by another process; stop that one first, or name another directory")]
    Locked { path: PathBuf },
    #[error("{path} is not a directory")]
    NotADirectory { path: PathBuf },
    #[error("{path} holds files that are not Kauri's, such as {found}")]
    Foreign { path: PathBuf, found: String },
    #[error("{path} cannot be used: {error}")]
    Unusable { path: PathBuf, error: io::Error },
}

const LOCK: &str = "lock";
/// The names allowed at the top of a data directory. A mounted ext4 volume has `lost+found`, and the Finder of macOS
/// leaves `.DS_Store` in a directory that it has shown.
const KNOWN: [&str; 12] = [
    LOCK,
    "identity",
    "identity.new",
    "reserve",
    "wal",
    "checkpoints",
    "images",
    "groups",
    "previous",
    "diverged",
    "lost+found",
    ".DS_Store",
];

impl DataDirectory {
    /// Opens the directory, creating it if there is none, and locks it. A directory with foreign files is refused
    /// before anything is created in it: the flag most likely names the wrong one.
    pub fn open(path: &Path) -> Result<Self, DataDirectoryError> {
        let unusable = |error| DataDirectoryError::Unusable { path: path.to_owned(), error };
        if !Self::check(path)? {
            create_durably(path).map_err(unusable)?;
        }
        for entry in fs::read_dir(path).map_err(unusable)? {
            let name = entry.map_err(unusable)?.file_name();
            if !KNOWN.iter().any(|known| name == *known) {
                let found = name.to_string_lossy().into_owned();
                return Err(DataDirectoryError::Foreign { path: path.to_owned(), found });
            }
        }
        let lock = File::options().create(true).truncate(false).write(true).open(path.join(LOCK)).map_err(unusable)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirectoryError::Locked { path: path.to_owned() }),
            Err(TryLockError::Error(error)) => return Err(unusable(error)),
        }
        Ok(Self { path: path.to_owned(), _lock: lock, is_temporary: false })
    }

    /// As [`DataDirectory::open`], but creates no directory. An empty one would replace that of a disk which is only not
    /// mounted, for good.
    pub fn open_existing(path: &Path) -> Result<Self, DataDirectoryError> {
        if Self::check(path)? {
            return Self::open(path);
        }
        let error = io::Error::other("it does not exist: mount its disk, or create it if its node is to start empty");
        Err(DataDirectoryError::Unusable { path: path.to_owned(), error })
    }

    /// Opens a directory that is removed before the process exits. Its files survive a node restart but not a power
    /// loss: they are never synced, and new ones are sparse.
    pub fn open_temporary(path: &Path) -> Result<Self, DataDirectoryError> {
        fs::create_dir_all(path).map_err(|error| DataDirectoryError::Unusable { path: path.to_owned(), error })?;
        Ok(Self { is_temporary: true, ..Self::open(path)? })
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.is_temporary
    }

    /// Whether the directory exists. Fails if the path is not a directory.
    pub fn check(path: &Path) -> Result<bool, DataDirectoryError> {
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => Ok(true),
            Ok(_) => Err(DataDirectoryError::NotADirectory { path: path.to_owned() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // A part of the path is a file.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                Err(DataDirectoryError::NotADirectory { path: path.to_owned() })
            }
            Err(error) => Err(DataDirectoryError::Unusable { path: path.to_owned(), error }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates a directory and its missing ancestors so that they survive a power loss: a new directory is an entry of
/// its parent, and the parent must be synced for it to last.
pub(crate) fn create_durably(path: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    let mut at = path;
    while !at.as_os_str().is_empty() && !at.exists() {
        missing.push(at);
        match at.parent() {
            Some(parent) => at = parent,
            None => break,
        }
    }
    for directory in missing.into_iter().rev() {
        // Only the owner gets access, because the directory holds records and credentials.
        match fs::DirBuilder::new().mode(0o700).create(directory) {
            Ok(()) => {}
            // Another thread created it first. Still sync the parent, as that thread may not have done so yet.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let parent = match directory.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            Some(_) | None => Path::new("."),
        };
        sync_directory(parent)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_created_with_its_ancestors_and_found_again() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b/c");
        drop(DataDirectory::open(&path).unwrap());
        assert!(path.is_dir());
        assert_eq!(
            std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o077,
            0,
            "only the owner has access"
        );
        DataDirectory::open(&path).unwrap();
    }

    #[test]
    fn a_locked_directory_cannot_be_opened_again() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(root.path()).unwrap();
        let error = DataDirectory::open(root.path()).unwrap_err();
        assert!(matches!(error, DataDirectoryError::Locked { path } if path == root.path()));
        drop(first);
        DataDirectory::open(root.path()).unwrap();
    }

    #[test]
    fn a_directory_with_foreign_files_is_refused_unchanged() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("thesis.tex"), "x").unwrap();
        let error = DataDirectory::open(root.path()).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("{} holds files that are not Kauri's, such as thesis.tex", root.path().display())
        );
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1, "nothing was created in it");

        let file = root.path().join("thesis.tex");
        let error = DataDirectory::open(&file).unwrap_err();
        assert_eq!(error.to_string(), format!("{} is not a directory", file.display()));
    }

    #[test]
    fn a_directory_with_files_that_the_node_has_set_aside_can_be_opened() {
        use kauri_core::io::{Directory, PreviousFiles};
        let root = tempfile::tempdir().unwrap();
        for name in [PreviousFiles::PATH.to_owned(), Directory::Diverged.path()] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        assert!(DataDirectory::open(root.path()).is_ok());
    }
}
