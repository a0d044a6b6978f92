//! The writes of the open transaction to one partition of a store.
//!
//! Invariant: reads see the writes, and the storage sees none of them before [`Overlay::commit`].

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use kauri_client::Bytes;

use super::{Checkpoint, Entry, KeyRange, StorePartition, short::Short};
use crate::{Result, codec::split_i64};

/// The memory that an entry takes beside its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// How many keys a queue loads at a time. It holds twice as many at most.
const QUEUE_KEYS: usize = if cfg!(test) { 2 } else { 1000 };
/// How many entries a scan reads at a time.
const SCAN_ENTRIES: usize = 1000;
/// The key of [`Overlay::number`]. Other keys of such a store begin with a small tag, a timestamp, 0xfd or 0xff.
const NUMBER_KEY: [u8; 1] = [0xfe];
/// The keys that begin with a timestamp are less than this one.
pub(crate) const TIMES_END: [u8; 1] = [0x80];

pub(crate) struct Overlay {
    committed: StorePartition,
    checkpoint: Checkpoint,
    /// `None` is a deletion.
    writes: BTreeMap<Short, Option<Short>>,
    bytes: usize,
    /// What the writes since the last `keep` have replaced in `writes`, oldest first.
    undo: Vec<Undo>,
    queues: Vec<Queue>,
    /// Caches [`Overlay::number`].
    number: Option<i64>,
}

struct Undo {
    key: Short,
    replaced: KeyState,
}

/// What the open transaction has done to a key.
enum KeyState {
    Untouched,
    Deleted,
    Written(Short),
}

impl KeyState {
    fn after_write(value: Option<Short>) -> Self {
        value.map_or(Self::Deleted, Self::Written)
    }

    /// The memory that it takes among the writes.
    fn bytes(&self, key_bytes: usize) -> usize {
        match self {
            Self::Untouched => 0,
            Self::Deleted => ENTRY_OVERHEAD_BYTES + key_bytes,
            Self::Written(value) => ENTRY_OVERHEAD_BYTES + key_bytes + value.len(),
        }
    }
}

/// The first keys that consist of a tag, a timestamp and more. It spares each step a search through tombstones.
struct Queue {
    tag: &'static [u8],
    /// All keys of the queue that are less than `loaded_to`.
    keys: BTreeSet<Vec<u8>>,
    loaded_to: Vec<u8>,
    /// The store has no further keys of the queue.
    is_whole: bool,
}

impl Queue {
    fn insert(&mut self, key: &[u8]) {
        // Most writes repeat a key, and need no copy of it.
        if self.keys.contains(key) {
            return;
        }
        self.keys.insert(key.to_vec());
        if self.keys.len() > 2 * QUEUE_KEYS {
            self.loaded_to = self.keys.pop_last().expect("the queue has keys");
            self.is_whole = false;
        }
    }
}

/// The first entries of a range. There may be none although more follow.
pub(crate) struct Page {
    pub(crate) entries: Vec<Entry>,
    pub(crate) rest: Option<KeyRange>,
}

