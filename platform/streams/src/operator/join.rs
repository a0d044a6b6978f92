//! The join of two streams within a window of time.
//!
//! Each side stores its records under `RECORDS, bucket, key length, key, timestamp, number`. A bucket is as long as the
//! window, so a search reads two ranges at most, and expiry deletes from the front. A left join also stores each record
//! without a match under `UNMATCHED, timestamp, key, number`. The left store's number is that of the last record, and
//! keeps equal keys and timestamps apart. The right one's is that record's time, which so survives a tool that sets the
//! offsets. Invariant: a record without a match is sent once, or matched.

use std::{sync::Arc, time::Duration};

use super::{key_prefix, key_text, repartition::Hop, time_at};
use crate::{
    Codec, Keyed, Record, Result, Store, Stream,
    record::{Raw, milliseconds},
    store::{KeyRange, Typed},
    task::State,
    topology::{NodeId, StoreKind, TimerSpec, Timing, edge::Edge},
};

const RECORDS: &[u8] = &[0];
const UNMATCHED: &[u8] = &[1];
/// How many expired records of each side one new record deletes.
const EXPIRED_MAX: usize = 16;

/// How far the timestamps of two joined records may differ, inclusive.
///
/// A record is kept until the time exceeds `timestamp + difference + grace`. One that is out of order by more than the
/// grace may miss matches, and is counted in [`Metrics::late`](crate::Metrics::late).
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
/// A record's results come by the other side's timestamp, and then by position. Each has the later timestamp of its pair.
impl<K: Clone + 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// One result for each pair of records with equal keys and near timestamps.
    pub fn join_within<KC: Codec<Item = K>, W: 'static, R: 'static, Q: Keyed + 'static>(
        self,
        other: Stream<K, W, Q>,
        within: Within,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = W>>),
        joiner: impl Fn(&V, &W) -> R + Send + Sync + 'static,
    ) -> Stream<K, R>
    where
        P: Keyed,
    {
        let joiner = move |left: &V, right: Option<&W>| joiner(left, right.expect("an inner join has a right value"));
        self.join_streams(other, within, stores, false, joiner)
    }

    /// As [`Stream::join_within`], and one result for each record of this stream that finds no match.
    ///
    /// That result is sent when the time exceeds `timestamp + difference + grace`. It has the record's timestamp and no
    /// headers. Later windows and joins wait for it.
    pub fn left_join_within<KC: Codec<Item = K>, W: 'static, R: 'static, Q: Keyed + 'static>(
        self,
        other: Stream<K, W, Q>,
        within: Within,
        stores: (Store<KC, impl Codec<Item = V>>, Store<KC, impl Codec<Item = W>>),
        joiner: impl Fn(&V, Option<&W>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R>
    where
        P: Keyed,
    {
        self.join_streams(other, within, stores, true, joiner)
    }

    fn join_streams<KC: Codec<Item = K>, VC: Codec<Item = V>, WC: Codec, R: 'static, Q: 'static>(
        self,
        other: Stream<K, WC::Item, Q>,
        Within { difference, grace }: Within,
        (left_store, right_store): (Store<KC, VC>, Store<KC, WC>),
        is_left: bool,
        joiner: impl Fn(&V, Option<&WC::Item>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        let left = self.beside(other.node, left_store);
        let right = other.beside(left.node, right_store);
        let label = if is_left { "left_join_within" } else { "join_within" };
        let joined = left.child(label, Some(right.node));
        let (topology, node) = (left.topology.share(), joined.node);
        let operator = |side| format!("{side} side in a {label} of {difference} ms with a grace of {grace} ms");
        let delay = topology.builder().delay(node);
        topology.builder().set_timing(node, if is_left { Timing::Mixed } else { Timing::Merged });
        let join = Arc::new(Join {
            left: topology.store(node, left_store, StoreKind::Internal, &operator("left")),
            right: topology.store(node, right_store, StoreKind::Internal, &operator("right")),
            difference,
            wait: grace + delay,
            is_left,
            joiner,
            next: Arc::clone(&joined.edge),
        });
        let (shared, skips_null) = (Arc::clone(&join), left.skips_null());
        left.edge
            .attach(move |state, it| if skips_null(state, &it.value) { Ok(()) } else { shared.take_left(state, it) });
        let (shared, skips_null) = (Arc::clone(&join), right.skips_null());
        right
            .edge
            .attach(move |state, it| if skips_null(state, &it.value) { Ok(()) } else { shared.take_right(state, &it) });
        if is_left {
            let (store, delay) = (join.left.id, difference + join.wait + 1);
            let fire = Box::new(
                move |state: &mut State, key: &[u8], value: &[u8], is_skipped: bool| {
                    if is_skipped { Ok(()) } else { join.send_unmatched(state, key, value) }
                },
            );
            let describe = |entry: &[u8]| {
                let (key, at) = (key_text(entry.get(unmatched_key_range(entry))), time_at(entry, 1));
                (format!("the unmatched record of {key} at {at}"), unmatched_key_range(entry))
            };
            topology.builder().add_timer(node, TimerSpec { store, tag: UNMATCHED, delay, rank: 0, describe, fire });
            topology.builder().add_delay(node, difference + grace + 1);
        }
        joined
    }

    /// This stream, through a topic if it reaches `other` through a repartition. Otherwise each would wait for the other.
    fn beside<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, other: NodeId, store: Store<KC, VC>) -> Stream<K, V> {
        let is_null = self.is_null;
        let mut stream = if self.topology.builder().feeds(self.node, other) {
            let hop = Hop::new(&self.topology, store.name(), Some(KC::format()), VC::format());
            let format = self.topology.format(store.as_topic(), &hop.topic);
            let reading = Arc::clone(&format);
            self.through(hop, move |record| format.encode(record), move |raw: &Raw| reading.decode(raw))
        } else {
            Stream::new(self.topology, self.node, self.edge)
        };
        stream.is_null = is_null;
        stream
    }
}

