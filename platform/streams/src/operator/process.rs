//! The operator for any other logic: a function with stores, and its timers.
//!
//! Timers by event time are entries of the store `<name>-timers`: a tag, the time, and for a timer of a key that key.
//! Invariant: each fires once, because its entry is deleted in the transaction that has its effects.

use std::{
    any::Any,
    fmt,
    marker::PhantomData,
    ops::RangeBounds,
    sync::{Arc, OnceLock, RwLock},
    time::Duration,
};

use kauri_client::Bytes;

use super::{TIME_BYTES, key_text, stored::Expiry, time_at};
use crate::{
    BoxError, Codec, Error, Headers, Keyed, Origin, Partitioned, Record, Rekeyed, Result, Store, Stream, Topology,
    record::{check_timestamp, milliseconds},
    store::{Entry, PLAIN, Typed},
    task::{State, TimerName},
    topology::{Clock, Fate, NodeId, StoreId, StoreKind, TimerSpec, Timing, edge::Edge},
};

/// The tag of the timers of keys, and those of the intervals.
const OF_KEY: &[u8] = &[0];
const OF_INTERVALS: [&[u8]; 8] = [&[1], &[2], &[3], &[4], &[5], &[6], &[7], &[8]];
/// Where the time and the key begin in a timer's entry.
const TIMER_TIME_START: usize = OF_KEY.len();
const TIMER_KEY_START: usize = TIMER_TIME_START + TIME_BYTES;
const UNPOISONED: &str = "nothing panics while the list of stores is locked";

/// When the function of [`Process::every`] is called. Intervals begin at multiples of their length, counted from 1970.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    /// At the end of each interval of event time in which the task has got a record for this operator.
    StreamTime(Duration),
    /// When the clock enters another interval, within about 100 ms. Several that pass at once cause one call. A replay
    /// gives other results.
    WallClock(Duration),
}

/// A function with a store; made by [`Stream::process`], or with `P` as [`Partitioned`] by [`Stream::process_values`].
pub struct Process<KC: Codec, VC: 'static, L, W, P = Rekeyed> {
    outputs: Stream<L, W, P>,
    function: Arc<Function<KC, VC, L, W>>,
    /// Gets a record after each call of the function.
    calls: Arc<Edge<(), ()>>,
    intervals: usize,
    clocks: usize,
}

/// What a function of [`Stream::process`] or a timer can do. `KC` and `VC` are the store's codecs, and it sends keys
/// `L` and values `W`.
///
/// The stores hold the entries of this task's partition. Writes commit together with the records that are sent.
pub struct Context<'a, KC: Codec, VC: 'static, L, W, P = Rekeyed> {
    state: &'a mut State,
    function: &'a Function<KC, VC, L, W>,
    /// The timestamp and headers for `send`, and the key if it is kept.
    template: Record<Option<L>, ()>,
    /// That of the template, except for a timer that was set in the past.
    timestamp: i64,
    sent: Vec<Record<L, W>>,
    partitioning: PhantomData<P>,
}

/// One store of a [`Context`]; made by [`Context::store`].
pub struct StoreAccess<'a, KC: 'static, VC: 'static> {
    state: &'a mut State,
    store: Owned<KC, VC>,
    timestamp: i64,
}

type Done = Result<(), BoxError>;

impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Calls `function(context, key, value)` for each record. It may send any keys.
    ///
    /// An error stops the application. To skip the record or make it a dead letter, send a `Result` instead.
    pub fn process<KC: Codec, VC: Codec, L: 'static, W: 'static>(
        self,
        store: Store<KC, VC>,
        function: impl Fn(&mut Context<'_, KC, VC, L, W>, K, V) -> Done + Send + Sync + 'static,
    ) -> Process<KC, VC, L, W>
    where
        P: Keyed,
    {
        self.call(store, |_| None, function)
    }

    /// As [`Stream::process`], but results keep the record's key, so joins and aggregates need no repartition.
    ///
    /// ```
    /// use kauri_streams::{DAY, Store, Topic, Topology};
    ///
    /// const PAYMENTS: Topic<String, u64> = Topic::new("payments");
    /// const SEEN: Store<String, bool> = Store::new("seen").expire_after(DAY);
    ///
    /// fn without_repeats(t: &Topology) {
    ///     t.stream(PAYMENTS)
    ///         .process_values(SEEN, |context, id, amount| {
    ///             if context.get(&id)?.is_none() {
    ///                 context.put(&id, &true)?;
    ///                 context.send(amount);
    ///             }
    ///             Ok(())
    ///         })
    ///         .outputs()
    ///         .to(Topic::<String, u64>::new("unique-payments"));
    /// }
    /// ```
    pub fn process_values<KC: Codec<Item = K>, VC: Codec, W: 'static>(
        self,
        store: Store<KC, VC>,
        function: impl Fn(&mut Context<'_, KC, VC, K, W, Partitioned>, K, V) -> Done + Send + Sync + 'static,
    ) -> Process<KC, VC, K, W, Partitioned>
    where
        K: Clone,
        P: Keyed,
    {
        self.call(store, |key| Some(key.clone()), function)
    }

    fn call<KC: Codec, VC: Codec, L: 'static, W: 'static, Q: 'static>(
        self,
        store: Store<KC, VC>,
        kept_key: fn(&K) -> Option<L>,
        function: impl Fn(&mut Context<'_, KC, VC, L, W, Q>, K, V) -> Done + Send + Sync + 'static,
    ) -> Process<KC, VC, L, W, Q> {
        self.topology.builder().require_order(self.node, &format!("the process of {}", store.name()));
        let outputs = self.child("process", None);
        let store = Owned::new(&self.topology, outputs.node, store);
        let shared = Arc::new(Function {
            store,
            others: RwLock::default(),
            timers: OnceLock::new(),
            has_key_timers: OnceLock::new(),
            delay: self.topology.builder().delay(outputs.node),
            next: Arc::clone(&outputs.edge),
        });
        let calls = Arc::new(Edge::new());
        calls.allow_branches();
        let process =
            Process { outputs, function: Arc::clone(&shared), calls: Arc::clone(&calls), intervals: 0, clocks: 0 };
        self.edge.attach(move |state, Record { key, value, timestamp, headers }| {
            let template = Record { key: kept_key(&key), value: (), timestamp, headers };
            shared.call(state, template, |context| function(context, key, value))?;
            calls.send(state, Record::new((), (), timestamp))
        });
        process
    }
}

impl<KC: Codec, VC: Codec, L: 'static, W: 'static, P: 'static> Process<KC, VC, L, W, P> {
    /// Adds another store, which the functions reach by [`Context::store`].
    #[must_use]
    pub fn with_store<K: Codec, V: Codec>(self, store: Store<K, V>) -> Self {
        let store = Owned::new(&self.outputs.topology, self.outputs.node, store);
        self.function.others.write().expect(UNPOISONED).push(Box::new(store));
        self
    }

    /// The records that the function and its timers send.
    pub fn outputs(self) -> Stream<L, W, P> {
        self.outputs
    }

    fn on_key_timer(
        self,
        kept_key: fn(&KC::Item) -> Option<L>,
        function: impl Fn(&mut Context<'_, KC, VC, L, W, P>, KC::Item) -> Done + Send + Sync + 'static,
    ) -> Self {
        let shared = Arc::clone(&self.function);
        let name = self.function.store.typed.name();
        let is_first = shared.has_key_timers.set(()).is_ok();
        self.outputs.topology.builder().require(is_first, format_args!("the process of {name} has two `on_timer`"));
        let describe = |entry: &[u8]| TimerName {
            text: format!(
                "the timer of {} at {}",
                key_text(entry.get(TIMER_KEY_START..)),
                time_at(entry, TIMER_TIME_START)
            ),
            key: TIMER_KEY_START..entry.len(),
        };
        self.add_timer(OF_KEY, describe, move |state, entry, time| {
            let key = shared.store.typed.decode_key(&entry[TIMER_KEY_START..])?;
            shared.call(state, Record::new(kept_key(&key), (), time_at(entry, TIMER_TIME_START)), |context| {
                context.timestamp = time;
                function(context, key)
            })
        });
        self
    }

    /// Returns the store of the timers. `fire` gets the entry, and the time that was asked for.
    fn add_timer(
        &self,
        tag: &'static [u8],
        describe: crate::task::Describe,
        fire: impl Fn(&mut State, &[u8], i64) -> Result<()> + Send + Sync + 'static,
    ) -> StoreId {
        let topology = &self.outputs.topology;
        let node = self.outputs.node;
        let Function { store, timers, delay, .. } = &*self.function;
        let store = *timers.get_or_init(|| topology.side_store(node, store.typed.name(), "timers", StoreKind::Timers));
        let fire = Box::new(move |state: &mut State, entry: &[u8], listed: &[u8], fate: Fate| {
            // Each listed time is a step of its own.
            let mut times = listed.as_chunks().0.to_vec();
            times.sort_unstable();
            if times.len() > 1 {
                state.store(store).put(entry.to_vec(), Some(times[1..].concat().into()));
            }
            // The entry of an interval lists no times.
            let time = times.first().map_or(time_at(entry, TIMER_TIME_START), |time| i64::from_be_bytes(*time));
            if fate == Fate::Skipped { Ok(()) } else { fire(state, entry, time) }
        });
        topology.builder().set_timing(node, Timing::WithTimers);
        topology.builder().add_timer(node, TimerSpec { store, tag, delay: *delay, rank: 0, describe, fire });
        store
    }
}

