//! The configuration of a broker in Kafka's names, for DescribeConfigs: what this node really does.
//!
//! Invariant: a value is what the node does, whoever chose it. Values are set at run time (see
//! [`dynamic_config`]), come from the node's own configuration, whose keys the table names, or are built in.

use std::collections::BTreeMap;

use super::Broker;
use kauri_protocol::sasl::Mechanism;

use crate::{
    config::{ConfigError, NodeConfig},
    ids::NodeId,
    limits,
    metadata::{
        dynamic_config::{self, DynamicConfigs},
        topic_config::{ConfigSource, DescribedConfig, DescribedType},
    },
};

/// One configuration that Kafka's brokers have.
#[derive(Debug)]
pub struct BrokerKey {
    pub name: &'static str,
    pub kind: DescribedType,
    pub value: fn(&NodeConfig) -> String,
    /// The key of a node's configuration that sets it, if one does.
    pub set_by: Option<&'static str>,
    /// One sentence for DescribeConfigs.
    pub documentation: &'static str,
}

use DescribedType::{Boolean, Double, Int, List, Long, String as Text};

/// Set by a key of the node's configuration.
const fn set(
    name: &'static str,
    kind: DescribedType,
    key: &'static str,
    value: fn(&NodeConfig) -> String,
    documentation: &'static str,
) -> BrokerKey {
    BrokerKey { name, kind, value, set_by: Some(key), documentation }
}

/// Built in.
const fn fixed(
    name: &'static str,
    kind: DescribedType,
    value: fn(&NodeConfig) -> String,
    documentation: &'static str,
) -> BrokerKey {
    BrokerKey { name, kind, value, set_by: None, documentation }
}

