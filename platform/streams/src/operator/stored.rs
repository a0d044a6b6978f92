//! The store behind a table: its entries, their expiry, and their replaced values for lookups of delayed streams.
//!
//! Invariant: every write passes [`Stored::write`], which stores it before it sends the change.

use std::sync::{Arc, OnceLock};

use kauri_client::Bytes;

use super::{TIME_BYTES, key_prefix, key_text, split_key, table::Change, time_at};
use crate::{
    Codec, Record, Result, Topology,
    record::{Raw, TIME_MAX},
    store::{Encoded, KeyRange, Typed, split_value},
    task::{State, TimerName},
    topology::{Fate, NodeId, StoreId, StoreKind, TimerSpec, Timing, edge::Edge},
};

/// In a history: key and time, with the value before that time's first change, which is empty if there was none.
const REPLACED: &[u8] = &[0];
/// In a history: the same time and key, in the order in which they are forgotten.
const BY_TIME: &[u8] = &[1];
/// Where the table's key begins in such an entry.
const BY_TIME_KEY_START: usize = BY_TIME.len() + TIME_BYTES;

/// The timestamp of a record that looks a key up, and its time, which is greater if it is out of order.
#[derive(Clone, Copy)]
pub(super) struct AsOf {
    pub(super) timestamp: i64,
    pub(super) time: i64,
}

/// What a key has before a write. All fields are `None` if the store lacks the key.
pub(super) struct Previous<V> {
    /// The value and the timestamp as they are stored.
    pub(super) bytes: Option<Bytes>,
    pub(super) value: Option<V>,
    pub(super) timestamp: Option<i64>,
}

pub(super) struct Stored<KC: Codec, VC: Codec> {
    pub(super) store: Typed<KC, VC>,
    pub(super) node: NodeId,
    /// That of the input.
    delay: i64,
    changes: Arc<Edge<KC::Item, Change<VC::Item>>>,
    /// Each write as it is in the changelog, for copies in later subtopologies.
    pub(super) writes: Arc<Edge<Option<Bytes>, Option<Bytes>>>,
    is_looked_up: OnceLock<()>,
    history: OnceLock<StoreId>,
    expiry: OnceLock<Expiry>,
}

impl<KC: Codec, VC: Codec> Stored<KC, VC> {
    pub(super) fn new(
        topology: &Topology,
        node: NodeId,
        store: Typed<KC, VC>,
        changes: Arc<Edge<KC::Item, Change<VC::Item>>>,
    ) -> Arc<Self> {
        let writes = Arc::new(Edge::new());
        let history = OnceLock::new();
        let expiry = OnceLock::new();
        writes.allow_branches();
        let delay = topology.builder().delay(node);
        let stored =
            Arc::new(Self { store, node, delay, changes, writes, is_looked_up: OnceLock::new(), history, expiry });
        let shared = Arc::clone(&stored);
        let expire = move |state: &mut State, key: &[u8], before: Bytes| {
            let change = Change { old: Some(shared.store.decode_value(&before)?.0), new: None };
            let record = Record::new(shared.store.decode_key(key)?, change, (state.time() - delay).max(0));
            shared.write(state, key.to_vec(), Some(&before), record)
        };
        if let Some(expiry) = Expiry::add(topology, node, &stored.store, expire) {
            stored.expiry.get_or_init(|| expiry);
            topology.builder().set_timing(node, Timing::WithTimers);
        }
        stored
    }

    pub(super) fn read(&self, state: &mut State, key: &[u8]) -> Result<Previous<VC::Item>> {
        let bytes = state.store(self.store.id).get(key)?;
        let decoded = bytes.as_ref().map(|bytes| self.store.decode_value(bytes)).transpose()?;
        let (value, timestamp) = decoded.unzip();
        Ok(Previous { bytes, value, timestamp })
    }

