//! Reads the committed state of a store from outside of the topology.
//!
//! Invariant: a view reads only partitions whose tasks run in this instance, so never one that is half restored.

use std::{
    collections::BTreeSet,
    fmt,
    ops::RangeBounds,
    sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak},
};

use kauri_client::partition_of_key;

use crate::{
    Codec, Error, Result, Store,
    operator::window::KEY_START,
    store::{Entries, Entry, KeyRange, Storage, StorePartition, TIMES_END},
    task::TaskId,
    topology::{Graph, StoreKind},
};

/// How many entries [`View::range`] reads from each partition at a time.
const PAGE_ENTRIES: usize = 1000;

/// The local state of an instance, and the tasks whose part of it is complete.
pub(crate) struct Local {
    /// Weak, so that a view does not keep the state directory locked after its instance has ended.
    storage: Weak<dyn Storage>,
    running: RwLock<BTreeSet<TaskId>>,
}

impl Local {
    pub(crate) fn new(storage: &Arc<dyn Storage>) -> Arc<Self> {
        Arc::new(Self { storage: Arc::downgrade(storage), running: RwLock::default() })
    }

    /// A task cannot end while the guard lives.
    pub(crate) fn running(&self) -> RwLockReadGuard<'_, BTreeSet<TaskId>> {
        self.running.read().expect("no thread panics while it holds the lock of running tasks")
    }

    pub(crate) fn running_mut(&self) -> RwLockWriteGuard<'_, BTreeSet<TaskId>> {
        self.running.write().expect("no thread panics while it holds the lock of running tasks")
    }
}

/// The committed entries of a store that this instance has; made by [`Running::view`](crate::Running::view).
///
/// It may lag briefly behind the output. It holds only open windows. Clones are cheap.
pub struct View<K: 'static, V: 'static> {
    local: Arc<Local>,
    store: Arc<Entries<K, V>>,
    layout: Result<StoreLayout>,
}

#[derive(Clone, Copy)]
struct StoreLayout {
    subtopology: usize,
    partitions: i32,
    has_windows: bool,
}

impl<K: Codec, V: Codec> View<K, V> {
    /// `tasks` gives the number of tasks of a subtopology.
    pub(crate) fn new(local: &Arc<Local>, graph: &Graph, tasks: impl Fn(usize) -> i32, store: Store<K, V>) -> Self {
        let layout = match graph.store(store.name()) {
            None => Err(Error::Config(format!("the topology has no store {}", store.name()))),
            Some(spec) if !spec.kind.has_own_keys() => Err(Error::Config(format!(
                "the store {} belongs to a join or to timers, which have no view",
                spec.name
            ))),
            Some(spec) => Ok(StoreLayout {
                subtopology: spec.subtopology,
                partitions: tasks(spec.subtopology),
                has_windows: spec.kind == StoreKind::Windows,
            }),
        };
        Self { local: Arc::clone(local), store: Entries::new(store, &graph.changelog(store.name())), layout }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// [`Error::NotHere`] if this instance lacks the key and does not serve its partition. That partition is right if
    /// the input was partitioned by the same key bytes, as Kafka's Java client and Kauri's SDK do it.
    pub fn get(&self, key: &K::Item) -> Result<Option<V::Item>> {
        let layout = self.layout.clone()?;
        let key = self.store.encode_key(key)?;
        let record_key = if layout.has_windows { key.get(KEY_START..).unwrap_or_default() } else { &key };
        let key_partition = partition_of_key(record_key, layout.partitions);
        let running = self.local.running();
        let is_served =
            |partition: &i32| running.contains(&TaskId { partition: *partition, subtopology: layout.subtopology });
        // Another partitioner, or a function of `process`, may have put the key into any partition.
        for partition in (key_partition..layout.partitions).chain(0..key_partition).filter(is_served) {
            if let Some(value) = self.partition(partition)?.get(&key)? {
                return Ok(Some(self.store.decode_value(&value)?.0));
            }
        }
        if is_served(&key_partition) { Ok(None) } else { Err(Error::NotHere { partition: key_partition }) }
    }

    /// The entries with these keys in [this instance's partitions](Self::partitions), in the order of the keys' bytes.
    ///
    /// It reads pages while it is iterated, so it may see several commits. It ends with [`Error::NotHere`] if one of
    /// the partitions goes away meanwhile. Bounds are refused as by [`StoreAccess::range`](crate::StoreAccess::range).
    pub fn range(&self, keys: impl RangeBounds<K::Item>) -> impl Iterator<Item = Result<(K::Item, V::Item)>> {
        let partitions = self.partitions();
        // The keys that are still to be read. An error or an empty page leaves none.
        let mut rest = Some(self.stored_range(keys));
        let pages = std::iter::from_fn(move || {
            let range = match rest.take()? {
                Ok(range) => range,
                Err(error) => return Some(Err(error)),
            };
            let page = self.page(&partitions, &range);
            if let Ok(entries) = &page
                && let Some((last, _)) = entries.last()
            {
                rest = Some(Ok(KeyRange { from: KeyRange::after(last), ..range }));
            }
            Some(page)
        });
        pages.flat_map(|page| match page {
            Ok(entries) => entries.iter().map(|(key, value)| self.store.decode_entry(key, value)).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    /// The partitions that this instance serves now.
    pub fn partitions(&self) -> Vec<i32> {
        let is_own = |task: &&TaskId| self.layout.as_ref().is_ok_and(|layout| layout.subtopology == task.subtopology);
        self.local.running().iter().filter(is_own).map(|task| task.partition).collect()
    }

    fn stored_range(&self, keys: impl RangeBounds<K::Item>) -> Result<KeyRange> {
        let layout = self.layout.clone()?;
        let mut range = self.store.encode_range(keys)?;
        // Behind the windows, the operator has entries of its own.
        if layout.has_windows && range.to.as_deref().is_none_or(|to| *to > TIMES_END[..]) {
            range.to = Some(TIMES_END.to_vec());
        }
        Ok(range)
    }

    /// The first entries of a range, merged from these partitions.
    fn page(&self, partitions: &[i32], range: &KeyRange) -> Result<Vec<Entry>> {
        let subtopology = self.layout.clone()?.subtopology;
        let running = self.local.running();
        let mut entries = Vec::new();
        for &partition in partitions {
            if !running.contains(&TaskId { partition, subtopology }) {
                return Err(Error::NotHere { partition });
            }
            entries.extend(self.partition(partition)?.range(range, PAGE_ENTRIES)?);
        }
        entries.sort_by(|(one, _), (other, _)| one.cmp(other));
        // Behind this key, a partition may have entries that were not read.
        if let Some((last, _)) = entries.get(PAGE_ENTRIES - 1) {
            entries.truncate(entries.partition_point(|(key, _)| key <= last));
        }
        Ok(entries)
    }

    fn partition(&self, partition: i32) -> Result<StorePartition> {
        let storage = self.local.storage.upgrade().ok_or(Error::NotHere { partition })?;
        Ok(StorePartition::new(&storage, self.store.name(), partition))
    }
}

impl<K, V> Clone for View<K, V> {
    fn clone(&self) -> Self {
        Self { local: Arc::clone(&self.local), store: Arc::clone(&self.store), layout: self.layout.clone() }
    }
}

impl<K, V: Codec> fmt::Debug for View<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("View").field(&self.store.store).finish()
    }
}
