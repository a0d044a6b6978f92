//! Reads Avro's bytes and defaults as values, and resolves the writer's schema to the reader's.
//!
//! apache-avro's own resolution ignores aliases, and chooses the branch of a union by the value. Invariant: each part
//! of a value is charged to its budget.

use std::sync::Arc;

use apache_avro::{error::Details, types::Value as Datum};
use serde_json::Value as Json;

use super::{Kind, Type, Types, names::unescape};
use crate::{
    Budget, DEPTH_MAX, Value,
    decimal::unpack_within,
    error::brief,
    schema::{in_field, too_deep, with_stack},
};

const ENTRY_BYTES: usize = size_of::<(Arc<str>, Value)>();

impl Types {
    /// Reads a whole payload of `writer` as a value of this schema.
    pub(crate) fn read(&self, writer: &Self, payload: &[u8], budget: &mut Budget) -> Result<Value, String> {
        self.resolve(self.root, (writer, writer.root), writer.read_datum(payload)?, budget)
    }

    pub(super) fn read_datum(&self, mut payload: &[u8]) -> Result<Datum, String> {
        let datum = with_stack(|| self.binary.borrow_dependent().read_value(&mut payload));
        let datum = datum.map_err(|error| match error.details() {
            Details::MemoryAllocation { maximum, .. } => format!("it would allocate more than {maximum} bytes"),
            Details::DecodeRecursionLimit { .. } => too_deep(),
            _ => brief(error),
        })?;
        if !payload.is_empty() {
            return Err(format!("{} bytes are left after its end", payload.len()));
        }
        Ok(datum)
    }

    fn resolve(&self, at: usize, from: (&Self, usize), datum: Datum, budget: &mut Budget) -> Result<Value, String> {
        let (writer, own, written) = (from.0, &self.all[at], &from.0.all[from.1]);
        let is_same = std::ptr::eq(own, written);
        let is_union = matches!((&own.kind, &written.kind), (Kind::Union(_), _) | (_, Kind::Union(_)));
        if !is_same && !is_union {
            own.mismatch(written).map_or(Ok(()), Err)?;
        }
        Ok(match (&own.kind, &written.kind, datum) {
            (_, Kind::Union(branches), Datum::Union(index, datum)) => {
                let branch = &branches[index as usize];
                let at = if is_same { branch.of_type } else { at };
                let value = self.resolve(at, (writer, branch.of_type), *datum, budget)?;
                if is_same { branch.wrap(value, budget)? } else { value }
            }
            (Kind::Union(branches), _, datum) => {
                let branch = self.branch_for(branches, written).ok_or_else(|| format!("the union lacks {written}"))?;
                branch.wrap(self.resolve(branch.of_type, from, datum, budget)?, budget)?
            }
            (Kind::Array(own), Kind::Array(written), Datum::Array(items)) => {
                budget.charge_allocation(items.len() * size_of::<Value>())?;
                let items = items.into_iter().map(|item| self.resolve(*own, (writer, *written), item, budget));
                Value::Array(items.collect::<Result<_, _>>()?)
            }
            (Kind::Map(own), Kind::Map(written), Datum::Map(entries)) => {
                let (mut entries, mut values) = (Vec::from_iter(entries), Vec::new());
                entries.sort_by(|one, other| one.0.cmp(&other.0));
                for (key, datum) in entries {
                    let value = budget.charge_text(&key).and(self.resolve(*own, (writer, *written), datum, budget))?;
                    budget.push(&mut values, (key.into(), value))?;
                }
                Value::Struct(values)
            }
            (Kind::Record { fields, .. }, _, Datum::Record(data)) => {
                let mut data = Vec::from_iter(data.into_iter().map(|(_, datum)| Some(datum)));
                let mut values = Vec::with_capacity(fields.len());
                for (position, field) in fields.iter().enumerate() {
                    budget.charge(ENTRY_BYTES).and(budget.charge_text(&field.label))?;
                    let position = if is_same { Some(position) } else { written.position_for(field) };
                    let value =
                        match (position.map(|at| (written.fields()[at].of_type, data[at].take())), &field.default) {
                            (Some((from, Some(datum))), _) => {
                                self.resolve(field.of_type, (writer, from), datum, budget)
                            }
                            (Some((_, None)), _) => Err("another field has the same name as an alias".to_owned()),
                            (None, Some((default, bytes))) => budget.charge(*bytes).map(|()| default.clone()),
                            (None, None) => Err("the writer lacks it, and it has no default".to_owned()),
                        };
                    values.push((Arc::clone(&field.label), value.map_err(|why| in_field(&field.name, &why))?));
                }
                Value::Struct(values)
            }
            (.., Datum::Enum(index, symbol)) => scalar(own, written, Datum::Enum(index, unescape(symbol)), budget)?,
            (.., datum) => scalar(own, written, datum, budget)?,
        })
    }

