//! Maps Connect's schemas to Avro, and those of a registry to Connect's, with the attributes of Confluent's converters.
//!
//! Invariant: a schema keeps its types and names on its way through Avro. One that is recursive, or expands beyond
//! [`BYTES_MAX`], has no counterpart, and its records have no schema.

use std::{collections::BTreeMap, sync::Arc};

use kauri_schema::{
    DEPTH_MAX, Parsed, Registered,
    avro::{Kind, ORIGINAL_NAME, Types},
    decimal::SCALE_MAX,
    json::Document,
    protobuf::{self, reflect},
};
use serde_json::{Map, Value as Json, json};

use super::{Budget, Field, Schema, Type, Value, envelope::DECIMAL};
use crate::calendar;

const BYTES_MAX: usize = 2 << 20;
const PRECISION: &str = "connect.decimal.precision";
/// The struct with an optional field for each branch.
const UNION: &str = "io.confluent.connect.avro.Union";
/// Avro's logical types. Only the first three are written, as by Confluent's converter.
const LOGICAL: [(&str, &str); 10] = [
    ("date", calendar::DATE),
    ("time-millis", calendar::TIME),
    ("timestamp-millis", calendar::TIMESTAMP),
    ("time-micros", "io.debezium.time.MicroTime"),
    ("timestamp-micros", "io.debezium.time.MicroTimestamp"),
    ("timestamp-nanos", "io.debezium.time.NanoTimestamp"),
    ("local-timestamp-millis", "io.debezium.time.Timestamp"),
    ("local-timestamp-micros", "io.debezium.time.MicroTimestamp"),
    ("local-timestamp-nanos", "io.debezium.time.NanoTimestamp"),
    ("uuid", "io.debezium.data.Uuid"),
];

/// A whole key or value is never null in Avro: that is a tombstone.
pub(super) fn to_avro(schema: &Schema) -> Json {
    avro_of(&Schema { optional: false, ..schema.clone() }, &mut BTreeMap::new())
}

pub(super) fn record_name(schema: &Schema) -> String {
    Vec::from_iter(
        schema
            .name
            .as_deref()
            .unwrap_or("io.confluent.connect.avro.ConnectDefault")
            .split('.')
            .map(|part| identifier(part, |_| "_".to_owned())),
    )
    .join(".")
}

/// A field needs an `escape` that keeps names apart, or a reader could take one column for another.
fn identifier(name: &str, escape: fn(char) -> String) -> String {
    let first = (name.is_empty() || name.starts_with(|it: char| it.is_ascii_digit())).then_some('_');
    first
        .into_iter()
        .chain(name.chars())
        .map(|it| if it.is_ascii_alphanumeric() || it == '_' { it.into() } else { escape(it) })
        .collect()
}

