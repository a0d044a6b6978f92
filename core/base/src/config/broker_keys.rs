//! The configuration of a node under Kafka's names, for DescribeConfigs and AlterConfigs.
//!
//! Combines the settings that have a Kafka name with the other names that Kafka's tools expect. Invariant: a reported
//! value is the one in force. Does not own the defaults of topics.

use std::sync::LazyLock;

use kauri_protocol::sasl::Mechanism;

use super::{
    ConfigKind,
    DescribedType::{self, Boolean, Double, Int, List, Long, String as Text},
    Key, Listener, NodeConfig, SecurityProtocol, Setting,
    kind::{NOT_NEGATIVE, POSITIVE, RATE},
    setting::parsed,
};
use crate::limits;

/// Every broker configuration except the defaults of topics and groups.
pub static BROKER_KEYS: LazyLock<Vec<BrokerKey>> =
    LazyLock::new(|| Key::ALL.into_iter().filter_map(BrokerKey::of).chain(OTHERS.iter().copied()).collect());

#[derive(Clone, Copy, Debug)]
pub struct BrokerKey {
    pub name: &'static str,
    pub kind: DescribedType,
    /// The values that AlterConfigs may set, if it can change at run time.
    pub dynamic: Option<ConfigKind>,
    /// The setting that supplies the value at start-up.
    pub set_by: Option<Key>,
    /// The text for DescribeConfigs.
    pub documentation: &'static str,
    source: Source,
}

#[derive(Clone, Copy, Debug)]
enum Source {
    Setting(&'static Setting),
    Other { value: fn(&NodeConfig) -> String, store: Option<fn(&mut NodeConfig, &str)> },
}

/// Values that are built in, exist only at run time, or are computed from a setting.
#[rustfmt::skip]
static OTHERS: &[BrokerKey] = &[
    key("advertised.listeners", List, |node| listeners(node, |it, _| format!("{}://{}", it.name, it.advertised)), "Where clients connect to.").set_by(Key::AdvertisedListeners),
    key("auto.leader.rebalance.enable", Boolean, |_| "true".into(), "Preferred replicas lead again some seconds after they are back."),
    key("background.threads", Int, |_| "10".into(), "Has no effect.").stored(POSITIVE),
    key("broker.id", Int, |node| node.node.to_string(), "The id of this node.").set_by(Key::Node),
    key("delete.topic.enable", Boolean, |_| "true".into(), "Topics can be deleted."),
    key("fetch.max.bytes", Int, |_| limits::FETCH_BYTES_MAX.to_string(), "Largest fetch response."),
    key("group.consumer.assignors", List, |_| "uniform,range".into(), "The assignors of consumer groups. The first is the default."),
    key("group.consumer.migration.policy", Text, |_| "bidirectional".into(), "A live group can change from the classic protocol to the consumer protocol, and back."),
    key("inter.broker.protocol.version", Text, |_| "3.9-IV0".into(), "Has no effect. Tools such as Kafka UI take it for the version of Kafka, and hide features without it."),
    key("leader.replication.throttled.rate", Long, |_| i64::MAX.to_string(), "Bytes per second that this node sends for all moves together.")
        .dynamic(RATE, |node, value| node.move_serving_bytes_per_second = Some(parsed(value))),
    key("listener.security.protocol.map", Text, |node| listeners(node, |it, protocol| format!("{}:{protocol}", it.name)), "The protocol of each listener.").set_by(Key::ListenerProtocols),
    key("listeners", List, |node| listeners(node, |it, _| format!("{}://{}", it.name, it.listen)), "Where the node listens for clients.").set_by(Key::Listeners),
    key("log.cleaner.dedupe.buffer.size", Long, |node| node.resources.compaction_key_bytes.to_string(), "Memory for the keys of all compaction passes together. Further keys go to a scratch file.")
        .dynamic(ConfigKind::Long(1 << 20, 1 << 36), |node, value| node.resources.compaction_key_bytes = parsed(value)),
    key("log.cleaner.enable", Boolean, |_| "true".into(), "Topics with cleanup.policy=compact are compacted."),
    key("log.cleaner.io.buffer.load.factor", Double, |_| "0.75".into(), "Has no effect.").stored(ConfigKind::Double(0.0, 1.0)),
    key("log.cleaner.io.buffer.size", Int, |_| "4194304".into(), "Has no effect.").stored(NOT_NEGATIVE),
    key("log.cleaner.io.max.bytes.per.second", Double, |_| format!("{:E}", f64::MAX), "Bytes per second that all compaction passes together read and write.")
        .dynamic(ConfigKind::Double(1.0, f64::MAX), |node, value| node.compaction_bytes_per_second = Some(parsed::<f64>(value) as u64)),
    key("log.cleaner.threads", Int, |node| node.resources.compaction_threads.to_string(), "Partitions that are compacted at a time.")
        .dynamic(ConfigKind::Int(1, 256), |node, value| node.resources.compaction_threads = parsed(value)),
    key("log.dir", Text, |node| node.directory.clone(), "The data directory of this node.").set_by(Key::DataDirectory),
    key("log.dirs", List, |node| node.directory.clone(), "Equals log.dir: a node has one data directory.").set_by(Key::DataDirectory),
    key("log.retention.hours", Int, |_| "168".into(), "How long records are kept unless log.retention.ms or the topic says otherwise."),
    key("log.roll.hours", Int, |_| "168".into(), "When a segment is closed though it is not full, unless log.roll.ms or the topic says otherwise."),
    key("node.id", Int, |node| node.node.to_string(), "The id of this node.").set_by(Key::Node),
    key("num.recovery.threads.per.data.dir", Int, |_| "2".into(), "Has no effect.").stored(POSITIVE),
    key("num.replica.fetchers", Int, |_| "1".into(), "Has no effect.").stored(POSITIVE),
    key("offset.metadata.max.bytes", Int, |_| limits::OFFSET_METADATA_BYTES_MAX.to_string(), "Largest metadata string of a committed offset."),
    key("offsets.topic.num.partitions", Int, |node| node.coordinator_partitions.to_string(), "Partitions that consumer groups are spread over."),
    key("offsets.topic.replication.factor", Int, |node| node.replication_factor().to_string(), "Replicas of the group coordinators."),
    key("process.roles", List, |_| "broker,controller".into(), "Every node can be both."),
    key("remote.log.manager.copy.max.bytes.per.second", Long, |_| i64::MAX.to_string(), "Bytes per second that this node uploads to remote storage.")
        .dynamic(ConfigKind::Long(1, i64::MAX), |node, value| node.upload_bytes_per_second = Some(parsed(value))),
    key("remote.log.storage.system.enable", Boolean, |node| node.remote_storage.is_some().to_string(), "Whether this node has a location for tiered storage.").set_by(Key::RemoteStorage),
    key("replica.alter.log.dirs.io.max.bytes.per.second", Long, |_| i64::MAX.to_string(), "Has no effect: a node has one data directory.").stored(RATE),
    key("sasl.enabled.mechanisms", List, mechanisms, "How clients log in. Empty without a cluster key."),
    key("socket.request.max.bytes", Int, |_| limits::PRODUCE_FRAME_BYTES_MAX.to_string(), "Largest request; smaller for everything but Produce."),
    key("transaction.state.log.num.partitions", Int, |node| node.coordinator_partitions.to_string(), "Partitions that transactional ids are spread over."),
    key("transaction.state.log.replication.factor", Int, |node| node.replication_factor().to_string(), "Replicas of the transaction coordinators."),
    key("transactional.id.expiration.ms", Int, |_| limits::TRANSACTIONAL_ID_EXPIRATION.as_millis().to_string(), "How long an unused transactional id is kept."),
];

const fn key(
    name: &'static str,
    kind: DescribedType,
    value: fn(&NodeConfig) -> String,
    documentation: &'static str,
) -> BrokerKey {
    BrokerKey { name, kind, dynamic: None, set_by: None, documentation, source: Source::Other { value, store: None } }
}

impl BrokerKey {
    /// The value that DescribeConfigs reports unless one was set at run time.
    pub fn value(&self, config: &NodeConfig) -> String {
        match self.source {
            Source::Setting(setting) => setting.value(config).unwrap_or_default(),
            Source::Other { value, .. } => value(config),
        }
    }

