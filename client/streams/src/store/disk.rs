//! The storage in a state directory: one fjall keyspace, which is never synced.
//!
//! fjall detects damaged tables by their checksums, but takes a damaged journal or a lost manifest for a crash and goes
//! on without those writes. So every commit also writes its number. Invariant: an open database has all commits from
//! the first to some point, and one that has a gap is deleted.

use std::{
    fs::{self, File, TryLockError},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Mutex, RwLock},
};

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use kauri_client::Bytes;

use super::{Entry, Storage, Write};
use crate::{BoxError, Error, Result, codec::split_i64};

const CACHE_BYTES: u64 = 32 << 20;
const MEMTABLE_BYTES: u64 = 8 << 20;
/// The numbers of this many recent commits are kept, and of older ones its multiples. A gap that a journal leaves is
/// recent, and one that the tables leave begins at zero.
const NUMBERS_KEPT: i64 = 1024;
const UNPOISONED: &str = "no panic has left the database half changed";

pub(crate) struct Disk {
    path: PathBuf,
    /// `None` after a failure to clear it.
    open: RwLock<Option<Open>>,
    /// Declared last, so that it is released after the database has closed.
    _lock: File,
}

struct Open {
    keyspace: Keyspace,
    database: Database,
    next_commit: Mutex<i64>,
}

impl Disk {
    /// Locks the directory, and opens its database. A damaged one is replaced by an empty one.
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let failed = |reason: &dyn std::fmt::Display| {
            Error::Storage(format!("the state directory {} cannot be used: {reason}", directory.display()))
        };
        let lock = fs::create_dir_all(directory).and_then(|()| File::create(directory.join("lock")));
        let lock = lock.map_err(|error| failed(&error))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => failed(&"another instance runs in it; give each instance its own directory"),
            TryLockError::Error(error) => failed(&error),
        })?;
        let disk = Self { path: directory.join("stores"), open: RwLock::new(None), _lock: lock };
        match catch_damage(|| Open::new(&disk.path)) {
            Ok(open) => *disk.open.write().expect(UNPOISONED) = Some(open),
            Err(error) => {
                tracing::warn!(directory = %directory.display(), %error, "damaged local state is rebuilt");
                disk.clear().map_err(|error| failed(&error))?;
            }
        }
        Ok(disk)
    }

    fn with<T>(&self, act: impl FnOnce(&Open) -> fjall::Result<T>) -> Result<T, BoxError> {
        let open = self.open.read().expect(UNPOISONED);
        let result = catch_damage(|| Ok(act(open.as_ref().ok_or("the database is closed")?)?));
        result.map_err(|error| format!("{}: {error}", self.path.display()).into())
    }
}

/// fjall panics on some kinds of damage. After any error the database is deleted, so its broken state does no harm.
fn catch_damage<T>(act: impl FnOnce() -> Result<T, BoxError>) -> Result<T, BoxError> {
    catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|_| Err("the database is malformed".into()))
}

impl Open {
    fn new(path: &Path) -> Result<Self, BoxError> {
        let database = Database::builder(path).cache_size(CACHE_BYTES).open()?;
        let keyspace =
            database.keyspace("stores", || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES))?;
        let mut numbers = Vec::new();
        for entry in keyspace.prefix([0]) {
            numbers.push(split_i64(&entry.key()?[1..])?.0);
        }
        let next = numbers.last().map_or(0, |last| last + 1);
        let recent = (next - NUMBERS_KEPT).max(0);
        let expected = (0..recent).step_by(NUMBERS_KEPT as usize).chain(recent..next);
        if !expected.eq(numbers) {
            return Err("some commits are missing".into());
        }
        Ok(Self { keyspace, database, next_commit: Mutex::new(next) })
    }
}

