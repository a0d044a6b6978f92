//! Protobuf schemas, as text or as a descriptor in Base64.
//!
//! Invariant: an import is a reference or is built in, and never reaches a file.

mod canonical;
mod options;
mod print;
mod read;
mod record;
mod tokens;
mod well_known;
mod write;

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
pub use prost_reflect as reflect;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FileDescriptor, MessageDescriptor, ReflectMessage, Value,
    prost::Message,
    prost_types::{
        DescriptorProto, FileDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use self::tokens::tokens;
pub(crate) use self::{
    canonical::canonical,
    read::read,
    record::{check_fields, check_kept, open, write_indexes},
    write::write,
};
pub use self::{
    print::print,
    record::{TIMESTAMP, wrapped},
};
use crate::{
    Budget, DEPTH_MAX, Error, Format, NAME_BYTES_MAX, Reference,
    error::brief,
    schema::{by_name, guarded, too_deep},
};

/// The name that Confluent's registry gives to the file of a schema.
const OWN_NAME: &str = "default";
const IMPORT_STEPS_MAX: usize = 100_000;
/// Confluent's converter uses the options of this file without importing it.
const META: &str = "confluent/meta.proto";
const NO_EDITIONS: &str = "editions are not supported; use proto2 or proto3";

pub(crate) fn parse(text: &str, used: &[(&str, &str)]) -> Result<FileDescriptor, String> {
    Ok(Files::parse(text, used)?.pool.get_file_by_name(OWN_NAME).expect("the file was added"))
}

/// Whether a schema has options that its descriptor, and so its [print], lacks.
pub fn has_unresolved_options(text: &str, used: &[(&Reference, &str)]) -> bool {
    // Only the names of extensions are in parentheses, and most schemas need no second parse.
    let search = || {
        let used = by_name(Format::Protobuf, used)?;
        Ok(Files::parse(text, &used)?.unresolved.contains_key(OWN_NAME))
    };
    text.contains('(') && guarded(search) == Ok(true)
}

/// The descriptor in a schema that is given in Base64.
pub fn descriptor_bytes(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text).ok()
}

/// A message of the file by its name, with or without the package, or else the first one.
pub(crate) fn find(file: &FileDescriptor, name: Option<&str>) -> Result<MessageDescriptor, Error> {
    let own = |name: &str| file.parent_pool().get_message_by_name(name).filter(|it| it.parent_file() == *file);
    let found = match name {
        Some(name) => own(name).or_else(|| own(&format!("{}.{name}", file.package_name()))),
        None => file.messages().next(),
    };
    found.ok_or_else(|| Error::Invalid(format!("the schema has no message {}", name.unwrap_or("at all"))))
}

/// A schema and the files that it imports.
struct Files<'a> {
    pool: DescriptorPool,
    /// The texts of the references that are not yet in the pool, or on their way there.
    unused: BTreeMap<&'a str, &'a str>,
    options: Options,
    /// By file, the canonical form of the options that its descriptor lacks.
    unresolved: BTreeMap<String, String>,
}

#[derive(Clone, Copy)]
enum Options {
    MustResolve,
    /// This costs a copy of the pool for each file.
    NeedNotResolve,
}

impl<'a> Files<'a> {
    fn parse(text: &str, used: &[(&'a str, &'a str)]) -> Result<Self, String> {
        if used.iter().any(|(name, _)| *name == OWN_NAME) {
            return Err(format!("no reference may have the name {OWN_NAME}"));
        }
        let attempt = |options| {
            let unused = used.iter().copied().collect();
            let mut files = Self { pool: DescriptorPool::new(), unused, options, unresolved: BTreeMap::new() };
            files.add(OWN_NAME, text).map(|()| files)
        };
        attempt(Options::MustResolve).or_else(|_| attempt(Options::NeedNotResolve))
    }

