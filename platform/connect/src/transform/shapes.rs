//! The transforms that change the types or the nesting of values. Each changes a value and its schema alike.

use std::{collections::BTreeMap, sync::Arc};

use super::{fields, time::Conversion};
use crate::{Data, Error, Field, Result, Schema, Settings, Type, Value, data::Budget};

const CASTS: [(&str, Type); 8] = [
    ("int8", Type::Int8),
    ("int16", Type::Int16),
    ("int32", Type::Int32),
    ("int64", Type::Int64),
    ("float32", Type::Float32),
    ("float64", Type::Float64),
    ("boolean", Type::Boolean),
    ("string", Type::String),
];

#[derive(Debug)]
pub(super) enum Reshape {
    /// By the name of the field. The empty name stands for the whole value.
    Retype(BTreeMap<String, NewType>),
    Hoist(Arc<str>),
    /// With the delimiter.
    Flatten(String),
}

#[derive(Debug)]
pub(super) enum NewType {
    Cast(Type),
    Time(Conversion),
}

impl Reshape {
    pub(super) fn cast(settings: &Settings) -> Result<Self> {
        let cast = |item: &str| {
            let (field, name) = item.split_once(':').unwrap_or(("", item));
            let kind = CASTS
                .into_iter()
                .find(|(known, _)| *known == name)
                .map(|(_, kind)| (field.to_owned(), NewType::Cast(kind)));
            kind.ok_or_else(|| {
                Error::setting("spec", format!("`{name}` is none of {}", CASTS.map(|(name, _)| name).join(", ")))
            })
        };
        settings.list("spec").into_iter().map(cast).collect::<Result<_>>().map(Self::Retype)
    }

    pub(super) fn time(settings: &Settings) -> Result<Self> {
        Ok(Self::Retype(
            [(settings.optional("field").unwrap_or_default().to_owned(), NewType::Time(Conversion::new(settings)?))]
                .into(),
        ))
    }

    pub(super) fn value(&self, Data { value, schema }: &mut Data, budget: &mut Budget) -> Result<(), String> {
        match self {
            Self::Retype(all) if all.contains_key("") => all[""].apply("the value", value, schema.as_deref())?,
            Self::Retype(all) => {
                for (name, value) in fields::of(value)? {
                    let schema = schema.as_ref().and_then(|schema| schema.field(name));
                    all.get(&**name).map_or(Ok(()), |new| new.apply(name, value, schema.map(|it| &**it)))?;
                }
            }
            Self::Hoist(name) => *value = Value::Struct(vec![(Arc::clone(name), std::mem::take(value))]),
            Self::Flatten(delimiter) => {
                let mut flat = BTreeMap::new();
                fields::of(value)?;
                flatten(std::mem::take(value), schema.as_deref(), ("", delimiter), &mut flat, budget)?;
                let mut flat = Vec::from_iter(flat);
                flat.sort_by_key(|(_, (number, _))| *number);
                *value = Value::Struct(flat.into_iter().map(|(name, (_, value))| (name.into(), value)).collect());
            }
        }
        Ok(())
    }

    pub(super) fn schema(&self, schema: &Arc<Schema>) -> Option<Schema> {
        let fields = match self {
            Self::Retype(all) if all.contains_key("") => return Some(all[""].schema(schema)),
            Self::Hoist(name) => {
                return Some(Schema::required(Type::Struct(vec![Field::new(Arc::clone(name), Arc::clone(schema))])));
            }
            _ if !matches!(schema.kind, Type::Struct(_)) => return None,
            Self::Retype(all) => {
                let field = |old: &Field| {
                    all.get(&*old.name)
                        .map_or_else(|| old.clone(), |new| Field::new(Arc::clone(&old.name), new.schema(&old.schema)))
                };
                schema.fields().iter().map(field).collect()
            }
            Self::Flatten(delimiter) => flat_fields(schema, "", delimiter, false),
        };
        Some(Schema { kind: Type::Struct(fields), ..Schema::clone(schema) })
    }
}

