//! Corrects spellings that generators write and other registries take, and that the drafts do not allow.
//!
//! Invariant: the schema accepts the same documents as before. Nothing is guessed.

use std::collections::BTreeSet;

use percent_encoding::percent_encode_byte;
use serde_json::Value as Json;

use super::BY_NAME;

/// `used` has the names and texts of the references.
pub(super) fn correct(json: &mut Json, used: &[(&str, &str)]) {
    let id = id_of(json).unwrap_or_default().trim_end_matches('#').to_owned();
    let mut own_names = vec![&*id, id.rsplit('/').next().unwrap_or_default()];
    own_names.retain(|own| used.iter().all(|(name, _)| name != own));
    correct_subschema(json, &own_names);
}

/// Escapes what a URI may not have, such as the brackets of `#/definitions/Page<User>`.
pub(super) fn escape(address: &str) -> String {
    let bytes = address.as_bytes();
    let fragment = address.find('#').unwrap_or(address.len());
    let mut escaped = String::new();
    for (at, &byte) in bytes.iter().enumerate() {
        let is_allowed = match byte {
            b'%' => bytes.get(at + 1..at + 3).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)),
            b'#' | b'[' | b']' => at <= fragment,
            _ => byte.is_ascii_graphic() && !br#""<>\^`{|}"#.contains(&byte),
        };
        if is_allowed {
            escaped.push(byte.into());
        } else {
            escaped.push_str(percent_encode_byte(byte));
        }
    }
    escaped
}

/// `own_names` stand for the schema itself. Old drafts ignore an `$id` beside a `$ref`, so they would not resolve.
fn correct_subschema(json: &mut Json, own_names: &[&str]) {
    // Below another `$id`, an address is relative to that.
    let descend = |part: &mut Json| {
        let own_names = if id_of(part).is_some() { &[] } else { own_names };
        correct_subschema(part, own_names);
    };
    json.as_array_mut().into_iter().flatten().for_each(descend);
    let Some(members) = json.as_object_mut() else { return };
    members.retain(|key, value| match &**key {
        "required" => !value.as_array().is_some_and(Vec::is_empty),
        "title" | "description" | "$comment" => !value.is_null(),
        _ => true,
    });
    for (key, value) in members {
        let has_names = BY_NAME.split(' ').chain(["definitions", "$defs", "dependentRequired"]).any(|it| it == key);
        match (&**key, value) {
            ("$ref", Json::String(address)) => {
                let (file, fragment) = address.split_once('#').unwrap_or((address, ""));
                *address = if own_names.contains(&file) { escape(&format!("#{fragment}")) } else { escape(address) };
            }
            ("$id" | "id", Json::String(address)) => *address = escape(address),
            ("required" | "enum" | "type", Json::Array(items)) => {
                let mut seen = BTreeSet::new();
                items.retain(|item| seen.insert(item.to_string()));
            }
            ("const" | "default" | "examples", _) => {}
            (key, _) if key.starts_with("connect.") => {}
            (_, Json::Object(named)) if has_names => named.values_mut().for_each(descend),
            (_, part) => descend(part),
        }
    }
}

fn id_of(json: &Json) -> Option<&str> {
    json.get("$id").or(json.get("id"))?.as_str()
}
