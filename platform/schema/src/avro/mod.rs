//! The types of an Avro schema, as a graph.
//!
//! apache-avro parses the schema, and reads and writes the bytes. It gets no defaults, aliases and logical types: it
//! would expand the first two without a bound, and it drops the attributes that Kafka Connect gives to primitive types.
//! Invariant: a field has a default only if that fits its type.

mod names;
mod read;
mod standard;
mod write;

use std::{collections::BTreeMap, fmt, sync::Arc};

use apache_avro::{Schema, reader::datum::GenericDatumReader, schema::ResolvedSchema, util};
use serde_json::{Map, Value as Json, json};

use self::names::{escape, escape_parts, unescape, unescape_parts, without_hyphens};
use crate::{Budget, DEPTH_MAX, NAME_BYTES_MAX, Value, decimal::SCALE_MAX, error::brief, schema::parse_json};

/// The parser copies a type once for each record around it. This bounds the bytes of all copies.
const PARSER_BYTES_MAX: usize = 64 << 20;
const DEFAULTS_BYTES_MAX: usize = 4 << 20;
const KINDS: &str = "null boolean int long float double bytes string record error enum fixed array map";
/// The attribute of a field with its name in values, if Avro does not allow that name.
pub const ORIGINAL_NAME: &str = "connect.field";

pub struct Types {
    /// Types name each other by their positions here.
    pub all: Vec<Type>,
    pub root: usize,
    /// The types before this position are those of the references.
    first_own: usize,
    /// The memory of the defaults, which the length of the text does not bound.
    pub(crate) defaults_bytes: usize,
    binary: Binary,
}

#[derive(Debug)]
pub struct Type {
    pub kind: Kind,
    /// The full name of a named type, and otherwise Avro's word for its kind.
    pub name: String,
    /// With the hyphens of its namespace.
    written_name: String,
    pub aliases: Vec<String>,
    /// That of a decimal.
    pub scale: Option<i32>,
    /// `logicalType`, `precision`, and those that begin with `connect.`.
    pub attributes: Map<String, Json>,
    /// An attribute that Java refuses, and that is ignored here.
    flaw: Option<String>,
}

#[derive(Debug)]
pub enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Fixed(usize),
    Enum { symbols: BTreeMap<String, usize>, default: Option<String> },
    Array(usize),
    Map(usize),
    Union(Vec<Branch>),
    Record { fields: Vec<Field>, positions: BTreeMap<String, usize> },
}

#[derive(Debug)]
pub struct Branch {
    pub of_type: usize,
    /// If the union has several types besides null, a value is a struct with one field of this name.
    pub label: Option<Arc<str>>,
}

#[derive(Debug)]
pub struct Field {
    pub name: String,
    /// Its name in values.
    pub label: Arc<str>,
    pub of_type: usize,
    aliases: Vec<String>,
    written_default: Option<Json>,
    /// With its bytes in memory.
    pub default: Option<(Value, usize)>,
}

self_cell::self_cell! {
    struct Binary {
        owner: Schema,
        #[covariant]
        dependent: GenericDatumReader,
    }
}

impl Types {
    pub(crate) fn parse(text: &str, used: &[(&str, &str)]) -> Result<Self, String> {
        // Both hold for the process, unless it has set others before.
        util::max_allocation_bytes(Budget::DEFAULT_BYTES);
        util::max_decode_recursion_depth(DEPTH_MAX);

        // As the fields of one record, the schemas are parsed in their order, and without recursion between them.
        let texts = used.iter().map(|(_, text)| *text).chain([text]).enumerate();
        let fields = texts.map(|(at, text)| Ok(json!({"name": format!("f{at}"), "type": parse_json(text)?})));
        let fields = fields.collect::<Result<Vec<_>, String>>()?;
        let mut json = json!({"type": "record", "name": "_schemas", "namespace": "", "fields": fields});
        // First for its limits, on which the search for repetitions relies.
        physical(&json, Place::Type, 1, &mut 0)?;
        name_repetitions(&mut json, "", &mut BTreeMap::new());
        let whole = Schema::parse(physical(&json, Place::Type, 1, &mut 0)?).map_err(names::explain)?;
        let binary = Binary::try_new(whole, |whole| {
            let Schema::Record(record) = whole else { unreachable!("the schemas were put into a record") };
            GenericDatumReader::builder(&record.fields[used.len()].schema)
                .resolved_writer_schemata(ResolvedSchema::new(whole)?)
                .build()
        });
        let binary = binary.map_err(names::explain)?;
        let mut all = Vec::new();
        add_type(binary.borrow_owner(), &json, &mut all, &mut BTreeMap::new());
        let root = all[0].fields()[used.len()].of_type;
        let is_only_name = matches!(binary.borrow_owner(), Schema::Record(it) if matches!(it.fields[used.len()].schema, Schema::Ref { .. }));
        let first_own = if is_only_name { all.len() } else { root };
        let mut types = Self { root, first_own, all, defaults_bytes: 0, binary };
        types.parse_defaults()?;
        Ok(types)
    }

