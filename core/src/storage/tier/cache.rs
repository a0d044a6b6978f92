//! The pages, indexes and blocks of the tier that are in memory or on their way. Readers share them.
//!
//! An entry is found by an offset that it covers, so its parent may be evicted once it has led there. A reader thus
//! needs one entry at a time, and cannot wait for memory that it holds itself.
//!
//! Invariant: memory is reserved before a GET, in the order of arrival. It stays within the budget, unless a single
//! entry is larger. An entry that a reader has waited for stays until it is used, or for [`KEEP`]. A block stays
//! while a reader is working through it, or small fetches of many partitions would load it again for each.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use super::store::Store;
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{OperationIds, StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    log::segment::{Block, Row, RowKind},
    partition::Loss,
    time::Monotonic,
};

const KEEP: Duration = Duration::from_secs(5);
/// A block that was read in part waits this long for the next fetch. librdkafka pauses a second when its queue is full.
const HOLD: Duration = Duration::from_secs(2);
/// A slow reader holds a block against waiting readers for at most this long after its load.
const HOLD_MAX: Duration = Duration::from_secs(20);
/// A reader gets an error if its entry has not arrived after this long. The load goes on.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// An entry that nobody has asked for in this time is dropped.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// The pause after a failed GET grows by a second up to this.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A reader gets its error early once this many GETs in a row found its object missing or damaged.
const BAD_READS_MAX: u32 = 3;
/// The least that an entry is charged, which bounds their number.
const ENTRY_BYTES_MIN: usize = 16 << 10;
const LOADS_MAX: usize = 128;
/// More readers than this ask again when their requests time out.
const WAITING_MAX: usize = 10_000;

/// Sorts so that one search finds the entry of a level that covers an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) group: GroupId,
    level: Level,
    pub(super) end: Offset,
}

/// The levels of the manifest's tree, from its leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Block,
    Index,
    Page,
}

/// A GET in flight. Its entry may be gone.
#[derive(Debug)]
struct Load {
    key: Key,
    charge: usize,
}

/// A row, and where its bytes are.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) row: Row,
    pub(super) name: Arc<str>,
    pub(super) range: Range<u64>,
}

#[derive(Debug)]
pub(super) enum Content {
    Rows(Vec<Row>),
    Block(Block),
}

/// Why a read gets no batches now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Miss {
    /// The partition's watchers are woken when the read should be tried again.
    Loading,
    Failed,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) part: Part,
    /// How many blocks in a row were read to their end before this one.
    pub(super) streak: u32,
    state: State,
    /// A reader waits for it, has not used it yet, or will come back for the rest.
    is_needed: bool,
    /// Until then, only a reader that waits may evict it.
    kept_until: Monotonic,
    asked_at: Monotonic,
    first_asked_at: Monotonic,
    loaded_at: Monotonic,
    failures: u32,
    bad_reads: u32,
}

#[derive(Debug)]
enum State {
    Queued,
    Loading(OperationId),
    Paused(Monotonic),
    Loaded(Content),
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<Key, Entry>,
    queue: VecDeque<Key>,
    /// The loaded entries that are not needed, in the order of eviction.
    evictable: BTreeSet<(Monotonic, Key)>,
    loads: BTreeMap<OperationId, Load>,
    bytes: usize,
    budget_bytes: usize,
    now: Monotonic,
    /// The last time that any entry arrived.
    loaded_at: Monotonic,
}

impl Key {
    /// Sorts before all keys of the partition.
    pub(super) fn first(group: GroupId) -> Self {
        Self { group, level: Level::Block, end: Offset(0) }
    }
}

impl Part {
    /// A page, or the index of an object.
    pub(super) fn index(directory: &str, row: Row) -> Self {
        Self { row, name: format!("{directory}/{}", row.name()).into(), range: row.index_range() }
    }

    pub(super) fn lost(loss: &Loss) -> Self {
        Self { row: loss.row, name: loss.name.as_str().into(), range: loss.first_byte..loss.end_byte }
    }

    /// One of the `rows` that this part lists.
    pub(super) fn child(&self, directory: &str, rows: &[Row], nth: usize) -> Self {
        let row = rows[nth];
        if row.kind != RowKind::Block {
            return Self::index(directory, row);
        }
        let position: u64 = rows[..nth].iter().map(|block| block.bytes).sum();
        Self { row, name: self.name.clone(), range: position..position + row.bytes }
    }

    pub(super) fn request(&self) -> StoreAction {
        StoreAction::Get { name: self.name.to_string(), range: self.range.clone() }
    }

    /// `None` if the bytes are damaged.
    pub(super) fn content(&self, bytes: &Bytes) -> Option<Content> {
        match self.row.kind {
            RowKind::Block => Block::new(&self.row, bytes.clone()).map(Content::Block),
            RowKind::Object { .. } | RowKind::Page { .. } => self.row.children(bytes).map(Content::Rows),
        }
    }

