//! Generates the documentation page on broker configuration.

use std::fmt::Write as _;

use kauri_core::{
    api::broker_config::describe,
    config::{BROKER_KEYS, NodeConfig, PeerConfig},
    ids::NodeId,
    metadata::{
        dynamic_config::{self, DynamicConfigs},
        topic_config::DescribedConfig,
    },
};

const HEAD: &str = "# Configurations of a broker, in Kafka's names

A node of Kauri has a [configuration of its own](configuration.md), in which an unknown key is an error. Tools that ask for the configuration of a Kafka broker are told what the node does, by Kafka's names:

    kafka-configs.sh --bootstrap-server one:9092 --entity-type brokers --entity-name 1 --describe --all

Where a key is named, it sets the value at the start. Many values can also be changed at run time, for the cluster or for one node:

    kafka-configs.sh --bootstrap-server one:9092 --entity-type brokers --entity-default --alter --add-config log.retention.ms=86400000
    kafka-configs.sh --bootstrap-server one:9092 --entity-type brokers --entity-name 1 --alter --add-config max.connections.per.ip=100

These values are part of the cluster's metadata and survive restarts. A value for a node overrides one for the cluster, which overrides the node's file. A default of topics applies at once to every topic that does not set its own value. Unlike Apache Kafka, Kauri refuses such a default for a single node: which records a partition keeps would depend on its leader. The same holds for the defaults and bounds of [groups](group-configuration.md).

This page is made from [`core/base/src/config`](../../core/base/src/config) by `cargo run -p kauri-tests -- docs`.

| Kafka's name | value unless set | key | at run time | |
|---|---|---|---|---|
";

pub(super) fn page() -> String {
    let advertised = "one.example.com:9092".parse().expect("the endpoint is valid");
    let node = |id| PeerConfig { node: NodeId(id), address: format!("n{id}:9192"), voter: true };
    let mut config = NodeConfig::new(NodeId(1), vec![node(1), node(2), node(3)], advertised, 0);
    config.directory = "/var/lib/kauri".to_owned();
    let mut page = HEAD.to_owned();
    for DescribedConfig { name, value, documentation, .. } in describe(&config, &DynamicConfigs::default()) {
        let set_by = BROKER_KEYS.iter().find(|key| key.name == name).and_then(|key| key.set_by);
        let scope = dynamic_config::find(name)
            .map_or("", |key| if key.of_cluster().is_some() { "cluster" } else { "cluster, node" });
        let value = if value.is_empty() { "empty".to_owned() } else { format!("`{value}`") };
        let key = set_by.map_or_else(String::new, |key| format!("`{}`", key.name()));
        writeln!(page, "| `{name}` | {value} | {key} | {scope} | {documentation} |").expect("a String is writable");
    }
    page
}