impl NewType {
    fn schema(&self, old: &Schema) -> Schema {
        match self {
            Self::Cast(kind) => Schema { optional: old.optional, ..Schema::required(kind.clone()) },
            Self::Time(conversion) => Schema { optional: old.optional, ..conversion.schema() },
        }
    }

    fn apply(&self, name: &str, value: &mut Value, schema: Option<&Schema>) -> Result<(), String> {
        let new = match self {
            _ if value.is_null() => return Ok(()),
            Self::Cast(kind) => cast(value, kind),
            Self::Time(conversion) => conversion.value(value, schema),
        };
        *value = new.ok_or_else(|| format!("{name} cannot be converted"))?;
        Ok(())
    }
}

/// As in Java, an integer loses a fraction. Unlike there, it does not wrap around.
fn cast(value: &Value, kind: &Type) -> Option<Value> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Boolean(value) if *kind != Type::String => u8::from(*value).to_string(),
        Value::Array(_) | Value::Struct(_) => return None,
        Value::Bytes(_) if *kind != Type::String => return None,
        value => serde_json::to_string(value).ok()?.trim_matches('"').to_owned(),
    };
    let whole = || {
        text.split_once('.')
            .filter(|(_, rest)| rest.bytes().all(|it| it.is_ascii_digit()))
            .map_or(&*text, |(whole, _)| whole)
            .parse::<i64>()
            .ok()
    };
    Some(match kind {
        Type::Int8 => i64::from(i8::try_from(whole()?).ok()?).into(),
        Type::Int16 => i64::from(i16::try_from(whole()?).ok()?).into(),
        Type::Int32 => i64::from(i32::try_from(whole()?).ok()?).into(),
        Type::Int64 => whole()?.into(),
        Type::Float32 => Value::Float32(text.parse().ok()?),
        Type::Float64 => Value::Float64(text.parse().ok()?),
        Type::Boolean => text.to_ascii_lowercase().parse().ok().or_else(|| Some(whole()? != 0)).map(Value::Boolean)?,
        _ => text.into(),
    })
}

/// Adds the fields of a struct by their new names, with their order. One that is null has those of its schema.
fn flatten(
    value: Value,
    schema: Option<&Schema>,
    (prefix, delimiter): (&str, &str),
    flat: &mut BTreeMap<String, (usize, Value)>,
    budget: &mut Budget,
) -> Result<(), String> {
    let absent =
        || schema.map_or(&[][..], Schema::fields).iter().map(|field| (Arc::clone(&field.name), Value::Null)).collect();
    for (name, value) in if let Value::Struct(fields) = value { fields } else { absent() } {
        let inner = schema.and_then(|schema| schema.field(&name));
        let name = format!("{prefix}{name}");
        budget.charge_text(&name)?;
        if inner.map_or(matches!(value, Value::Struct(_)), |inner| matches!(inner.kind, Type::Struct(_))) {
            flatten(value, inner.map(|it| &**it), (&format!("{name}{delimiter}"), delimiter), flat, budget)?;
        } else if flat.insert(name.clone(), (flat.len(), value)).is_some() {
            return Err(format!("two fields would be named `{name}`"));
        }
    }
    Ok(())
}

fn flat_fields(schema: &Schema, prefix: &str, delimiter: &str, is_optional: bool) -> Vec<Field> {
    let flat = |Field { name, schema }: &Field| match (&schema.kind, is_optional || schema.optional) {
        (Type::Struct(_), optional) => flat_fields(schema, &format!("{prefix}{name}{delimiter}"), delimiter, optional),
        (_, optional) => vec![Field::new(format!("{prefix}{name}"), Schema { optional, ..Schema::clone(schema) })],
    };
    schema.fields().iter().flat_map(flat).collect()
}