/// `defined` has the records so far, each of which is written once.
fn avro_of(schema: &Schema, defined: &mut BTreeMap<String, Type>) -> Json {
    let nullable = |json| if schema.optional { json!(["null", json]) } else { json };
    let mut json = match &schema.kind {
        Type::Boolean => json!({"type": "boolean"}),
        Type::Int8 => json!({"type": "int", "connect.type": "int8"}),
        Type::Int16 => json!({"type": "int", "connect.type": "int16"}),
        Type::Int32 => json!({"type": "int"}),
        Type::Int64 => json!({"type": "long"}),
        Type::Float32 => json!({"type": "float"}),
        Type::Float64 => json!({"type": "double"}),
        Type::String => json!({"type": "string"}),
        Type::Bytes => json!({"type": "bytes"}),
        Type::Decimal { scale } => {
            // Avro allows neither a negative scale nor one above the precision.
            let precision = schema.parameters.get(PRECISION).and_then(|it| it.parse().ok()).unwrap_or(64_i32);
            let precision = precision.saturating_sub(0.min(*scale)).max(*scale);
            let scale = 0.max(*scale);
            json!({"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale,
                   "connect.name": DECIMAL, "connect.version": 1, "connect.parameters": {"scale": scale.to_string()}})
        }
        Type::Array(items) => json!({"type": "array", "items": avro_of(items, defined)}),
        Type::Map { keys, values } if keys.kind == Type::String => {
            json!({"type": "map", "values": avro_of(values, defined)})
        }
        Type::Map { keys, values } => {
            let entry =
                Type::Struct(vec![Field::new("key", Arc::clone(keys)), Field::new("value", Arc::clone(values))]);
            json!({"type": "array", "items": avro_of(&Schema::required(entry).named("io.confluent.connect.avro.MapEntry"), defined)})
        }
        Type::Struct(fields) => {
            let mut names = [String::new()]
                .into_iter()
                .chain((2..u32::MAX).map(|it| it.to_string()))
                .map(|number| record_name(schema) + &number);
            let name =
                names.find(|name| defined.get(name).is_none_or(|kind| *kind == schema.kind)).expect("a number is free");
            if defined.insert(name.clone(), schema.kind.clone()).is_some() {
                return nullable(name.into());
            }
            let mut all = Vec::<Json>::new();
            for field in fields {
                let mut json = json!({"name": identifier(&field.name, |it| format!("_u{:04x}", u32::from(it))), "type": avro_of(&field.schema, defined)});
                if json["name"] != *field.name {
                    json[ORIGINAL_NAME] = json!(*field.name);
                }
                if field.schema.optional {
                    json["default"] = Json::Null;
                }
                all.push(json);
            }
            match name.rsplit_once('.') {
                Some((namespace, name)) => {
                    json!({"type": "record", "name": name, "namespace": namespace, "fields": all})
                }
                None => json!({"type": "record", "name": name, "fields": all}),
            }
        }
    };
    if let (Some(name), None) = (&schema.name, json.get("connect.name")) {
        json["connect.name"] = json!(name);
        if let Some((logical, _)) = LOGICAL[..3].iter().find(|(_, known)| known == name) {
            json["logicalType"] = json!(logical);
            json["connect.version"] = json!(1);
        }
    }
    for (name, value) in &schema.parameters {
        json["connect.parameters"][name] = json!(value);
    }
    nullable(if json.as_object().is_some_and(|it| it.len() == 1) { json["type"].take() } else { json })
}

/// `message` is the full name of a message of Protobuf.
pub(crate) fn from_registry(registered: &Registered, message: Option<&str>) -> Option<Arc<Schema>> {
    let mut mapper = Mapper { budget: Budget::new(BYTES_MAX), depth: 0 };
    let schema = match &registered.parsed {
        Parsed::Avro(types) => mapper.avro(types, types.root),
        Parsed::Json(document) => mapper.json(document, document.root),
        Parsed::Protobuf(file) => {
            mapper.protobuf(&reflect::Kind::Message(file.parent_pool().get_message_by_name(message?)?))
        }
    };
    schema.map(Arc::new)
}

/// Whether the schema has every member of the value. An object of JSON Schema may have more than it names.
pub(super) fn covers(schema: &Schema, value: &Value) -> bool {
    match (&schema.kind, value) {
        (Type::Struct(_), Value::Struct(all)) => {
            all.iter().all(|(name, value)| schema.field(name).is_some_and(|it| covers(it, value)))
        }
        (Type::Map { values, .. }, Value::Struct(all)) => all.iter().all(|(_, value)| covers(values, value)),
        (Type::Array(items), Value::Array(all)) => all.iter().all(|item| covers(items, item)),
        // A float would round it.
        (Type::Float64, Value::Decimal(text)) => text.parse::<f64>().is_ok_and(|it| {
            text.len() < 17 && (it.is_normal() || !text.contains(['e', 'E'])) || it.to_string() == *text
        }),
        (Type::Float64, Value::Integer(number)) => number.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS,
        (Type::Int64, Value::Decimal(_)) => false,
        _ => true,
    }
}

/// Fails if a registered schema would give a time of `own` another unit.
pub(super) fn check_units(own: &Schema, registered: &Registered) -> kauri_schema::Result<()> {
    fn check(own: &Schema, other: &Schema) -> Result<(), String> {
        let [unit, other_unit] = [own, other].map(|it| calendar::unit(it.name.as_deref()?));
        match (&own.kind, &other.kind) {
            _ if unit.zip(other_unit).is_some_and(|(one, other)| one != other) => Err(String::new()),
            (Type::Array(one), Type::Array(other)) => check(one, other),
            _ => own.fields().iter().try_for_each(|Field { name, schema }| {
                other.field(name).map_or(Ok(()), |other| check(schema, other)).map_err(|path| format!("/{name}{path}"))
            }),
        }
    }
    let checked = from_registry(registered, None).map_or(Ok(()), |other| check(own, &other));
    checked.map_err(|path| {
        kauri_schema::Error::Invalid(format!("schema {} has another unit of time for {path}", registered.id))
    })
}