impl Overlay {
    pub(crate) fn new(committed: StorePartition, checkpoint: Checkpoint) -> Self {
        Self {
            committed,
            checkpoint,
            writes: BTreeMap::new(),
            bytes: 0,
            undo: Vec::new(),
            queues: Vec::new(),
            number: None,
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.writes.get(&Short::of(key)) {
            Some(written) => Ok(written.as_ref().map(Short::to_bytes)),
            None => self.committed.get(key),
        }
    }

    /// Looks at `limit` committed entries and `limit` writes at most.
    pub(crate) fn page(&self, range: &KeyRange, limit: usize) -> Result<Page> {
        if range.is_empty() {
            return Ok(Page { entries: Vec::new(), rest: None });
        }
        let committed = self.committed.range(range, limit)?.into_iter().map(|(key, value)| (key, Some(value)));
        let to = range.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let written = self.writes.range::<[u8], _>((Bound::Included(&*range.from), to)).take(limit);
        let mut merged: BTreeMap<_, _> = committed.collect();
        merged.extend(written.map(|(key, value)| (key.to_vec(), value.as_ref().map(Short::to_bytes))));
        // Only the first `limit` keys are certain to be complete: either side may have more behind its last one.
        let rest =
            merged.keys().nth(limit - 1).map(|last| KeyRange { from: KeyRange::after(last), to: range.to.clone() });
        let entries = merged.into_iter().take(limit).filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(Page { entries, rest })
    }

    /// Visits all entries of a range in order.
    pub(crate) fn scan(&self, range: KeyRange, mut visit: impl FnMut(Entry) -> Result<()>) -> Result<()> {
        let mut rest = Some(range);
        while let Some(range) = rest {
            let page = self.page(&range, SCAN_ENTRIES)?;
            for entry in page.entries {
                visit(entry)?;
            }
            rest = page.rest;
        }
        Ok(())
    }

    /// The least key that consists of `tag`, a timestamp and more, with that timestamp.
    pub(crate) fn first(&mut self, tag: &'static [u8]) -> Result<Option<(i64, &[u8])>> {
        let index = self.queue_index(tag);
        // A page is empty if the transaction has deleted all its keys.
        while self.queues[index].keys.is_empty() && !self.queues[index].is_whole {
            let end = [tag, &TIMES_END].concat();
            let page = self.page(&KeyRange::between(&*self.queues[index].loaded_to, &*end), QUEUE_KEYS)?;
            let keys = page.entries.into_iter().map(|(key, _)| key).collect();
            let is_whole = page.rest.is_none();
            self.queues[index] = Queue { tag, keys, loaded_to: page.rest.map_or(end, |rest| rest.from), is_whole };
        }
        let Some(key) = self.queues[index].keys.first() else { return Ok(None) };
        let timestamp = split_i64(&key[tag.len()..]).map_or(0, |(timestamp, _)| timestamp);
        Ok(Some((timestamp, key)))
    }

    /// Adds the queue at the first use of its tag.
    fn queue_index(&mut self, tag: &'static [u8]) -> usize {
        if let Some(index) = self.queues.iter().position(|queue| queue.tag == tag) {
            return index;
        }
        self.queues.push(Queue { tag, keys: BTreeSet::new(), loaded_to: tag.to_vec(), is_whole: false });
        self.queues.len() - 1
    }

    /// The one number that the store's operator keeps beside its entries. It starts as -1.
    pub(crate) fn number(&mut self) -> Result<i64> {
        if let Some(number) = self.number {
            return Ok(number);
        }
        let stored = self.get(&NUMBER_KEY)?.and_then(|bytes| Some(split_i64(&bytes).ok()?.0));
        Ok(*self.number.insert(stored.unwrap_or(-1)))
    }

    pub(crate) fn set_number(&mut self, number: i64) {
        if self.number.replace(number) != Some(number) {
            self.put(NUMBER_KEY.into(), Some(Bytes::copy_from_slice(&number.to_be_bytes())));
        }
    }

    /// `None` deletes the key.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Option<Bytes>) {
        for queue in self.queues.iter_mut().filter(|queue| *queue.tag <= *key && key < queue.loaded_to) {
            if value.is_none() {
                queue.keys.remove(&key);
            } else {
                queue.insert(&key);
            }
        }
        let key = Short::of(&key);
        let replaced = self.replace(key.clone(), KeyState::after_write(value.map(Short::from)));
        self.undo.push(Undo { key, replaced });
    }

    /// Makes the writes so far safe from [`Overlay::undo`].
    pub(crate) fn keep(&mut self) {
        self.undo.clear();
    }

    pub(crate) fn undo(&mut self) {
        if !self.undo.is_empty() {
            // These caches may have undone writes, and are loaded again.
            self.queues = Vec::new();
            self.number = None;
        }
        while let Some(Undo { key, replaced }) = self.undo.pop() {
            self.replace(key, replaced);
        }
    }

    /// The last write to each key.
    pub(crate) fn writes(&self) -> impl ExactSizeIterator<Item = (&[u8], Option<&[u8]>)> {
        self.writes.iter().map(|(key, value)| (&**key, value.as_deref()))
    }