struct Join<KC: Codec, VC: 'static, WC: 'static, R, F> {
    left: Typed<KC, VC>,
    right: Typed<KC, WC>,
    difference: i64,
    /// The grace, and the delay of the inputs.
    wait: i64,
    is_left: bool,
    joiner: F,
    next: Arc<Edge<KC::Item, R>>,
}

struct Kept<V> {
    value: V,
    timestamp: i64,
    number: i64,
}

impl<KC: Codec<Item: Clone>, VC: Codec, WC: Codec, R, F: Fn(&VC::Item, Option<&WC::Item>) -> R> Join<KC, VC, WC, R, F> {
    fn take_left(&self, state: &mut State, record: Record<KC::Item, VC::Item>) -> Result<()> {
        let (key, at) = (self.left.encode_key(&record.key)?, record.timestamp);
        let number = self.insert(state, &self.left, &key, &record)?;
        let matches = self.matches(state, &self.right, &key, at)?;
        for Kept { value, timestamp, .. } in &matches {
            let joined = record.derive(record.key.clone(), (self.joiner)(&record.value, Some(value)));
            self.next.send(state, joined.at(at.max(*timestamp)))?;
        }
        match number {
            _ if !self.is_left || !matches.is_empty() => Ok(()),
            Some(number) => self.left.put(state, unmatched_key(at, &key, number), &record.value, at),
            None => self.next.send(state, Record::new(record.key, (self.joiner)(&record.value, None), at)),
        }
    }