struct Mapper {
    budget: Budget,
    depth: usize,
}

impl Mapper {
    fn field(&mut self, name: &str, is_optional: bool, map: impl FnOnce(&mut Self) -> Option<Schema>) -> Option<Field> {
        self.depth += 1;
        let schema = if self.depth < DEPTH_MAX { map(self)? } else { return None };
        self.depth -= 1;
        let texts = schema.parameters.iter().flat_map(|(name, value)| [name, value]).chain(&schema.name);
        self.budget.charge(size_of::<Schema>() + name.len() + texts.map(|text| 64 + text.len()).sum::<usize>()).ok()?;
        Some(Field::new(name, Schema { optional: schema.optional || is_optional, ..schema }))
    }

    fn part(&mut self, map: impl FnOnce(&mut Self) -> Option<Schema>) -> Option<Arc<Schema>> {
        self.field("", false, map).map(|field| field.schema)
    }

    fn avro(&mut self, types: &Types, at: usize) -> Option<Schema> {
        let own = &types.all[at];
        let kind = match &own.kind {
            Kind::Null => return Some(Schema::optional(Type::String)),
            Kind::Boolean => Type::Boolean,
            Kind::Int => Type::Int32,
            Kind::Long => Type::Int64,
            Kind::Float => Type::Float32,
            Kind::Double => Type::Float64,
            Kind::String | Kind::Enum { .. } => Type::String,
            Kind::Bytes | Kind::Fixed(_) => own.scale.map_or(Type::Bytes, |scale| Type::Decimal { scale }),
            Kind::Array(items) => Type::Array(self.part(|it| it.avro(types, *items))?),
            Kind::Map(values) => map_of(self.part(|it| it.avro(types, *values))?),
            Kind::Record { fields, .. } => Type::Struct(
                fields
                    .iter()
                    .map(|field| self.field(&field.label, false, |it| it.avro(types, field.of_type)))
                    .collect::<Option<_>>()?,
            ),
            Kind::Union(branches) => {
                let others =
                    Vec::from_iter(branches.iter().filter(|it| !matches!(types.all[it.of_type].kind, Kind::Null)));
                let schema = if let [only] = others[..] {
                    self.avro(types, only.of_type)?
                } else {
                    let fields = others
                        .iter()
                        .map(|branch| self.field(branch.label.as_ref()?, true, |it| it.avro(types, branch.of_type)));
                    Schema::required(Type::Struct(fields.collect::<Option<_>>()?)).named(UNION)
                };
                return Some(Schema { optional: others.len() < branches.len(), ..schema });
            }
        };
        let logical = LOGICAL
            .iter()
            .find(|(logical, _)| own.attribute("logicalType") == Some(logical) && kind != Type::Bytes)
            .map(|it| it.1);
        let name = own.attribute("connect.name").or(logical).or(matches!(kind, Type::Struct(_)).then_some(&own.name));
        let mut schema = with_attributes(kind, name, &own.attributes)?;
        if let Some(precision) = own.attributes.get("precision").filter(|_| own.scale.is_some()) {
            schema.parameters.insert(PRECISION.to_owned(), precision.to_string());
        }
        Some(schema)
    }