impl<KC: Codec, VC: Codec, L: 'static, W: 'static> Process<KC, VC, L, W> {
    /// Calls `function(context, key)` for each timer of [`Context::set_timer`]. The context's timestamp is its time.
    #[must_use]
    pub fn on_timer(
        self,
        function: impl Fn(&mut Context<'_, KC, VC, L, W>, KC::Item) -> Done + Send + Sync + 'static,
    ) -> Self {
        self.on_key_timer(|_| None, function)
    }

    /// Adds a timer, which fires in each task. The context's timestamp is the interval's end or the wall clock.
    ///
    /// Each call is one step, with all its writes in memory. To visit many keys, give each a timer of its own.
    #[must_use]
    pub fn every(
        mut self,
        timer: Timer,
        function: impl Fn(&mut Context<'_, KC, VC, L, W>) -> Done + Send + Sync + 'static,
    ) -> Self {
        let (Timer::StreamTime(interval) | Timer::WallClock(interval)) = timer;
        let interval = milliseconds(interval);
        let shared = Arc::clone(&self.function);
        let store = self.function.store.typed.name();
        let fire = move |state: &mut State, now| shared.call(state, Record::new(None, (), now), &function);
        let is_valid = interval > 0 && self.intervals < OF_INTERVALS.len();
        self.outputs.topology.builder().require(is_valid, format_args!("{store} takes 8 timers of at least 1 ms"));
        if let Timer::WallClock(_) = timer {
            self.clocks += 1;
            let clock = Clock { name: format!("{store}/{}", self.clocks), store, interval, fire: Box::new(fire) };
            self.outputs.topology.builder().add_clock(self.outputs.node, clock);
        } else if let Some(tag) = OF_INTERVALS.get(self.intervals) {
            self.intervals += 1;
            let describe = |entry: &[u8]| TimerName {
                text: format!("the timer at {}", time_at(entry, TIMER_TIME_START)),
                key: 0..0,
            };
            let timers = self.add_timer(tag, describe, move |state, _, end| fire(state, end));
            self.outputs.topology.builder().graph.stores[timers.0].format += &format!(", every {interval} ms");
            let delay = self.function.delay;
            self.calls.attach(move |state, record| {
                let end = (state.time_of(record.timestamp, delay).max(0) / interval + 1) * interval;
                // Only the interval's first record needs to write the timer.
                if state.store(timers).first(tag)?.is_none_or(|(first, _)| first != end) {
                    state.store(timers).put([tag, &end.to_be_bytes()[..]].concat(), Some(Bytes::new()));
                }
                Ok(())
            });
        }
        self
    }
}

impl<KC: Codec<Item: Clone>, VC: Codec, W: 'static> Process<KC, VC, KC::Item, W, Partitioned> {
    /// Calls `function(context, key)` for each timer of `set_timer`. The context's timestamp is its time.
    #[must_use]
    pub fn on_timer(
        self,
        function: impl Fn(&mut Context<'_, KC, VC, KC::Item, W, Partitioned>, KC::Item) -> Done + Send + Sync + 'static,
    ) -> Self {
        self.on_key_timer(|key| Some(key.clone()), function)
    }
}

impl<KC: Codec, VC: Codec> Process<KC, VC, (), ()> {
    /// Ends a `process` that sends nothing, so that the types of its outputs need no names.
    pub fn without_outputs(self) {}
}

impl<KC: Codec, VC: Codec, L, W> Context<'_, KC, VC, L, W> {
    /// Sends a record with the context's timestamp and headers, once the function has returned.
    pub fn send(&mut self, key: L, value: W) {
        self.sent.push(self.template.derive(key, value));
    }

    /// Calls the function of [`Process::on_timer`] when the event time reaches `time`, in milliseconds since 1970. A
    /// time that has passed fires in the next millisecond, which is then the timestamp of its outputs and writes. A key
    /// may have timers at several times, and each causes one call.
    ///
    /// # Errors
    /// [`Error::Function`] without `on_timer`, for a negative time, or if the key cannot be encoded.
    pub fn set_timer(&mut self, key: &KC::Item, time: i64) -> Result<()> {
        self.function.write_timer(self.state, key, time, TimerAction::Set)
    }

    /// Undoes [`Context::set_timer`], if that timer has not fired.
    ///
    /// # Errors
    /// As [`Context::set_timer`].
    pub fn cancel_timer(&mut self, key: &KC::Item, time: i64) -> Result<()> {
        self.function.write_timer(self.state, key, time, TimerAction::Cancel)
    }
}

impl<KC: Codec<Item: Clone>, VC: Codec, W> Context<'_, KC, VC, KC::Item, W, Partitioned> {
    /// Sends a record with the context's key, timestamp and headers, once the function has returned.
    pub fn send(&mut self, value: W) {
        self.sent.push(self.template.derive(self.key().clone(), value));
    }

