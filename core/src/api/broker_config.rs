//! The effective configuration of this node under Kafka's names, for DescribeConfigs.
//!
//! Invariant: each value describes the node's actual behaviour. It is set at run time (see [`dynamic_config`]), comes
//! from the node's configuration, or is built in.

use std::collections::BTreeMap;

use crate::{
    broker::Broker,
    config::{BROKER_KEYS, ConfigError, NodeConfig},
    ids::NodeId,
    metadata::{
        dynamic_config::{self, DynamicConfigs},
        topic_config::{ConfigSource, DescribedConfig},
    },
};

/// Checks that the dynamic configs are consistent on every node, assuming that all share this node's static config.
pub(super) fn check_dynamic_configs(broker: &Broker, dynamic: &DynamicConfigs) -> Result<(), ConfigError> {
    broker.cluster.image().nodes().try_for_each(|node| {
        dynamic.applied_to(&NodeConfig { node: node.id, ..broker.static_config.clone() }).check_dynamic()
    })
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
    let of_cluster = dynamic_config::TABLE.iter().filter_map(|key| {
        let shared = key.of_cluster()?;
        Some(DescribedConfig { name: key.name, ..shared.described(shared.default, ConfigSource::Default) })
    });
    let of_node = BROKER_KEYS.iter().map(|key| DescribedConfig {
        name: key.name,
        value: key.value(config),
        source: if key.set_by.is_some() { ConfigSource::Static } else { ConfigSource::Default },
        read_only: dynamic_config::find(key.name).is_none(),
        kind: key.kind,
        documentation: key.documentation,
    });
    // The node's own default for a topic configuration replaces Kafka's.
    of_cluster.chain(of_node).map(|line| (line.name, line)).collect::<BTreeMap<_, _>>().into_values()
}
