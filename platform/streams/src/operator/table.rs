//! Tables: the latest value of each key, their joins, and their regrouping.
//!
//! A table is a stream of changes, and a way to look a key up. Only sources and aggregates have a store; the others
//! compute a value from the tables before them. Invariant: the old value of each change is the new one of the last.

use std::{fmt, marker::PhantomData, rc::Rc, sync::Arc};

use super::{
    Fold,
    repartition::Hop,
    stored::{AsOf, Stored},
};
use crate::{
    BoxError, Codec, Error, Headers, Keyed, Record, Result, Store, Stream, Topic, Topology,
    codec::{KeyFormat, append_part, take_part},
    record::Raw,
    store::{Entries, PLAIN},
    task::{Deferred, State},
    topology::{StoreKind, edge::Edge},
};

/// Marks results that may be deleted. Their updates are `Option`s.
#[derive(Debug)]
pub enum Deletes {}

/// Marks results that no record deletes.
#[derive(Debug)]
pub enum NoDeletes {}

/// A value for a table of `V`: a `V`, or an `Option<V>` whose `None` deletes.
#[diagnostic::on_unimplemented(message = "a table of `{V}` takes `{V}` or `Option<{V}>`, and not `{Self}`")]
pub trait Row<V> {
    /// `None` deletes the key.
    fn row(self) -> Option<V>;
}

impl<V> Row<V> for V {
    fn row(self) -> Option<V> {
        Some(self)
    }
}

impl<V> Row<V> for Option<V> {
    fn row(self) -> Self {
        self
    }
}

/// Finds the value of a key and its timestamp, now or for a record of a stream.
pub(super) type Lookup<K, V> = Arc<dyn Fn(&mut State, &K, Option<AsOf>) -> Result<Option<(V, i64)>> + Send + Sync>;

/// The keys of a table, as the store of its first ancestor writes them.
pub(super) trait Keys<K>: Send + Sync {
    fn encode(&self, key: &K) -> Result<Vec<u8>>;
    fn decode(&self, bytes: &[u8]) -> Result<K>;
    fn format(&self) -> KeyFormat;
}

impl<KC: Codec, VC: Codec> Keys<KC::Item> for Entries<KC, VC> {
    fn encode(&self, key: &KC::Item) -> Result<Vec<u8>> {
        self.encode_key(key)
    }

    fn decode(&self, bytes: &[u8]) -> Result<KC::Item> {
        self.decode_key(bytes)
    }

    fn format(&self) -> KeyFormat {
        KeyFormat::of::<KC>()
    }
}

/// The latest value of each key. Each operator consumes its table; `clone` it to branch.
///
/// Functions on tables are called for old values and lookups too, so they must return the same result each time.
pub struct Table<K, V, D = Deletes> {
    pub(super) changes: Stream<K, Change<V>>,
    pub(super) lookup: Lookup<K, V>,
    pub(super) keys: Arc<dyn Keys<K>>,
    /// Announces the lookups of a stream, which go back by this many milliseconds.
    pub(super) keep_history: Rc<dyn Fn(i64)>,
    /// Makes the same table in a new subtopology, from copies of its stores.
    copy: Rc<dyn Fn() -> Table<K, V>>,
    deletes: PhantomData<D>,
}

#[derive(Clone)]
pub(super) struct Change<V> {
    pub(super) old: Option<V>,
    pub(super) new: Option<V>,
}

impl<V> Change<V> {
    fn filter_map<W>(self, change: impl Fn(V) -> Option<W>) -> Change<W> {
        Change { old: self.old.and_then(&change), new: self.new.and_then(&change) }
    }

    fn is_empty(&self) -> bool {
        self.old.is_none() && self.new.is_none()
    }
}

impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// The last value of each key. Null deletes, and so does any `None` if the values are `Option`s of the store's.
    pub fn table<S: Codec>(self, store: Store<impl Codec<Item = K>, S>) -> Table<K, S::Item>
    where
        V: Row<S::Item>,
        P: Keyed,
    {
        self.topology.builder().require_order(self.node, &format!("the table {}", store.name()));
        self.fill_table(store, Row::row)
    }

    fn fill_table<S: Codec>(
        self,
        store: Store<impl Codec<Item = K>, S>,
        row: fn(V) -> Option<S::Item>,
    ) -> Table<K, S::Item> {
        let (table, stored) = Table::stored(self.child("table", None), store, StoreKind::Table, "table");
        let is_null = self.is_null;
        let row = move |value| if is_null.is_some_and(|is_null| is_null(&value)) { None } else { row(value) };
        self.edge.attach(move |state, record| {
            let key = stored.store.encode_key(&record.key)?;
            let previous = stored.read(state, &key)?;
            let change = record.map(|key, new| (key, Change { old: previous.value, new: row(new) }));
            stored.write(state, key, previous.bytes.as_ref(), change)
        });
        table
    }
}