    /// Refuses what the parsers of other clients would fail on. A reference may be imported, so it is not checked.
    pub(crate) fn check_new(&self) -> Result<(), String> {
        let mut budget = Budget::new(DEFAULTS_BYTES_MAX);
        for own in &self.all[self.first_own..] {
            let mut names = vec![own.short_name()];
            names.extend(own.fields().iter().map(|field| &*field.name));
            if let Kind::Enum { symbols, .. } = &own.kind {
                names.extend(symbols.keys().map(String::as_str));
            }
            if let Some(name) = names.iter().find(|name| !names::is_valid(name)) {
                return Err(format!("{own}: `{name}` is no valid name; use letters, `_`, and digits after the first"));
            }
            if let Some(flaw) = &own.flaw {
                return Err(format!("{own}: {flaw}"));
            }
            for field in own.fields().iter().filter(|field| field.default.is_none()) {
                if let Some(default) = &field.written_default
                    && !self.has_shape(field.of_type, default, 0, &mut budget)
                {
                    let default = default.to_string();
                    let place = format!("field `{}` of {}", field.name, own.name);
                    return Err(format!(
                        "{place}: the default {default:.100} does not fit the type {}",
                        self.all[field.of_type]
                    ));
                }
            }
        }
        Ok(())
    }

    /// Java's check of a default. It takes any string for an enum, bytes or fixed, so programs have such schemas.
    fn has_shape(&self, at: usize, json: &Json, depth: usize, budget: &mut Budget) -> bool {
        if depth >= DEPTH_MAX || budget.charge(size_of::<Value>()).is_err() {
            return false;
        }
        let mut fits = |at, json| self.has_shape(at, json, depth + 1, budget);
        match (&self.all[at].kind, json) {
            (Kind::Enum { .. } | Kind::Bytes | Kind::Fixed(_), _) => json.is_string(),
            (Kind::Array(of_type), Json::Array(items)) => items.iter().all(|item| fits(*of_type, item)),
            (Kind::Map(of_type), Json::Object(entries)) => entries.values().all(|value| fits(*of_type, value)),
            (Kind::Record { fields, .. }, Json::Object(members)) => fields.iter().all(|field| {
                members.get(&field.name).or(field.written_default.as_ref()).is_some_and(|it| fits(field.of_type, it))
            }),
            (Kind::Union(branches), _) => branches.iter().any(|branch| fits(branch.of_type, json)),
            _ => self.default_of(at, json, depth, budget).is_some(),
        }
    }

    /// A default that does not fit is ignored, because other registries hold many such schemas.
    fn parse_defaults(&mut self) -> Result<(), String> {
        let mut budget = Budget::new(DEFAULTS_BYTES_MAX);
        for at in 0..self.all.len() {
            let defaults = Vec::from_iter(self.all[at].fields().iter().map(|field| {
                let before = budget.used();
                let value = self.default_of(field.of_type, field.written_default.as_ref()?, 0, &mut budget)?;
                Some((value, budget.used() - before))
            }));
            if let Kind::Record { fields, .. } = &mut self.all[at].kind {
                fields.iter_mut().zip(defaults).for_each(|(field, default)| field.default = default);
            }
        }
        self.defaults_bytes = budget.used();
        budget.charge(0).map_err(|_| format!("its defaults expand to more than {DEFAULTS_BYTES_MAX} bytes"))
    }

