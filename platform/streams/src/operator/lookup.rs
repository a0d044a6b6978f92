//! The joins of a stream with a table, and global tables.
//!
//! Invariant: a record sees the table after all updates of lesser positions. A record that an operator has delayed sees
//! it as it was at the record's own time.

use std::{fmt, sync::Arc};

use super::{repartition::Hop, stored::AsOf};
use crate::{Codec, Keyed, Record, Store, Stream, Table, task::State};

/// A table of which each task has all entries; made by [`Topology::global_table`](crate::Topology::global_table).
///
/// It serves one join. For another, declare it again with another store.
#[must_use = "a global table does nothing until it is joined"]
pub struct GlobalTable<K, V>(Table<K, V>);

impl<K: 'static, V: 'static> GlobalTable<K, V> {
    pub(crate) fn new<KC: Codec<Item = K>, VC: Codec<Item = V>>(
        rows: Stream<K, Option<V>>,
        store: Store<KC, VC>,
    ) -> Self {
        let hop = Hop::of_changes(
            &rows.topology,
            store.name(),
            None,
            format!("entries of {} to {}", KC::format(), VC::format()),
        );
        let entries = rows.topology.entries(store);
        let reading = Arc::clone(&entries);
        let updates =
            rows.through(hop, move |record| entries.encode_write(record), move |raw| reading.decode_write(raw));
        Self(updates.into_table(store))
    }
}

/// Joins with a table. A record keeps its timestamp, and sees the updates up to its time, also those of the same
/// millisecond. If a window or a left join holds those back, the topology is refused without [`Stream::sort_by_time`].
/// A topic that feeds both sides keeps the order of its records, and each passes the branches in their order.
///
/// A joiner that needs the key is followed by [`Stream::map_values_with_key`].
impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Drops a record whose key the table lacks, and counts it in [`Metrics::unmatched`](crate::Metrics::unmatched).
    pub fn join<W: 'static, R: 'static, D>(
        self,
        table: Table<K, W, D>,
        joiner: impl Fn(V, W) -> R + Send + Sync + 'static,
    ) -> Stream<K, R, P>
    where
        P: Keyed,
    {
        self.look_up("join", table, ByKey, move |value, found| Some(joiner(value, found?)))
    }

    /// As [`Stream::join`], but keeps a record whose key the table lacks: `joiner` gets `None` for it.
    pub fn left_join<W: 'static, R: 'static, D>(
        self,
        table: Table<K, W, D>,
        joiner: impl Fn(V, Option<W>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R, P>
    where
        P: Keyed,
    {
        self.look_up("left_join", table, ByKey, move |value, found| Some(joiner(value, found)))
    }

    /// As [`Stream::join`], with the entry whose key `key_of` returns.
    pub fn join_global<G: 'static, W: 'static, R: 'static>(
        self,
        GlobalTable(table): GlobalTable<G, W>,
        key_of: impl Fn(&K, &V) -> G + Send + Sync + 'static,
        joiner: impl Fn(V, W) -> R + Send + Sync + 'static,
    ) -> Stream<K, R, P> {
        self.look_up("join_global", table, ByFunction(key_of), move |value, found| Some(joiner(value, found?)))
    }

    /// As [`Stream::left_join`], with the entry whose key `key_of` returns.
    pub fn left_join_global<G: 'static, W: 'static, R: 'static>(
        self,
        GlobalTable(table): GlobalTable<G, W>,
        key_of: impl Fn(&K, &V) -> G + Send + Sync + 'static,
        joiner: impl Fn(V, Option<W>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R, P> {
        self.look_up("left_join_global", table, ByFunction(key_of), move |value, found| Some(joiner(value, found)))
    }

    fn look_up<G: 'static, W: 'static, R: 'static, D, S: Select<K, V, G>>(
        self,
        label: &str,
        table: Table<G, W, D>,
        select: S,
        joiner: impl Fn(V, Option<W>) -> Option<R> + Send + Sync + 'static,
    ) -> Stream<K, R, P> {
        let Table { changes, lookup, keep_history, .. } = table.beside(&self);
        let skips_null = self.skips_null();
        let joined = self.child(label, Some(changes.node));
        let delay = self.topology.builder().delay(self.node);
        self.topology.builder().mark_as_lookup(joined.node);
        if S::IS_BY_KEY {
            self.topology.builder().combine_keys(joined.node);
        }
        keep_history(delay);
        self.feed(&joined, move |state: &mut State, Record { key, value, timestamp, headers }, next| {
            if skips_null(state, &value) {
                return Ok(());
            }
            let as_of = Some(AsOf { timestamp, time: state.time_of(timestamp, delay) });
            let found = select.with_key(&key, &value, |key| lookup(state, key, as_of))?;
            let Some(value) = joiner(value, found.map(|(found, _)| found)) else {
                state.counts.unmatched += 1;
                return Ok(());
            };
            next.send(state, Record { key, value, timestamp, headers })
        });
        joined
    }
}

/// Chooses the key to look up.
trait Select<K, V, G>: Send + Sync + 'static {
    const IS_BY_KEY: bool;

    fn with_key<T>(&self, key: &K, value: &V, look_up: impl FnOnce(&G) -> T) -> T;
}

struct ByKey;
struct ByFunction<F>(F);

impl<K, V> Select<K, V, K> for ByKey {
    const IS_BY_KEY: bool = true;

    fn with_key<T>(&self, key: &K, _: &V, look_up: impl FnOnce(&K) -> T) -> T {
        look_up(key)
    }
}

impl<K, V, G, F: Fn(&K, &V) -> G + Send + Sync + 'static> Select<K, V, G> for ByFunction<F> {
    const IS_BY_KEY: bool = false;

    fn with_key<T>(&self, key: &K, value: &V, look_up: impl FnOnce(&G) -> T) -> T {
        look_up(&self.0(key, value))
    }
}

impl<K, V> fmt::Debug for GlobalTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GlobalTable").field(&self.0.changes.node).finish()
    }
}
