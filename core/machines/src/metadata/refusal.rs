//! Why a metadata command changed nothing.
//!
//! Apply refuses a command in the same way on every replica. The controller sends the refusal to the forwarding node,
//! which turns it into a Kafka error code and message.

use kauri_base::ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, NodeId, TopicId};
use kauri_protocol::ErrorCode;

use super::{dynamic_config, group_config, topic_config};

record! {
    #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum Refusal {
        #[error("the cluster is not formed yet")]
        NotFormed = 1,
        #[error("the cluster is formed already; its id is {0}")]
        AlreadyFormed(ClusterId) = 2,
        #[error("the members of the new cluster contradict each other")]
        InvalidMembers = 3,
        #[error("node {0} is not a member of this cluster")]
        UnknownNode(NodeId) = 4,
        #[error(
            "node {node} is registered with directory {registered}, not with {offered}: its data directory was replaced"
        )]
        UnknownDirectory { node: NodeId, registered: DirectoryId, offered: DirectoryId } = 5,
        #[error(
            "node {node} has data directory {registered} by now: {offered} was replaced and never comes back; start the node with the newer directory. If that is lost, start it with an empty one, and keep this one for `kauri recover` until all replicas are in sync"
        )]
        ReplacedDirectory { node: NodeId, registered: DirectoryId, offered: DirectoryId } = 21,
        #[error(
            "node {node} is up with data directory {registered}, so {offered} does not take its place: is another process running with this node id?"
        )]
        DirectoryInUse { node: NodeId, registered: DirectoryId, offered: DirectoryId } = 22,
        #[error(
            "the data directory of node {0} was replaced {max} times, and each is remembered: give the node another id",
            max = kauri_base::limits::NODE_REPLACEMENTS_MAX
        )]
        TooManyReplacements(NodeId) = 23,
        #[error("node {node} is registered with boot number {registered}, so what boot {offered} asked for is outdated")]
        StaleBoot { node: NodeId, registered: BootNumber, offered: BootNumber } = 6,
        #[error("the address, rack and host of a node must have 1 to 255 bytes")]
        InvalidEndpoint = 7,
        #[error("a topic name has 1 to 249 characters out of a-z, A-Z, 0-9, '.', '_' and '-', and is not '.' or '..'")]
        InvalidTopicName = 8,
        #[error("the topic name collides with '{0}': names must differ in more than '.' and '_'")]
        TopicNameCollision(String) = 9,
        #[error("a topic of this name exists already")]
        TopicExists = 10,
        #[error("the topic id {0} is in use already")]
        TopicIdInUse(TopicId) = 11,
        #[error("there is no topic with id {0}")]
        UnknownTopic(TopicId) = 12,
        #[error("a topic has 1 to {} partitions", kauri_base::limits::TOPIC_PARTITIONS_MAX)]
        InvalidPartitions = 13,
        #[error("the topic has {0} partitions already")]
        HasPartitions(i32) = 25,
        #[error("the number of partitions of an internal topic cannot change: clients find their coordinator by it")]
        FixedPartitions = 26,
        #[error("a cluster has at most {} partitions", kauri_base::limits::CLUSTER_PARTITIONS_MAX)]
        TooManyPartitions = 14,
        #[error(
            "the topics of this user take their whole share of the cluster: delete some, add nodes, or create the topic as kauri-admin"
        )]
        UserLimitReached = 46,
        #[error("the memory of the nodes holds {0} replicas of partitions: delete topics, add nodes, or raise `memory`")]
        NoMemoryForReplicas(u64) = 53,
        #[error(
            "a replication factor of {requested} is not possible: {live} nodes are up, and at most {} replicas are allowed",
            kauri_base::limits::REPLICAS_MAX
        )]
        InvalidReplicationFactor { requested: i32, live: i32 } = 15,
        /// Returned only by placement, on the node that received the request.
        #[error(
            "a replication factor of {requested} is not possible while node {node} is cordoned or leaving: run `kauri node activate {node}`, or add a node"
        )]
        TooFewActiveNodes { node: NodeId, requested: i32 } = 47,
        #[error(
            "a replica assignment names each of its nodes once, all nodes are members, and all partitions have the same number of replicas"
        )]
        InvalidReplicaAssignment = 16,
        #[error("'{0}' is not a topic configuration")]
        UnknownConfig(String) = 17,
        #[error("the value of '{}' is not allowed{}", .0, allowed(.0))]
        InvalidConfigValue(String) = 18,
        #[error("'{0}' is not a list: set its value")]
        NotAList(String) = 24,
        #[error(
            "'{0}' cannot be changed at run time: docs/reference/broker-configuration.md lists the configurations that can"
        )]
        NotDynamic(String) = 27,
        #[error("'{0}' is a default of topics or groups and must be equal on all nodes: set it for the cluster (--entity-default)")]
        ClusterWideConfig(String) = 28,
        #[error("a block of producer ids has 1 to {} ids", kauri_base::limits::PRODUCER_ID_BLOCK_MAX)]
        InvalidProducerIdBlock = 19,
        #[error("all producer ids are used up")]
        ProducerIdsExhausted = 20,
        #[error("the cluster has finalized transaction.version {transaction_version}: start this node with a newer build")]
        OldBuild { transaction_version: u8 } = 29,
        #[error(
            "a cluster has at most {} ACLs, users and quotas each, in {} MiB together: delete some, or use prefixes",
            kauri_base::limits::SECURITY_ENTRIES_MAX,
            kauri_base::limits::SECURITY_BYTES_MAX >> 20
        )]
        SecurityFull = 30,
        #[error(
            "node {0} was removed from the cluster, and this data directory cannot come back: stop the node, or empty the directory to join again"
        )]
        NodeRemoved(NodeId) = 31,
        #[error(
            "the cluster has a node {0} with another peer address: start with a new, empty data directory and set `node` to a free id, or remove that node first with `kauri node remove {0}`"
        )]
        NodeIdTaken(NodeId) = 32,
        #[error(
            "node {0} cannot join: its data directory is a copy of another node's, or the cluster has {max} nodes",
            max = kauri_base::limits::CLUSTER_NODES_MAX
        )]
        CannotJoin(NodeId) = 33,
        #[error(
            "node {0} is cordoned, in maintenance or leaving, and takes no new replicas: run `kauri node activate {0}`"
        )]
        NodeNotActive(NodeId) = 34,
        #[error("node {0} still has replicas or a vote: run `kauri node remove {0}`, which moves them away")]
        NodeNotEmpty(NodeId) = 35,
        #[error("no node would be left")]
        LastNode = 36,
        #[error(
            "{topic} has {replicas} replicas and {nodes} {} would be left: add a node first, or accept fewer replicas with `kauri node remove --lower-replicas`",
            if *.nodes == 1 { "node" } else { "nodes" }
        )]
        TooFewNodes { topic: String, replicas: u8, nodes: u8 } = 37,
        #[error("the partition does not exist")]
        UnknownPartition = 38,
        #[error("the partition is not being reassigned")]
        NoReassignment = 39,
        #[error("the nodes or the partition have changed since these replicas were chosen: try again")]
        OutdatedPlan = 40,
        #[error("the cluster has finalized feature level {0}, which this build does not know: start a newer build")]
        UnknownLevel(FeatureLevel) = 41,
        #[error("the cluster has finalized feature level {0}, and a level cannot be lowered")]
        LevelCannotFall(FeatureLevel) = 42,
        #[error("node {node} last started with a build that does not know feature level {level}: upgrade it, or remove it")]
        NodeLacksLevel { node: NodeId, level: FeatureLevel } = 43,
        #[error("node {0} cannot be the successor: choose another node, which replaces no other one")]
        InvalidSuccessor(NodeId) = 44,
        #[error(
            "the lists of throttled replicas and message.format.version of all topics take at most {} MiB, and those of one user half of it: they have no effect, so delete them",
            kauri_base::limits::CONFIG_TEXT_BYTES_MAX >> 20
        )]
        ConfigsFull = 45,
        #[error("{0}")]
        InvalidGroupConfig(String) = 48,
        #[error(
            "the configurations of all groups take at most {} MiB, and those of one user half of it: delete those of unused groups",
            group_config::GROUP_CONFIGS_BYTES_MAX >> 20
        )]
        GroupConfigsFull = 49,
        #[error("a topic of this name exists already, and is no mirror of this source: leave it out, or delete it with all its records")]
        OtherSource = 50,
        #[error("the topic was promoted, and cannot become a mirror again")]
        Promoted = 51,
        #[error("the source's leader epoch leaves no room for the terms of a mirror")]
        SourceEpochTooHigh = 52,
        #[error("tiered storage does not allow this: {0}")]
        InvalidTiering(String) = 54,
        #[error("node {0} has not checked its remote_storage yet: try again")]
        TierNotChecked(NodeId) = 55,
        #[error("the tier has changed since it was claimed: try again")]
        OutdatedClaim = 56,
        #[error("the nodes {0} and {1} are on one host, and a partition has at most one replica there: choose another node")]
        SameHost(NodeId, NodeId) = 57,
        /// Returned only by placement, on the node that received the request.
        #[error(
            "a replication factor of {requested} is not possible: each replica needs a host of its own, and the nodes that are up are on {hosts}"
        )]
        FactorAboveHosts { requested: i32, hosts: i32 } = 58,
        #[error(
            "{topic} has {replicas} replicas, each needs a host of its own, and {hosts} would be left: add a host first, or accept fewer replicas with `kauri node remove --lower-replicas`"
        )]
        TooFewHosts { topic: String, replicas: u8, hosts: u8 } = 59,
    }
}

