//! JSON, the little of it that is written here. What programs may rely on is said in docs/simulator/simulation-json.md.
//!
//! Invariant: fields of one [`SCHEMA`] keep their names and meanings; others may join them.

use std::fmt::{Display, Write as _};

/// Stands first in every object that a command prints.
pub const SCHEMA: u32 = 1;

/// An object in the making.
#[derive(Clone, Debug)]
pub struct Object(String);

impl Object {
    /// One of its own, which says its schema.
    pub fn printed() -> Self {
        Self("{".to_owned()).number("schema", SCHEMA)
    }

    /// One within another.
    pub fn nested() -> Self {
        Self("{".to_owned())
    }

    /// `value` is JSON already.
    #[must_use]
    pub fn raw(mut self, name: &str, value: impl Display) -> Self {
        let comma = if self.0.len() > 1 { "," } else { "" };
        write!(self.0, "{comma}{}:{value}", string(name)).expect("a string takes everything");
        self
    }

    #[must_use]
    pub fn number(self, name: &str, value: impl Display) -> Self {
        self.raw(name, value)
    }

    #[must_use]
    pub fn text(self, name: &str, value: &str) -> Self {
        self.raw(name, string(value))
    }

    #[must_use]
    pub fn flag(self, name: &str, value: bool) -> Self {
        self.raw(name, value)
    }

    #[must_use]
    pub fn maybe(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.raw(name, value),
            None => self.raw(name, "null"),
        }
    }

    #[must_use]
    pub fn list(self, name: &str, values: impl Iterator<Item = String>) -> Self {
        let values: Vec<String> = values.collect();
        self.raw(name, format_args!("[{}]", values.join(",")))
    }

    pub fn end(mut self) -> String {
        self.0.push('}');
        self.0
    }
}

/// A string with its quotes. Also harmless within a script of a page.
pub fn string(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            c if u32::from(c) < 0x20 || matches!(c, '<' | '\u{2028}' | '\u{2029}') => {
                write!(quoted, "\\u{:04x}", u32::from(c)).expect("a string takes everything");
            }
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_says_its_schema_first() {
        let inner = Object::nested().number("x", 1).end();
        let object = Object::printed().text("a b", "\"").maybe("none", None::<u8>).raw("inner", inner);
        assert_eq!(object.end(), r#"{"schema":1,"a b":"\"","none":null,"inner":{"x":1}}"#);
    }

    #[test]
    fn nothing_ends_a_string_or_the_script_around_it() {
        assert_eq!(string("a \"b\"\n\\</script>"), r#""a \"b\"\u000a\\\u003c/script>""#);
    }
}
