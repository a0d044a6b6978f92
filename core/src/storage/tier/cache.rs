//! The pages, indexes and blocks of the tier that are in memory or on their way. Readers share them.
//!
//! An entry is found by an offset that it covers, so its parent may be evicted once it has led there. A reader thus
//! needs one entry at a time, and cannot wait for memory that it holds itself.
//!
//! Invariant: memory is reserved before a GET, in the order of arrival. It stays within the budget, unless a single
//! entry is larger. An entry that a reader has waited for stays until it is used, or for [`KEEP`].

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use super::store::Store;
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{OperationIds, StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    log::segment::{Block, Row, RowKind},
    time::Monotonic,
};

const KEEP: Duration = Duration::from_secs(5);
/// A reader gets an error if its entry has not arrived after this long. The load goes on.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// An entry that nobody has asked for in this time is dropped.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// The pause after a failed GET grows by a second up to this.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// An object counts as lost after this many GETs in a row found it missing or damaged.
const BAD_READS_MAX: u32 = 3;
/// The least that an entry is charged, which bounds their number.
const ENTRY_BYTES_MIN: usize = 16 << 10;
const LOADS_MAX: usize = 128;
/// More readers than this ask again when their requests time out.
const WAITING_MAX: usize = 10_000;

/// The partition, the distance from the blocks (0 to 2), and the end offset.
pub(super) type Key = (GroupId, u8, Offset);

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
    /// A reader waits for it, or has not used it yet.
    is_needed: bool,
    /// Until then, only a reader that waits may evict it.
    kept_until: Monotonic,
    asked_at: Monotonic,
    first_asked_at: Monotonic,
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
    /// The GETs in flight, each with its charge. Their entries may be gone.
    loads: BTreeMap<OperationId, (Key, usize)>,
    bytes: usize,
    budget_bytes: usize,
    now: Monotonic,
}

impl Part {
    pub(super) fn key(&self, group: GroupId) -> Key {
        let level = match self.row.kind {
            RowKind::Block => 0,
            RowKind::Object { .. } => 1,
            RowKind::Page { .. } => 2,
        };
        (group, level, self.row.end)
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
        let at = |level| self.entries.range((group, level, offset.plus(1))..(group, level + 1, Offset(0))).next();
        (0..3).filter_map(at).map(|(_, entry)| entry).find(|entry| entry.part.row.start <= offset)
    }

    /// Loads a part for a reader that waits, unless that is under way.
    pub(super) fn demand(&mut self, group: GroupId, part: Part) -> Miss {
        let (key, now) = (part.key(group), self.now);
        if self.queue.len() >= WAITING_MAX && !self.entries.contains_key(&key) {
            return Miss::Loading;
        }
        let entry = self.entries.entry(key).or_insert_with(|| new_entry(part, now));
        // The readers of a failing entry ask at every tick, so this one is new, and has not waited yet.
        if entry.failures > 0 && now.since(entry.asked_at) >= KEEP && matches!(entry.state, State::Paused(_)) {
            entry.first_asked_at = now;
        }
        (entry.is_needed, entry.asked_at) = (true, now);
        if matches!(entry.state, State::Paused(until) if until <= now) {
            entry.state = State::Queued;
            self.queue.push_back(key);
        }
        let is_late = now.since(entry.first_asked_at) >= WAIT_MAX;
        if is_late || entry.bad_reads >= BAD_READS_MAX { Miss::Failed } else { Miss::Loading }
    }

    /// Loads a part that a reader will need, if there is room that nobody waits for. Returns whether it did.
    pub(super) fn read_ahead(&mut self, store: &mut Store, ids: &mut OperationIds, group: GroupId, part: Part) -> bool {
        let (key, charge) = (part.key(group), part.charge());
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
        (entry.is_needed, entry.asked_at) = (false, self.now);
        entry.kept_until = if is_spent { self.now } else { self.now + KEEP };
        self.evictable.insert((entry.kept_until, key));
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

    /// Completes a GET. Returns its entry, and whether that is loaded (`Some(true)`) or lost (`Some(false)`).
    pub(super) fn on_result(&mut self, id: OperationId, result: &StoreResult) -> Option<(Key, Option<bool>)> {
        let (key, charge) = self.loads.remove(&id).expect("a load is known until it ends");
        self.bytes -= charge;
        let entry = self.entries.get_mut(&key).filter(|entry| matches!(entry.state, State::Loading(it) if it == id))?;
        let row = &entry.part.row;
        let content = match result {
            Ok(StoreOutput::Bytes(bytes)) if key.1 == 0 => Block::new(row, bytes.clone()).map(Content::Block),
            Ok(StoreOutput::Bytes(bytes)) => row.children(bytes).map(Content::Rows),
            Ok(StoreOutput::Done | StoreOutput::Page(_)) => unreachable!("a GET returns bytes"),
            Err(_) => None,
        };
        if let Some(content) = content {
            self.bytes += charge;
            (entry.state, entry.kept_until) = (State::Loaded(content), self.now + KEEP);
            self.evictable.extend((!entry.is_needed).then_some((entry.kept_until, key)));
            return Some((key, Some(true)));
        }
        entry.state = State::Paused(self.now + PAUSE_MAX.min(Duration::from_secs(entry.failures.into())));
        entry.failures += 1;
        entry.bad_reads = if matches!(result, Ok(_) | Err(StoreError::NotFound)) { entry.bad_reads + 1 } else { 0 };
        Some((key, (entry.bad_reads >= BAD_READS_MAX).then_some(false)))
    }

    /// Releases what no reader came for. Returns the partitions whose readers must try again, or get their error.
    pub(super) fn sweep(&mut self) -> BTreeSet<GroupId> {
        let (now, mut woken) = (self.now, BTreeSet::new());
        self.remove_where(|_, entry| now.since(entry.asked_at) >= IDLE_MAX);
        for (key, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.is_needed) {
            if entry.content().is_none() {
                let is_failing = entry.failures > 0 || now.since(entry.first_asked_at) >= WAIT_MAX;
                woken.extend(is_failing.then_some(key.0));
            } else if entry.kept_until <= now {
                entry.is_needed = false;
                self.evictable.insert((entry.kept_until, *key));
            }
        }
        woken
    }

    /// Drops the entries of a replica that is removed. Its successor may have another history.
    pub(super) fn forget(&mut self, group: GroupId) {
        if self.entries.range((group, 0, Offset(0))..(group, 3, Offset(0))).next().is_some() {
            self.remove_where(|key, _| key.0 == group);
        }
    }

    pub(super) fn assert_invariants(&self) {
        let loaded = self.entries.values().filter(|entry| entry.content().is_some()).map(|entry| entry.part.charge());
        let charges = Vec::from_iter(loaded.chain(self.loads.values().map(|(_, charge)| *charge)));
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
        let Part { name, range, .. } = &entry.part;
        let id = store.start(ids, StoreUser::Cache, StoreAction::Get { name: name.to_string(), range: range.clone() });
        entry.state = State::Loading(id);
        self.bytes += entry.part.charge();
        self.loads.insert(id, (key, entry.part.charge()));
    }
}

fn new_entry(part: Part, now: Monotonic) -> Entry {
    let (state, kept_until, asked_at, first_asked_at) = (State::Paused(now), now, now, now);
    Entry { part, streak: 0, state, is_needed: false, kept_until, asked_at, first_asked_at, failures: 0, bad_reads: 0 }
}
