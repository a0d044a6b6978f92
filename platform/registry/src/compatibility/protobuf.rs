//! The changes of a Protobuf schema that Confluent's registry refuses, also in the messages that it imports.
//!
//! Messages are matched by name, and fields by number.
//! Invariant: each pair of messages is compared once, so a recursive schema takes no recursion.

use std::collections::BTreeSet;

use kauri_schema::protobuf::reflect::{
    Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, OneofDescriptor,
};

use super::{REASONS_MAX, Steps};

pub(super) fn reasons(reader: &FileDescriptor, writer: &FileDescriptor, steps: &mut Steps) -> Vec<String> {
    if reader.package_name() != writer.package_name() {
        return vec![format!("the package `{}` differs from `{}`", reader.package_name(), writer.package_name())];
    }
    let mut comparison = Comparison::default();
    for written in writer.parent_pool().all_messages().filter(|it| it.parent_file() == *writer && !it.is_map_entry()) {
        match reader.parent_pool().get_message_by_name(written.full_name()) {
            Some(own) => comparison.open.push(Pair { own, written }),
            None => comparison.reasons.push(format!("the reader lacks the message {}", written.full_name())),
        }
    }
    let mut seen = BTreeSet::new();
    while let Some(Pair { own, written }) = comparison.open.pop().filter(|_| comparison.reasons.len() < REASONS_MAX) {
        let is_new = seen.insert([&own, &written].map(|it| it.full_name().to_owned()));
        if is_new && steps.take(1 + own.fields().len() + written.fields().len()) {
            comparison.compare_messages(&own, &written);
        }
    }
    comparison.reasons
}

#[derive(Default)]
struct Comparison {
    /// The pairs that are still to be compared.
    open: Vec<Pair>,
    reasons: Vec<String>,
}

/// A message of the reader that must read a message of the writer.
struct Pair {
    own: MessageDescriptor,
    written: MessageDescriptor,
}

impl Comparison {
    fn compare_messages(&mut self, own: &MessageDescriptor, written: &MessageDescriptor) {
        for field in own.fields().filter(|it| is_required(it) && written.get_field(it.number()).is_none()) {
            self.refuse(&field, "it is required, and the writer lacks it");
        }
        for field in written.fields() {
            match own.get_field(field.number()) {
                Some(own) => self.compare_fields(&own, &field),
                None if is_required(&field) => self.refuse(&field, "it is required, and the reader lacks it"),
                // The reader could not tell it from a oneof that is not set.
                None if oneof(&field).is_some() => self.refuse(&field, "it is in a oneof, and the reader lacks it"),
                None => {}
            }
        }
        own.oneofs().for_each(|group| self.compare_oneof(&group, written));
    }

    fn compare_fields(&mut self, own: &FieldDescriptor, written: &FieldDescriptor) {
        // The entry of a map is named after its field, which may be renamed.
        let are_maps = own.is_map() && written.is_map();
        match (own.kind(), written.kind()) {
            (Kind::Message(one), Kind::Message(other))
                if (one.full_name() == other.full_name() || are_maps) && own.is_group() == written.is_group() =>
            {
                self.open.push(Pair { own: one, written: other });
            }
            (one, other) if encoding(&one).is_none() || encoding(&one) != encoding(&other) => {
                self.refuse(own, &format!("{other:?} cannot be read as {one:?}"));
            }
            // Repeated numbers may be packed, which the reader of a single one does not take.
            (kind, _) if !matches!(kind, Kind::String | Kind::Bytes) && own.is_list() != written.is_list() => {
                self.refuse(own, "a numeric field is repeated in only one of the schemas");
            }
            _ => {}
        }
        if is_required(own) != is_required(written) {
            self.refuse(own, "it is required in only one of the schemas");
        }
    }

    /// The reader would drop all but one of the fields that the writer can set together.
    fn compare_oneof(&mut self, own: &OneofDescriptor, written: &MessageDescriptor) {
        let known = Vec::from_iter(own.fields().filter_map(|it| written.get_field(it.number())));
        let together = known.windows(2).find(|pair| oneof(&pair[0]).is_none() || oneof(&pair[0]) != oneof(&pair[1]));
        if let Some([first, second]) = together {
            let rule =
                format!("it shares the oneof {} with `{}`, and the writer can set both", own.name(), first.name());
            self.refuse(second, &rule);
        }
    }

    fn refuse(&mut self, field: &FieldDescriptor, rule: &str) {
        self.reasons.push(format!("field `{}` = {}: {rule}", field.full_name(), field.number()));
    }
}

fn is_required(field: &FieldDescriptor) -> bool {
    field.cardinality() == Cardinality::Required
}

/// The oneof that the text declares. proto3 makes another for each optional field.
fn oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    field.containing_oneof().filter(|_| !field.field_descriptor_proto().proto3_optional())
}

/// Scalar types with the same encoding can replace each other.
#[derive(PartialEq)]
enum Encoding {
    Varint,
    Zigzag,
    Fixed32,
    Fixed64,
    Bytes,
    Float,
    Double,
}

fn encoding(kind: &Kind) -> Option<Encoding> {
    Some(match kind {
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Encoding::Varint,
        Kind::Sint32 | Kind::Sint64 => Encoding::Zigzag,
        Kind::Fixed32 | Kind::Sfixed32 => Encoding::Fixed32,
        Kind::Fixed64 | Kind::Sfixed64 => Encoding::Fixed64,
        Kind::String | Kind::Bytes => Encoding::Bytes,
        Kind::Float => Encoding::Float,
        Kind::Double => Encoding::Double,
        Kind::Message(_) => return None,
    })
}
