//! The join of two tables by a foreign key.
//!
//! Each row travels to the task of its foreign key, and is stored there under that key and its own. Results travel back
//! through a second repartition. Invariant: positions order them, so the result of a row's last change is the last.

use std::sync::Arc;

use kauri_client::Bytes;

use super::{key_prefix, repartition::Hop, table::Joiner};
use crate::{
    Codec, Record, Store, Stream, Table,
    codec::{append_part, take_part},
    record::Raw,
    store::{KEY_BYTES_MAX, KeyRange},
    topology::StoreKind,
};

/// The first byte of a travelling row. Its key follows as a part, and then its value as a store has it, if it has one.
/// The record's key is the foreign key, or null.
const ROW: u8 = 0;
/// The row has left this foreign key. Its result comes from elsewhere.
const WITHDRAWAL: u8 = 1;

/// Joins each row with the row of `other` whose key `foreign_key` returns. A change of either side updates the result.
///
/// `stores` keep a copy of this table's rows, and the results. Each also names a repartition topic. A change in `other`
/// is one step for all rows that refer to it.
impl<K: 'static, V: 'static, D> Table<K, V, D> {
    /// The rows whose foreign key `other` has.
    pub fn join_by<KC: Codec<Item = K>, F: 'static, W: 'static, R: 'static, E>(
        self,
        other: Table<F, W, E>,
        foreign_key: impl Fn(&K, &V) -> Option<F> + Send + Sync + 'static,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = R>>),
        joiner: impl Fn(&V, &W) -> R + Send + Sync + 'static,
    ) -> Table<K, R> {
        let joiner = Arc::new(move |left: &V, right: Option<&W>| Some(joiner(left, right?)));
        self.join_foreign("join_by", other, foreign_key, stores, joiner)
    }

    /// All rows, each with the other's row if there is one.
    pub fn left_join_by<KC: Codec<Item = K>, F: 'static, W: 'static, R: 'static, E>(
        self,
        other: Table<F, W, E>,
        foreign_key: impl Fn(&K, &V) -> Option<F> + Send + Sync + 'static,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = R>>),
        joiner: impl Fn(&V, Option<&W>) -> R + Send + Sync + 'static,
    ) -> Table<K, R> {
        let joiner = Arc::new(move |left: &V, right: Option<&W>| Some(joiner(left, right)));
        self.join_foreign("left_join_by", other, foreign_key, stores, joiner)
    }

    fn join_foreign<KC: Codec<Item = K>, VC: Codec<Item = V>, RC: Codec, F: 'static, W: 'static, E>(
        self,
        label: &str,
        other: Table<F, W, E>,
        foreign_key: impl Fn(&K, &V) -> Option<F> + Send + Sync + 'static,
        (rows, results): (Store<KC, VC>, Store<KC, RC>),
        joiner: Joiner<V, W, RC::Item>,
    ) -> Table<K, RC::Item> {
        let topology = self.changes.topology.share();
        let (entries, keys) = (topology.entries(rows), Arc::clone(&other.keys));
        let travelling: Stream<_, _> = self.changes.then("foreign_key", move |state, record, next| {
            let target = |row: &Option<V>| row.as_ref().and_then(|row| foreign_key(&record.key, row));
            let [from, to] = [&record.value.old, &record.value.new].map(|row| target(row).map(|it| keys.encode(&it)));
            let (from, to, key) = (from.transpose()?, to.transpose()?, entries.encode_key(&record.key)?);
            let mut send = |kind, to: Option<Vec<u8>>, row: Option<Bytes>| {
                let mut bytes = vec![kind];
                append_part(&mut bytes, Some(&key));
                bytes.extend(row.unwrap_or_default());
                next.send(state, record.derive(to.map(Bytes::from), Some(Bytes::from(bytes))))
            };
            if from.is_some() && from != to {
                send(WITHDRAWAL, from, None)?;
            }
            send(ROW, to, record.value.new.as_ref().map(|row| entries.encode_value(row, record.timestamp)).transpose()?)
        });
        let format = format!("rows of {} to {}", KC::format(), VC::format());
        let hop = Hop::new(&topology, rows.name(), Some(other.keys.format()), format);
        let arrived = travelling.through(hop, Ok, |raw: &Raw| Ok(raw.clone()));

        let Table { changes, lookup, keys, .. } = other.beside(&arrived);
        let joined: Stream<K, Option<RC::Item>> = arrived.child(label, Some(changes.node));
        let rows = topology.store(joined.node, rows, StoreKind::ForeignRows, label);
        let (store, join, foreign_keys) = (rows.clone(), Arc::clone(&joiner), Arc::clone(&keys));
        arrived.feed(&joined, move |state, record, next| {
            let value = record.value.clone().unwrap_or_default();
            let mut rest = value.get(1..).unwrap_or_default();
            let key = take_part(&mut rest).map_err(|error| store.unreadable(error))?.unwrap_or_default();
            let mut right = None;
            if let Some(foreign) = &record.key {
                store.check_length("a key with its foreign key", foreign.len() + key.len(), KEY_BYTES_MAX)?;
                let entry = [&key_prefix(&[0], foreign), key].concat();
                if rest.is_empty() {
                    store.delete(state, entry);
                } else {
                    store.put_encoded(state, entry, Bytes::copy_from_slice(rest))?;
                    right = lookup(state, &foreign_keys.decode(foreign)?, None)?;
                }
            }
            if value.first() == Some(&WITHDRAWAL) {
                return Ok(());
            }
            let (row, (right, right_at)) =
                ((!rest.is_empty()).then(|| store.decode_value(rest)).transpose()?, right.unzip());
            let result = record.derive(store.decode_key(key)?, row.and_then(|(row, _)| join(&row, right.as_ref())));
            next.send(state, result.at(record.timestamp.max(right_at.unwrap_or(0))))
        });
        changes.feed(&joined, move |state, record, next| {
            let (prefix, mut found) = (key_prefix(&[0], &keys.encode(&record.key)?), Vec::new());
            let range = KeyRange::between(&*prefix, KeyRange::end_of_prefix(&prefix));
            state.store(rows.id).scan(range, |entry| {
                found.push(entry);
                Ok(())
            })?;
            for (key, value) in found {
                let (row, timestamp) = rows.decode_value(&value)?;
                let result =
                    record.derive(rows.decode_key(&key[prefix.len()..])?, joiner(&row, record.value.new.as_ref()));
                next.send(state, result.at(timestamp.max(record.timestamp)))?;
            }
            Ok(())
        });

        let hop = Hop::new(&topology, results.name(), Some(KC::format()), format!("entries of {}", RC::format()));
        let entries = topology.entries(results);
        let reading = Arc::clone(&entries);
        let encode = move |record: Record<K, _>| entries.encode_write(record);
        // The filter drops the deletions of rows that had no result.
        joined.through(hop, encode, move |raw| reading.decode_write(raw)).into_table(results).filter(|_, _| true)
    }
}
