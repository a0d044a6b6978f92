//! Tables: the latest value of each key, their joins, and their regrouping.
//!
//! A table is a stream of changes, and a way to look a key up. Only sources and aggregates have a store; the others
//! compute a value from the tables before them. Invariant: a store is written before its change is sent.

use std::{fmt, marker::PhantomData, sync::Arc};

use crate::{
    BoxError, Codec, Record, Result, Store, Stream,
    codec::{decode, split_i64},
    store::Typed,
    task::State,
    topology::{StoreKind, edge::Edge},
};

/// Marks results that may be deleted. Their updates are `Option`s.
#[derive(Debug)]
pub enum Deletes {}

/// Marks results that are never deleted.
#[derive(Debug)]
pub enum NoDeletes {}

/// Finds the value of a key, and its timestamp.
type Lookup<K, V> = Arc<dyn Fn(&mut State, &K) -> Result<Option<(V, i64)>> + Send + Sync>;

/// The latest value of each key. Each operator consumes its table; `clone` it to branch.
///
/// Functions on tables are called for old values and lookups too, so they must return the same result each time.
pub struct Table<K, V, D = Deletes> {
    pub(super) changes: Stream<K, Change<V>>,
    lookup: Lookup<K, V>,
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

impl<K: 'static, V: 'static> Stream<K, Option<V>> {
    /// The last value of each key, where `None` deletes.
    pub fn table(self, store: Store<impl Codec<Item = K>, impl Codec<Item = V>>) -> Table<K, V> {
        let (table, store) = Table::stored(self.child("table", None), store);
        self.feed(&table.changes, move |state, record, next| {
            let key = store.encode_key(&record.key)?;
            let old = store.get(state, &key)?.map(|(old, _)| old);
            match &record.value {
                Some(value) => store.put(state, key, value, record.timestamp)?,
                None => store.delete(state, key),
            }
            next.send(state, record.map(|key, new| (key, Change { old, new })))
        });
        table
    }
}

/// Joins with a table. A record sees the table as it is now, and keeps its timestamp. Of the records that have arrived,
/// the older goes first, and the table's at equal timestamps.
impl<K: 'static, V: 'static> Stream<K, V> {
    /// Drops a record whose key the table lacks, and counts it in [`Metrics::unmatched`](crate::Metrics::unmatched).
    pub fn join<W: 'static, R: 'static, D>(
        self,
        table: Table<K, W, D>,
        joiner: impl Fn(V, W) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        self.look_up("join", table, move |value, found| Some(joiner(value, found?)))
    }

    /// As [`Stream::join`], but keeps a record whose key the table lacks: `joiner` gets `None` for it.
    pub fn left_join<W: 'static, R: 'static, D>(
        self,
        table: Table<K, W, D>,
        joiner: impl Fn(V, Option<W>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        self.look_up("left_join", table, move |value, found| Some(joiner(value, found)))
    }

    fn look_up<W: 'static, R: 'static, D>(
        self,
        label: &str,
        Table { changes, lookup, .. }: Table<K, W, D>,
        joiner: impl Fn(V, Option<W>) -> Option<R> + Send + Sync + 'static,
    ) -> Stream<K, R> {
        let (joined, skips_null) = (self.child(label, Some(changes.node)), self.skips_null());
        self.feed(&joined, move |state, Record { key, value, timestamp, headers }, next| {
            if skips_null(state, &value) {
                return Ok(());
            }
            let Some(value) = joiner(value, lookup(state, &key)?.map(|(found, _)| found)) else {
                state.counts.unmatched += 1;
                return Ok(());
            };
            next.send(state, Record { key, value, timestamp, headers })
        });
        joined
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
        self.changes.then("updates", |state, record, next| {
            next.send(state, record.map(|key, change| (key, change.new.expect("this table has no deletions"))))
        })
    }
}

impl<K: 'static, V: 'static, D> Table<K, V, D> {
    /// The entries for which `keep` is true. An entry that stops matching is deleted.
    pub fn filter(self, keep: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Table<K, V> {
        self.derive("filter", Change::is_empty, move |key, value| keep(key, &value).then_some(value))
    }

    /// Replaces values.
    pub fn map_values<W: 'static>(self, change: impl Fn(V) -> W + Send + Sync + 'static) -> Table<K, W, D> {
        self.derive("map_values", |_| false, move |_, value| Some(change(value)))
    }