    /// Sets a timer for the context's key, as `set_timer` of [`Stream::process`] does.
    ///
    /// # Errors
    /// [`Error::Function`] without `on_timer`, for a negative time, or if the key cannot be encoded.
    pub fn set_timer(&mut self, time: i64) -> Result<()> {
        self.function.write_timer(self.state, &self.key().clone(), time, TimerAction::Set)
    }

    /// Undoes `set_timer`, if that timer has not fired.
    ///
    /// # Errors
    /// As `set_timer`.
    pub fn cancel_timer(&mut self, time: i64) -> Result<()> {
        self.function.write_timer(self.state, &self.key().clone(), time, TimerAction::Cancel)
    }

    fn key(&self) -> &KC::Item {
        self.template.key.as_ref().expect("each call of process_values has a key")
    }
}

impl<KC: Codec, VC: Codec, L, W, P> Context<'_, KC, VC, L, W, P> {
    /// [`StoreAccess::get`] in the first store.
    ///
    /// # Errors
    /// As there.
    pub fn get(&mut self, key: &KC::Item) -> Result<Option<VC::Item>> {
        self.function.store.get(self.state, key)
    }

    /// [`StoreAccess::put`] in the first store.
    ///
    /// # Errors
    /// As there.
    pub fn put(&mut self, key: &KC::Item, value: &VC::Item) -> Result<()> {
        self.function.store.put(self.state, key, value, self.template.timestamp)
    }

    /// [`StoreAccess::delete`] in the first store.
    ///
    /// # Errors
    /// As there.
    pub fn delete(&mut self, key: &KC::Item) -> Result<()> {
        self.function.store.delete(self.state, key)
    }

    /// [`StoreAccess::range`] in the first store.
    ///
    /// # Errors
    /// As there.
    pub fn range(&mut self, keys: impl RangeBounds<KC::Item>) -> Result<Vec<(KC::Item, VC::Item)>> {
        self.function.store.range(self.state, keys)
    }

    /// A store that [`Process::with_store`] has added.
    ///
    /// # Errors
    /// [`Error::Config`] if there is none of this name and these codecs.
    pub fn store<K: Codec, V: Codec>(&mut self, store: Store<K, V>) -> Result<StoreAccess<'_, K, V>> {
        let others = self.function.others.read().expect(UNPOISONED);
        let name = store.name();
        let found = others.iter().filter_map(|it| it.downcast_ref::<Owned<K, V>>()).find(|it| it.typed.name() == name);
        let missing = || Error::Config(format!("the process has no store {name}; add it with Process::with_store"));
        let Owned { typed, expiry } = found.ok_or_else(missing)?;
        let store = Owned { typed: typed.clone(), expiry: *expiry };
        Ok(StoreAccess { state: self.state, store, timestamp: self.template.timestamp })
    }

    /// The record's timestamp, or the timer's time, in milliseconds since 1970.
    pub fn timestamp(&self) -> i64 {
        self.timestamp
    }

    /// Sets the timestamp of the records that are sent from now on, in milliseconds since 1970.
    ///
    /// # Errors
    /// [`Error::Function`] if it is negative or above 2^58.
    pub fn set_timestamp(&mut self, timestamp: i64) -> Result<()> {
        self.template.timestamp = check_timestamp(timestamp)?;
        self.timestamp = timestamp;
        Ok(())
    }

    /// The event time that this operator has reached: only records that are out of order have lesser timestamps.
    pub fn stream_time(&self) -> i64 {
        (self.state.time() - self.function.delay).max(0)
    }

    /// The record's headers. Changes apply to the records that are sent from now on.
    pub fn headers(&mut self) -> &mut Headers {
        &mut self.template.headers
    }

    /// Topic, partition and offset of the record that has caused this call. `None` after a timer or a closing window.
    pub fn origin(&self) -> Option<Origin> {
        self.state.origin()
    }
}

