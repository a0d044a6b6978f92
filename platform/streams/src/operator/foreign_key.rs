//! The join of two tables by a foreign key.
//!
//! Each row travels to the task of its foreign key, and is stored there under that key and its own. Results travel back
//! through a second repartition. Invariant: the result of a row's last change stays. Positions order the
//! results, except those of stragglers, so each also has the number of its change, and an older one is dropped.

use std::sync::Arc;

use kauri_client::Bytes;

use super::{key_prefix, repartition::Hop, table::Joiner};
use crate::{
    BoxError, Codec, Store, Stream, Table,
    codec::{append_part, take_part},
    record::Raw,
    store::{KEY_BYTES_MAX, KeyRange},
    topology::StoreKind,
};

/// The first byte of a travelling row. The number of its change follows, its key as a part, and its value as a store has
/// it, if it has one. The record's key is the foreign key, or null. A result has the same form, with its own key.
const ROW: u8 = 0;
/// The row has left this foreign key, so no earlier result may stay. It follows the new row, and mostly does nothing.
const WITHDRAWAL: u8 = 1;
/// The bytes of that number, which also precedes each stored row.
const NUMBER_BYTES: usize = 8;

fn travelling(kind: u8, number: &[u8], key: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
    let mut bytes = [&[kind], number].concat();
    append_part(&mut bytes, Some(key));
    bytes.extend(value.unwrap_or_default());
    Some(bytes.into())
}

/// The inverse of [`travelling`].
#[expect(clippy::type_complexity, reason = "the callers take all parts apart at once")]
fn arrived(record: &Raw) -> Result<(u8, &[u8], &[u8], Option<&[u8]>), BoxError> {
    let (head, mut rest) =
        record.value.as_ref().and_then(|it| it.split_at_checked(1 + NUMBER_BYTES)).ok_or("it is too short")?;
    let key = take_part(&mut rest)?.unwrap_or_default();
    Ok((head[0], &head[1..], key, Some(rest).filter(|value| !value.is_empty())))
}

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
        let numbers = topology.side_store(self.changes.node, rows.name(), "changes");
        let leaving: Stream<_, _> = self.changes.then("foreign_key", move |state, record, next| {
            let target = |row: &Option<V>| row.as_ref().and_then(|row| foreign_key(&record.key, row));
            let [from, to] = [&record.value.old, &record.value.new].map(|row| target(row).map(|it| keys.encode(&it)));
            let (from, to, key) = (from.transpose()?, to.transpose()?, entries.encode_key(&record.key)?);
            let row = record.value.new.as_ref().map(|row| entries.encode_value(row, record.timestamp)).transpose()?;
            let number = state.store(numbers).number()? + 1;
            state.store(numbers).set_number(number);
            let mut send = |kind, to: Option<Vec<u8>>, row| {
                next.send(state, record.derive(to.map(Bytes::from), travelling(kind, &number.to_be_bytes(), &key, row)))
            };
            let has_left = from.is_some() && from != to;
            send(ROW, to, row.as_deref())?;
            if has_left { send(WITHDRAWAL, from, None) } else { Ok(()) }
        });
        let format = format!("rows of {} to {}", KC::format(), VC::format());
        let hop = Hop::of_changes(&topology, rows.name(), Some(other.keys.format()), format);
        let arriving = leaving.through(hop, Ok, |raw: &Raw| Ok(raw.clone()));

        let Table { changes, lookup, keys, .. } = other.beside(&arriving);
        let joined: Stream<Option<Bytes>, Option<Bytes>> = arriving.child(label, Some(changes.node));
        let (rows, entries) =
            (topology.store(joined.node, rows, StoreKind::ForeignRows, label), topology.entries(results));
        let (store, join, foreign_keys, encoder) =
            (rows.clone(), Arc::clone(&joiner), Arc::clone(&keys), Arc::clone(&entries));
        arriving.feed(&joined, move |state, record, next| {
            let (kind, number, key, row) = arrived(&record).map_err(|error| store.unreadable(error))?;
            let mut right = None;
            if let Some(foreign) = &record.key {
                store.check_length("a key with its foreign key", foreign.len() + key.len(), KEY_BYTES_MAX)?;
                let entry = [&key_prefix(&[0], foreign), key].concat();
                if let Some(row) = row {
                    store.put_encoded(state, entry, [number, row].concat().into())?;
                    right = lookup(state, &foreign_keys.decode(foreign)?, None)?;
                } else {
                    store.delete(state, entry);
                }
            }
            let (row, (right, right_at)) = (row.map(|row| store.decode_value(row)).transpose()?, right.unzip());
            let (result, at) =
                (row.and_then(|(row, _)| join(&row, right.as_ref())), record.timestamp.max(right_at.unwrap_or(0)));
            let result = result.map(|result| encoder.encode_value(&result, at)).transpose()?;
            next.send(
                state,
                record
                    .derive(Some(Bytes::copy_from_slice(key)), travelling(kind, number, &[], result.as_deref()))
                    .at(at),
            )
        });
        let (name, encoder) = (rows.name(), Arc::clone(&entries));
        changes.feed(&joined, move |state, record, next| {
            let (prefix, mut found) = (key_prefix(&[0], &keys.encode(&record.key)?), Vec::new());
            let range = KeyRange::between(&*prefix, KeyRange::end_of_prefix(&prefix));
            state.store(rows.id).scan(range, |entry| {
                found.push(entry);
                Ok(())
            })?;
            for (key, value) in found {
                let (number, row) = value.split_at(NUMBER_BYTES.min(value.len()));
                let (row, timestamp) = rows.decode_value(row)?;
                let (result, at) = (joiner(&row, record.value.new.as_ref()), timestamp.max(record.timestamp));
                let result = result.map(|result| encoder.encode_value(&result, at)).transpose()?;
                let key = Some(Bytes::copy_from_slice(&key[prefix.len()..]));
                next.send(state, record.derive(key, travelling(ROW, number, &[], result.as_deref())).at(at))?;
            }
            Ok(())
        });

        let hop =
            Hop::of_changes(&topology, results.name(), Some(KC::format()), format!("results of {}", RC::format()));
        let returning: Stream<_, _> = joined.through(hop, Ok, |raw: &Raw| Ok(raw.clone()));
        // The number of each stored result.
        let numbers = topology.side_store(returning.node, results.name(), "changes");
        let newest: Stream<K, Option<RC::Item>> = returning.then("newest", move |state, record, next| {
            let (kind, number, _, result) = arrived(&record).map_err(|error| entries.unreadable(error))?;
            let key = record.key.as_deref().unwrap_or_default();
            let is_newest = match state.store(numbers).get(key)? {
                Some(stored) => *stored < *number || stored == number && kind == ROW,
                None => result.is_some(),
            };
            if !is_newest {
                return Ok(());
            }
            state.store(numbers).put(key.to_vec(), result.map(|_| Bytes::copy_from_slice(number)));
            let result = result.map(|result| entries.decode_value(result)).transpose()?;
            next.send(state, record.derive(entries.decode_key(key)?, result.map(|(result, _)| result)))
        });
        let table = newest.into_table(results);
        // With new rows, it would keep the results of those that are gone.
        topology
            .builder()
            .graph
            .stores
            .iter_mut()
            .filter(|it| it.name == results.name())
            .for_each(|it| it.format += &format!(", after {name}"));
        table
    }
}
