//! Reads a Protobuf record as a value.
//!
//! A well-known type that has no form in Protobuf's JSON, such as an `Any` of an unknown type, is shown by its fields.
//! Invariant: what an `Any` holds is charged before it is decoded, and counts for the depth of the record.

use std::collections::BTreeMap;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value as Proto,
    prost_types::{Any, Timestamp},
};

use super::{
    record::{TIMESTAMP, charge, check_known, has_own_form, wrapped},
    well_known::{WellKnown, holds_null, packed_type, print_duration, print_mask},
};
use crate::{Budget, Notation, Value, error::brief, schema::with_stack};

/// A double holds all integers up to this one.
const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// The bytes must have been charged.
pub(crate) fn read(
    message: &MessageDescriptor,
    bytes: &[u8],
    notation: Notation,
    budget: &mut Budget,
) -> Result<Value, String> {
    with_stack(|| {
        Reader { notation, budget }.message(&DynamicMessage::decode(message.clone(), bytes).map_err(brief)?, 0)
    })
}

struct Reader<'a> {
    notation: Notation,
    budget: &'a mut Budget,
}

impl Reader<'_> {
    fn message(&mut self, message: &DynamicMessage, depth: usize) -> Result<Value, String> {
        let descriptor = message.descriptor();
        check_known(message)?;
        if descriptor.full_name() == TIMESTAMP {
            return Ok(message.transcode_to::<Timestamp>().map_err(brief)?.to_string().into());
        } else if let Some(field) = wrapped(&descriptor) {
            return self.field(message, &field, depth);
        }
        let own_form = match WellKnown::of(&descriptor).filter(|_| self.notation != Notation::Fields) {
            None => None,
            Some(WellKnown::Any) => self.any(message, depth),
            Some(WellKnown::Duration) => print_duration(message).map(|text| self.text(&text)),
            Some(WellKnown::FieldMask) => print_mask(message).map(|text| self.text(&text)),
            Some(WellKnown::Collection) => descriptor.get_field(1).map(|field| self.field(message, &field, depth)),
            Some(WellKnown::Value) => Some(self.json_value(message, depth)),
        };
        own_form.unwrap_or_else(|| self.fields(message, depth))
    }

    fn fields(&mut self, message: &DynamicMessage, depth: usize) -> Result<Value, String> {
        let mut members = Vec::new();
        for field in message.descriptor().fields() {
            let has_default =
                field.field_descriptor_proto().default_value.is_some() && field.containing_oneof().is_none();
            let value = match self.notation {
                _ if message.has_field(&field) => self.field(message, &field, depth)?,
                Notation::Standard => {
                    // The charge bounds the time for many empty messages of a wide type.
                    self.budget.charge(1)?;
                    continue;
                }
                _ if has_default || !field.supports_presence() => self.field(message, &field, depth)?,
                // Null would set it.
                Notation::Plain if holds_null(&field.kind()) => {
                    self.budget.charge(size_of::<Value>())?;
                    continue;
                }
                Notation::Plain | Notation::Fields => Value::Null,
            };
            let name = if self.notation == Notation::Standard { field.json_name() } else { field.name() };
            self.budget.charge_text(name)?;
            self.budget.push(&mut members, (name.into(), value))?;
        }
        for (field, value) in message.extensions() {
            let value = self.value(&field.kind(), value, depth)?;
            self.budget.charge_text(field.json_name())?;
            self.budget.push(&mut members, (field.json_name().into(), value))?;
        }
        Ok(Value::Struct(members))
    }

    /// `None` if its type is unknown, or does not read its bytes: the writer may have another version of that type.
    fn any(&mut self, message: &DynamicMessage, depth: usize) -> Option<Result<Value, String>> {
        let any: Any = message.transcode_to().ok()?;
        let packed = packed_type(&message.descriptor(), &any.type_url)?;
        // Each level has a copy of all below it. An exceeded budget stays so, and fails the record.
        self.budget.charge(any.value.len()).ok()?;
        charge(&packed, &mut &any.value[..], depth + 1, self.budget).ok()?;
        let inner = DynamicMessage::decode(packed.clone(), &any.value[..]).ok()?;
        let mut members = match self.message(&inner, depth + 1).ok()? {
            Value::Struct(members) if !has_own_form(&packed) => members,
            value => vec![("value".into(), value)],
        };
        Some(self.text(&any.type_url).map(|url| {
            members.insert(0, ("@type".into(), url));
            Value::Struct(members)
        }))
    }

    fn json_value(&mut self, message: &DynamicMessage, depth: usize) -> Result<Value, String> {
        match message.fields().next() {
            None => Ok(Value::Null),
            Some((_, Proto::F64(number))) if !number.is_finite() => {
                Err(format!("a google.protobuf.Value is {number}, which is no number in JSON"))
            }
            Some((_, Proto::F64(it))) if it.fract() == 0.0 && it.abs() <= EXACT_MAX => Ok(Value::Integer(*it as i64)),
            Some((field, value)) => self.value(&field.kind(), value, depth),
        }
    }

    fn field(&mut self, message: &DynamicMessage, field: &FieldDescriptor, depth: usize) -> Result<Value, String> {
        self.value(&field.kind(), &message.get_field(field), depth)
    }

    fn value(&mut self, kind: &Kind, value: &Proto, depth: usize) -> Result<Value, String> {
        Ok(match value {
            Proto::I64(it) if self.notation == Notation::Standard => self.text(&it.to_string())?,
            Proto::U64(it) if self.notation == Notation::Standard => self.text(&it.to_string())?,
            Proto::Bool(it) => (*it).into(),
            Proto::I32(it) => i64::from(*it).into(),
            Proto::I64(it) => (*it).into(),
            Proto::U32(it) => i64::from(*it).into(),
            Proto::U64(it) => i64::try_from(*it).map_or_else(|_| Value::Decimal(it.to_string()), Value::from),
            Proto::F32(it) => Value::Float32(*it),
            Proto::F64(it) => Value::Float64(*it),
            Proto::String(it) => self.text(it)?,
            Proto::Bytes(it) => self.budget.charge(it.len()).map(|()| Value::Bytes(it.clone()))?,
            Proto::EnumNumber(0) if self.notation != Notation::Fields && holds_null(kind) => Value::Null,
            Proto::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
                Some(known) => self.text(known.name())?,
                None if self.notation == Notation::Standard => i64::from(*number).into(),
                None => self.text(&number.to_string())?,
            },
            Proto::Message(message) => self.message(message, depth + 1)?,
            Proto::List(items) => {
                Value::Array(items.iter().map(|it| self.value(kind, it, depth)).collect::<Result<_, _>>()?)
            }
            Proto::Map(entries) => {
                let kind = kind.as_message().expect("a map has entries").map_entry_value_field().kind();
                let mut all = Vec::new();
                for (key, value) in BTreeMap::from_iter(entries) {
                    let key = key.as_str().map_or_else(|| Proto::from(key.clone()).to_string(), str::to_owned);
                    self.budget.charge_text(&key)?;
                    all.push((key.into(), self.value(&kind, value, depth)?));
                }
                Value::Struct(all)
            }
        })
    }

    fn text(&mut self, text: &str) -> Result<Value, String> {
        self.budget.charge_text(text).map(|()| text.into())
    }
}
