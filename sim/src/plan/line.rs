//! Macros that declare the line types of a plan file. Each field is declared with its type, key, limits and default:
//!
//! ```text
//! name: Type as "key" [least..=most] = Default(value),
//! ```
//!
//! Everything after the type is optional, and the key is the name unless one is given. Limits and defaults may use
//! earlier fields. Fields are printed in the order of their rows. Invariant: a printed line parses to an equal value.

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error("\"{0}\" is not KEY=VALUE")]
    NotAPair(String),
    #[error("\"{0}\" is missing")]
    Missing(&'static str),
    #[error("\"{0}\" has no place here")]
    Extra(String),
    #[error("\"{word}\" is unknown here; known: {known}")]
    Unknown { word: String, known: String },
    #[error("\"{0}\" is there twice")]
    Twice(String),
    #[error("the value \"{value}\" of \"{key}\" cannot be read")]
    Value { key: &'static str, value: String },
    #[error("{0}")]
    Refused(&'static str),
    #[error("the line ends too early")]
    Short,
}

impl LineError {
    pub(crate) fn unknown<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Self {
        let known: Vec<&str> = known.into_iter().collect();
        Self::Unknown {
            word: word.to_owned(),
            known: if known.is_empty() { "none".to_owned() } else { known.join(", ") },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct OutOfRange(String);

/// Checks a value against its limits. An absent value passes.
pub(crate) fn within<'a, T: PartialOrd + fmt::Display + 'a>(
    key: &str,
    value: impl Into<Option<&'a T>>,
    range: RangeInclusive<T>,
) -> Result<(), OutOfRange> {
    let Some(value) = value.into().filter(|value| !range.contains(*value)) else { return Ok(()) };
    Err(OutOfRange(format!("{key} is {value}, and must be from {} to {}", range.start(), range.end())))
}

/// A line that is being parsed: its first word, and the `key=value` pairs that no field has taken yet.
pub(crate) struct Pairs<'a> {
    pub(crate) word: &'a str,
    pairs: BTreeMap<&'a str, &'a str>,
}

impl<'a> Pairs<'a> {
    pub(super) fn split(word: &'a str, rest: &[&'a str]) -> Result<Self, LineError> {
        let mut pairs = BTreeMap::new();
        for pair in rest {
            let (key, value) = pair.split_once('=').ok_or_else(|| LineError::NotAPair((*pair).to_owned()))?;
            if pairs.insert(key, value).is_some() {
                return Err(LineError::Twice(key.to_owned()));
            }
        }
        Ok(Self { word, pairs })
    }

    pub(crate) fn take<T: Field>(&mut self, key: &'static str, missing: Missing<T>) -> Result<T, LineError> {
        match missing {
            Missing::Default(value) | Missing::Implied(value) if !self.pairs.contains_key(key) => Ok(value),
            _ => T::read(self, key),
        }
    }

    /// Reads the line as one field. An unknown key is reported first, because it may be a missing one, misspelt.
    pub(super) fn end_with<T: Field>(mut self, key: &'static str) -> Result<T, LineError> {
        let mut known = Vec::new();
        T::keys(self.word, key, &mut known);
        match self.pairs.keys().find(|key| !known.iter().any(|known| known == *key)) {
            Some(key) => Err(LineError::unknown(key, known)),
            None => T::read(&mut self, key),
        }
    }

    /// Reads the whole line as a declared struct or enum.
    pub(crate) fn parse<T: Field>(self) -> Result<T, LineError> {
        self.end_with("")
    }
}

/// How a field is parsed when its key is absent.
#[derive(PartialEq)]
pub(crate) enum Missing<T> {
    /// An error, unless the field is an `Option`.
    NoDefault,
    /// The field defaults to this value.
    Default(T),
    /// The field defaults to this value, and is printed only if it differs.
    Implied(T),
}

/// The value of a `key=value` pair.
pub(crate) trait Value: Sized {
    fn parse(text: &str) -> Option<Self>;

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;

    /// The words or forms that a value may have, for error messages. Empty for numbers and names.
    fn words() -> Vec<&'static str> {
        Vec::new()
    }

    /// Checks the limits that hold for every value of this type.
    fn check(&self, _key: &str) -> Result<(), OutOfRange> {
        Ok(())
    }
}

/// A part of a plan line: a `key=value` pair, an optional pair, or a nested struct or enum, which ignores `key`.
pub(crate) trait Field {
    fn read(pairs: &mut Pairs<'_>, key: &'static str) -> Result<Self, LineError>
    where
        Self: Sized;

    /// Collects the keys that [`Field::read`] takes from a line whose keyword is `word`.
    fn keys(_word: &str, key: &'static str, keys: &mut Vec<&'static str>)
    where
        Self: Sized,
    {
        keys.push(key);
    }

    /// Writes each pair with a space before it.
    fn write(&self, key: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result;

    fn check_limits(&self, key: &str) -> Result<(), OutOfRange>;
}

pub(super) fn parse_value<T: Value>(key: &'static str, text: &str) -> Result<T, LineError> {
    T::parse(text).ok_or_else(|| match T::words() {
        words if words.is_empty() => LineError::Value { key, value: text.to_owned() },
        // These lines have a value without a key.
        words if ["format", "at", "chaos", "heal", "checks", "focus"].contains(&key) => LineError::unknown(text, words),
        words => LineError::unknown(&format!("{key}={text}"), words),
    })
}

impl<T: Value> Field for T {
    fn read(pairs: &mut Pairs<'_>, key: &'static str) -> Result<Self, LineError> {
        parse_value(key, pairs.pairs.remove(key).ok_or(LineError::Missing(key))?)
    }

    fn write(&self, key: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, " {key}=")?;
        self.print(f)
    }

    fn check_limits(&self, key: &str) -> Result<(), OutOfRange> {
        self.check(key)
    }
}

impl<T: Value> Field for Option<T> {
    fn read(pairs: &mut Pairs<'_>, key: &'static str) -> Result<Self, LineError> {
        pairs.pairs.remove(key).map(|text| parse_value(key, text)).transpose()
    }

    fn write(&self, key: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|value| value.write(key, f))
    }

    fn check_limits(&self, key: &str) -> Result<(), OutOfRange> {
        self.iter().try_for_each(|value| value.check(key))
    }
}

/// The first of one or two expressions.
macro_rules! first {
    ($first:expr $(, $second:expr)?) => {
        $first
    };
}

/// Implements [`Field`]. Each form lists a constructor, its fields, and the condition under which a line selects it.
macro_rules! impl_field {
    ($type:ident, $word:ident, $(
        if $predicate:expr => ($($form:tt)*) {
            $($field:ident: $field_type:ty $(as $key:literal)? $([$range:expr])? $(= $missing:ident($value:expr))?,)*
        }
    )*) => {
        const _: () = {
            use std::fmt::{Formatter, Result as Written};

            use $crate::plan::line::*;

            impl Field for $type {
                fn read(pairs: &mut Pairs<'_>, _: &'static str) -> Result<Self, LineError> {
                    let $word = pairs.word;
                    $(if $predicate {
                        $(
                            let missing = first!($(Missing::$missing($value),)? Missing::NoDefault);
                            let $field = pairs.take(first!($($key,)? stringify!($field)), missing)?;
                        )*
                        return Ok($($form)*);
                    })*
                    Err(LineError::Extra($word.to_owned()))
                }

                fn keys($word: &str, _: &'static str, keys: &mut Vec<&'static str>) {
                    $(if $predicate {
                        $(<$field_type as Field>::keys($word, first!($($key,)? stringify!($field)), keys);)*
                    })*
                }

                fn write(&self, _: &str, f: &mut Formatter<'_>) -> Written {
                    match Clone::clone(self) {
                        $($($form)* => {$(
                            if first!($(Missing::$missing($value) != Missing::Implied($field),)? true) {
                                $field.write(first!($($key,)? stringify!($field)), f)?;
                            }
                        )*})*
                    }
                    Ok(())
                }

                fn check_limits(&self, _: &str) -> Result<(), OutOfRange> {
                    match Clone::clone(self) {
                        $($($form)* => {$(
                            let key = first!($($key,)? stringify!($field));
                            $(within(key, &$field, $range)?;)?
                            $field.check_limits(key)?;
                        )*})*
                    }
                    Ok(())
                }
            }
        };
    };
}

/// Declares a struct whose fields are the pairs of a line, or some of them.
macro_rules! plan_line {
    ($(#[$meta:meta])* pub struct $name:ident {$(
        $(#[$doc:meta])*
        pub $field:ident: $type:ty $(as $key:literal)? $([$range:expr])? $(= $missing:ident($value:expr))?,
    )*}) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$doc])* pub $field: $type,)*
        }

        $crate::plan::line::impl_field!($name, word, if true => (Self { $($field),* }) {
            $($field: $type $(as $key)? $([$range])? $(= $missing($value))?,)*
        });
    };
}

