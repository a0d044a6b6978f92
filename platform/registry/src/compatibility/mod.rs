//! Whether one schema reads the data of another, with one module for each format.
//!
//! Invariant: a check takes boundedly many steps, and one that runs out of them finds the schemas incompatible.

mod avro;
mod json;
mod protobuf;

use std::fmt;

use kauri_schema::Parsed;
use serde::{Deserialize, Serialize};

/// Those of one request, over all versions. They take a few seconds.
const STEPS_MAX: usize = 5_000_000;
const REASONS_MAX: usize = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Level {
    None,
    #[default]
    Backward,
    BackwardTransitive,
    Forward,
    ForwardTransitive,
    Full,
    FullTransitive,
}

impl Level {
    /// How many of the newest versions are compared.
    pub(crate) fn versions(self) -> usize {
        match self {
            Self::None => 0,
            Self::Backward | Self::Forward | Self::Full => 1,
            Self::BackwardTransitive | Self::ForwardTransitive | Self::FullTransitive => usize::MAX,
        }
    }

    /// Whether the new schema must read old data.
    pub(crate) fn is_backward(self) -> bool {
        !matches!(self, Self::None | Self::Forward | Self::ForwardTransitive)
    }

    /// Whether old schemas must read new data.
    pub(crate) fn is_forward(self) -> bool {
        !matches!(self, Self::None | Self::Backward | Self::BackwardTransitive)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The work that the checks of one request have taken.
#[derive(Default)]
pub(crate) struct Steps(usize);

impl Steps {
    /// Whether so many were left.
    pub(crate) fn take(&mut self, count: usize) -> bool {
        self.0 = self.0.saturating_add(count);
        self.0 <= STEPS_MAX
    }
}

/// Why `reader` cannot read all that `writer` writes. Each reason names a field and a rule.
pub(crate) fn reasons(reader: &Parsed, writer: &Parsed, steps: &mut Steps) -> Vec<String> {
    let mut reasons = match (reader, writer) {
        (Parsed::Avro(reader), Parsed::Avro(writer)) => avro::reasons(reader, writer, steps),
        (Parsed::Json(reader), Parsed::Json(writer)) => Vec::from_iter(json::reason(reader, writer, steps)),
        (Parsed::Protobuf(reader), Parsed::Protobuf(writer)) => protobuf::reasons(reader, writer, steps),
        _ => vec!["they have different formats".to_owned()],
    };
    reasons.truncate(REASONS_MAX);
    if steps.take(0) {
        reasons
    } else {
        vec!["the schemas are too complex to compare; simplify them, or set a lower level".to_owned()]
    }
}