    /// The branch that reads a type of another schema: that of the same name, or else the first that matches.
    pub fn branch_for<'a>(&self, branches: &'a [Branch], written: &Type) -> Option<&'a Branch> {
        let mut matching = branches.iter().filter(|branch| self.all[branch.of_type].matches(written));
        matching.clone().find(|branch| self.all[branch.of_type].name == written.name).or_else(|| matching.next())
    }
}

impl fmt::Debug for Types {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.fmt(f)
    }
}

impl Type {
    pub fn fields(&self) -> &[Field] {
        if let Kind::Record { fields, .. } = &self.kind { fields } else { &[] }
    }

    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name)?.as_str()
    }

    /// The position of the field of this record that a reader's field takes its value from.
    pub fn position_for(&self, wanted: &Field) -> Option<usize> {
        let Kind::Record { positions, .. } = &self.kind else { return None };
        [&wanted.name].into_iter().chain(&wanted.aliases).find_map(|name| positions.get(name).copied())
    }

    /// How many names a comparison with another type may look at.
    pub fn names(&self) -> usize {
        let symbols = if let Kind::Enum { symbols, .. } = &self.kind { symbols.len() } else { 0 };
        1 + self.aliases.len() + symbols + self.fields().iter().map(|field| 1 + field.aliases.len()).sum::<usize>()
    }

    /// Whether this type reads the written one, apart from their contents (Avro 1.12, "Schema Resolution").
    pub fn matches(&self, written: &Self) -> bool {
        let has_name = || self.short_name() == written.short_name() || self.aliases.contains(&written.name);
        match (&self.kind, &written.kind) {
            (Kind::Long, Kind::Int)
            | (Kind::Float, Kind::Int | Kind::Long)
            | (Kind::Double, Kind::Int | Kind::Long | Kind::Float)
            | (Kind::Bytes, Kind::String)
            | (Kind::String, Kind::Bytes) => true,
            (Kind::Fixed(own), Kind::Fixed(other)) => own == other && has_name(),
            (own, other) => std::mem::discriminant(own) == std::mem::discriminant(other) && has_name(),
        }
    }

    /// Why this type cannot read the written one. Beyond Avro's rules, a time must keep its unit.
    pub fn mismatch(&self, written: &Self) -> Option<String> {
        if !self.matches(written) {
            return Some(format!("{written} cannot be read as {self}"));
        }
        let (own, other) = self.unit().zip(written.unit()).filter(|(own, other)| own != other)?;
        Some(format!("a time in {other} would be read as {own}"))
    }

    fn unit(&self) -> Option<&'static str> {
        let name = self.attribute("logicalType").or(self.attribute("connect.name"));
        let name = name.filter(|_| matches!(self.kind, Kind::Int | Kind::Long))?;
        match name.rsplit(['.', '-']).next()? {
            "date" | "Date" => Some("days"),
            "millis" | "Time" | "Timestamp" => Some("milliseconds"),
            "micros" | "MicroTime" | "MicroTimestamp" => Some("microseconds"),
            "nanos" | "NanoTime" | "NanoTimestamp" => Some("nanoseconds"),
            _ => None,
        }
    }

    fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or_default()
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Fixed(size) => write!(f, "fixed {} of {size} bytes", self.name),
            Kind::Enum { .. } => write!(f, "enum {}", self.name),
            Kind::Record { .. } => write!(f, "record {}", self.name),
            _ => f.write_str(&self.name),
        }
    }
}

impl Branch {
    fn wrap(&self, value: Value, budget: &mut Budget) -> Result<Value, String> {
        let Some(label) = &self.label else { return Ok(value) };
        budget.charge_allocation(size_of::<(Arc<str>, Value)>() + label.len())?;
        Ok(Value::Struct(vec![(Arc::clone(label), value)]))
    }
}

/// What a part of a schema's JSON stands for.
#[derive(Clone, Copy)]
enum Place {
    Type,
    /// A field or a symbol. A dot in its name has no meaning.
    Member,
}

