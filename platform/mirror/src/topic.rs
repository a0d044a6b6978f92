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

    /// The values that make Kauri behave as the source does.
    pub(crate) fn translated_configs(&self) -> Vec<SourceConfig> {
        let mut configs = self.configs.clone();
        // Before Kafka 4, one key bounds timestamps in each direction that has no bound of its own. Kauri only stores it.
        let is_old = self.config("max.decompressed.message.bytes").is_none();
        if let Some(bound) = self.config("message.timestamp.difference.max.ms").filter(|_| is_old) {
            for name in ["message.timestamp.after.max.ms", "message.timestamp.before.max.ms"] {
                if self.config(name).is_none_or(|own| own.parse() == Ok(i64::MAX)) {
                    configs.retain(|it| it.name != name);
                    configs.push(SourceConfig { name: name.into(), value: bound.into(), is_override: false });
                }
            }
        }
        configs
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_bound_on_timestamps_applies_where_no_new_one_is_set() {
        let key = |name: &str| format!("message.timestamp.{name}.max.ms");
        let bounds = |values: &[(&str, i64)]| {
            let configs = values.iter().map(|(name, value)| SourceConfig {
                name: key(name).into(),
                value: value.to_string().into(),
                is_override: false,
            });
            let (name, cluster_id, id) = Default::default();
            let mut topic = Topic { name, cluster_id, id, partitions: 1, leader_epoch: 0, configs: configs.collect() };
            topic.configs = topic.translated_configs();
            ["after", "before"].map(|name| topic.config(&key(name)).unwrap().parse::<i64>().unwrap())
        };
        assert_eq!(bounds(&[("difference", i64::MAX)]), [i64::MAX; 2]);
        assert_eq!(bounds(&[("difference", 5), ("after", 7), ("before", i64::MAX)]), [7, 5]);
        assert_eq!(bounds(&[("after", 7), ("before", i64::MAX)]), [7, i64::MAX]);
    }
}
