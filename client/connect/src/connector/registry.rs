//! The connectors that a worker knows, by the names of their classes.

use std::collections::BTreeMap;

use super::{Class, Sink, Source};

/// The classes that configurations can name. Start with [`Connectors::built_in`], and add your own.
#[derive(Clone, Debug, Default)]
pub struct Connectors {
    classes: BTreeMap<&'static str, Class>,
}

impl Connectors {
    /// Adds a source.
    pub fn source<S: Source>(mut self) -> Self {
        self.classes.insert(S::CLASS.name, S::CLASS);
        self
    }

    /// Adds a sink.
    pub fn sink<S: Sink>(mut self) -> Self {
        self.classes.insert(S::CLASS.name, S::CLASS);
        self
    }
}
