//! The join of two streams within a window of time.
//!
//! Each side stores its records under `RECORDS, bucket, key length, key, timestamp, number`. A bucket is as long as the
//! window, so a search reads two ranges at most, and expiry deletes from the front. A left join also stores each record
//! without a match under `UNMATCHED, timestamp, key, number`. The left store's number is that of the last record, and
//! keeps equal keys and timestamps apart. The right one's is the join's time, less the wait that upgrades have added.
//! So it survives a tool that sets the offsets. Invariant: a record without a match is sent once, or matched.

use std::{sync::Arc, time::Duration};

use super::{TIME_BYTES, key_prefix, key_text, repartition::Hop, split_key, time_at};
use crate::{
    Codec, Keyed, Record, Result, Store, Stream,
    codec::KeyFormat,
    record::{Raw, milliseconds},
    store::{Encoded, KeyRange, Typed},
    task::{Dropped, State, TimerName},
    topology::{Fate, NodeId, StoreKind, TimerSpec, Timing, edge::Edge},
};

const RECORDS: &[u8] = &[0];
const UNMATCHED: &[u8] = &[1];
/// The length of the number with which each entry's key ends.
const NUMBER_BYTES: usize = size_of::<i64>();
/// How many expired records of each side one new record deletes.
const EXPIRED_MAX: usize = 16;
/// Precedes the grace in the formats of the stores.
const GRACE_PREFIX: &str = " with a grace of ";

/// The format of a join's store as the cluster has recorded it, apart from its grace.
pub(crate) struct JoinFormat {
    /// In milliseconds.
    pub(crate) grace: i64,
    rest: String,
}

impl JoinFormat {
    /// `None` for the format of another operator.
    pub(crate) fn parse(format: &str) -> Option<Self> {
        let (before, rest) = format.split_once(GRACE_PREFIX)?;
        let (grace, after) = rest.split_once(" ms")?;
        Some(Self { grace: grace.parse().ok()?, rest: [before, after].concat() })
    }

    /// Whether the store can keep its entries under the next format.
    pub(crate) fn may_become(&self, next: &Self) -> bool {
        self.rest == next.rest && self.grace <= next.grace
    }
}

/// How far the timestamps of two joined records may differ, inclusive.
///
/// A record is kept until the time exceeds `timestamp + difference + grace`. One that is out of order by more than the
/// grace may miss matches, and is logged and counted in [`Metrics::late`](crate::Metrics::late).
#[derive(Clone, Copy, Debug)]
pub struct Within {
    difference: i64,
    /// `None` is the default.
    grace: Option<i64>,
}

impl Within {
    /// Joins records up to this far apart in either direction, in whole milliseconds.
    pub const fn of(difference: Duration) -> Self {
        Self { difference: milliseconds(difference), grace: None }
    }

    /// How long the join waits for records that are out of order. The default is that of
    /// [`TimeWindows::grace`](crate::TimeWindows::grace). Matches are sent at once; only unmatched records wait.
    #[must_use]
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace: Some(milliseconds(grace)), ..self }
    }
}