    /// The keys that both tables have. An update has the later timestamp of the two entries.
    pub fn join<W: 'static, R: 'static, E>(
        self,
        other: Table<K, W, E>,
        joiner: impl Fn(&V, &W) -> R + Send + Sync + 'static,
    ) -> Table<K, R> {
        self.join_tables(other, false, move |left, right| Some(joiner(left, right?)))
    }

    /// The keys of this table, each with the other's value if it has one.
    pub fn left_join<W: 'static, R: 'static, E>(
        self,
        other: Table<K, W, E>,
        joiner: impl Fn(&V, Option<&W>) -> R + Send + Sync + 'static,
    ) -> Table<K, R> {
        self.join_tables(other, true, move |left, right| Some(joiner(left, right)))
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
                (Some((from, old)), Some((to, new))) if from == to => send(to, Some(old), Some(new)),
                (old, new) => {
                    old.map_or(Ok(()), |(from, old)| send(from, Some(old), None))?;
                    new.map_or(Ok(()), |(to, new)| send(to, None, Some(new)))
                }
            }
        });
        GroupedTable(regrouped.repartition::<GC, ChangeCodec<WC>>(name))
    }

    /// A table whose operator keeps its values in `store`, and sends `changes`.
    pub(super) fn stored<KC: Codec<Item = K>, VC: Codec<Item = V>>(
        changes: Stream<K, Change<V>>,
        store: Store<KC, VC>,
    ) -> (Self, Typed<KC, VC>) {
        let store = changes.topology.store(changes.node, store, StoreKind::KeyValue);
        (Self::new(changes, move |state, key| store.get(state, &store.encode_key(key)?)), store)
    }

    fn new(
        changes: Stream<K, Change<V>>,
        lookup: impl Fn(&mut State, &K) -> Result<Option<(V, i64)>> + Send + Sync + 'static,
    ) -> Self {
        Self { changes, lookup: Arc::new(lookup), deletes: PhantomData }
    }

    fn derive<W: 'static, E>(
        self,
        label: &str,
        is_left_out: fn(&Change<W>) -> bool,
        value_of: impl Fn(&K, V) -> Option<W> + Send + Sync + 'static,
    ) -> Table<K, W, E> {
        let (Self { changes, lookup, .. }, value_of) = (self, Arc::new(value_of));
        let value_of_change = Arc::clone(&value_of);
        let changes = changes.then(label, move |state, record, next| {
            let record = record.map(|key, change| {
                let change = change.filter_map(|value| value_of_change(&key, value));
                (key, change)
            });
            if is_left_out(&record.value) { Ok(()) } else { next.send(state, record) }
        });
        Table::new(changes, move |state, key| {
            Ok(lookup(state, key)?.and_then(|(value, timestamp)| Some((value_of(key, value)?, timestamp))))
        })
    }

    fn join_tables<W: 'static, R: 'static, E>(
        self,
        other: Table<K, W, E>,
        is_left: bool,
        joiner: impl Fn(&V, Option<&W>) -> Option<R> + Send + Sync + 'static,
    ) -> Table<K, R> {
        let changes = self.changes.child(if is_left { "left_join" } else { "join" }, Some(other.changes.node));
        let sides = Arc::new((self.lookup, other.lookup, joiner));
        let shared = Arc::clone(&sides);
        self.changes.feed(&changes, move |state, record, next| {
            let (_, right, joiner) = &*shared;
            let (right, timestamp) = right(state, &record.key)?.unzip();
            if right.is_none() && (!is_left || record.value.is_empty()) {
                return Ok(());
            }
            let timestamp = record.timestamp.max(timestamp.unwrap_or(0));
            let joined = record.map(|key, change| (key, change.filter_map(|left| joiner(&left, right.as_ref()))));
            next.send(state, joined.at(timestamp))
        });
        let shared = Arc::clone(&sides);
        other.changes.feed(&changes, move |state, record, next| {
            let (left, _, joiner) = &*shared;
            let Some((left, timestamp)) = left(state, &record.key)? else { return Ok(()) };
            let timestamp = record.timestamp.max(timestamp);
            let join = |right: Option<W>| joiner(&left, right.as_ref());
            next.send(state, record.map(|key, it| (key, Change { old: join(it.old), new: join(it.new) })).at(timestamp))
        });
        Table::new(changes, move |state, key| {
            let (left, right, joiner) = &*sides;
            let Some((left, left_at)) = left(state, key)? else { return Ok(None) };
            let (right, right_at) = right(state, key)?.unzip();
            Ok(joiner(&left, right.as_ref()).map(|joined| (joined, left_at.max(right_at.unwrap_or(0)))))
        })
    }
}