    fn protobuf(&mut self, kind: &reflect::Kind) -> Option<Schema> {
        use reflect::Kind;
        Some(Schema::required(match kind {
            Kind::Bool => Type::Boolean,
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Type::Int32,
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 | Kind::Uint32 | Kind::Fixed32 => Type::Int64,
            Kind::Uint64 | Kind::Fixed64 => Type::Decimal { scale: 0 },
            Kind::Float => Type::Float32,
            Kind::Double => Type::Float64,
            Kind::String | Kind::Enum(_) => Type::String,
            Kind::Bytes => Type::Bytes,
            Kind::Message(entry) if entry.is_map_entry() => {
                map_of(self.part(|it| it.protobuf(&entry.get_field(2)?.kind()))?)
            }
            Kind::Message(message) => {
                let name = match (message.full_name(), protobuf::wrapped(message)) {
                    (_, Some(field)) => return self.protobuf(&field.kind()),
                    (protobuf::TIMESTAMP, _) => {
                        return Some(Schema::required(Type::String).named("io.debezium.time.ZonedTimestamp"));
                    }
                    ("confluent.type.Decimal", _) => "io.debezium.data.VariableScaleDecimal",
                    _ if message.extensions().len() > 0 => return None,
                    (name, _) => name,
                };
                let fields = message.fields().map(|field| {
                    self.field(field.name(), true, |it| match field.is_list() {
                        true => Some(Schema::required(Type::Array(it.part(|it| it.protobuf(&field.kind()))?))),
                        false => it.protobuf(&field.kind()),
                    })
                });
                return Some(Schema::required(Type::Struct(fields.collect::<Option<_>>()?)).named(name));
            }
        }))
    }

    fn json(&mut self, document: &Document, at: usize) -> Option<Schema> {
        let own = &document.nodes[at];
        let types = own.get("type").as_array().map_or(std::slice::from_ref(own.get("type")), |all| all);
        let word = match Vec::from_iter(types.iter().filter_map(Json::as_str).filter(|word| *word != "null"))[..] {
            [word] => word,
            [] if own.get("enum").as_array().is_some_and(|all| all.iter().all(Json::is_string)) => "string",
            [] => {
                let parts = ["$ref", "oneOf", "anyOf"].into_iter().flat_map(|keyword| own.all(keyword));
                let [(_, only)] = Vec::from_iter(parts.filter(|it| document.nodes[it.1].get("type") != "null"))[..]
                else {
                    return None;
                };
                return Some(Arc::unwrap_or_clone(self.field("", true, |it| it.json(document, *only))?.schema));
            }
            _ => return None,
        };
        let kind = match word {
            "boolean" => Type::Boolean,
            "integer" => Type::Int64,
            "number" => Type::Float64,
            "string" => Type::String,
            "array" if own.all("prefixItems").is_empty() => {
                Type::Array(self.part(|it| it.json(document, own.one("items")?))?)
            }
            "object" if own.all("properties").is_empty() => {
                map_of(self.part(|it| it.json(document, own.one("additionalProperties")?))?)
            }
            "object" => {
                let mut all = Vec::from_iter(own.all("properties"));
                all.sort_by_key(|(_, at)| document.nodes[*at].annotations.get("connect.index").and_then(Json::as_u64));
                Type::Struct(
                    all.iter()
                        .map(|(name, at)| self.field(name, true, |it| it.json(document, *at)))
                        .collect::<Option<_>>()?,
                )
            }
            _ => return None,
        };
        let title = own.annotations.get("title").and_then(Json::as_str).filter(|title| title.contains('.'));
        Some(Schema { optional: true, ..with_attributes(kind, title, &own.annotations)? })
    }
}

fn map_of(values: Arc<Schema>) -> Type {
    Type::Map { keys: Schema::required(Type::String).into(), values }
}

fn with_attributes(kind: Type, name: Option<&str>, attributes: &Map<String, Json>) -> Option<Schema> {
    let parameters = attributes.get("connect.parameters").and_then(Json::as_object).into_iter().flatten();
    let mut parameters =
        BTreeMap::from_iter(parameters.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))));
    let scale = (name == Some(DECIMAL)).then(|| parameters.remove("scale")?.parse::<i32>().ok());
    let kind = match (kind, scale, attributes.get("connect.type").and_then(Json::as_str)) {
        (kind @ Type::Decimal { .. }, ..) => kind,
        (_, Some(scale), _) => Type::Decimal { scale: scale.filter(|scale| scale.unsigned_abs() <= SCALE_MAX)? },
        (Type::Int32 | Type::Int64, _, Some("int8")) => Type::Int8,
        (Type::Int32 | Type::Int64, _, Some("int16")) => Type::Int16,
        (Type::Int64, _, Some("int32")) => Type::Int32,
        (Type::Float64, _, Some("float32")) => Type::Float32,
        (Type::String, _, Some("bytes")) => Type::Bytes,
        (kind, ..) => kind,
    };
    Some(Schema { kind, optional: false, name: name.filter(|name| *name != DECIMAL).map(str::to_owned), parameters })
}
