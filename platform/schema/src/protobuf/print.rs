//! Prints a descriptor as the text of a `.proto` file.
//!
//! Invariant: parsing the text gives the same descriptor, with its messages in their order, because records name a
//! message by its position. Descriptors that mean the same give the same text.

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    Syntax, Value,
    prost_types::{
        FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

pub fn print(file: &FileDescriptor) -> String {
    let (proto, is_proto3) = (file.file_descriptor_proto(), file.syntax() == Syntax::Proto3);
    let mut out = Printer { text: String::new(), depth: 0, is_proto3 };
    out.line(&format!("syntax = \"proto{}\";", 2 + u8::from(is_proto3)));
    if !proto.package().is_empty() {
        out.line(&format!("package {};", proto.package()));
    }
    for (import, at) in proto.dependency.iter().zip(0..) {
        let kinds = [("public ", &proto.public_dependency), ("weak ", &proto.weak_dependency)];
        let kind = kinds.iter().find(|(_, all)| all.contains(&at)).map_or("", |(kind, _)| kind);
        out.line(&format!("import {kind}{};", quoted(import.as_bytes())));
    }
    out.options(&file.options());
    out.scope(&[], &Vec::from_iter(file.extensions()), &Vec::from_iter(file.messages()));
    file.enums().for_each(|it| out.enumeration(&it));
    for service in file.services() {
        out.block(&format!("service {}", service.name()), &service.options(), |out| {
            for it in service.methods() {
                let side = |is_stream, message: MessageDescriptor| {
                    format!("({}.{})", if is_stream { "stream " } else { "" }, message.full_name())
                };
                let (input, output) =
                    (side(it.is_client_streaming(), it.input()), side(it.is_server_streaming(), it.output()));
                out.block(&format!("rpc {}{input} returns {output}", it.name()), &it.options(), |_| {});
            }
        });
    }
    out.text
}

struct Printer {
    text: String,
    depth: usize,
    is_proto3: bool,
}

impl Printer {
    fn line(&mut self, line: &str) {
        self.text.extend([&"  ".repeat(self.depth), line, "\n"]);
    }

    fn block(&mut self, head: &str, options: &DynamicMessage, body: impl FnOnce(&mut Self)) {
        self.text.extend((self.depth == 0).then_some('\n'));
        self.line(&format!("{head} {{"));
        self.depth += 1;
        self.options(options);
        body(self);
        self.depth -= 1;
        self.line("}");
    }

    fn options(&mut self, options: &DynamicMessage) {
        assignments(options).iter().for_each(|option| self.line(&format!("option {option};")));
    }

    fn message(&mut self, head: &str, message: &MessageDescriptor) {
        self.block(head, &message.options(), |out| {
            let declared =
                message.descriptor_proto().field.iter().filter_map(|it| message.get_field_by_name(it.name()));
            let (extensions, nested) =
                (Vec::from_iter(message.child_extensions()), Vec::from_iter(message.child_messages()));
            out.scope(&Vec::from_iter(declared), &extensions, &nested);
            message.child_enums().for_each(|it| out.enumeration(&it));
            for (word, ranges) in [
                ("extensions", Vec::from_iter(message.extension_ranges())),
                ("reserved", message.reserved_ranges().collect()),
            ] {
                ranges.iter().for_each(|it| out.line(&format!("{word} {} to {};", it.start, it.end.saturating_sub(1))));
            }
            message.reserved_names().for_each(|name| out.line(&format!("reserved {};", quoted(name.as_bytes()))));
        });
    }

    /// A map or a group declares a message where it stands, so the messages before that one are printed before it.
    fn scope(
        &mut self,
        fields: &[FieldDescriptor],
        extensions: &[ExtensionDescriptor],
        mut messages: &[MessageDescriptor],
    ) {
        let mut declare = |out: &mut Self, kind: Option<Kind>| {
            let found = kind.and_then(|kind| messages.iter().position(|it| Some(it) == kind.as_message()));
            let Some(at) = found else { return false };
            messages[..at].iter().for_each(|it| out.message(&format!("message {}", it.name()), it));
            messages = &messages[at + 1..];
            true
        };
        let oneof =
            |it: &FieldDescriptor| it.containing_oneof().filter(|_| !it.field_descriptor_proto().proto3_optional());
        for run in fields.chunk_by(|one, other| oneof(one).is_some() && oneof(one) == oneof(other)) {
            let is_inline = |it: &FieldDescriptor| {
                let entry = |name: &str| camel_case(&format!("_{}_entry", it.name())) == name;
                it.is_group() || it.is_map() && it.kind().as_message().is_some_and(|message| entry(message.name()))
            };
            let inline = Vec::from_iter(run.iter().map(|it| declare(self, is_inline(it).then(|| it.kind()))));
            let all = |out: &mut Self| {
                run.iter().zip(inline).for_each(|(it, is_inline)| {
                    out.field(it.field_descriptor_proto(), &it.kind(), &it.options(), is_inline);
                });
            };
            match oneof(&run[0]) {
                Some(oneof) => self.block(&format!("oneof {}", oneof.name()), &oneof.options(), all),
                None => all(self),
            }
        }
        for it in extensions {
            let (is_inline, extended) = (declare(self, it.is_group().then(|| it.kind())), it.containing_message());
            self.block(&format!("extend .{}", extended.full_name()), &DynamicMessage::new(extended), |out| {
                out.field(it.field_descriptor_proto(), &it.kind(), &it.options(), is_inline);
            });
        }
        messages.iter().for_each(|it| self.message(&format!("message {}", it.name()), it));
    }

    fn field(&mut self, field: &FieldDescriptorProto, kind: &Kind, options: &DynamicMessage, is_inline: bool) {
        let label = match field.label() {
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional if field.proto3_optional() || !self.is_proto3 && field.oneof_index.is_none() => "optional ",
            Label::Optional => "",
        };
        let default = field.default_value.as_ref().map(|text| match kind {
            Kind::String => format!("default = {}", quoted(text.as_bytes())),
            // The descriptor has them with their escapes.
            Kind::Bytes => format!("default = \"{text}\""),
            _ => format!("default = {text}"),
        });
        let json_name =
            field.json_name.as_ref().filter(|it| **it != camel_case(field.name()) && field.extendee.is_none());
        let json_name = json_name.map(|name| format!("json_name = {}", quoted(name.as_bytes())));
        let rest =
            numbered(field.number(), &Vec::from_iter(default.into_iter().chain(json_name).chain(assignments(options))));
        match kind.as_message().filter(|_| is_inline) {
            Some(group) if field.r#type() == Type::Group => {
                self.message(&format!("{label}group {} {rest}", group.name()), group);
            }
            Some(entry) => {
                let types = Vec::from_iter(entry.fields().map(|it| type_name(&it.kind())));
                self.line(&format!("map<{}> {} {rest};", types.join(", "), field.name()));
            }
            None => self.line(&format!("{label}{} {} {rest};", type_name(kind), field.name())),
        }
    }

    fn enumeration(&mut self, it: &EnumDescriptor) {
        self.block(&format!("enum {}", it.name()), &it.options(), |out| {
            for value in it.enum_descriptor_proto().value.iter().filter_map(|value| it.get_value_by_name(value.name()))
            {
                out.line(&format!("{} {};", value.name(), numbered(value.number(), &assignments(&value.options()))));
            }
            it.reserved_ranges().for_each(|range| out.line(&format!("reserved {} to {};", range.start(), range.end())));
            it.reserved_names().for_each(|name| out.line(&format!("reserved {};", quoted(name.as_bytes()))));
        });
    }
}

