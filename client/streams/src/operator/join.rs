//! The join of two streams within a window of time.
//!
//! Each side stores its records under `RECORDS, bucket, key length, key, timestamp, number`. A bucket is as long as the
//! window, so a search reads two ranges at most, and expiry deletes from the front. A left join also stores each record
//! without a match under `UNMATCHED, timestamp, key, number`. Invariant: such a record is sent once or matched.

use std::{sync::Arc, time::Duration};

use crate::{
    Codec, Record, Result, Store, Stream,
    record::milliseconds,
    store::{KeyRange, Typed},
    task::State,
    topology::{StoreKind, Variable, edge::Edge},
};

const RECORDS: &[u8] = &[0];
const UNMATCHED: &[u8] = &[1];

/// How far the timestamps of two joined records may differ, inclusive.
///
/// A record is kept while its timestamp is above the largest of its own side minus `2 * difference + grace`. One that
/// is already older still matches the other side's records, and is counted in [`Metrics::late`](crate::Metrics::late).
#[derive(Clone, Copy, Debug)]
pub struct Within {
    difference: i64,
    grace: i64,
}

impl Within {
    /// Joins records up to this far apart in either direction, in whole milliseconds, with no grace period.
    pub const fn of(difference: Duration) -> Self {
        Self { difference: milliseconds(difference), grace: 0 }
    }

    /// How long the join waits for records that are out of order. The default is zero.
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: milliseconds(grace), ..self }
    }
}

/// Joins with another stream. `stores` keep the recent records of this stream and of the other.
///
/// A record's results come by the other side's timestamp, and then by arrival. Each has the later timestamp of its pair.
impl<K: Clone + 'static, V: 'static> Stream<K, V> {
    /// One result for each pair of records with equal keys and near timestamps.
    pub fn join_within<KC: Codec<Item = K>, W: 'static, R: 'static>(
        self,
        other: Stream<K, W>,
        within: Within,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = W>>),
        joiner: impl Fn(&V, &W) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        let joiner = move |left: &V, right: Option<&W>| joiner(left, right.expect("an inner join has a right value"));
        self.join_streams(other, within, stores, false, joiner)
    }

    /// As [`Stream::join_within`], and one result for each record of this stream that finds no match.
    ///
    /// That result is sent when the largest timestamp of both sides exceeds `timestamp + difference + grace`. It has
    /// the record's timestamp and no headers.
    pub fn left_join_within<KC: Codec<Item = K>, W: 'static, R: 'static>(
        self,
        other: Stream<K, W>,
        within: Within,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = W>>),
        joiner: impl Fn(&V, Option<&W>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        self.join_streams(other, within, stores, true, joiner)
    }

    fn join_streams<KC: Codec<Item = K>, VC: Codec<Item = V>, WC: Codec, R: 'static>(
        self,
        other: Stream<K, WC::Item>,
        within: Within,
        (left, right): (Store<KC, VC>, Store<KC, WC>),
        is_left: bool,
        joiner: impl Fn(&V, Option<&WC::Item>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        let joined = self.child(if is_left { "left_join_within" } else { "join_within" }, Some(other.node));
        let (topology, node) = (self.topology.share(), joined.node);
        let mistake = format_args!("the join of {} keeps no record; give it a difference or a grace", left.name());
        topology.graph().require(within.difference + within.grace > 0, mistake);
        let durable = |name: &str, suffix| topology.graph().add_durable(node, format!("{name}{suffix}"));
        let join = Arc::new(Join {
            left: Side { store: topology.store(node, left, StoreKind::Join), newest: durable(left.name(), ""), within },
            right: Side {
                store: topology.store(node, right, StoreKind::Join),
                newest: durable(right.name(), ""),
                within,
            },
            time: durable(left.name(), "/both"),
            number: durable(left.name(), "/number"),
            is_left,
            joiner,
            next: Arc::clone(&joined.edge),
        });
        let (shared, skips_null) = (Arc::clone(&join), self.skips_null());
        self.edge.attach(move |state, record| {
            shared.advance(state, record.timestamp)?;
            if skips_null(state, &record.value) { Ok(()) } else { shared.take_left(state, record) }
        });
        let (shared, skips_null) = (Arc::clone(&join), other.skips_null());
        other.edge.attach(move |state, record| {
            shared.advance(state, record.timestamp)?;
            if skips_null(state, &record.value) { Ok(()) } else { shared.take_right(state, &record) }
        });
        let shared = Arc::clone(&join);
        topology.graph().at(node).recoveries.push(Box::new(move |state| {
            for (newest, number) in [shared.left.recover(state)?, shared.right.recover(state)?] {
                state.raise(shared.time, newest);
                state.raise(shared.number, number);
            }
            Ok(())
        }));
        topology.graph().at(node).stream_times.push((join.time, Box::new(move |state, to| join.advance(state, to))));
        joined
    }
}

