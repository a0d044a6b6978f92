//! A schema as a registry stores it, its parsed form, and the frame of a record.
//!
//! Invariant: size and nesting are checked before a parser recurses.

use std::{fmt, panic::UnwindSafe, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::{Budget, DEPTH_MAX, Error, Result, SCHEMA_BYTES_MAX, Value};

/// The texts of a schema and of all that it refers to.
const TOTAL_BYTES_MAX: usize = 2 * SCHEMA_BYTES_MAX;

/// In those texts. An object of eight bytes takes 80 times as much when it is parsed.
const BRACES_MAX: usize = 40_000;
const STACK_BYTES: usize = 16 << 20;

/// The language of a schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Format {
    /// Apache Avro 1.12.
    #[default]
    Avro,
    /// JSON Schema, of draft 7 unless `$schema` names another.
    Json,
    /// proto2 or proto3.
    Protobuf,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["Avro", "JSON Schema", "Protobuf"][*self as usize])
    }
}

/// Another registered schema that a schema uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reference {
    /// Avro's full name, the path of an `import`, or the address in a `$ref`.
    pub name: String,
    /// Where it is registered.
    pub subject: String,
    /// Counted from 1.
    pub version: i32,
}

/// A schema as text. It serializes as in the registry's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Schema {
    /// The language of `text`.
    #[serde(rename = "schemaType", default)]
    pub format: Format,
    /// The contents of an `.avsc`, `.json` or `.proto` file.
    #[serde(rename = "schema")]
    pub text: String,
    /// The schemas that it uses directly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
}

impl Schema {
    /// A schema without references.
    pub fn new(format: Format, text: impl Into<String>) -> Self {
        Self { format, text: text.into(), references: Vec::new() }
    }

    /// The text for people: JSON is indented, and keeps its order.
    pub fn indented(&self) -> String {
        let json = Value::from_json(self.text.as_bytes()).and_then(|value| serde_json::to_string_pretty(&value));
        json.ok().filter(|text| text.len() <= 4 * SCHEMA_BYTES_MAX).unwrap_or_else(|| self.text.clone())
    }
}

/// A schema with its references, parsed.
#[doc(hidden)]
#[derive(Debug)]
pub enum Parsed {
    #[cfg(feature = "avro")]
    Avro(crate::avro::Types),
    #[cfg(feature = "json")]
    Json(Box<crate::json::Document>),
    #[cfg(feature = "protobuf")]
    Protobuf(prost_reflect::FileDescriptor),
}

impl Parsed {
    /// `used` has each transitive reference with its text, after those that it uses itself.
    pub fn new(schema: &Schema, used: &[(&Reference, &str)]) -> Result<Self, String> {
        let used = &by_name(schema.format, used)?[..];
        check_size(schema, used)?;
        guarded(|| match schema.format {
            #[cfg(feature = "avro")]
            Format::Avro => crate::avro::Types::parse(&schema.text, used).map(Self::Avro),
            #[cfg(feature = "json")]
            Format::Json => crate::json::Document::parse(&schema.text, used).map(|it| Self::Json(it.into())),
            #[cfg(feature = "protobuf")]
            Format::Protobuf => crate::protobuf::parse(&schema.text, used).map(Self::Protobuf),
            #[allow(unreachable_patterns, reason = "each format is a feature")]
            format => Err(format!("kauri-schema was built without its feature for {format}")),
        })
    }

    /// The stricter rules for a new schema. One that another registry took may break them, and its records are read.
    pub fn check_new(&self) -> Result<(), String> {
        match *self {
            #[cfg(feature = "avro")]
            Self::Avro(ref types) => types.check_new(),
            #[cfg(feature = "json")]
            Self::Json(ref document) => document.flaw.clone().map_or(Ok(()), Err),
            #[cfg(feature = "protobuf")]
            Self::Protobuf(_) => Ok(()),
        }
    }
}

