//! Configuration from a TOML file.

use std::{fs, path::Path};

use kauri_core::config::Syntax;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    Key,
    layer::{Layer, Origin},
    nearest,
    server::SettingsError,
};

const TEXT: Syntax = Syntax::Text("TEXT");
const NODE_KEYS: [&str; 3] = ["id", "address", "voter"];

impl Layer {
    pub fn from_file(path: &Path) -> Result<Self, SettingsError> {
        let unreadable = |error| SettingsError::Unreadable { path: path.to_owned(), error };
        Self::from_toml(path, &fs::read_to_string(path).map_err(unreadable)?)
    }

    /// From the text of a file; `path` only appears in errors.
    pub fn from_toml(path: &Path, text: &str) -> Result<Self, SettingsError> {
        let file = File { path, text };
        let table = DeTable::parse(text).map_err(|error| SettingsError::Syntax {
            origin: file.at(error.span().map_or(0, |span| span.start)),
            message: error.message().to_owned(),
        })?;
        let mut layer = Self::default();
        for (name, value) in table.get_ref() {
            let origin = file.at(name.span().start);
            let name = name.get_ref().as_ref();
            let Some(key) = Key::find(name) else {
                return Err(unknown(origin, name, Key::ALL.into_iter().map(Key::name)));
            };
            match (key.setting().syntax, value.get_ref()) {
                (Syntax::Nodes, DeValue::Array(nodes)) => {
                    for node in nodes {
                        let origin = file.at(node.span().start);
                        layer.add(key, file.node(node, &origin)?, origin);
                    }
                }
                (list @ Syntax::List(_), DeValue::Array(items)) => {
                    for item in items {
                        let (origin, item) = (file.at(item.span().start), item.get_ref());
                        let type_error = || wrong_type(origin.clone(), name, list, item);
                        layer.add(key, text_of(TEXT, item).ok_or_else(type_error)?, origin);
                    }
                }
                // One directory needs no brackets.
                (_, DeValue::String(text)) if key == Key::DataDirectory => layer.set_text(key, text, &origin),
                (syntax, value) => match text_of(syntax, value) {
                    Some(text) => layer.set(key, text, origin),
                    None => return Err(wrong_type(origin, name, syntax, value)),
                },
            }
        }
        Ok(layer)
    }
}

struct File<'a> {
    path: &'a Path,
    text: &'a str,
}

impl File<'_> {
    fn at(&self, position: usize) -> Origin {
        let before = self.text.as_bytes().get(..position).unwrap_or(self.text.as_bytes());
        Origin::file(self.path, 1 + before.iter().filter(|&&byte| byte == b'\n').count())
    }

    /// Converts one `[[nodes]]` table to the syntax of the flag.
    fn node(&self, node: &Spanned<DeValue<'_>>, origin: &Origin) -> Result<String, SettingsError> {
        let DeValue::Table(table) = node.get_ref() else {
            return Err(wrong_type(origin.clone(), Key::Nodes.name(), Syntax::Nodes, node.get_ref()));
        };
        let (mut id, mut address, mut role) = (None, None, "");
        for (name, value) in table {
            let origin = self.at(name.span().start);
            let (name, value) = (name.get_ref().as_ref(), value.get_ref());
            let text = |syntax| text_of(syntax, value).ok_or_else(|| wrong_type(origin.clone(), name, syntax, value));
            match name {
                "id" => id = Some(text(Syntax::Number("ID"))?),
                "address" => address = Some(text(TEXT)?),
                "voter" if text(Syntax::Switch)? == "true" => role = "",
                "voter" => role = "/learner",
                // In TOML everything that follows [[nodes]] belongs to that node.
                _ if Key::find(name).is_some() => {
                    return Err(SettingsError::KeyBelowNodes { origin, key: name.to_owned() });
                }
                _ => return Err(unknown(origin, name, NODE_KEYS)),
            }
        }
        let missing = |key| SettingsError::NodeKeyMissing { origin: origin.clone(), key };
        Ok(format!("{}={}{role}", id.ok_or_else(|| missing("id"))?, address.ok_or_else(|| missing("address"))?))
    }
}

fn text_of(syntax: Syntax, value: &DeValue<'_>) -> Option<String> {
    match (syntax, value) {
        (Syntax::Text(_) | Syntax::Size, DeValue::String(text)) => Some(text.clone().into_owned()),
        (Syntax::NumberOrAuto, DeValue::String(text)) if text == "auto" => Some(text.clone().into_owned()),
        (
            Syntax::Number(_) | Syntax::Millis | Syntax::Minutes | Syntax::NumberOrAuto | Syntax::Size,
            DeValue::Integer(number),
        ) => {
            // Normalise TOML's 0x10 and 1_000 to decimal digits.
            Some(i64::from_str_radix(number.as_str(), number.radix()).ok()?.to_string())
        }
        (Syntax::Switch, DeValue::Boolean(switch)) => Some(switch.to_string()),
        _ => None,
    }
}

fn wrong_type(origin: Origin, key: &str, syntax: Syntax, value: &DeValue<'_>) -> SettingsError {
    let expected = match syntax {
        Syntax::Text(_) => "a text",
        Syntax::Number(_) | Syntax::Millis | Syntax::Minutes => "a whole number",
        Syntax::NumberOrAuto => "a whole number or \"auto\"",
        Syntax::Size => "a number of bytes, or a text such as \"4GiB\"",
        Syntax::Switch => "true or false",
        Syntax::List(_) => "a list of texts, written [\"...\", \"...\"]",
        Syntax::Nodes => "a list of tables, written [[nodes]]",
    };
    SettingsError::WrongType { origin, key: key.to_owned(), expected, found: value.type_str() }
}

fn unknown<'a>(origin: Origin, key: &str, known: impl IntoIterator<Item = &'a str>) -> SettingsError {
    let nearest = nearest(key, known).map(str::to_owned);
    SettingsError::UnknownKey { origin, key: key.to_owned(), nearest }
}
