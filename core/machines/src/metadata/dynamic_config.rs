//! Broker configurations that clients change at run time (KIP-226).
//!
//! Owns the table of such configurations and the values that are set, for the cluster and for single nodes. A value for
//! a node overrides one for the cluster, which overrides the node's file. Defaults of topics and groups exist for
//! the cluster only, because all replicas of a partition must use the same value.
//!
//! Invariant: a [`DynamicConfigs`] holds names of [`TABLE`] only, each with a legal value in its canonical spelling.
//! Does not describe brokers to clients: `api::broker_config` does.

use std::{collections::BTreeMap, sync::LazyLock};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    config::{BROKER_KEYS, BrokerKey, ConfigKind, NodeConfig},
    ids::NodeId,
};

use super::{
    config_change::{ConfigChange, truncated},
    group_config,
    refusal::Refusal,
    topic_config::{self, ConfigKey, TopicDefaults},
};

/// One broker configuration that can change at run time.
#[derive(Clone, Copy, Debug)]
pub struct DynamicKey {
    pub name: &'static str,
    target: Target,
}

#[derive(Clone, Copy, Debug)]
enum Target {
    /// The default of the topic configuration with this name.
    Topics(&'static str),
    /// A default or a bound of a group configuration.
    Groups(&'static ConfigKey),
    /// A part of the node's configuration, and its legal values.
    Node(ConfigKind, &'static BrokerKey),
}

const fn topics(name: &'static str, of_topic: &'static str) -> DynamicKey {
    DynamicKey { name, target: Target::Topics(of_topic) }
}

/// Every broker configuration that can change at run time, sorted by name.
pub static TABLE: LazyLock<Vec<DynamicKey>> = LazyLock::new(|| {
    let of_node =
        |key: &'static BrokerKey| Some(DynamicKey { name: key.name, target: Target::Node(key.dynamic?, key) });
    let mut table: Vec<_> = BROKER_KEYS.iter().filter_map(of_node).chain(TOPIC_DEFAULTS.iter().copied()).collect();
    table.extend(group_config::cluster_keys().map(|key| DynamicKey { name: key.name, target: Target::Groups(key) }));
    table.sort_by_key(|key| key.name);
    table
});

static TOPIC_DEFAULTS: &[DynamicKey] = &[
    topics("compression.gzip.level", "compression.gzip.level"),
    topics("compression.lz4.level", "compression.lz4.level"),
    topics("compression.type", "compression.type"),
    topics("compression.zstd.level", "compression.zstd.level"),
    topics("log.cleaner.delete.retention.ms", "delete.retention.ms"),
    topics("log.cleaner.max.compaction.lag.ms", "max.compaction.lag.ms"),
    topics("log.cleaner.min.cleanable.ratio", "min.cleanable.dirty.ratio"),
    topics("log.cleaner.min.compaction.lag.ms", "min.compaction.lag.ms"),
    topics("log.cleanup.policy", "cleanup.policy"),
    topics("log.flush.interval.messages", "flush.messages"),
    topics("log.flush.interval.ms", "flush.ms"),
    topics("log.index.interval.bytes", "index.interval.bytes"),
    topics("log.index.size.max.bytes", "segment.index.bytes"),
    topics("log.local.retention.bytes", "local.retention.bytes"),
    topics("log.local.retention.ms", "local.retention.ms"),
    topics("log.message.timestamp.after.max.ms", "message.timestamp.after.max.ms"),
    topics("log.message.timestamp.before.max.ms", "message.timestamp.before.max.ms"),
    topics("log.message.timestamp.type", "message.timestamp.type"),
    topics("log.preallocate", "preallocate"),
    topics("log.remote.copy.lag.bytes", "remote.copy.lag.bytes"),
    topics("log.remote.copy.lag.ms", "remote.copy.lag.ms"),
    topics("log.retention.bytes", "retention.bytes"),
    topics("log.retention.ms", "retention.ms"),
    topics("log.roll.jitter.ms", "segment.jitter.ms"),
    topics("log.roll.ms", "segment.ms"),
    topics("log.segment.bytes", "segment.bytes"),
    topics("log.segment.delete.delay.ms", "file.delete.delay.ms"),
    topics("max.decompressed.message.bytes", "max.decompressed.message.bytes"),
    topics("message.max.bytes", "max.message.bytes"),
    topics("min.insync.replicas", "min.insync.replicas"),
    topics("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

/// The configuration with this name, if it can change at run time.
pub fn find(name: &str) -> Option<&'static DynamicKey> {
    TABLE.binary_search_by(|key| key.name.cmp(name)).ok().map(|position| &TABLE[position])
}

impl DynamicKey {
    /// The topic configuration for which this broker configuration sets the default.
    pub fn of_topics(&self) -> Option<&'static ConfigKey> {
        match self.target {
            Target::Topics(name) => topic_config::find(name),
            Target::Groups(_) | Target::Node(..) => None,
        }
    }

    /// The default and the documentation, if the value is the same for all nodes.
    pub fn of_cluster(&self) -> Option<&'static ConfigKey> {
        if let Target::Groups(key) = self.target { Some(key) } else { self.of_topics() }
    }

    pub fn kind(&self) -> ConfigKind {
        match self.target {
            Target::Topics(_) => self.of_topics().expect("a topic default names an existing topic key").kind,
            Target::Groups(key) => key.kind,
            Target::Node(kind, _) => kind,
        }
    }
}

/// The values that are set, by node and name. `None` stands for the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DynamicConfigs(BTreeMap<(Option<NodeId>, &'static str), String>);

impl DynamicConfigs {
    /// The value that is set for exactly this node, or with `None` for the cluster.
    pub fn get(&self, node: Option<NodeId>, name: &'static str) -> Option<&str> {
        self.0.get(&(node, name)).map(String::as_str)
    }

    /// The configuration in force on a node that was started with `base`.
    pub fn applied_to(&self, base: &NodeConfig) -> NodeConfig {
        let mut config = base.clone();
        for key in TABLE.iter() {
            if let Target::Node(_, target) = key.target
                && let Some(value) = self.get(Some(base.node), key.name).or_else(|| self.get(None, key.name))
            {
                target.store(&mut config, value);
            }
        }
        config
    }

    pub fn topic_defaults(&self) -> TopicDefaults {
        let default = |key: &DynamicKey| Some((key.of_topics()?.name, self.get(None, key.name)?.to_owned()));
        TopicDefaults(TABLE.iter().filter_map(default).collect::<BTreeMap<_, _>>().into())
    }

    pub(super) fn clear(&mut self, node: Option<NodeId>) {
        self.0.retain(|(of, _), _| *of != node);
    }

    pub(super) fn change(&mut self, node: Option<NodeId>, change: &ConfigChange) -> Result<(), Refusal> {
        let key = find(&change.name).ok_or_else(|| Refusal::NotDynamic(truncated(&change.name)))?;
        let current = self.get(node, key.name).or(key.of_topics().map(|key| key.default)).unwrap_or_default();
        match change.value_after(key.kind(), current)? {
            Some(value) => self.set(node, key, &value)?,
            None => drop(self.0.remove(&(node, key.name))),
        }
        Ok(())
    }

    fn set(&mut self, node: Option<NodeId>, key: &DynamicKey, value: &str) -> Result<(), Refusal> {
        if node.is_some() && key.of_cluster().is_some() {
            return Err(Refusal::ClusterWideConfig(key.name.to_owned()));
        }
        let value = key.kind().canonical(value).ok_or_else(|| Refusal::InvalidConfigValue(key.name.to_owned()))?;
        self.0.insert((node, key.name), value);
        Ok(())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.0.len());
        for ((node, name), value) in &self.0 {
            node.encode(out);
            out.put_text(name);
            out.put_text(value);
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut configs = Self::default();
        for _ in 0..from.count(5)? {
            let (node, name, value) = (from.read()?, from.text()?, from.text()?);
            let set = find(name).and_then(|key| configs.set(node, key, value).ok());
            set.ok_or(CodecError::Value("a broker configuration"))?;
        }
        Ok(configs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_topic_defaults_name_topic_configurations() {
        assert!(TABLE.is_sorted_by(|one, next| one.name < next.name));
        assert!(TOPIC_DEFAULTS.iter().all(|key| key.of_topics().is_some()));
    }
}