pub(crate) fn check_size(schema: &Schema, used: &[(&str, &str)]) -> Result<(), String> {
    let texts = || used.iter().map(|(_, text)| *text).chain([&*schema.text]);
    if schema.text.len() > SCHEMA_BYTES_MAX {
        return Err(format!("it has more than {SCHEMA_BYTES_MAX} bytes"));
    } else if texts().map(str::len).sum::<usize>() > TOTAL_BYTES_MAX {
        return Err(format!("with its references it has more than {TOTAL_BYTES_MAX} bytes"));
    } else if texts().flat_map(|text| text.matches('{')).count() > BRACES_MAX {
        return Err(format!("with its references it has more than {BRACES_MAX} braces, or is nested too deeply"));
    }
    Ok(())
}

/// Runs a parser. The libraries are not written for hostile schemas.
pub(crate) fn guarded<T>(parse: impl FnOnce() -> Result<T, String> + UnwindSafe) -> Result<T, String> {
    with_stack(|| std::panic::catch_unwind(parse)).unwrap_or_else(|_| Err("the parser has panicked".to_owned()))
}

/// One text for each name. A program has only one version of a `.proto` file, so there the newest stands for the others.
pub(crate) fn by_name<'a>(
    format: Format,
    used: &[(&'a Reference, &'a str)],
) -> Result<Vec<(&'a str, &'a str)>, String> {
    let mut kept = Vec::<(&Reference, &str)>::new();
    for &(new, text) in used {
        match kept.iter_mut().find(|(old, _)| old.name == new.name) {
            None => kept.push((new, text)),
            Some(old) if format == Format::Protobuf && old.0.subject == new.subject => *old = (*old).max((new, text)),
            Some((_, old_text)) if *old_text == text => {}
            Some((old, _)) => {
                let [one, other] = [*old, new].map(|it| format!("version {} of {}", it.version, it.subject));
                return Err(format!(
                    "its references give the name {} to {one} and to {other}; use one of them",
                    new.name
                ));
            }
        }
    }
    Ok(kept.into_iter().map(|(reference, text)| (&*reference.name, text)).collect())
}

/// How a [`Value`] stands for a record of Avro or Protobuf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Notation {
    /// For people. Fields have the schema's names, a nullable one is its value, and all numbers are numbers.
    #[default]
    Plain,
    /// Avro's JSON encoding and Protobuf's JSON mapping, as other tools print them.
    Standard,
    /// For reading into typed columns: as `Plain`, but types such as `Duration` and `Struct` keep their fields.
    #[doc(hidden)]
    Fields,
}

/// A schema of a registry, ready to read and write records.
#[derive(Debug)]
pub struct Registered {
    /// What records carry in place of the schema.
    pub id: i32,
    /// Its text and references.
    pub schema: Arc<Schema>,
    #[doc(hidden)]
    pub parsed: Parsed,
}

impl Registered {
    /// Appends a record. `message` names a message of Protobuf; the default is the first one.
    ///
    /// # Errors
    /// [`Error::Record`] names the field that does not fit. [`Error::Invalid`] if there is no such message.
    pub fn encode(&self, value: &Value, message: Option<&str>, out: &mut Vec<u8>) -> Result<()> {
        self.encode_as(Notation::Plain, value, message, out)
    }

    /// As [`Registered::encode`], from another notation.
    pub fn encode_as(&self, notation: Notation, value: &Value, message: Option<&str>, out: &mut Vec<u8>) -> Result<()> {
        self.begin_record(out);
        let written: Result<Result<(), String>> = with_stack(|| {
            Ok(match self.parsed {
                #[cfg(feature = "avro")]
                Parsed::Avro(ref types) if notation == Notation::Standard => types.write_standard(value, out),
                #[cfg(feature = "avro")]
                Parsed::Avro(ref types) => types.write(value, out),
                #[cfg(feature = "json")]
                Parsed::Json(ref document) => document.write(value, out),
                #[cfg(feature = "protobuf")]
                Parsed::Protobuf(ref file) => {
                    crate::protobuf::write(&crate::protobuf::find(file, message)?, value, out)
                }
            })
        });
        written?.map_err(|reason| self.misfit(reason))
    }

