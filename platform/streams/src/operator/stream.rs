//! Streams of events: the operators without state, and aggregates by key.

use std::{fmt, marker::PhantomData, sync::Arc};

use super::{
    Fold, on_error, reduce,
    table::{Change, NoDeletes},
};
use crate::{
    Codec, Metadata, Record, Result, Store, Table, Topic, Topology,
    task::State,
    topic::{OnError, intern},
    topology::{NodeId, StoreKind, Timing, edge::Edge},
};

/// Marks a [`Stream`] whose records with equal keys are all in one partition.
#[derive(Debug)]
pub enum Partitioned {}

/// Marks a [`Stream`] whose key has changed. It has no joins and no aggregates until [`Stream::repartition`].
///
/// ```compile_fail
/// # use kauri_streams::*;
/// # fn topology(t: &Topology, words: Topic<String, String>, counts: Store<String, u64>) {
/// t.stream(words).rekey(|_, word| word.clone()).count(counts);
/// # }
/// ```
#[derive(Debug)]
pub enum Rekeyed {}

/// What joins and aggregates require of a stream. Only [`Partitioned`] has it.
#[diagnostic::on_unimplemented(
    message = "the key of this stream has changed, so equal keys are in different partitions",
    label = "call `.repartition::<KeyCodec, ValueCodec>(\"name\")` before this"
)]
pub trait Keyed: sealed::Sealed {}

impl Keyed for Partitioned {}

mod sealed {
    pub trait Sealed {}

    impl Sealed for super::Partitioned {}
}

/// Records with keys `K` and values `V`. Each operator consumes its stream; `clone` it to branch.
///
/// A record passes through the branches in the order in which their operators were added. Unless an operator says
/// otherwise, its results keep the record's timestamp and headers.
///
/// # Null
/// `None` is null if it comes from an input topic or a table's deletion. As in Kafka Streams, joins of a stream and
/// aggregates without a window skip and count null values. What a function of the application returns is not null,
/// unless it is merged with a stream that may have nulls.
#[must_use = "a stream does nothing until it leads to a topic or a store"]
pub struct Stream<K, V, P = Partitioned> {
    pub(super) topology: Topology,
    pub(super) node: NodeId,
    pub(super) edge: Arc<Edge<K, V>>,
    pub(super) is_null: Option<fn(&V) -> bool>,
    partitioning: PhantomData<P>,
}

impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Keeps the records for which `keep` is true.
    pub fn filter(self, keep: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Self {
        self.then_with_same_values("filter", move |state, record, next| {
            if keep(&record.key, &record.value) { next.send(state, record) } else { Ok(()) }
        })
    }

    /// Replaces keys and values.
    pub fn map<L: 'static, W: 'static>(
        self,
        change: impl Fn(K, V) -> (L, W) + Send + Sync + 'static,
    ) -> Stream<L, W, Rekeyed> {
        self.then("map", move |state, record, next| next.send(state, record.map(&change)))
    }

    /// Replaces values.
    pub fn map_values<W: 'static>(self, change: impl Fn(V) -> W + Send + Sync + 'static) -> Stream<K, W, P> {
        self.then("map_values", move |state, record, next| next.send(state, record.map(|key, it| (key, change(it)))))
    }

    /// As [`Stream::map_values`], and `change` also gets the key.
    pub fn map_values_with_key<W: 'static>(
        self,
        change: impl Fn(&K, V) -> W + Send + Sync + 'static,
    ) -> Stream<K, W, P> {
        self.then("map_values", move |state, Record { key, value, timestamp, headers }, next| {
            next.send(state, Record { value: change(&key, value), key, timestamp, headers })
        })
    }

    /// Pairs each value with its timestamp, its headers and its origin, so that any later function can see them.
    pub fn with_metadata(self) -> Stream<K, (V, Metadata), P> {
        self.then("with_metadata", |state, record, next| {
            let metadata =
                Metadata { timestamp: record.timestamp, headers: record.headers.clone(), origin: state.origin() };
            next.send(state, record.map(|key, value| (key, (value, metadata))))
        })
    }

    /// Replaces each value by any number of values. An `Option` is zero or one.
    pub fn flat_map_values<I>(self, change: impl Fn(V) -> I + Send + Sync + 'static) -> Stream<K, I::Item, P>
    where
        K: Clone,
        I: IntoIterator<Item: 'static>,
    {
        self.then("flat_map_values", move |state, Record { key, value, timestamp, headers }, next| {
            let record = |value| Record { key: key.clone(), value, timestamp, headers: headers.clone() };
            change(value).into_iter().try_for_each(|value| next.send(state, record(value)))
        })
    }

    /// Replaces keys.
    pub fn rekey<L: 'static>(self, key_of: impl Fn(&K, &V) -> L + Send + Sync + 'static) -> Stream<L, V, Rekeyed> {
        self.then_with_same_values("rekey", move |state, record, next| {
            next.send(state, record.map(|key, value| (key_of(&key, &value), value)))
        })
    }

    /// Calls `observer` for each record, and again if the record's transaction aborts.
    pub fn inspect(self, observer: impl Fn(&K, &V) + Send + Sync + 'static) -> Self {
        self.then_with_same_values("inspect", move |state, record, next| {
            observer(&record.key, &record.value);
            next.send(state, record)
        })
    }

    /// The records of both streams. An operator with state after it gets them in the order of their times.
    pub fn merge(self, other: Self) -> Self {
        let merged = Self { is_null: self.is_null.or(other.is_null), ..self.child("merge", Some(other.node)) };
        self.topology.builder().set_timing(merged.node, Timing::Merged);
        self.feed(&merged, |state, record, next| next.send(state, record));
        other.feed(&merged, |state, record, next| next.send(state, record));
        merged
    }

    /// Writes the records to a topic. The key chooses the partition, as with Kafka's Java client.
    ///
    /// Each gets the header `__writer`, by which another application of this library restores their order of time.
    pub fn to<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, topic: Topic<KC, VC>) {
        let format = self.topology.format(topic, topic.name());
        let sink = self.topology.builder().add_output(self.node, topic.name());
        self.edge.attach(move |state, record| format.encode(record).map(|raw| state.send(sink, raw)));
    }

    pub(crate) fn new(topology: Topology, node: NodeId, edge: Arc<Edge<K, V>>) -> Self {
        Self { topology, node, edge, is_null: None, partitioning: PhantomData }
    }

    pub(crate) fn with_nulls(self, is_null: fn(&V) -> bool) -> Self {
        Self { is_null: Some(is_null), ..self }
    }

    /// Makes the function that tells whether a value is null, and then counts its record as skipped.
    pub(super) fn skips_null(&self) -> impl Fn(&mut State, &V) -> bool + use<K, V, P> {
        let is_null = self.is_null;
        move |state, value| {
            let is_null = is_null.is_some_and(|is_null| is_null(value));
            state.counts.skipped += u64::from(is_null);
            is_null
        }
    }

    /// The output of a new operator, which reads this stream and perhaps another.
    pub(super) fn child<L: 'static, W: 'static, Q: 'static>(
        &self,
        label: &str,
        other: Option<NodeId>,
    ) -> Stream<L, W, Q> {
        let parents: Vec<_> = [self.node].into_iter().chain(other).collect();
        let node = self.topology.builder().add_node(label, &parents);
        Stream::new(self.topology.share(), node, Arc::new(Edge::new()))
    }

    /// Passes each record to `operator`, which sends its results to `output`.
    pub(super) fn feed<L: 'static, W: 'static, Q: 'static>(
        self,
        output: &Stream<L, W, Q>,
        operator: impl Fn(&mut State, Record<K, V>, &Edge<L, W>) -> Result<()> + Send + Sync + 'static,
    ) {
        let next = Arc::clone(&output.edge);
        self.edge.attach(move |state, record| operator(state, record, &next));
    }

    pub(super) fn then<L: 'static, W: 'static, Q: 'static>(
        self,
        label: &str,
        operator: impl Fn(&mut State, Record<K, V>, &Edge<L, W>) -> Result<()> + Send + Sync + 'static,
    ) -> Stream<L, W, Q> {
        let output = self.child(label, None);
        self.feed(&output, operator);
        output
    }

    fn then_with_same_values<L: 'static, Q: 'static>(
        self,
        label: &str,
        operator: impl Fn(&mut State, Record<K, V>, &Edge<L, V>) -> Result<()> + Send + Sync + 'static,
    ) -> Stream<L, V, Q> {
        Stream { is_null: self.is_null, ..self.then(label, operator) }
    }
}

impl<K: 'static, V: 'static, P: 'static> Stream<Option<K>, V, P> {
    /// Drops the records without a key, and counts them in [`Metrics::skipped`](crate::Metrics::skipped).
    pub fn skip_null_keys(self) -> Stream<K, V, P> {
        self.then_with_same_values("skip_null_keys", |state, mut record, next| {
            let Some(key) = record.key.take() else {
                state.counts.skipped += 1;
                return Ok(());
            };
            next.send(state, record.map(|_, value| (key, value)))
        })
    }
}

