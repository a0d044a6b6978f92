//! Records as connectors and transforms see them: one model of values, with an optional schema.
//!
//! It is Kafka Connect's model, so that JSON with a schema means the same to both. Invariant: a decimal number never
//! passes through a float.

mod budget;
mod converter;
mod envelope;
mod schema;
mod value;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::{budget::Budget, converter::Converter, schema::PerSchema};
pub use self::{
    schema::{Field, Schema, Type},
    value::Value,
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
}

impl Record {
    /// A record of a source.
    pub fn new(topic: impl Into<Arc<str>>, key: impl Into<Data>, value: impl Into<Data>) -> Self {
        let (key, value) = (key.into(), value.into());
        Self { topic: topic.into(), key, value, timestamp: None, headers: Vec::new(), offset: -1 }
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
