//! Options that other registries take and protoc refuses: lists, and those whose definitions are not imported.
//!
//! Invariant: an option that decides how records are encoded stays in the descriptor. One that is taken out still
//! counts for the equality of schemas.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{
    DynamicMessage, Kind, MessageDescriptor, ReflectMessage, Value,
    prost_types::{FileDescriptorProto, UninterpretedOption},
};

use super::tokens::{Token, tokens};
use crate::{DEPTH_MAX, canonical::number, error::brief};

/// Lists may double the length of a text, and add this.
const GROWTH_BYTES_MAX: usize = 16 << 10;

/// Writes `tags = ["a", "b"]` as protoc wants it: `tags = "a", tags = "b"`. Each line keeps its number.
pub(super) fn expand_lists(text: &str) -> Result<String, String> {
    let all = Vec::from_iter(tokens(text));
    let mut out = String::new();
    let mut copied = 0;
    let mut at = 0;
    while at < all.len() {
        let Some(separator) = list_separator(&all[..=at]) else {
            at += 1;
            continue;
        };
        let mut depth = 0;
        while let Some(token) = all.get(at) {
            at += 1;
            let is_last = all.get(at).is_some_and(|next| next.text == "]");
            let replacement = match (token.text, depth) {
                ("[", 0) if is_last => "{}",
                (",", 1) if !is_last => &separator,
                ("[", 0) | ("]" | ",", 1) => " ",
                (other, _) => other,
            };
            out.extend([&text[copied..token.start], replacement]);
            copied = token.end();
            if out.len() > 2 * text.len() + GROWTH_BYTES_MAX {
                return Err("the lists in its options are too long".to_owned());
            }
            match token.text {
                "[" | "{" => depth += 1,
                "]" | "}" if depth == 1 => break,
                "]" | "}" => depth -= 1,
                _ => {}
            }
        }
    }
    Ok(out + &text[copied..])
}

