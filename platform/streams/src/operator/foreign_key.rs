//! The join of two tables by a foreign key.
//!
//! Each row travels to the task of its foreign key, and is stored there under that key and its own. Results travel back
//! through a second repartition. Invariant: the result of a row's last change stays. Positions order the
//! results, except those of stragglers, so each also has the number of its change, and an older one is dropped.

use std::sync::Arc;

use kauri_client::Bytes;

use super::{
    key_prefix,
    repartition::Hop,
    split_key,
    table::{Change, Joiner, Keys, Lookup},
};
use crate::{
    BoxError, Codec, Record, Result, Store, Stream, Table,
    codec::{KeyFormat, append_part, take_part},
    record::Raw,
    store::{Encoded, Entries, KEY_BYTES_MAX, KeyRange, Typed},
    task::State,
    topology::{StoreKind, edge::Edge},
};

/// The length of the number of a change.
const NUMBER_BYTES: usize = 8;
/// The tag of the stored rows.
const ROWS: &[u8] = &[0];

type RawStream = Stream<Option<Bytes>, Option<Bytes>>;
type RawEdge = Edge<Option<Bytes>, Option<Bytes>>;

/// The value of a record in either repartition topic, with its fields in this order.
///
/// The record's key is the foreign key or null for a row, and the row's own key for a result.
struct Message<'a> {
    kind: MessageKind,
    /// That of the row's change. It is big-endian, so its bytes compare as it does.
    number: &'a [u8],
    /// The row's own key. It is empty in a result.
    key: &'a [u8],
    /// The row or the result as a store has it. `None` deletes.
    value: Option<&'a [u8]>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageKind {
    Row = 0,
    /// The row has left this foreign key, so no earlier result may stay. It follows the new row, and mostly does
    /// nothing.
    Withdrawal = 1,
}

impl<'a> Message<'a> {
    fn encode(&self) -> Bytes {
        let mut bytes = [&[self.kind as u8], self.number].concat();
        append_part(&mut bytes, Some(self.key));
        bytes.extend(self.value.unwrap_or_default());
        bytes.into()
    }

    fn decode(record: &'a Raw) -> Result<Self, BoxError> {
        let bytes = record.value.as_deref().unwrap_or_default();
        let (head, mut rest) = bytes.split_at_checked(1 + NUMBER_BYTES).ok_or("it is too short")?;
        let kind = if head[0] == MessageKind::Row as u8 { MessageKind::Row } else { MessageKind::Withdrawal };
        let key = take_part(&mut rest)?.unwrap_or_default();
        Ok(Self { kind, number: &head[1..], key, value: (!rest.is_empty()).then_some(rest) })
    }
}

/// A row is stored under [`ROWS`], its foreign key and its own key. The number of its change precedes its value.
fn stored_row<'a>(entry: &'a [u8], value: &'a [u8]) -> Option<Encoded<'a>> {
    let (_, key) = split_key(entry.get(ROWS.len()..)?)?;
    Some(Encoded { key, value: value.get(NUMBER_BYTES..)? })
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
        let leaving = self.rows_by_foreign_key(rows, Arc::clone(&other.keys), foreign_key);
        let format = format!("rows of {} to {}", KC::format(), VC::format());
        let hop = Hop::of_changes(&topology, rows.name(), Some(other.keys.format()), format);
        let arriving = leaving.through(hop, Ok, |raw: &Raw| Ok(raw.clone()));

        let Table { changes, lookup, keys, .. } = other.beside(&arriving);
        let joined: RawStream = arriving.child(label, Some(changes.node));
        let rows = topology.store(joined.node, rows, StoreKind::ForeignRows, stored_row, label);
        let rows_name = rows.name();
        let entries = topology.entries(results);
        let join = Arc::new(ForeignJoin { rows, results: Arc::clone(&entries), foreign_keys: keys, lookup, joiner });
        let shared = Arc::clone(&join);
        arriving.feed(&joined, move |state, record, next| shared.take_row(state, &record, next));
        changes.feed(&joined, move |state, record, next| join.take_foreign_change(state, &record, next));

        let format = format!("results of {}", RC::format());
        let hop = Hop::of_changes(&topology, results.name(), Some(KeyFormat::of::<KC>()), format);
        let returning = joined.through(hop, Ok, |raw: &Raw| Ok(raw.clone()));
        let table = newest_results(returning, entries).into_table(results);
        // An upgrade must not rename only the store of rows: this one would keep the results of rows that are gone.
        for store in topology.builder().graph.stores.iter_mut().filter(|it| it.name == results.name()) {
            store.format += &format!(", after {rows_name}");
        }
        table
    }

    /// Numbers each change, and makes its messages to the new and the old foreign key.
    fn rows_by_foreign_key<F: 'static>(
        self,
        rows: Store<impl Codec<Item = K>, impl Codec<Item = V>>,
        foreign_keys: Arc<dyn Keys<F>>,
        foreign_key: impl Fn(&K, &V) -> Option<F> + Send + Sync + 'static,
    ) -> RawStream {
        let topology = &self.changes.topology;
        let entries = topology.entries(rows);
        let numbers = topology.side_store(self.changes.node, rows.name(), "changes", StoreKind::Side);
        self.changes.then("foreign_key", move |state, record, next| {
            let target = |row: &V| foreign_key(&record.key, row).map(|it| foreign_keys.encode(&it));
            let from = record.value.old.as_ref().and_then(target);
            let to = record.value.new.as_ref().and_then(target);
            let from = from.transpose()?;
            let to = to.transpose()?;
            let key = entries.encode_key(&record.key)?;
            let row = record.value.new.as_ref().map(|row| entries.encode_value(row, record.timestamp)).transpose()?;
            let number = state.store(numbers).number()? + 1;
            state.store(numbers).set_number(number);
            let has_left = from.is_some() && from != to;
            let number = &number.to_be_bytes();
            let message = Message { kind: MessageKind::Row, number, key: &key, value: row.as_deref() };
            next.send(state, record.derive(to.map(Bytes::from), Some(message.encode())))?;
            if has_left {
                let withdrawal = Message { kind: MessageKind::Withdrawal, value: None, ..message };
                next.send(state, record.derive(from.map(Bytes::from), Some(withdrawal.encode())))?;
            }
            Ok(())
        })
    }
}