struct Join<KC: Codec, VC, WC, R, F> {
    left: Side<KC, VC>,
    right: Side<KC, WC>,
    /// The stream time of both sides.
    time: Variable,
    /// The number of the last record, which keeps records with equal keys and timestamps apart and in order.
    number: Variable,
    is_left: bool,
    joiner: F,
    next: Arc<Edge<KC::Item, R>>,
}

impl<KC: Codec<Item: Clone>, VC: Codec, WC: Codec, R, F: Fn(&VC::Item, Option<&WC::Item>) -> R> Join<KC, VC, WC, R, F> {
    fn take_left(&self, state: &mut State, record: Record<KC::Item, VC::Item>) -> Result<()> {
        let (key, at) = (self.left.store.encode_key(&record.key)?, record.timestamp);
        let number = state.raise(self.number, state.get(self.number) + 1);
        let matches = self.right.matches(state, &key, at)?;
        self.left.insert(state, &key, number, &record)?;
        for Stored { value, timestamp, .. } in &matches {
            let joined = record.derive(record.key.clone(), (self.joiner)(&record.value, Some(value)));
            self.next.send(state, joined.at(at.max(*timestamp)))?;
        }
        if !self.is_left || !matches.is_empty() {
            Ok(())
        } else if at < self.first_open(state) {
            self.next.send(state, Record::new(record.key, (self.joiner)(&record.value, None), at))
        } else {
            self.left.store.put(state, unmatched_key(at, &key, number), &record.value, at)
        }
    }

    fn take_right(&self, state: &mut State, record: &Record<KC::Item, WC::Item>) -> Result<()> {
        let (key, at) = (self.right.store.encode_key(&record.key)?, record.timestamp);
        let number = state.raise(self.number, state.get(self.number) + 1);
        self.right.insert(state, &key, number, record)?;
        for Stored { value, timestamp, number } in self.left.matches(state, &key, at)? {
            let unmatched = unmatched_key(timestamp, &key, number);
            if self.is_left && state.store(self.left.store.id).get(&unmatched)?.is_some() {
                self.left.store.delete(state, unmatched);
            }
            let joined = record.derive(record.key.clone(), (self.joiner)(&value, Some(&record.value)));
            self.next.send(state, joined.at(at.max(timestamp)))?;
        }
        Ok(())
    }

    /// Raises the stream time, and sends the records that have waited for a match in vain.
    fn advance(&self, state: &mut State, to: i64) -> Result<()> {
        state.raise(self.time, to);
        let (store, end) = (self.left.store, [UNMATCHED, &self.first_open(state).to_be_bytes()].concat());
        let (unmatched, has_more) = state.store(store.id).expire(UNMATCHED, &end)?;
        if has_more {
            state.continue_later();
        }
        for (key, value) in unmatched {
            let key =
                key.get(9..key.len().saturating_sub(8)).ok_or_else(|| store.unreadable(&"it is too short".into()));
            let (value, timestamp) = store.decode_value(&value)?;
            self.next.send(state, Record::new(store.decode_key(key?)?, (self.joiner)(&value, None), timestamp))?;
        }
        Ok(())
    }

