//! The operator for any other logic: a function with a store, and its timers.
//!
//! Invariant: a timer fires at most once in each interval for each task, also across restarts, because the time of its
//! last firing commits with its effects.

use std::{fmt, ops::RangeBounds, sync::Arc, time::Duration};

use crate::{
    BoxError, Codec, Entry, Error, Headers, Record, Rekeyed, Result, Store, Stream,
    record::{check_timestamp, milliseconds},
    store::Typed,
    task::State,
    topology::{StoreKind, Variable, edge::Edge},
};

/// When the function of [`Process::every`] is called. Intervals begin at multiples of their length, counted from 1970,
/// and several that pass at once cause one call.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    /// After the first record, and after each record that moves the stream time into another interval.
    StreamTime(Duration),
    /// When the clock enters another interval, within about 100 ms.
    WallClock(Duration),
}

/// A function with a store; made by [`Stream::process`].
pub struct Process<KC, VC, L, W> {
    outputs: Stream<L, W, Rekeyed>,
    function: Function<KC, VC, L, W>,
    /// Gets the stream time before and after each change, as key and value.
    advances: Arc<Edge<i64, i64>>,
    timers: usize,
}

/// What a function of [`Stream::process`] or a timer can do. `KC` and `VC` are the store's codecs, and it sends keys `L`
/// and values `W`.
///
/// The store holds the entries of this task's partition. Writes commit together with the records that are sent.
pub struct Context<'a, KC, VC, L, W> {
    state: &'a mut State,
    store: Typed<KC, VC>,
    time: Variable,
    /// The timestamp and headers for `send`.
    template: Record<(), ()>,
    sent: Vec<Record<L, W>>,
}

impl<K: 'static, V: 'static> Stream<K, V> {
    /// Calls `function(context, key, value)` for each record.
    ///
    /// An error stops the application. To skip the record or make it a dead letter, send a `Result` instead.
    ///
    /// ```
    /// use kauri_streams::{Store, Topic, Topology};
    ///
    /// const PAYMENTS: Topic<String, u64> = Topic::new("payments");
    /// const SEEN: Store<String, u64> = Store::new("seen");
    ///
    /// fn without_repeats(t: &Topology) {
    ///     t.stream(PAYMENTS)
    ///         .process(SEEN, |context, id, amount| {
    ///             if context.get(&id)?.is_none() {
    ///                 context.put(&id, &amount)?;
    ///                 context.send(id, amount);
    ///             }
    ///             Ok(())
    ///         })
    ///         .outputs()
    ///         .to(Topic::<String, u64>::new("unique-payments"));
    /// }
    /// ```
    pub fn process<KC: Codec, VC: Codec, L: 'static, W: 'static>(
        self,
        store: Store<KC, VC>,
        function: impl Fn(&mut Context<'_, KC, VC, L, W>, K, V) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Process<KC, VC, L, W> {
        let outputs = self.child("process", None);
        let (topology, node) = (&self.topology, outputs.node);
        let time = topology.graph().add_durable(node, store.name().to_owned());
        let store = topology.store(node, store, StoreKind::KeyValue);
        let advances = Arc::new(Edge::new());
        advances.allow_branches();
        let process = Process {
            function: Function { store, time, next: Arc::clone(&outputs.edge) },
            outputs,
            advances,
            timers: 0,
        };

        let (caller, advances) = (process.function.share(), Arc::clone(&process.advances));
        self.edge.attach(move |state, Record { key, value, timestamp, headers }| {
            let (before, after) = (state.get(time), state.raise(time, timestamp));
            let template = Record { key: (), value: (), timestamp, headers };
            caller.call(state, template, |context| function(context, key, value))?;
            advances.send(state, Record::new(before, after, after))
        });
        let advances = Arc::clone(&process.advances);
        let advance = move |state: &mut State, to| {
            let (before, after) = (state.get(time), state.raise(time, to));
            advances.send(state, Record::new(before, after, after))
        };
        topology.graph().at(node).stream_times.push((time, Box::new(advance)));
        process
    }
}

impl<KC: Codec, VC: Codec, L: 'static, W: 'static> Process<KC, VC, L, W> {
    /// Adds a timer, which fires in each task. The context's timestamp is the stream time or the wall clock.
    pub fn every(
        mut self,
        timer: Timer,
        function: impl Fn(&mut Context<'_, KC, VC, L, W>) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Self {
        let (Timer::StreamTime(interval) | Timer::WallClock(interval)) = timer;
        let (interval, caller, name) = (milliseconds(interval), self.function.share(), self.function.store.name());
        let is_due = move |before: i64, now: i64| before.div_euclid(interval) < now.div_euclid(interval);
        let fire = move |state: &mut State, now| caller.call(state, Record::new((), (), now), &function);
        let mut graph = self.outputs.topology.graph();
        graph.require(interval > 0, format_args!("a timer of {name} needs an interval of 1 ms"));
        match timer {
            Timer::StreamTime(_) => self.advances.attach(
                move |state, Record { key: before, value: now, .. }| {
                    if is_due(before, now) { fire(state, now) } else { Ok(()) }
                },
            ),
            Timer::WallClock(_) => {
                self.timers += 1;
                let last = graph.add_durable(self.outputs.node, format!("{name}/{}", self.timers));
                graph.at(self.outputs.node).wall_clocks.push(Box::new(move |state, now| {
                    let before = state.get(last);
                    if !is_due(before, now) {
                        return Ok(());
                    }
                    state.set(last, now);
                    if before < 0 { Ok(()) } else { fire(state, now) }
                }));
            }
        }
        drop(graph);
        self
    }

    /// The records that the function and its timers send.
    pub fn outputs(self) -> Stream<L, W, Rekeyed> {
        self.outputs
    }
}

impl<KC: Codec, VC: Codec, L, W> Context<'_, KC, VC, L, W> {
    /// The key's value in this task's partition of the store, including uncommitted writes.
    ///
    /// # Errors
    /// [`Error::Function`] if a codec fails, and [`Error::Storage`] if the local state cannot be read.
    pub fn get(&mut self, key: &KC::Item) -> Result<Option<VC::Item>> {
        Ok(self.store.get(self.state, &self.store.encode_key(key)?)?.map(|(value, _)| value))
    }