/// If the last token opens the list of an option, the text that assigns a further item.
fn list_separator(tokens: &[Token<'_>]) -> Option<String> {
    let [before @ .., Token { text: "=", .. }, Token { text: "[", .. }] = tokens else { return None };
    let start = before.iter().rposition(|it| !it.is_word() && !matches!(it.text, "(" | ")"));
    let name = Vec::from_iter(before[start.map_or(0, |at| at + 1)..].iter().map(|it| it.text));
    match start.map(|at| before[at].text) {
        Some("[" | ",") => Some(format!(", {} = ", name.join(" "))),
        _ if name.first() == Some(&"option") => Some(format!("; {} = ", name.join(" "))),
        _ => None,
    }
}

/// Takes all but the standard options out of a file, and returns their canonical form.
pub(super) fn take_custom(file: &mut FileDescriptorProto) -> Result<String, String> {
    let mut whole = file.transcode_to_dynamic();
    let form = take_within(&mut whole)?;
    *file = whole.transcode_to().map_err(brief)?;
    Ok(form)
}

/// The form is empty for a part without such options. It names the parts, because their order may change.
fn take_within(part: &mut DynamicMessage) -> Result<String, String> {
    let descriptor = part.descriptor();
    let mut forms = BTreeSet::new();
    for (field, value) in part.fields_mut() {
        match value {
            Value::List(options) if field.name() == "uninterpreted_option" => return take_from(options, &descriptor),
            Value::List(items) => {
                for item in items.iter_mut().filter_map(Value::as_message_mut) {
                    forms.insert(take_within(item)?);
                }
            }
            Value::Message(inner) => _ = forms.insert(take_within(inner)?),
            _ => {}
        }
    }
    let forms = String::from_iter(forms);
    let name = part.get_field_by_name("name").or_else(|| part.get_field_by_name("start"));
    Ok(if forms.is_empty() { forms } else { format!("{name:?}{{{forms}}}") })
}

fn take_from(options: &mut Vec<Value>, known: &MessageDescriptor) -> Result<String, String> {
    let mut taken = Literal::default();
    let mut kept = BTreeSet::new();
    for value in std::mem::take(options) {
        let message = value.as_message().expect("an option is a message");
        let option: UninterpretedOption = message.transcode_to().map_err(brief)?;
        if is_standard(&option, known) && kept.insert(option.name[0].name_part.clone()) {
            options.push(value);
        } else {
            taken.assign(&option);
        }
    }
    Ok(if taken.members.is_empty() { String::new() } else { taken.form() })
}

fn is_standard(option: &UninterpretedOption, known: &MessageDescriptor) -> bool {
    let [name] = &option.name[..] else { return false };
    match known.get_field_by_name(&name.name_part).filter(|_| !name.is_extension).map(|field| field.kind()) {
        Some(Kind::Bool) => matches!(option.identifier_value(), "true" | "false"),
        Some(Kind::String) => option.string_value.is_some(),
        Some(Kind::Enum(values)) => values.get_value_by_name(option.identifier_value()).is_some(),
        _ => false,
    }
}

/// The value of an option whose type is not known. So any member may be repeated, and may be a scalar or a message.
#[derive(Default)]
struct Literal {
    scalar: String,
    members: BTreeMap<String, Vec<Self>>,
}

impl Literal {
    /// `(a).b = 1, (a).c = 2` gives the same as `(a) = { b: 1, c: 2 }`.
    fn assign(&mut self, option: &UninterpretedOption) {
        let mut place = self;
        for (at, part) in option.name.iter().enumerate() {
            let name = part.name_part.trim_start_matches('.');
            let name = if part.is_extension { format!("[{name}]") } else { name.to_owned() };
            let values = place.members.entry(name).or_default();
            if values.is_empty() || at + 1 == option.name.len() {
                values.push(Self::default());
            }
            place = values.last_mut().expect("it has a value now");
        }
        let text = match option {
            UninterpretedOption { aggregate_value: Some(text), .. } => format!("{{{text}}}"),
            UninterpretedOption { string_value: Some(bytes), .. } => format!("\"{}\"", bytes.escape_ascii()),
            UninterpretedOption { positive_int_value: Some(number), .. } => number.to_string(),
            UninterpretedOption { negative_int_value: Some(number), .. } => number.to_string(),
            UninterpretedOption { double_value: Some(number), .. } => number.to_string(),
            _ => option.identifier_value().to_owned(),
        };
        let words = Vec::from_iter(tokens(&text).map(|token| token.text));
        let mut rest = &words[..];
        let parsed = Self::parse(&mut rest, 0).filter(|_| rest.is_empty());
        *place = parsed.unwrap_or(Self { scalar: text, ..Self::default() });
    }

    /// Takes a value in Protobuf's text format. The parser of the file has given each token one spelling.
    fn parse(words: &mut &[&str], depth: usize) -> Option<Self> {
        let sign = if skip(words, &["-"]) { "-" } else { "" };
        let scalar = match *words.split_off_first()? {
            "{" | "<" if sign.is_empty() => return Self::parse_members(words, depth + 1),
            word if word.starts_with(|it: char| it.is_ascii_digit()) => number(word),
            word => word.to_owned(),
        };
        let mut scalar = sign.to_owned() + &scalar;
        // Strings in a row are one string.
        while let Some(more) = words.first().and_then(|it| it.strip_prefix('"')).filter(|_| scalar.ends_with('"')) {
            scalar.pop();
            scalar.push_str(more);
            words.split_off_first();
        }
        Some(Self { scalar, ..Self::default() })
    }

    fn parse_members(words: &mut &[&str], depth: usize) -> Option<Self> {
        if depth > DEPTH_MAX {
            return None;
        }
        let mut message = Self::default();
        while !skip(words, &["}", ">"]) {
            let last = if *words.first()? == "[" { words.iter().position(|word| *word == "]")? } else { 0 };
            let values = message.members.entry(words.split_off(..=last)?.concat()).or_default();
            skip(words, &[":"]);
            if skip(words, &["["]) {
                while !skip(words, &["]"]) {
                    values.push(Self::parse(words, depth)?);
                    skip(words, &[","]);
                }
            } else {
                values.push(Self::parse(words, depth)?);
            }
            skip(words, &[",", ";"]);
        }
        Some(message)
    }

    fn form(&self) -> String {
        let members = self.members.iter().filter(|(_, values)| !values.is_empty());
        let members = members.map(|(name, all)| format!("{name:?}:{};", String::from_iter(all.iter().map(Self::form))));
        format!("({:?}{})", self.scalar, String::from_iter(members))
    }
}

/// Takes the next word if it is one of these.
fn skip(words: &mut &[&str], signs: &[&str]) -> bool {
    words.first().is_some_and(|word| signs.contains(word)) && words.split_off_first().is_some()
}
