//! JSON with a schema, as Java's `JsonConverter` writes it: `{"schema": .., "payload": ..}`.
//!
//! Invariant: a value that was read has the shape of its schema, so sinks can rely on that.

use std::{collections::BTreeMap, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::decimal::{SCALE_MAX, unpack_within, unscale};
use serde::Deserialize;
use serde_json::{json, value::RawValue};

use super::{Budget, Data, Field, PerSchema, Schema, Type, Value};

pub(super) const DECIMAL: &str = "org.apache.kafka.connect.data.Decimal";
/// The bytes of schemas that are remembered as read.
const KNOWN_BYTES_MAX: usize = 4 << 20;
const PRIMITIVES: [(&str, Type); 9] = [
    ("boolean", Type::Boolean),
    ("int8", Type::Int8),
    ("int16", Type::Int16),
    ("int32", Type::Int32),
    ("int64", Type::Int64),
    ("float", Type::Float32),
    ("double", Type::Float64),
    ("string", Type::String),
    ("bytes", Type::Bytes),
];

/// Reads and writes envelopes, and converts each schema only once.
#[derive(Debug)]
pub(crate) struct Envelopes {
    written: PerSchema<String>,
    known: BTreeMap<String, Arc<Schema>>,
    known_bytes: usize,
}

impl Envelopes {
    pub(super) fn new() -> Self {
        Self { written: PerSchema::new(), known: BTreeMap::new(), known_bytes: 0 }
    }

    /// The decimals of `data` are packed.
    pub(super) fn write(&mut self, data: &Data, out: &mut Vec<u8>) {
        let text = data.schema.as_ref().map_or("null", |it| self.written.get(it, || schema_to_json(it).to_string()));
        out.reserve(text.len() + 512);
        for part in ["{\"schema\":", text, ",\"payload\":"] {
            out.extend_from_slice(part.as_bytes());
        }
        data.value.write_json(out);
        out.push(b'}');
    }

    pub(super) fn read(&mut self, bytes: &[u8], budget: &mut Budget) -> Result<Data, String> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Envelope<'a> {
            #[serde(borrow)]
            schema: &'a RawValue,
            payload: &'a RawValue,
        }
        let Envelope { schema, payload } = serde_json::from_slice(bytes).map_err(|error| {
            format!("it is not JSON with `schema` and `payload` ({error}); for plain JSON set schemas.enable=false")
        })?;
        let value =
            Value::from_raw(payload, 0, budget).map_err(|error| format!("its payload is malformed: {error}"))?;
        if schema.get() == "null" {
            return Ok(value.into());
        }
        let schema =
            self.schema(schema.get(), budget).map_err(|reason| format!("its schema is malformed: {reason}"))?;
        Ok(Data { value: conform(value, &schema, budget)?, schema: Some(schema) })
    }

    fn schema(&mut self, text: &str, budget: &mut Budget) -> Result<Arc<Schema>, String> {
        if let Some(schema) = self.known.get(text) {
            return Ok(Arc::clone(schema));
        }
        let schema = schema_from_json(&Value::parse(text.as_bytes(), budget).map_err(|error| error.to_string())?)?;
        self.known_bytes += text.len();
        if self.known_bytes > KNOWN_BYTES_MAX {
            self.known = BTreeMap::new();
            self.known_bytes = text.len();
        }
        self.known.insert(text.to_owned(), Arc::clone(&schema));
        Ok(schema)
    }
}

fn type_name(kind: &Type) -> &'static str {
    match kind {
        Type::Decimal { .. } => "bytes",
        Type::Array(_) => "array",
        Type::Map { .. } => "map",
        Type::Struct(_) => "struct",
        primitive => PRIMITIVES.iter().find(|(_, kind)| kind == primitive).expect("PRIMITIVES is complete").0,
    }
}