    /// Reads a record that has this schema's id. For Protobuf it also returns the full name of the message.
    ///
    /// # Errors
    /// [`Error::Record`] if it is malformed, has another id, or exceeds the budget.
    pub fn decode(&self, bytes: &[u8], budget: &mut Budget) -> Result<(Value, Option<String>)> {
        self.decode_as(Notation::Plain, bytes, budget)
    }

    /// As [`Registered::decode`], into another notation.
    pub fn decode_as(&self, notation: Notation, bytes: &[u8], budget: &mut Budget) -> Result<(Value, Option<String>)> {
        let (id, payload) = split_record(bytes)?;
        let read = match self.parsed {
            _ if id != self.id => Err(format!("it has the schema {id}")),
            #[cfg(feature = "avro")]
            Parsed::Avro(ref types) if notation == Notation::Standard => {
                types.read_standard(payload, budget).map(|value| (value, None))
            }
            #[cfg(feature = "avro")]
            Parsed::Avro(ref types) => types.read(types, payload, budget).map(|value| (value, None)),
            #[cfg(feature = "json")]
            Parsed::Json(_) => Value::parse(payload, budget).map(|it| (it, None)).map_err(|error| error.to_string()),
            #[cfg(feature = "protobuf")]
            Parsed::Protobuf(ref file) => crate::protobuf::open(file, payload, budget).and_then(|(message, bytes)| {
                Ok((crate::protobuf::read(&message, bytes, notation, budget)?, Some(message.full_name().to_owned())))
            }),
        };
        read.map_err(|reason| self.misfit(reason))
    }

    pub(crate) fn begin_record(&self, out: &mut Vec<u8>) {
        out.push(0);
        out.extend(self.id.to_be_bytes());
    }

    pub(crate) fn misfit(&self, reason: impl fmt::Display) -> Error {
        Error::Record(format!("{reason} ({}, schema {})", self.schema.format, self.id))
    }
}

/// The id of a record's schema, if the bytes begin as such a record does.
pub fn schema_id(bytes: &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(*bytes.strip_prefix(&[0])?.first_chunk()?)).filter(|id| *id > 0)
}

/// The id, and what follows it.
pub(crate) fn split_record(bytes: &[u8]) -> Result<(i32, &[u8])> {
    let malformed = || Error::Record("it does not begin with a zero byte and the id of a schema".to_owned());
    Ok((schema_id(bytes).ok_or_else(malformed)?, &bytes[5..]))
}

/// Runs a library's recursion on another stack, unless this one has room for [`DEPTH_MAX`] levels of it.
pub(crate) fn with_stack<T>(work: impl FnOnce() -> T) -> T {
    // Without optimisation, one level of apache-avro takes more than 32 KiB.
    stacker::maybe_grow(if cfg!(debug_assertions) { STACK_BYTES / 2 } else { 1 << 20 }, STACK_BYTES, work)
}

pub(crate) fn parse_json(text: &str) -> Result<Json, String> {
    // serde_json has a limit of its own, which is higher.
    let json = serde_json::from_str(text).map_err(|error| format!("it is not JSON: {error}"))?;
    if depth(&json) > DEPTH_MAX { Err(too_deep()) } else { Ok(json) }
}

pub(crate) fn depth(json: &Json) -> usize {
    children(json).map(|part| 1 + depth(part)).max().unwrap_or(0)
}

pub(crate) fn children(json: &Json) -> impl Iterator<Item = &Json> {
    json.as_object().into_iter().flat_map(|members| members.values()).chain(json.as_array().into_iter().flatten())
}

pub(crate) fn too_deep() -> String {
    format!("it is nested more than {DEPTH_MAX} levels deep")
}

/// Adds the name of a field to the path in a reason.
pub(crate) fn in_field(name: &str, reason: &str) -> String {
    match reason.strip_prefix("field `") {
        Some(rest) => format!("field `{name}.{rest}"),
        None => format!("field `{name}`: {reason}"),
    }
}
