//! Records as applications write and read them: bytes from many types, and values as text or JSON.
//!
//! Invariant: borrowed bytes are copied once, into their batch, or twice if the record has to wait for buffer space.

use bytes::Bytes;
use kauri_protocol::records::condition::{ANY_POSITION, IF_KEY_UNCHANGED, IF_PARTITION_UNCHANGED, Position};

use crate::{
    Error, Result,
    consumer::ConsumedRecord,
    producer::{ProducerRecord, RecordHeader},
};

/// A key, a value or a header's value. It is made from `&str`, `String`, `&[u8]`, `Vec<u8>`, byte arrays, [`Bytes`] and
/// references to them, from `Json`, and from an `Option` of those, where `None` is null.
#[derive(Clone, Debug, Default)]
pub struct Payload<'a>(Content<'a>);

#[derive(Clone, Debug, Default)]
enum Content<'a> {
    #[default]
    Null,
    Borrowed(&'a [u8]),
    Owned(Bytes),
    /// A serialization error, reported when the record is sent.
    #[allow(dead_code, reason = "only serde fails")]
    Failed(String),
}

impl Payload<'_> {
    /// The null payload. As a value it is a tombstone, which deletes its key from a compacted topic.
    pub const NULL: Self = Self(Content::Null);

    fn bytes(&self) -> Result<Option<&[u8]>> {
        match &self.0 {
            Content::Null => Ok(None),
            Content::Borrowed(bytes) => Ok(Some(bytes)),
            Content::Owned(bytes) => Ok(Some(bytes)),
            Content::Failed(reason) => Err(Error::Encode(reason.clone())),
        }
    }

    fn into_owned(self) -> Payload<'static> {
        Payload(match self.0 {
            Content::Null => Content::Null,
            Content::Borrowed(bytes) => Content::Owned(Bytes::copy_from_slice(bytes)),
            Content::Owned(bytes) => Content::Owned(bytes),
            Content::Failed(reason) => Content::Failed(reason),
        })
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Payload<'a> {
    fn from(bytes: &'a T) -> Self {
        Self(Content::Borrowed(bytes.as_ref()))
    }
}

impl From<Bytes> for Payload<'_> {
    fn from(bytes: Bytes) -> Self {
        Self(Content::Owned(bytes))
    }
}

impl From<Vec<u8>> for Payload<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<String> for Payload<'_> {
    fn from(text: String) -> Self {
        Bytes::from(text).into()
    }
}

impl<const N: usize> From<[u8; N]> for Payload<'_> {
    fn from(bytes: [u8; N]) -> Self {
        bytes.to_vec().into()
    }
}

impl<T: Into<Self>> From<Option<T>> for Payload<'_> {
    fn from(bytes: Option<T>) -> Self {
        bytes.map_or(Self::NULL, Into::into)
    }
}

/// Writes any `Serialize` value as JSON: `kauri.send("orders", Json(&order))`. Needs the feature `serde`.
///
/// [`Record::json`](ConsumedRecord::json) reads it.
#[cfg(feature = "serde")]
#[derive(Clone, Copy, Debug)]
pub struct Json<T>(pub T);

#[cfg(feature = "serde")]
impl<T: serde::Serialize> From<Json<T>> for Payload<'_> {
    fn from(Json(value): Json<T>) -> Self {
        serde_json::to_vec(&value).map_or_else(|error| Self(Content::Failed(error.to_string())), Self::from)
    }
}

/// A record to be sent. Any type that converts to a [`Payload`] converts to a record with only a value.
#[derive(Clone, Debug, Default)]
pub struct NewRecord<'a> {
    key: Payload<'a>,
    value: Payload<'a>,
    headers: Vec<(Payload<'a>, Payload<'a>)>,
    timestamp: Option<i64>,
    partition: Option<i32>,
}

impl<'a, T: Into<Payload<'a>>> From<T> for NewRecord<'a> {
    fn from(value: T) -> Self {
        Self::new(value)
    }
}

impl<'a> NewRecord<'a> {
    /// A record without a key or headers. The producer chooses its partition and timestamp.
    pub fn new(value: impl Into<Payload<'a>>) -> Self {
        Self { value: value.into(), ..Self::default() }
    }

    /// Copies the key, value and headers of a consumed record, but not its timestamp or partition.
    pub fn copy_of(record: &ConsumedRecord) -> Self {
        let headers = record.headers.iter().map(|header| (header.key.into(), header.value.into())).collect();
        Self { key: record.key.clone().into(), value: record.value.clone().into(), headers, ..Self::default() }
    }

    /// Replaces the value.
    #[must_use]
    pub fn value(self, value: impl Into<Payload<'a>>) -> Self {
        Self { value: value.into(), ..self }
    }

    /// Records with the same key go to the same partition as with Kafka's Java client, and so keep their order.
    #[must_use]
    pub fn key(self, key: impl Into<Payload<'a>>) -> Self {
        Self { key: key.into(), ..self }
    }