    /// Applies a value that was set at run time. It must be a canonical value of the range in `dynamic`.
    pub fn store(&self, config: &mut NodeConfig, canonical: &str) {
        match self.source {
            Source::Setting(setting) => setting.store(config, canonical),
            Source::Other { store: Some(store), .. } => store(config, canonical),
            Source::Other { store: None, .. } => {}
        }
    }

    fn of(key: Key) -> Option<Self> {
        let setting = key.setting();
        Some(Self {
            name: setting.kafka?,
            kind: setting.kind.described(),
            dynamic: setting.dynamic,
            set_by: Some(key),
            documentation: setting.summary,
            source: Source::Setting(setting),
        })
    }

    const fn set_by(self, key: Key) -> Self {
        Self { set_by: Some(key), ..self }
    }

    /// Lets AlterConfigs accept the key without effect, so that tools which set it work.
    const fn stored(self, range: ConfigKind) -> Self {
        Self { dynamic: Some(range), ..self }
    }

    const fn dynamic(self, range: ConfigKind, store: fn(&mut NodeConfig, &str)) -> Self {
        let Source::Other { value, .. } = self.source else { panic!("`dynamic` belongs in the setting's own row") };
        Self { dynamic: Some(range), source: Source::Other { value, store: Some(store) }, ..self }
    }
}

fn listeners(node: &NodeConfig, text: fn(&Listener, SecurityProtocol) -> String) -> String {
    node.protocols().map(|(listener, protocol)| text(listener, protocol)).collect::<Vec<_>>().join(",")
}

fn mechanisms(node: &NodeConfig) -> String {
    let Some(security) = &node.security else { return String::new() };
    let offered = Mechanism::ALL.into_iter().filter(|it| *it != Mechanism::OAuthBearer || security.oauth.is_some());
    offered.map(Mechanism::name).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn names_are_unique_and_every_dynamic_range_fits_its_field() {
        for key in BROKER_KEYS.iter() {
            assert_eq!(BROKER_KEYS.iter().filter(|other| other.name == key.name).count(), 1, "{}", key.name);
            let Some(range) = key.dynamic else { continue };
            let [low, high] = range.ends().map(|value| {
                let mut config = NodeConfig::new(NodeId(1), Vec::new(), parsed("localhost:9092"), 0);
                key.store(&mut config, &range.canonical(&value).expect(key.name));
                config
            });
            assert_eq!(low == high, key.documentation.starts_with("Has no effect"), "{}", key.name);
        }
    }
}