/// The rules for a function that returns a `Result`.
impl<K: 'static, V: 'static, E: fmt::Display + 'static, P: 'static> Stream<K, Result<V, E>, P> {
    /// Stops the application at the first error, with [`Error::Record`](crate::Error::Record).
    pub fn or_fail(self) -> Stream<K, V, P> {
        self.or("or_fail", OnError::Fail)
    }

    /// Drops errors, and counts them in [`Metrics::skipped`](crate::Metrics::skipped).
    pub fn or_skip(self) -> Stream<K, V, P> {
        self.or("or_skip", OnError::Skip)
    }

    /// For each error, copies the input record that has caused it to `topic`: the bytes of its key, value and headers.
    /// The headers `__streams.errors.message`, `.topic`, `.partition` and `.offset` are added. After a repartition, the
    /// input record is that of the repartition topic.
    ///
    /// For a closing window, an unmatched record of a join or a timer, the letter has the key and value of that entry,
    /// in the codecs of its store. The header `__streams.errors.store` names the store.
    pub fn or_dead_letter(self, topic: &str) -> Stream<K, V, P> {
        self.or(&format!("or_dead_letter {topic}"), OnError::DeadLetter(intern(topic)))
    }

    fn or(self, label: &str, rule: OnError) -> Stream<K, V, P> {
        let failed = on_error(&self.topology, rule, "Stream");
        self.then(label, move |state, Record { key, value, timestamp, headers }, next| match value {
            Ok(value) => next.send(state, Record { key, value, timestamp, headers }),
            Err(error) => failed(state, &format!("{error:#}")),
        })
    }
}

/// Aggregates by key. Each record updates the table, with the largest timestamp that its key has seen. A
/// timestamp from the future stamps only its own update.
impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// The number of records of each key.
    pub fn count(self, store: Store<impl Codec<Item = K>, impl Codec<Item = u64>>) -> Table<K, u64, NoDeletes>
    where
        P: Keyed,
    {
        self.fold(Fold::Count, StoreKind::KeyValue, store, |count, _, _| count.unwrap_or(0) + 1)
    }

    /// Combines the values of each key: `combine(result so far, value)`. The first value is the first result.
    pub fn reduce(
        self,
        store: Store<impl Codec<Item = K>, impl Codec<Item = V>>,
        combine: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Table<K, V, NoDeletes>
    where
        V: Clone,
        P: Keyed,
    {
        self.fold(Fold::Reduce, StoreKind::KeyValue, store, move |result, _, value| reduce(result, value, &combine))
    }

    /// Folds the values of each key, beginning with `initial`: `add(aggregate, key, value)`.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<impl Codec<Item = K>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
    ) -> Table<K, A, NoDeletes>
    where
        P: Keyed,
    {
        self.fold(Fold::Aggregate, StoreKind::KeyValue, store, move |accumulator, key, value| {
            add(accumulator.unwrap_or_else(|| initial.clone()), key, &value)
        })
    }

    pub(super) fn require_order_to_fold(&self, fold: Fold, store: &str) {
        if fold.needs_order() {
            self.topology.builder().require_order(self.node, &format!("the {} of {store}", fold.label()));
        }
    }

    pub(super) fn fold<A: Clone + 'static>(
        self,
        fold: Fold,
        kind: StoreKind,
        store: Store<impl Codec<Item = K>, impl Codec<Item = A>>,
        add: impl Fn(Option<A>, &K, V) -> A + Send + Sync + 'static,
    ) -> Table<K, A, NoDeletes> {
        self.require_order_to_fold(fold, store.name());
        let (table, stored) = Table::stored(self.child("aggregate", None), store, kind, fold.label());
        let skips_null = self.skips_null();
        self.edge.attach(move |state, Record { key, value, timestamp, headers }| {
            if skips_null(state, &value) {
                return Ok(());
            }
            let bytes = stored.store.encode_key(&key)?;
            let previous = stored.read(state, &bytes)?;
            let old = previous.value;
            let new = Some(add(old.clone(), &key, value));
            let timestamp = state.update_timestamp(timestamp, previous.timestamp);
            let change = Record { key, value: Change { old, new }, timestamp, headers };
            stored.write(state, bytes, previous.bytes.as_ref(), change)
        });
        table
    }
}

impl<K: Clone + 'static, V: Clone + 'static, P: 'static> Clone for Stream<K, V, P> {
    fn clone(&self) -> Self {
        self.edge.allow_branches();
        Self { is_null: self.is_null, ..Self::new(self.topology.share(), self.node, Arc::clone(&self.edge)) }
    }
}

impl<K, V, P> fmt::Debug for Stream<K, V, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stream").field(&self.node).finish()
    }
}
