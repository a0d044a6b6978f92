//! Aggregates in tumbling, hopping and session windows.
//!
//! A window's key in the store is its [`Windowed`] key, which sorts by the end. A session store also lists the windows
//! of each key under [`SESSIONS`]. Invariant: a window is sent to `on_close` in the step that deletes it.

use std::{collections::BTreeSet, fmt, marker::PhantomData, sync::Arc, time::Duration};

use kauri_client::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    reduce,
    table::{Deletes, NoDeletes},
};
use crate::{
    BoxError, Codec, Entry, Record, Rekeyed, Result, Store, Stream, Topic,
    codec::split_i64,
    record::milliseconds,
    store::{EXPIRING_END, KeyRange, Typed},
    task::State,
    topic::encode_record,
    topology::{StoreKind, Variable, edge::Edge},
};

/// The first byte of a key's list of sessions. It is greater than that of any window.
const SESSIONS: u8 = 0xff;

/// The end and start of each session of a key.
type Sessions = BTreeSet<(i64, i64)>;

/// A key with its window, in milliseconds since 1970.
///
/// As a [`Codec`] it writes the end and the start as big-endian numbers, and then the key. So a range of a store's keys
/// is a range of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Windowed<K> {
    /// The key that the window's records share.
    pub key: K,
    /// The first time in the window, inclusive.
    pub start: i64,
    /// The first time after a tumbling or hopping window, or the last timestamp in a session.
    pub end: i64,
}

impl<C: Codec> Codec for Windowed<C> {
    type Item = Windowed<C::Item>;

    fn encode(Windowed { key, start, end }: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        bytes.extend([end.to_be_bytes(), start.to_be_bytes()].as_flattened());
        C::encode(key, bytes)
    }

    fn decode(bytes: &[u8]) -> Result<Self::Item, BoxError> {
        let (end, rest) = split_i64(bytes)?;
        let (start, key) = split_i64(rest)?;
        Ok(Windowed { key: C::decode(key)?, start, end })
    }
}

/// Where the key begins in the bytes of a [`Windowed`] key.
pub(crate) const KEY_START: usize = 16;

/// Windows that follow each other without overlap.
#[derive(Debug)]
pub enum Tumbling {}

impl Tumbling {
    /// Windows that begin at the multiples of `size` since 1970, in whole milliseconds, with no grace period.
    pub const fn of(size: Duration) -> TimeWindows {
        Hopping::of(size, size)
    }
}

/// Windows that overlap.
#[derive(Debug)]
pub enum Hopping {}

impl Hopping {
    /// A window begins at each multiple of `step`, which may not exceed `size`.
    pub const fn of(size: Duration, step: Duration) -> TimeWindows {
        TimeWindows { size: milliseconds(size), step: milliseconds(step), grace: 0 }
    }
}

/// [`Tumbling`] or [`Hopping`] windows: `start <= timestamp < end`, with starts that are multiples of the step.
///
/// A window closes when the *stream time*, the largest timestamp that has reached the operator in this partition, is
/// `end + grace`. An update has the largest timestamp in its window.
#[derive(Clone, Copy, Debug)]
pub struct TimeWindows {
    size: i64,
    step: i64,
    grace: i64,
}

impl TimeWindows {
    /// How long a window waits for records that are out of order. The default is zero.
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: milliseconds(grace), ..self }
    }
}

/// Windows of activity: a record merges with the sessions of its key that are within the gap.
///
/// A session closes when the stream time exceeds `end + gap + grace`. An update has the session's end as its timestamp.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    gap: i64,
    grace: i64,
}

impl Session {
    /// Sessions that end after more than `gap` without a record, in whole milliseconds, with no grace period.
    pub const fn with_gap(gap: Duration) -> Self {
        Self { gap: milliseconds(gap), grace: 0 }
    }

    /// How long a session waits for records that are out of order. The default is zero.
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: milliseconds(grace), ..self }
    }
}

type Late<K, V> = Box<dyn Fn(&mut State, Record<K, V>) -> Result<()> + Send + Sync>;