impl<KC: Codec, VC: Codec> StoreAccess<'_, KC, VC> {
    /// The key's value in this task's partition of the store, including uncommitted writes.
    ///
    /// # Errors
    /// [`Error::Function`] if a key cannot be encoded. After [`Error::Upgrade`], for an entry of other types, and after
    /// [`Error::Storage`], the step fails whatever the function returns.
    pub fn get(&mut self, key: &KC::Item) -> Result<Option<VC::Item>> {
        self.store.get(self.state, key)
    }

    /// Inserts or replaces the key's value, with the context's timestamp. The write commits together with the outputs.
    ///
    /// # Errors
    /// [`Error::Function`] if the key or the value cannot be encoded, or is too long.
    pub fn put(&mut self, key: &KC::Item, value: &VC::Item) -> Result<()> {
        self.store.put(self.state, key, value, self.timestamp)
    }

    /// Removes the key, if it is there. The write commits together with the outputs.
    ///
    /// # Errors
    /// [`Error::Function`] if the key cannot be encoded, or is too long.
    pub fn delete(&mut self, key: &KC::Item) -> Result<()> {
        self.store.delete(self.state, key)
    }

    /// The entries with these keys, in the order of the keys' bytes. All are loaded at once.
    ///
    /// # Errors
    /// [`Error::Config`] for bounds between which the codec does not [keep the order](Codec::keeps_order), as `-5..5`.
    /// [`Error::Function`] if a key cannot be encoded. After [`Error::Upgrade`], for an entry of other types, and after
    /// [`Error::Storage`], the step fails whatever the function returns.
    pub fn range(&mut self, keys: impl RangeBounds<KC::Item>) -> Result<Vec<(KC::Item, VC::Item)>> {
        self.store.range(self.state, keys)
    }
}

/// A store of the operator.
struct Owned<KC: 'static, VC: 'static> {
    typed: Typed<KC, VC>,
    expiry: Option<Expiry>,
}

impl<KC: Codec, VC: Codec> Owned<KC, VC> {
    fn new(topology: &Topology, node: NodeId, store: Store<KC, VC>) -> Self {
        let typed = topology.store(node, store, StoreKind::KeyValue, PLAIN, "process");
        let id = typed.id;
        let expire = move |state: &mut State, key: &[u8], _| {
            state.store(id).put(key.to_vec(), None);
            Ok(())
        };
        Self { expiry: Expiry::add(topology, node, &typed, expire), typed }
    }

    fn get(&self, state: &mut State, key: &KC::Item) -> Result<Option<VC::Item>> {
        let found = state.guard(|state| self.typed.get(state, &self.typed.encode_key(key)?))?;
        Ok(found.map(|(value, _)| value))
    }

