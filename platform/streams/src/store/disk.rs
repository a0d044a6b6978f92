//! The storage in a state directory: one fjall keyspace, which is never synced, behind a cache of recent writes.
//!
//! fjall detects damaged tables by their checksums, but takes a damaged journal or a lost manifest for a crash and goes
//! on without those writes. So every batch also writes its number. Invariant: an open database has all commits from the
//! first to some point, and one that has a gap is deleted.

use std::{
    collections::HashMap,
    fs::{self, File, TryLockError},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Mutex, RwLock},
    time::Duration,
};

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use kauri_client::Bytes;
use tokio::time::Instant;

use super::{Entry, Storage, Write, short::Short};
use crate::{BoxError, Error, Result, codec::split_i64};

/// The cache of recent writes is emptied when it exceeds this size.
const CACHE_BYTES: usize = 32 << 20;
const CACHED_OVERHEAD_BYTES: usize = 128;
/// Commits gather for this long, so that a key that changes often is written once. After a crash they are
/// read from the changelogs.
const BATCH_AGE_MAX: Duration = Duration::from_secs(10);
/// Gathering saves nothing while the keys do not repeat, so a batch also ends after this many new ones.
const NEW_KEYS_MAX: usize = 10_000;
const BLOCK_CACHE_BYTES: u64 = 16 << 20;
const MEMTABLE_BYTES: u64 = 8 << 20;
/// The database keeps the numbers of this many recent batches, and of older ones only the multiples of this. The recent
/// numbers reveal a damaged journal, and the older ones reveal lost tables.
const NUMBERS_KEPT: i64 = 1024;
/// Precedes a batch's number in its key.
const NUMBER_TAG: &[u8] = &[0];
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
    cache: RwLock<HashMap<Short, Cached>>,
    /// Locked before `cache`.
    batch: Mutex<Batch>,
}

struct Cached {
    /// `None` is a deletion.
    value: Option<Short>,
    /// The number of the batch that has it.
    batch: i64,
}

/// The commits that the database does not have yet. They are written atomically.
struct Batch {
    number: i64,
    keys: Vec<Short>,
    /// How many of the keys the cache did not have.
    new_keys: usize,
    began: Instant,
    /// The size of the whole cache.
    cached_bytes: usize,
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

    fn with<T>(&self, action: impl FnOnce(&Open) -> fjall::Result<T>) -> Result<T, BoxError> {
        let open = self.open.read().expect(UNPOISONED);
        let result = catch_damage(|| Ok(action(open.as_ref().ok_or("the database is closed")?)?));
        result.map_err(|error| format!("{}: {error}", self.path.display()).into())
    }
}

/// fjall panics on some kinds of damage. After any error the database is deleted, so its broken state does no harm.
fn catch_damage<T>(action: impl FnOnce() -> Result<T, BoxError>) -> Result<T, BoxError> {
    catch_unwind(AssertUnwindSafe(action)).unwrap_or_else(|_| Err("the database is malformed".into()))
}

impl Open {
    fn new(path: &Path) -> Result<Self, BoxError> {
        let database = Database::builder(path).cache_size(BLOCK_CACHE_BYTES).open()?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES);
        let keyspace = database.keyspace("stores", options)?;
        let next = next_batch_number(&keyspace)?;
        let batch = Batch { number: next, keys: Vec::new(), new_keys: 0, began: Instant::now(), cached_bytes: 0 };
        Ok(Self { keyspace, database, cache: RwLock::default(), batch: Mutex::new(batch) })
    }

    fn commit(&self, writes: Vec<Write>) -> fjall::Result<()> {
        let mut batch = self.batch.lock().expect(UNPOISONED);
        if batch.keys.is_empty() {
            batch.began = Instant::now();
        }
        let mut cache = self.cache.write().expect(UNPOISONED);
        let bytes = |value: &Option<Short>| value.as_deref().map_or(0, <[u8]>::len);
        for (key, value) in writes {
            let key = Short::of(&key);
            let value = value.map(Short::from);
            batch.cached_bytes += bytes(&value);
            let written = Cached { value, batch: batch.number };
            if let Some(cached) = cache.get_mut(&key) {
                let old = std::mem::replace(cached, written);
                batch.cached_bytes -= bytes(&old.value);
                // A batch lists each key once.
                if old.batch != batch.number {
                    batch.keys.push(key);
                }
            } else {
                batch.cached_bytes += CACHED_OVERHEAD_BYTES + key.len();
                batch.new_keys += 1;
                batch.keys.push(key.clone());
                cache.insert(key, written);
            }
        }
        drop(cache);
        let is_due = batch.began.elapsed() >= BATCH_AGE_MAX || batch.new_keys >= NEW_KEYS_MAX;
        if is_due || batch.cached_bytes > CACHE_BYTES { self.write(&mut batch) } else { Ok(()) }
    }

    /// Writes the commits that only the cache has.
    fn write(&self, batch: &mut Batch) -> fjall::Result<()> {
        if batch.keys.is_empty() {
            return Ok(());
        }
        let keyspace = &self.keyspace;
        let mut writes = self.database.batch();
        // The memtable takes sorted keys faster.
        batch.keys.sort_unstable();
        let cache = self.cache.read().expect(UNPOISONED);
        for key in batch.keys.drain(..) {
            match &cache[&key].value {
                Some(value) => writes.insert(keyspace, &*key, &**value),
                None => writes.remove(keyspace, &*key),
            }
        }
        drop(cache);
        writes.insert(keyspace, number_key(batch.number), []);
        if batch.number >= NUMBERS_KEPT && batch.number % NUMBERS_KEPT != 0 {
            writes.remove(keyspace, number_key(batch.number - NUMBERS_KEPT));
        }
        batch.number += 1;
        batch.new_keys = 0;
        writes.commit()?;
        if batch.cached_bytes > CACHE_BYTES {
            self.cache.write().expect(UNPOISONED).clear();
            batch.cached_bytes = 0;
        }
        Ok(())
    }

    fn flush(&self) -> fjall::Result<()> {
        self.write(&mut self.batch.lock().expect(UNPOISONED))
    }
}

