//! The client's metadata cache: brokers, topics and leaders.
//!
//! Invariant: a partition's leader never goes back to a lower leader epoch (KIP-320), even if a broker responds with
//! stale metadata; a topic that was created again under the same name starts over. Without topic ids these two cases
//! look alike, and the last response counts: brokers refuse a stale epoch, but a deleted topic's would stay for ever.

use std::collections::BTreeMap;

use kauri_protocol::{
    error::ErrorCode,
    messages::{MetadataResponse, leader::NodeEndpoint, metadata::MetadataResponseTopic},
    wire::{Str, Uuid},
};

/// A broker and its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Node {
    /// Kafka's `node.id`, by which partitions name their leaders and replicas.
    pub id: i32,
    /// The DNS name or IP address that the broker advertises to this client.
    pub host: String,
    /// The advertised TCP port for Kafka's protocol.
    pub port: u16,
    /// The node's failure domain (Kafka's `broker.rack`), if it has one.
    pub rack: Option<Str>,
}

/// The cached state of a topic that the client uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic's error code in the last metadata response.
    pub error: ErrorCode,
    /// Zero if the broker does not report topic ids.
    pub id: Uuid,
    /// By index, counted from 0.
    pub partitions: BTreeMap<i32, Partition>,
}

/// The cached node ids of a partition's replicas, by role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// `None` while no leader is known.
    pub leader: Option<i32>,
    /// -1 if the broker does not report leader epochs.
    pub leader_epoch: i32,
    /// All replicas, the preferred leader first.
    pub replicas: Vec<i32>,
    /// The replicas that keep up with the leader (Kafka's ISR).
    pub in_sync: Vec<i32>,
}

/// A partition's leader, with its leader epoch and topic id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionLeader {
    pub(crate) node: i32,
    /// -1 if it is not known.
    pub(crate) epoch: i32,
    /// Zero if the broker does not report topic ids.
    pub(crate) topic_id: Uuid,
}

/// The cached metadata of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Metadata {
    /// `None` until a broker has reported it.
    pub cluster_id: Option<Str>,
    /// A node id; `None` if the last response named no controller.
    pub controller: Option<i32>,
    /// The known brokers, by node id.
    pub nodes: BTreeMap<i32, Node>,
    /// The requested topics by name, also those that have an error.
    pub topics: BTreeMap<Str, Topic>,
}

impl Metadata {
    /// The node id of the partition's leader, if both it and its address are known.
    pub fn leader(&self, topic: &str, partition: i32) -> Option<i32> {
        let partition = self.topics.get(topic)?.partitions.get(&partition)?;
        partition.leader.filter(|leader| self.nodes.contains_key(leader))
    }

    /// The partition's leader. Takes a `Str`, because a lookup by `&str` would validate the map's keys as UTF-8.
    pub(crate) fn partition_leader(&self, topic: &Str, partition: i32) -> Option<PartitionLeader> {
        let topic = self.topics.get(topic)?;
        let partition = topic.partitions.get(&partition)?;
        let node = partition.leader.filter(|leader| self.nodes.contains_key(leader))?;
        Some(PartitionLeader { node, epoch: partition.leader_epoch, topic_id: topic.id })
    }

    /// Adds unknown brokers from an error response (KIP-951). Known brokers keep their addresses.
    pub fn learn_nodes(&mut self, endpoints: &[NodeEndpoint]) {
        for node in endpoints.iter().filter_map(|it| Node::new(it.node_id, &it.host, it.port, it.rack.as_ref())) {
            self.nodes.entry(node.id).or_insert(node);
        }
    }

    /// Applies the leader from an error response (KIP-951). Returns whether its leader epoch was newer.
    pub fn learn_leader(&mut self, topic: &str, partition: i32, leader: i32, leader_epoch: i32) -> bool {
        let Some(partition) = self.topics.get_mut(topic).and_then(|topic| topic.partitions.get_mut(&partition)) else {
            return false;
        };
        if leader < 0 || leader_epoch <= partition.leader_epoch {
            return false;
        }
        partition.leader = Some(leader);
        partition.leader_epoch = leader_epoch;
        true
    }

    /// Applies a metadata response.
    pub fn update(&mut self, response: MetadataResponse) {
        let nodes = response.brokers.iter().filter_map(|it| Node::new(it.node_id, &it.host, it.port, it.rack.as_ref()));
        self.nodes = nodes.map(|node| (node.id, node)).collect();
        self.cluster_id = response.cluster_id.as_ref().map(Str::detached).or(self.cluster_id.take());
        self.controller = Some(response.controller_id).filter(|id| *id >= 0);
        for topic in response.topics {
            let Some(name) = topic.name.as_ref().map(Str::detached) else { continue };
            let before = self.topics.remove(&name).filter(|before| before.id == topic.topic_id && !before.id.is_zero());
            self.topics.insert(name, Topic::new(topic, before));
        }
    }
}

impl Node {
    /// `None` if the port is out of range.
    pub(crate) fn new(id: i32, host: &str, port: i32, rack: Option<&Str>) -> Option<Self> {
        Some(Self { id, host: host.to_owned(), port: port.try_into().ok()?, rack: rack.map(Str::detached) })
    }
}

impl Topic {
    fn new(topic: MetadataResponseTopic, before: Option<Self>) -> Self {
        let mut partitions = before.map(|before| before.partitions).unwrap_or_default();
        for response in topic.partitions {
            let partition = Partition {
                leader: Some(response.leader_id).filter(|id| *id >= 0),
                leader_epoch: response.leader_epoch,
                replicas: response.replica_nodes,
                in_sync: response.isr_nodes,
            };
            let known = partitions.entry(response.partition_index).or_insert_with(|| partition.clone());
            if response.leader_epoch < 0 || response.leader_epoch >= known.leader_epoch {
                *known = partition;
            }
        }
        Self { error: topic.error_code, id: topic.topic_id, partitions }
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::metadata::{MetadataResponseBroker, MetadataResponsePartition};

    use super::*;

    fn response(id: Uuid, leader_id: i32, leader_epoch: i32) -> MetadataResponse {
        let broker = |node_id| MetadataResponseBroker { node_id, host: Str::from("h"), port: 9, ..Default::default() };
        MetadataResponse {
            brokers: vec![broker(1), broker(2)],
            topics: vec![MetadataResponseTopic {
                name: Some(Str::from("t")),
                topic_id: id,
                partitions: vec![MetadataResponsePartition { leader_id, leader_epoch, ..Default::default() }],
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn stale_metadata_does_not_restore_an_old_leader() {
        let id = Uuid([1; 16]);
        let mut metadata = Metadata::default();
        metadata.update(response(id, 1, 5));
        metadata.update(response(id, 2, 6));
        metadata.update(response(id, 1, 5));
        assert_eq!(metadata.leader("t", 0), Some(2));
        assert!(metadata.learn_leader("t", 0, 1, 7));
        assert!(!metadata.learn_leader("t", 0, 2, 7), "a leader without a newer leader epoch is ignored");
        metadata.update(response(id, 2, 6));
        assert_eq!(metadata.leader("t", 0), Some(1));
        metadata.update(response(Uuid([2; 16]), 2, 0));
        assert_eq!(metadata.leader("t", 0), Some(2), "a recreated topic resets the leader epoch");
        metadata.update(response(Uuid::ZERO, 2, 6));
        metadata.update(response(Uuid::ZERO, 1, 0));
        assert_eq!(metadata.leader("t", 0), Some(1), "so does one without an id");
    }
}
