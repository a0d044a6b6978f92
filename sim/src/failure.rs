//! Why a run failed.

use std::fmt;

use crate::time::Instant;

/// The first property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The property's name. Most are checked in a file of that name under `check`.
    pub checker: &'static str,
    /// When the violation occurred. `None` if it was found after the run.
    pub at: Option<Instant>,
    /// A short description of the violation.
    pub explanation: String,
}

impl Failure {
    pub fn new(checker: &'static str, explanation: impl Into<String>) -> Self {
        Self { checker, at: None, explanation: explanation.into() }
    }

    pub fn at(self, at: Instant) -> Self {
        Self { at: Some(at), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.checker)?;
        if let Some(at) = self.at {
            write!(f, " at {at}")?;
        }
        write!(f, ": {}", self.explanation)
    }
}
