//! Writes values in Avro.
//!
//! apache-avro writes each primitive. Its own values would write a map in a random order, and so give equal keys
//! different bytes. Invariant: nothing is dropped or rounded to make a value fit, except that a float takes the nearest
//! number. What is written is within the limits of a reader.

use std::{collections::BTreeMap, sync::Arc};

use apache_avro::{Schema, schema::NamesRef, types::Value as Datum, write_avro_datum_ref};
use num_bigint::Sign;
use serde::Serialize;

use super::{Branch, Field, Kind, Type, Types};
use crate::{
    Budget, DEPTH_MAX, Value,
    decimal::unscale,
    error::brief,
    schema::{in_field, too_deep},
};

impl Types {
    pub(crate) fn write(&self, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
        Writer { types: &self.all, names: NamesRef::new(), budget: Budget::default(), is_trying: false, out }
            .value(self.root, value, 0)
    }
}

struct Writer<'a> {
    types: &'a [Type],
    /// Empty, because primitives have no names.
    names: NamesRef<'a>,
    /// What a reader will allocate.
    budget: Budget,
    /// An outer value will be written again if this fails. Inner ones get no second try, which bounds the time.
    is_trying: bool,
    out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    fn value(&mut self, at: usize, value: &Value, depth: usize) -> Result<(), String> {
        let own = &self.types[at];
        // To a reader, the name of a type is a level of its own.
        let depth =
            depth + 1 + usize::from(matches!(own.kind, Kind::Record { .. } | Kind::Enum { .. } | Kind::Fixed(_)));
        let bytes = if let Kind::Fixed(size) = own.kind { size } else { value.as_str().map_or(0, str::len) };
        self.budget.charge(bytes.saturating_add(size_of::<Datum>()))?;
        match (&own.kind, value) {
            _ if depth > DEPTH_MAX => Err(too_deep()),
            (Kind::Array(of_type), Value::Array(items)) => {
                self.block(items, |it, item| it.value(*of_type, item, depth))
            }
            (Kind::Map(of_type), Value::Struct(entries)) => self.block(entries, |it, (key, value)| {
                it.primitive(&Schema::String, &&**key);
                it.budget.charge_text(key).and(it.value(*of_type, value, depth))
            }),
            (Kind::Record { fields, .. }, Value::Struct(entries)) => self.record(fields, entries, depth),
            (Kind::Record { fields, .. }, Value::Array(items)) if items.len() == fields.len() => {
                fields.iter().zip(items).try_for_each(|(field, item)| self.field(field, item, depth))
            }
            (Kind::Union(branches), _) => self.union(branches, value, depth),
            _ => self.scalar(own, value).ok_or_else(|| match own.scale {
                Some(scale) => {
                    format!("it must be a decimal within its precision, with {scale} digits after the point")
                }
                None if matches!(own.kind, Kind::Bytes | Kind::Fixed(_)) => {
                    format!("it must be of the type {own}, in Base64 unless the JSON is Avro's standard one")
                }
                None => format!("it must be of the type {own}"),
            }),
        }
    }

    fn block<T>(&mut self, items: &[T], write: impl Fn(&mut Self, &T) -> Result<(), String>) -> Result<(), String> {
        if !items.is_empty() {
            self.count(items.len());
        }
        items.iter().try_for_each(|item| write(self, item)).map(|()| self.count(0))
    }

    fn record(&mut self, fields: &[Field], entries: &[(Arc<str>, Value)], depth: usize) -> Result<(), String> {
        // Entries mostly come in the schema's order. The map takes the others.
        let in_order = fields.iter().zip(entries).take_while(|(field, (name, _))| field.label == *name).count();
        let mut others = BTreeMap::from_iter(entries[in_order..].iter().map(|(name, value)| (&**name, value)));
        for (at, field) in fields.iter().enumerate() {
            let given = if at < in_order { Some(&entries[at].1) } else { others.remove(&*field.label) };
            let value = given.or(field.default.as_ref().map(|(default, _)| default));
            self.field(
                field,
                value.ok_or_else(|| in_field(&field.label, "it is missing, and has no default"))?,
                depth,
            )?;
        }
        others.keys().next().map_or(Ok(()), |name| Err(in_field(name, "the schema has no such field")))
    }

    fn field(&mut self, field: &Field, value: &Value, depth: usize) -> Result<(), String> {
        self.budget.charge(size_of::<String>() + field.name.len())?;
        self.value(field.of_type, value, depth).map_err(|why| in_field(&field.label, &why))
    }

    fn union(&mut self, branches: &[Branch], value: &Value, depth: usize) -> Result<(), String> {
        for (index, branch) in branches.iter().enumerate() {
            let of_type = &self.types[branch.of_type];
            let inner = match (&branch.label, value) {
                // Avro's own JSON names the branch of a nullable field too.
                (None, Value::Struct(all))
                    if all.len() == 1 && is_named(of_type, &all[0].0) && !matches!(of_type.kind, Kind::Null) =>
                {
                    self.count(index);
                    return self.named_branch(branch.of_type, value, &all[0].1, depth);
                }
                (None, _) if value.is_null() == matches!(of_type.kind, Kind::Null) => value,
                (Some(label), Value::Struct(entries)) => match &entries[..] {
                    [(name, inner)] if name == label || is_named(of_type, name) => inner,
                    _ => continue,
                },
                (Some(_), _) if is_exact(of_type, value) => value,
                _ => continue,
            };
            self.count(index);
            return self.value(branch.of_type, inner, depth);
        }
        let labels =
            Vec::from_iter(branches.iter().map(|it| it.label.as_deref().unwrap_or(&self.types[it.of_type].name)));
        Err(brief(format!("it must be one of {}, written as {{\"type\": value}}", labels.join(", "))))
    }

    /// The name may also be the only key of a map, or a field of a record. That meaning comes first.
    fn named_branch(&mut self, at: usize, whole: &Value, inner: &Value, depth: usize) -> Result<(), String> {
        let own = &self.types[at];
        let is_ambiguous = matches!(own.kind, Kind::Map(_)) || own.fields().iter().any(|it| is_named(own, &it.label));
        if !is_ambiguous {
            return self.value(at, inner, depth);
        } else if self.is_trying {
            return self.value(at, whole, depth);
        }
        let start = self.out.len();
        self.is_trying = true;
        let tried = self.value(at, whole, depth);
        self.is_trying = false;
        tried.or_else(|_| {
            self.out.truncate(start);
            self.value(at, inner, depth)
        })
    }

    fn scalar(&mut self, own: &Type, value: &Value) -> Option<()> {
        let bytes = |size| own.scale.map_or_else(|| value.to_bytes(), |scale| decimal(own, scale, size, value));
        match (&own.kind, value) {
            (Kind::Null, Value::Null) => {}
            (Kind::Boolean, Value::Boolean(value)) => self.primitive(&Schema::Boolean, value),
            (Kind::Int, Value::Integer(number)) => self.primitive(&Schema::Int, &i32::try_from(*number).ok()?),
            (Kind::Long, Value::Integer(number)) => self.primitive(&Schema::Long, number),
            (Kind::Float, _) => self.primitive(&Schema::Float, &value.to_f32()?),
            (Kind::Double, _) => self.primitive(&Schema::Double, &value.to_f64()?),
            (Kind::String, Value::String(text)) => self.primitive(&Schema::String, text),
            (Kind::Enum { symbols, .. }, Value::String(symbol)) => self.count(*symbols.get(symbol)?),
            (Kind::Bytes, _) => self.primitive(&Schema::Bytes, &serde_value::Value::Bytes(bytes(0)?)),
            (Kind::Fixed(size), _) => self.out.extend(bytes(*size).filter(|bytes| bytes.len() == *size)?),
            _ => return None,
        }
        Some(())
    }

    /// Also an index.
    fn count(&mut self, count: usize) {
        self.primitive(&Schema::Long, &(count as i64));
    }

    fn primitive(&mut self, schema: &Schema, value: &impl Serialize) {
        write_avro_datum_ref(schema, &self.names, value, self.out).expect("the value has the type of the primitive");
    }
}

