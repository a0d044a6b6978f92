//! Why a metadata command changed nothing.
//!
//! A refusal is decided at apply and therefore the same on every replica. It travels between nodes (the node that a
//! client asked forwards to the leader of group 0), so it has an encoding; and it becomes a Kafka error code with a
//! sentence for the client.

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, NodeId, TopicId},
};
use kauri_protocol::ErrorCode;

use super::{dynamic_config, topic_config};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the cluster is not formed yet")]
    NotFormed,
    #[error("the cluster is formed already; its id is {0}")]
    AlreadyFormed(ClusterId),
    #[error("the members of the new cluster contradict each other")]
    InvalidMembers,
    #[error("node {0} is not a member of this cluster")]
    UnknownNode(NodeId),
    #[error(
        "node {node} is registered with directory {registered}, not with {offered}: its data directory was replaced"
    )]
    UnknownDirectory { node: NodeId, registered: DirectoryId, offered: DirectoryId },
    #[error(
        "node {node} has data directory {registered} by now: {offered} was replaced and never comes back; remove that directory and start the node with an empty one"
    )]
    ReplacedDirectory { node: NodeId, registered: DirectoryId, offered: DirectoryId },
    #[error(
        "node {node} is up with data directory {registered}, so {offered} does not take its place: is another process running with this node id?"
    )]
    DirectoryInUse { node: NodeId, registered: DirectoryId, offered: DirectoryId },
    #[error(
        "the data directory of node {0} was replaced {max} times, and each is remembered: give the node another id",
        max = kauri_base::limits::NODE_REPLACEMENTS_MAX
    )]
    TooManyReplacements(NodeId),
    #[error("node {node} is registered with boot number {registered}, so what boot {offered} asked for is outdated")]
    StaleBoot { node: NodeId, registered: BootNumber, offered: BootNumber },
    #[error("the address or rack of a node must have 1 to 255 bytes")]
    InvalidEndpoint,
    #[error("a topic name has 1 to 249 characters out of a-z, A-Z, 0-9, '.', '_' and '-', and is not '.' or '..'")]
    InvalidTopicName,
    #[error("the topic name collides with '{0}': names must differ in more than '.' and '_'")]
    TopicNameCollision(String),
    #[error("a topic of this name exists already")]
    TopicExists,
    #[error("the topic id {0} is in use already")]
    TopicIdInUse(TopicId),
    #[error("there is no topic with id {0}")]
    UnknownTopic(TopicId),
    #[error("a topic has 1 to {} partitions", kauri_base::limits::TOPIC_PARTITIONS_MAX)]
    InvalidPartitions,
    #[error("the topic has {0} partitions already")]
    HasPartitions(i32),
    #[error("the number of partitions of an internal topic cannot change: clients find their coordinator by it")]
    FixedPartitions,
    #[error("a cluster has at most {} partitions", kauri_base::limits::CLUSTER_PARTITIONS_MAX)]
    TooManyPartitions,
    #[error(
        "the topics of this user take their whole share of the cluster: delete some, add nodes, or create the topic as kauri-admin"
    )]
    ShareFull,
    #[error(
        "a replication factor of {asked} is not possible: {live} nodes are up, and at most {} replicas are allowed",
        kauri_base::limits::REPLICAS_MAX
    )]
    InvalidReplicationFactor { asked: i32, live: i32 },
    /// Only placement refuses with it, on the node that the client asked.
    #[error(
        "a replication factor of {asked} is not possible while node {node} is cordoned or leaving: run `kauri node activate {node}`, or add a node"
    )]
    TooFewActiveNodes { asked: i32, node: NodeId },
    #[error(
        "a replica assignment names each of its nodes once, all nodes are members, and all partitions have the same number of replicas"
    )]
    InvalidReplicaAssignment,
    #[error("'{0}' is not a topic configuration")]
    UnknownConfig(String),
    #[error("the value of '{}' is not allowed{}", .0, allowed(.0))]
    InvalidConfigValue(String),
    #[error("'{0}' is not a list: set its value")]
    NotAList(String),
    #[error(
        "'{0}' cannot be changed at run time: docs/reference/broker-configuration.md lists the configurations that can"
    )]
    NotDynamic(String),
    #[error("'{0}' is a default of topics and must be equal on all nodes: set it for the cluster (--entity-default)")]
    ClusterWideConfig(String),
    #[error("a block of producer ids has 1 to {} ids", kauri_base::limits::PRODUCER_ID_BLOCK_MAX)]
    InvalidProducerIdBlock,
    #[error("all producer ids are used up")]
    ProducerIdsExhausted,
    #[error("the cluster has finalized transaction.version {transaction_version}: start this node with a newer build")]
    OldBuild { transaction_version: u8 },
    #[error(
        "a cluster has at most {} ACLs, users and quotas each, in {} MiB together: delete some, or use prefixes",
        kauri_base::limits::SECURITY_ENTRIES_MAX,
        kauri_base::limits::SECURITY_BYTES_MAX >> 20
    )]
    SecurityFull,
    #[error(
        "node {0} was removed from the cluster, and this data directory cannot come back: stop the node, or empty the directory to join again"
    )]
    NodeRemoved(NodeId),
    #[error(
        "the cluster has a node {0} with another peer address: empty this data directory and set `node` to a free id, or remove that node first with `kauri node remove {0}`"
    )]
    NodeIdTaken(NodeId),
    #[error(
        "node {0} cannot join: its data directory is a copy of another node's, or the cluster has {max} nodes",
        max = kauri_base::limits::CLUSTER_NODES_MAX
    )]
    CannotJoin(NodeId),
    #[error(
        "node {0} is cordoned, in maintenance or leaving, and takes no new replicas: run `kauri node activate {0}`"
    )]
    NodeNotActive(NodeId),
    #[error("node {0} still has replicas or a vote: run `kauri node remove {0}`, which moves them away")]
    NodeNotEmpty(NodeId),
    #[error("no node would be left")]
    LastNode,
    #[error(
        "{topic} has {replicas} replicas and {nodes} {} would be left: add a node first, or accept fewer replicas with `kauri node remove --lower-replicas`",
        if *.nodes == 1 { "node" } else { "nodes" }
    )]
    TooFewNodes { topic: String, replicas: u8, nodes: u8 },
    #[error("the partition does not exist")]
    UnknownPartition,
    #[error("the partition is not being reassigned")]
    NoReassignment,
    #[error("the nodes or the partition have changed since these replicas were chosen: try again")]
    OutdatedPlan,
    #[error("the cluster has finalized feature level {0}, which this build does not know: start a newer build")]
    UnknownLevel(FeatureLevel),
    #[error("the cluster has finalized feature level {0}, and a level cannot be lowered")]
    LevelCannotFall(FeatureLevel),
    #[error("node {node} last started with a build that does not know feature level {level}: upgrade it, or remove it")]
    NodeLacksLevel { node: NodeId, level: FeatureLevel },
    #[error("node {0} cannot be the successor: choose another node, which replaces no other one")]
    InvalidSuccessor(NodeId),
    #[error(
        "the lists of throttled replicas and message.format.version of all topics take at most {} MiB, and those of one user half of it: they have no effect, so delete them",
        kauri_base::limits::CONFIG_TEXT_BYTES_MAX >> 20
    )]
    ConfigsFull,
}

