//! Aggregates in tumbling, hopping and session windows.
//!
//! A window's key in the store is its [`Windowed`] key, which sorts by the end. A session store also lists the windows
//! of each key under [`SESSIONS`], where a closed one stays for one more gap. Invariant: a window is sent to `on_close`
//! in the step that deletes it. The store's number is the last end that has closed, so none opens again, even after the
//! grace was raised or offsets were set.

use std::{collections::BTreeSet, fmt, marker::PhantomData, sync::Arc, time::Duration};

use kauri_client::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Fold, TIME_BYTES, key_text, reduce,
    table::{Deletes, NoDeletes},
    time_at,
};
use crate::{
    BoxError, Codec, Keyed, Record, Rekeyed, Result, Store, Stream, Subject, Topic,
    codec::split_i64,
    record::milliseconds,
    store::{Encoded, TIMES_END, Typed},
    task::{Dropped, State, TimerName},
    topology::{Fate, StoreKind, TimerSpec, Timing, edge::Edge},
};

/// How many hopping windows one record may be in. Each costs a write.
const OVERLAP_MAX: i64 = 100_000;
/// The first byte of a key's list of sessions. It is greater than that of any window.
const SESSIONS: u8 = 0xff;
/// The tag of the timers that remove closed sessions from their lists.
const CLOSED: &[u8] = &[0xfd];
/// Is stored in place of the start of a closed session.
const NO_START: i64 = -1;

/// The bounds of a window.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Span {
    start: i64,
    end: i64,
}

impl Span {
    /// Reads the bounds with which the bytes of a [`Windowed`] key begin.
    fn of_key(key: &[u8]) -> Self {
        Self { end: time_at(key, 0), start: time_at(key, TIME_BYTES) }
    }

    fn merge(self, other: Self) -> Self {
        Self { start: self.start.min(other.start), end: self.end.max(other.end) }
    }
}

/// A session in the list of its key. The order of the fields gives that of the stored list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListedSession {
    end: i64,
    state: SessionState,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SessionState {
    /// Its value is gone. It stays in the list so that the records near it are late.
    Closed,
    Open {
        start: i64,
    },
}

type Sessions = BTreeSet<ListedSession>;

impl ListedSession {
    fn open(Span { start, end }: Span) -> Self {
        Self { end, state: SessionState::Open { start } }
    }

    /// The same bytes with which a [`Windowed`] key begins.
    fn encode(self) -> [u8; KEY_START] {
        let start = match self.state {
            SessionState::Closed => NO_START,
            SessionState::Open { start } => start,
        };
        let mut bytes = [0; KEY_START];
        bytes[..TIME_BYTES].copy_from_slice(&self.end.to_be_bytes());
        bytes[TIME_BYTES..].copy_from_slice(&start.to_be_bytes());
        bytes
    }

    /// The key of the timer that removes this closed session from the list of `key`.
    fn encode_timer(self, key: &[u8]) -> Vec<u8> {
        [CLOSED, &self.encode(), key].concat()
    }

    fn decode(bytes: &[u8]) -> Self {
        let span = Span::of_key(bytes);
        if span.start == NO_START { Self { end: span.end, state: SessionState::Closed } } else { Self::open(span) }
    }
}