fn is_named(own: &Type, name: &str) -> bool {
    own.name == name || own.written_name == name
}

/// Whether a value without the name of a branch can only mean this type, or one that holds the same value.
fn is_exact(own: &Type, value: &Value) -> bool {
    match (&own.kind, value) {
        (Kind::Int, Value::Integer(number)) => i32::try_from(*number).is_ok(),
        (Kind::Enum { symbols, .. }, Value::String(symbol)) => symbols.contains_key(symbol),
        (Kind::Double, Value::Decimal(text)) => text.len() <= f64::DIGITS as usize,
        (Kind::Boolean, Value::Boolean(_))
        | (Kind::Long, Value::Integer(_))
        | (Kind::Float, Value::Float32(_))
        | (Kind::Double, Value::Float64(_))
        | (Kind::String, Value::String(_)) => true,
        _ => false,
    }
}

/// The unscaled number in at least `size` bytes.
fn decimal(own: &Type, scale: i32, size: usize, value: &Value) -> Option<Vec<u8>> {
    let unscaled = match value {
        Value::Decimal(text) | Value::String(text) => unscale(text, scale)?,
        _ => unscale(&serde_json::to_string(value).ok()?, scale)?,
    };
    let precision = own.attributes.get("precision").and_then(serde_json::Value::as_u64).unwrap_or(u64::MAX);
    // A digit has more than three bits.
    let fits = unscaled.bits() / 3 < precision || unscaled.magnitude().to_string().len() as u64 <= precision;
    let (mut bytes, sign) = (unscaled.to_signed_bytes_le(), if unscaled.sign() == Sign::Minus { 0xff } else { 0 });
    bytes.resize(bytes.len().max(size), sign);
    bytes.reverse();
    fits.then_some(bytes)
}
