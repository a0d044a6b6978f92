//! The record that passes between operators, and the range of its timestamp.

use std::time::Duration;

use kauri_client::{Bytes, Str};

use crate::{Error, Result};

/// The limit of timestamps and durations in milliseconds: nine million years. Sums of a few cannot overflow.
pub(crate) const TIME_MAX: i64 = 1 << 58;

/// How long windows and joins wait by default: the `delivery.timeout.ms` for which Kafka's Java producer retries.
pub(crate) const DEFAULT_GRACE_MS: i64 = 120_000;

/// Names and values, in their order. A name may be repeated.
pub type Headers = Vec<(String, Option<Bytes>)>;

/// A decoded record, as it passes between operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<K, V> {
    /// Joins and aggregations combine records with equal keys.
    pub key: K,
    /// An `Option` where the topic's codec allows null.
    pub value: V,
    /// Milliseconds since 1970.
    pub timestamp: i64,
    /// They stay bytes: no codec applies to them.
    pub headers: Headers,
}

/// What is known of a record beside its key and value; see [`Stream::with_metadata`](crate::Stream::with_metadata).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metadata {
    /// The event time, in milliseconds since 1970.
    pub timestamp: i64,
    /// See [`Record::headers`].
    pub headers: Headers,
    /// `None` for the result of a timer or of a closing window.
    pub origin: Option<Origin>,
}

/// The record that a task has read to cause a result. Behind a repartition, it is that of the repartition topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The name in the cluster.
    pub topic: Str,
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// The record's offset in that partition.
    pub offset: i64,
}

/// A record as it is in a topic.
pub(crate) type Raw = Record<Option<Bytes>, Option<Bytes>>;

impl Raw {
    pub(crate) fn of(kauri_client::Record { key, value, timestamp, headers, .. }: kauri_client::Record) -> Self {
        let headers = headers.iter().map(|it| (String::from_utf8_lossy(&it.key).into_owned(), it.value)).collect();
        Self { key, value, timestamp, headers }
    }

    /// An estimate of the memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        let length = |bytes: &Option<Bytes>| size_of::<Self>() + bytes.as_ref().map_or(0, Bytes::len);
        let headers = self.headers.iter().map(|(name, value)| name.len() + length(value));
        length(&self.key) + length(&self.value) + headers.sum::<usize>()
    }
}

impl<K, V> Record<K, V> {
    /// A record without headers.
    pub fn new(key: K, value: V, timestamp: i64) -> Self {
        Self { key, value, timestamp, headers: Headers::new() }
    }

    /// Replaces key and value, and keeps timestamp and headers.
    pub(crate) fn map<L, W>(self, change: impl FnOnce(K, V) -> (L, W)) -> Record<L, W> {
        let (key, value) = change(self.key, self.value);
        Record { key, value, timestamp: self.timestamp, headers: self.headers }
    }

    /// Another record with this one's timestamp and headers.
    pub(crate) fn derive<L, W>(&self, key: L, value: W) -> Record<L, W> {
        Record { key, value, timestamp: self.timestamp, headers: self.headers.clone() }
    }

    pub(crate) fn at(self, timestamp: i64) -> Self {
        Self { timestamp, ..self }
    }
}

/// Whole milliseconds, and [`TIME_MAX`] at most.
pub(crate) const fn milliseconds(duration: Duration) -> i64 {
    if duration.as_millis() < TIME_MAX as u128 { duration.as_millis() as i64 } else { TIME_MAX }
}

pub(crate) fn check_timestamp(timestamp: i64) -> Result<i64> {
    match timestamp {
        0..=TIME_MAX => Ok(timestamp),
        _ => Err(Error::Function(format!("the timestamp {timestamp} is not a time in milliseconds since 1970"))),
    }
}