/// A stream that is about to be aggregated in windows `W`; made by [`Stream::window`].
///
/// A record that comes after one of its windows has closed is counted in [`Metrics::late`](crate::Metrics::late). It
/// still updates its windows that are open. Null values are aggregated like others, and an aggregate that the store's
/// codec writes as null empties its window.
#[must_use = "windows do nothing until they are aggregated"]
pub struct WindowedStream<K, V, W> {
    stream: Stream<K, V>,
    windows: W,
    late: Late<K, V>,
}

/// The aggregates of windows. `clone` it to get both the updates and the final results.
pub struct Windows<K, A, D = NoDeletes> {
    updates: Stream<Windowed<K>, Option<A>, Rekeyed>,
    closed: Stream<Windowed<K>, A, Rekeyed>,
    deletes: PhantomData<D>,
}

impl<K: Clone + 'static, V: 'static> Stream<K, V> {
    /// Divides the records of each key into [`Tumbling`], [`Hopping`] or [`Session`] windows.
    pub fn window<W>(self, windows: W) -> WindowedStream<K, V, W> {
        WindowedStream { stream: self, windows, late: Box::new(|_, _| Ok(())) }
    }
}

impl<K: Clone + 'static, V: 'static, W> WindowedStream<K, V, W> {
    /// Also writes late records to a topic.
    pub fn late_to<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, topic: Topic<KC, VC>) -> Self {
        let sink = self.stream.topology.graph().add_sink(topic.name());
        let late = move |state: &mut State, record| {
            encode_record::<KC, VC>(topic.name(), record).map(|raw| state.send(sink, raw))
        };
        Self { late: Box::new(late), ..self }
    }
}

impl<K: Clone + 'static, V: 'static> WindowedStream<K, V, TimeWindows> {
    /// The number of records of each key in each window.
    pub fn count(self, store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = u64>>) -> Windows<K, u64> {
        self.fold("count", store, |_, _, count| count.unwrap_or(0) + 1)
    }

    /// As [`Stream::reduce`], in each window.
    pub fn reduce(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = V>>,
        combine: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Windows<K, V>
    where
        V: Clone,
    {
        self.fold("reduce", store, move |_, value, accumulator| reduce(accumulator, value.clone(), &combine))
    }

    /// As [`Stream::aggregate`], in each window.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        self.fold("aggregate", store, move |key, value, accumulator| {
            add(key, value, accumulator.unwrap_or_else(|| initial.clone()))
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        self,
        label: &str,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Option<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        let Self { stream, windows: TimeWindows { size, step, grace }, late } = self;
        let mistake = format_args!("the windows of {} need a step from 1 ms up to their size", store.name());
        stream.topology.graph().require((1..=size).contains(&step), mistake);
        let (windows, open) = Windows::new(&stream, &format!("{label} in time windows"), store, grace, false);
        stream.feed(&windows.updates, move |state, record, next| {
            let Open { store, time, .. } = *open;
            let closed_end = state.raise(time, record.timestamp) - grace;
            let first = (record.timestamp - size + step).max(0) / step * step;
            for start in (first..=record.timestamp).step_by(step as usize).filter(|start| start + size > closed_end) {
                let window = Windowed { key: record.key.clone(), start, end: start + size };
                let key = store.encode_key(&window)?;
                let (old, before) = store.get(state, &key)?.unzip();
                let (new, timestamp) =
                    (add(&record.key, &record.value, old), record.timestamp.max(before.unwrap_or(0)));
                if AC::is_null(&new) {
                    store.delete(state, key);
                } else {
                    store.put(state, key, &new, timestamp)?;
                }
                next.send(state, record.derive(window, Some(new)).at(timestamp))?;
            }
            if first + size <= closed_end {
                state.counts.late += 1;
                late(state, record)?;
            }
            open.close(state)
        });
        windows
    }
}

impl<K: Clone + 'static, V: 'static> WindowedStream<K, V, Session> {
    /// The number of records in each session.
    pub fn count(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = u64>>,
    ) -> Windows<K, u64, Deletes> {
        self.aggregate(store, 0, |_, _, count| count + 1, |_, one, other| one + other)
    }

