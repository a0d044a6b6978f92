//! Writes a value as a Protobuf record. It takes Protobuf's JSON, which includes our plain notation.
//!
//! Invariant: nothing is dropped or rounded to make a value fit, except that a float takes the nearest number. What is
//! written is within the limits of a reader.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use num_bigint::BigInt;
use prost_reflect::{
    Cardinality, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value as Proto,
    prost::Message,
    prost_types::{Any, Timestamp},
};

use super::{
    record::{TIMESTAMP, charge, has_own_form, wrapped, write_indexes},
    well_known::{WellKnown, holds_null, packed_type, parse_duration, parse_mask},
};
use crate::{Budget, Value, decimal::unscale, error::brief, schema::in_field};

/// The time to parse a number grows faster than its length.
const INTEGER_BYTES_MAX: usize = 100;

pub(crate) fn write(message: &MessageDescriptor, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    write_indexes(message, out);
    let start = out.len();
    to_message(message, value)?.encode(out).map_err(brief)?;
    // One level of JSON in a `Struct` is three levels of messages.
    charge(message, &mut &out[start..], 0, &mut Budget::default())
}

fn to_message(descriptor: &MessageDescriptor, value: &Value) -> Result<DynamicMessage, String> {
    let mut message = DynamicMessage::new(descriptor.clone());
    let field = |number| descriptor.get_field(number).expect("a well-known type has its fields");
    match (WellKnown::of(descriptor), value) {
        (None, Value::String(time)) if descriptor.full_name() == TIMESTAMP => {
            message.transcode_from(&time.parse::<Timestamp>().map_err(brief)?).map_err(brief)?;
        }
        (None, _) if wrapped(descriptor).is_some() => set(&mut message, &field(1), value)?,
        (Some(WellKnown::Duration), Value::String(text)) => {
            let duration = parse_duration(text).ok_or("it must be a duration such as \"1.5s\"")?;
            message.transcode_from(&duration).map_err(brief)?;
        }
        (Some(WellKnown::FieldMask), Value::String(text)) => {
            message.transcode_from(&parse_mask(text)).map_err(brief)?;
        }
        (Some(WellKnown::Collection), Value::Struct(_) | Value::Array(_)) => set(&mut message, &field(1), value)?,
        (Some(WellKnown::Value), _) => {
            let number = match value {
                Value::Null => 1,
                Value::Integer(_) | Value::Float32(_) | Value::Float64(_) | Value::Decimal(_) => 2,
                Value::String(_) | Value::Bytes(_) => 3,
                Value::Boolean(_) => 4,
                Value::Struct(_) => 5,
                Value::Array(_) => 6,
            };
            set(&mut message, &field(number), value)?;
        }
        (Some(WellKnown::Any), Value::Struct(members)) if value.field("@type").is_some() => {
            let url = value.field("@type").and_then(Value::as_str).ok_or("its @type must be a string")?;
            message.transcode_from(&to_any(descriptor, url, members)?).map_err(brief)?;
        }
        (_, Value::Struct(members)) => set_all(&mut message, members)?,
        _ => return Err(format!("it must be of the type {}", descriptor.full_name())),
    }
    Ok(message)
}

fn to_any(any: &MessageDescriptor, url: &str, members: &[(Arc<str>, Value)]) -> Result<Any, String> {
    let packed = packed_type(any, url).ok_or_else(|| {
        format!("the schema and its imports lack the type {url:.200}; give `type_url`, and `value` in Base64")
    })?;
    let members = Vec::from_iter(members.iter().filter(|(name, _)| &**name != "@type"));
    let mut message = DynamicMessage::new(packed.clone());
    match members[..] {
        _ if !has_own_form(&packed) => set_all(&mut message, members)?,
        [(name, value)] if &**name == "value" => message = to_message(&packed, value)?,
        _ => return Err(format!("with the type {} it must have only `value`", packed.full_name())),
    }
    Ok(Any { type_url: url.to_owned(), value: message.encode_to_vec() })
}

fn set_all<'a>(
    message: &mut DynamicMessage,
    members: impl IntoIterator<Item = &'a (Arc<str>, Value)>,
) -> Result<(), String> {
    let descriptor = message.descriptor();
    let mut given = BTreeSet::new();
    for (name, value) in members {
        let result = match descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name)) {
            Some(field) if given.insert(field.number()) => set(message, &field, value),
            Some(_) => Err("it is given twice".to_owned()),
            None => set_extension(message, name, value),
        };
        result.map_err(|why| in_field(name, &why))?;
    }
    let missing = descriptor.fields().find(|it| it.cardinality() == Cardinality::Required && !message.has_field(it));
    missing.map_or(Ok(()), |field| Err(in_field(field.name(), "it is required")))
}

