//! Converts between [`Value`] and the types of serde.
//!
//! Invariant: a decimal keeps its digits as text, unless the type asks for a float.

use serde::{
    Deserializer, Serialize,
    de::{
        Error as _, IntoDeserializer, Visitor,
        value::{Error, MapAccessDeserializer, MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_value::Value as Serde;

use crate::{Format, Value};

pub(crate) fn to_value(item: &impl Serialize, format: Format) -> Result<Value, String> {
    convert(serde_value::to_value(item).map_err(|error| error.to_string())?, format)
}

fn convert(value: Serde, format: Format) -> Result<Value, String> {
    let entry = |(key, value)| match convert(key, format)? {
        Value::String(key) => Ok((key.into(), convert(value, format)?)),
        Value::Integer(key) if format == Format::Json => Ok((key.to_string().into(), convert(value, format)?)),
        _ => Err("the keys of a map must be strings".to_owned()),
    };
    Ok(match value {
        Serde::Unit | Serde::Option(None) => Value::Null,
        Serde::Option(Some(inner)) | Serde::Newtype(inner) => convert(*inner, format)?,
        Serde::Bool(value) => value.into(),
        Serde::F32(number) => Value::Float32(number),
        Serde::F64(number) => Value::Float64(number),
        Serde::Char(character) => character.to_string().into(),
        Serde::String(text) => text.into(),
        // As serde_json reads them.
        Serde::Bytes(bytes) if format == Format::Json => {
            Value::Array(bytes.into_iter().map(|it| i64::from(it).into()).collect())
        }
        Serde::Bytes(bytes) => Value::Bytes(bytes.into()),
        Serde::Seq(items) => Value::Array(items.into_iter().map(|it| convert(it, format)).collect::<Result<_, _>>()?),
        Serde::Map(entries) => Value::Struct(entries.into_iter().map(entry).collect::<Result<_, _>>()?),
        Serde::U64(number) if i64::try_from(number).is_err() => Value::Decimal(number.to_string()),
        integer => Value::Integer(integer.deserialize_into().expect("the remaining variants are integers")),
    })
}

#[derive(Clone, Copy)]
pub(crate) struct FromValue<'a>(pub(crate) &'a Value);

impl<'a> FromValue<'a> {
    fn entries(self) -> MapDeserializer<'a, impl Iterator<Item = (&'a str, Self)>, Error> {
        let entries = if let Value::Struct(entries) = self.0 { &entries[..] } else { &[] };
        MapDeserializer::new(entries.iter().map(|(name, value)| (&**name, Self(value))))
    }
}

impl<'a> IntoDeserializer<'a> for FromValue<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
            let Value::Decimal(text) = self.0 else { return self.deserialize_any(visitor) };
            visitor.$visit(text.parse().map_err(Error::custom)?)
        }
    )*};
}

impl<'a> Deserializer<'a> for FromValue<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Boolean(value) => visitor.visit_bool(*value),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Float32(number) => visitor.visit_f32(*number),
            Value::Float64(number) => visitor.visit_f64(*number),
            Value::Decimal(text) | Value::String(text) => visitor.visit_str(text),
            Value::Bytes(bytes) => visitor.visit_bytes(bytes),
            Value::Array(items) => SeqDeserializer::new(items.iter().map(Self)).deserialize_any(visitor),
            Value::Struct(_) => self.entries().deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        let Value::Bytes(bytes) = self.0 else { return self.deserialize_any(visitor) };
        SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
    }

    fn deserialize_tuple<V: Visitor<'a>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        let Value::Struct(fields) = self.0 else { return self.deserialize_seq(visitor) };
        SeqDeserializer::new(fields.iter().map(|(_, value)| Self(value))).deserialize_any(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'a>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::String(symbol) => visitor.visit_enum(symbol.as_str().into_deserializer()),
            Value::Struct(entries) if entries.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(self.entries()))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    numbers!(deserialize_f32 visit_f32, deserialize_f64 visit_f64, deserialize_i64 visit_i64, deserialize_u64 visit_u64);

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i128 u8 u16 u32 u128 char str string bytes byte_buf unit unit_struct map struct identifier
    }
}
