//! The types and ranges of configuration values, for nodes, brokers and topics.

use std::collections::BTreeSet;

use self::ConfigKind::{Boolean, Choice, Double, Int, List, Long, Text, Words};
use crate::limits::CONFIG_VALUE_BYTES_MAX;

pub(super) const POSITIVE: ConfigKind = Int(1, i32::MAX);
pub(super) const NOT_NEGATIVE: ConfigKind = Int(0, i32::MAX);
/// Bytes per second.
pub(super) const RATE: ConfigKind = Long(0, i64::MAX);

/// Type and range of a value. Ranges include both ends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ConfigKind {
    Boolean,
    Int(i32, i32),
    Long(i64, i64),
    Double(f64, f64),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A comma-separated list of these words. It may be empty.
    Words(&'static [&'static str]),
    /// A comma-separated list of anything.
    List,
    Text,
}

/// The type numbers of DescribeConfigs (KIP-569).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum DescribedType {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

impl ConfigKind {
    pub fn described(self) -> DescribedType {
        match self {
            Boolean => DescribedType::Boolean,
            Int(..) => DescribedType::Int,
            Long(..) => DescribedType::Long,
            Double(..) => DescribedType::Double,
            Choice(_) | Text => DescribedType::String,
            Words(_) | List => DescribedType::List,
        }
    }

    /// The maximum length of a value. Commands carry values verbatim, so only lists and texts may be long.
    pub fn bytes_max(self) -> usize {
        if matches!(self, List | Text) { CONFIG_VALUE_BYTES_MAX } else { 4096 }
    }

    /// Describes the legal values, for error messages.
    pub fn expected(self) -> String {
        match self {
            Boolean => "true or false".to_owned(),
            Int(min, max) => format!("a whole number from {min} to {max}"),
            Long(min, max) => format!("a whole number from {min} to {max}"),
            Double(min, max) => format!("a number from {min} to {max}"),
            Choice(words) => format!("one of {}", words.join(", ")),
            Words(words) => format!("one or several of {}, with commas between them", words.join(", ")),
            List | Text => format!("at most {CONFIG_VALUE_BYTES_MAX} bytes long"),
        }
    }

    /// Normalizes a value to Kafka's spelling, because tools compare the text. `None` if the value is invalid.
    pub fn canonical(self, value: &str) -> Option<String> {
        let value = value.trim();
        if value.len() > self.bytes_max() {
            return None;
        }
        match self {
            Boolean => value.to_ascii_lowercase().parse::<bool>().ok().map(|value| value.to_string()),
            Int(min, max) => {
                let number = value.parse::<i32>().ok()?;
                (min..=max).contains(&number).then(|| number.to_string())
            }
            Long(min, max) => {
                let number = value.parse::<i64>().ok()?;
                (min..=max).contains(&number).then(|| number.to_string())
            }
            Double(min, max) => {
                let number = value.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(value).parse::<f64>().ok()?;
                (min..=max).contains(&number).then(|| format_like_java(number))
            }
            Choice(words) => words.contains(&value).then(|| value.to_owned()),
            Words(words) => {
                let mut seen = BTreeSet::new();
                let given: Vec<&str> = value.split(',').map(str::trim).filter(|word| seen.insert(*word)).collect();
                (value.is_empty() || given.iter().all(|word| words.contains(word))).then(|| given.join(","))
            }
            List => Some(value.split(',').map(str::trim).collect::<Vec<_>>().join(",")),
            Text => Some(value.to_owned()),
        }
    }
}

/// Java's `Double.toString`: at least one decimal, and an exponent for very small and very large numbers.
fn format_like_java(number: f64) -> String {
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) {
        return format!("{number:?}");
    }
    let text = format!("{number:E}");
    if text.contains('.') { text } else { text.replace('E', ".0E") }
}

#[cfg(test)]
impl ConfigKind {
    /// The lowest and the highest legal value.
    pub(super) fn ends(self) -> [String; 2] {
        match self {
            Choice(words) => [words[0], words[words.len() - 1]].map(str::to_owned),
            Int(min, max) => [min.to_string(), max.to_string()],
            Long(min, max) => [min.to_string(), max.to_string()],
            Double(min, max) => [min.to_string(), max.to_string()],
            _ => ["false".to_owned(), "true".to_owned()],
        }
    }
}