    /// Stores the record's new value, and sends the record. `before` is [`Previous::bytes`].
    pub(super) fn write(
        &self,
        state: &mut State,
        key: Vec<u8>,
        before: Option<&Bytes>,
        record: Record<KC::Item, Change<VC::Item>>,
    ) -> Result<()> {
        let value = record.value.new.as_ref().map(|new| self.store.encode_value(new, record.timestamp)).transpose()?;
        // No lookup can precede a write that is made before the task has a time.
        if state.time() >= 0 {
            self.note_change(state, &key, record.timestamp);
            self.add_to_history(state, &key, before, record.timestamp)?;
        }
        if value.is_some()
            && let Some(expiry) = self.expiry.get()
        {
            expiry.note_write(state, &key, before, record.timestamp);
        }
        if self.writes.has_operators() {
            let write: Raw = record.derive(Some(Bytes::copy_from_slice(&key)), value.clone());
            self.writes.send(state, write)?;
        }
        match value {
            Some(value) => self.store.put_encoded(state, key, value)?,
            None => self.store.delete(state, key),
        }
        self.changes.send(state, record)
    }

    /// Reports a change that is out of order, if a lookup may have missed it.
    fn note_change(&self, state: &mut State, key: &[u8], timestamp: i64) {
        if self.is_looked_up.get().is_none() {
            return;
        }
        let last = state.last_use(self.store.id, key);
        last.changed = last.changed.max(timestamp);
        // With a history, the lookup that misses this change may be yet to come.
        let is_missed = last.looked_up >= timestamp || self.history.get().is_some();
        if is_missed && timestamp < state.time() - self.delay {
            state.note_doubtful_lookup(self.store.name());
        }
    }

    /// Keeps the value that a change replaces, if the table has a history.
    fn add_to_history(&self, state: &mut State, key: &[u8], before: Option<&Bytes>, timestamp: i64) -> Result<()> {
        let Some(&history) = self.history.get() else { return Ok(()) };
        let time = state.time_of(timestamp, self.delay);
        // Lookups of earlier times need only the value before the first change.
        if replaced_since(state, history, key, time)?.is_none() {
            let history = state.store(history);
            let time = time.to_be_bytes();
            history.put([&key_prefix(REPLACED, key)[..], &time].concat(), Some(before.cloned().unwrap_or_default()));
            history.put([BY_TIME, &time, key].concat(), Some(Bytes::new()));
        }
        Ok(())
    }

    /// The value and its timestamp, now or after all changes up to the time `as_of`.
    pub(super) fn get(
        &self,
        state: &mut State,
        key: &KC::Item,
        as_of: Option<AsOf>,
    ) -> Result<Option<(VC::Item, i64)>> {
        let key = self.store.encode_key(key)?;
        if let Some(AsOf { timestamp, time }) = as_of {
            let last = state.last_use(self.store.id, &key);
            last.looked_up = last.looked_up.max(timestamp);
            // The record is out of order, and may see a row that is newer than itself.
            if timestamp < time.min(last.changed) {
                state.note_doubtful_lookup(self.store.name());
            }
        }
        if let Some(&history) = self.history.get()
            && let Some(AsOf { time, .. }) = as_of
            && time < state.time()
            && let Some(bytes) = replaced_since(state, history, &key, time + 1)?
        {
            return (!bytes.is_empty()).then(|| self.store.decode_value(&bytes)).transpose();
        }
        self.store.get(state, &key)
    }

    /// Keeps replaced values for at least this many milliseconds.
    pub(super) fn keep_history(&self, topology: &Topology, milliseconds: i64) {
        self.is_looked_up.get_or_init(|| ());
        if milliseconds == 0 {
            return;
        }
        let history = *self.history.get_or_init(|| {
            let store = topology.side_store(self.node, self.store.name(), "history", StoreKind::Side);
            topology.builder().graph.stores[store.0].check = Some(self.store.entries.check(replaced_value));
            let fire = Box::new(move |state: &mut State, entry: &[u8], _: &[u8], _| {
                let (time, key) = entry[BY_TIME.len()..].split_at(TIME_BYTES);
                state.store(store).put([&key_prefix(REPLACED, key), time].concat(), None);
                Ok(())
            });
            let describe = |entry: &[u8]| TimerName {
                text: format!("a replaced value of {}", key_text(entry.get(BY_TIME_KEY_START..))),
                key: BY_TIME_KEY_START..entry.len(),
            };
            topology
                .builder()
                .add_timer(self.node, TimerSpec { store, tag: BY_TIME, delay: 0, rank: 0, describe, fire });
            store
        });
        topology.builder().delay_timers(history, milliseconds);
    }
}