fn numbered(number: i32, options: &[String]) -> String {
    if options.is_empty() { format!("= {number}") } else { format!("= {number} [{}]", options.join(", ")) }
}

pub(super) fn type_name(kind: &Kind) -> String {
    // Its debug form is the word of the language, or the full name.
    format!("{}{kind:?}", if matches!(kind, Kind::Message(_) | Kind::Enum(_)) { "." } else { "" })
}

pub(super) fn camel_case(name: &str) -> String {
    let after = [' '].into_iter().chain(name.chars());
    let letters = name.chars().zip(after).filter(|(letter, _)| *letter != '_');
    letters.map(|(letter, before)| if before == '_' { letter.to_ascii_uppercase() } else { letter }).collect()
}

fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}

pub(super) fn assignments(options: &DynamicMessage) -> Vec<String> {
    members(options, ["(.", ")"], " =")
}

/// Each field that is set, and each item of a repeated one. `brackets` enclose the name of an extension.
fn members(message: &DynamicMessage, brackets: [&str; 2], sign: &str) -> Vec<String> {
    let fields = message.fields().map(|(it, value)| (it.name().to_owned(), it.kind(), value));
    let extensions = message.extensions().map(|(it, value)| (brackets.join(it.full_name()), it.kind(), value));
    let all = fields.chain(extensions);
    all.flat_map(|(name, kind, value)| literals(&kind, value).into_iter().map(move |it| format!("{name}{sign} {it}")))
        .collect()
}

pub(super) fn literals(kind: &Kind, value: &Value) -> Vec<String> {
    vec![match value {
        Value::Bool(it) => it.to_string(),
        Value::I32(it) => it.to_string(),
        Value::I64(it) => it.to_string(),
        Value::U32(it) => it.to_string(),
        Value::U64(it) => it.to_string(),
        Value::F32(it) => format!("{it:?}").to_lowercase(),
        Value::F64(it) => format!("{it:?}").to_lowercase(),
        Value::String(text) => quoted(text.as_bytes()),
        Value::Bytes(bytes) => quoted(bytes),
        Value::EnumNumber(number) => {
            kind.as_enum().and_then(|it| it.get_value(*number)).map_or(number.to_string(), |it| it.name().to_owned())
        }
        Value::Message(message) => format!("{{ {} }}", members(message, ["[", "]"], ":").join(", ")),
        Value::List(items) => return items.iter().flat_map(|item| literals(kind, item)).collect(),
        Value::Map(entries) => {
            let kind = kind.as_message().expect("a map has entries").map_entry_value_field().kind();
            let sorted = std::collections::BTreeMap::from_iter(entries).into_iter();
            let text = |value: &Value| literals(&kind, value).concat();
            return sorted
                .map(|(key, it)| format!("{{ key: {}, value: {} }}", text(&key.clone().into()), text(it)))
                .collect();
        }
    }]
}