    fn add(&mut self, name: &str, text: &str) -> Result<(), String> {
        let binary = descriptor_bytes(text);
        let file = match &binary {
            Some(bytes) => {
                record::charge(
                    &FileDescriptorProto::default().descriptor(),
                    &mut &bytes[..],
                    0,
                    &mut Budget::default(),
                )?;
                FileDescriptorProto::decode(&bytes[..]).map_err(brief)?
            }
            None => parse_text(name, text)?,
        };
        if !matches!(file.syntax.as_deref(), None | Some("proto2" | "proto3")) {
            return Err(NO_EDITIONS.to_owned());
        }
        if !file.package().is_empty() {
            file.package().split('.').try_for_each(check_identifier)?;
        }
        file.message_type.iter().try_for_each(check_maps)?;
        check_names(&file.transcode_to_dynamic(), file.package().len(), binary.is_some())?;
        file.dependency.iter().try_for_each(|import| match self.unused.remove(&**import) {
            Some(text) => self.add(import, text).map_err(|why| format!("in {import}: {why}")),
            None => add_built_in(&mut self.pool, import),
        })?;
        check_public_imports(&self.pool, &file)?;
        match (binary, self.options) {
            (Some(mut bytes), _) => {
                // Only the bytes have the options that are extensions. A later name replaces the earlier one.
                bytes.extend(FileDescriptorProto { name: Some(name.to_owned()), ..Default::default() }.encode_to_vec());
                self.pool.decode_file_descriptor_proto(&bytes[..]).map_err(brief)
            }
            (None, Options::MustResolve) => self.pool.add_file_descriptor_proto(file).map_err(brief),
            (None, Options::NeedNotResolve) => self.add_with_any_options(file),
        }
    }

    fn add_with_any_options(&mut self, mut file: FileDescriptorProto) -> Result<(), String> {
        // A pool that has refused a file may have lost extensions, so each attempt has a copy.
        let attempt = |import: Option<&str>| {
            let mut pool = self.pool.clone();
            let mut file = file.clone();
            if let Some(import) = import {
                add_built_in(&mut pool, import).ok()?;
                file.dependency.push(import.to_owned());
            }
            pool.add_file_descriptor_proto(file).ok().map(|()| pool)
        };
        if let Some(pool) = attempt(None).or_else(|| attempt(Some(META))) {
            self.pool = pool;
            return Ok(());
        }
        self.unresolved.insert(file.name().to_owned(), options::take_custom(&mut file)?);
        self.pool.add_file_descriptor_proto(file).map_err(brief)
    }
}

fn parse_text(name: &str, text: &str) -> Result<FileDescriptorProto, String> {
    if tokens(text).next().is_some_and(|first| first.text == "edition") {
        return Err(NO_EDITIONS.to_owned());
    }
    let text = &*options::expand_lists(text)?;
    check_nesting(text)?;
    let file = protox_parse::parse(name, text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or(text);
        brief(format!("line {}: {error}", 1 + before.matches('\n').count()))
    })?;
    Ok(FileDescriptorProto { source_code_info: None, ..file })
}

fn add_built_in(pool: &mut DescriptorPool, name: &str) -> Result<(), String> {
    if pool.get_file_by_name(name).is_some() {
        return Ok(());
    }
    let file = match (well_known_file(name), built_in_text(name)) {
        (Some(file), _) => FileDescriptorProto { source_code_info: None, ..file.file_descriptor_proto().clone() },
        (None, Some(text)) => parse_text(name, &text)?,
        (None, None) => return Err(brief(format!("the import {name} is not among its references"))),
    };
    file.dependency.iter().try_for_each(|import| add_built_in(pool, import))?;
    pool.add_file_descriptor_proto(file).map_err(brief)
}

fn is_built_in(name: &str) -> bool {
    well_known_file(name).is_some() || built_in_text(name).is_some()
}

fn well_known_file(name: &str) -> Option<FileDescriptor> {
    name.starts_with("google/protobuf/").then(DescriptorPool::global)?.get_file_by_name(name)
}

