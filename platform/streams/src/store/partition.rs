//! The keys of a [`Storage`], and the committed state of one partition of one store.
//!
//! | Key | Value |
//! |---|---|
//! | 1 | the id of the instance |
//! | 2, store name, 0, partition | a [`Checkpoint`]; empty while the partition is being deleted |
//! | 3, store name, 0, partition, key | the value, as in the changelog |
//! | 4, store name, 0, partition | the build of the program that reads all its entries |
//!
//! Invariant: a partition that has entries has a checkpoint key.

use std::{
    borrow::Borrow,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use kauri_client::Bytes;

use super::{Entry, KeyRange, Storage, Write};
use crate::{Error, Result, codec::split_i64};

const INSTANCE: u8 = 1;
const CHECKPOINT: u8 = 2;
const ENTRY: u8 = 3;
const CHECKED: u8 = 4;
/// How many entries one write deletes.
const DELETES_MAX: usize = 10_000;

/// The point of the changelog that the local state has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) topic_id: [u8; 16],
    /// All committed records before this offset are applied.
    pub(crate) position: i64,
    /// No record from `position` on was written before this time, in milliseconds since 1970.
    pub(crate) current_at: i64,
}

impl Checkpoint {
    fn encode(self) -> Bytes {
        [&self.position.to_be_bytes()[..], &self.current_at.to_be_bytes(), &self.topic_id].concat().into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (position, rest) = split_i64(bytes).ok()?;
        let (current_at, topic_id) = split_i64(rest).ok()?;
        Some(Self { topic_id: topic_id.try_into().ok()?, position, current_at })
    }
}

#[derive(Clone)]
pub(crate) struct StorePartition {
    storage: Arc<dyn Storage>,
    /// The start of its entries' keys.
    prefix: Vec<u8>,
}

impl StorePartition {
    /// The limit of a key, which with its prefix fits a storage.
    pub(crate) const KEY_BYTES_MAX: usize = 65_000;

    pub(crate) fn new(storage: &Arc<dyn Storage>, store: &str, partition: i32) -> Self {
        let prefix = [&[ENTRY], store.as_bytes(), &[0], &partition.to_be_bytes()].concat();
        Self { storage: Arc::clone(storage), prefix }
    }

    /// The store's name and the partition of all local state, also of stores that the topology no longer has.
    pub(crate) fn list(storage: &dyn Storage) -> Result<Vec<(String, i32)>> {
        let name = |(key, _): Entry| {
            let (name, partition) = key[1..].split_last_chunk()?;
            Some((str::from_utf8(name.strip_suffix(&[0])?).ok()?.to_owned(), i32::from_be_bytes(*partition)))
        };
        let checkpoints = storage.range(&[CHECKPOINT], &[CHECKPOINT + 1], usize::MAX).map_err(Error::of_storage)?;
        Ok(checkpoints.into_iter().filter_map(name).collect())
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.storage.get(&self.entry_key(key)).map_err(Error::of_storage)
    }

    /// The first `limit` entries of the range.
    pub(crate) fn range(&self, range: &KeyRange, limit: usize) -> Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let to = range.to.as_ref().map_or_else(|| KeyRange::end_of_prefix(&self.prefix), |to| self.entry_key(to));
        let mut entries = self.storage.range(&self.entry_key(&range.from), &to, limit).map_err(Error::of_storage)?;
        entries.iter_mut().for_each(|(key, _)| drop(key.drain(..self.prefix.len())));
        Ok(entries)
    }

    pub(crate) fn checkpoint(&self) -> Result<Option<Checkpoint>> {
        let bytes = self.storage.get(&self.checkpoint_key()).map_err(Error::of_storage)?;
        Ok(bytes.as_deref().and_then(Checkpoint::decode))
    }

    pub(crate) fn is_checked_by(&self, build: &str) -> Result<bool> {
        let stored = self.storage.get(&self.checked_key()).map_err(Error::of_storage)?;
        Ok(stored.is_some_and(|stored| stored == build))
    }

    /// Notes that this build reads all entries, or with `None` that no build is known to.
    pub(crate) fn set_checked_by(&self, build: Option<&str>) -> Result<()> {
        let write = (self.checked_key(), build.map(|build| Bytes::copy_from_slice(build.as_bytes())));
        self.storage.commit(vec![write]).map_err(Error::of_storage)
    }

    /// Applies writes that the changelog holds before `checkpoint`. No key may occur twice.
    pub(crate) fn commit(
        &self,
        writes: impl IntoIterator<Item = (impl Borrow<[u8]>, Option<Bytes>)>,
        checkpoint: Checkpoint,
    ) -> Result<()> {
        self.write(writes, Some(checkpoint.encode()))
    }

    /// Deletes all entries and the checkpoint. If it is interrupted, the partition has no checkpoint.
    pub(crate) async fn delete(&self) -> Result<()> {
        self.set_checked_by(None)?;
        let mut rest = KeyRange::default();
        loop {
            let entries = self.range(&rest, DELETES_MAX)?;
            let Some((last, _)) = entries.last() else { return self.write(None::<Write>, None) };
            rest.from = KeyRange::after(last);
            self.write(entries.into_iter().map(|(key, _)| (key, None)), Some(Bytes::new()))?;
            tokio::task::yield_now().await;
        }
    }

    fn write(
        &self,
        entries: impl IntoIterator<Item = (impl Borrow<[u8]>, Option<Bytes>)>,
        checkpoint: Option<Bytes>,
    ) -> Result<()> {
        let entries = entries.into_iter().map(|(key, value)| (self.entry_key(key.borrow()), value));
        self.storage.commit(entries.chain([(self.checkpoint_key(), checkpoint)]).collect()).map_err(Error::of_storage)
    }

    fn entry_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }

    fn checked_key(&self) -> Vec<u8> {
        [&[CHECKED], &self.prefix[1..]].concat()
    }

    fn checkpoint_key(&self) -> Vec<u8> {
        [&[CHECKPOINT], &self.prefix[1..]].concat()
    }
}

/// The random id that this storage got at its first use.
pub(crate) fn instance_id(storage: &dyn Storage) -> Result<String> {
    if let Some(id) = storage.get(&[INSTANCE]).map_err(Error::of_storage)? {
        return Ok(String::from_utf8_lossy(&id).into_owned());
    }
    let id = new_instance_id();
    storage.commit(vec![(vec![INSTANCE], Some(id.clone().into()))]).map_err(Error::of_storage)?;
    Ok(id)
}

pub(crate) fn new_instance_id() -> String {
    // The standard library seeds its hashers from the operating system, and the simulator from its seed.
    format!("{:016x}", RandomState::new().hash_one(0))
}