    fn put(&self, state: &mut State, key: &KC::Item, value: &VC::Item, timestamp: i64) -> Result<()> {
        let key = self.typed.encode_key(key)?;
        if let Some(expiry) = self.expiry {
            let before = state.guard(|state| state.store(self.typed.id).get(&key))?;
            expiry.note_write(state, &key, before.as_ref(), timestamp);
        }
        state.guard(|state| self.typed.put(state, key, value, timestamp))
    }

    fn delete(&self, state: &mut State, key: &KC::Item) -> Result<()> {
        self.typed.delete(state, self.typed.encode_key(key)?);
        Ok(())
    }

    fn range(&self, state: &mut State, keys: impl RangeBounds<KC::Item>) -> Result<Vec<(KC::Item, VC::Item)>> {
        let mut entries = Vec::new();
        let add = |(key, value): Entry| {
            entries.push(self.typed.decode_entry(&key, &value)?);
            Ok(())
        };
        state.guard(|state| state.store(self.typed.id).scan(self.typed.encode_range(keys)?, add))?;
        Ok(entries)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TimerAction {
    Set,
    Cancel,
}

/// What the functions of one operator share.
struct Function<KC: 'static, VC: 'static, L, W> {
    store: Owned<KC, VC>,
    /// Each is an [`Owned`].
    others: RwLock<Vec<Box<dyn Any + Send + Sync>>>,
    timers: OnceLock<StoreId>,
    has_key_timers: OnceLock<()>,
    /// That of the input. Timers wait for it.
    delay: i64,
    next: Arc<Edge<L, W>>,
}

impl<KC: Codec, VC: Codec, L, W> Function<KC, VC, L, W> {
    fn call<P>(
        &self,
        state: &mut State,
        template: Record<Option<L>, ()>,
        function: impl FnOnce(&mut Context<'_, KC, VC, L, W, P>) -> Done,
    ) -> Result<()> {
        let mut context = Context {
            state,
            function: self,
            timestamp: template.timestamp,
            template,
            sent: Vec::new(),
            partitioning: PhantomData,
        };
        function(&mut context).map_err(Error::of_function)?;
        for record in context.sent {
            self.next.send(state, record)?;
        }
        Ok(())
    }

    fn write_timer(&self, state: &mut State, key: &KC::Item, time: i64, action: TimerAction) -> Result<()> {
        let missing = || Error::Function("a timer is set, but the process has no `on_timer`".to_owned());
        let timers = self.has_key_timers.get().and(self.timers.get()).ok_or_else(missing)?;
        let time = check_timestamp(time)?;
        let now = state.time() - self.delay;
        let key = self.store.typed.encode_key(key)?;
        let last_due = time.max(now + 1);
        let first_due = match action {
            TimerAction::Set => last_due,
            // A timer of this millisecond may not have fired yet, and can be cancelled.
            TimerAction::Cancel => time.max(now),
        };
        let added = (action == TimerAction::Set).then_some(time.to_be_bytes());
        for due in first_due..=last_due {
            let entry = [OF_KEY, &due.to_be_bytes(), &key].concat();
            // Times that have passed share one entry, which lists them. So cancelling one leaves the others.
            let listed = state.guard(|state| state.store(*timers).get(&entry))?.unwrap_or_default();
            let others = listed.as_chunks().0.iter().copied().filter(|other| *other != time.to_be_bytes());
            let times = Bytes::from_iter(others.chain(added).flatten());
            if times != listed {
                state.store(*timers).put(entry, (!times.is_empty()).then_some(times));
            }
        }
        Ok(())
    }
}

impl<KC: Codec, VC, L, W, P> fmt::Debug for Process<KC, VC, L, W, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Process").field(&self.outputs.node).finish()
    }
}

impl<KC: Codec, VC, L, W, P> fmt::Debug for Context<'_, KC, VC, L, W, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("timestamp", &self.template.timestamp).finish_non_exhaustive()
    }
}

impl<KC: Codec, VC: Codec> fmt::Debug for StoreAccess<'_, KC, VC> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StoreAccess").field(&self.store.typed.name()).finish()
    }
}
