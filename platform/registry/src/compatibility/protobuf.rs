//! The changes of a Protobuf schema that Confluent's registry refuses, also in the messages that it imports.

use std::collections::BTreeSet;

use kauri_schema::protobuf::reflect::{
    Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, OneofDescriptor,
};

use super::{REASONS_MAX, Steps};

pub(super) fn reasons(reader: &FileDescriptor, writer: &FileDescriptor, steps: &mut Steps) -> Vec<String> {
    if reader.package_name() != writer.package_name() {
        return vec![format!("the package `{}` differs from `{}`", reader.package_name(), writer.package_name())];
    }
    let (mut reasons, mut open, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for written in writer.parent_pool().all_messages().filter(|it| it.parent_file() == *writer && !it.is_map_entry()) {
        match reader.parent_pool().get_message_by_name(written.full_name()) {
            Some(own) => open.push((own, written)),
            None => reasons.push(format!("the reader lacks the message {}", written.full_name())),
        }
    }
    while let Some((own, written)) = open.pop().filter(|_| reasons.len() < REASONS_MAX) {
        if seen.insert([&own, &written].map(|it| it.full_name().to_owned()))
            && steps.take(1 + own.fields().len() + written.fields().len())
        {
            compare(&own, &written, &mut open, &mut reasons);
        }
    }
    reasons
}

fn compare(
    own: &MessageDescriptor,
    written: &MessageDescriptor,
    open: &mut Vec<(MessageDescriptor, MessageDescriptor)>,
    reasons: &mut Vec<String>,
) {
    let mut refuse = |field: &FieldDescriptor, rule: &str| {
        reasons.push(format!("field `{}` = {}: {rule}", field.full_name(), field.number()));
    };
    let is_required = |field: &FieldDescriptor| field.cardinality() == Cardinality::Required;
    for field in own.fields().filter(|it| is_required(it) && written.get_field(it.number()).is_none()) {
        refuse(&field, "it is required, and the writer lacks it");
    }
    for old in written.fields() {
        let Some(new) = own.get_field(old.number()) else {
            if is_required(&old) || oneof(&old).is_some() {
                refuse(
                    &old,
                    &format!(
                        "it is {}, and the reader lacks it",
                        if is_required(&old) { "required" } else { "in a oneof" }
                    ),
                );
            }
            continue;
        };
        match (new.kind(), old.kind()) {
            (Kind::Message(one), Kind::Message(other))
                if (one.full_name() == other.full_name() || new.is_map() && old.is_map())
                    && new.is_group() == old.is_group() =>
            {
                open.push((one, other));
            }
            (one, other) if encoding(&one).is_none() || encoding(&one) != encoding(&other) => {
                refuse(&new, &format!("{other:?} cannot be read as {one:?}"));
            }
            (kind, _) if !matches!(kind, Kind::String | Kind::Bytes) && new.is_list() != old.is_list() => {
                refuse(&new, "a numeric field is repeated in only one of the schemas");
            }
            _ => {}
        }
        if is_required(&new) != is_required(&old) {
            refuse(&new, "it is required in only one of the schemas");
        }
    }
    // The reader would drop all but one of the fields that the writer can set together.
    for group in own.oneofs() {
        let known = Vec::from_iter(group.fields().filter_map(|it| written.get_field(it.number())));
        if let Some(pair) =
            known.windows(2).find(|pair| oneof(&pair[0]).is_none() || oneof(&pair[0]) != oneof(&pair[1]))
        {
            refuse(
                &pair[1],
                &format!("it shares the oneof {} with `{}`, and the writer can set both", group.name(), pair[0].name()),
            );
        }
    }
}

/// The oneof that the text declares. proto3 makes another for each optional field.
fn oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    field.containing_oneof().filter(|_| !field.field_descriptor_proto().proto3_optional())
}

/// Scalar types with the same encoding can replace each other.
fn encoding(kind: &Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => "varint",
        Kind::Sint32 | Kind::Sint64 => "zigzag",
        Kind::Fixed32 | Kind::Sfixed32 => "fixed32",
        Kind::Fixed64 | Kind::Sfixed64 => "fixed64",
        Kind::String | Kind::Bytes => "bytes",
        Kind::Float => "float",
        Kind::Double => "double",
        Kind::Message(_) => return None,
    })
}