    fn take_right(&self, state: &mut State, record: &Record<KC::Item, WC::Item>) -> Result<()> {
        let (key, at) = (self.right.encode_key(&record.key)?, record.timestamp);
        self.insert(state, &self.right, &key, record)?;
        for Kept { value, timestamp, number } in self.matches(state, &self.left, &key, at)? {
            let unmatched = unmatched_key(timestamp, &key, number);
            if self.is_left && state.store(self.left.id).get(&unmatched)?.is_some() {
                self.left.delete(state, unmatched);
            }
            let joined = record.derive(record.key.clone(), (self.joiner)(&value, Some(&record.value)));
            self.next.send(state, joined.at(at.max(timestamp)))?;
        }
        Ok(())
    }

    fn send_unmatched(&self, state: &mut State, entry: &[u8], value: &[u8]) -> Result<()> {
        let key = self.left.decode_key(entry.get(unmatched_key_range(entry)).unwrap_or_default())?;
        let (value, timestamp) = self.left.decode_value(value)?;
        self.next.send(state, Record::new(key, (self.joiner)(&value, None), timestamp))
    }

    /// Stores a record, and returns its number. `None` if it is too old to be kept.
    fn insert<C: Codec>(
        &self,
        state: &mut State,
        side: &Typed<KC, C>,
        key: &[u8],
        record: &Record<KC::Item, C::Item>,
    ) -> Result<Option<i64>> {
        let time = state.store(self.right.id).number()?.max(state.time());
        state.store(self.right.id).set_number(time);
        let (at, oldest) = (record.timestamp, self.oldest(state)?);
        for store in [self.left.id, self.right.id] {
            for _ in 0..EXPIRED_MAX {
                let expired = state.store(store).first(RECORDS)?.filter(|(bucket, _)| *bucket < self.bucket(oldest));
                let Some(key) = expired.map(|(_, key)| key.to_vec()) else { break };
                state.store(store).put(key, None);
            }
        }
        state.counts.late += u64::from(at < time - self.wait);
        if at < oldest {
            return Ok(None);
        }
        let number = state.store(self.left.id).number()? + 1;
        state.store(self.left.id).set_number(number);
        let entry = [&record_key(self.bucket(at), key, at)[..], &number.to_be_bytes()].concat();
        side.put(state, entry, &record.value, at).map(|()| Some(number))
    }

    /// The records of a side that match one of the other, by timestamp and then by position.
    fn matches<C: Codec>(
        &self,
        state: &mut State,
        side: &Typed<KC, C>,
        key: &[u8],
        at: i64,
    ) -> Result<Vec<Kept<C::Item>>> {
        let (first, last) = (self.oldest(state)?.max(at - self.difference), at + self.difference);
        let mut matches = Vec::new();
        for bucket in self.bucket(first)..=self.bucket(last) {
            let range = KeyRange::between(record_key(bucket, key, first), record_key(bucket, key, last + 1));
            state.store(side.id).scan(range, |(key, value)| {
                let (value, timestamp) = side.decode_value(&value)?;
                matches.push(Kept { value, timestamp, number: time_at(&key, key.len().saturating_sub(8)) });
                Ok(())
            })?;
        }
        Ok(matches)
    }

    /// The least timestamp that is still kept, once the running step's record is inserted.
    fn oldest(&self, state: &mut State) -> Result<i64> {
        Ok((state.store(self.right.id).number()? - self.difference - self.wait).max(0))
    }

    /// The start of the bucket that holds a timestamp, in units of its length.
    fn bucket(&self, timestamp: i64) -> i64 {
        timestamp / (2 * self.difference + 1)
    }
}

fn record_key(bucket: i64, key: &[u8], timestamp: i64) -> Vec<u8> {
    [RECORDS, &key_prefix(&bucket.to_be_bytes(), key), &timestamp.to_be_bytes()].concat()
}

fn unmatched_key(timestamp: i64, key: &[u8], number: i64) -> Vec<u8> {
    [UNMATCHED, &timestamp.to_be_bytes(), key, &number.to_be_bytes()].concat()
}

/// Where the record's key is in [`unmatched_key`].
fn unmatched_key_range(entry: &[u8]) -> std::ops::Range<usize> {
    9..entry.len().saturating_sub(8)
}
