//! A directory as a store of backups.
//!
//! Invariant: a file gets its name only after its bytes are synced, and only its owner can read it, because catalogs
//! hold password hashes.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri_mirror::backup::{Store, StoreError};

use crate::{command::failure::Failure, platform};

pub(super) struct Directory(PathBuf);

impl Directory {
    /// Fails unless it exists.
    pub(super) fn open(path: PathBuf) -> Result<Self, Failure> {
        match fs::read_dir(&path) {
            Ok(_) => Ok(Self(path)),
            Err(error) => Err(Failure::File { path, error }),
        }
    }

    pub(super) fn create(path: PathBuf) -> Result<Self, Failure> {
        let created = std::path::absolute(&path).and_then(|path| {
            let missing: Vec<_> = path.ancestors().take_while(|it| !it.exists()).collect();
            missing.into_iter().rev().try_for_each(create_directory)
        });
        match created {
            Ok(()) => Self::open(path),
            Err(error) => Err(Failure::Write { path, error }),
        }
    }

    /// Works on a path of this directory, on a thread that may block.
    fn at<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> LocalBoxFuture<'static, Result<T, StoreError>> {
        let path = self.0.join(name);
        let done =
            async { tokio::task::spawn_blocking(move || work(&path)).await.expect("file operations do not panic") };
        done.map(|result| result.map_err(failure)).boxed_local()
    }
}

impl Store for Directory {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        self.at(name, move |path| {
            if !parent(path).exists() {
                create_directory(parent(path))?;
            }
            let temporary = path.with_extension("tmp");
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            let written = file.write_all(&bytes).and_then(|()| platform::sync_all(&file));
            written.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
            fs::rename(&temporary, path)?;
            platform::sync_directory(parent(path))
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, StoreError>> {
        self.at(name, |path| if_present(fs::read(path).map(Bytes::from)))
    }

    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, StoreError>> {
        self.at(directory, |path| {
            let entries = if_present(fs::read_dir(path))?.into_iter().flatten();
            entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        // Synced, so that no catalog comes back after a power loss whose objects are gone.
        self.at(name, |path| if_present(fs::remove_file(path)).and_then(|_| platform::sync_directory(parent(path))))
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => platform::sync_directory(parent(path)),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("a path in a backup has a parent directory")
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A network file system may recover from other failures.
fn failure(error: io::Error) -> StoreError {
    use ErrorKind::{IsADirectory, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    let is_final = matches!(error.kind(), IsADirectory | NotADirectory | PermissionDenied | ReadOnlyFilesystem);
    StoreError { message: error.to_string(), is_retriable: !is_final }
}