/// The part of the join that runs in the task of the foreign key. The other table has keys `F` and values `W`.
struct ForeignJoin<KC: Codec, VC: Codec, RC: Codec, F, W> {
    rows: Typed<KC, VC>,
    results: Arc<Entries<KC, RC>>,
    foreign_keys: Arc<dyn Keys<F>>,
    lookup: Lookup<F, W>,
    joiner: Joiner<VC::Item, W, RC::Item>,
}

impl<KC: Codec, VC: Codec, RC: Codec, F, W> ForeignJoin<KC, VC, RC, F, W> {
    /// Stores or deletes a row, and sends its result.
    fn take_row(&self, state: &mut State, record: &Raw, next: &RawEdge) -> Result<()> {
        let Message { kind, number, key, value: row } =
            Message::decode(record).map_err(|error| self.rows.unreadable(error))?;
        let mut right = None;
        // A row without a foreign key is not stored, because no change of the other table affects it.
        if let Some(foreign) = &record.key {
            self.rows.check_length("a key with its foreign key", foreign.len() + key.len(), KEY_BYTES_MAX)?;
            let entry = [&key_prefix(ROWS, foreign), key].concat();
            if let Some(row) = row {
                self.rows.put_encoded(state, entry, [number, row].concat().into())?;
                right = (self.lookup)(state, &self.foreign_keys.decode(foreign)?, None)?;
            } else {
                self.rows.delete(state, entry);
            }
        }
        let row = row.map(|row| self.rows.decode_value(row)).transpose()?;
        let (right, right_at) = right.unzip();
        let at = state.update_timestamp(record.timestamp, right_at);
        let result = match row {
            Some((row, _)) => self.result(&row, right.as_ref(), at)?,
            None => None,
        };
        let message = Message { kind, number, key: &[], value: result.as_deref() };
        next.send(state, record.derive(Some(Bytes::copy_from_slice(key)), Some(message.encode())).at(at))
    }

    /// Sends a new result for each row that refers to the changed key.
    fn take_foreign_change(&self, state: &mut State, record: &Record<F, Change<W>>, next: &RawEdge) -> Result<()> {
        let prefix = key_prefix(ROWS, &self.foreign_keys.encode(&record.key)?);
        let mut found = Vec::new();
        let range = KeyRange::between(&*prefix, KeyRange::end_of_prefix(&prefix));
        state.store(self.rows.id).scan(range, |entry| {
            found.push(entry);
            Ok(())
        })?;
        for (key, value) in found {
            let (number, row) = value.split_at(NUMBER_BYTES.min(value.len()));
            let (row, timestamp) = self.rows.decode_value(row)?;
            let at = state.update_timestamp(record.timestamp, [timestamp]);
            let result = self.result(&row, record.value.new.as_ref(), at)?;
            let key = Bytes::copy_from_slice(&key[prefix.len()..]);
            let message = Message { kind: MessageKind::Row, number, key: &[], value: result.as_deref() };
            next.send(state, record.derive(Some(key), Some(message.encode())).at(at))?;
        }
        Ok(())
    }

    fn result(&self, row: &VC::Item, right: Option<&W>, timestamp: i64) -> Result<Option<Bytes>> {
        (self.joiner)(row, right).map(|result| self.results.encode_value(&result, timestamp)).transpose()
    }
}

/// Decodes the results that come back, and drops each that is older than the stored one.
fn newest_results<KC: Codec, RC: Codec>(
    returning: RawStream,
    entries: Arc<Entries<KC, RC>>,
) -> Stream<KC::Item, Option<RC::Item>> {
    // The number of each stored result.
    let numbers = returning.topology.side_store(returning.node, entries.name(), "changes", StoreKind::Side);
    returning.then("newest", move |state, record, next| {
        let Message { kind, number, value: result, .. } =
            Message::decode(&record).map_err(|error| entries.unreadable(error))?;
        let key = record.key.as_deref().unwrap_or_default();
        let is_newest = match state.store(numbers).get(key)? {
            // A change of the other table repeats the row's number. So does a withdrawal, which must leave that result.
            Some(stored) if stored == number => kind == MessageKind::Row,
            Some(stored) => *stored < *number,
            // There is nothing to delete.
            None => result.is_some(),
        };
        if !is_newest {
            return Ok(());
        }
        state.store(numbers).put(key.to_vec(), result.map(|_| Bytes::copy_from_slice(number)));
        let result = result.map(|result| entries.decode_value(result)).transpose()?;
        next.send(state, record.derive(entries.decode_key(key)?, result.map(|(result, _)| result)))
    })
}
