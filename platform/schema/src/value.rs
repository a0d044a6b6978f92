//! Values, and their plain JSON form.

use std::{fmt, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Deserializer, Serialize, Serializer, de, ser};
use serde_json::value::RawValue;

use crate::{Budget, DEPTH_MAX};

/// A key, a value, or a part of one. It serializes as plain JSON, with bytes in Base64.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    /// SQL's and JSON's null. As a record's whole value it is a tombstone.
    #[default]
    Null,
    /// JSON's `true` or `false`.
    Boolean(bool),
    /// An integer of any width.
    Integer(i64),
    /// JSON has no NaN and no infinities; they are written as the strings that Java writes.
    Float32(f32),
    /// NaN and infinities are written as for `Float32`.
    Float64(f64),
    /// An exact number, as the text of a JSON number. Without a schema, every number that is no `i64` is read as this.
    Decimal(String),
    /// Text, or a logical type that is written as text, such as an enum.
    String(String),
    /// Binary data. After a round trip through JSON without a schema, it is a `String` in Base64.
    Bytes(Bytes),
    /// Without a schema, the items may differ in type.
    Array(Vec<Self>),
    /// Fields in their order.
    Struct(Vec<(Arc<str>, Self)>),
}

impl Value {
    /// Parses JSON that has no schema.
    ///
    /// # Errors
    /// Fails if the JSON is malformed, is nested too deeply, or would take more than 32 MiB.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        Self::parse(json, &mut Budget::default())
    }

    /// As [`Value::from_json`], with another limit.
    pub fn parse(json: &[u8], budget: &mut Budget) -> serde_json::Result<Self> {
        Self::from_raw(serde_json::from_slice(json)?, 0, budget)
    }

    /// Appends the value as JSON on one line.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, self).expect("a decimal is the text of a JSON number");
    }

    /// Whether this is [`Value::Null`].
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// A field of a struct.
    pub fn field(&self, name: &str) -> Option<&Self> {
        let Self::Struct(fields) = self else { return None };
        fields.iter().find(|(found, _)| &**found == name).map(|(_, value)| value)
    }

    /// The text of a string.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Any number as a float, and the names that JSON has for those that are not finite.
    #[cfg(any(feature = "avro", feature = "protobuf"))]
    pub(crate) fn to_f64(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float32(number) => Some((*number).into()),
            Self::Float64(number) => Some(*number),
            Self::Decimal(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
            Self::String(text) if ["NaN", "Infinity", "-Infinity"].contains(&&**text) => text.parse().ok(),
            _ => None,
        }
    }

    /// As [`Value::to_f64`], unless it is too large.
    #[cfg(any(feature = "avro", feature = "protobuf"))]
    pub(crate) fn to_f32(&self) -> Option<f32> {
        self.to_f64().filter(|number| number.is_finite() == (*number as f32).is_finite()).map(|number| number as f32)
    }

    /// Bytes, also from Base64, and from the array that serde makes of a `Vec<u8>`.
    #[cfg(any(feature = "avro", feature = "protobuf"))]
    pub(crate) fn to_bytes(&self) -> Option<Vec<u8>> {
        let byte = |item: &Self| if let Self::Integer(number) = item { u8::try_from(*number).ok() } else { None };
        match self {
            Self::Bytes(bytes) => Some(bytes.to_vec()),
            Self::String(text) => BASE64_STANDARD.decode(text).ok(),
            Self::Array(items) => items.iter().map(byte).collect(),
            _ => None,
        }
    }

    /// serde_json hands a number to a visitor as a float, so each value is taken as raw text first.
    #[doc(hidden)]
    pub fn from_raw(raw: &RawValue, depth: usize, budget: &mut Budget) -> serde_json::Result<Self> {
        if depth > DEPTH_MAX {
            return Err(de::Error::custom(format!("it is nested more than {DEPTH_MAX} levels deep")));
        }
        let text = raw.get();
        let mut charge = || budget.charge_allocation(text.len()).map_err(<serde_json::Error as de::Error>::custom);
        Ok(match text.as_bytes()[0] {
            b'n' => Self::Null,
            b't' => Self::Boolean(true),
            b'f' => Self::Boolean(false),
            b'[' | b'{' => {
                serde_json::Deserializer::from_str(text).deserialize_any(Children { depth: depth + 1, budget })?
            }
            b'"' => {
                charge()?;
                Self::String(serde_json::from_str(text)?)
            }
            _ => match text.parse() {
                Ok(number) => Self::Integer(number),
                Err(_) => charge().map(|()| Self::Decimal(text.to_owned()))?,
            },
        })
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let not_finite = |number: f64| match number {
            f64::INFINITY => "Infinity",
            f64::NEG_INFINITY => "-Infinity",
            _ => "NaN",
        };
        match self {
            Self::Null => out.serialize_unit(),
            Self::Boolean(value) => out.serialize_bool(*value),
            Self::Integer(number) => out.serialize_i64(*number),
            Self::Float32(number) if number.is_finite() => out.serialize_f32(*number),
            Self::Float64(number) if number.is_finite() => out.serialize_f64(*number),
            Self::Float32(number) => out.serialize_str(not_finite((*number).into())),
            Self::Float64(number) => out.serialize_str(not_finite(*number)),
            Self::Decimal(text) => serde_json::from_str::<&RawValue>(text).map_err(ser::Error::custom)?.serialize(out),
            Self::String(text) => out.serialize_str(text),
            Self::Bytes(bytes) => out.serialize_str(&BASE64_STANDARD.encode(bytes)),
            Self::Array(items) => out.collect_seq(items),
            Self::Struct(fields) => out.collect_map(fields.iter().map(|(name, value)| (&**name, value))),
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(text)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Integer(number)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl<T: Into<Self>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

/// Parses the items of an array, or the fields of an object in their order.
struct Children<'b> {
    depth: usize,
    budget: &'b mut Budget,
}

impl<'a> de::Visitor<'a> for Children<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array or an object")
    }

    fn visit_seq<A: de::SeqAccess<'a>>(self, mut array: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(raw) = array.next_element()? {
            let item = Value::from_raw(raw, self.depth, self.budget).map_err(de::Error::custom)?;
            self.budget.push(&mut items, item).map_err(de::Error::custom)?;
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: de::MapAccess<'a>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, raw)) = object.next_entry::<String, _>()? {
            self.budget.charge_text(&name).map_err(de::Error::custom)?;
            let value = Value::from_raw(raw, self.depth, self.budget).map_err(de::Error::custom)?;
            self.budget.push(&mut fields, (name.into(), value)).map_err(de::Error::custom)?;
        }
        Ok(Value::Struct(fields))
    }
}
