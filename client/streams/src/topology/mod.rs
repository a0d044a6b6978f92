//! The graph of operators: how an application builds it, and its parts once it is built.
//!
//! Invariant: a built [`Graph`] never changes and holds no state of records, so all tasks share one.

pub(crate) mod edge;
mod graph;

use std::{cell::RefCell, fmt, rc::Rc, sync::Arc};

use self::edge::Edge;
pub(crate) use self::graph::{Graph, Input, NodeId, SinkId, StoreId, StoreKind, StoreSpec, Subtopology, Variable};
use crate::{
    Codec, Record, Result, Store, Stream, Table, Topic, operator::on_error, record::Raw, store::Typed, task::State,
};

/// The builder that an application's function gets. Operators are added by the methods of [`Stream`] and [`Table`].
pub struct Topology(Rc<RefCell<Graph>>);

impl Topology {
    /// Reads a topic as a stream of events. A new application starts at the topic's first record.
    pub fn stream<K: Codec, V: Codec>(&self, topic: Topic<K, V>) -> Stream<K::Item, V::Item> {
        self.source(topic, Topic::decode).with_nulls(V::is_null)
    }

    /// Reads a topic as a table: the last value of each key, where null deletes. The order of the log decides which
    /// value is the last, not the timestamp.
    pub fn table<K: Codec, V: Codec>(
        &self,
        topic: Topic<K, V>,
        store: Store<impl Codec<Item = K::Item>, impl Codec<Item = V::Item>>,
    ) -> Table<K::Item, V::Item> {
        let updates = self.source(topic, Topic::decode_update);
        self.graph().add_table(topic.name(), store.name());
        updates.table(store)
    }

    /// The operators, topics and stores of a topology as text, or what is wrong with it.
    pub fn describe(topology: impl FnOnce(&Self)) -> String {
        Self::build("app", topology).map_or_else(|error| error.to_string(), |graph| graph.to_string())
    }

    pub(crate) fn build(app: &str, topology: impl FnOnce(&Self)) -> Result<Graph> {
        let builder = Self(Rc::new(RefCell::new(Graph::new(app))));
        topology(&builder);
        builder.0.replace(Graph::new(app)).finish()
    }

    pub(crate) fn share(&self) -> Self {
        Self(Rc::clone(&self.0))
    }

    pub(crate) fn graph(&self) -> std::cell::RefMut<'_, Graph> {
        self.0.borrow_mut()
    }

    /// Gives a store to the operator at `node`.
    pub(crate) fn store<K: Codec, V: Codec>(&self, node: NodeId, store: Store<K, V>, kind: StoreKind) -> Typed<K, V> {
        Typed::new(self.graph().add_store(node, store.name(), kind), store)
    }

    fn source<K: Codec, V: Codec, T: 'static>(
        &self,
        topic: Topic<K, V>,
        decode: impl Fn(&Topic<K, V>, &Raw) -> Result<Record<K::Item, T>, String> + Copy + Send + Sync + 'static,
    ) -> Stream<K::Item, T> {
        let stream = self.read(topic.name(), topic, move |raw| decode(&topic, raw));
        if topic.has_own_timestamps() {
            // A malformed record goes first, so that it holds nothing up.
            let timestamp = move |raw: &Raw| decode(&topic, raw).map_or(-1, |record| record.timestamp);
            self.graph().order_by(topic.name(), Box::new(timestamp));
        }
        stream
    }

    /// Adds a source for the topic `name`, with the rule of `topic` for malformed records.
    pub(crate) fn read<K: 'static, V: 'static>(
        &self,
        name: &str,
        topic: Topic<impl Codec, impl Codec>,
        decode: impl Fn(&Raw) -> Result<Record<K, V>, String> + Send + Sync + 'static,
    ) -> Stream<K, V> {
        let malformed = on_error(self, topic.on_malformed(), "Topic");
        let edge = Arc::new(Edge::new());
        let next = Arc::clone(&edge);
        let read = move |state: &mut State| match decode(state.input().expect("a source has an input")) {
            Ok(record) => next.send(state, record),
            Err(reason) => malformed(state, &reason),
        };
        let node = self.graph().add_source(name, Box::new(read));
        Stream::new(self.share(), node, edge)
    }
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology").finish_non_exhaustive()
    }
}