    pub(super) fn key(&self, group: GroupId) -> Key {
        let level = match self.row.kind {
            RowKind::Block => Level::Block,
            RowKind::Object { .. } => Level::Index,
            RowKind::Page { .. } => Level::Page,
        };
        Key { group, level, end: self.row.end }
    }

    fn charge(&self) -> usize {
        ((self.range.end - self.range.start) as usize).max(ENTRY_BYTES_MIN)
    }
}

impl Entry {
    pub(super) fn content(&self) -> Option<&Content> {
        if let State::Loaded(content) = &self.state { Some(content) } else { None }
    }
}

impl Cache {
    pub(super) fn new(budget_bytes: usize) -> Self {
        Self { budget_bytes: limit!(TierCache, budget_bytes), ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn now(&self) -> Monotonic {
        self.now
    }

    pub(super) fn set_time(&mut self, now: Monotonic) {
        self.now = now;
    }

    pub(super) fn get(&self, key: Key) -> Option<&Entry> {
        self.entries.get(&key)
    }

    /// The smallest entry that covers the offset.
    pub(super) fn covering(&self, group: GroupId, offset: Offset) -> Option<&Entry> {
        [Level::Block, Level::Index, Level::Page].into_iter().find_map(|level| {
            let (key, entry) = self.entries.range(Key { group, level, end: offset.plus(1) }..).next()?;
            (key.group == group && key.level == level && entry.part.row.start <= offset).then_some(entry)
        })
    }

    /// Loads a part for a reader that waits, unless that is under way.
    pub(super) fn demand(&mut self, group: GroupId, part: Part) -> Miss {
        let key = part.key(group);
        let now = self.now;
        if self.queue.len() >= WAITING_MAX && !self.entries.contains_key(&key) {
            return Miss::Loading;
        }
        let entry = self.entries.entry(key).or_insert_with(|| new_entry(part, now));
        // The readers of a failing entry ask at every tick, so this one is new, and has not waited yet.
        if entry.failures > 0 && now.since(entry.asked_at) >= KEEP && matches!(entry.state, State::Paused(_)) {
            entry.first_asked_at = now;
        }
        entry.is_needed = true;
        entry.asked_at = now;
        if matches!(entry.state, State::Paused(until) if until <= now) {
            entry.state = State::Queued;
            self.queue.push_back(key);
        }
        // To wait in a queue that moves is no failure.
        if entry.failures == 0 && matches!(entry.state, State::Queued) {
            entry.first_asked_at = entry.first_asked_at.max(self.loaded_at);
        }
        let is_late = now.since(entry.first_asked_at) >= WAIT_MAX;
        if is_late || entry.bad_reads >= BAD_READS_MAX { Miss::Failed } else { Miss::Loading }
    }

    /// Loads a part that a reader will need, if there is room that nobody waits for. Returns whether it did.
    pub(super) fn read_ahead(&mut self, store: &mut Store, ids: &mut OperationIds, group: GroupId, part: Part) -> bool {
        let key = part.key(group);
        let charge = part.charge();
        let has_room = self.queue.is_empty() && charge <= self.budget_bytes && self.make_room(charge, self.now);
        if has_room {
            self.entries.insert(key, new_entry(part, self.now));
            self.load(store, ids, key);
        }
        has_room
    }

    /// Notes that a reader has used a loaded entry. `is_spent`: to its end.
    pub(super) fn used(&mut self, key: Key, is_spent: bool) {
        let entry = self.entries.get_mut(&key).expect("a reader uses an entry that it has just found");
        self.evictable.remove(&(entry.kept_until, key));
        entry.is_needed = false;
        entry.asked_at = self.now;
        entry.kept_until = if is_spent { self.now } else { self.now + KEEP };
        self.evictable.insert((entry.kept_until, key));
    }

    /// Keeps a block whose reader had no room for the rest of it.
    pub(super) fn hold(&mut self, key: Key) {
        let entry = self.entries.get_mut(&key).expect("a reader holds an entry that it has just read");
        if self.now.since(entry.loaded_at) < HOLD_MAX {
            self.evictable.remove(&(entry.kept_until, key));
            entry.is_needed = true;
            entry.kept_until = self.now + HOLD;
        }
    }

    pub(super) fn set_streak(&mut self, key: Key, streak: u32) {
        self.entries.entry(key).and_modify(|entry| entry.streak = entry.streak.max(streak));
    }

    /// Starts the loads that have room.
    pub(super) fn admit(&mut self, store: &mut Store, ids: &mut OperationIds) {
        while let Some(&key) = self.queue.front() {
            if !self.make_room(self.entries[&key].part.charge(), Monotonic(u64::MAX)) {
                return;
            }
            self.queue.pop_front();
            self.load(store, ids, key);
        }
    }

    /// Completes a GET. `None` if its entry is gone.
    pub(super) fn on_result(&mut self, id: OperationId, result: &StoreResult) -> Option<Key> {
        let Load { key, charge } = self.loads.remove(&id).expect("a load is known until it ends");
        self.bytes -= charge;
        let entry = self.entries.get_mut(&key).filter(|entry| matches!(entry.state, State::Loading(it) if it == id))?;
        let content = match result {
            Ok(StoreOutput::Bytes(bytes)) => entry.part.content(bytes),
            Ok(StoreOutput::Done | StoreOutput::Page(_)) => unreachable!("a GET returns bytes"),
            Err(_) => None,
        };
        if let Some(content) = content {
            self.bytes += charge;
            entry.state = State::Loaded(content);
            entry.kept_until = self.now + KEEP;
            self.evictable.extend((!entry.is_needed).then_some((entry.kept_until, key)));
            entry.loaded_at = self.now;
            self.loaded_at = self.now;
            return Some(key);
        }
        entry.state = State::Paused(self.now + PAUSE_MAX.min(Duration::from_secs(entry.failures.into())));
        entry.failures += 1;
        entry.bad_reads = if matches!(result, Ok(_) | Err(StoreError::NotFound)) { entry.bad_reads + 1 } else { 0 };
        Some(key)
    }

    /// Releases what no reader came for. Returns the partitions whose readers must try again, or get their error.
    pub(super) fn sweep(&mut self) -> BTreeSet<GroupId> {
        let now = self.now;
        let mut woken = BTreeSet::new();
        self.remove_where(|_, entry| now.since(entry.asked_at) >= IDLE_MAX);
        for (key, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.is_needed) {
            if entry.content().is_none() {
                let is_failing = entry.failures > 0 || now.since(entry.first_asked_at) >= WAIT_MAX;
                woken.extend(is_failing.then_some(key.group));
            } else if entry.kept_until <= now {
                entry.is_needed = false;
                self.evictable.insert((entry.kept_until, *key));
            }
        }
        woken
    }

    /// Drops the entries of a replica that is removed. Its successor may have another history.
    pub(super) fn forget(&mut self, group: GroupId) {
        if self.entries.range(Key::first(group)..).next().is_some_and(|(key, _)| key.group == group) {
            self.remove_where(|key, _| key.group == group);
        }
    }

    pub(super) fn assert_invariants(&self) {
        let loaded = self.entries.values().filter(|entry| entry.content().is_some()).map(|entry| entry.part.charge());
        let charges = Vec::from_iter(loaded.chain(self.loads.values().map(|load| load.charge)));
        assert_eq!(self.bytes, charges.iter().sum::<usize>(), "the tier's cache counts its entries and loads");
        assert!(self.bytes <= self.budget_bytes || charges.len() == 1, "the tier's cache stays within its budget");
    }

    fn remove_where(&mut self, is_gone: impl Fn(&Key, &Entry) -> bool) {
        self.entries.retain(|key, entry| {
            let is_gone = is_gone(key, entry);
            if is_gone && entry.content().is_some() {
                self.bytes -= entry.part.charge();
                self.evictable.remove(&(entry.kept_until, *key));
            }
            !is_gone
        });
        self.queue.retain(|key| self.entries.contains_key(key));
    }

    /// Evicts entries that are kept until `until` at most. Returns whether a load of `bytes` may start.
    fn make_room(&mut self, bytes: usize, until: Monotonic) -> bool {
        if self.loads.len() >= LOADS_MAX {
            return false;
        }
        while self.bytes > 0 && self.bytes + bytes > self.budget_bytes {
            let Some(&(at, key)) = self.evictable.first().filter(|(at, _)| *at <= until) else { return false };
            self.evictable.remove(&(at, key));
            self.bytes -= self.entries.remove(&key).expect("an evictable entry is loaded").part.charge();
        }
        true
    }

    fn load(&mut self, store: &mut Store, ids: &mut OperationIds, key: Key) {
        let entry = self.entries.get_mut(&key).expect("a load has its entry");
        let id = store.start(ids, StoreUser::Cache, entry.part.request());
        entry.state = State::Loading(id);
        self.bytes += entry.part.charge();
        self.loads.insert(id, Load { key, charge: entry.part.charge() });
    }
}

fn new_entry(part: Part, now: Monotonic) -> Entry {
    Entry {
        part,
        streak: 0,
        state: State::Paused(now),
        is_needed: false,
        kept_until: now,
        asked_at: now,
        first_asked_at: now,
        loaded_at: now,
        failures: 0,
        bad_reads: 0,
    }
}