/// Fails unless the database has exactly the numbers that [`NUMBERS_KEPT`] describes.
fn next_batch_number(keyspace: &Keyspace) -> Result<i64, BoxError> {
    let mut numbers = Vec::new();
    for entry in keyspace.prefix(NUMBER_TAG) {
        let (number, _) = split_i64(&entry.key()?[NUMBER_TAG.len()..])?;
        numbers.push(number);
    }
    let next = numbers.last().map_or(0, |last| last + 1);
    let recent = (next - NUMBERS_KEPT).max(0);
    let expected = (0..recent).step_by(NUMBERS_KEPT as usize).chain(recent..next);
    if !expected.eq(numbers) {
        return Err("some batches are missing".into());
    }
    Ok(next)
}

fn number_key(number: i64) -> Vec<u8> {
    [NUMBER_TAG, &number.to_be_bytes()].concat()
}

impl Drop for Disk {
    fn drop(&mut self) {
        // After a failure the next start reads more of the changelogs.
        let _ = self.with(Open::flush);
    }
}

impl Storage for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoxError> {
        self.with(|open| {
            if let Some(cached) = open.cache.read().expect(UNPOISONED).get(key) {
                return Ok(cached.value.as_ref().map(Short::to_bytes));
            }
            Ok(open.keyspace.get(key)?.map(|value| Bytes::copy_from_slice(&value)))
        })
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Entry>, BoxError> {
        self.with(|open| {
            // The cache has no order.
            open.flush()?;
            let entries = open.keyspace.range(from..to).take(limit).map(|entry| entry.into_inner());
            entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), Bytes::copy_from_slice(&value)))).collect()
        })
    }

    fn commit(&self, writes: Vec<Write>) -> Result<(), BoxError> {
        self.with(|open| open.commit(writes))
    }

    fn clear(&self) -> Result<(), BoxError> {
        let mut open = self.open.write().expect(UNPOISONED);
        *open = None;
        let removed = if self.path.is_dir() { fs::remove_dir_all(&self.path) } else { fs::remove_file(&self.path) };
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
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
            disk.with(Open::flush).unwrap();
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
        type Damage = fn(Vec<u8>) -> Option<Vec<u8>>;
        let damages: [Damage; 4] = [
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
            Disk::open(directory.path()).unwrap().with(|open| open.keyspace.remove(number_key(lost))).unwrap();
            assert_eq!(commits(directory.path()), 0);
        }
    }

    #[test]
    fn reads_see_the_last_commit_before_and_after_the_cache_is_written_or_emptied() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = Disk::open(directory.path()).unwrap();
        let mut model = std::collections::BTreeMap::new();
        for number in 0..300usize {
            let key = vec![1, (number * 7 % 50) as u8];
            let value = (number % 4 != 0).then(|| Bytes::from(vec![number as u8; 9]));
            disk.commit(vec![(key.clone(), value.clone())]).unwrap();
            model.insert(key, value);
            if number == 100 {
                drop(disk);
                disk = Disk::open(directory.path()).unwrap();
            } else if number % 90 == 0 {
                let live = model.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
                assert!(live.eq(disk.range(&[1], &[2], usize::MAX).unwrap()));
            }
            assert!(model.iter().all(|(key, value)| disk.get(key).unwrap() == *value));
            if number == 170 {
                disk.with(|open| {
                    open.batch.lock().unwrap().cached_bytes += CACHE_BYTES;
                    Ok(())
                })
                .unwrap();
            }
        }
    }

    #[test]
    fn a_directory_serves_one_instance() {
        let directory = tempfile::tempdir().unwrap();
        let _first = Disk::open(directory.path()).unwrap();
        assert!(Disk::open(directory.path()).err().unwrap().to_string().contains("another instance runs in it"));
    }
}