    /// Inserts or replaces the key's value. The write commits together with the outputs.
    ///
    /// # Errors
    /// [`Error::Function`] if the key or the value cannot be encoded, or the key is too long.
    pub fn put(&mut self, key: &KC::Item, value: &VC::Item) -> Result<()> {
        self.store.put(self.state, self.store.encode_key(key)?, value, self.template.timestamp)
    }

    /// Removes the key, if it is there. The write commits together with the outputs.
    ///
    /// # Errors
    /// [`Error::Function`] if the key cannot be encoded, or is too long.
    pub fn delete(&mut self, key: &KC::Item) -> Result<()> {
        self.store.delete(self.state, self.store.encode_key(key)?);
        Ok(())
    }

    /// The entries with these keys, in the order of the keys' bytes. All are loaded at once.
    ///
    /// # Errors
    /// [`Error::Function`] if a codec fails, and [`Error::Storage`] if the local state cannot be read.
    pub fn range(&mut self, keys: impl RangeBounds<KC::Item>) -> Result<Vec<(KC::Item, VC::Item)>> {
        let (store, mut entries) = (self.store, Vec::new());
        let add = |(key, value): Entry| store.decode_entry(&key, &value).map(|entry| entries.push(entry));
        self.state.store(store.id).scan(store.encode_range(keys)?, add)?;
        Ok(entries)
    }

    /// Sends a record with the context's timestamp and headers, once the function has returned.
    pub fn send(&mut self, key: L, value: W) {
        self.sent.push(self.template.derive(key, value));
    }

    /// The record's timestamp, or the timer's time, in milliseconds since 1970.
    pub fn timestamp(&self) -> i64 {
        self.template.timestamp
    }

    /// Sets the timestamp of the records that are sent from now on, in milliseconds since 1970.
    ///
    /// # Errors
    /// [`Error::Function`] if it is negative or above 2^58.
    pub fn set_timestamp(&mut self, timestamp: i64) -> Result<()> {
        self.template.timestamp = check_timestamp(timestamp).map_err(Error::Function)?;
        Ok(())
    }

    /// The largest timestamp that has reached this operator in this partition; `None` before the first record.
    pub fn stream_time(&self) -> Option<i64> {
        Some(self.state.get(self.time)).filter(|time| *time >= 0)
    }

    /// The record's headers. Changes apply to the records that are sent from now on.
    pub fn headers(&mut self) -> &mut Headers {
        &mut self.template.headers
    }
}

/// Calls the functions of one operator.
struct Function<KC, VC, L, W> {
    store: Typed<KC, VC>,
    time: Variable,
    next: Arc<Edge<L, W>>,
}

impl<KC: Codec, VC: Codec, L, W> Function<KC, VC, L, W> {
    fn share(&self) -> Self {
        Self { next: Arc::clone(&self.next), ..*self }
    }

    fn call(
        &self,
        state: &mut State,
        template: Record<(), ()>,
        function: impl FnOnce(&mut Context<'_, KC, VC, L, W>) -> Result<(), BoxError>,
    ) -> Result<()> {
        let mut context = Context { state, store: self.store, time: self.time, template, sent: Vec::new() };
        function(&mut context).map_err(Error::of_function)?;
        context.sent.into_iter().try_for_each(|record| self.next.send(state, record))
    }
}

impl<KC, VC, L, W> fmt::Debug for Process<KC, VC, L, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Process").field(&self.outputs.node).finish()
    }
}

impl<KC, VC, L, W> fmt::Debug for Context<'_, KC, VC, L, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("timestamp", &self.template.timestamp).finish_non_exhaustive()
    }
}