pub(crate) fn schema_to_json(schema: &Schema) -> serde_json::Value {
    let field = |field: &Field| {
        let mut json = schema_to_json(&field.schema);
        json["field"] = json!(*field.name);
        json
    };
    let mut json = match &schema.kind {
        Type::Decimal { scale } => {
            json!({"name": DECIMAL, "version": 1, "parameters": {"scale": scale.to_string()}})
        }
        Type::Array(items) => json!({"items": schema_to_json(items)}),
        Type::Map { keys, values } => {
            json!({"keys": schema_to_json(keys), "values": schema_to_json(values)})
        }
        Type::Struct(fields) => json!({"fields": fields.iter().map(field).collect::<Vec<_>>()}),
        _ => json!({}),
    };
    json["type"] = json!(type_name(&schema.kind));
    json["optional"] = json!(schema.optional);
    if let (Some(name), None) = (&schema.name, json.get("name")) {
        json["name"] = json!(name);
    }
    for (name, value) in &schema.parameters {
        json["parameters"][name] = json!(value);
    }
    json
}

pub(crate) fn schema_from_json(json: &Value) -> Result<Arc<Schema>, String> {
    let part = |name| json.field(name).unwrap_or(&Value::Null);
    let parameters = if let Value::Struct(all) = part("parameters") { &all[..] } else { &[] };
    let mut parameters: BTreeMap<_, _> =
        parameters.iter().filter_map(|(name, value)| Some((name.to_string(), value.as_str()?.to_owned()))).collect();
    let mut name = part("name").as_str().map(str::to_owned);
    let field = |json: &Value| {
        Ok(Field::new(
            json.field("field").and_then(Value::as_str).ok_or("a field has no name")?,
            schema_from_json(json)?,
        ))
    };
    let kind = match part("type").as_str().ok_or("a type is missing")? {
        "bytes" if name.take_if(|name| name == DECIMAL).is_some() => {
            let scale = parameters.remove("scale").and_then(|scale| scale.parse::<i32>().ok());
            Type::Decimal { scale: scale.filter(|it| it.unsigned_abs() <= SCALE_MAX).ok_or("a decimal needs a scale")? }
        }
        "array" => Type::Array(schema_from_json(part("items"))?),
        "map" => Type::Map { keys: schema_from_json(part("keys"))?, values: schema_from_json(part("values"))? },
        "struct" => {
            let Value::Array(fields) = part("fields") else { return Err("a struct has no fields".to_owned()) };
            Type::Struct(fields.iter().map(field).collect::<Result<_, String>>()?)
        }
        other => PRIMITIVES.into_iter().find(|(name, _)| *name == other).ok_or(format!("`{other}` is no type"))?.1,
    };
    Ok(Arc::new(Schema { kind, optional: *part("optional") == Value::Boolean(true), name, parameters }))
}

