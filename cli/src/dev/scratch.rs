//! The temporary directory of a `kauri dev` that keeps nothing.
//!
//! Invariant: a directory is removed only by its owner, or after that has been killed.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use tempfile::TempDir;

const PREFIX: &str = "kauri-dev-";
/// The owner holds the lock of this file.
const LOCK_FILE: &str = "ephemeral.lock";

pub(super) struct Scratch {
    directory: TempDir,
    _lock: File,
}

impl Scratch {
    /// Also removes what killed runs have left.
    pub(super) fn new() -> io::Result<Self> {
        for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) && is_abandoned(&entry.path()) {
                // It may belong to another user, or another run may be removing it too.
                fs::remove_dir_all(entry.path()).ok();
            }
        }
        let directory = TempDir::with_prefix(PREFIX)?;
        // The file gets its name only once it is locked, or another run could take it for abandoned.
        let unnamed = directory.path().join("new.lock");
        let lock = File::create(&unnamed)?;
        lock.lock()?;
        fs::rename(unnamed, directory.path().join(LOCK_FILE))?;
        Ok(Self { directory, _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }
}

fn is_abandoned(directory: &Path) -> bool {
    let path = directory.join(LOCK_FILE);
    // Opening a pipe of that name would wait for ever.
    path.is_file() && File::open(path).is_ok_and(|file| file.try_lock().is_ok())
}