/// The configurations of a broker, sorted by name. [`describe`] adds the defaults of topics.
#[rustfmt::skip]
pub static TABLE: &[BrokerKey] = &[
    set("advertised.listeners", List, "advertised", |node| format!("PLAINTEXT://{}", node.advertised), "Where clients connect to."),
    set("auto.create.topics.enable", Boolean, "auto_create_topics", |node| node.auto_create_topics.to_string(), "Whether a topic that a client asks about is created."),
    fixed("auto.leader.rebalance.enable", Boolean, |_| "true".into(), "Preferred replicas lead again some seconds after they are back."),
    fixed("background.threads", Int, |_| "10".into(), "Has no effect."),
    set("balance.mode", Text, "balance", |node| node.balance.name().into(), "Kauri's own: whether the controller starts moves (auto), only plans them (suggest), or does neither (off)."),
    set("broker.id", Int, "node", |node| node.node.to_string(), "This node."),
    set("broker.rack", Text, "rack", |node| node.rack.clone().unwrap_or_default(), "Replicas are spread over racks."),
    set("default.replication.factor", Int, "default_replication_factor", |node| node.replication_factor().to_string(), "Replicas of a topic whose creator names no number."),
    fixed("delete.topic.enable", Boolean, |_| "true".into(), "Topics can be deleted."),
    fixed("fetch.max.bytes", Int, |_| limits::FETCH_BYTES_MAX.to_string(), "Largest answer to a fetch."),
    set("follower.replication.throttled.rate", Long, "move_bytes_per_second", |node| node.move_bytes_per_second.map_or_else(|| i64::MAX.to_string(), |rate| rate.to_string()), "Bytes per second that this node fetches for all moves together."),
    set("group.initial.rebalance.delay.ms", Int, "group_initial_rebalance_delay_ms", |node| node.group_initial_delay.as_millis().to_string(), "How long a new group waits for more members after each one."),
    set("group.max.session.timeout.ms", Int, "group_max_session_timeout_ms", |node| node.group_session_max.as_millis().to_string(), "The longest session that a member may ask for."),
    set("group.max.size", Int, "group_max_size", |node| node.group_members_max.to_string(), "Members that a group may have."),
    set("group.min.session.timeout.ms", Int, "group_min_session_timeout_ms", |node| node.group_session_min.as_millis().to_string(), "The shortest session that a member may ask for."),
    fixed("inter.broker.protocol.version", Text, |_| "3.9-IV0".into(), "Has no effect. Tools such as Kafka UI take it for the version of Kafka, and hide features without it."),
    fixed("leader.replication.throttled.rate", Long, |_| i64::MAX.to_string(), "Bytes per second that this node sends for all moves together."),
    set("log.cleaner.backoff.ms", Long, "compaction_check_interval_ms", |node| node.compaction_check.as_millis().to_string(), "How often partitions are looked at for what is to be compacted."),
    fixed("log.cleaner.dedupe.buffer.size", Long, |node| node.resources.compaction_key_bytes.to_string(), "Memory for the keys of all compaction passes together. Further keys go to a scratch file."),
    fixed("log.cleaner.enable", Boolean, |_| "true".into(), "Topics are compacted that say so."),
    fixed("log.cleaner.io.buffer.load.factor", Double, |_| "0.75".into(), "Has no effect."),
    fixed("log.cleaner.io.buffer.size", Int, |_| "4194304".into(), "Has no effect."),
    fixed("log.cleaner.io.max.bytes.per.second", Double, |_| format!("{:E}", f64::MAX), "Bytes per second that all compaction passes together read and write."),
    fixed("log.cleaner.threads", Int, |node| node.resources.compaction_threads.to_string(), "Partitions that are compacted at a time."),
    set("log.dir", Text, "data_dir", |node| node.directory.clone(), "Where the data of this node lie."),
    set("log.dirs", List, "data_dir", |node| node.directory.clone(), "The same: a node has one data directory."),
    set("log.retention.check.interval.ms", Long, "retention_check_interval_ms", |node| node.retention_check.as_millis().to_string(), "How often partitions are looked at for records that their topics no longer keep."),
    fixed("log.retention.hours", Int, |_| "168".into(), "How long records are kept unless log.retention.ms or the topic says otherwise."),
    fixed("log.roll.hours", Int, |_| "168".into(), "When a segment is closed though it is not full, unless log.roll.ms or the topic says otherwise."),
    set("log.segment.bytes", Int, "segment_bytes", |node| node.segment_bytes.to_string(), "Size of a segment file of a topic that sets none."),
    set("max.connections", Int, "max_connections", |node| node.resources.connections.to_string(), "Connections of clients. The default depends on memory and the file limit."),
    set("max.connections.per.ip", Int, "max_connections_per_address", |node| node.connections_per_address.to_string(), "Connections that clients of one address may have."),
    set("max.incremental.fetch.session.cache.slots", Int, "max_incremental_fetch_session_cache_slots", |node| node.resources.fetch_sessions.to_string(), "Fetch sessions kept at once. The default depends on memory and the file limit."),
    set("node.id", Int, "node", |node| node.node.to_string(), "This node."),
    set("num.io.threads", Int, "num_io_threads", |node| node.resources.io_threads.to_string(), "Threads for disk operations. The default depends on the cores."),
    set("num.network.threads", Int, "num_network_threads", |node| node.resources.network_threads.to_string(), "Threads for the sockets of clients. The default depends on the cores."),
    set("num.partitions", Int, "default_partitions", |node| node.default_partitions.to_string(), "Partitions of a topic whose creator names no number."),
    fixed("num.recovery.threads.per.data.dir", Int, |_| "2".into(), "Has no effect."),
    fixed("num.replica.fetchers", Int, |_| "1".into(), "Has no effect."),
    fixed("offset.metadata.max.bytes", Int, |_| limits::OFFSET_METADATA_BYTES_MAX.to_string(), "What a client may remember with an offset."),
    set("offsets.retention.minutes", Int, "offsets_retention_minutes", |node| (node.offsets_retention.as_secs() / 60).to_string(), "How long offsets are kept that no member of their group needs."),
    fixed("offsets.topic.num.partitions", Int, |node| node.coordinator_partitions.to_string(), "Partitions that consumer groups are spread over."),
    fixed("offsets.topic.replication.factor", Int, |node| node.replication_factor().to_string(), "Replicas of what groups committed."),
    fixed("process.roles", List, |_| "broker,controller".into(), "Every node can be both."),
    set("producer.id.expiration.ms", Int, "producer_id_expiration_ms", |node| node.producer_id_expiration.as_millis().to_string(), "How long partitions remember idempotent producers that write nothing."),
    set("queued.max.request.bytes", Long, "queued_max_request_bytes", |node| node.resources.request_bytes.to_string(), "Memory that connections share for requests. The default depends on memory."),
    fixed("replica.alter.log.dirs.io.max.bytes.per.second", Long, |_| i64::MAX.to_string(), "Has no effect: a node has one data directory."),
    fixed("sasl.enabled.mechanisms", List, mechanisms, "How clients log in. Empty without a cluster key."),
    fixed("socket.request.max.bytes", Int, |_| limits::PRODUCE_FRAME_BYTES_MAX.to_string(), "Largest request; smaller for everything but Produce."),
    set("transaction.max.timeout.ms", Int, "transaction_max_timeout_ms", |node| node.transaction_max_timeout.as_millis().to_string(), "The longest transaction.timeout.ms that a producer may have."),
    fixed("transaction.state.log.num.partitions", Int, |node| node.coordinator_partitions.to_string(), "Partitions that transactional ids are spread over."),
    fixed("transaction.state.log.replication.factor", Int, |node| node.replication_factor().to_string(), "Replicas of the transaction coordinators."),
    fixed("transactional.id.expiration.ms", Int, |_| limits::TRANSACTIONAL_ID_EXPIRATION.as_millis().to_string(), "How long an unused transactional id is kept."),
];