/// Declares an enum of timed plan entries, each with its keyword. A `nested` variant wraps another such enum,
/// optionally after one field, and uses that enum's keyword.
macro_rules! plan_entries {
    ($(#[$meta:meta])* pub enum $name:ident {$(
        $(#[$doc:meta])* $variant:ident = $word:literal $({
            $($field:ident: $type:ty $(as $key:literal)? $([$range:expr])? $(= $missing:ident($value:expr))?),* $(,)?
        })?,
    )*} $(nested {$(
        $(#[$nested_doc:meta])*
        $nested:ident $(($only:ty))? $({ $outer:ident: $outer_type:ty, $inner:ident: $inner_type:ty })?,
    )*})?) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$doc])* $variant $({ $($field: $type),* })?,)*
            $($($(#[$nested_doc])* $nested $(($only))? $({ $outer: $outer_type, $inner: $inner_type })?,)*)?
        }

        impl $name {
            /// The keywords of all variants except the nested ones.
            pub const NAMES: &'static [&'static str] = &[$($word),*];

            /// The keyword that follows the time in a plan line.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $word,)*
                    $($(
                        $(Self::$nested(only) => <$only>::name(only),)?
                        $(Self::$nested { $inner, .. } => $inner.name(),)?
                    )*)?
                }
            }
        }

        $crate::plan::line::impl_field!($name, word,
            $(if word == $word => (Self::$variant $({ $($field),* })?) {
                $($($field: $type $(as $key)? $([$range])? $(= $missing($value))?,)*)?
            })*
            $($(
                $(if <$only>::NAMES.contains(&word) => (Self::$nested(only)) { only: $only, })?
                $(if <$inner_type>::NAMES.contains(&word) => (Self::$nested { $outer, $inner }) {
                    $outer: $outer_type, $inner: $inner_type,
                })?
            )*)?
        );
    };
}

/// Declares an enum without data, and the word that plans, reports and command lines use for each variant.
macro_rules! named_enum {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            pub const ALL: [Self; [$($word),*].len()] = [$(Self::$variant),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }
        }

        impl $crate::plan::line::Value for $name {
            fn parse(text: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|variant| variant.name() == text)
            }

            fn print(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(self.name())
            }

            fn words() -> Vec<&'static str> {
                Self::ALL.map(Self::name).into()
            }
        }
    };
}

pub(crate) use {first, impl_field, named_enum, plan_entries, plan_line};
