//! The graph of operators: how an application builds it, and its parts once it is built.
//!
//! Invariant: a built [`Graph`] never changes and holds no state of records, so all tasks share one.

mod builder;
pub(crate) mod edge;
mod graph;
mod stage;

use std::{cell::RefCell, fmt, rc::Rc, sync::Arc};

pub(crate) use self::graph::{
    Clock, EntryCheck, Fate, Graph, Handler, Input, NodeId, Repartition, Role, Sides, SinkId, StoreId, StoreKind,
    StoreSpec, Subtopology, TimerSpec, topology_topic,
};
pub(crate) use self::{builder::Timing, stage::Stage};
use self::{
    builder::{Builder, Reader},
    edge::Edge,
    graph::{NormalKey, Timestamp},
};
use crate::{
    Codec, Error, GlobalTable, Origin, Record, Result, Row, Store, Stream, Table, Topic,
    codec::{Coder, KeyFormat},
    operator::on_error,
    record::Raw,
    store::{Entries, EntryLayout, Typed},
    task::State,
    topic::{Format, Rules, intern},
};

/// The label of [`Stream::sort_by_time`], with which the format of its store begins too.
pub(crate) const SORT_LABEL: &str = "sort_by_time";

/// The builder that an application's function gets. Operators are added by the methods of [`Stream`] and [`Table`].
pub struct Topology(Rc<RefCell<Builder>>);

impl Topology {
    /// Reads a topic as a stream of events. A new application starts at the topic's first record.
    pub fn stream<K: Codec, V: Codec>(&self, topic: Topic<K, V>) -> Stream<K::Item, V::Item> {
        self.source(topic, false, Format::decode).with_nulls(V::is_null)
    }

    /// Reads a topic as a table: the last value of each key, where null deletes. The order of the log decides which
    /// value is the last, not the timestamp. The topic's codec of values may be an `Option` or not.
    pub fn table<K: Codec, V: Codec<Item: Row<S::Item>>, S: Codec>(
        &self,
        topic: Topic<K, V>,
        store: Store<impl Codec<Item = K::Item>, S>,
    ) -> Table<K::Item, S::Item> {
        self.rows(topic).into_table(store)
    }

    /// As [`Topology::table`], but every task that joins with it has all of its entries. So a stream joins it by any
    /// key, without a repartition. Each update is written and stored once for each such task: use it for small tables.
    pub fn global_table<K: Codec, V: Codec<Item: Row<S::Item>>, S: Codec>(
        &self,
        topic: Topic<K, V>,
        store: Store<impl Codec<Item = K::Item>, S>,
    ) -> GlobalTable<K::Item, S::Item> {
        GlobalTable::new(self.rows(topic), store)
    }

    /// Leaves out one record or one result of a timer, and counts it in [`Metrics::skipped`](crate::Metrics::skipped).
    /// The [`Error`] that has stopped the application names the id.
    pub fn skip(&self, id: &str) {
        self.builder().graph.skipped.push(id.to_owned());
    }

    /// The rule for every step that would stop the application: a panic, an error, or an entry that its store refuses.
    /// The step is undone, and its record or window is written to `topic` as by [`Stream::or_dead_letter`].
    pub fn or_dead_letter(&self, topic: &str) {
        let sink = self.builder().add_sink(topic);
        self.builder().graph.dead_letters = Some(sink);
    }

    /// The operators, topics and stores of a topology as text, or what is wrong with it.
    pub fn describe(topology: impl FnOnce(&Self)) -> String {
        Self::build("app", topology).map_or_else(|error| error.to_string(), |graph| graph.text)
    }

    pub(crate) fn build(app: &str, topology: impl FnOnce(&Self)) -> Result<Graph> {
        let builder = Self(Rc::new(RefCell::new(Builder::new(app))));
        topology(&builder);
        builder.0.replace(Builder::new(app)).finish()
    }

    pub(crate) fn share(&self) -> Self {
        Self(Rc::clone(&self.0))
    }

