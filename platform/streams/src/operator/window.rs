//! Aggregates in tumbling, hopping and session windows.
//!
//! A window's key in the store is its [`Windowed`] key, which sorts by the end. A session store also lists the windows
//! of each key under [`SESSIONS`], where a closed one stays for one more gap. Invariant: a window is sent to `on_close` in the step that deletes it. The store's
//! number is the last end that has closed, so none opens again, even after the grace was raised or offsets were set.

use std::{collections::BTreeSet, fmt, marker::PhantomData, sync::Arc, time::Duration};

use kauri_client::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    key_text, reduce,
    table::{Deletes, NoDeletes},
    time_at,
};
use crate::{
    BoxError, Codec, Keyed, Record, Rekeyed, Result, Store, Stream, Subject, Topic,
    codec::split_i64,
    record::milliseconds,
    store::Typed,
    task::State,
    topology::{StoreKind, TimerSpec, Timing, edge::Edge},
};

/// How many hopping windows one record may be in. Each costs a write.
const OVERLAP_MAX: i64 = 100_000;
/// The first byte of a key's list of sessions. It is greater than that of any window.
const SESSIONS: u8 = 0xff;
/// The tag of the timers that remove closed sessions from their lists.
const CLOSED: &[u8] = &[0xfd];
/// The start of a closed session in its list.
const NO_START: i64 = -1;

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

    fn standard() -> Option<Self> {
        Some(Self { key: C::standard()?, start: 0, end: 0 })
    }

    fn keeps_order(bounds: [Option<&[u8]>; 2], is_in_tuple: bool) -> bool {
        let [from, to] = bounds.map(|bound| bound?.get(..KEY_START));
        !is_in_tuple
            && bounds.iter().flatten().all(|bound| time_at(bound, 0) >= 0 && time_at(bound, 8) >= 0)
            && (from != to || C::keeps_order(bounds.map(|bound| bound?.get(KEY_START..)), false))
    }

    fn format() -> String {
        format!("Windowed<{}>", C::format())
    }

    fn encode(&self, subject: Subject<'_>, item: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        bytes.extend([item.end.to_be_bytes(), item.start.to_be_bytes()].as_flattened());
        self.key.encode(subject, &item.key, bytes)
    }

    fn decode(&self, subject: Subject<'_>, bytes: &[u8]) -> Result<Self::Item, BoxError> {
        let (end, rest) = split_i64(bytes)?;
        let (start, key) = split_i64(rest)?;
        Ok(Windowed { key: self.key.decode(subject, key)?, start, end })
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
/// A window closes when the time of all partitions before it has reached `end + grace`. An update has the largest
/// timestamp in its window, and the final result has `end - 1`.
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
/// A session closes when the time exceeds `end + gap + grace`. An update has the session's end as its timestamp.
/// A record is late if it is near a closed session, or older than `gap + grace` and before all open sessions near it.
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
/// still updates its windows that are open. Null values are aggregated like others.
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
    /// How long after its timestamp a final result comes, beside the delay of the input.
    close_delay: i64,
    deletes: PhantomData<D>,
}

impl<K: Clone + 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Divides the records of each key into [`Tumbling`], [`Hopping`] or [`Session`] windows.
    pub fn window<W>(self, windows: W) -> WindowedStream<K, V, W>
    where
        P: Keyed,
    {
        WindowedStream {
            stream: Stream::new(self.topology, self.node, self.edge),
            windows,
            late: Box::new(|_, _| Ok(())),
        }
    }
}

