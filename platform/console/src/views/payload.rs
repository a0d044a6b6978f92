//! A key, a value or a header of a record, as text, as a tree of JSON, or as a hex dump.
//!
//! Invariant: what is shown is bounded, whatever the bytes are. JSON keeps its order, duplicate keys and digits.

use std::fmt::{self, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use kauri_schema::Format;
use maud::{Markup, html};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{MapAccess, Visitor},
    ser::SerializeMap,
};
use serde_json::value::RawValue;

use crate::format::{count, size};

const PREVIEW_CHARACTERS: usize = 160;
/// Beyond these limits, the rest of a JSON value is shown as text.
const TREE_DEPTH_MAX: usize = 12;
const TREE_NODES_MAX: usize = 500;
/// The levels of a tree that are open at first.
const OPEN_DEPTH: usize = 3;
const DUMP_WIDTH: usize = 16;

pub(super) struct Payload {
    /// The size before truncation.
    bytes: usize,
    content: Content,
    /// The format and the id of the schema that has made this JSON.
    schema: Option<(Format, i32)>,
}

enum Content {
    /// UTF-8 without control characters, other than tabs and line breaks.
    Text(String),
    Binary(Vec<u8>),
}

impl Payload {
    /// Copies `bytes_max` bytes at most.
    pub(super) fn new(all: &[u8], bytes_max: usize) -> Self {
        let kept = &all[..all.len().min(bytes_max)];
        let text = match str::from_utf8(kept) {
            // The cut went through a character.
            Err(error) if error.error_len().is_none() && kept.len() < all.len() => {
                str::from_utf8(&kept[..error.valid_up_to()]).ok()
            }
            text => text.ok(),
        };
        let text = text.filter(|text| !text.contains(|it: char| it.is_control() && !matches!(it, '\t' | '\n' | '\r')));
        let content = text.map_or_else(|| Content::Binary(kept.to_vec()), |text| Content::Text(text.to_owned()));
        Self { bytes: all.len(), content, schema: None }
    }

    pub(super) fn decoded_with(self, schema: Option<(Format, i32)>) -> Self {
        Self { schema, ..self }
    }

    pub(super) fn kept_bytes(&self) -> usize {
        match &self.content {
            Content::Text(text) => text.len(),
            Content::Binary(bytes) => bytes.len(),
        }
    }

    pub(super) fn is_truncated(&self) -> bool {
        self.kept_bytes() < self.bytes
    }

    /// One line.
    pub(super) fn preview(payload: Option<&Self>) -> Markup {
        html! {
            @match payload.map(|it| (&it.content, it.bytes)) {
                None => i.muted { "null" },
                Some((_, 0)) => i.muted { "empty" },
                Some((Content::Text(text), _)) => bdi { (text.chars().take(PREVIEW_CHARACTERS).collect::<String>()) },
                Some((Content::Binary(_), bytes)) => i.muted { "binary, " (size(bytes as u64)) },
            }
        }
    }

    /// `nodes_left` is how many more nodes the trees of the page may have.
    pub(super) fn html(payload: Option<&Self>, nodes_left: &mut usize) -> Markup {
        let Some(payload) = payload.filter(|it| it.bytes > 0) else { return Self::preview(payload) };
        let reserved = nodes_left.saturating_sub(TREE_NODES_MAX);
        html! {
            @match &payload.content {
                Content::Text(text) => {
                    @if let Some(json) = container(text) { div.tree { (tree(None, json, 0, nodes_left, reserved)) } } @else { pre { (text) } }
                }
                Content::Binary(bytes) => pre.dump { (dump(bytes)) },
            }
            @if let Some((format, id)) = payload.schema { p.muted { (format.to_string()) ", schema " (id) } }
            @if payload.is_truncated() {
                p.muted { "The first " (size(payload.kept_bytes() as u64)) " of " (size(payload.bytes as u64)) "." }
            }
        }
    }
}