fn built_in_text(name: &str) -> Option<String> {
    let (directory, _) = name.rsplit_once('/')?;
    let mut files = include_str!("built_in.proto").split("\n// ");
    let body = files.find_map(|file| file.strip_prefix(name)?.strip_prefix('\n'))?;
    Some(format!("syntax = \"proto3\"; package {};\n{body}", directory.replace('/', ".")))
}

fn check_nesting(text: &str) -> Result<(), String> {
    let mut depth = 0_usize;
    for token in tokens(text) {
        match token.text {
            "{" | "<" | "[" if depth == DEPTH_MAX => return Err(too_deep()),
            "{" | "<" | "[" => depth += 1,
            "}" | ">" | "]" => depth = depth.saturating_sub(1),
            "#" => return Err("it has a # outside of a string; comments begin with //".to_owned()),
            _ => {}
        }
    }
    Ok(())
}

/// prost-reflect follows each path of public imports, and their count can double with each file.
fn check_public_imports(pool: &DescriptorPool, file: &FileDescriptorProto) -> Result<(), String> {
    let (mut open, mut steps) = (Vec::from_iter(file.dependency.iter().filter_map(|it| pool.get_file_by_name(it))), 0);
    while let Some(import) = open.pop() {
        let proto = import.file_descriptor_proto();
        steps += proto.dependency.len() * (1 + proto.public_dependency.len());
        if steps > IMPORT_STEPS_MAX {
            return Err("its public imports repeat each other too often".to_owned());
        }
        open.extend(import.public_dependencies());
    }
    Ok(())
}

/// A descriptor may have any text as a name, and prost-reflect panics if it cannot look that up.
fn check_identifier(name: &str) -> Result<(), String> {
    let is_valid = !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
    if is_valid { Ok(()) } else { Err(brief(format!("`{name}` is no valid name"))) }
}

/// prost-reflect trusts the option `map_entry`, and panics when it decodes an entry of another shape.
fn check_maps(message: &DescriptorProto) -> Result<(), String> {
    let is_entry = message.options.as_ref().is_some_and(|options| {
        let set = options.uninterpreted_option.iter().filter(|it| it.identifier_value() != "false");
        options.map_entry() || set.flat_map(|it| &it.name).any(|it| it.name_part.ends_with("map_entry"))
    });
    let field = |number| message.field.iter().find(|it| it.number() == number && it.label() != Label::Repeated);
    let others = [Type::Double, Type::Float, Type::Bytes, Type::Enum, Type::Message, Type::Group];
    let has_key = field(1).is_some_and(|key| key.type_name().is_empty() && !others.contains(&key.r#type()));
    if is_entry && !(has_key && field(2).is_some() && message.field.len() == 2) {
        return Err(brief(format!("{} is no valid entry of a map", message.name())));
    }
    message.nested_type.iter().try_for_each(check_maps)
}

/// Bounds full names and the paths of options in a part of a descriptor.
fn check_names(part: &DynamicMessage, mut bytes: usize, is_binary: bool) -> Result<(), String> {
    match part.get_field_by_name("name").as_deref() {
        Some(Value::String(_)) if part.descriptor().name() == "FileDescriptorProto" => {}
        Some(Value::String(name)) => bytes += check_identifier(name).map(|()| name.len())?,
        // Only an option that is not interpreted has a list as its name. Its text would pass by `check_nesting`.
        Some(Value::List(_)) if is_binary => return Err("it has an option that is not interpreted".to_owned()),
        Some(Value::List(path)) if path.len() > DEPTH_MAX / 4 => {
            return Err("the name of an option is too long".to_owned());
        }
        _ => {}
    }
    if bytes > NAME_BYTES_MAX {
        return Err(format!("a full name has more than {NAME_BYTES_MAX} bytes"));
    }
    let values = part.fields().flat_map(|(_, value)| value.as_list().unwrap_or(std::slice::from_ref(value)));
    values.filter_map(Value::as_message).try_for_each(|part| check_names(part, bytes, is_binary))
}