impl Broker {
    /// Checks that the values fit each other on every node, assuming that the nodes' files are like this one's.
    pub(crate) fn check_dynamic_configs(&self, dynamic: &DynamicConfigs) -> Result<(), ConfigError> {
        self.image.nodes().try_for_each(|node| {
            dynamic.applied_to(&NodeConfig { node: node.id, ..self.static_config.clone() }).check_dynamic()
        })
    }
}

/// Every configuration of the node, sorted by name.
pub fn describe(config: &NodeConfig, dynamic: &DynamicConfigs) -> Vec<DescribedConfig> {
    let of_node = |line| {
        overridden(&line, dynamic, Some(config.node)).or_else(|| overridden(&line, dynamic, None)).unwrap_or(line)
    };
    static_lines(config).map(of_node).collect()
}

/// The configurations that are set for the whole cluster, and no others, as in Kafka.
pub fn describe_cluster(config: &NodeConfig, dynamic: &DynamicConfigs) -> Vec<DescribedConfig> {
    static_lines(config).filter_map(|line| overridden(&line, dynamic, None)).collect()
}

fn overridden(line: &DescribedConfig, dynamic: &DynamicConfigs, node: Option<NodeId>) -> Option<DescribedConfig> {
    let source = if node.is_some() { ConfigSource::DynamicNode } else { ConfigSource::DynamicCluster };
    Some(DescribedConfig { value: dynamic.get(node, line.name)?.to_owned(), source, ..*line })
}

fn static_lines(config: &NodeConfig) -> impl Iterator<Item = DescribedConfig> {
    let of_topics = dynamic_config::TABLE.iter().filter_map(|key| {
        let topic = key.of_topics()?;
        Some(DescribedConfig {
            name: key.name,
            value: topic.default.to_owned(),
            source: ConfigSource::Default,
            read_only: false,
            kind: topic.kind.described(),
            documentation: topic.documentation,
        })
    });
    let of_node = TABLE.iter().map(|key| DescribedConfig {
        name: key.name,
        value: (key.value)(config),
        source: if key.set_by.is_some() { ConfigSource::Static } else { ConfigSource::Default },
        read_only: dynamic_config::find(key.name).is_none(),
        kind: key.kind,
        documentation: key.documentation,
    });
    // The node's own default for a topic configuration replaces Kafka's.
    of_topics.chain(of_node).map(|line| (line.name, line)).collect::<BTreeMap<_, _>>().into_values()
}

fn mechanisms(node: &NodeConfig) -> String {
    let Some(security) = &node.security else { return String::new() };
    let offered = Mechanism::ALL.into_iter().filter(|it| *it != Mechanism::OAuthBearer || security.oauth.is_some());
    offered.map(Mechanism::name).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_and_there_once() {
        assert!(TABLE.is_sorted_by(|one, next| one.name < next.name));
    }
}
