//! A directory as an object store.
//!
//! Invariant: a file gets its name only after its bytes are synced, and only its owner can read it, because the
//! catalogs of backups hold password hashes.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use kauri_core::io::{StoreAction, StoreError, StoreOutput, StorePage, StoreResult};
use tokio::sync::Semaphore;

use crate::{driver::random_seed, os};

/// Each page reads the whole directory, so pages are large.
const PAGE_NAMES: usize = 10_000;
/// Limits the blocked threads of a hung mount. Other requests wait without a thread, so their timeout can cancel them.
const THREADS_MAX: usize = 64;

pub(super) struct Directory {
    root: PathBuf,
    threads: Arc<Semaphore>,
}

impl Directory {
    /// `root` is absolute.
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.root
    }

    pub(super) async fn perform(&self, action: StoreAction) -> StoreResult {
        let (root, thread) = (self.root.clone(), Arc::clone(&self.threads).acquire_owned().await);
        let work = move || {
            let _thread = thread;
            let result = match action {
                StoreAction::Put { name, slices } => put(&root.join(name), &slices).map(|()| Some(StoreOutput::Done)),
                StoreAction::Get { name, range } => if_present(get(&root.join(name), range).map(StoreOutput::Bytes)),
                StoreAction::List { directory, page } => {
                    list(&root.join(directory), page, PAGE_NAMES).map(|page| Some(StoreOutput::Page(page)))
                }
                StoreAction::Delete { name } => delete(&root, &name).map(|()| Some(StoreOutput::Done)),
            };
            result.map_err(|error| failure(&root, &error))?.ok_or(StoreError::NotFound)
        };
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(StoreError::Unavailable(error.to_string())))
    }
}

/// Creates a directory and its missing ancestors durably.
pub(super) fn create(path: &Path) -> io::Result<()> {
    for missing in Vec::from_iter(path.ancestors().take_while(|it| !it.exists())).into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(missing) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => os::sync_directory(parent(missing))?,
        }
    }
    Ok(())
}

fn put(path: &Path, slices: &[Bytes]) -> io::Result<()> {
    create(parent(path))?;
    // With a shared name, a retry could truncate the file that a slow attempt is about to rename. This one extends the
    // object's, so a deletion finds what a crash has left.
    let temporary = path.with_extension(format!("{:016x}.tmp", random_seed()?));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let written = slices.iter().try_for_each(|slice| file.write_all(slice)).and_then(|()| os::sync_all(&file));
    written.and_then(|()| fs::rename(&temporary, path)).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    os::sync_directory(parent(path))
}

fn get(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len().min(range.end).saturating_sub(range.start);
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// The first `names_max` names that follow `after`.
fn list(path: &Path, after: Option<String>, names_max: usize) -> io::Result<StorePage> {
    let (mut names, mut has_more) = (BTreeSet::new(), false);
    for entry in if_present(fs::read_dir(path))?.into_iter().flatten() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if after.as_ref().is_none_or(|after| name > *after) && names.insert(name) && names.len() > names_max {
            has_more = names.pop_last().is_some();
        }
    }
    let mut page = StorePage { next: names.last().filter(|_| has_more).cloned(), ..StorePage::default() };
    for name in names {
        match if_present(fs::metadata(path.join(&name)))? {
            Some(found) if found.is_dir() => page.directories.push(name),
            Some(found) => page.objects.push((name, found.len())),
            None => {}
        }
    }
    Ok(page)
}

fn delete(root: &Path, name: &str) -> io::Result<()> {
    let path = root.join(name);
    if_present(fs::remove_file(&path))?;
    // Synced, so that no catalog comes back after a power loss whose objects are gone.
    if_present(os::sync_directory(parent(&path)))?;
    // As in a bucket, a partition's directory ends with its last object. It fails while it has others.
    if name.matches('/').count() > 1 {
        drop(fs::remove_dir(parent(&path)));
    }
    Ok(())
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("a path in a store has a parent directory")
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A network file system may recover from other failures.
fn failure(root: &Path, error: &io::Error) -> StoreError {
    use ErrorKind::{IsADirectory, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    let is_final = matches!(error.kind(), IsADirectory | NotADirectory | PermissionDenied | ReadOnlyFilesystem);
    (if is_final { StoreError::Denied } else { StoreError::Unavailable })(format!("{}: {error}", root.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_list_each_name_once_and_in_order() {
        let root = tempfile::tempdir().unwrap();
        let names = Vec::from_iter((0..7).map(|number| format!("{number}")));
        names.iter().rev().for_each(|name| put(&root.path().join("a/b").join(name), &["xy".into()]).unwrap());
        let (mut listed, mut after) = (Vec::new(), None);
        for is_last in [false, false, true] {
            let page = list(&root.path().join("a/b"), after, 3).unwrap();
            assert_eq!(page.next.is_none(), is_last);
            listed.extend(page.objects);
            after = page.next;
        }
        assert_eq!(listed, Vec::from_iter(names.iter().map(|name| (name.clone(), 2))));
        assert_eq!(list(&root.path().join("a"), None, 3).unwrap().directories, ["b"]);
        names.iter().chain(&names).for_each(|name| delete(root.path(), &format!("a/b/{name}")).unwrap());
        assert_eq!(list(&root.path().join("a"), None, 3).unwrap(), StorePage::default());
    }

    #[test]
    fn a_range_ends_with_its_object() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("object");
        put(&path, &["ab".into(), "cd".into()]).unwrap();
        let read = [1..3, 2..9, 7..9, 0..u64::MAX].map(|range| get(&path, range).unwrap());
        assert_eq!(read, ["bc", "cd", "", "abcd"]);
    }
}
