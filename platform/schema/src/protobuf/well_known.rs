//! The well-known types that have a form of their own in Protobuf's JSON.
//!
//! Invariant: a message counts as one only if it has the fields of Google's, because a schema may define any name.

use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor,
    prost_types::{Duration, FieldMask},
};

use super::print::{camel_case, type_name};

/// The range of a `Duration`: 10,000 years.
const SECONDS_MAX: u64 = 315_576_000_000;
const NANOS_MAX: u32 = 999_999_999;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum WellKnown {
    Any,
    Duration,
    FieldMask,
    /// `Struct` and `ListValue` are the value of their only field.
    Collection,
    Value,
}

impl WellKnown {
    pub(super) fn of(message: &MessageDescriptor) -> Option<Self> {
        let found = match message.full_name().strip_prefix("google.protobuf.")? {
            "Any" => Self::Any,
            "Duration" => Self::Duration,
            "FieldMask" => Self::FieldMask,
            "Struct" | "ListValue" => Self::Collection,
            "Value" => Self::Value,
            _ => return None,
        };
        let original = DescriptorPool::global().get_message_by_name(message.full_name())?;
        let shape = |it: FieldDescriptor| (it.number(), it.is_list(), it.is_map(), type_name(&it.kind()));
        message.fields().map(shape).eq(original.fields().map(shape)).then_some(found)
    }
}

/// Whether JSON's null is a value of the type. Otherwise it leaves a field unset.
pub(super) fn holds_null(kind: &Kind) -> bool {
    kind.as_enum().is_some_and(|it| it.full_name() == "google.protobuf.NullValue")
        || kind.as_message().and_then(WellKnown::of) == Some(WellKnown::Value)
}

/// The type of what an `Any` holds, if it is in the schema, in an import, or well known. Nothing is fetched.
pub(super) fn packed_type(any: &MessageDescriptor, url: &str) -> Option<MessageDescriptor> {
    let (_, name) = url.rsplit_once('/')?;
    let well_known = || name.starts_with("google.protobuf.").then(DescriptorPool::global)?.get_message_by_name(name);
    any.parent_pool().get_message_by_name(name).or_else(well_known)
}

/// `None` if it is not valid, so that no text would give the same fields.
pub(super) fn print_duration(message: &DynamicMessage) -> Option<String> {
    let Duration { seconds, nanos } = message.transcode_to().ok()?;
    let has_two_signs = seconds.signum() * i64::from(nanos) < 0;
    if has_two_signs || seconds.unsigned_abs() > SECONDS_MAX || nanos.unsigned_abs() > NANOS_MAX {
        return None;
    }
    let sign = if seconds < 0 || nanos < 0 { "-" } else { "" };
    let fraction = format!(".{:09}", nanos.unsigned_abs());
    Some(format!("{sign}{}{}s", seconds.unsigned_abs(), fraction.trim_end_matches("000").trim_end_matches('.')))
}

pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let number = text.strip_prefix('-').unwrap_or(text).strip_suffix('s')?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() > 9 || !whole.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit()) {
        return None;
    }
    let seconds = whole.parse::<i64>().ok().filter(|seconds| seconds.unsigned_abs() <= SECONDS_MAX)?;
    let nanos = format!("{fraction:0<9}").parse::<i32>().ok()?;
    Some(Duration { seconds: i64::from(sign) * seconds, nanos: sign * nanos })
}

/// `None` if the text would be parsed as other paths, as for `line_1`.
pub(super) fn print_mask(message: &DynamicMessage) -> Option<String> {
    let mask: FieldMask = message.transcode_to().ok()?;
    let text = camel_case(&mask.paths.join(","));
    (parse_mask(&text) == mask).then_some(text)
}

pub(super) fn parse_mask(text: &str) -> FieldMask {
    let mut paths = String::new();
    for letter in text.chars() {
        paths.extend(letter.is_ascii_uppercase().then_some('_'));
        paths.push(letter.to_ascii_lowercase());
    }
    FieldMask { paths: paths.split(',').filter(|path| !path.is_empty()).map(str::to_owned).collect() }
}