/// What a configuration may be instead.
fn allowed(name: &str) -> String {
    let kind = topic_config::find(name).map(|key| key.kind).or_else(|| Some(dynamic_config::find(name)?.kind()));
    kind.map_or_else(String::new, |kind| format!(": it must be {}", kind.expected()))
}

fn put_node(out: &mut Vec<u8>, tag: u8, node: NodeId) {
    out.put_u8(tag);
    out.put_i32(node.0);
}

impl Refusal {
    /// What a Kafka client is told.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotFormed => ErrorCode::NotController,
            Self::AlreadyFormed(_) | Self::InvalidMembers => ErrorCode::InconsistentClusterId,
            Self::UnknownNode(_) => ErrorCode::BrokerIdNotRegistered,
            Self::UnknownDirectory { .. } | Self::ReplacedDirectory { .. } | Self::TooManyReplacements(_) => {
                ErrorCode::DuplicateBrokerRegistration
            }
            // Like those, these end the node.
            Self::OldBuild { .. }
            | Self::UnknownLevel(_)
            | Self::NodeRemoved(_)
            | Self::NodeIdTaken(_)
            | Self::CannotJoin(_) => ErrorCode::DuplicateBrokerRegistration,
            // The other process may be about to be found dead.
            Self::DirectoryInUse { .. } => ErrorCode::BrokerNotAvailable,
            Self::StaleBoot { .. } => ErrorCode::StaleBrokerEpoch,
            Self::InvalidEndpoint => ErrorCode::InvalidRegistration,
            Self::InvalidTopicName | Self::TopicNameCollision(_) => ErrorCode::InvalidTopicException,
            Self::TopicExists | Self::TopicIdInUse(_) => ErrorCode::TopicAlreadyExists,
            Self::UnknownTopic(_) => ErrorCode::UnknownTopicId,
            Self::InvalidPartitions | Self::TooManyPartitions | Self::HasPartitions(_) => ErrorCode::InvalidPartitions,
            Self::InvalidReplicationFactor { .. } | Self::TooFewActiveNodes { .. } => {
                ErrorCode::InvalidReplicationFactor
            }
            Self::InvalidReplicaAssignment => ErrorCode::InvalidReplicaAssignment,
            Self::UnknownConfig(_) | Self::InvalidConfigValue(_) | Self::NotAList(_) => ErrorCode::InvalidConfig,
            Self::InvalidProducerIdBlock | Self::FixedPartitions | Self::NotDynamic(_) | Self::ClusterWideConfig(_) => {
                ErrorCode::InvalidRequest
            }
            Self::SecurityFull | Self::NodeNotEmpty(_) | Self::LastNode | Self::TooFewNodes { .. } => {
                ErrorCode::PolicyViolation
            }
            Self::NodeNotActive(_) => ErrorCode::InvalidReplicaAssignment,
            Self::UnknownPartition => ErrorCode::UnknownTopicOrPartition,
            Self::NoReassignment => ErrorCode::NoReassignmentInProgress,
            // Admin clients retry after this one.
            Self::OutdatedPlan => ErrorCode::NotController,
            Self::LevelCannotFall(_) | Self::NodeLacksLevel { .. } => ErrorCode::InvalidUpdateVersion,
            Self::InvalidSuccessor(_) | Self::ConfigsFull | Self::ShareFull => ErrorCode::PolicyViolation,
            Self::ProducerIdsExhausted => ErrorCode::UnknownServerError,
        }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::NotFormed => out.put_u8(1),
            Self::AlreadyFormed(cluster) => {
                out.put_u8(2);
                out.put_uuid(cluster.0);
            }
            Self::InvalidMembers => out.put_u8(3),
            Self::UnknownNode(node) => put_node(out, 4, *node),
            Self::UnknownDirectory { node, registered, offered } => {
                out.put_u8(5);
                out.put_i32(node.0);
                out.put_uuid(registered.0);
                out.put_uuid(offered.0);
            }
            Self::StaleBoot { node, registered, offered } => {
                out.put_u8(6);
                out.put_i32(node.0);
                out.put_u64(registered.0);
                out.put_u64(offered.0);
            }
            Self::InvalidEndpoint => out.put_u8(7),
            Self::InvalidTopicName => out.put_u8(8),
            Self::TopicNameCollision(other) => {
                out.put_u8(9);
                out.put_text(other);
            }
            Self::TopicExists => out.put_u8(10),
            Self::TopicIdInUse(topic) => {
                out.put_u8(11);
                out.put_uuid(topic.0);
            }
            Self::UnknownTopic(topic) => {
                out.put_u8(12);
                out.put_uuid(topic.0);
            }
            Self::InvalidPartitions => out.put_u8(13),
            Self::TooManyPartitions => out.put_u8(14),
            Self::InvalidReplicationFactor { asked, live } => {
                out.put_u8(15);
                out.put_i32(*asked);
                out.put_i32(*live);
            }
            Self::InvalidReplicaAssignment => out.put_u8(16),
            Self::UnknownConfig(name) => {
                out.put_u8(17);
                out.put_text(name);
            }
            Self::InvalidConfigValue(name) => {
                out.put_u8(18);
                out.put_text(name);
            }
            Self::InvalidProducerIdBlock => out.put_u8(19),
            Self::ProducerIdsExhausted => out.put_u8(20),
            Self::ReplacedDirectory { node, registered, offered } => {
                out.put_u8(21);
                out.put_i32(node.0);
                out.put_uuid(registered.0);
                out.put_uuid(offered.0);
            }
            Self::DirectoryInUse { node, registered, offered } => {
                out.put_u8(22);
                out.put_i32(node.0);
                out.put_uuid(registered.0);
                out.put_uuid(offered.0);
            }
            Self::TooManyReplacements(node) => put_node(out, 23, *node),
            Self::NotAList(name) => {
                out.put_u8(24);
                out.put_text(name);
            }
            Self::HasPartitions(count) => {
                out.put_u8(25);
                out.put_i32(*count);
            }
            Self::FixedPartitions => out.put_u8(26),
            Self::NotDynamic(name) => {
                out.put_u8(27);
                out.put_text(name);
            }
            Self::ClusterWideConfig(name) => {
                out.put_u8(28);
                out.put_text(name);
            }
            Self::OldBuild { transaction_version } => out.put(&[29, *transaction_version]),
            Self::SecurityFull => out.put_u8(30),
            Self::NodeRemoved(node) => put_node(out, 31, *node),
            Self::NodeIdTaken(node) => put_node(out, 32, *node),
            Self::CannotJoin(node) => put_node(out, 33, *node),
            Self::NodeNotActive(node) => put_node(out, 34, *node),
            Self::NodeNotEmpty(node) => put_node(out, 35, *node),
            Self::LastNode => out.put_u8(36),
            Self::TooFewNodes { topic, replicas, nodes } => {
                out.put_u8(37);
                out.put_text(topic);
                out.put(&[*replicas, *nodes]);
            }
            Self::UnknownPartition => out.put_u8(38),
            Self::NoReassignment => out.put_u8(39),
            Self::OutdatedPlan => out.put_u8(40),
            Self::UnknownLevel(level) => out.put(&[41, level.0]),
            Self::LevelCannotFall(level) => out.put(&[42, level.0]),
            Self::InvalidSuccessor(node) => put_node(out, 44, *node),
            Self::ConfigsFull => out.put_u8(45),
            Self::ShareFull => out.put_u8(46),
            Self::TooFewActiveNodes { asked, node } => {
                put_node(out, 47, *node);
                out.put_i32(*asked);
            }
            Self::NodeLacksLevel { node, level } => {
                put_node(out, 43, *node);
                out.put_u8(level.0);
            }
        }
    }

    pub fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(match from.u8()? {
            1 => Self::NotFormed,
            2 => Self::AlreadyFormed(ClusterId(from.uuid()?)),
            3 => Self::InvalidMembers,
            4 => Self::UnknownNode(NodeId(from.i32()?)),
            5 => Self::UnknownDirectory {
                node: NodeId(from.i32()?),
                registered: DirectoryId(from.uuid()?),
                offered: DirectoryId(from.uuid()?),
            },
            6 => Self::StaleBoot {
                node: NodeId(from.i32()?),
                registered: BootNumber(from.u64()?),
                offered: BootNumber(from.u64()?),
            },
            7 => Self::InvalidEndpoint,
            8 => Self::InvalidTopicName,
            9 => Self::TopicNameCollision(from.text()?.to_owned()),
            10 => Self::TopicExists,
            11 => Self::TopicIdInUse(TopicId(from.uuid()?)),
            12 => Self::UnknownTopic(TopicId(from.uuid()?)),
            13 => Self::InvalidPartitions,
            14 => Self::TooManyPartitions,
            15 => Self::InvalidReplicationFactor { asked: from.i32()?, live: from.i32()? },
            16 => Self::InvalidReplicaAssignment,
            17 => Self::UnknownConfig(from.text()?.to_owned()),
            18 => Self::InvalidConfigValue(from.text()?.to_owned()),
            19 => Self::InvalidProducerIdBlock,
            20 => Self::ProducerIdsExhausted,
            21 => Self::ReplacedDirectory {
                node: NodeId(from.i32()?),
                registered: DirectoryId(from.uuid()?),
                offered: DirectoryId(from.uuid()?),
            },
            22 => Self::DirectoryInUse {
                node: NodeId(from.i32()?),
                registered: DirectoryId(from.uuid()?),
                offered: DirectoryId(from.uuid()?),
            },
            23 => Self::TooManyReplacements(NodeId(from.i32()?)),
            24 => Self::NotAList(from.text()?.to_owned()),
            25 => Self::HasPartitions(from.i32()?),
            26 => Self::FixedPartitions,
            27 => Self::NotDynamic(from.text()?.to_owned()),
            28 => Self::ClusterWideConfig(from.text()?.to_owned()),
            29 => Self::OldBuild { transaction_version: from.u8()? },
            30 => Self::SecurityFull,
            31 => Self::NodeRemoved(NodeId(from.i32()?)),
            32 => Self::NodeIdTaken(NodeId(from.i32()?)),
            33 => Self::CannotJoin(NodeId(from.i32()?)),
            34 => Self::NodeNotActive(NodeId(from.i32()?)),
            35 => Self::NodeNotEmpty(NodeId(from.i32()?)),
            36 => Self::LastNode,
            37 => Self::TooFewNodes { topic: from.text()?.to_owned(), replicas: from.u8()?, nodes: from.u8()? },
            38 => Self::UnknownPartition,
            39 => Self::NoReassignment,
            40 => Self::OutdatedPlan,
            41 => Self::UnknownLevel(FeatureLevel(from.u8()?)),
            42 => Self::LevelCannotFall(FeatureLevel(from.u8()?)),
            43 => Self::NodeLacksLevel { node: NodeId(from.i32()?), level: FeatureLevel(from.u8()?) },
            44 => Self::InvalidSuccessor(NodeId(from.i32()?)),
            45 => Self::ConfigsFull,
            46 => Self::ShareFull,
            47 => Self::TooFewActiveNodes { node: NodeId(from.i32()?), asked: from.i32()? },
            _ => return Err(CodecError::Value("a refusal")),
        })
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::Uuid;

    use super::*;

    #[test]
    fn every_refusal_survives_the_way_between_nodes() {
        let id = Uuid([3; 16]);
        let node = NodeId(3);
        let refusals = [
            Refusal::NotFormed,
            Refusal::AlreadyFormed(ClusterId(id)),
            Refusal::InvalidMembers,
            Refusal::UnknownNode(node),
            Refusal::UnknownDirectory { node, registered: DirectoryId(id), offered: DirectoryId(Uuid([4; 16])) },
            Refusal::StaleBoot { node, registered: BootNumber(2), offered: BootNumber(1) },
            Refusal::InvalidEndpoint,
            Refusal::InvalidTopicName,
            Refusal::TopicNameCollision("a.b".to_owned()),
            Refusal::TopicExists,
            Refusal::TopicIdInUse(TopicId(id)),
            Refusal::UnknownTopic(TopicId(id)),
            Refusal::InvalidPartitions,
            Refusal::TooManyPartitions,
            Refusal::InvalidReplicationFactor { asked: 3, live: 2 },
            Refusal::InvalidReplicaAssignment,
            Refusal::UnknownConfig("x".to_owned()),
            Refusal::InvalidConfigValue("y".to_owned()),
            Refusal::InvalidProducerIdBlock,
            Refusal::ProducerIdsExhausted,
            Refusal::ReplacedDirectory { node, registered: DirectoryId(id), offered: DirectoryId(Uuid([4; 16])) },
            Refusal::DirectoryInUse { node, registered: DirectoryId(id), offered: DirectoryId(Uuid([4; 16])) },
            Refusal::TooManyReplacements(node),
            Refusal::NotAList("z".to_owned()),
            Refusal::HasPartitions(4),
            Refusal::FixedPartitions,
            Refusal::NotDynamic("a".to_owned()),
            Refusal::ClusterWideConfig("b".to_owned()),
            Refusal::OldBuild { transaction_version: 2 },
            Refusal::SecurityFull,
            Refusal::NodeRemoved(node),
            Refusal::NodeIdTaken(node),
            Refusal::CannotJoin(node),
            Refusal::NodeNotActive(node),
            Refusal::NodeNotEmpty(node),
            Refusal::LastNode,
            Refusal::TooFewNodes { topic: "t".to_owned(), replicas: 3, nodes: 2 },
            Refusal::UnknownPartition,
            Refusal::NoReassignment,
            Refusal::OutdatedPlan,
            Refusal::UnknownLevel(FeatureLevel(3)),
            Refusal::LevelCannotFall(FeatureLevel(2)),
            Refusal::NodeLacksLevel { node, level: FeatureLevel(2) },
            Refusal::InvalidSuccessor(node),
            Refusal::ConfigsFull,
            Refusal::ShareFull,
            Refusal::TooFewActiveNodes { asked: 3, node },
        ];
        for (tag, refusal) in refusals.iter().enumerate() {
            let mut bytes = Vec::new();
            refusal.encode(&mut bytes);
            assert_eq!(usize::from(bytes[0]), tag + 1, "tags are dense, and each is in this list");
            let mut decoder = Decoder::new(&bytes);
            assert_eq!(Refusal::decode(&mut decoder).as_ref(), Ok(refusal));
            assert_eq!(decoder.finish(), Ok(()));
            assert_ne!(refusal.code(), ErrorCode::None);
        }
        assert!(Refusal::decode(&mut Decoder::new(&[refusals.len() as u8 + 1])).is_err());
    }
}
