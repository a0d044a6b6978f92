//! Writes requests and reads responses from the schemas of their APIs alone.

use bytes::Bytes;
use kauri_protocol::{
    api::ApiKey,
    header::{RequestHeader, ResponseHeader},
    messages,
    schema::{Field, Struct, Type},
    wire::{Reader, Writer},
};

use super::ordinary::Known;

/// The value of a field. For an array it is the number of elements.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Number(i64),
    /// Also strings and UUIDs.
    Bytes(Bytes),
}

/// How a field differs from the ordinary request. The *position* counts the elements of a long array, or the requests
/// of a flood.
#[derive(Clone)]
pub(super) enum Change {
    Set(Value),
    /// Another value at each position.
    Distinct,
    /// (position + first) * step
    Steps {
        first: i64,
        step: i64,
    },
}

/// A place in a request, such as `.topics[].name`.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) path: String,
    pub(super) type_: Type,
    pub(super) is_nullable: bool,
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) api: ApiKey,
    pub(super) version: i16,
    /// By path. The last change of a path counts.
    pub(super) changes: Vec<(String, Change)>,
    /// How many connections send it at once.
    pub(super) copies: i64,
    /// The changes in words.
    pub(super) label: String,
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Bytes(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl Request {
    pub(super) fn ordinary(api: ApiKey) -> Self {
        Self { api, version: api.api().supported.max, changes: Vec::new(), copies: 1, label: api.api().name.into() }
    }

    pub(super) fn with(&self, site: &Site, label: impl std::fmt::Display, change: Change) -> Self {
        let changes = self.changes.iter().cloned().chain([(site.path.clone(), change)]).collect();
        Self { changes, label: format!("{} {}={label}", self.label, site.path), ..*self }
    }

    pub(super) fn with_number(&self, site: &Site, number: i64) -> Self {
        self.with(site, number, Change::Set(Value::Number(number)))
    }

    pub(super) fn sites(&self) -> Vec<Site> {
        let mut sites = vec![Site {
            path: String::new(),
            type_: Type::Struct(messages::Request::schema(self.api)),
            is_nullable: false,
        }];
        for next in 0.. {
            let Some(site) = sites.get(next) else { break };
            sites.extend(self.parts(site));
        }
        sites
    }

    /// The fields of a structure, or the element of an array.
    fn parts(&self, Site { path, type_, .. }: &Site) -> Vec<Site> {
        let part = |field: &Field| {
            let has_null = match field.type_ {
                Type::String { nullable } | Type::Bytes { nullable } | Type::Array { nullable, .. } => nullable,
                other => matches!(other, Type::NullableStruct(_)),
            };
            let is_nullable = has_null && field.presence.nullable.contains(self.version);
            Site { path: format!("{path}.{}", field.name), type_: field.type_, is_nullable }
        };
        match *type_ {
            Type::Array { element, .. } => {
                vec![Site { path: format!("{path}[]"), type_: *element, is_nullable: false }]
            }
            Type::Struct(inner) | Type::NullableStruct(inner) => self.fields(inner).map(part).collect(),
            _ => Vec::new(),
        }
    }

    fn fields(&self, of: &Struct) -> impl Iterator<Item = &'static Field> {
        of.fields.iter().filter(|field| field.presence.tag.is_none() && field.presence.versions.contains(self.version))
    }

    pub(super) fn change(&self, path: &str) -> Option<&Change> {
        self.changes.iter().rfind(|(changed, _)| changed == path).map(|(_, change)| change)
    }

    /// A frame for each copy, without its length.
    pub(super) fn frames(&self, known: &Known, client_id: &str) -> Vec<Bytes> {
        let body = self.resolve(known, &self.sites()[0]);
        let frame = |position| {
            let (mut out, client_id) = (Writer::new(), Some(client_id.into()));
            let header = RequestHeader { api_key: self.api, api_version: self.version, correlation_id: 0, client_id };
            header.encode(&mut out).unwrap();
            body.write(position, self.api.api().is_flexible(self.version), &mut out);
            out.into_bytes()
        };
        (0..self.copies).map(frame).collect()
    }

    fn resolve(&self, known: &Known, site: &Site) -> Resolved {
        let is_container = matches!(site.type_, Type::Array { .. } | Type::NullableStruct(_));
        let is_inside = |path: &str| path.strip_prefix(&site.path).is_some_and(|rest| rest.starts_with(['.', '[']));
        let is_needed =
            self.changes.iter().any(|(path, it)| is_inside(path) && !matches!(it, Change::Set(Value::Null)));
        let value = if is_container && is_needed { Value::Number(1) } else { known.value(self, site) };
        let parts = self.parts(site).iter().map(|part| self.resolve(known, part)).collect();
        Resolved { type_: site.type_, value, change: self.change(&site.path).cloned(), parts }
    }

    /// Passes the name and the value of each plain field of the response to `visit`.
    pub(super) fn read_response(&self, frame: &Bytes, visit: &mut dyn FnMut(&'static str, Value)) {
        let mut reader = Reader::new(frame.slice(4..));
        ResponseHeader::decode(&mut reader, self.api, self.version).unwrap();
        self.read(&mut reader, "", Type::Struct(messages::Response::schema(self.api)), visit);
    }

    fn read(&self, from: &mut Reader, name: &'static str, type_: Type, visit: &mut dyn FnMut(&'static str, Value)) {
        let is_flexible = self.api.api().is_flexible(self.version);
        let length = match type_ {
            Type::Bool | Type::Int8 => return visit(name, Value::Number(from.i8().unwrap().into())),
            Type::Int16 | Type::Uint16 => return visit(name, Value::Number(from.i16().unwrap().into())),
            Type::Int32 | Type::Uint32 => return visit(name, Value::Number(from.i32().unwrap().into())),
            Type::Int64 | Type::Float64 => return visit(name, Value::Number(from.i64().unwrap())),
            Type::Uuid => Some(16),
            Type::String { .. } => from.string_length(is_flexible).unwrap(),
            Type::Bytes { .. } => from.length(is_flexible).unwrap(),
            Type::Array { element, .. } => {
                let count = from.length(is_flexible).unwrap().unwrap_or(0);
                return (0..count).for_each(|_| self.read(from, name, *element, visit));
            }
            Type::NullableStruct(_) if from.i8().unwrap() < 0 => None,
            Type::Struct(inner) | Type::NullableStruct(inner) => {
                self.fields(inner).for_each(|field| self.read(from, field.name, field.type_, visit));
                if is_flexible {
                    from.tagged_fields(|_, _| Ok(false)).unwrap();
                }
                None
            }
        };
        if let Some(length) = length {
            visit(name, Value::Bytes(from.bytes(length).unwrap()));
        }
    }
}