impl<K: 'static, V: 'static> Stream<K, Option<V>> {
    pub(crate) fn into_table(self, store: Store<impl Codec<Item = K>, impl Codec<Item = V>>) -> Table<K, V> {
        self.fill_table(store, std::convert::identity)
    }
}

impl<K: 'static, V: 'static> Table<K, V, Deletes> {
    /// Each new value, and `None` for each deletion.
    pub fn updates(self) -> Stream<K, Option<V>> {
        let send = |state: &mut State, record: Record<K, Change<V>>, next: &Edge<K, Option<V>>| {
            next.send(state, record.map(|key, change| (key, change.new)))
        };
        self.changes.then("updates", send).with_nulls(Option::is_none)
    }
}

impl<K: 'static, V: 'static> Table<K, V, NoDeletes> {
    /// Each new value.
    pub fn updates(self) -> Stream<K, V> {
        self.changes.then("updates", |state, Record { key, value, timestamp, headers }, next| {
            value.new.map_or(Ok(()), |value| next.send(state, Record { key, value, timestamp, headers }))
        })
    }
}

impl<K: 'static, V: 'static, D> Table<K, V, D> {
    /// The entries for which `keep` is true. An entry that stops matching is deleted.
    pub fn filter(self, keep: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Table<K, V> {
        self.derive("filter", Change::is_empty, Arc::new(move |key: &K, value| keep(key, &value).then_some(value)))
    }

    /// Replaces values.
    pub fn map_values<W: 'static>(self, change: impl Fn(V) -> W + Send + Sync + 'static) -> Table<K, W, D> {
        self.map_values_with_key(move |_, value| change(value))
    }

