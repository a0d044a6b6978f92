//! Incremental changes to the configuration of a topic, group or broker (KIP-339).
//!
//! Changes are evaluated at apply against the current value, so concurrent appends to a list both take effect.

use std::collections::BTreeSet;

use kauri_base::codec::{Codec, CodecError, Decoder, Encode};

use super::{
    refusal::Refusal,
    topic_config::{ConfigKind, TopicConfigs, find},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    pub name: String,
    pub operation: ConfigOperation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigOperation {
    Set(String),
    /// Back to the default.
    Delete,
    /// Adds these comma-separated items to a list, unless they are present.
    Append(String),
    /// Removes these comma-separated items from a list.
    Subtract(String),
}

impl ConfigChange {
    /// Applies this change to the value `current`, without validating the result. `None` means the default.
    pub(super) fn value_after(&self, kind: ConfigKind, current: &str) -> Result<Option<String>, Refusal> {
        let mut list: Vec<&str> = list_items(current).collect();
        match &self.operation {
            ConfigOperation::Delete => return Ok(None),
            // Bound the input too: it goes into the log even if the resulting value is short.
            ConfigOperation::Set(text) | ConfigOperation::Append(text) | ConfigOperation::Subtract(text)
                if text.len() > kind.bytes_max() =>
            {
                return Err(Refusal::InvalidConfigValue(truncated(&self.name)));
            }
            ConfigOperation::Set(value) => return Ok(Some(value.clone())),
            _ if !matches!(kind, ConfigKind::Words(_) | ConfigKind::List) => {
                return Err(Refusal::NotAList(truncated(&self.name)));
            }
            ConfigOperation::Append(words) => {
                let mut known: BTreeSet<&str> = list.iter().copied().collect();
                list.extend(list_items(words).filter(|word| known.insert(word)));
            }
            ConfigOperation::Subtract(words) => {
                let removed: BTreeSet<&str> = list_items(words).collect();
                list.retain(|word| !removed.contains(word));
            }
        }
        Ok(Some(list.join(",")))
    }
}

/// Every operation is encoded with a value, which is empty for `Delete`.
impl Codec for ConfigChange {
    const BYTES_MIN: usize = 5;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.name);
        let (tag, value) = match &self.operation {
            ConfigOperation::Set(value) => (0, value.as_str()),
            ConfigOperation::Delete => (1, ""),
            ConfigOperation::Append(value) => (2, value.as_str()),
            ConfigOperation::Subtract(value) => (3, value.as_str()),
        };
        out.put_u8(tag);
        out.put_text(value);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let name = from.text()?.to_owned();
        let tag = from.u8()?;
        let value = from.text()?.to_owned();
        let operation = match tag {
            0 => ConfigOperation::Set(value),
            1 => ConfigOperation::Delete,
            2 => ConfigOperation::Append(value),
            3 => ConfigOperation::Subtract(value),
            _ => return Err(CodecError::Value("the change of a configuration")),
        };
        Ok(Self { name, operation })
    }
}

impl TopicConfigs {
    /// The configuration after these changes.
    pub fn changed(&self, changes: &[ConfigChange]) -> Result<Self, Refusal> {
        let mut configs = self.clone();
        for change in changes {
            match find(&change.name) {
                Some(key) => configs.set(key, change.value_after(key.kind, self.value(key))?.as_deref())?,
                None if change.operation == ConfigOperation::Delete => {}
                None => return Err(Refusal::UnknownConfig(truncated(&change.name))),
            }
        }
        Ok(configs)
    }
}

/// Truncates a refused name for the error message.
pub(super) fn truncated(name: &str) -> String {
    name.chars().take(100).collect()
}

fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &str, operation: ConfigOperation) -> ConfigChange {
        ConfigChange { name: name.to_owned(), operation }
    }

    fn explicit(configs: &TopicConfigs) -> Vec<(&str, &str)> {
        configs.explicit().collect()
    }

    #[test]
    fn unchanged_keys_keep_their_values() {
        let before = TopicConfigs::new([("retention.ms", "5"), ("segment.ms", "7")]).unwrap();
        let after = before
            .changed(&[
                change("retention.ms", ConfigOperation::Delete),
                change("max.message.bytes", ConfigOperation::Set(" 100 ".to_owned())),
                change("nobody.set.this", ConfigOperation::Delete),
            ])
            .unwrap();
        assert_eq!(explicit(&after), [("max.message.bytes", "100"), ("segment.ms", "7")]);
    }

    #[test]
    fn lists_are_changed_word_by_word() {
        let append = |words: &str| change("cleanup.policy", ConfigOperation::Append(words.to_owned()));
        let subtract = |words: &str| change("cleanup.policy", ConfigOperation::Subtract(words.to_owned()));
        let default = TopicConfigs::default();
        let both = default.changed(&[append("compact,delete")]).unwrap();
        assert_eq!(explicit(&both), [("cleanup.policy", "delete,compact")], "appending starts from the default value");
        let one = both.changed(&[subtract("delete, other")]).unwrap();
        assert_eq!(explicit(&one), [("cleanup.policy", "compact")]);
        let none = one.changed(&[subtract("compact")]).unwrap();
        assert!(!none.compacts() && !none.deletes_old_records());
        let number = change("retention.ms", ConfigOperation::Append("5".to_owned()));
        assert_eq!(default.changed(&[number]), Err(Refusal::NotAList("retention.ms".to_owned())));
    }
}