fn set(message: &mut DynamicMessage, field: &FieldDescriptor, value: &Value) -> Result<(), String> {
    let value = match (value, field.kind()) {
        (Value::Null, kind) if field.is_list() || !holds_null(&kind) => return Ok(()),
        _ if field.containing_oneof().is_some_and(|oneof| oneof.fields().any(|it| message.has_field(&it))) => {
            return Err("another field of its oneof is set".to_owned());
        }
        (Value::Struct(entries), Kind::Message(entry)) if field.is_map() => {
            let entries = entries.iter().map(|(key, value)| {
                let key = to_proto(&entry.map_entry_key_field().kind(), &Value::from(&**key))?.into_map_key();
                Ok((key.ok_or("its keys have no valid type")?, to_proto(&entry.map_entry_value_field().kind(), value)?))
            });
            Proto::Map(entries.collect::<Result<_, String>>()?)
        }
        _ if field.is_map() => return Err("it must be an object".to_owned()),
        (_, kind) if field.is_list() => to_list(&kind, value)?,
        (_, kind) => to_proto(&kind, value)?,
    };
    message.try_set_field(field, value).map_err(brief)
}

fn set_extension(message: &mut DynamicMessage, name: &str, value: &Value) -> Result<(), String> {
    let field = message.descriptor().get_extension_by_json_name(name).filter(|field| !field.is_map());
    let field = field.ok_or("the schema has no such field")?;
    let value = match value {
        Value::Null if field.is_list() || !holds_null(&field.kind()) => return Ok(()),
        _ if field.is_list() => to_list(&field.kind(), value)?,
        _ => to_proto(&field.kind(), value)?,
    };
    message.set_extension(&field, value);
    Ok(())
}

fn to_list(kind: &Kind, value: &Value) -> Result<Proto, String> {
    let Value::Array(items) = value else { return Err("it must be an array".to_owned()) };
    items.iter().map(|item| to_proto(kind, item)).collect::<Result<_, _>>().map(Proto::List)
}

/// Accepts numbers in strings: Protobuf's JSON allows that for any number, and requires it for map keys.
fn to_proto(kind: &Kind, value: &Value) -> Result<Proto, String> {
    let unquoted = || value.as_str().map(|text| Value::Decimal(text.to_owned()));
    let converted = match (kind, value) {
        (Kind::Double, _) => value.to_f64().or_else(|| unquoted()?.to_f64()).map(Proto::F64),
        (Kind::Float, _) => value.to_f32().or_else(|| unquoted()?.to_f32()).map(Proto::F32),
        (Kind::Int32 | Kind::Sint32 | Kind::Sfixed32, _) => integer(value).map(Proto::I32),
        (Kind::Int64 | Kind::Sint64 | Kind::Sfixed64, _) => integer(value).map(Proto::I64),
        (Kind::Uint32 | Kind::Fixed32, _) => integer(value).map(Proto::U32),
        (Kind::Uint64 | Kind::Fixed64, _) => integer(value).map(Proto::U64),
        (Kind::Bool, Value::Boolean(it)) => Some(Proto::Bool(*it)),
        (Kind::Bool, _) => value.as_str().and_then(|text| text.parse().ok()).map(Proto::Bool),
        (Kind::String, _) => value.as_str().map(|text| Proto::String(text.to_owned())),
        (Kind::Bytes, _) => value.to_bytes().or_else(|| any_base64(value.as_str()?)).map(|it| Proto::Bytes(it.into())),
        (Kind::Enum(_), Value::Null) if holds_null(kind) => Some(Proto::EnumNumber(0)),
        (Kind::Enum(it), _) => {
            let named = value.as_str().and_then(|name| it.get_value_by_name(name));
            named.map(|it| it.number()).or_else(|| integer(value)).map(Proto::EnumNumber)
        }
        (Kind::Message(it), _) => Some(Proto::Message(to_message(it, value)?)),
    };
    converted.ok_or_else(|| format!("it must be of the type {kind:?}"))
}

/// Also from `1e3` and `"1.0"`.
fn integer<T: TryFrom<i64> + TryFrom<BigInt>>(value: &Value) -> Option<T> {
    match value {
        Value::Integer(number) => T::try_from(*number).ok(),
        Value::Decimal(text) | Value::String(text) if text.len() <= INTEGER_BYTES_MAX => {
            T::try_from(unscale(text, 0)?).ok()
        }
        _ => None,
    }
}

/// In either alphabet, with or without padding.
fn any_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}