/// The sessions that a record with the timestamp `at` joins. `None` if it is late, because one of them is closed.
fn near_sessions(sessions: &Sessions, at: i64, gap: i64) -> Option<Vec<Span>> {
    let mut near = Vec::new();
    for &ListedSession { end, state } in sessions.iter().filter(|session| session.end >= at - gap) {
        let SessionState::Open { start } = state else { return None };
        if start <= at + gap {
            near.push(Span { start, end });
        }
    }
    Some(near)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowKind {
    /// Tumbling or hopping.
    Time {
        size: i64,
        step: i64,
    },
    Session,
}

impl WindowKind {
    /// How far a window's end lies behind its last millisecond, which is the timestamp of its final result.
    fn end_offset(self) -> i64 {
        match self {
            Self::Time { .. } => 1,
            Self::Session => 0,
        }
    }

    /// The greatest end that a window can have at or before `time`.
    fn last_end(self, time: i64) -> i64 {
        match self {
            Self::Time { size, step } => size + (time - size).div_euclid(step) * step,
            Self::Session => time,
        }
    }
}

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

    const HAS_SPELLINGS: bool = C::HAS_SPELLINGS;
    const HAS_SCHEMA_ID: bool = C::HAS_SCHEMA_ID;

    fn standard() -> Option<Self> {
        Some(Self { key: C::standard()?, start: 0, end: 0 })
    }

    fn keeps_order(bounds: [Option<&[u8]>; 2], is_in_tuple: bool) -> bool {
        let [from, to] = bounds.map(|bound| bound?.get(..KEY_START));
        // The bytes of a negative time sort after all others.
        let has_negative_time = bounds.iter().flatten().map(|it| Span::of_key(it)).any(|it| it.end < 0 || it.start < 0);
        if is_in_tuple || has_negative_time {
            return false;
        }
        // The keys decide the order only within one window.
        from != to || C::keeps_order(bounds.map(|bound| bound?.get(KEY_START..)), false)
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
    /// Windows that begin at the multiples of `size` since 1970, in whole milliseconds.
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
        TimeWindows { size: milliseconds(size), step: milliseconds(step), grace: None }
    }
}

/// [`Tumbling`] or [`Hopping`] windows: `start <= timestamp < end`, with starts that are multiples of the step.
///
/// A window closes when the time of all partitions before it has reached `end + grace`. An update has the largest
/// timestamp in its window, and the final result has `end - 1`. A timestamp from the future stamps only its own update.
#[derive(Clone, Copy, Debug)]
pub struct TimeWindows {
    size: i64,
    step: i64,
    /// `None` is the default.
    grace: Option<i64>,
}

impl TimeWindows {
    /// How long a window waits for records that are out of order. Updates are sent at once; only final results wait.
    ///
    /// The default is two minutes, for which Kafka's Java producer retries. The time for which earlier operators wait
    /// counts towards that, and behind `on_close` it is zero. So a pipeline waits once.
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: Some(milliseconds(grace)), ..self }
    }
}

/// Windows of activity: a record merges with the sessions of its key that are within the gap.
///
/// A session closes when the time exceeds `end + gap + grace`. An update has the session's end as its timestamp. A
/// timestamp from the future stamps only its own update.
/// A record is late if it is near a closed session, or older than `gap + grace` and before all open sessions near it.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    gap: i64,
    /// `None` is the default.
    grace: Option<i64>,
}

impl Session {
    /// Sessions that end after more than `gap` without a record, in whole milliseconds.
    pub const fn with_gap(gap: Duration) -> Self {
        Self { gap: milliseconds(gap), grace: None }
    }

    /// How long a session waits for records that are out of order. The default is that of [`TimeWindows::grace`].
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: Some(milliseconds(grace)), ..self }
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
    /// Writes a late record to the topic of `late_to`.
    late: Option<Late<K, V>>,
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
        WindowedStream { stream: Stream::new(self.topology, self.node, self.edge), windows, late: None }
    }
}

impl<K: Clone + 'static, V: 'static, W> WindowedStream<K, V, W> {
    /// Writes late records to a topic, in place of logging an error.
    pub fn late_to<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, topic: Topic<KC, VC>) -> Self {
        let format = self.stream.topology.format(topic, topic.name());
        let sink = self.stream.topology.builder().add_sink(topic.name());
        let late = move |state: &mut State, record| {
            state.send_aside(sink, format.encode(record)?);
            Ok(())
        };
        Self { late: Some(Box::new(late)), ..self }
    }

    /// Makes the function that counts a late record, and keeps or reports it.
    fn take_late(&mut self, store: &'static str) -> Late<K, V> {
        let delay = self.stream.topology.builder().delay(self.stream.node);
        match self.late.take() {
            Some(write) => Box::new(move |state, record| {
                state.counts.late += 1;
                write(state, record)
            }),
            None => Box::new(move |state, record| {
                state.note_dropped(Dropped { store, timestamp: record.timestamp, delay });
                Ok(())
            }),
        }
    }
}