fn replaced_value<'a>(entry: &'a [u8], value: &'a [u8]) -> Option<Encoded<'a>> {
    let (key, _) = split_key(entry.strip_prefix(REPLACED)?)?;
    (!value.is_empty()).then_some(Encoded { key, value })
}

/// The value before the key's first change at `time` or later, if there was such a change.
fn replaced_since(state: &mut State, history: StoreId, key: &[u8], time: i64) -> Result<Option<Bytes>> {
    let prefix = key_prefix(REPLACED, key);
    let at = |time: i64| [&prefix[..], &time.to_be_bytes()].concat();
    // No change is later than the running step, and a range costs more.
    if time == state.time() {
        return state.store(history).get(&at(time));
    }
    let mut rest = Some(KeyRange::between(at(time), at(i64::MAX)));
    while let Some(range) = rest {
        let mut page = state.store(history).page(&range, 1)?;
        if let Some((_, bytes)) = page.entries.pop() {
            return Ok(Some(bytes));
        }
        rest = page.rest;
    }
    Ok(None)
}

/// The timers of a store with [`Store::expire_after`](crate::Store::expire_after).
///
/// A key gets a timer when it is inserted, and not at each write. When it fires, the entry expires or gets a later one.
/// It has the entry's timestamp and not its due time, so a changed age applies to all entries.
#[derive(Clone, Copy)]
pub(super) struct Expiry {
    timers: StoreId,
    /// How far the time must be beyond an entry's timestamp.
    age: i64,
}

impl Expiry {
    /// `expire` gets a key and its stored bytes, and must delete them.
    pub(super) fn add<KC: Codec, VC: Codec>(
        topology: &Topology,
        node: NodeId,
        store: &Typed<KC, VC>,
        expire: impl Fn(&mut State, &[u8], Bytes) -> Result<()> + Send + Sync + 'static,
    ) -> Option<Self> {
        let age = (store.store.expiry? + topology.builder().delay(node)).min(TIME_MAX);
        let expiry = Self { timers: topology.side_store(node, store.name(), "expiry", StoreKind::Side), age };
        let store = store.clone();
        let fire = Box::new(move |state: &mut State, entry: &[u8], _: &[u8], fate: Fate| {
            let key = &entry[TIME_BYTES..];
            // A deletion leaves the key's timer behind.
            let Some(bytes) = state.store(store.id).get(key)? else { return Ok(()) };
            if fate == Fate::Skipped {
                return Ok(());
            }
            let (_, timestamp) = split_value(&bytes).map_err(|error| store.unreadable(error))?;
            if timestamp + age <= state.time() {
                return expire(state, key, bytes);
            }
            expiry.schedule(state, key, timestamp);
            Ok(())
        });
        let describe = |entry: &[u8]| TimerName {
            text: format!("the expiry of {} as of {}", key_text(entry.get(TIME_BYTES..)), time_at(entry, 0)),
            key: TIME_BYTES..entry.len(),
        };
        topology
            .builder()
            .add_timer(node, TimerSpec { store: expiry.timers, tag: &[], delay: age, rank: 0, describe, fire });
        Some(expiry)
    }

    /// Gives a key a timer, unless it has one that fires soon enough. `before` are the stored bytes that are replaced.
    pub(super) fn note_write(self, state: &mut State, key: &[u8], before: Option<&Bytes>, timestamp: i64) {
        // The timer of an entry from the future would keep its successors until then.
        let is_from_future =
            |bytes: &Bytes| split_value(bytes).is_ok_and(|(_, at)| at > timestamp && state.is_ahead(at));
        if before.is_none_or(is_from_future) {
            self.schedule(state, key, timestamp);
        }
    }

    fn schedule(self, state: &mut State, key: &[u8], timestamp: i64) {
        // The timer of an entry that is too old already fires in the next millisecond.
        let since = timestamp.max(state.time() + 1 - self.age);
        state.store(self.timers).put([&since.to_be_bytes(), key].concat(), Some(Bytes::new()));
    }
}