/// A site with its ordinary value, so that a long array looks that up once.
struct Resolved {
    type_: Type,
    value: Value,
    change: Option<Change>,
    parts: Vec<Self>,
}

impl Resolved {
    fn write(&self, position: i64, is_flexible: bool, out: &mut Writer) {
        let value = match (&self.change, &self.value) {
            (Some(Change::Set(value)), _) | (None, value) => value.clone(),
            (Some(Change::Steps { first, step }), _) => Value::Number((position + first) * step),
            (Some(Change::Distinct), value) if position == 0 => value.clone(),
            (Some(Change::Distinct), Value::Number(number)) => Value::Number(number + position),
            (Some(Change::Distinct), _) => position.to_string().as_str().into(),
        };
        let (number, bytes) = match &value {
            Value::Null => (-1, None),
            Value::Number(number) => (*number, None),
            Value::Bytes(bytes) => (0, Some(&bytes[..])),
        };
        match self.type_ {
            Type::Bool | Type::Int8 => out.put_i8(number as i8),
            Type::Int16 | Type::Uint16 => out.put_i16(number as i16),
            Type::Int32 | Type::Uint32 => out.put_i32(number as i32),
            Type::Int64 => out.put_i64(number),
            Type::Float64 => out.put_f64(number as f64),
            Type::Uuid => {}
            Type::String { .. } => out.put_string_length(bytes.map(<[u8]>::len), is_flexible).unwrap(),
            Type::Bytes { .. } => out.put_length(bytes.map(<[u8]>::len), is_flexible).unwrap(),
            Type::Array { .. } => {
                out.put_length(number.try_into().ok(), is_flexible).unwrap();
                (0..number).for_each(|index| self.parts[0].write(position + index, is_flexible, out));
            }
            Type::NullableStruct(_) if number < 0 => out.put_i8(-1),
            Type::Struct(_) | Type::NullableStruct(_) => {
                if matches!(self.type_, Type::NullableStruct(_)) {
                    out.put_i8(1);
                }
                self.parts.iter().for_each(|part| part.write(position, is_flexible, out));
                if is_flexible {
                    out.put_unsigned_varint(0);
                }
            }
        }
        out.put_slice(bytes.unwrap_or_default());
    }
}