impl<K: Clone + 'static, V: 'static> WindowedStream<K, V, TimeWindows> {
    /// The number of records of each key in each window.
    pub fn count(self, store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = u64>>) -> Windows<K, u64> {
        self.fold(Fold::Count, store, |_, _, count| count.unwrap_or(0) + 1)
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
        self.fold(Fold::Reduce, store, move |_, value, accumulator| reduce(accumulator, value.clone(), &combine))
    }

    /// As [`Stream::aggregate`], in each window.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<Windowed<impl Codec<Item = K>>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        self.fold(Fold::Aggregate, store, move |key, value, accumulator| {
            add(accumulator.unwrap_or_else(|| initial.clone()), key, value)
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        mut self,
        fold: Fold,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Option<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A> {
        let late = self.take_late(store.name());
        let Self { stream, windows: TimeWindows { size, step, grace }, .. } = self;
        let grace = grace.unwrap_or_else(|| stream.topology.builder().default_grace(stream.node));
        let is_valid = (1..=size).contains(&step) && size / step <= OVERLAP_MAX;
        let mistake =
            format_args!("the windows of {} need a step from 1/{OVERLAP_MAX} of their size up to it", store.name());
        stream.topology.builder().require(is_valid, mistake);
        let operator = format!("{} in windows of {size} ms every {step} ms", fold.label());
        let (windows, open) = Windows::new(&stream, fold, &operator, store, grace, WindowKind::Time { size, step });
        stream.feed(&windows.updates, move |state, record, next| {
            let store = &open.store;
            let closed_end = open.closed_end(state)?;
            // The start of the earliest window that has the record.
            let first = (record.timestamp - size + step).max(0) / step * step;
            for start in (first..=record.timestamp).step_by(step as usize).filter(|start| start + size > closed_end) {
                let window = Windowed { key: record.key.clone(), start, end: start + size };
                let key = store.encode_key(&window)?;
                let (old, before) = store.get(state, &key)?.unzip();
                let new = add(&record.key, &record.value, old);
                let timestamp = state.update_timestamp(record.timestamp, before);
                store.put(state, key, &new, timestamp)?;
                next.send(state, record.derive(window, Some(new)).at(timestamp))?;
            }
            if first + size <= closed_end {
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
        self.fold(Fold::Count, store, |_, _, merged| merged.into_iter().sum::<u64>() + 1)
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
        self.fold(Fold::Reduce, store, move |_, value, merged| {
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
        self.fold(Fold::Aggregate, store, move |key, value, merged| {
            add(merged.into_iter().reduce(&merge).unwrap_or_else(|| initial.clone()), key, value)
        })
    }

    fn fold<A: 'static, AC: Codec<Item = A>>(
        mut self,
        fold: Fold,
        store: Store<Windowed<impl Codec<Item = K>>, AC>,
        add: impl Fn(&K, &V, Vec<A>) -> A + Send + Sync + 'static,
    ) -> Windows<K, A, Deletes> {
        let late = self.take_late(store.name());
        let Self { stream, windows: Session { gap, grace }, .. } = self;
        let grace = grace.unwrap_or_else(|| stream.topology.builder().default_grace(stream.node));
        stream.topology.builder().require(gap > 0, format_args!("the sessions of {} need a gap of 1 ms", store.name()));
        let operator = format!("{} in sessions with a gap of {gap} ms", fold.label());
        let (windows, open) = Windows::new(&stream, fold, &operator, store, gap + grace + 1, WindowKind::Session);
        stream.topology.builder().add_timer(windows.updates.node, Arc::clone(&open).unlisting_timer(gap));
        stream.feed(&windows.updates, move |state, record, next| {
            let store = &open.store;
            let at = record.timestamp;
            let own = Span { start: at, end: at };
            let window = |Span { start, end }| Windowed { key: record.key.clone(), start, end };
            let list = list_key(&store.encode_key(&window(own))?);
            let mut sessions = open.sessions(state, &list)?;
            let Some(near) = near_sessions(&sessions, at, gap) else { return late(state, record) };
            // Such a record may be near a closed session that is no longer listed.
            if at <= open.closed_end(state)? && near.iter().all(|session| at < session.start) {
                return late(state, record);
            }
            let merged = near.iter().copied().fold(own, Span::merge);
            let mut values = Vec::new();
            let mut timestamp = state.update_timestamp(at, [merged.end]);
            for old in near {
                let key = store.encode_key(&window(old))?;
                let missing = || store.unreadable("a listed session is missing");
                let (value, before) = store.get(state, &key)?.ok_or_else(missing)?;
                values.push(value);
                timestamp = state.update_timestamp(timestamp, [before]);
                sessions.remove(&ListedSession::open(old));
                // A session that has only the record's millisecond is updated without a deletion.
                if merged != own {
                    store.delete(state, key);
                    next.send(state, record.derive(window(old), None).at(timestamp))?;
                }
            }
            let key = store.encode_key(&window(merged))?;
            let new = add(&record.key, &record.value, values);
            store.put(state, key, &new, timestamp)?;
            sessions.insert(ListedSession::open(merged));
            open.set_sessions(state, list, &sessions);
            next.send(state, record.derive(window(merged), Some(new)).at(timestamp))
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
    /// A window closes after its [grace](TimeWindows::grace), which is two minutes by default. Only a record of that
    /// time closes it, in any partition, unless [`App::idle_after`](crate::App::idle_after) is set.
    pub fn on_close(self) -> Stream<Windowed<K>, A, Rekeyed> {
        let closed: Stream<_, _, _> = self.closed.then("on_close", |state, record, next| next.send(state, record));
        closed.topology.builder().set_timing(closed.node, Timing::Closed);
        closed.topology.builder().add_delay(closed.node, self.close_delay);
        closed
    }

    /// Adds the operator's node, store and timer. A window closes `wait` milliseconds after its end, and after the
    /// delay of the input.
    fn new<V: 'static, KC: Codec<Item = K>, AC: Codec<Item = A>>(
        stream: &Stream<K, V>,
        fold: Fold,
        operator: &str,
        store: Store<Windowed<KC>, AC>,
        wait: i64,
        kind: WindowKind,
    ) -> (Self, Arc<Open<KC, AC>>) {
        stream.require_order_to_fold(fold, store.name());
        let updates = stream.child(&format!("{} in windows", fold.label()), None);
        let topology = &stream.topology;
        let node = updates.node;
        let closed = Stream::new(topology.share(), node, Arc::new(Edge::new()));
        let store = topology.store(node, store, StoreKind::Windows, open_window, operator);
        let id = store.id;
        let delay = wait + topology.builder().delay(node);
        let open = Arc::new(Open { store, delay, kind, closed: Arc::clone(&closed.edge) });
        let shared = Arc::clone(&open);
        let fire = Box::new(move |state: &mut State, key: &[u8], value: &[u8], fate: Fate| {
            shared.close(state, key, value, fate)
        });
        let describe = |key: &[u8]| {
            let Span { start, end } = Span::of_key(key);
            TimerName {
                text: format!("the window from {start} to {end} of {}", key_text(key.get(KEY_START..))),
                key: 0..key.len(),
            }
        };
        topology.builder().add_timer(node, TimerSpec { store: id, tag: &[], delay, rank: 0, describe, fire });
        (Self { updates, closed, close_delay: wait + kind.end_offset(), deletes: PhantomData }, open)
    }
}

/// The open windows of one operator.
struct Open<KC: Codec, AC: Codec> {
    store: Typed<Windowed<KC>, AC>,
    /// How long after its end a window closes.
    delay: i64,
    kind: WindowKind,
    closed: Arc<Edge<Windowed<KC::Item>, AC::Item>>,
}

impl<KC: Codec, AC: Codec> Open<KC, AC> {
    /// The windows up to this end have closed.
    fn closed_end(&self, state: &mut State) -> Result<i64> {
        let by_time = self.kind.last_end(state.time() - self.delay);
        let overlay = state.store(self.store.id);
        let closed_end = overlay.number()?.max(by_time);
        overlay.set_number(closed_end);
        Ok(closed_end)
    }

    /// Forgets a window that was deleted, and sends its value unless that is skipped.
    fn close(&self, state: &mut State, key: &[u8], value: &[u8], fate: Fate) -> Result<()> {
        let end = Span::of_key(key).end;
        let overlay = state.store(self.store.id);
        let last = overlay.number()?;
        overlay.set_number(last.max(end));
        if self.kind == WindowKind::Session {
            let closed = ListedSession { end, state: SessionState::Closed };
            self.unlist(state, key, Some(closed))?;
            let timer = closed.encode_timer(&key[KEY_START..]);
            state.store(self.store.id).put(timer, Some(Bytes::new()));
        }
        if fate == Fate::Skipped || !self.closed.has_operators() {
            return Ok(());
        }
        let window = self.store.decode_key(key)?;
        let (value, _) = self.store.decode_value(value)?;
        self.closed.send(state, Record::new(window, value, end - self.kind.end_offset()))
    }

    /// The timer that removes a session from its list one gap after it has closed.
    fn unlisting_timer(self: Arc<Self>, gap: i64) -> TimerSpec {
        let store = self.store.id;
        let delay = self.delay + gap;
        let fire = Box::new(move |state: &mut State, key: &[u8], _: &[u8], _| {
            // It stores the time, so the records near this session stay late after the grace was raised.
            self.closed_end(state)?;
            self.unlist(state, &key[CLOSED.len()..], None)
        });
        let describe = |key: &[u8]| TimerName {
            text: format!("the closed session that ends at {}", time_at(key, CLOSED.len())),
            key: CLOSED.len()..key.len(),
        };
        TimerSpec { store, tag: CLOSED, delay, rank: 0, describe, fire }
    }

    /// Removes the session with this key from its list.
    fn unlist(&self, state: &mut State, key: &[u8], replacement: Option<ListedSession>) -> Result<()> {
        let mut sessions = self.sessions(state, &list_key(key))?;
        sessions.remove(&ListedSession::decode(key));
        sessions.extend(replacement);
        self.set_sessions(state, list_key(key), &sessions);
        Ok(())
    }

    fn sessions(&self, state: &mut State, list: &[u8]) -> Result<Sessions> {
        let bytes = state.store(self.store.id).get(list)?.unwrap_or_default();
        let (listed, _) = bytes.as_chunks::<KEY_START>();
        Ok(listed.iter().map(|bytes| ListedSession::decode(bytes)).collect())
    }

    fn set_sessions(&self, state: &mut State, list: Vec<u8>, sessions: &Sessions) {
        let bytes: Bytes = sessions.iter().copied().flat_map(ListedSession::encode).collect();
        state.store(self.store.id).put(list, (!bytes.is_empty()).then_some(bytes));
    }
}

/// The keys of the store's other entries begin with greater bytes than any time.
fn open_window<'a>(key: &'a [u8], value: &'a [u8]) -> Option<Encoded<'a>> {
    (*key < TIMES_END[..]).then_some(Encoded { key, value })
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