    /// The least timestamp of a left record that still waits for a match.
    fn first_open(&self, state: &State) -> i64 {
        (state.get(self.time) - self.left.within.difference - self.left.within.grace).max(0)
    }
}

fn unmatched_key(timestamp: i64, key: &[u8], number: i64) -> Vec<u8> {
    [UNMATCHED, &timestamp.to_be_bytes(), key, &number.to_be_bytes()].concat()
}

/// The recent records of one stream.
struct Side<KC, VC> {
    store: Typed<KC, VC>,
    /// The largest timestamp of this side.
    newest: Variable,
    within: Within,
}

struct Stored<V> {
    value: V,
    timestamp: i64,
    number: i64,
}

impl<KC: Codec, VC: Codec> Side<KC, VC> {
    fn insert(&self, state: &mut State, key: &[u8], number: i64, record: &Record<KC::Item, VC::Item>) -> Result<()> {
        let at = record.timestamp;
        state.raise(self.newest, at);
        let oldest = self.oldest(state);
        if at < oldest {
            state.counts.late += 1;
            return Ok(());
        }
        // If more have expired than one call deletes, later records delete the rest.
        state.store(self.store.id).expire(RECORDS, &[RECORDS, &self.bucket(oldest).to_be_bytes()].concat())?;
        let key = [&record_key(self.bucket(at), key, at)[..], &number.to_be_bytes()].concat();
        self.store.put(state, key, &record.value, at)
    }

    /// The records that match one of the other side, by timestamp and then by arrival.
    fn matches(&self, state: &mut State, key: &[u8], at: i64) -> Result<Vec<Stored<VC::Item>>> {
        let (first, last) = (self.oldest(state).max(at - self.within.difference), at + self.within.difference);
        let mut matches = Vec::new();
        for bucket in self.bucket(first)..=self.bucket(last) {
            let range = KeyRange::between(record_key(bucket, key, first), record_key(bucket, key, last + 1));
            self.scan(state, range, |stored| matches.push(stored))?;
        }
        Ok(matches)
    }

    /// Derives this side's newest timestamp from its records. Returns that, and their largest number.
    fn recover(&self, state: &mut State) -> Result<(i64, i64)> {
        let (mut newest, mut last) = (-1, -1);
        let note = |it: Stored<_>| (newest, last) = (newest.max(it.timestamp), last.max(it.number));
        self.scan(state, KeyRange::between(RECORDS, UNMATCHED), note)?;
        Ok((state.raise(self.newest, newest), last))
    }

    fn scan(&self, state: &mut State, range: KeyRange, mut visit: impl FnMut(Stored<VC::Item>)) -> Result<()> {
        state.store(self.store.id).scan(range, |(key, value)| {
            let number = key.last_chunk().ok_or_else(|| self.store.unreadable(&"it is too short".into()))?;
            let (value, timestamp) = self.store.decode_value(&value)?;
            visit(Stored { value, timestamp, number: i64::from_be_bytes(*number) });
            Ok(())
        })
    }

    /// The least timestamp that is still kept.
    fn oldest(&self, state: &State) -> i64 {
        (state.get(self.newest) - 2 * self.within.difference - self.within.grace + 1).max(0)
    }

    /// The start of the bucket that holds a timestamp, in units of its length.
    fn bucket(&self, timestamp: i64) -> i64 {
        timestamp / (2 * self.within.difference + 1)
    }
}

fn record_key(bucket: i64, key: &[u8], timestamp: i64) -> Vec<u8> {
    let length = u16::try_from(key.len()).expect("the store's limit on keys keeps their length within its field");
    [RECORDS, &bucket.to_be_bytes(), &length.to_be_bytes(), key, &timestamp.to_be_bytes()].concat()
}
