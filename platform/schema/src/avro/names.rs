//! Names that other registries hold and apache-avro refuses, such as `erp.2024` and `größe`.
//!
//! The library's own setting for that holds for the whole process, so it gets such names in hexadecimal instead.
//! Invariant: [`unescape`] gives back what [`escape`] got, and no escaped name reaches a value.

/// Begins an escaped name.
const MARK: &str = "_hex_";

/// For a field, a symbol, or one part of a full name.
pub(super) fn escape(name: &str) -> String {
    if name.is_empty() || name.is_ascii() && is_valid(name) && !name.starts_with(MARK) {
        return name.to_owned();
    }
    name.bytes().fold(MARK.to_owned(), |text, byte| text + &format!("{byte:02x}"))
}

pub(super) fn unescape(name: String) -> String {
    let Some(digits) = name.strip_prefix(MARK) else { return name };
    let bytes = (0..digits.len()).step_by(2).filter_map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok());
    String::from_utf8_lossy(&Vec::from_iter(bytes)).into_owned()
}

/// For a full name or a namespace. The empty namespace gets a name too, or the library would take the enclosing one.
pub(super) fn escape_parts(name: &str) -> String {
    let escaped = Vec::from_iter(name.split('.').map(escape)).join(".");
    if name.is_empty() || name.rfind('.') == Some(0) { MARK.to_owned() + &escaped } else { escaped }
}

pub(super) fn unescape_parts(name: &str) -> String {
    let parts = name.split('.').filter(|part| *part != MARK);
    Vec::from_iter(parts.map(str::to_owned).map(unescape)).join(".")
}

/// An error of the library, with the names that the user wrote.
pub(super) fn explain(error: impl ToString) -> String {
    let message = crate::error::brief(error);
    let is_in_name = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '.');
    let words = message.split_inclusive(|it| !is_in_name(it)).map(|word| {
        let (name, rest) = word.split_at(word.find(|it| !is_in_name(it)).unwrap_or(word.len()));
        unescape_parts(name) + rest
    });
    words.collect()
}

/// Java's rule, which takes the letters of all scripts. It has long had none for namespaces.
pub(super) fn is_valid(name: &str) -> bool {
    name.starts_with(|it: char| it.is_alphabetic() || it == '_')
        && name.chars().all(|it| it.is_alphanumeric() || it == '_')
}

/// In the names of our types, the hyphens of a namespace are underscores.
pub(super) fn without_hyphens(name: &str) -> String {
    let (namespace, rest) = name.split_at(name.rfind('.').unwrap_or(0));
    namespace.replace('-', "_") + rest
}
