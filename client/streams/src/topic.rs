//! The typed names of topics and stores, which applications declare as constants.

use std::{fmt, marker::PhantomData};

use crate::{
    Codec, Error, Record, Result,
    codec::{decode, encode},
    record::{Raw, check_timestamp},
};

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
/// A record is malformed if a codec rejects it or its timestamp is negative. By default the application then stops with
/// [`Error::Record`]. For a name that is known only at run time, use [`String::leak`].
pub struct Topic<K, V: Codec> {
    name: &'static str,
    on_malformed: OnError,
    timestamp_by: Option<fn(&V::Item) -> i64>,
    key: PhantomData<fn() -> K>,
}

/// What happens to a record that cannot be processed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OnError {
    Fail,
    Skip,
    DeadLetter(&'static str),
}

impl<K: Codec, V: Codec> Topic<K, V> {
    /// Declares a topic whose records keep their timestamps, and whose malformed records stop the application.
    pub const fn new(name: &'static str) -> Self {
        Self { name, on_malformed: OnError::Fail, timestamp_by: None, key: PhantomData }
    }

    /// The name in the cluster. The application's name is not added to it.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Takes the event time, in milliseconds since 1970, from the value instead of the record's timestamp.
    #[must_use]
    pub const fn timestamp_by(self, timestamp: fn(&V::Item) -> i64) -> Self {
        Self { timestamp_by: Some(timestamp), ..self }
    }

    /// Skips malformed records, and counts them in [`Metrics::skipped`](crate::Metrics::skipped).
    #[must_use]
    pub const fn or_skip(self) -> Self {
        Self { on_malformed: OnError::Skip, ..self }
    }

    /// Copies malformed records to another topic, as [`Stream::or_dead_letter`](crate::Stream::or_dead_letter) does.
    #[must_use]
    pub const fn or_dead_letter(self, topic: &'static str) -> Self {
        Self { on_malformed: OnError::DeadLetter(topic), ..self }
    }

    pub(crate) fn on_malformed(&self) -> OnError {
        self.on_malformed
    }

    pub(crate) fn has_own_timestamps(&self) -> bool {
        self.timestamp_by.is_some()
    }

    /// Decodes a record of a stream. The error says why it is malformed.
    pub(crate) fn decode(&self, raw: &Raw) -> Result<Record<K::Item, V::Item>, String> {
        let value = decode::<V>(raw.value.as_deref()).map_err(|error| format!("the value is malformed: {error}"))?;
        let timestamp = self.timestamp_by.map_or(raw.timestamp, |timestamp_by| timestamp_by(&value));
        Self::with_key(raw, value, timestamp)
    }

    /// Decodes a record of a table, where a null value deletes.
    pub(crate) fn decode_update(&self, raw: &Raw) -> Result<Record<K::Item, Option<V::Item>>, String> {
        match raw.value {
            Some(_) => Ok(self.decode(raw)?.map(|key, value| (key, Some(value)))),
            None => Self::with_key(raw, None, raw.timestamp),
        }
    }

    fn with_key<T>(raw: &Raw, value: T, timestamp: i64) -> Result<Record<K::Item, T>, String> {
        let key = decode::<K>(raw.key.as_deref()).map_err(|error| format!("the key is malformed: {error}"))?;
        Ok(raw.derive(key, value).at(check_timestamp(timestamp)?))
    }
}

/// Encodes a record for the topic `name`.
pub(crate) fn encode_record<K: Codec, V: Codec>(name: &str, record: Record<K::Item, V::Item>) -> Result<Raw> {
    let failed = |part, error| Error::Function(format!("a {part} for topic {name} cannot be encoded: {error}"));
    let key = encode::<K>(&record.key).map_err(|error| failed("key", error))?;
    let value = encode::<V>(&record.value).map_err(|error| failed("value", error))?;
    Ok(record.map(|_, _| (key, value)))
}

/// The state of one operator, with the [codecs](Codec) of its keys and values.
///
/// Its changelog is the topic `<app>-<name>-changelog`. So the state survives any change of the topology that keeps the
/// name, the codecs and the operator. An encoded key may have 60,000 bytes, and a value must fit into a record.
///
/// A key cannot be null:
///
/// ```compile_fail
/// const COUNTS: kauri_streams::Store<Option<String>, u64> = kauri_streams::Store::new("counts");
/// # COUNTS.name();
/// ```
pub struct Store<K, V> {
    name: &'static str,
    codecs: PhantomData<fn() -> (K, V)>,
}

impl<K: Codec, V: Codec> Store<K, V> {
    /// Declares a store. The name is part of its changelog topic's name, so a renamed store loses its state.
    pub const fn new(name: &'static str) -> Self {
        const { assert!(K::NULL.is_none(), "a store takes no optional keys; use Stream::skip_null_keys first") };
        Self { name, codecs: PhantomData }
    }

    /// The name as declared, without the prefix and suffix of its changelog topic.
    pub const fn name(&self) -> &'static str {
        self.name
    }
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