impl Serialize for Payload {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        match &self.content {
            Content::Text(text) => map.serialize_entry("text", text)?,
            Content::Binary(bytes) => map.serialize_entry("base64", &BASE64_STANDARD.encode(bytes))?,
        }
        map.serialize_entry("bytes", &self.bytes)?;
        map.serialize_entry("truncated", &self.is_truncated())?;
        self.schema.iter().try_for_each(|(_, id)| map.serialize_entry("schema_id", id))?;
        map.end()
    }
}

fn container(text: &str) -> Option<&RawValue> {
    serde_json::from_str::<&RawValue>(text).ok().filter(|json| json.get().starts_with(['{', '[']))
}

/// Takes its nodes from `nodes_left`, and leaves at least `reserved` for other trees.
fn tree(name: Option<&str>, json: &RawValue, depth: usize, nodes_left: &mut usize, reserved: usize) -> Markup {
    let text = json.get();
    let name = html! { @if let Some(name) = name { bdi.key { (name) } ": " } };
    let (children, brackets, noun) = match text.as_bytes().first() {
        _ if depth >= TREE_DEPTH_MAX => (Vec::new(), "", ""),
        Some(b'{') => (serde_json::from_str(text).map_or_else(|_| Vec::new(), |Members(all)| all), "{ }", "key"),
        Some(b'[') => {
            let items = serde_json::from_str::<Vec<&RawValue>>(text).ok().filter(|it| it.len() <= TREE_NODES_MAX);
            (
                items.into_iter().flatten().enumerate().map(|(index, it)| (index.to_string(), it)).collect(),
                "[ ]",
                "item",
            )
        }
        _ => (Vec::new(), "", ""),
    };
    if children.is_empty() || reserved + children.len() > *nodes_left {
        return html! { div { (name) bdi class=(if text.starts_with('"') { "string" } else { "literal" }) { (text) } } };
    }
    *nodes_left -= children.len();
    html! {
        details open[depth < OPEN_DEPTH] {
            summary { (name) span.muted { (brackets) " " (count(children.len(), noun)) } }
            @for (name, child) in &children { (tree(Some(name), child, depth + 1, nodes_left, reserved)) }
        }
    }
}

/// The members of an object, as they were written.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

fn dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (index, line) in bytes.chunks(DUMP_WIDTH).enumerate() {
        let hex = line.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x} "));
        let ascii: String =
            line.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' }).collect();
        writeln!(text, "{:06x}  {hex:width$} {ascii}", index * DUMP_WIDTH, width = 3 * DUMP_WIDTH)
            .expect("writing to a String cannot fail");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(bytes: &[u8]) -> String {
        Payload::html(Some(&Payload::new(bytes, 1 << 20)), &mut (2 * TREE_NODES_MAX)).into_string()
    }

    #[test]
    fn text_is_cut_between_characters_and_other_bytes_are_base64() {
        let json = |bytes: &[u8], max| serde_json::to_value(Payload::new(bytes, max)).unwrap();
        assert_eq!(json("aä".as_bytes(), 2), json!({ "text": "a", "bytes": 3, "truncated": true }));
        assert_eq!(json(b"a\xc3", 2), json!({ "base64": "YcM=", "bytes": 2, "truncated": false }));
        assert_eq!(json(b"\x1b[", 9)["base64"], "G1s=");
    }

    #[test]
    fn a_tree_keeps_order_and_digits_and_escapes_markup() {
        let html = shown(br#"{"z<": 123456789012345678901234567890, "a": ["<b>"], "a": 1.10}"#);
        let positions =
            ["z&lt;", "123456789012345678901234567890", "&lt;b&gt;", "1.10"].map(|it| html.find(it).unwrap());
        assert!(positions.is_sorted() && html.contains("3 keys"), "{html}");
    }

    #[test]
    fn deep_and_wide_json_makes_a_bounded_tree() {
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        assert_eq!(shown(deep.as_bytes()).matches("<details").count(), TREE_DEPTH_MAX);
        let wide = json!(vec![vec![0; 300]; 300]).to_string();
        assert!(shown(wide.as_bytes()).matches("<div").count() <= TREE_NODES_MAX + 1);
    }
}