/// The parts of a schema that decide its bytes. `bytes` counts what the parser will take for so many `copies`.
fn physical(json: &Json, place: Place, copies: usize, bytes: &mut usize) -> Result<Json, String> {
    *bytes += copies * json.as_str().map_or(400, |text| 64 + text.len());
    *bytes += json["aliases"].as_array().map_or(0, |aliases| aliases.len() * 2 * NAME_BYTES_MAX);
    Ok(match json {
        _ if *bytes > PARSER_BYTES_MAX => {
            return Err("it has too many aliases, or too many fields for its depth".to_owned());
        }
        Json::String(name) if name.len() > NAME_BYTES_MAX => {
            return Err(format!("a name has more than {NAME_BYTES_MAX} bytes"));
        }
        Json::String(name) => match place {
            Place::Type => escape_parts(name).into(),
            Place::Member => escape(name).into(),
        },
        Json::Array(items) => {
            items.iter().map(|item| physical(item, place, copies, bytes)).collect::<Result<_, _>>()?
        }
        Json::Object(members) => {
            let (mut kept, copies) = (Map::new(), copies + usize::from(members.contains_key("fields")));
            for key in ["type", "name", "namespace", "fields", "symbols", "size", "items", "values"] {
                let place = match key {
                    "name" => place,
                    "fields" | "symbols" => Place::Member,
                    _ => Place::Type,
                };
                let part = match (key, members.get(key).map(|part| physical(part, place, copies, bytes)).transpose()?) {
                    (_, None) => continue,
                    ("name", _) if members[key] == "" => return Err("a name is empty".to_owned()),
                    ("type", Some(word)) if word == "error" && members.contains_key("fields") => "record".into(),
                    (_, Some(part)) => part,
                };
                kept.insert(key.to_owned(), part);
            }
            kept.into()
        }
        other => other.clone(),
    })
}

/// Replaces a type that is defined again in the same words by its name. Generated schemas each include what they share.
fn name_repetitions(json: &mut Json, outer: &str, defined: &mut BTreeMap<String, String>) {
    if let Json::String(name) = json {
        // Java prints a type without a namespace by its short name, also within a namespace.
        let is_outer = defined.contains_key(&format!(".{name}")) && !defined.contains_key(&format!("{outer}.{name}"));
        if is_outer && !KINDS.split(' ').any(|kind| kind == name) {
            name.insert(0, '.');
        }
        return;
    }
    let mut name = format!("{}.", json["namespace"].as_str().unwrap_or(outer));
    if let (Some(own), Some("record" | "enum" | "fixed")) = (json["name"].as_str(), json["type"].as_str()) {
        name = if own.contains('.') { own.to_owned() } else { name + own };
        let words = ["fields", "symbols", "size", "logicalType", "scale"].map(|key| json[key].to_string()).concat();
        if defined.insert(name.clone(), words.clone()) == Some(words) {
            *json = name.into();
            return;
        }
    }
    let mut visit = |part: &mut Json| name_repetitions(part, name.rsplit_once('.').map_or("", |it| it.0), defined);
    json.as_array_mut().into_iter().flatten().for_each(&mut visit);
    ["type", "fields", "items", "values"].iter().for_each(|key| json.get_mut(key).into_iter().for_each(&mut visit));
}

/// What Java refuses in the attributes of a named type and its fields.
fn flaw(json: &Json) -> Option<String> {
    if let Some(symbols) = json["symbols"].as_array().filter(|_| json["type"] == "enum")
        && json["default"].is_string()
        && !symbols.contains(&json["default"])
    {
        return Some(brief(format!("the default {} is none of its symbols", json["default"])));
    }
    let fields = || json["fields"].as_array().into_iter().flatten();
    let is_list = |aliases: &Json| aliases.as_array().is_some_and(|all| all.iter().all(Json::is_string));
    if !fields().chain([json]).filter_map(|it| it.get("aliases")).all(is_list) {
        return Some("`aliases` must be an array of names".to_owned());
    }
    let is_known = |order: &str| matches!(&*order.to_lowercase(), "ascending" | "descending" | "ignore");
    let order = fields().filter_map(|it| it.get("order")).find(|order| !order.as_str().is_some_and(is_known))?;
    Some(brief(format!("the order {order} is none of ascending, descending and ignore")))
}

