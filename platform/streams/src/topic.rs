//! The typed names of topics and stores, which applications declare as constants.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kauri_client::NewRecord;

use crate::{
    Codec, Error, Record, Result,
    codec::Coder,
    record::{Raw, check_timestamp, milliseconds},
};

/// Leaves room for the framing in a record batch of 1 MiB, the default limit of producers and topics.
const ENTRY_BYTES_MAX: usize = 1_040_000;

/// A topic with the [codecs](Codec) of its keys and values.
///
/// ```
/// use kauri_streams::{Json, Topic};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order { placed_at: i64 }
///
/// const ORDERS: Topic<String, Json<Order>> =
///     Topic::new("orders").timestamp_by(|order: &Order| order.placed_at).or_dead_letter("bad-orders");
/// ```
///
/// A record is malformed if a codec rejects it, or if its time is negative. By default
/// the application then stops with [`Error::Record`].
pub struct Topic<K: 'static, V: Codec> {
    name: &'static str,
    key_codec: Option<&'static K>,
    value_codec: Option<&'static V>,
    timestamp_by: Option<fn(&V::Item) -> i64>,
    rules: Rules,
}

/// How a topic is read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) on_malformed: OnError,
    pub(crate) is_loaded_first: bool,
    pub(crate) has_own_partitioner: bool,
}

/// What happens to a record that cannot be processed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OnError {
    Fail,
    Skip,
    DeadLetter(&'static str),
}

impl Rules {
    pub(crate) const DEFAULT: Self =
        Self { on_malformed: OnError::Fail, is_loaded_first: false, has_own_partitioner: false };
}

impl<K: Codec, V: Codec> Topic<K, V> {
    /// Declares a topic whose records keep their timestamps, and whose malformed records stop the application.
    pub const fn new(name: &'static str) -> Self {
        Self { name, key_codec: None, value_codec: None, timestamp_by: None, rules: Rules::DEFAULT }
    }

    /// As [`Topic::new`], for a name that is known only at run time. The process keeps one copy of each such name.
    pub fn named(name: impl AsRef<str>) -> Self {
        Self::new(intern(name.as_ref()))
    }

    /// The name in the cluster. The application's name is not added to it.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Gives the codec of keys a value. It lives as long as the process, so declare the topic once.
    #[must_use]
    pub fn keys(self, codec: K) -> Self {
        Self { key_codec: Some(Box::leak(codec.into())), ..self }
    }

    /// As [`Topic::keys`], for the codec of values.
    #[must_use]
    pub fn values(self, codec: V) -> Self {
        Self { value_codec: Some(Box::leak(codec.into())), ..self }
    }

    /// Takes the event time, in milliseconds since 1970, from the value instead of the record's timestamp. A deletion
    /// in a table has no value, and keeps its timestamp. So when you import history, give deletions their event time as
    /// their timestamp: the updates that a deletion passes are stragglers.
    ///
    /// A time that is ahead of the record's Kafka timestamp is kept, but closes no windows beyond that plus a second.
    #[must_use]
    pub const fn timestamp_by(self, timestamp: fn(&V::Item) -> i64) -> Self {
        Self { timestamp_by: Some(timestamp), ..self }
    }

    /// The records that the topic has at the application's first start precede all others, whatever their timestamps.
    /// Use it for a table whose snapshot is newer than the events that are joined with it. They stay the same records
    /// after [`App::reset`](crate::App::reset).
    #[must_use]
    pub const fn load_first(mut self) -> Self {
        self.rules.is_loaded_first = true;
        self
    }

    /// Promises that each key has one partition, which is the same in the topics that are joined with this one.
    ///
    /// Otherwise a key of a joined topic must be where Kafka's Java client and Kauri's SDK put it, and one that reaches
    /// a store where that client, librdkafka or Sarama does. Any other stops the application.
    #[must_use]
    pub const fn own_partitioner(mut self) -> Self {
        self.rules.has_own_partitioner = true;
        self
    }

