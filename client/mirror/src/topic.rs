//! What a source tells about a topic, and the patterns that select topics and groups.

use std::{fmt, str::FromStr};

use kauri_protocol::{
    messages::alter_mirror::SourceConfig,
    wire::{Str, Uuid},
};
use regex_lite::Regex;

pub type TopicPartition = (Str, i32);

/// A topic of a source, without its records.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    pub name: Str,
    pub cluster_id: Str,
    /// Zero if the source has no topic ids.
    pub id: Uuid,
    pub partitions: i32,
    /// The highest leader epoch of its partitions.
    pub leader_epoch: i32,
    /// The values in force, defaults included, sorted by name.
    pub configs: Vec<SourceConfig>,
}

impl Topic {
    pub fn config(&self, name: &str) -> Option<&str> {
        self.configs.iter().find(|config| config.name == name).map(|config| config.value.as_str())
    }

    /// Whether `cleanup.policy` includes `policy`, which is `compact` or `delete`.
    pub fn has_policy(&self, policy: &str) -> bool {
        self.config("cleanup.policy").is_some_and(|policies| policies.split(',').any(|it| it.trim() == policy))
    }

    /// How many milliseconds a tombstone stays at least. `None` unless the topic is compacted.
    pub(crate) fn tombstone_ms(&self) -> Option<i64> {
        self.config("delete.retention.ms").filter(|_| self.has_policy("compact"))?.parse().ok()
    }
}

/// A regular expression that must match a whole name. The default matches all names.
#[derive(Clone, Debug, Default)]
pub struct Pattern(Option<(String, Regex)>);

impl Pattern {
    pub fn matches(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|(_, regex)| regex.is_match(name))
    }
}

impl FromStr for Pattern {
    type Err = regex_lite::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Alone first, because `a)|(b` is well-formed only inside of the anchors, and would escape them.
        Regex::new(text)?;
        Ok(Self(Some((text.to_owned(), Regex::new(&format!("^(?:{text})$"))?))))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_ref().map_or(".*", |(text, _)| text))
    }
}
