//! Protobuf records as values.
//!
//! Fields have the names of the `.proto` file, and one that is not set is null if it can tell. A `Timestamp` is text,
//! and a wrapper is its value. Invariant: a payload is charged before it is decoded, because two bytes make a message.

use std::collections::BTreeMap;

use prost_reflect::{
    Cardinality, DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, ReflectMessage,
    Value as Proto,
    prost::{
        Message,
        encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_varint, skip_field},
    },
    prost_types::Timestamp,
};

use crate::{
    Budget, DEPTH_MAX, Value,
    error::brief,
    schema::{in_field, too_deep},
};

pub const TIMESTAMP: &str = "google.protobuf.Timestamp";
/// The first node of the map of a message's fields.
const MESSAGE_BYTES: usize = 640;

/// The only field of a wrapper such as `google.protobuf.Int32Value`.
pub fn wrapped(message: &MessageDescriptor) -> Option<FieldDescriptor> {
    let is_wrapper = message.parent_file().name() == "google/protobuf/wrappers.proto";
    message.get_field(1).filter(|field| is_wrapper && field.kind().as_message().is_none())
}

/// The message that the indexes name, and its bytes.
pub(crate) fn open<'a>(
    file: &FileDescriptor,
    payload: &'a [u8],
    budget: &mut Budget,
) -> Result<(MessageDescriptor, &'a [u8]), String> {
    let mut rest = payload;
    let mut next =
        || decode_varint(&mut rest).ok().filter(|it| it % 2 == 0).and_then(|it| usize::try_from(it / 2).ok());
    let message = next().and_then(|count| {
        let first = file.messages().nth(if count == 0 { 0 } else { next()? })?;
        (1..count).try_fold(first, |outer, _| outer.child_messages().nth(next()?))
    });
    let Some(message) = message.filter(|it| !it.is_map_entry()) else {
        // KafkaJS writes the first message without indexes. The key of a field reads as a depth of four or more.
        let fits =
            |it: &MessageDescriptor| charge(it, &mut &*payload, 0, budget).is_ok() && check_fields(it, payload).is_ok();
        let first = file.messages().next().filter(|_| !payload.is_empty()).filter(fits);
        return Ok((first.ok_or("its indexes name no message of the schema")?, payload));
    };
    charge(&message, &mut &*rest, 0, budget).map(|()| (message, rest))
}

/// Charges what decoding will allocate, up to the end of the bytes or of a group.
pub(super) fn charge(
    message: &MessageDescriptor,
    bytes: &mut &[u8],
    depth: usize,
    budget: &mut Budget,
) -> Result<(), String> {
    budget.charge(MESSAGE_BYTES)?;
    while !bytes.is_empty() {
        let (number, wire) = decode_key(bytes).map_err(brief)?;
        let kind =
            message.get_field(number).map(|it| it.kind()).or_else(|| Some(message.get_extension(number)?.kind()));
        budget.charge(2 * size_of::<Proto>())?;
        match wire {
            _ if depth >= DEPTH_MAX => return Err(too_deep()),
            WireType::EndGroup => break,
            // `Empty` has no fields, as an unknown group.
            WireType::StartGroup => {
                charge(kind.as_ref().and_then(Kind::as_message).unwrap_or(&().descriptor()), bytes, depth + 1, budget)?;
            }
            WireType::LengthDelimited => {
                let length = decode_varint(bytes).map_err(brief)?.try_into().unwrap_or(usize::MAX);
                let mut part = bytes.split_off(..length).ok_or("it ends within a field")?;
                match kind {
                    Some(Kind::Message(inner)) => charge(&inner, &mut part, depth + 1, budget)?,
                    // A reader of the value charges these.
                    Some(Kind::String | Kind::Bytes) | None => {}
                    Some(Kind::Float | Kind::Double) => budget.charge(length / 4 * size_of::<Proto>())?,
                    Some(kind) => {
                        budget.charge(length * size_of::<Proto>())?;
                        while !part.is_empty() && matches!(kind, Kind::Int32 | Kind::Uint32 | Kind::Sint32) {
                            check_width(Some(&kind), number, &mut part)?;
                        }
                    }
                }
            }
            WireType::Varint => check_width(kind.as_ref(), number, bytes)?,
            _ => skip_field(wire, number, bytes, DecodeContext::default()).map_err(brief)?,
        }
    }
    Ok(())
}

/// Takes a number, and fails if a decoder would cut it to the type of its field.
fn check_width(kind: Option<&Kind>, field: u32, bytes: &mut &[u8]) -> Result<(), String> {
    let number = decode_varint(bytes).map_err(brief)?;
    let fits = match kind {
        Some(Kind::Int32) => i32::try_from(number.cast_signed()).is_ok(),
        Some(Kind::Uint32 | Kind::Sint32) => u32::try_from(number).is_ok(),
        _ => true,
    };
    if fits { Ok(()) } else { Err(format!("field number {field} has more than the 32 bits of its type")) }
}

