//! What the keywords of one subschema say about the types and values of its documents.
//!
//! Invariant: a set of types or values may be too large, and is never too small.

use std::cmp::Ordering;

use kauri_schema::json::Node;
use serde_json::Value as Json;

/// A set of types, with one bit for each.
pub(super) type Types = u8;
const NULL: Types = 1;
const BOOLEAN: Types = 2;
const INTEGER: Types = 4;
/// With the numbers that are no integers.
const NUMBER: Types = INTEGER | 8;
const STRING: Types = 16;
const ARRAY: Types = 32;
pub(super) const OBJECT: Types = 64;
pub(super) const ANY: Types = 127;
pub(super) const NAMES: [(&str, Types); 7] = [
    ("null", NULL),
    ("boolean", BOOLEAN),
    ("integer", INTEGER),
    ("number", NUMBER),
    ("string", STRING),
    ("array", ARRAY),
    ("object", OBJECT),
];

pub(super) fn named(sorted: &[(String, usize)], name: &str) -> Option<usize> {
    sorted.binary_search_by(|(found, _)| found.as_str().cmp(name)).ok().map(|at| sorted[at].1)
}

pub(super) fn items(json: &Json) -> &[Json] {
    json.as_array().map_or(std::slice::from_ref(json), |items| items)
}

/// All documents that the node can accept, if it lists them.
pub(super) fn values(node: &Node) -> Option<&[Json]> {
    node.constraints.get("const").map(std::slice::from_ref).or(node.constraints.get("enum").map(items))
}

/// A float holds no large integer exactly.
pub(super) fn compare(one: &Json, other: &Json) -> Option<Ordering> {
    let integers = one.as_number()?.as_i128().zip(other.as_number()?.as_i128());
    let floats = one
        .as_f64()?
        .partial_cmp(&other.as_f64()?)
        .filter(|it| it.is_ne() || one == other || one.as_f64().is_some_and(|it| it.abs() < 1e15));
    integers.map(|(one, other)| one.cmp(&other)).or(floats)
}

pub(super) fn declared_types(node: &Node) -> Types {
    let of = |names| {
        NAMES.iter().filter(|(name, _)| items(names).iter().any(|it| it == name)).fold(0, |all, (_, it)| all | it)
    };
    node.constraints.get("type").map_or(ANY, of)
}

pub(super) fn types_of(node: &Node) -> Types {
    declared_types(node) & values(node).map_or(ANY, |values| values.iter().fold(0, |all, value| all | type_of(value)))
}

pub(super) fn type_of(value: &Json) -> Types {
    match value {
        Json::Null => NULL,
        Json::Bool(_) => BOOLEAN,
        Json::Number(number) if number.is_f64() => NUMBER,
        Json::Number(_) => INTEGER,
        Json::String(_) => STRING,
        Json::Array(_) => ARRAY,
        Json::Object(_) => OBJECT,
    }
}

/// Documents of other types meet the keyword.
pub(super) fn applies_to(keyword: &str) -> Types {
    match keyword {
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => NUMBER,
        "minLength" | "maxLength" | "pattern" | "format" => STRING,
        "items" | "minItems" | "maxItems" | "uniqueItems" | "contains" => ARRAY,
        "properties"
        | "required"
        | "minProperties"
        | "maxProperties"
        | "propertyNames"
        | "dependencies"
        | "dependentRequired"
        | "dependentSchemas"
        | "unevaluatedProperties" => OBJECT,
        _ => ANY,
    }
}

/// The subschemas that each document of the node must meet too.
pub(super) fn conjuncts(node: &Node) -> impl Iterator<Item = usize> {
    node.all("allOf").iter().chain(node.all("$ref")).map(|(_, part)| *part)
}

/// The names in a list such as `required`.
pub(super) fn names(list: &Json) -> impl Iterator<Item = &str> {
    items(list).iter().filter_map(Json::as_str)
}