impl<K: Clone + 'static, V: 'static, W> WindowedStream<K, V, W> {
    /// Also writes late records to a topic.
    pub fn late_to<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, topic: Topic<KC, VC>) -> Self {
        let format = self.stream.topology.format(topic, topic.name());
        let sink = self.stream.topology.builder().add_sink(topic.name());
        let late = move |state: &mut State, record| format.encode(record).map(|raw| state.send(sink, raw));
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
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        self.fold("aggregate", store, move |key, value, accumulator| {
            add(accumulator.unwrap_or_else(|| initial.clone()), key, value)
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        self,
        label: &str,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Option<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        let Self { stream, windows: TimeWindows { size, step, grace }, late } = self;
        let is_valid = (1..=size).contains(&step) && size / step <= OVERLAP_MAX;
        let mistake =
            format_args!("the windows of {} need a step from 1/{OVERLAP_MAX} of their size up to it", store.name());
        stream.topology.builder().require(is_valid, mistake);
        let operator = format!("{label} in windows of {size} ms every {step} ms");
        let (windows, open) = Windows::new(&stream, (label, &operator), store, grace, false);
        stream.feed(&windows.updates, move |state, record, next| {
            let (store, closed_end) = (&open.store, open.closed_end(state, size, step)?);
            let first = (record.timestamp - size + step).max(0) / step * step;
            for start in (first..=record.timestamp).step_by(step as usize).filter(|start| start + size > closed_end) {
                let window = Windowed { key: record.key.clone(), start, end: start + size };
                let key = store.encode_key(&window)?;
                let (old, before) = store.get(state, &key)?.unzip();
                let (new, timestamp) =
                    (add(&record.key, &record.value, old), record.timestamp.max(before.unwrap_or(0)));
                store.put(state, key, &new, timestamp)?;
                next.send(state, record.derive(window, Some(new)).at(timestamp))?;
            }
            if first + size <= closed_end {
                state.counts.late += 1;
                late(state, record)?;
            }
            Ok(())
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
        self.fold("count", store, |_, _, merged| merged.into_iter().sum::<u64>() + 1)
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

    /// A new session begins with `initial`, and each record calls `add(aggregate, key, value)`. One that connects two
    /// sessions first calls `merge(earlier, later)`.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
        merge: impl Fn(A, A) -> A + Send + Sync + 'static,
    ) -> Windows<K, A, Deletes> {
        self.fold("aggregate", store, move |key, value, merged| {
            add(merged.into_iter().reduce(&merge).unwrap_or_else(|| initial.clone()), key, value)
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        self,
        label: &str,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Vec<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A, Deletes> {
        let Self { stream, windows: Session { gap, grace }, late } = self;
        stream.topology.builder().require(gap > 0, format_args!("the sessions of {} need a gap of 1 ms", store.name()));
        let operator = format!("{label} in sessions with a gap of {gap} ms");
        let (windows, open) = Windows::new(&stream, (label, &operator), store, gap + grace + 1, true);
        let (shared, store, delay) = (Arc::clone(&open), open.store.id, open.delay + gap);
        let fire = Box::new(move |state: &mut State, key: &[u8], _: &[u8], _| {
            // It stores the time, so the records near this session stay late after the grace was raised.
            shared.closed_end(state, 0, 1)?;
            shared.unlist(state, &key[CLOSED.len()..], None)
        });
        let describe = |key: &[u8]| (format!("the closed session that ends at {}", time_at(key, 1)), 1..key.len());
        let timer = TimerSpec { store, tag: CLOSED, delay, rank: 0, describe, fire };
        stream.topology.builder().add_timer(windows.updates.node, timer);
        stream.feed(&windows.updates, move |state, record, next| {
            let (store, at) = (&open.store, record.timestamp);
            let window = |(end, start)| Windowed { key: record.key.clone(), start, end };
            let list = list_key(&store.encode_key(&window((at, at)))?);
            let is_near = |(end, start): &(i64, i64)| *end >= at - gap && *start <= at + gap;
            let (near, mut others): (Sessions, Sessions) = open.sessions(state, &list)?.into_iter().partition(is_near);
            let merged = near.iter().fold((at, at), |(end, start), near| (end.max(near.0), start.min(near.1)));
            // The second kind may be near a closed session that is no longer listed.
            if merged.1 == NO_START || at <= open.closed_end(state, 0, 1)? && near.iter().all(|(_, start)| at < *start)
            {
                state.counts.late += 1;
                return late(state, record);
            }
            let mut values = Vec::new();
            for old in near {
                let key = store.encode_key(&window(old))?;
                let missing = || store.unreadable("a listed session is missing");
                values.push(store.get(state, &key)?.ok_or_else(missing)?.0);
                if merged != (at, at) {
                    store.delete(state, key);
                    next.send(state, record.derive(window(old), None).at(merged.0))?;
                }
            }
            let (key, new) = (store.encode_key(&window(merged))?, add(&record.key, &record.value, values));
            store.put(state, key, &new, merged.0)?;
            others.insert(merged);
            open.set_sessions(state, list, &others);
            next.send(state, record.derive(window(merged), Some(new)).at(merged.0))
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
    /// Only a later record closes a window, unless [`App::idle_after`](crate::App::idle_after) is set. It may be in any
    /// partition.
    pub fn on_close(self) -> Stream<Windowed<K>, A, Rekeyed> {
        let closed: Stream<_, _, _> = self.closed.then("on_close", |state, record, next| next.send(state, record));
        closed.topology.builder().set_timing(closed.node, Timing::Closed);
        closed.topology.builder().add_delay(closed.node, self.close_delay);
        closed
    }

    /// Adds the operator's node, store and timer. A window closes `wait` milliseconds after its end, and after the delay
    /// of the input.
    fn new<V: 'static, KC: Codec<Item = K>, AC: Codec<Item = A>>(
        stream: &Stream<K, V>,
        (label, operator): (&str, &str),
        store: Store<Windowed<KC>, AC>,
        wait: i64,
        has_sessions: bool,
    ) -> (Self, Arc<Open<KC, AC>>) {
        stream.require_order_to_fold(label, store.name());
        let updates = stream.child(&format!("{label} in windows"), None);
        let (topology, node) = (&stream.topology, updates.node);
        let closed = Stream::new(topology.share(), node, Arc::new(Edge::new()));
        let store = topology.store(node, store, StoreKind::Windows, operator);
        let (id, delay) = (store.id, wait + topology.builder().delay(node));
        let open = Arc::new(Open { store, delay, has_sessions, closed: Arc::clone(&closed.edge) });
        let shared = Arc::clone(&open);
        let fire = Box::new(move |state: &mut State, key: &[u8], value: &[u8], is_skipped: bool| {
            shared.close(state, key, Some(value).filter(|_| !is_skipped))
        });
        let describe = |key: &[u8]| {
            let (start, end) = (time_at(key, 8), time_at(key, 0));
            (format!("the window from {start} to {end} of {}", key_text(key.get(KEY_START..))), 0..key.len())
        };
        topology.builder().add_timer(node, TimerSpec { store: id, tag: &[], delay, rank: 0, describe, fire });
        (Self { updates, closed, close_delay: wait + i64::from(!has_sessions), deletes: PhantomData }, open)
    }
}

/// The open windows of one operator.
struct Open<KC: Codec, AC: Codec> {
    store: Typed<Windowed<KC>, AC>,
    delay: i64,
    has_sessions: bool,
    closed: Arc<Edge<Windowed<KC::Item>, AC::Item>>,
}

impl<KC: Codec, AC: Codec> Open<KC, AC> {
    /// The windows up to this end have closed. Ends lie at `first`, and then at every `step`.
    fn closed_end(&self, state: &mut State, first: i64, step: i64) -> Result<i64> {
        let by_time = first + (state.time() - self.delay - first).div_euclid(step) * step;
        let overlay = state.store(self.store.id);
        let closed_end = overlay.number()?.max(by_time);
        overlay.set_number(closed_end);
        Ok(closed_end)
    }

    /// Forgets a window that was deleted, and sends its value unless that is skipped.
    fn close(&self, state: &mut State, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let (end, overlay) = (time_at(key, 0), state.store(self.store.id));
        let last = overlay.number()?;
        overlay.set_number(last.max(end));
        if self.has_sessions {
            self.unlist(state, key, Some((end, NO_START)))?;
            let timer = [CLOSED, &end.to_be_bytes(), &NO_START.to_be_bytes(), &key[KEY_START..]].concat();
            state.store(self.store.id).put(timer, Some(Bytes::new()));
        }
        let Some(value) = value.filter(|_| self.closed.has_operators()) else { return Ok(()) };
        let (window, (value, _)) = (self.store.decode_key(key)?, self.store.decode_value(value)?);
        self.closed.send(state, Record::new(window, value, end - i64::from(!self.has_sessions)))
    }

    /// Removes the session with this key from its list.
    fn unlist(&self, state: &mut State, key: &[u8], replacement: Option<(i64, i64)>) -> Result<()> {
        let mut sessions = self.sessions(state, &list_key(key))?;
        sessions.remove(&(time_at(key, 0), time_at(key, 8)));
        sessions.extend(replacement);
        self.set_sessions(state, list_key(key), &sessions);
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
        Self { updates: self.updates.clone(), closed: self.closed.clone(), ..*self }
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
