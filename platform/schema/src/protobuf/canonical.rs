//! The canonical form of a Protobuf schema and of the files that it imports.
//!
//! Invariant: each message keeps its index, by which records name it, and each enum its first value, which is its
//! default. As in a descriptor, the entries of maps count for the indexes of the messages after them.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    ServiceDescriptor, Value,
};

use super::{
    Files, META, is_built_in,
    print::{assignments, literals, type_name},
};
use crate::Canonical;

pub(crate) fn canonical(text: &str, used: &[(&str, &str)]) -> Result<Canonical, String> {
    let files = Files::parse(text, used)?;
    Ok(Canonical { exact: form(&files, Detail::Exact), normalized: form(&files, Detail::Normalized) })
}

#[derive(Clone, Copy, PartialEq)]
enum Detail {
    /// Imports, fields, values and methods keep their order.
    Exact,
    Normalized,
    /// Without options, too.
    Encoding,
}

fn form(files: &Files<'_>, detail: Detail) -> String {
    let mut printer = Printer { detail, built_in: Vec::new() };
    let mut parts = Vec::new();
    for file in files.pool.files().filter(|file| !is_built_in(file.name())) {
        let unresolved = files.unresolved.get(file.name()).map_or("", String::as_str);
        parts.push(format!("{} {unresolved}", printer.file(&file)));
    }
    // Some clients register the well-known files, in any release of them. Only the types that fields have count.
    printer.detail = Detail::Encoding;
    let mut seen = BTreeSet::new();
    while let Some(kind) = printer.built_in.pop() {
        let name = type_name(&kind);
        if seen.insert(name.clone()) {
            parts.extend(kind.as_message().map(|message| format!("{name} {}", printer.fields(message))));
            parts.extend(kind.as_enum().map(|it| format!("{name} {}", printer.values(it))));
        }
    }
    sorted(parts)
}

struct Printer {
    detail: Detail,
    /// The types of fields that are in built-in files.
    built_in: Vec<Kind>,
}

impl Printer {
    fn file(&mut self, file: &FileDescriptor) -> String {
        let proto = file.file_descriptor_proto();
        let public = BTreeSet::from_iter(&proto.public_dependency);
        // Java prints public imports after the others, and weak ones as ordinary ones.
        let imports = |is_public: bool| {
            let all = proto.dependency.iter().zip(0..).filter(|(name, _)| *name != META);
            self.listed(all.filter(|(_, at)| public.contains(at) == is_public).map(|(name, _)| format!("{name:?}")))
        };
        block([
            format!("file {:?} {:?} {}", file.name(), file.syntax(), file.package_name()),
            imports(false),
            imports(true),
            self.options(&file.options()),
            self.messages(file.messages().collect()),
            sorted(file.enums().map(|it| self.enumeration(&it))),
            sorted(file.extensions().map(|it| self.extension(&it))),
            sorted(file.services().map(|it| self.service(&it))),
        ])
    }

    fn messages(&mut self, all: Vec<MessageDescriptor>) -> String {
        sorted(all.into_iter().enumerate().map(|(index, message)| {
            let inclusive = |range: std::ops::Range<u32>| i64::from(range.start)..=i64::from(range.end) - 1;
            // No record is the entry of a map.
            let index = (!message.is_map_entry()).then_some(index);
            block([
                format!("message {} {index:?}", message.name()),
                self.options(&message.options()),
                self.fields(&message),
                self.messages(message.child_messages().collect()),
                sorted(message.child_enums().map(|it| self.enumeration(&it))),
                sorted(message.child_extensions().map(|it| self.extension(&it))),
                ranges(message.extension_ranges().map(inclusive)),
                ranges(message.reserved_ranges().map(inclusive)),
                sorted(message.reserved_names().map(|name| format!("{name:?}"))),
            ])
        }))
    }

    /// Java prints oneofs and groups after the other fields.
    fn fields(&mut self, message: &MessageDescriptor) -> String {
        let declared = message.descriptor_proto().field.iter().filter_map(|it| message.get_field_by_name(it.name()));
        let mut declared = Vec::from_iter(declared);
        declared.sort_by_key(FieldDescriptor::is_group);
        let mut by_oneof = BTreeMap::<Option<i32>, Vec<FieldDescriptor>>::new();
        for field in declared {
            let proto = field.field_descriptor_proto();
            by_oneof.entry(proto.oneof_index.filter(|_| !proto.proto3_optional())).or_default().push(field);
        }
        sorted(by_oneof.into_iter().map(|(index, fields)| {
            let oneof = index.and(fields[0].containing_oneof());
            let head = oneof.map(|it| format!("oneof {} {}", it.name(), self.options(&it.options())));
            let fields = Vec::from_iter(fields.iter().map(|field| self.field(field)));
            head.unwrap_or_default() + &self.listed(fields)
        }))
    }