    /// As [`Table::map_values`], and `change` also gets the key.
    pub fn map_values_with_key<W: 'static>(
        self,
        change: impl Fn(&K, V) -> W + Send + Sync + 'static,
    ) -> Table<K, W, D> {
        self.derive("map_values", |_| false, Arc::new(move |key: &K, value| Some(change(key, value))))
    }

    /// The keys that both tables have. An update has the later timestamp of the two entries. A record that changes both
    /// tables causes one update. A timestamp from the future stamps only its own update.
    pub fn join<W: Send + 'static, R: 'static, E>(
        self,
        other: Table<K, W, E>,
        joiner: impl Fn(&V, &W) -> R + Send + Sync + 'static,
    ) -> Table<K, R>
    where
        K: Send,
        V: Send,
    {
        self.join_tables("join", other, Arc::new(move |left: &V, right: Option<&W>| Some(joiner(left, right?))))
    }

    /// The keys of this table, each with the other's value if it has one.
    pub fn left_join<W: Send + 'static, R: 'static, E>(
        self,
        other: Table<K, W, E>,
        joiner: impl Fn(&V, Option<&W>) -> R + Send + Sync + 'static,
    ) -> Table<K, R>
    where
        K: Send,
        V: Send,
    {
        self.join_tables("left_join", other, Arc::new(move |left: &V, right: Option<&W>| Some(joiner(left, right))))
    }

    /// Puts each entry into a group: `select` returns the group's key and the value to aggregate. These pass through
    /// the topic `<app>-<name>-repartition`, whose codecs are the type arguments.
    pub fn group_by<GC: Codec, WC: Codec>(
        self,
        name: &str,
        select: impl Fn(&K, V) -> (GC::Item, WC::Item) + Send + Sync + 'static,
    ) -> GroupedTable<GC::Item, WC::Item>
    where
        GC::Item: PartialEq,
    {
        let regrouped: Stream<_, _> = self.changes.then("group_by", move |state, record, next| {
            let Record { key, value, timestamp, headers } = record;
            let Change { old, new } = value.filter_map(|value| Some(select(&key, value)));
            let mut send = |key, old, new| {
                next.send(state, Record { key, value: Change { old, new }, timestamp, headers: headers.clone() })
            };
            match (old, new) {
                // An entry that stays in its group causes one update.
                (Some((from, old)), Some((to, new))) if from == to => send(to, Some(old), Some(new)),
                (old, new) => {
                    if let Some((from, old)) = old {
                        send(from, Some(old), None)?;
                    }
                    if let Some((to, new)) = new {
                        send(to, None, Some(new))?;
                    }
                    Ok(())
                }
            }
        });
        let hop = Hop::of_changes(
            &regrouped.topology,
            name,
            Some(KeyFormat::of::<GC>()),
            format!("changes of {}", WC::format()),
        );
        let format = regrouped.topology.format(Topic::<GC, WC>::new(""), &hop.topic);
        let reading = Arc::clone(&format);
        // The old and the new value: a byte that tells whether it is there, and then the value as a part.
        let encode = move |record: Record<GC::Item, Change<WC::Item>>| {
            let mut bytes = Vec::new();
            for value in [&record.value.old, &record.value.new] {
                let encoded = value.as_ref().map(|it| format.value.encode(it)).transpose();
                let encoded = encoded.map_err(|error| format.unwritable("value", error))?.flatten();
                bytes.push(u8::from(value.is_some()));
                append_part(&mut bytes, encoded.as_deref());
            }
            let key = format.key.encode(&record.key).map_err(|error| format.unwritable("key", error))?;
            Ok(record.map(|_, _| (key, Some(bytes.into()))))
        };
        let decode = move |raw: &Raw| {
            let mut bytes = raw.value.as_deref().unwrap_or_default();
            let mut next = || {
                let is_there = bytes.split_off_first() == Some(&1);
                let part = take_part(&mut bytes)
                    .map_err(|error: BoxError| Error::of_codec(error, "the value is malformed"))?;
                is_there.then(|| reading.decode_value(part)).transpose()
            };
            reading.with_key(raw, Change { old: next()?, new: next()? }, raw.timestamp)
        };
        GroupedTable(regrouped.through(hop, encode, decode))
    }

    /// A table whose operator keeps its values in `store`, and sends `changes` by writing them there.
    pub(super) fn stored<KC: Codec<Item = K>, VC: Codec<Item = V>>(
        changes: Stream<K, Change<V>>,
        store: Store<KC, VC>,
        kind: StoreKind,
        operator: &str,
    ) -> (Self, Arc<Stored<KC, VC>>) {
        let topology = Rc::new(changes.topology.share());
        let node = changes.node;
        let stored =
            Stored::new(&topology, node, topology.store(node, store, kind, PLAIN, operator), Arc::clone(&changes.edge));
        let found = Arc::clone(&stored);
        let kept = Arc::clone(&stored);
        let copied = Arc::clone(&stored);
        let keeper = Rc::clone(&topology);
        let table = Self {
            changes,
            lookup: Arc::new(move |state, key, as_of| found.get(state, key, as_of)),
            keys: Arc::clone(&stored.store.entries) as _,
            keep_history: Rc::new(move |milliseconds| kept.keep_history(&keeper, milliseconds)),
            copy: Rc::new(move || Self::copy_of(&topology, &copied)),
            deletes: PhantomData,
        };
        (table, stored)
    }

    /// Sends the writes of a store through a repartition topic into a new table.
    fn copy_of<KC: Codec<Item = K>, VC: Codec<Item = V>>(
        topology: &Topology,
        original: &Stored<KC, VC>,
    ) -> Table<K, V> {
        let entries = Arc::clone(&original.store.entries);
        let mut names = (1..).map(|number| format!("{}-copy{number}", entries.name()));
        let name = names.find(|name| topology.builder().graph.store(name).is_none());
        let name = name.expect("a topology has fewer stores than numbers");
        let writes: Stream<_, _> = Stream::new(topology.share(), original.node, Arc::clone(&original.writes));
        let hop = Hop::of_changes(topology, &name, Some(KeyFormat::of::<KC>()), format!("entries of {}", VC::format()));
        let mut copy = entries.store.renamed(&name);
        // The original's expiry arrives as deletions.
        copy.expiry = None;
        writes.through(hop, Ok, move |raw| entries.decode_write(raw)).into_table(copy)
    }

    /// This table, or a copy if its changes reach `other` through a repartition. Otherwise each would wait for the
    /// other.
    pub(super) fn beside<L, W, P>(self, other: &Stream<L, W, P>) -> Table<K, V> {
        if self.changes.topology.builder().feeds(self.changes.node, other.node) {
            return (self.copy)();
        }
        let Self { changes, lookup, keys, keep_history, copy, .. } = self;
        Table { changes, lookup, keys, keep_history, copy, deletes: PhantomData }
    }

    /// A table without a store, which applies `value_of` to each change and to the result of each lookup.
    fn derive<W: 'static, E>(
        self,
        label: &'static str,
        is_left_out: fn(&Change<W>) -> bool,
        value_of: Arc<impl Fn(&K, V) -> Option<W> + Send + Sync + 'static>,
    ) -> Table<K, W, E> {
        let Self { changes, lookup, keys, keep_history, copy, .. } = self;
        let of_change = Arc::clone(&value_of);
        let of_copy = Arc::clone(&value_of);
        let changes = changes.then(label, move |state, record, next| {
            let record = record.map(|key, change| {
                let change = change.filter_map(|value| of_change(&key, value));
                (key, change)
            });
            if is_left_out(&record.value) { Ok(()) } else { next.send(state, record) }
        });
        let lookup = Arc::new(move |state: &mut State, key: &K, as_of| {
            Ok(lookup(state, key, as_of)?.and_then(|(value, timestamp)| Some((value_of(key, value)?, timestamp))))
        });
        let copy = Rc::new(move || copy().derive(label, is_left_out, Arc::clone(&of_copy)));
        Table { changes, lookup, keys, keep_history, copy, deletes: PhantomData }
    }

    fn join_tables<W: Send + 'static, R: 'static, E>(
        self,
        label: &'static str,
        other: Table<K, W, E>,
        joiner: Joiner<V, W, R>,
    ) -> Table<K, R>
    where
        K: Send,
        V: Send,
    {
        let left = self.beside(&other.changes);
        let right = other.beside(&left.changes);
        let changes = left.changes.child(label, Some(right.changes.node));
        let node = changes.node;
        let next = Arc::clone(&changes.edge);
        changes.topology.builder().combine_keys(node);
        let join = Arc::new(Join { left: left.lookup, right: right.lookup, joiner: Arc::clone(&joiner), next });
        let shared = Arc::clone(&join);
        let keys = Arc::clone(&left.keys);
        left.changes.edge.attach(move |state, Record { key, value, timestamp, headers }| {
            let pending = state.defer(node, keys.encode(&key)?, || Pending::new(&shared, key, headers));
            pending.left.note_change(value.old);
            pending.timestamp = pending.timestamp.max(timestamp);
            Ok(())
        });
        let shared = Arc::clone(&join);
        let keys = Arc::clone(&left.keys);
        right.changes.edge.attach(move |state, Record { key, value, timestamp, headers }| {
            let pending = state.defer(node, keys.encode(&key)?, || Pending::new(&shared, key, headers));
            pending.right.note_change(value.old);
            pending.timestamp = pending.timestamp.max(timestamp);
            Ok(())
        });
        let lookup = Arc::new(move |state: &mut State, key: &K, as_of| {
            let Some((left, left_at)) = (join.left)(state, key, as_of)? else { return Ok(None) };
            let (right, right_at) = (join.right)(state, key, as_of)?.unzip();
            let timestamp = state.update_timestamp(0, right_at.into_iter().chain([left_at]));
            Ok((join.joiner)(&left, right.as_ref()).map(|joined| (joined, timestamp)))
        });
        let keep_history = Rc::new(move |milliseconds| {
            (left.keep_history)(milliseconds);
            (right.keep_history)(milliseconds);
        });
        let copy = Rc::new(move || (left.copy)().join_tables(label, (right.copy)(), Arc::clone(&joiner)));
        Table { changes, lookup, keys: left.keys, keep_history, copy, deletes: PhantomData }
    }
}