/// Adds a parsed type, with what only its JSON says, and returns its position.
fn add_type(schema: &Schema, mut json: &Json, all: &mut Vec<Type>, named: &mut BTreeMap<String, usize>) -> usize {
    while json["type"].is_object() || json["type"].is_array() {
        json = &json["type"];
    }
    let at = all.len();
    let name = schema.name().map_or_else(|| schema.to_string().to_lowercase(), |name| unescape_parts(name.as_ref()));
    match schema {
        Schema::Ref { .. } => return named[&name],
        _ => named.extend(schema.name().map(|_| (name.clone(), at))),
    }
    let aliases = |json: &Json, namespace: Option<&str>| {
        let written = json["aliases"].as_array().into_iter().flatten().filter_map(Json::as_str);
        let full = |alias: &str| match namespace.filter(|_| !alias.contains('.')) {
            Some(namespace) => format!("{namespace}.{alias}"),
            None => without_hyphens(alias.trim_start_matches('.')),
        };
        written.map(full).collect()
    };
    let is_kept = |key: &str| matches!(key, "logicalType" | "precision") || key.starts_with("connect.");
    let attributes = json.as_object().into_iter().flatten().filter(|(key, _)| is_kept(key));
    let attributes = attributes.map(|(key, value)| (key.clone(), value.clone())).collect();
    let is_decimal = json["logicalType"] == "decimal" && matches!(schema, Schema::Bytes | Schema::Fixed(_));
    let scale = json.get("scale").map_or(Some(0), Json::as_i64).filter(|_| is_decimal);
    let scale = scale.filter(|scale| scale.unsigned_abs() <= SCALE_MAX.into()).map(|scale| scale as i32);
    let namespace =
        schema.namespace().map(|name| unescape_parts(name).replace('-', "_")).filter(|name| !name.is_empty());
    let flaw = schema.name().and_then(|_| flaw(json));
    all.push(Type {
        kind: Kind::Null,
        name: without_hyphens(&name),
        written_name: name,
        aliases: aliases(json, namespace.as_deref()),
        scale,
        attributes,
        flaw,
    });
    all[at].kind = match schema {
        Schema::Null => Kind::Null,
        Schema::Boolean => Kind::Boolean,
        Schema::Int => Kind::Int,
        Schema::Long => Kind::Long,
        Schema::Float => Kind::Float,
        Schema::Double => Kind::Double,
        Schema::Bytes => Kind::Bytes,
        Schema::String => Kind::String,
        Schema::Fixed(fixed) => Kind::Fixed(fixed.size),
        Schema::Enum(it) => Kind::Enum {
            symbols: it.symbols.iter().cloned().map(unescape).zip(0..).collect(),
            default: it.symbols.iter().cloned().map(unescape).find(|symbol| json["default"] == *symbol),
        },
        Schema::Array(array) => Kind::Array(add_type(&array.items, &json["items"], all, named)),
        Schema::Map(map) => Kind::Map(add_type(&map.types, &json["values"], all, named)),
        Schema::Union(union) => {
            let types = union.variants().iter().enumerate().map(|(at, it)| add_type(it, &json[at], all, named));
            let types = Vec::from_iter(types);
            let mut counts = BTreeMap::<&str, usize>::new();
            types.iter().for_each(|at| *counts.entry(all[*at].short_name()).or_default() += 1);
            let is_plain = types.len() - usize::from(union.is_nullable()) < 2;
            let branch = |(of_type, schema): (usize, &Schema)| {
                let it = &all[of_type];
                let label = if counts[it.short_name()] == 1 { it.short_name() } else { &it.name };
                Branch { of_type, label: (!is_plain && !matches!(schema, Schema::Null)).then(|| label.into()) }
            };
            Kind::Union(types.into_iter().zip(union.variants()).map(branch).collect())
        }
        Schema::Record(record) => {
            let fields = record.fields.iter().enumerate().map(|(at, field)| {
                let json = &json["fields"][at];
                let name = unescape(field.name.clone());
                Field {
                    label: json[ORIGINAL_NAME].as_str().unwrap_or(&name).into(),
                    name,
                    of_type: add_type(&field.schema, &json["type"], all, named),
                    aliases: aliases(json, None),
                    written_default: json.get("default").cloned(),
                    default: None,
                }
            });
            let positions = record.lookup.iter().map(|(name, at)| (unescape(name.clone()), *at)).collect();
            Kind::Record { fields: fields.collect(), positions }
        }
        _ => unreachable!("the parser gets no logical types"),
    };
    at
}
