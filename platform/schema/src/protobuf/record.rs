//! The bytes of a Protobuf record: the indexes of its message, its cost, and what a decoder would drop or cut.
//!
//! Invariant: a payload is charged before it is decoded, because two bytes make a message.

use std::collections::BTreeMap;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, ReflectMessage, Value as Proto,
    prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_varint, skip_field},
};

use super::well_known::WellKnown;
use crate::{
    Budget, DEPTH_MAX,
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

/// Whether its JSON is something else than an object with its fields.
pub(super) fn has_own_form(message: &MessageDescriptor) -> bool {
    message.full_name() == TIMESTAMP || wrapped(message).is_some() || WellKnown::of(message).is_some()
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
pub(super) fn check_known(message: &DynamicMessage) -> Result<(), String> {
    let unknown = message.unknown_fields().next();
    unknown
        .map_or(Ok(()), |it| Err(format!("{} has no field number {}", message.descriptor().full_name(), it.number())))
}

pub(crate) fn write_indexes(message: &MessageDescriptor, out: &mut Vec<u8>) {
    // The path has the number of a descriptor's field before each index. The first message is abbreviated.
    let path = if message.path() == [4, 0] { &[] } else { message.path() };
    encode_varint(path.len() as u64, out);
    path.chunks(2).for_each(|step| encode_varint(2 * u64::from(step[1].unsigned_abs()), out));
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