/// Joins with another stream. `stores` keep the recent records of this stream and of the other.
///
/// A record's results come by the other side's timestamp, and then by position. Each has the later timestamp of its
/// pair.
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
        self.join_streams(other, within, stores, JoinKind::Inner, joiner)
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
        self.join_streams(other, within, stores, JoinKind::Left, joiner)
    }

    fn join_streams<KC: Codec<Item = K>, VC: Codec<Item = V>, WC: Codec, R: 'static, Q: 'static>(
        self,
        other: Stream<K, WC::Item, Q>,
        Within { difference, grace }: Within,
        (left_store, right_store): (Store<KC, VC>, Store<KC, WC>),
        kind: JoinKind,
        joiner: impl Fn(&V, Option<&WC::Item>) -> R + Send + Sync + 'static,
    ) -> Stream<K, R> {
        let left = self.beside(other.node, left_store);
        let right = other.beside(left.node, right_store);
        let label = kind.label();
        let joined = left.child(label, Some(right.node));
        let topology = left.topology.share();
        let node = joined.node;
        let grace = grace.unwrap_or_else(|| topology.builder().default_grace(node));
        let operator = |side| format!("{side} side in a {label} of {difference} ms{GRACE_PREFIX}{grace} ms");
        let delay = topology.builder().delay(node);
        topology.builder().set_timing(node, kind.timing());
        let join = Arc::new(Join {
            left: topology.store(node, left_store, StoreKind::Internal, kept_record, &operator("left")),
            right: topology.store(node, right_store, StoreKind::Internal, kept_record, &operator("right")),
            difference,
            grace,
            delay,
            kind,
            joiner,
            next: Arc::clone(&joined.edge),
        });
        topology.builder().graph.stores[join.left.id.0].join_wait = Some(grace + delay);
        let shared = Arc::clone(&join);
        let skips_null = left.skips_null();
        left.edge
            .attach(move |state, it| if skips_null(state, &it.value) { Ok(()) } else { shared.take_left(state, it) });
        let shared = Arc::clone(&join);
        let skips_null = right.skips_null();
        right
            .edge
            .attach(move |state, it| if skips_null(state, &it.value) { Ok(()) } else { shared.take_right(state, &it) });
        if kind == JoinKind::Left {
            topology.builder().add_timer(node, join.unmatched_timer());
            topology.builder().add_delay(node, difference + grace + 1);
        }
        joined
    }

    /// This stream, through a topic if it reaches `other` through a repartition. Otherwise each would wait for the
    /// other.
    fn beside<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, other: NodeId, store: Store<KC, VC>) -> Stream<K, V> {
        let is_null = self.is_null;
        let mut stream = if self.topology.builder().feeds(self.node, other) {
            let hop = Hop::new(&self.topology, store.name(), Some(KeyFormat::of::<KC>()), VC::format());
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum JoinKind {
    Inner,
    /// It also sends the left records that find no match.
    Left,
}

impl JoinKind {
    /// It is part of the stores' formats.
    fn label(self) -> &'static str {
        match self {
            Self::Inner => "join_within",
            Self::Left => "left_join_within",
        }
    }

    fn timing(self) -> Timing {
        match self {
            Self::Inner => Timing::Merged,
            Self::Left => Timing::Mixed,
        }
    }
}

struct Join<KC: Codec, VC: 'static, WC: 'static, R, F> {
    left: Typed<KC, VC>,
    right: Typed<KC, WC>,
    difference: i64,
    grace: i64,
    /// That of the inputs.
    delay: i64,
    kind: JoinKind,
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
        let key = self.left.encode_key(&record.key)?;
        let at = record.timestamp;
        let number = self.insert(state, &self.left, &key, &record)?;
        let matches = self.matches(state, &self.right, &key, at)?;
        for Kept { value, timestamp, .. } in &matches {
            let joined = record.derive(record.key.clone(), (self.joiner)(&record.value, Some(value)));
            self.next.send(state, joined.at(at.max(*timestamp)))?;
        }
        if self.kind == JoinKind::Inner || !matches.is_empty() {
            return Ok(());
        }
        match number {
            Some(number) => self.left.put(state, unmatched_key(at, &key, number), &record.value, at),
            // The record is too old to be kept, so no later one can match it.
            None => self.next.send(state, Record::new(record.key, (self.joiner)(&record.value, None), at)),
        }
    }

    fn take_right(&self, state: &mut State, record: &Record<KC::Item, WC::Item>) -> Result<()> {
        let key = self.right.encode_key(&record.key)?;
        let at = record.timestamp;
        self.insert(state, &self.right, &key, record)?;
        for Kept { value, timestamp, number } in self.matches(state, &self.left, &key, at)? {
            let unmatched = unmatched_key(timestamp, &key, number);
            if self.kind == JoinKind::Left && state.store(self.left.id).get(&unmatched)?.is_some() {
                self.left.delete(state, unmatched);
            }
            let joined = record.derive(record.key.clone(), (self.joiner)(&value, Some(&record.value)));
            self.next.send(state, joined.at(at.max(timestamp)))?;
        }
        Ok(())
    }

    /// The timer that sends a left record once any match for it would be late.
    fn unmatched_timer(self: Arc<Self>) -> TimerSpec
    where
        Self: Send + Sync + 'static,
    {
        let store = self.left.id;
        let delay = self.difference + self.grace + self.delay + 1;
        let fire = Box::new(move |state: &mut State, entry: &[u8], value: &[u8], fate: Fate| match fate {
            Fate::Processed => self.send_unmatched(state, entry, value),
            Fate::Skipped => Ok(()),
        });
        let describe = |entry: &[u8]| {
            let key = key_text(entry.get(unmatched_key_range(entry)));
            let at = time_at(entry, UNMATCHED.len());
            TimerName { text: format!("the unmatched record of {key} at {at}"), key: unmatched_key_range(entry) }
        };
        TimerSpec { store, tag: UNMATCHED, delay, rank: 0, describe, fire }
    }

    fn send_unmatched(&self, state: &mut State, entry: &[u8], value: &[u8]) -> Result<()> {
        // From now on a match for this record is late, also under a longer grace.
        self.advance(state)?;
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
        let horizon = self.advance(state)?;
        let at = record.timestamp;
        let oldest = self.oldest(state)?;
        self.delete_expired(state, oldest)?;
        // A late record may have missed matches, but still gets those that are kept.
        if at < horizon {
            state.note_dropped(Dropped { store: side.name(), timestamp: at, delay: self.delay });
        }
        if at < oldest {
            return Ok(None);
        }
        let number = state.store(self.left.id).number()? + 1;
        state.store(self.left.id).set_number(number);
        let entry = [&record_key(self.bucket(at), key, at)[..], &number.to_be_bytes()].concat();
        side.put(state, entry, &record.value, at)?;
        Ok(Some(number))
    }

    /// Deletes some records of both sides from the buckets before that of the timestamp `oldest`.
    fn delete_expired(&self, state: &mut State, oldest: i64) -> Result<()> {
        for store in [self.left.id, self.right.id] {
            for _ in 0..EXPIRED_MAX {
                let key = match state.store(store).first(RECORDS)? {
                    Some((bucket, key)) if bucket < self.bucket(oldest) => key.to_vec(),
                    _ => break,
                };
                state.store(store).put(key, None);
            }
        }
        Ok(())
    }

    /// The records of a side that match one of the other, by timestamp and then by position.
    fn matches<C: Codec>(
        &self,
        state: &mut State,
        side: &Typed<KC, C>,
        key: &[u8],
        at: i64,
    ) -> Result<Vec<Kept<C::Item>>> {
        let first = self.oldest(state)?.max(at - self.difference);
        let last = at + self.difference;
        let mut matches = Vec::new();
        for bucket in self.bucket(first)..=self.bucket(last) {
            let range = KeyRange::between(record_key(bucket, key, first), record_key(bucket, key, last + 1));
            state.store(side.id).scan(range, |(key, value)| {
                let (value, timestamp) = side.decode_value(&value)?;
                matches.push(Kept { value, timestamp, number: time_at(&key, key.len().saturating_sub(NUMBER_BYTES)) });
                Ok(())
            })?;
        }
        Ok(matches)
    }

    /// Stores the time of the running step, and returns the least timestamp that is not late.
    ///
    /// A longer grace or delay must not lower it. So after such an upgrade, the stored time stands still for the
    /// difference.
    fn advance(&self, state: &mut State) -> Result<i64> {
        let wait = self.grace + self.delay;
        let added = wait - state.first_wait(self.left.id).unwrap_or(wait);
        let time = state.store(self.right.id).number()?.max(state.time() - added);
        state.store(self.right.id).set_number(time);
        Ok(time + added - wait)
    }

    /// The least timestamp that is still kept.
    fn oldest(&self, state: &mut State) -> Result<i64> {
        Ok((self.advance(state)? - self.difference).max(0))
    }

    /// The start of the bucket that holds a timestamp, in units of its length.
    fn bucket(&self, timestamp: i64) -> i64 {
        timestamp / (2 * self.difference + 1)
    }
}

/// An unmatched record is among the kept ones too.
fn kept_record<'a>(entry: &'a [u8], value: &'a [u8]) -> Option<Encoded<'a>> {
    let (_bucket, rest) = entry.strip_prefix(RECORDS)?.split_at_checked(size_of::<i64>())?;
    let (key, _) = split_key(rest)?;
    Some(Encoded { key, value })
}

fn record_key(bucket: i64, key: &[u8], timestamp: i64) -> Vec<u8> {
    [RECORDS, &key_prefix(&bucket.to_be_bytes(), key), &timestamp.to_be_bytes()].concat()
}

fn unmatched_key(timestamp: i64, key: &[u8], number: i64) -> Vec<u8> {
    [UNMATCHED, &timestamp.to_be_bytes(), key, &number.to_be_bytes()].concat()
}

/// Where the record's key is in [`unmatched_key`].
fn unmatched_key_range(entry: &[u8]) -> std::ops::Range<usize> {
    UNMATCHED.len() + TIME_BYTES..entry.len().saturating_sub(NUMBER_BYTES)
}