/// Describes the valid values of a configuration, for an error message.
fn allowed(name: &str) -> String {
    let kind = topic_config::find(name).map(|key| key.kind).or_else(|| Some(dynamic_config::find(name)?.kind()));
    kind.map_or_else(String::new, |kind| format!(": it must be {}", kind.expected()))
}

impl Refusal {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotFormed => ErrorCode::NotController,
            Self::AlreadyFormed(_) | Self::InvalidMembers => ErrorCode::InconsistentClusterId,
            Self::UnknownNode(_) => ErrorCode::BrokerIdNotRegistered,
            Self::UnknownDirectory { .. } | Self::ReplacedDirectory { .. } | Self::TooManyReplacements(_) => {
                ErrorCode::DuplicateBrokerRegistration
            }
            // This error code makes the node exit.
            Self::OldBuild { .. }
            | Self::UnknownLevel(_)
            | Self::NodeRemoved(_)
            | Self::NodeIdTaken(_)
            | Self::CannotJoin(_) => ErrorCode::DuplicateBrokerRegistration,
            // Retriable: the other process that uses this node id may soon be marked as down.
            Self::DirectoryInUse { .. } => ErrorCode::BrokerNotAvailable,
            Self::StaleBoot { .. } => ErrorCode::StaleBrokerEpoch,
            Self::InvalidEndpoint => ErrorCode::InvalidRegistration,
            Self::InvalidTopicName | Self::TopicNameCollision(_) => ErrorCode::InvalidTopicException,
            Self::TopicExists | Self::TopicIdInUse(_) | Self::OtherSource => ErrorCode::TopicAlreadyExists,
            Self::UnknownTopic(_) => ErrorCode::UnknownTopicId,
            Self::InvalidPartitions | Self::TooManyPartitions | Self::HasPartitions(_) => ErrorCode::InvalidPartitions,
            Self::InvalidReplicationFactor { .. } | Self::TooFewActiveNodes { .. } | Self::FactorAboveHosts { .. } => {
                ErrorCode::InvalidReplicationFactor
            }
            Self::InvalidReplicaAssignment | Self::SameHost(..) => ErrorCode::InvalidReplicaAssignment,
            Self::UnknownConfig(_)
            | Self::InvalidConfigValue(_)
            | Self::NotAList(_)
            | Self::InvalidGroupConfig(_)
            | Self::InvalidTiering(_) => ErrorCode::InvalidConfig,
            Self::InvalidProducerIdBlock | Self::FixedPartitions | Self::NotDynamic(_) | Self::ClusterWideConfig(_) => {
                ErrorCode::InvalidRequest
            }
            Self::SecurityFull
            | Self::NodeNotEmpty(_)
            | Self::LastNode
            | Self::TooFewNodes { .. }
            | Self::TooFewHosts { .. } => ErrorCode::PolicyViolation,
            Self::NodeNotActive(_) => ErrorCode::InvalidReplicaAssignment,
            Self::UnknownPartition => ErrorCode::UnknownTopicOrPartition,
            Self::NoReassignment => ErrorCode::NoReassignmentInProgress,
            // Admin clients retry on this error code.
            Self::OutdatedPlan | Self::TierNotChecked(_) | Self::OutdatedClaim => ErrorCode::NotController,
            Self::LevelCannotFall(_) | Self::NodeLacksLevel { .. } => ErrorCode::InvalidUpdateVersion,
            Self::InvalidSuccessor(_)
            | Self::ConfigsFull
            | Self::GroupConfigsFull
            | Self::UserLimitReached
            | Self::NoMemoryForReplicas(_) => ErrorCode::PolicyViolation,
            Self::Promoted => ErrorCode::PolicyViolation,
            Self::SourceEpochTooHigh => ErrorCode::InvalidRequest,
            Self::ProducerIdsExhausted => ErrorCode::UnknownServerError,
        }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::{codec::Codec, ids::Uuid};

    use super::*;

    #[test]
    fn every_refusal_round_trips() {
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
            Refusal::InvalidReplicationFactor { requested: 3, live: 2 },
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
            Refusal::UserLimitReached,
            Refusal::TooFewActiveNodes { requested: 3, node },
            Refusal::InvalidGroupConfig("c".to_owned()),
            Refusal::GroupConfigsFull,
            Refusal::OtherSource,
            Refusal::Promoted,
            Refusal::SourceEpochTooHigh,
            Refusal::NoMemoryForReplicas(1),
            Refusal::InvalidTiering("d".to_owned()),
            Refusal::TierNotChecked(node),
            Refusal::OutdatedClaim,
            Refusal::SameHost(node, NodeId(4)),
            Refusal::FactorAboveHosts { requested: 3, hosts: 2 },
            Refusal::TooFewHosts { topic: "t".to_owned(), replicas: 3, hosts: 2 },
        ];
        for (tag, refusal) in refusals.iter().enumerate() {
            let bytes = refusal.to_bytes();
            assert_eq!(usize::from(bytes[0]), tag + 1, "tags are dense, and each is in this list");
            assert_eq!(Refusal::from_bytes(&bytes).as_ref(), Ok(refusal));
            assert_ne!(refusal.code(), ErrorCode::None);
        }
        assert!(Refusal::from_bytes(&[refusals.len() as u8 + 1]).is_err());
    }
}