pub(super) type Joiner<V, W, R> = Arc<dyn Fn(&V, Option<&W>) -> Option<R> + Send + Sync>;

struct Join<K, V, W, R> {
    left: Lookup<K, V>,
    right: Lookup<K, W>,
    joiner: Joiner<V, W, R>,
    next: Arc<Edge<K, Change<R>>>,
}

/// What the running step has done to a key in one table of a join.
enum Side<V> {
    Unchanged,
    Changed { before: Option<V> },
}

impl<V> Side<V> {
    /// Only the first change has the value from before the step.
    fn note_change(&mut self, before: Option<V>) {
        if matches!(self, Self::Unchanged) {
            *self = Self::Changed { before };
        }
    }

    fn before_step<'a>(&'a self, now: Option<&'a V>) -> Option<&'a V> {
        match self {
            Self::Unchanged => now,
            Self::Changed { before } => before.as_ref(),
        }
    }
}

/// A key of a join that has changed in the running step. A lookup may already see a change that has yet to reach the
/// join, so the join waits until all have.
struct Pending<K, V, W, R> {
    join: Arc<Join<K, V, W, R>>,
    key: K,
    left: Side<V>,
    right: Side<W>,
    timestamp: i64,
    headers: Headers,
}

impl<K, V, W, R> Pending<K, V, W, R> {
    fn new(join: &Arc<Join<K, V, W, R>>, key: K, headers: Headers) -> Self {
        Self { join: Arc::clone(join), key, left: Side::Unchanged, right: Side::Unchanged, timestamp: 0, headers }
    }
}