/// Turns a value that was parsed as plain JSON, or read from a registry, into one of this schema, and charges what that adds.
pub(crate) fn conform(value: Value, schema: &Schema, budget: &mut Budget) -> Result<Value, String> {
    let base64 = |text: String| BASE64_STANDARD.decode(text).map_err(|_| "bytes must be in Base64".to_owned());
    let no_number = |_| "it is no number".to_owned();
    Ok(match (&schema.kind, value) {
        (_, Value::Null) if schema.optional => Value::Null,
        (_, Value::Null) => return Err("it is null or missing, and not optional".to_owned()),
        (Type::Boolean, value @ Value::Boolean(_))
        | (Type::Int64, value @ Value::Integer(_))
        | (Type::Float32, value @ Value::Float32(_))
        | (Type::Float64, value @ Value::Float64(_))
        | (Type::Bytes, value @ Value::Bytes(_))
        | (Type::Decimal { .. }, value @ Value::Decimal(_))
        | (Type::String, value @ Value::String(_)) => value,
        (Type::Int8, Value::Integer(number)) if i8::try_from(number).is_ok() => number.into(),
        (Type::Int16, Value::Integer(number)) if i16::try_from(number).is_ok() => number.into(),
        (Type::Int32, Value::Integer(number)) if i32::try_from(number).is_ok() => number.into(),
        (Type::Float32, Value::Integer(number)) => Value::Float32(number as f32),
        (Type::Float64, Value::Integer(number)) => Value::Float64(number as f64),
        (Type::Float32, Value::Decimal(text) | Value::String(text)) => Value::Float32(text.parse().map_err(no_number)?),
        (Type::Float64, Value::Decimal(text) | Value::String(text)) => Value::Float64(text.parse().map_err(no_number)?),
        (Type::Decimal { .. }, Value::Integer(number)) => Value::Decimal(number.to_string()),
        (Type::Decimal { scale }, Value::String(text)) => {
            Value::Decimal(unpack_within(&base64(text)?, *scale, budget)?)
        }
        (Type::Decimal { scale }, Value::Bytes(bytes)) => Value::Decimal(unpack_within(&bytes, *scale, budget)?),
        (Type::Bytes, Value::String(text)) => Value::Bytes(base64(text)?.into()),
        (Type::Array(items), Value::Array(values)) => {
            Value::Array(values.into_iter().map(|value| conform(value, items, budget)).collect::<Result<_, _>>()?)
        }
        (Type::Map { keys, values }, Value::Struct(entries)) if keys.kind == Type::String => {
            let entries = entries.into_iter().map(|(key, value)| Ok((key, conform(value, values, budget)?)));
            Value::Struct(entries.collect::<Result<_, String>>()?)
        }
        (Type::Map { keys, values }, Value::Array(pairs)) if keys.kind != Type::String => {
            let pair = |pair| {
                let parts = if let Value::Array(parts) = pair { parts } else { Vec::new() };
                let [key, value] = parts.try_into().map_err(|_| "an entry of a map is no pair")?;
                Ok(Value::Array(vec![conform(key, keys, budget)?, conform(value, values, budget)?]))
            };
            Value::Array(pairs.into_iter().map(pair).collect::<Result<_, String>>()?)
        }
        (Type::Struct(fields), Value::Struct(found)) => {
            budget.charge(fields.len().saturating_sub(found.len()) * size_of::<(Arc<str>, Value)>())?;
            // Fields mostly come in the schema's order. The map takes the others.
            let mut in_order = found.into_iter().peekable();
            let mut others = BTreeMap::new();
            let mut conformed = Vec::with_capacity(fields.len());
            for Field { name, schema } in fields {
                let value = in_order.next_if(|(it, _)| it == name).map(|(_, value)| value).or_else(|| {
                    others.extend(in_order.by_ref().rev());
                    others.remove(name)
                });
                if value.is_none() {
                    budget.charge_text(name)?;
                }
                let value = conform(value.unwrap_or_default(), schema, budget);
                conformed.push((Arc::clone(name), value.map_err(|why| format!("field `{name}`: {why}"))?));
            }
            Value::Struct(conformed)
        }
        (kind, _) => return Err(format!("it does not fit its type \"{}\"", type_name(kind))),
    })
}

/// Replaces each decimal by Java's form: the bytes of its unscaled value.
pub(crate) fn pack_decimals(value: &mut Value, schema: &Schema) -> Result<(), String> {
    match (&schema.kind, &mut *value) {
        (Type::Decimal { scale }, Value::Decimal(text)) => {
            let unscaled = unscale(text, *scale).ok_or_else(|| format!("{text} does not have the scale {scale}"))?;
            *value = Value::Bytes(unscaled.to_signed_bytes_be().into());
        }
        (Type::Array(items), Value::Array(all)) => all.iter_mut().try_for_each(|item| pack_decimals(item, items))?,
        (Type::Map { values, .. }, Value::Struct(entries)) => {
            entries.iter_mut().try_for_each(|(_, value)| pack_decimals(value, values))?;
        }
        (Type::Map { keys, values }, Value::Array(pairs)) => {
            for pair in pairs {
                let Value::Array(pair) = pair else { continue };
                pair.iter_mut().zip([keys, values]).try_for_each(|(part, schema)| pack_decimals(part, schema))?;
            }
        }
        (Type::Struct(fields), Value::Struct(values)) => {
            values.iter_mut().zip(fields).try_for_each(|((_, value), field)| pack_decimals(value, &field.schema))?;
        }
        _ => {}
    }
    Ok(())
}