    /// `None` if the JSON is no value of the type, or exceeds the budget.
    pub(super) fn default_of(&self, at: usize, json: &Json, depth: usize, budget: &mut Budget) -> Option<Value> {
        budget.charge(ENTRY_BYTES + json.as_str().map_or(0, str::len)).ok().filter(|()| depth < DEPTH_MAX)?;
        let own = &self.all[at];
        let mut entry = |name: &str, at, json| {
            budget.charge_text(name).ok()?;
            Some((Arc::from(name), self.default_of(at, json, depth + 1, budget)?))
        };
        let bytes = || json.as_str()?.chars().map(|it| u8::try_from(it).ok()).collect::<Option<Vec<_>>>();
        let datum = match &own.kind {
            Kind::Null => json.as_null().map(|()| Datum::Null)?,
            Kind::Boolean => Datum::Boolean(json.as_bool()?),
            Kind::Int => Datum::Int(json.as_i64()?.try_into().ok()?),
            Kind::Long => Datum::Long(json.as_i64()?),
            Kind::Float | Kind::Double => Datum::Double(json.as_f64().or_else(|| json.as_str()?.parse().ok())?),
            Kind::Bytes => Datum::Bytes(bytes()?),
            Kind::Fixed(size) => Datum::Bytes(bytes().filter(|bytes| bytes.len() == *size)?),
            Kind::String => Datum::String(json.as_str()?.to_owned()),
            Kind::Enum { symbols, .. } => Datum::String(symbols.get_key_value(json.as_str()?)?.0.clone()),
            Kind::Array(items) => {
                let items = json.as_array()?.iter().map(|item| Some(entry("", *items, item)?.1));
                return items.collect::<Option<_>>().map(Value::Array);
            }
            Kind::Map(values) => {
                let entries = json.as_object()?.iter().map(|(key, value)| entry(key, *values, value));
                return entries.collect::<Option<_>>().map(Value::Struct);
            }
            Kind::Record { fields, .. } => {
                let members = json.as_object()?;
                let entries = fields.iter().map(|field| {
                    entry(&field.label, field.of_type, members.get(&field.name).or(field.written_default.as_ref())?)
                });
                return entries.collect::<Option<_>>().map(Value::Struct);
            }
            Kind::Union(branches) => {
                let (branch, (_, value)) = branches.iter().find_map(|it| Some((it, entry("", it.of_type, json)?)))?;
                return branch.wrap(value, budget).ok();
            }
        };
        scalar(own, own, datum, budget).ok()
    }
}

pub(super) fn scalar(own: &Type, written: &Type, datum: Datum, budget: &mut Budget) -> Result<Value, String> {
    let value = match (&own.kind, datum) {
        (_, Datum::Null) => Value::Null,
        (_, Datum::Boolean(value)) => value.into(),
        (_, Datum::Int(number)) => return scalar(own, written, Datum::Long(number.into()), budget),
        (Kind::Float, Datum::Long(number)) => Value::Float32(number as f32),
        (Kind::Float, Datum::Float(number)) => Value::Float32(number),
        (Kind::Float, Datum::Double(number)) => Value::Float32(number as f32),
        (Kind::Double, Datum::Long(number)) => Value::Float64(number as f64),
        (_, Datum::Float(number)) => Value::Float64(number.into()),
        (_, Datum::Double(number)) => Value::Float64(number),
        (_, Datum::Long(number)) => number.into(),
        (Kind::Enum { symbols, default }, Datum::Enum(_, symbol)) if !symbols.contains_key(&symbol) => {
            default.clone().ok_or_else(|| format!("{own} lacks the symbol {symbol}, and has no default"))?.into()
        }
        (Kind::Bytes, Datum::String(text)) => Value::Bytes(text.into()),
        (_, Datum::String(text) | Datum::Enum(_, text)) => text.into(),
        // Only the writer's scale gives the number that was written.
        (kind, Datum::Bytes(bytes) | Datum::Fixed(_, bytes)) => match (kind, written.scale.or(own.scale)) {
            (_, Some(scale)) => Value::Decimal(unpack_within(&bytes, scale, budget)?),
            (Kind::String, None) => String::from_utf8(bytes).map_err(|_| "its bytes are not UTF-8")?.into(),
            (_, None) => Value::Bytes(bytes.into()),
        },
        _ => unreachable!("a datum has the writer's type, which matches the reader's"),
    };
    match &value {
        Value::String(text) => budget.charge_text(text)?,
        Value::Bytes(bytes) => budget.charge_allocation(bytes.len())?,
        _ => {}
    }
    Ok(value)
}