    /// Skips malformed records, and counts them in [`Metrics::skipped`](crate::Metrics::skipped).
    #[must_use]
    pub const fn or_skip(mut self) -> Self {
        self.rules.on_malformed = OnError::Skip;
        self
    }

    /// Copies malformed records to another topic, as [`Stream::or_dead_letter`](crate::Stream::or_dead_letter) does.
    #[must_use]
    pub const fn or_dead_letter(mut self, topic: &'static str) -> Self {
        self.rules.on_malformed = OnError::DeadLetter(topic);
        self
    }

    /// Makes a record for the SDK to send to this topic.
    ///
    /// # Errors
    /// [`Error::Function`] or [`Error::Retry`] if a codec fails.
    pub fn encode(&self, key: K::Item, value: V::Item) -> Result<NewRecord<'static>> {
        let Raw { key, value, .. } = self.format(self.name).encode(Record::new(key, value, 0))?;
        Ok(NewRecord::new(value).key(key))
    }

    /// Decodes a record that the SDK has read from this topic.
    ///
    /// # Errors
    /// [`Error::Function`] if it is malformed, or [`Error::Retry`] of a codec.
    pub fn decode(&self, record: &kauri_client::Record) -> Result<Record<K::Item, V::Item>> {
        self.format(self.name).decode(&Raw::of(record.clone()))
    }

    pub(crate) fn with_raw_values(self) -> Topic<K, Option<kauri_client::Bytes>> {
        Topic { key_codec: self.key_codec, ..Topic::new(self.name) }
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules
    }

    /// The codecs, for use in the topic `name`.
    pub(crate) fn format(&self, name: &str) -> Format<K, V> {
        let key = Coder::new(self.key_codec, name, true);
        let value = Coder::new(self.value_codec, name, false);
        Format { name: name.to_owned(), key, value, timestamp_by: self.timestamp_by }
    }
}

/// Encodes and decodes the records of one topic.
pub(crate) struct Format<K: 'static, V: Codec> {
    name: String,
    pub(crate) key: Coder<K>,
    pub(crate) value: Coder<V>,
    pub(crate) timestamp_by: Option<fn(&V::Item) -> i64>,
}

impl<K: Codec, V: Codec> Format<K, V> {
    pub(crate) fn encode(&self, record: Record<K::Item, V::Item>) -> Result<Raw> {
        let key = self.key.encode(&record.key).map_err(|error| self.unwritable("key", error))?;
        let value = self.value.encode(&record.value).map_err(|error| self.unwritable("value", error))?;
        Ok(record.map(|_, _| (key, value)))
    }

    pub(crate) fn unwritable(&self, part: &str, error: crate::BoxError) -> Error {
        Error::of_codec(error, format_args!("a {part} for topic {} cannot be encoded", self.name))
    }

    /// Decodes a record of a stream. [`Error::Function`] says why it is malformed.
    pub(crate) fn decode(&self, raw: &Raw) -> Result<Record<K::Item, V::Item>> {
        let value = self.decode_value(raw.value.as_deref())?;
        let timestamp = self.timestamp_by.map_or(raw.timestamp, |timestamp_by| timestamp_by(&value));
        self.with_key(raw, value, timestamp)
    }

    /// Decodes a record of a table, where a null value deletes.
    pub(crate) fn decode_update(&self, raw: &Raw) -> Result<Record<K::Item, Option<V::Item>>> {
        match raw.value {
            Some(_) => Ok(self.decode(raw)?.map(|key, value| (key, Some(value)))),
            None => self.with_key(raw, None, raw.timestamp),
        }
    }

    pub(crate) fn decode_value(&self, bytes: Option<&[u8]>) -> Result<V::Item> {
        self.value.decode(bytes).map_err(|error| Error::of_codec(error, "the value is malformed"))
    }

