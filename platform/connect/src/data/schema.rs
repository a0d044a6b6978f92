//! The schemas of values.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use crate::calendar::{self, TimeUnit};

/// The type of a value, and what it means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    /// The physical type. `name` may give it a logical meaning.
    pub kind: Type,
    /// Whether the value may be null.
    pub optional: bool,
    /// The name of a struct, or a logical type such as `io.debezium.time.MicroTimestamp`.
    pub name: Option<String>,
    /// Details of a logical type, such as the values that an enum allows.
    pub parameters: BTreeMap<String, String>,
}

/// Kafka Connect's types. Each names the variant of [`Value`](super::Value) that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// `Value::Boolean`.
    Boolean,
    /// `Value::Integer` in the range of `i8`.
    Int8,
    /// `Value::Integer` in the range of `i16`.
    Int16,
    /// `Value::Integer` in the range of `i32`.
    Int32,
    /// Any `Value::Integer`.
    Int64,
    /// `Value::Float32`, which a schema in JSON calls `float`.
    Float32,
    /// `Value::Float64`, which a schema in JSON calls `double`.
    Float64,
    /// `Value::Decimal` with this many digits after the point: Java's `org.apache.kafka.connect.data.Decimal`.
    Decimal {
        /// The number is its unscaled integer divided by ten to this power.
        scale: i32,
    },
    /// `Value::String`.
    String,
    /// `Value::Bytes`.
    Bytes,
    /// `Value::Array` whose items all have this schema.
    Array(Arc<Schema>),
    /// `Value::Struct` if the keys are strings, and otherwise an array of pairs.
    Map {
        /// The schema that all keys share.
        keys: Arc<Schema>,
        /// The schema that all values share.
        values: Arc<Schema>,
    },
    /// `Value::Struct` with these fields, in this order.
    Struct(Vec<Field>),
}

/// A field of a struct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The field's key in `Value::Struct`.
    pub name: Arc<str>,
    /// Its type, and whether it may be null.
    pub schema: Arc<Schema>,
}

impl Field {
    /// A field with this name and schema.
    pub fn new(name: impl Into<Arc<str>>, schema: impl Into<Arc<Schema>>) -> Self {
        Self { name: name.into(), schema: schema.into() }
    }
}

impl Schema {
    /// A schema whose values are never null.
    pub fn required(kind: Type) -> Self {
        Self { kind, optional: false, name: None, parameters: BTreeMap::new() }
    }

    /// A schema whose values may be null.
    pub fn optional(kind: Type) -> Self {
        Self { optional: true, ..Self::required(kind) }
    }

    /// Names the struct or the logical type.
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// The unit, if the schema has a logical type of Kafka Connect or Debezium that counts time.
    pub fn time_unit(&self) -> Option<TimeUnit> {
        let (meaning, nanoseconds) = calendar::unit(self.name.as_deref()?)?;
        Some(TimeUnit { meaning, nanoseconds })
    }

    /// The fields of a struct. Other types have none.
    pub fn fields(&self) -> &[Field] {
        if let Type::Struct(fields) = &self.kind { fields } else { &[] }
    }

    /// The schema of a struct's field.
    pub fn field(&self, name: &str) -> Option<&Arc<Self>> {
        self.fields().iter().find(|field| &*field.name == name).map(|field| &field.schema)
    }
}

/// Results of work on schemas, remembered by the address of each schema.
#[derive(Debug)]
pub(crate) struct PerSchema<T> {
    /// Each entry reserves its address, but does not keep the contents of its schema alive.
    results: BTreeMap<usize, (Weak<Schema>, T)>,
}

impl<T> PerSchema<T> {
    /// Bounds the search for dropped schemas.
    const ENTRIES_MAX: usize = 1024;

    pub(crate) fn new() -> Self {
        Self { results: BTreeMap::new() }
    }

    pub(crate) fn get(&mut self, schema: &Arc<Schema>, work: impl FnOnce() -> T) -> &mut T {
        if self.results.len() > Self::ENTRIES_MAX {
            self.results.clear();
        }
        let address = Arc::as_ptr(schema).addr();
        if !self.results.contains_key(&address) {
            self.results.retain(|_, (schema, _)| schema.strong_count() > 0);
        }
        &mut self.results.entry(address).or_insert_with(|| (Arc::downgrade(schema), work())).1
    }
}