    /// An estimate of the memory that the writes take; zero only if there are none.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// An offset that the changelog will have reached once the writes are committed.
    pub(crate) fn least_changelog_end(&self) -> i64 {
        self.checkpoint.position + i64::from(!self.writes.is_empty())
    }

    /// Moves the writes into the storage. `last_offset` is that of the last one in the changelog, if it is known.
    pub(crate) fn commit(&mut self, last_offset: Option<i64>, wall_ms: i64) -> Result<()> {
        if self.writes.is_empty() {
            return Ok(());
        }
        // An older checkpoint is safe: a restore applies the same writes again.
        if let Some(offset) = last_offset {
            self.checkpoint = Checkpoint { position: offset + 1, current_at: wall_ms, ..self.checkpoint };
        }
        self.bytes = 0;
        let writes = std::mem::take(&mut self.writes).into_iter();
        self.committed.commit(writes.map(|(key, value)| (key, value.as_ref().map(Short::to_bytes))), self.checkpoint)
    }

    fn replace(&mut self, key: Short, new: KeyState) -> KeyState {
        let key_bytes = key.len();
        self.bytes += new.bytes(key_bytes);
        let replaced = match new {
            KeyState::Untouched => self.writes.remove(&key),
            KeyState::Deleted => self.writes.insert(key, None),
            KeyState::Written(value) => self.writes.insert(key, Some(value)),
        };
        let replaced = replaced.map_or(KeyState::Untouched, KeyState::after_write);
        self.bytes -= replaced.bytes(key_bytes);
        replaced
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::store::{Memory, Storage};

    proptest! {
        #[test]
        fn reads_equal_a_map_through_commits_undos_and_queues(
            steps in prop::collection::vec((0..10u8, prop::collection::vec(prop_oneof![0..2u8, 254..=255u8], 0..3)), 0..80),
            limit in 1..5usize,
        ) {
            let storage: Arc<dyn Storage> = Arc::new(Memory::default());
            let [before, own, after] = [254, 255, 256].map(|partition| StorePartition::new(&storage, "s", partition));
            for neighbour in [before, after] {
                neighbour.commit([(vec![], Some(Bytes::new()))], Checkpoint::default()).unwrap();
            }
            let mut overlay = Overlay::new(own, Checkpoint::default());
            let mut model = BTreeMap::<Vec<u8>, Bytes>::new();
            let mut kept = BTreeMap::new();
            for (number, (action, key)) in steps.into_iter().enumerate() {
                match action {
                    0 | 1 => {
                        overlay.keep();
                        kept = model.clone();
                        if action == 0 {
                            overlay.commit(None, 0).unwrap();
                        }
                    }
                    2 => {
                        overlay.undo();
                        model = kept.clone();
                    }
                    3 => {
                        let first = overlay.first(&[]).unwrap().map(|(_, key)| key.to_vec());
                        prop_assert_eq!(first.as_ref(), model.keys().next().filter(|key| ***key < TIMES_END[..]));
                        model.remove(first.as_ref().unwrap_or(&key));
                        overlay.put(first.unwrap_or(key.clone()), None);
                    }
                    4 | 5 => {
                        model.remove(&key);
                        overlay.put(key.clone(), None);
                    }
                    _ => {
                        model.insert(key.clone(), Bytes::from(number.to_string()));
                        overlay.put(key.clone(), Some(number.to_string().into()));
                    }
                }
                let mut seen = Vec::new();
                let mut rest = Some(KeyRange::default());
                while let Some(range) = rest {
                    let page = overlay.page(&range, limit).unwrap();
                    seen.extend(page.entries);
                    rest = page.rest;
                }
                prop_assert_eq!(seen, Vec::from_iter(model.clone()));
                prop_assert_eq!(overlay.get(&key).unwrap(), model.get(&key).cloned());
                prop_assert_eq!(overlay.bytes() == 0, overlay.writes().len() == 0);
            }
        }
    }
}