/// Fails if the message has a field that its schema lacks, which a reader would drop.
fn check_known(message: &DynamicMessage) -> Result<(), String> {
    let unknown = message.unknown_fields().next();
    unknown
        .map_or(Ok(()), |it| Err(format!("{} has no field number {}", message.descriptor().full_name(), it.number())))
}

pub(crate) fn read(message: &MessageDescriptor, bytes: &[u8], budget: &mut Budget) -> Result<Value, String> {
    read_message(&DynamicMessage::decode(message.clone(), bytes).map_err(brief)?, budget)
}

fn read_message(message: &DynamicMessage, budget: &mut Budget) -> Result<Value, String> {
    let (descriptor, mut fields) = (message.descriptor(), Vec::new());
    check_known(message)?;
    if descriptor.full_name() == TIMESTAMP {
        return Ok(message.transcode_to::<Timestamp>().map_err(brief)?.to_string().into());
    } else if let Some(field) = wrapped(&descriptor) {
        return read_value(&field.kind(), &message.get_field(&field), budget);
    }
    for field in descriptor.fields() {
        let has_default = field.field_descriptor_proto().default_value.is_some() && field.containing_oneof().is_none();
        let is_null = field.supports_presence() && !message.has_field(&field) && !has_default;
        let value = if is_null { Value::Null } else { read_value(&field.kind(), &message.get_field(&field), budget)? };
        budget.charge_text(field.name()).and(budget.push(&mut fields, (field.name().into(), value)))?;
    }
    for (field, value) in message.extensions() {
        let value = read_value(&field.kind(), value, budget)?;
        budget.charge_text(field.json_name()).and(budget.push(&mut fields, (field.json_name().into(), value)))?;
    }
    Ok(Value::Struct(fields))
}

fn read_value(kind: &Kind, value: &Proto, budget: &mut Budget) -> Result<Value, String> {
    let mut text = |text: &str| budget.charge_text(text).map(|()| Value::from(text));
    Ok(match value {
        Proto::Bool(it) => (*it).into(),
        Proto::I32(it) => i64::from(*it).into(),
        Proto::I64(it) => (*it).into(),
        Proto::U32(it) => i64::from(*it).into(),
        Proto::U64(it) => i64::try_from(*it).map_or_else(|_| Value::Decimal(it.to_string()), Value::from),
        Proto::F32(it) => Value::Float32(*it),
        Proto::F64(it) => Value::Float64(*it),
        Proto::String(it) => text(it)?,
        Proto::Bytes(it) => budget.charge(it.len()).map(|()| Value::Bytes(it.clone()))?,
        Proto::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
            Some(known) => text(known.name())?,
            None => text(&number.to_string())?,
        },
        Proto::Message(message) => read_message(message, budget)?,
        Proto::List(items) => {
            Value::Array(items.iter().map(|it| read_value(kind, it, budget)).collect::<Result<_, _>>()?)
        }
        Proto::Map(entries) => {
            let (kind, mut all) =
                (kind.as_message().expect("a map has entries").map_entry_value_field().kind(), Vec::new());
            for (key, value) in BTreeMap::from_iter(entries) {
                let key = key.as_str().map_or_else(|| Proto::from(key.clone()).to_string(), str::to_owned);
                budget.charge_text(&key)?;
                all.push((key.into(), read_value(&kind, value, budget)?));
            }
            Value::Struct(all)
        }
    })
}

pub(crate) fn write_indexes(message: &MessageDescriptor, out: &mut Vec<u8>) {
    // The path has the number of a descriptor's field before each index. The first message is abbreviated.
    let path = if message.path() == [4, 0] { &[] } else { message.path() };
    encode_varint(path.len() as u64, out);
    path.chunks(2).for_each(|step| encode_varint(2 * u64::from(step[1].unsigned_abs()), out));
}

pub(crate) fn write(message: &MessageDescriptor, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    write_indexes(message, out);
    to_message(message, value)?.encode(out).map_err(brief)
}

/// As [`check_known`], for all messages in the bytes.
pub(crate) fn check_fields(message: &MessageDescriptor, bytes: &[u8]) -> Result<(), String> {
    fn check(value: &Proto) -> Result<(), String> {
        match value {
            Proto::Message(message) => {
                check_known(message).and(message.fields().try_for_each(|(_, value)| check(value)))
            }
            Proto::List(items) => items.iter().try_for_each(check),
            Proto::Map(entries) => BTreeMap::from_iter(entries).into_values().try_for_each(check),
            _ => Ok(()),
        }
    }
    charge(message, &mut &*bytes, 0, &mut Budget::default())?;
    check(&Proto::Message(DynamicMessage::decode(message.clone(), bytes).map_err(brief)?))
}