    /// Combines the results of merged sessions in their order, and then the record's value.
    pub fn reduce(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = V>>,
        combine: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Windows<K, V, Deletes>
    where
        V: Clone,
    {
        self.fold("reduce", store, move |_, value, merged| {
            reduce(merged.into_iter().reduce(&combine), value.clone(), &combine)
        })
    }

    /// Begins with `initial`, calls `merge(key, aggregate, other)` for each merged session in order, and then
    /// `add(key, value, aggregate)`.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
        merge: impl Fn(&K, A, A) -> A + Send + Sync + 'static,
    ) -> Windows<K, A, Deletes> {
        self.fold("aggregate", store, move |key, value, merged| {
            add(key, value, merged.into_iter().fold(initial.clone(), |all, one| merge(key, all, one)))
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        self,
        label: &str,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Vec<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A, Deletes> {
        let Self { stream, windows: Session { gap, grace }, late } = self;
        stream.topology.graph().require(gap > 0, format_args!("the sessions of {} need a gap of 1 ms", store.name()));
        let (windows, open) = Windows::new(&stream, &format!("{label} in sessions"), store, gap + grace + 1, true);
        stream.feed(&windows.updates, move |state, record, next| {
            let (Open { store, time, .. }, at) = (&*open, record.timestamp);
            let window = |(end, start)| Windowed { key: record.key.clone(), start, end };
            let list = list_key(&store.encode_key(&window((at, at)))?);
            let oldest_end = (state.get(*time) - gap - grace + 1).max(at - gap);
            let is_near = |(end, start): &(i64, i64)| *end >= oldest_end && *start <= at + gap;
            let (near, mut others): (Sessions, Sessions) = open.sessions(state, &list)?.into_iter().partition(is_near);
            let merged = near.iter().fold((at, at), |(end, start), near| (end.max(near.0), start.min(near.1)));
            if merged.0 < state.raise(*time, at) - gap - grace {
                state.counts.late += 1;
                return late(state, record);
            }
            let mut values = Vec::new();
            for old in near {
                let key = store.encode_key(&window(old))?;
                let missing = || store.unreadable(&"a listed session is missing".into());
                values.push(store.get(state, &key)?.ok_or_else(missing)?.0);
                if merged != (at, at) {
                    store.delete(state, key);
                    next.send(state, record.derive(window(old), None).at(old.0))?;
                }
            }
            // In its last millisecond a session merges no more. As in Kafka Streams, an equal one replaces it.
            state.counts.late += u64::from(others.remove(&merged));
            let (key, new) = (store.encode_key(&window(merged))?, add(&record.key, &record.value, values));
            if AC::is_null(&new) {
                store.delete(state, key);
            } else {
                store.put(state, key, &new, merged.0)?;
                others.insert(merged);
            }
            open.set_sessions(state, list, &others);
            next.send(state, record.derive(window(merged), Some(new)).at(merged.0))?;
            open.close(state)
        });
        windows
    }
}

impl<K: 'static, A: 'static> Windows<K, A, NoDeletes> {
    /// The new aggregate of each window that a record changes, by ascending start.
    pub fn updates(self) -> Stream<Windowed<K>, A, Rekeyed> {
        self.updates.then("updates", |state, record, next| {
            next.send(state, record.map(|key, value| (key, value.expect("only session windows emit deletions"))))
        })
    }
}

impl<K: 'static, A: 'static> Windows<K, A, Deletes> {
    /// For each record: `None` for each session that it merges, and then the aggregate of the new session.
    pub fn updates(self) -> Stream<Windowed<K>, Option<A>, Rekeyed> {
        self.updates.then("updates", |state, record, next| next.send(state, record)).with_nulls(Option::is_none)
    }
}

impl<K: 'static, A: 'static, D> Windows<K, A, D> {
    /// One record for each window when it closes, by ascending end, without headers.
    ///
    /// Only a later record of the same partition closes a window, unless [`App::idle_after`](crate::App::idle_after) is
    /// set.
    pub fn on_close(self) -> Stream<Windowed<K>, A, Rekeyed> {
        self.closed.then("on_close", |state, record, next| next.send(state, record))
    }

    /// Adds the operator's node, store and stream time. A window closes `delay` milliseconds after its end.
    fn new<V: 'static, KC: Codec<Item = K>, AC: Codec<Item = A>>(
        stream: &Stream<K, V>,
        label: &str,
        store: Store<Windowed<KC>, AC>,
        delay: i64,
        has_sessions: bool,
    ) -> (Self, Arc<Open<KC, AC>>) {
        let updates = stream.child(label, None);
        let (topology, node) = (&stream.topology, updates.node);
        let closed = Stream::new(topology.share(), node, Arc::new(Edge::new()));
        let time = topology.graph().add_durable(node, store.name().to_owned());
        let store = topology.store(node, store, StoreKind::Windows);
        let open = Arc::new(Open { store, time, delay, has_sessions, closed: Arc::clone(&closed.edge) });
        let shared = Arc::clone(&open);
        let advance = move |state: &mut State, to| {
            state.raise(time, to);
            shared.close(state)
        };
        topology.graph().at(node).stream_times.push((time, Box::new(advance)));
        // The record that has set the stream time is in a window that is still open.
        topology.graph().at(node).recoveries.push(Box::new(move |state| {
            let mut newest = -1;
            let note =
                |(_, value): Entry| store.decode_value(&value).map(|(_, timestamp)| newest = timestamp.max(newest));
            state.store(store.id).scan(KeyRange::between([], EXPIRING_END), note)?;
            state.raise(time, newest);
            Ok(())
        }));
        (Self { updates, closed, deletes: PhantomData }, open)
    }
}

/// The open windows of one operator.
struct Open<KC: Codec, AC: Codec> {
    store: Typed<Windowed<KC>, AC>,
    time: Variable,
    delay: i64,
    has_sessions: bool,
    closed: Arc<Edge<Windowed<KC::Item>, AC::Item>>,
}

impl<KC: Codec, AC: Codec> Open<KC, AC> {
    /// Deletes and sends the windows that the stream time has closed.
    fn close(&self, state: &mut State) -> Result<()> {
        let first_open_end = (state.get(self.time) - self.delay + 1).max(0);
        let (closed, has_more) = state.store(self.store.id).expire(&[], &first_open_end.to_be_bytes())?;
        if has_more {
            state.continue_later();
        }
        for (key, value) in closed {
            let window = self.store.decode_key(&key)?;
            if self.has_sessions {
                let mut sessions = self.sessions(state, &list_key(&key))?;
                sessions.remove(&(window.end, window.start));
                self.set_sessions(state, list_key(&key), &sessions);
            }
            if self.closed.has_operators() {
                let (value, timestamp) = self.store.decode_value(&value)?;
                self.closed.send(state, Record::new(window, value, timestamp))?;
            }
        }
        Ok(())
    }

    fn sessions(&self, state: &mut State, list: &[u8]) -> Result<Sessions> {
        let bytes = state.store(self.store.id).get(list)?.unwrap_or_default();
        let numbers = bytes.as_chunks().0.as_chunks().0;
        Ok(numbers.iter().map(|[end, start]| (i64::from_be_bytes(*end), i64::from_be_bytes(*start))).collect())
    }

    fn set_sessions(&self, state: &mut State, list: Vec<u8>, sessions: &Sessions) {
        let bytes: Bytes =
            sessions.iter().flat_map(|(end, start)| [end, start]).flat_map(|it| it.to_be_bytes()).collect();
        state.store(self.store.id).put(list, (!bytes.is_empty()).then_some(bytes));
    }
}

/// The key of the list of sessions, from the key of any window.
fn list_key(window: &[u8]) -> Vec<u8> {
    [&[SESSIONS], &window[KEY_START..]].concat()
}

impl<K: Clone + 'static, A: Clone + 'static, D> Clone for Windows<K, A, D> {
    fn clone(&self) -> Self {
        Self { updates: self.updates.clone(), closed: self.closed.clone(), deletes: PhantomData }
    }
}

impl<K, A, D> fmt::Debug for Windows<K, A, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Windows").field(&self.updates.node).finish()
    }
}

impl<K, V, W: fmt::Debug> fmt::Debug for WindowedStream<K, V, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WindowedStream").field(&self.windows).finish()
    }
}