    /// Adds a header. A name may be repeated.
    #[must_use]
    pub fn header(mut self, name: &'a str, value: impl Into<Payload<'a>>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Milliseconds since 1970. The default is the time when the record enters the send buffer.
    #[must_use]
    pub fn timestamp(self, milliseconds: i64) -> Self {
        Self { timestamp: Some(milliseconds), ..self }
    }

    /// Writes to this partition instead of the one that the key chooses.
    #[must_use]
    pub fn partition(self, partition: i32) -> Self {
        Self { partition: Some(partition), ..self }
    }

    /// Stores the record only if no record with its key lies at or after `read`. Otherwise it fails with
    /// [`Error::Conflict`]. Take the offset from [`Subscription::position`](crate::Subscription::position), in the key's
    /// [partition](crate::partition_of_key). Apache Kafka lacks conditions, so there it fails without being sent.
    #[must_use]
    pub fn if_key_unchanged(self, read: Position) -> Self {
        self.header(IF_KEY_UNCHANGED, read.to_string())
    }

    /// As [`NewRecord::if_key_unchanged`], but the record must get exactly this partition and offset. Await its result
    /// before you send one for the next offset, which would also be stored behind a rival's record.
    #[must_use]
    pub fn if_partition_unchanged(self, read: Position) -> Self {
        self.partition(read.partition).header(IF_PARTITION_UNCHANGED, read.to_string())
    }

    /// Stores a record with a key in any case. Unlike a plain record, it causes no conflicts for other keys.
    #[must_use]
    pub fn unconditional(self) -> Self {
        self.header(IF_KEY_UNCHANGED, ANY_POSITION)
    }

    /// Passes the record to `send`. Returns the result, and the size of key and value in bytes.
    pub(super) fn offer<R>(&self, topic: &str, send: impl FnOnce(ProducerRecord<'_>) -> R) -> Result<(R, usize)> {
        let mut headers: Vec<RecordHeader<'_>> = Vec::with_capacity(self.headers.len());
        for (name, value) in &self.headers {
            headers.push((name.bytes()?.unwrap_or_default(), value.bytes()?));
        }
        let (key, value, Self { partition, timestamp, .. }) = (self.key.bytes()?, self.value.bytes()?, self);
        let record =
            ProducerRecord { topic, partition: *partition, key, value, headers: &headers, timestamp: *timestamp };
        Ok((send(record), key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len)))
    }

    pub(super) fn into_owned(self) -> NewRecord<'static> {
        let Self { key, value, headers, timestamp, partition } = self;
        let headers = headers.into_iter().map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
        NewRecord { key: key.into_owned(), value: value.into_owned(), headers, timestamp, partition }
    }
}

/// The methods of [`NewRecord`], for a future with the field `record: Option<NewRecord<'a>>`.
macro_rules! record_methods {
    () => {
        /// Records with the same key go to the same partition as with Kafka's Java client, and so keep their order.
        pub fn key(mut self, key: impl Into<crate::Payload<'a>>) -> Self {
            self.record = self.record.take().map(|record| record.key(key));
            self
        }

        /// Adds a header. A name may be repeated.
        pub fn header(mut self, name: &'a str, value: impl Into<crate::Payload<'a>>) -> Self {
            self.record = self.record.take().map(|record| record.header(name, value));
            self
        }

        /// Milliseconds since 1970. The default is the time when the record enters the send buffer.
        pub fn timestamp(mut self, milliseconds: i64) -> Self {
            self.record = self.record.take().map(|record| record.timestamp(milliseconds));
            self
        }

        /// See [`NewRecord::if_key_unchanged`](crate::NewRecord::if_key_unchanged).
        pub fn if_key_unchanged(mut self, read: crate::Position) -> Self {
            self.record = self.record.take().map(|record| record.if_key_unchanged(read));
            self
        }

        /// See [`NewRecord::if_partition_unchanged`](crate::NewRecord::if_partition_unchanged).
        pub fn if_partition_unchanged(mut self, read: crate::Position) -> Self {
            self.record = self.record.take().map(|record| record.if_partition_unchanged(read));
            self
        }

        /// See [`NewRecord::unconditional`](crate::NewRecord::unconditional).
        pub fn unconditional(mut self) -> Self {
            self.record = self.record.take().map(crate::NewRecord::unconditional);
            self
        }

        /// Writes to this partition instead of the one that the key chooses.
        pub fn partition(mut self, partition: i32) -> Self {
            self.record = self.record.take().map(|record| record.partition(partition));
            self
        }
    };
}
pub(super) use record_methods;

impl ConsumedRecord {
    /// The value; empty if it is null.
    pub fn bytes(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }

    /// The value as UTF-8; empty if it is null.
    ///
    /// # Errors
    /// [`Error::Decode`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        str::from_utf8(self.bytes()).map_err(|error| self.malformed(&error))
    }

    /// The value as JSON. A null value is read as `null`, so `Option<T>` reads tombstones. Needs the feature `serde`.
    ///
    /// # Errors
    /// [`Error::Decode`] if the value is not JSON, or does not fit `T`.
    #[cfg(feature = "serde")]
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(self.value.as_deref().unwrap_or(b"null")).map_err(|error| self.malformed(&error))
    }

    /// The value of the last header with this name, unless it is null.
    pub fn header(&self, name: &str) -> Option<Bytes> {
        self.headers.iter().filter(|header| header.key == name).last()?.value
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.key.as_ref().map_or(0, Bytes::len) + self.bytes().len()
    }

    fn malformed(&self, reason: &dyn std::fmt::Display) -> Error {
        Error::Decode {
            topic: self.topic.clone(),
            partition: self.partition,
            offset: self.offset,
            reason: reason.to_string(),
        }
    }
}