impl Storage for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoxError> {
        self.with(|open| Ok(open.keyspace.get(key)?.map(|value| Bytes::copy_from_slice(&value))))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Entry>, BoxError> {
        self.with(|open| {
            let entries = open.keyspace.range(from..to).take(limit).map(|entry| entry.into_inner());
            entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), Bytes::copy_from_slice(&value)))).collect()
        })
    }

    fn commit(&self, writes: Vec<Write>) -> Result<(), BoxError> {
        self.with(|Open { keyspace, database, next_commit }| {
            let mut batch = database.batch();
            for (key, value) in writes {
                match value {
                    Some(value) => batch.insert(keyspace, key, &*value),
                    None => batch.remove(keyspace, key),
                }
            }
            let key = |number: i64| [&[0][..], &number.to_be_bytes()].concat();
            let mut number = next_commit.lock().expect(UNPOISONED);
            batch.insert(keyspace, key(*number), []);
            if *number >= NUMBERS_KEPT && *number % NUMBERS_KEPT != 0 {
                batch.remove(keyspace, key(*number - NUMBERS_KEPT));
            }
            *number += 1;
            batch.commit()
        })
    }

    fn clear(&self) -> Result<(), BoxError> {
        let mut open = self.open.write().expect(UNPOISONED);
        *open = None;
        let removed = if self.path.is_dir() { fs::remove_dir_all(&self.path) } else { fs::remove_file(&self.path) };
        removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
        *open = Some(Open::new(&self.path)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMITS: u32 = 3000;

    fn files(directory: &Path) -> Vec<PathBuf> {
        let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
    }

    /// Commit N writes the key N. Two flushes make tables.
    fn fill(directory: &Path) {
        let disk = Disk::open(directory).unwrap();
        for number in 0..COMMITS {
            disk.commit(vec![([&[1][..], &number.to_be_bytes()].concat(), Some("value".into()))]).unwrap();
            if number % 1200 == 1199 {
                disk.with(|open| open.keyspace.rotate_memtable_and_wait()).unwrap();
            }
        }
    }

    /// How many commits the directory has, which must be the first ones. It is cleared if reading fails.
    fn commits(directory: &Path) -> usize {
        let disk = Disk::open(directory).unwrap();
        let entries = disk.range(&[1], &[2], usize::MAX).unwrap_or_else(|_| {
            disk.clear().unwrap();
            disk.range(&[1], &[2], usize::MAX).unwrap()
        });
        for (number, (key, value)) in (0u32..).zip(&entries) {
            assert_eq!((&key[1..], &value[..]), (&number.to_be_bytes()[..], &b"value"[..]));
        }
        disk.commit(vec![(vec![2], None)]).unwrap();
        entries.len()
    }

    #[test]
    fn damage_to_any_file_leaves_an_earlier_commit() {
        let original = tempfile::tempdir().unwrap();
        fill(original.path());
        // Reopening also cuts the unused space from the journal.
        assert_eq!(commits(original.path()), COMMITS as usize);
        let damages: [fn(Vec<u8>) -> Option<Vec<u8>>; 4] = [
            |_| None,
            |bytes| Some(bytes[..bytes.len() / 2].to_vec()),
            |bytes| Some(vec![0xa5; bytes.len()]),
            |mut bytes| {
                let third = bytes.len() / 3;
                bytes.get_mut(third).into_iter().for_each(|byte| *byte ^= 0x10);
                Some(bytes)
            },
        ];
        for victim in files(original.path()) {
            for (number, damage) in damages.iter().enumerate() {
                println!("damage {number} to {}", victim.display());
                let copy = tempfile::tempdir().unwrap();
                for file in files(original.path()) {
                    let path = copy.path().join(file.strip_prefix(original.path()).unwrap());
                    fs::create_dir_all(path.parent().unwrap()).unwrap();
                    let bytes = fs::read(&file).unwrap();
                    if let Some(bytes) = if file == victim { damage(bytes) } else { Some(bytes) } {
                        fs::write(path, bytes).unwrap();
                    }
                }
                commits(copy.path());
            }
        }
    }

    #[test]
    fn a_database_with_a_gap_is_emptied() {
        for lost in [0, 1024, i64::from(COMMITS) - 2] {
            let directory = tempfile::tempdir().unwrap();
            fill(directory.path());
            let key = [&[0][..], &lost.to_be_bytes()].concat();
            Disk::open(directory.path()).unwrap().with(|open| open.keyspace.remove(key)).unwrap();
            assert_eq!(commits(directory.path()), 0);
        }
    }

    #[test]
    fn a_directory_serves_one_instance() {
        let directory = tempfile::tempdir().unwrap();
        let _first = Disk::open(directory.path()).unwrap();
        assert!(Disk::open(directory.path()).err().unwrap().to_string().contains("another instance runs in it"));
    }
}
