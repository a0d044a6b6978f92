//! Broker configurations that clients change at run time (KIP-226).
//!
//! Owns the table of such configurations and the values that are set, for the cluster and for single nodes. A value for a
//! node overrides one for the cluster, which overrides the node's file. Defaults of topics exist for the cluster only,
//! because all replicas of a partition must use the same value.
//!
//! Invariant: a [`DynamicConfigs`] holds names of [`TABLE`] only, each with a legal value in its canonical spelling. Does
//! not describe brokers to clients: `broker::broker_config` does.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    config::NodeConfig,
    ids::NodeId,
    limits::{REPLICAS_MAX, TOPIC_PARTITIONS_MAX},
};

use super::{
    config_change::{ConfigChange, shown},
    refusal::Refusal,
    topic_config::{
        self, ConfigKey,
        ConfigKind::{self, Boolean, Choice, Double, Int, Long},
        TopicDefaults,
    },
};

/// One broker configuration that can change at run time.
#[derive(Debug)]
pub struct DynamicKey {
    pub name: &'static str,
    target: Target,
}

#[derive(Debug)]
enum Target {
    /// The default of the topic configuration with this name.
    Topics(&'static str),
    /// A field of the node's configuration.
    Node(ConfigKind, fn(&mut NodeConfig, &str)),
    /// Stored and shown, so that tools which set it work.
    Stored(ConfigKind),
}

const fn topics(name: &'static str, of_topic: &'static str) -> DynamicKey {
    DynamicKey { name, target: Target::Topics(of_topic) }
}

const fn node(name: &'static str, kind: ConfigKind, set: fn(&mut NodeConfig, &str)) -> DynamicKey {
    DynamicKey { name, target: Target::Node(kind, set) }
}

const fn stored(name: &'static str, kind: ConfigKind) -> DynamicKey {
    DynamicKey { name, target: Target::Stored(kind) }
}

/// Bytes per second.
const RATE: ConfigKind = Long(0, i64::MAX);
const POSITIVE: ConfigKind = Int(1, i32::MAX);
/// Milliseconds between two passes over all partitions.
const INTERVAL: ConfigKind = Long(1, i32::MAX as i64);

/// Every broker configuration that can change at run time, sorted by name.
#[rustfmt::skip]
pub static TABLE: &[DynamicKey] = &[
    node("auto.create.topics.enable", Boolean, |node, value| node.auto_create_topics = parsed(value)),
    stored("background.threads", POSITIVE),
    node("balance.mode", Choice(&["auto", "suggest", "off"]), |node, value| node.balance = parsed(value)),
    topics("compression.gzip.level", "compression.gzip.level"),
    topics("compression.lz4.level", "compression.lz4.level"),
    topics("compression.type", "compression.type"),
    topics("compression.zstd.level", "compression.zstd.level"),
    node("default.replication.factor", Int(1, REPLICAS_MAX as i32), |node, value| node.default_replication_factor = Some(parsed(value))),
    node("follower.replication.throttled.rate", RATE, |node, value| node.move_bytes_per_second = Some(parsed(value))),
    node("group.max.session.timeout.ms", POSITIVE, |node, value| node.group_session_max = millis(value)),
    node("group.max.size", POSITIVE, |node, value| node.group_members_max = parsed(value)),
    node("group.min.session.timeout.ms", POSITIVE, |node, value| node.group_session_min = millis(value)),
    node("leader.replication.throttled.rate", RATE, |node, value| node.move_serving_bytes_per_second = Some(parsed(value))),
    node("log.cleaner.backoff.ms", INTERVAL, |node, value| node.compaction_check = millis(value)),
    node("log.cleaner.dedupe.buffer.size", Long(1 << 20, 1 << 36), |node, value| node.resources.compaction_key_bytes = parsed(value)),
    topics("log.cleaner.delete.retention.ms", "delete.retention.ms"),
    stored("log.cleaner.io.buffer.load.factor", Double(0.0, 1.0)),
    stored("log.cleaner.io.buffer.size", Int(0, i32::MAX)),
    node("log.cleaner.io.max.bytes.per.second", Double(1.0, f64::MAX), |node, value| node.compaction_bytes_per_second = Some(parsed::<f64>(value) as u64)),
    topics("log.cleaner.max.compaction.lag.ms", "max.compaction.lag.ms"),
    topics("log.cleaner.min.cleanable.ratio", "min.cleanable.dirty.ratio"),
    topics("log.cleaner.min.compaction.lag.ms", "min.compaction.lag.ms"),
    node("log.cleaner.threads", Int(1, 256), |node, value| node.resources.compaction_threads = parsed(value)),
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
    node("log.retention.check.interval.ms", INTERVAL, |node, value| node.retention_check = millis(value)),
    topics("log.retention.ms", "retention.ms"),
    topics("log.roll.jitter.ms", "segment.jitter.ms"),
    topics("log.roll.ms", "segment.ms"),
    topics("log.segment.bytes", "segment.bytes"),
    topics("log.segment.delete.delay.ms", "file.delete.delay.ms"),
    node("max.connections", POSITIVE, |node, value| node.limit_connections(parsed(value))),
    node("max.connections.per.ip", POSITIVE, |node, value| node.connections_per_address = parsed(value)),
    topics("max.decompressed.message.bytes", "max.decompressed.message.bytes"),
    topics("message.max.bytes", "max.message.bytes"),
    topics("min.insync.replicas", "min.insync.replicas"),
    node("num.partitions", Int(1, TOPIC_PARTITIONS_MAX), |node, value| node.default_partitions = parsed(value)),
    stored("num.recovery.threads.per.data.dir", POSITIVE),
    stored("num.replica.fetchers", POSITIVE),
    node("offsets.retention.minutes", POSITIVE, |node, value| node.offsets_retention = Duration::from_secs(60) * parsed(value)),
    node("producer.id.expiration.ms", POSITIVE, |node, value| node.producer_id_expiration = millis(value)),
    stored("replica.alter.log.dirs.io.max.bytes.per.second", RATE),
    node("transaction.max.timeout.ms", POSITIVE, |node, value| node.transaction_max_timeout = millis(value)),
    topics("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

fn parsed<T: FromStr>(value: &str) -> T {
    value.parse().unwrap_or_else(|_| panic!("the range in the table fits the field, and {value} is in it"))
}

fn millis(value: &str) -> Duration {
    Duration::from_millis(parsed(value))
}

/// The configuration with this name, if it can change at run time.
pub fn find(name: &str) -> Option<&'static DynamicKey> {
    TABLE.binary_search_by(|key| key.name.cmp(name)).ok().map(|position| &TABLE[position])
}

impl DynamicKey {
    /// The topic configuration whose default this is.
    pub fn of_topics(&self) -> Option<&'static ConfigKey> {
        match self.target {
            Target::Topics(name) => topic_config::find(name),
            Target::Node(..) | Target::Stored(_) => None,
        }
    }

    pub fn kind(&self) -> ConfigKind {
        match self.target {
            Target::Topics(_) => self.of_topics().expect("the table names topic configurations").kind,
            Target::Node(kind, _) | Target::Stored(kind) => kind,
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
        for key in TABLE {
            if let Target::Node(_, set) = key.target
                && let Some(value) = self.get(Some(base.node), key.name).or_else(|| self.get(None, key.name))
            {
                set(&mut config, value);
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
        let key = find(&change.name).ok_or_else(|| Refusal::NotDynamic(shown(&change.name)))?;
        let current = self.get(node, key.name).or(key.of_topics().map(|key| key.default)).unwrap_or_default();
        match change.value_after(key.kind(), current)? {
            Some(value) => self.set(node, key, &value)?,
            None => drop(self.0.remove(&(node, key.name))),
        }
        Ok(())
    }

    fn set(&mut self, node: Option<NodeId>, key: &DynamicKey, value: &str) -> Result<(), Refusal> {
        if node.is_some() && key.of_topics().is_some() {
            return Err(Refusal::ClusterWideConfig(key.name.to_owned()));
        }
        let value = key.kind().canonical(value).ok_or_else(|| Refusal::InvalidConfigValue(key.name.to_owned()))?;
        self.0.insert((node, key.name), value);
        Ok(())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.0.len());
        for ((node, name), value) in &self.0 {
            encode_node(*node, out);
            out.put_text(name);
            out.put_text(value);
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut configs = Self::default();
        for _ in 0..from.count(5)? {
            let (node, name, value) = (decode_node(from)?, from.text()?, from.text()?);
            let set = find(name).and_then(|key| configs.set(node, key, value).ok());
            set.ok_or(CodecError::Value("a broker configuration"))?;
        }
        Ok(configs)
    }
}

pub(super) fn encode_node(node: Option<NodeId>, out: &mut Vec<u8>) {
    out.put_bool(node.is_some());
    if let Some(node) = node {
        out.put_i32(node.0);
    }
}

pub(super) fn decode_node(from: &mut Decoder<'_>) -> Result<Option<NodeId>, CodecError> {
    Ok(if from.bool()? { Some(NodeId(from.i32()?)) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_every_legal_value_fits_its_field() {
        assert!(TABLE.is_sorted_by(|one, next| one.name < next.name));
        let base = NodeConfig::new(NodeId(1), Vec::new(), "localhost:9092".parse().unwrap(), 0);
        for key in TABLE {
            let ends = match key.kind() {
                _ if !matches!(key.target, Target::Node(..)) => continue,
                Choice(words) => [words[0], words[words.len() - 1]].map(str::to_owned),
                Int(min, max) => [min.to_string(), max.to_string()],
                Long(min, max) => [min.to_string(), max.to_string()],
                Double(min, max) => [min.to_string(), max.to_string()],
                _ => ["true".to_owned(), "false".to_owned()],
            };
            let [low, high] = ends.map(|value| {
                let mut configs = DynamicConfigs::default();
                configs.set(None, key, &value).unwrap();
                configs.applied_to(&base)
            });
            assert_ne!(low, high, "{}", key.name);
        }
    }
}