/// Fails if reading and writing a message `again` has changed a value: Protobuf cuts a number to its reader's type.
/// `known` has the reader's fields.
pub(crate) fn check_kept(
    written: &MessageDescriptor,
    known: &MessageDescriptor,
    bytes: &[u8],
    again: &[u8],
) -> Result<(), String> {
    fn check(value: &Proto, again: &Proto, known: Option<&MessageDescriptor>) -> Result<(), String> {
        let changed = || "its value does not fit the reader's type".to_owned();
        let inner = |number| known?.get_field(number).map(|it| it.kind());
        match (value, again) {
            (Proto::Message(message), Proto::Message(again)) => message.fields().try_for_each(|(field, value)| {
                let Some(kind) = inner(field.number()) else { return Ok(()) };
                check(value, &again.get_field(&field), kind.as_message()).map_err(|why| in_field(field.name(), &why))
            }),
            (Proto::List(items), Proto::List(again)) if items.len() == again.len() => {
                items.iter().zip(again).try_for_each(|(item, again)| check(item, again, known))
            }
            (Proto::Map(entries), Proto::Map(again)) => {
                BTreeMap::from_iter(entries).into_iter().try_for_each(|(key, value)| {
                    check(value, again.get(key).ok_or_else(changed)?, inner(2).as_ref().and_then(Kind::as_message))
                })
            }
            _ if value == again || matches!(value, Proto::F32(_) | Proto::F64(_)) => Ok(()),
            _ => Err(changed()),
        }
    }
    let decode = |bytes| DynamicMessage::decode(written.clone(), bytes).map(Proto::Message).map_err(brief);
    if bytes == again { Ok(()) } else { check(&decode(bytes)?, &decode(again)?, Some(known)) }
}

fn to_message(descriptor: &MessageDescriptor, value: &Value) -> Result<DynamicMessage, String> {
    let mut message = DynamicMessage::new(descriptor.clone());
    match (value, wrapped(descriptor)) {
        (Value::String(time), _) if descriptor.full_name() == TIMESTAMP => {
            message.transcode_from(&time.parse::<Timestamp>().map_err(brief)?).map_err(brief)?;
        }
        (_, Some(field)) => set(&mut message, &field, value)?,
        (Value::Struct(entries), _) => {
            for (name, value) in entries {
                let field = descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name));
                let field = field.ok_or_else(|| "the schema has no such field".to_owned());
                field.and_then(|field| set(&mut message, &field, value)).map_err(|why| in_field(name, &why))?;
            }
        }
        _ => return Err(format!("it must be of the type {}", descriptor.full_name())),
    }
    let missing = descriptor.fields().find(|it| it.cardinality() == Cardinality::Required && !message.has_field(it));
    missing.map_or(Ok(message), |field| Err(in_field(field.name(), "it is required")))
}

fn set(message: &mut DynamicMessage, field: &FieldDescriptor, value: &Value) -> Result<(), String> {
    let value = match (value, field.kind()) {
        (Value::Null, _) => return Ok(()),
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
        (Value::Array(items), kind) if field.is_list() => {
            Proto::List(items.iter().map(|item| to_proto(&kind, item)).collect::<Result<_, _>>()?)
        }
        _ if field.is_list() => return Err("it must be an array".to_owned()),
        (_, kind) => to_proto(&kind, value)?,
    };
    message.try_set_field(field, value).map_err(brief)
}

fn to_proto(kind: &Kind, value: &Value) -> Result<Proto, String> {
    /// Protobuf's own JSON has large numbers and the keys of maps as strings.
    fn parsed<T: std::str::FromStr>(value: &Value) -> Option<T> {
        value.as_str().map_or_else(|| serde_json::to_string(value).ok()?.parse().ok(), |text| text.parse().ok())
    }
    let converted = match kind {
        Kind::Double => value.to_f64().map(Proto::F64),
        Kind::Float => value.to_f32().map(Proto::F32),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => parsed(value).map(Proto::I32),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => parsed(value).map(Proto::I64),
        Kind::Uint32 | Kind::Fixed32 => parsed(value).map(Proto::U32),
        Kind::Uint64 | Kind::Fixed64 => parsed(value).map(Proto::U64),
        Kind::Bool => parsed(value).map(Proto::Bool),
        Kind::String => value.as_str().map(|text| Proto::String(text.to_owned())),
        Kind::Bytes => value.to_bytes().map(|bytes| Proto::Bytes(bytes.into())),
        Kind::Enum(it) => {
            parsed(value).or_else(|| Some(it.get_value_by_name(value.as_str()?)?.number())).map(Proto::EnumNumber)
        }
        Kind::Message(it) => Some(Proto::Message(to_message(it, value)?)),
    };
    converted.ok_or_else(|| format!("it must be of the type {kind:?}"))
}