impl<K: Send + 'static, V: Send + 'static, W: Send + 'static, R: 'static> Deferred for Pending<K, V, W, R> {
    fn finish(self: Box<Self>, state: &mut State) -> Result<()> {
        let Self { join, key, left: left_side, right: right_side, timestamp, headers } = *self;
        let (left, left_at) = (join.left)(state, &key, None)?.unzip();
        let (right, right_at) = (join.right)(state, &key, None)?.unzip();
        let joined = |left: Option<&V>, right: Option<&W>| (join.joiner)(left?, right);
        let old = joined(left_side.before_step(left.as_ref()), right_side.before_step(right.as_ref()));
        let value = Change { old, new: joined(left.as_ref(), right.as_ref()) };
        let timestamp = state.update_timestamp(timestamp, left_at.into_iter().chain(right_at));
        if value.is_empty() { Ok(()) } else { join.next.send(state, Record { key, value, timestamp, headers }) }
    }
}

impl<K: Clone + 'static, V: Clone + 'static, D> Clone for Table<K, V, D> {
    fn clone(&self) -> Self {
        Self {
            changes: self.changes.clone(),
            lookup: Arc::clone(&self.lookup),
            keys: Arc::clone(&self.keys),
            keep_history: Rc::clone(&self.keep_history),
            copy: Rc::clone(&self.copy),
            deletes: PhantomData,
        }
    }
}

impl<K, V, D> fmt::Debug for Table<K, V, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.changes.node).finish()
    }
}

/// The entries of a table in groups; made by [`Table::group_by`].
///
/// A changed entry is subtracted and then added: one update if it stays in its group, and two if it moves. A group
/// remains when it is empty. An update has the largest timestamp that its group has seen. A timestamp from the future
/// stamps only its own update.
#[must_use = "groups do nothing until they are aggregated"]
pub struct GroupedTable<K, V>(Stream<K, Change<V>>);

impl<K: 'static, V: 'static> GroupedTable<K, V> {
    /// The number of entries in each group.
    pub fn count(self, store: Store<impl Codec<Item = K>, impl Codec<Item = u64>>) -> Table<K, u64, NoDeletes> {
        let subtract = |count: u64, _: &K, _: &V| count.checked_sub(1).expect("a group has each entry that leaves it");
        self.fold(Fold::GroupCount, store, 0, |count, _, _| count + 1, subtract)
    }

    /// Folds the entries of each group, beginning with `initial`. Both functions get aggregate, key and value.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<impl Codec<Item = K>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
        subtract: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
    ) -> Table<K, A, NoDeletes> {
        self.fold(Fold::GroupAggregate, store, initial, add, subtract)
    }

    fn fold<A: Clone + Send + Sync + 'static>(
        self,
        fold: Fold,
        store: Store<impl Codec<Item = K>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
        subtract: impl Fn(A, &K, &V) -> A + Send + Sync + 'static,
    ) -> Table<K, A, NoDeletes> {
        self.0.fold(fold, StoreKind::Groups, store, move |accumulator, key, Change { old, new }| {
            let mut aggregate = accumulator.unwrap_or_else(|| initial.clone());
            if let Some(old) = &old {
                aggregate = subtract(aggregate, key, old);
            }
            if let Some(new) = &new {
                aggregate = add(aggregate, key, new);
            }
            aggregate
        })
    }
}

impl<K, V> fmt::Debug for GroupedTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupedTable").field(&self.0.node).finish()
    }
}