    pub(crate) fn with_key<T>(&self, raw: &Raw, value: T, timestamp: i64) -> Result<Record<K::Item, T>> {
        let key =
            self.key.decode(raw.key.as_deref()).map_err(|error| Error::of_codec(error, "the key is malformed"))?;
        Ok(raw.derive(key, value).at(check_timestamp(timestamp)?))
    }
}

/// The state of one operator, with the [codecs](Codec) of its keys and values.
///
/// Its changelog is the topic `<app>-<name>-changelog`. So the state survives any change of the topology that keeps the
/// name, the codecs and the operator. An encoded key may have 60,000 bytes.
///
/// A key cannot be null:
///
/// ```compile_fail
/// const COUNTS: kauri_streams::Store<Option<String>, u64> = kauri_streams::Store::new("counts");
/// # COUNTS.name();
/// ```
pub struct Store<K: 'static, V: 'static> {
    name: &'static str,
    pub(crate) key_codec: Option<&'static K>,
    pub(crate) value_codec: Option<&'static V>,
    /// In milliseconds.
    pub(crate) expiry: Option<i64>,
    pub(crate) entry_bytes_max: usize,
}

impl<K: Codec, V: Codec> Store<K, V> {
    /// Declares a store. The name is part of its changelog topic's name, so a renamed store loses its state.
    pub const fn new(name: &'static str) -> Self {
        const { assert!(K::NULL.is_none(), "a store takes no optional keys; use Stream::skip_null_keys first") };
        Self { name, key_codec: None, value_codec: None, expiry: None, entry_bytes_max: ENTRY_BYTES_MAX }
    }

    /// As [`Store::new`], for a name that is known only at run time. The process keeps one copy of each such name.
    pub fn named(name: impl AsRef<str>) -> Self {
        Self::new(intern(name.as_ref()))
    }

    /// The name as declared, without the prefix and suffix of its changelog topic.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// As [`Topic::keys`].
    #[must_use]
    pub fn keys(self, codec: K) -> Self {
        Self { key_codec: Some(Box::leak(codec.into())), ..self }
    }

    /// As [`Topic::values`].
    #[must_use]
    pub fn values(self, codec: V) -> Self {
        Self { value_codec: Some(Box::leak(codec.into())), ..self }
    }

    /// Deletes an entry when the event time is this much after its timestamp. For the stores of tables, of aggregates
    /// by key and of `process`. A table passes the deletion on. The `updates` of an aggregate do not show it.
    #[must_use]
    pub const fn expire_after(self, age: Duration) -> Self {
        Self { expiry: Some(milliseconds(age)), ..self }
    }

    /// A step that stores a larger key and value fails; see [`Topology::or_dead_letter`](crate::Topology::or_dead_letter).
    /// Default: 1,040,000. For more, also raise the producer's `request_bytes` and the changelog's `max.message.bytes`.
    #[must_use]
    pub const fn entry_bytes_max(self, bytes: usize) -> Self {
        Self { entry_bytes_max: bytes, ..self }
    }

    /// A topic with the same name and codecs.
    pub(crate) fn as_topic(self) -> Topic<K, V> {
        Topic { key_codec: self.key_codec, value_codec: self.value_codec, ..Topic::new(self.name) }
    }

    /// The same codecs and settings under another name.
    pub(crate) fn renamed(self, name: &str) -> Self {
        Self { name: intern(name), ..self }
    }
}

/// Lets topics and stores be `Copy`, whatever their names come from.
pub(crate) fn intern(name: &str) -> &'static str {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let name = names.get(name).copied().unwrap_or_else(|| name.to_owned().leak());
    names.insert(name);
    name
}

// Deriving these would require them of the codecs.
macro_rules! name_traits {
    ($($name:ident),*) => {$(
        impl<K, V: Codec> Clone for $name<K, V> {
            fn clone(&self) -> Self {
                *self
            }
        }

        impl<K, V: Codec> Copy for $name<K, V> {}

        impl<K, V: Codec> fmt::Debug for $name<K, V> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($name)).field(&self.name).finish()
            }
        }
    )*};
}

name_traits!(Topic, Store);