    pub(crate) fn builder(&self) -> std::cell::RefMut<'_, Builder> {
        self.0.borrow_mut()
    }

    /// The codecs of a topic that is called `name` in the cluster.
    pub(crate) fn format<K: Codec, V: Codec>(&self, topic: Topic<K, V>, name: &str) -> Arc<Format<K, V>> {
        let format = topic.format(name);
        self.check_codecs(&format.key, &format.value);
        Arc::new(format)
    }

    pub(crate) fn entries<K: Codec, V: Codec>(&self, store: Store<K, V>) -> Arc<Entries<K, V>> {
        let entries = Entries::new(store, &self.builder().graph.changelog(store.name()));
        self.builder().require_stable_keys(store.name(), &KeyFormat::of::<K>());
        self.check_codecs(&entries.key, &entries.value);
        entries
    }

    /// Gives a store to the operator at `node`. `operator` names all that gives the entries their meaning.
    pub(crate) fn store<K: Codec, V: Codec>(
        &self,
        node: NodeId,
        store: Store<K, V>,
        kind: StoreKind,
        layout: EntryLayout,
        operator: &str,
    ) -> Typed<K, V> {
        let entries = self.entries(store);
        let name = store.name();
        let expires = store.expiry.is_some();
        let format =
            format!("{operator} of {} to {}{}", K::format(), V::format(), if expires { ", expiring" } else { "" });
        let mut builder = self.builder();
        let may_expire = matches!(kind, StoreKind::Table | StoreKind::KeyValue);
        builder.require(may_expire || !expires, format_args!("the store {name} of a {operator} takes no expire_after"));
        builder.combine_keys(node);
        let id = builder.add_store(node, name, kind, format);
        builder.graph.stores[id.0].check = Some(entries.check(layout));
        builder.graph.stores[id.0].fields = V::fields();
        Typed { id, entries }
    }

    /// Adds a store of raw entries that serves the store `owner`.
    pub(crate) fn side_store(&self, node: NodeId, owner: &str, purpose: &str, kind: StoreKind) -> StoreId {
        self.builder().add_store(node, intern(&format!("{owner}-{purpose}")), kind, purpose.to_owned())
    }

    /// Adds the source of a repartition topic. `keys` is the format of its keys, or `None` for a broadcast.
    pub(crate) fn read_internal<K: 'static, V: 'static>(
        &self,
        topic: &str,
        keys: Option<KeyFormat>,
        decode: impl Fn(&Raw) -> Result<Record<K, V>> + Send + Sync + 'static,
    ) -> Stream<K, V> {
        let edge = Arc::new(Edge::new());
        let next = Arc::clone(&edge);
        let read = Box::new(move |state: &mut State| match decode(state.input()) {
            Ok(record) => next.send(state, record).map(|()| None),
            // The application has written this record itself, so no rule for bad input applies to it.
            Err(Error::Function(reason)) => Err(unreadable_in_transit(state, &reason)),
            Err(error) => Err(error),
        });
        let reader = Reader { read, timestamp: None, rules: Rules::DEFAULT, keys, normal_key: None, is_table: false };
        let node = self.builder().add_source(topic, reader);
        Stream::new(self.share(), node, edge)
    }

    fn rows<K: Codec, V: Codec<Item: Row<S>>, S: 'static>(&self, topic: Topic<K, V>) -> Stream<K::Item, Option<S>> {
        self.source(topic, true, |format, raw| {
            Ok(format.decode_update(raw)?.map(|key, it| (key, it.and_then(Row::row))))
        })
    }

    fn source<K: Codec, V: Codec, T: 'static>(
        &self,
        topic: Topic<K, V>,
        is_table: bool,
        decode: impl Fn(&Format<K, V>, &Raw) -> Result<Record<K::Item, T>> + Copy + Send + Sync + 'static,
    ) -> Stream<K::Item, T> {
        let format = self.format(topic, topic.name());
        let rules = topic.rules();
        let edge = Arc::new(Edge::new());
        let timestamp = format.timestamp_by.map(|_| {
            let format = Arc::clone(&format);
            Box::new(move |raw: &Raw| decode(&format, raw).map(|record| record.timestamp)) as Timestamp
        });
        let normal_key = K::HAS_SPELLINGS.then(|| {
            let format = Arc::clone(&format);
            Box::new(move |key: &[u8]| format.key.encode(&format.key.decode(Some(key)).ok()?).ok()?) as NormalKey
        });
        let next = Arc::clone(&edge);
        let malformed = on_error(self, rules.on_malformed, "Topic");
        let read = Box::new(move |state: &mut State| match decode(&format, state.input()) {
            Ok(record @ Record { timestamp, .. }) => next.send(state, record).map(|()| Some(timestamp)),
            Err(Error::Function(reason)) => malformed(state, &reason).map(|()| None),
            Err(retry) => Err(retry),
        });
        let reader = Reader { read, timestamp, rules, keys: Some(KeyFormat::of::<K>()), normal_key, is_table };
        let node = self.builder().add_source(topic.name(), reader);
        Stream::new(self.share(), node, edge)
    }

    fn check_codecs<K: Codec, V: Codec>(&self, key: &Coder<K>, value: &Coder<V>) {
        for missing in [key.codec().err(), value.codec().err()].into_iter().flatten() {
            self.builder().require(false, missing);
        }
    }
}

fn unreadable_in_transit(state: &State, reason: &str) -> Error {
    let Origin { topic, partition, offset } = state.origin().expect("only the step of a record runs a source");
    Error::Upgrade(format!(
        "the application has written offset {offset} in partition {partition} of the repartition topic {topic}, but \
         its types do not read it: {reason}. Let them read it, as with #[serde(default)] on a new field, or run the \
         earlier version until its lag is 0"
    ))
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology").finish_non_exhaustive()
    }
}