    fn field(&mut self, field: &FieldDescriptor) -> String {
        let proto = field.field_descriptor_proto();
        let default = proto.default_value.as_ref().map(|_| Value::default_value_for_field(field));
        block([
            format!("{} {} {:?}", field.number(), field.name(), field.json_name()),
            format!("{:?} {} {}", field.cardinality(), proto.proto3_optional(), field.is_group()),
            self.of_type(field.kind(), default),
            self.options(&field.options()),
        ])
    }

    fn extension(&mut self, field: &ExtensionDescriptor) -> String {
        let proto = field.field_descriptor_proto();
        let default = proto.default_value.as_ref().map(|_| Value::default_value_for_extension(field));
        block([
            format!("{} {} {}", field.containing_message().full_name(), field.number(), field.name()),
            format!("{:?} {}", field.cardinality(), field.is_group()),
            self.of_type(field.kind(), default),
            self.options(&field.options()),
        ])
    }

    fn of_type(&mut self, kind: Kind, default: Option<Value>) -> String {
        let form = type_name(&kind) + &block(default.into_iter().flat_map(|value| literals(&kind, &value)));
        let file = kind.as_message().map(MessageDescriptor::parent_file);
        let file = file.or(kind.as_enum().map(EnumDescriptor::parent_file));
        if file.is_some_and(|file| is_built_in(file.name())) {
            self.built_in.push(kind);
        }
        form
    }

    fn enumeration(&self, it: &EnumDescriptor) -> String {
        block([
            format!("enum {}", it.name()),
            self.options(&it.options()),
            self.values(it),
            ranges(it.reserved_ranges().map(|range| i64::from(*range.start())..=i64::from(*range.end()))),
            sorted(it.reserved_names().map(|name| format!("{name:?}"))),
        ])
    }

    fn values(&self, it: &EnumDescriptor) -> String {
        let declared = it.enum_descriptor_proto().value.iter().filter_map(|value| it.get_value_by_name(value.name()));
        let mut values = Vec::from_iter(declared);
        if let Some(rest) = values.get_mut(1..).filter(|_| self.detail != Detail::Exact) {
            // The sort is stable, because a number is read as the first of its names.
            rest.sort_by_key(prost_reflect::EnumValueDescriptor::number);
        }
        block(values.iter().map(|it| format!("{} {} {}", it.number(), it.name(), self.options(&it.options()))))
    }

    fn service(&self, service: &ServiceDescriptor) -> String {
        let methods = service.methods().map(|it| {
            block([
                it.name().to_owned(),
                format!("{} {}", it.is_client_streaming(), it.input().full_name()),
                format!("{} {}", it.is_server_streaming(), it.output().full_name()),
                self.options(&it.options()),
            ])
        });
        block([format!("service {}", service.name()), self.options(&service.options()), self.listed(methods)])
    }

    fn options(&self, options: &DynamicMessage) -> String {
        match self.detail {
            Detail::Exact | Detail::Normalized => block(assignments(options)),
            Detail::Encoding => String::new(),
        }
    }

    fn listed(&self, parts: impl IntoIterator<Item = String>) -> String {
        match self.detail {
            Detail::Exact => block(parts),
            Detail::Normalized | Detail::Encoding => sorted(parts),
        }
    }
}

/// Ranges that touch are joined: `1, 2` is `1 to 2`.
fn ranges(all: impl Iterator<Item = std::ops::RangeInclusive<i64>>) -> String {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|range| *range.start());
    all.dedup_by(|next, last| {
        let touches = *next.start() <= last.end() + 1;
        if touches {
            *last = *last.start()..=*last.end().max(next.end());
        }
        touches
    });
    format!("{all:?}")
}

fn sorted(parts: impl IntoIterator<Item = String>) -> String {
    block(BTreeSet::from_iter(parts))
}

fn block(parts: impl IntoIterator<Item = String>) -> String {
    format!("{{{}}}", Vec::from_iter(parts).join(";"))
}