impl<K: Clone + 'static, V: Clone + 'static, D> Clone for Table<K, V, D> {
    fn clone(&self) -> Self {
        Self { changes: self.changes.clone(), lookup: Arc::clone(&self.lookup), deletes: PhantomData }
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
/// remains when it is empty. An update has the largest timestamp that its group has seen.
#[must_use = "groups do nothing until they are aggregated"]
pub struct GroupedTable<K, V>(Stream<K, Change<V>>);

impl<K: 'static, V: 'static> GroupedTable<K, V> {
    /// The number of entries in each group.
    pub fn count(self, store: Store<impl Codec<Item = K>, impl Codec<Item = u64>>) -> Table<K, u64, NoDeletes> {
        // A group that was added to a running table also subtracts entries that it has never seen.
        self.aggregate(store, 0, |_, _, count| count + 1, |_, _, count| count.saturating_sub(1))
    }

    /// Folds the entries of each group, beginning with `initial`. Both functions get key, value and aggregate.
    pub fn aggregate<A: Clone + Send + Sync + 'static>(
        self,
        store: Store<impl Codec<Item = K>, impl Codec<Item = A>>,
        initial: A,
        add: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
        subtract: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<K, A, NoDeletes> {
        self.0.fold("aggregate", store, move |key, Change { old, new }, accumulator| {
            let rest = match (accumulator, old) {
                (Some(accumulator), Some(old)) => subtract(key, &old, accumulator),
                (accumulator, _) => accumulator.unwrap_or_else(|| initial.clone()),
            };
            new.iter().fold(rest, |rest, new| add(key, new, rest))
        })
    }
}

impl<K, V> fmt::Debug for GroupedTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupedTable").field(&self.0.node).finish()
    }
}

/// Writes the old and the new value, each as a big-endian `i64` and that many bytes.
struct ChangeCodec<C>(PhantomData<C>);

const NULL_LENGTH: i64 = -1;
const ABSENT_LENGTH: i64 = -2;

impl<C: Codec> Codec for ChangeCodec<C> {
    type Item = Change<C::Item>;

    fn encode(change: &Self::Item, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        for value in [&change.old, &change.new] {
            let mut encoded = Vec::new();
            let length = match value {
                None => ABSENT_LENGTH,
                Some(value) if C::is_null(value) => NULL_LENGTH,
                Some(value) => C::encode(value, &mut encoded).map(|()| encoded.len() as i64)?,
            };
            bytes.extend(length.to_be_bytes().into_iter().chain(encoded));
        }
        Ok(())
    }

    fn decode(mut bytes: &[u8]) -> Result<Self::Item, BoxError> {
        let mut next = || -> Result<_, BoxError> {
            let (length, rest) = split_i64(bytes)?;
            let (value, rest) = rest.split_at_checked(usize::try_from(length).unwrap_or(0)).ok_or("it is too short")?;
            bytes = rest;
            (length != ABSENT_LENGTH).then(|| decode::<C>((length != NULL_LENGTH).then_some(value))).transpose()
        };
        Ok(Change { old: next()?, new: next()? })
    }
}
