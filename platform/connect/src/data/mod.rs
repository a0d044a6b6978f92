//! Records as connectors and transforms see them: one model of values, with an optional schema.
//!
//! It is Kafka Connect's model, so that JSON with a schema means the same to both. Invariant: a decimal number never
//! passes through a float.

mod change;
mod converter;
mod envelope;
mod mapping;
mod registered;
mod schema;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use kauri_schema::Budget;
pub use kauri_schema::Value;
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) use kauri_schema::decimal::{unpack as unpack_decimal, unscale};

#[cfg(feature = "elasticsearch")]
pub(crate) use self::envelope::conform;
pub use self::{
    change::{Barrier, Cause, Change, Row},
    schema::{Field, Schema, Type},
};
pub(crate) use self::{
    converter::Converter,
    envelope::{pack_decimals, schema_from_json, schema_to_json},
    mapping::from_registry,
    registered::Schemas,
    schema::PerSchema,
};

/// A record between a connector and the converters.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// Where a source's record goes. For a sink, the topic after transforms, which names a table or an index.
    pub topic: Arc<str>,
    /// [`Value::Null`] if there is none. A source's records with equal keys go to the same partition.
    pub key: Data,
    /// [`Value::Null`] is a tombstone.
    pub value: Data,
    /// Milliseconds since 1970. A sink always gets one; for a source, `None` is the time of sending.
    pub timestamp: Option<i64>,
    /// Names and values in the producer's order. A name may be repeated.
    pub headers: Vec<(String, Option<Bytes>)>,
    /// For a sink, the offset in the partition that it was read from. A source leaves it at -1.
    pub offset: i64,
    /// The partitions that a source's record goes to.
    pub placement: Placement,
}

/// Which partitions of its topic get a source's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// That of its key, or any without a key.
    #[default]
    ByKey,
    /// Partition 0 if it has no key, so that such records keep their order.
    Ordered,
    /// All of them. Each copy has their count in the header `__partitions`.
    All,
}

/// The headers by which change capture tells sinks about a record.
pub(crate) mod header {
    /// All rows of the table are gone. Its value is a number that differs for each such event.
    pub(crate) const TRUNCATE: &str = "__truncate";
    /// A value of the row is really the text of [`UNAVAILABLE`](super::UNAVAILABLE).
    pub(crate) const LITERAL: &str = "__literal";
    /// The `op` of an unwrapped change without a key, and of a truncation among unwrapped rows.
    pub(crate) const OPERATION: &str = "__op";
    /// See [`Placement::All`](super::Placement::All).
    pub(crate) const PARTITIONS: &str = "__partitions";
    /// Who has sent a change: `<group>-*`, or `<group>-<connector>` for a standalone worker.
    pub(crate) const SENDER: &str = "__sender";
    /// The row lacks values that could not be read again, because it is deleted since. That delete follows.
    pub(crate) const SUPERSEDED: &str = "__superseded";
}

/// Stands for a large value that an update did not change, and that PostgreSQL therefore did not log.
pub(crate) const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// Whether it is [`UNAVAILABLE`], as text or as bytes.
pub(crate) fn is_placeholder(value: &Value) -> bool {
    value.as_str() == Some(UNAVAILABLE) || matches!(value, Value::Bytes(bytes) if bytes == UNAVAILABLE)
}

impl Record {
    /// A record of a source.
    pub fn new(topic: impl Into<Arc<str>>, key: impl Into<Data>, value: impl Into<Data>) -> Self {
        let key = key.into();
        let value = value.into();
        Self {
            topic: topic.into(),
            key,
            value,
            timestamp: None,
            headers: Vec::new(),
            offset: -1,
            placement: Placement::ByKey,
        }
    }

    /// The value of the last header with this name. A null value is empty.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().rfind(|(found, _)| found == name).map(|(_, value)| value.as_deref().unwrap_or_default())
    }
}

/// A key or a value, with its schema if it has one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Data {
    /// It must conform to `schema`, if there is one.
    pub value: Value,
    /// Share one `Arc` among records: converters and transforms remember their work on a schema by its address.
    pub schema: Option<Arc<Schema>>,
}

impl Data {
    /// No key, or a tombstone.
    pub const NULL: Self = Self { value: Value::Null, schema: None };

    /// A value with its schema.
    pub fn new(value: Value, schema: &Arc<Schema>) -> Self {
        Self { value, schema: Some(Arc::clone(schema)) }
    }
}

impl<T: Into<Value>> From<T> for Data {
    fn from(value: T) -> Self {
        Self { value: value.into(), schema: None }
    }
}

#[cfg(test)]
mod tests;
