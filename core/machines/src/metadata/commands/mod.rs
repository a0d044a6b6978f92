//! What can be done to the metadata: one file per command, with its fields, its encoding and what it does at apply.
//!
//! A command travels as a kind (in the header of its Raft entry) and bytes that start with a version. The kinds and
//! bytes are on every node's disk: after a release, a change needs a new feature level.

mod add_partitions;
mod allocate_producer_ids;
mod alter_broker_configs;
mod alter_security;
mod alter_topic_configs;
mod create_topic;
mod delete_topic;
mod finalize_level;
mod form_cluster;
mod join_node;
mod reassign;
mod register_node;
mod remove_node;
mod replace_node;
mod report_moves;
mod set_node_intent;
mod set_node_liveness;
mod set_successor;
mod set_voters;

pub use add_partitions::AddPartitions;
pub use allocate_producer_ids::AllocateProducerIds;
pub use alter_broker_configs::AlterBrokerConfigs;
pub use alter_security::AlterSecurity;
pub use alter_topic_configs::AlterTopicConfigs;
use bytes::Bytes;
pub use create_topic::{Chosen, CreateTopic};
pub use delete_topic::DeleteTopic;
pub use finalize_level::FinalizeLevel;
pub use form_cluster::FormCluster;
pub use join_node::JoinNode;
use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{ImageVersion, ProducerId, ReplicaId, TopicId},
};
pub use reassign::{Change, Reassign, Reassignment};
pub use register_node::RegisterNode;
pub use remove_node::RemoveNode;
pub use replace_node::ReplaceNode;
pub use report_moves::{MoveReport, ReportMoves};
pub use set_node_intent::SetNodeIntent;
pub use set_node_liveness::SetNodeLiveness;
pub use set_successor::SetSuccessor;
pub use set_voters::SetVoters;

use super::{refusal::Refusal, state::MetadataState};
use crate::metadata::creation::GroupMember;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataCommand {
    FormCluster(FormCluster),
    RegisterNode(RegisterNode),
    CreateTopic(CreateTopic),
    DeleteTopic(DeleteTopic),
    AllocateProducerIds(AllocateProducerIds),
    SetNodeLiveness(SetNodeLiveness),
    ReplaceNode(ReplaceNode),
    AlterBrokerConfigs(AlterBrokerConfigs),
    AlterTopicConfigs(AlterTopicConfigs),
    AddPartitions(AddPartitions),
    AlterSecurity(AlterSecurity),
    JoinNode(JoinNode),
    SetNodeIntent(SetNodeIntent),
    SetVoters(SetVoters),
    RemoveNode(RemoveNode),
    Reassign(Reassign),
    ReportMoves(ReportMoves),
    FinalizeLevel(FinalizeLevel),
    SetSuccessor(SetSuccessor),
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataOutcome {
    ClusterFormed,
    /// The node belongs to the cluster with its directory.
    NodeRegistered {
        /// Its replica of the metadata group.
        replica: ReplicaId,
        /// Where that group's replicas shall be, in the order of the nodes: who may speak to a replica that is empty.
        members: Vec<GroupMember>,
    },
    TopicCreated(TopicId),
    TopicDeleted(TopicId),
    /// `count` ids from `first` on belong to whoever asked, for ever.
    ProducerIds {
        first: ProducerId,
        count: u32,
    },
    LivenessSet,
    ConfigsAltered,
    PartitionsAdded(TopicId),
    NodesChanged,
    /// The partitions that were refused, each by its position in the command. All others have their new target.
    Reassigned(Vec<(u32, Refusal)>),
    MovesReported,
    LevelFinalized,
}

/// The answer to a command. Whoever forwarded it to another node waits until its own image is at least `version`
/// before it answers its client, which then sees the change everywhere on that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataResponse {
    pub version: ImageVersion,
    pub result: Result<MetadataOutcome, Refusal>,
}

mod kind {
    pub(super) const FORM_CLUSTER: u8 = 1;
    pub(super) const REGISTER_NODE: u8 = 2;
    pub(super) const CREATE_TOPIC: u8 = 3;
    pub(super) const DELETE_TOPIC: u8 = 4;
    pub(super) const ALLOCATE_PRODUCER_IDS: u8 = 5;
    pub(super) const SET_NODE_LIVENESS: u8 = 6;
    pub(super) const REPLACE_NODE: u8 = 7;
    pub(super) const ALTER_TOPIC_CONFIGS: u8 = 8;
    pub(super) const ADD_PARTITIONS: u8 = 9;
    pub(super) const ALTER_BROKER_CONFIGS: u8 = 10;
    pub(super) const ALTER_SECURITY: u8 = 11;
    pub(super) const JOIN_NODE: u8 = 12;
    pub(super) const SET_NODE_INTENT: u8 = 13;
    pub(super) const SET_VOTERS: u8 = 14;
    pub(super) const REMOVE_NODE: u8 = 15;
    pub(super) const REASSIGN: u8 = 16;
    pub(super) const REPORT_MOVES: u8 = 17;
    pub(super) const FINALIZE_LEVEL: u8 = 18;
    pub(super) const SET_SUCCESSOR: u8 = 19;
}

impl MetadataCommand {
    /// Goes into the header of the entry.
    pub fn kind(&self) -> u8 {
        match self {
            Self::FormCluster(_) => kind::FORM_CLUSTER,
            Self::RegisterNode(_) => kind::REGISTER_NODE,
            Self::CreateTopic(_) => kind::CREATE_TOPIC,
            Self::DeleteTopic(_) => kind::DELETE_TOPIC,
            Self::AllocateProducerIds(_) => kind::ALLOCATE_PRODUCER_IDS,
            Self::SetNodeLiveness(_) => kind::SET_NODE_LIVENESS,
            Self::ReplaceNode(_) => kind::REPLACE_NODE,
            Self::AlterBrokerConfigs(_) => kind::ALTER_BROKER_CONFIGS,
            Self::AlterTopicConfigs(_) => kind::ALTER_TOPIC_CONFIGS,
            Self::AddPartitions(_) => kind::ADD_PARTITIONS,
            Self::AlterSecurity(_) => kind::ALTER_SECURITY,
            Self::JoinNode(_) => kind::JOIN_NODE,
            Self::SetNodeIntent(_) => kind::SET_NODE_INTENT,
            Self::SetVoters(_) => kind::SET_VOTERS,
            Self::RemoveNode(_) => kind::REMOVE_NODE,
            Self::Reassign(_) => kind::REASSIGN,
            Self::ReportMoves(_) => kind::REPORT_MOVES,
            Self::FinalizeLevel(_) => kind::FINALIZE_LEVEL,
            Self::SetSuccessor(_) => kind::SET_SUCCESSOR,
        }
    }

    /// The payload of the entry.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::FormCluster(command) => command.encode(&mut out),
            Self::RegisterNode(command) => command.encode(&mut out),
            Self::CreateTopic(command) => command.encode(&mut out),
            Self::DeleteTopic(command) => command.encode(&mut out),
            Self::AllocateProducerIds(command) => command.encode(&mut out),
            Self::SetNodeLiveness(command) => command.encode(&mut out),
            Self::ReplaceNode(command) => command.encode(&mut out),
            Self::AlterBrokerConfigs(command) => command.encode(&mut out),
            Self::AlterTopicConfigs(command) => command.encode(&mut out),
            Self::AddPartitions(command) => command.encode(&mut out),
            Self::AlterSecurity(command) => command.encode(&mut out),
            Self::JoinNode(command) => command.0.encode(&mut out),
            Self::SetNodeIntent(command) => command.encode(&mut out),
            Self::SetVoters(command) => command.encode(&mut out),
            Self::RemoveNode(command) => command.encode(&mut out),
            Self::Reassign(command) => command.encode(&mut out),
            Self::ReportMoves(command) => command.encode(&mut out),
            Self::FinalizeLevel(command) => command.encode(&mut out),
            Self::SetSuccessor(command) => command.encode(&mut out),
        }
        Bytes::from(out)
    }

    /// Reads what [`MetadataCommand::encode`] wrote, from the log or from a node that forwards a command.
    pub fn decode(kind: u8, data: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(data);
        let command = match kind {
            kind::FORM_CLUSTER => Self::FormCluster(FormCluster::decode(&mut from)?),
            kind::REGISTER_NODE => Self::RegisterNode(RegisterNode::decode(&mut from)?),
            kind::CREATE_TOPIC => Self::CreateTopic(CreateTopic::decode(&mut from)?),
            kind::DELETE_TOPIC => Self::DeleteTopic(DeleteTopic::decode(&mut from)?),
            kind::ALLOCATE_PRODUCER_IDS => Self::AllocateProducerIds(AllocateProducerIds::decode(&mut from)?),
            kind::SET_NODE_LIVENESS => Self::SetNodeLiveness(SetNodeLiveness::decode(&mut from)?),
            kind::REPLACE_NODE => Self::ReplaceNode(ReplaceNode::decode(&mut from)?),
            kind::ALTER_BROKER_CONFIGS => Self::AlterBrokerConfigs(AlterBrokerConfigs::decode(&mut from)?),
            kind::ALTER_TOPIC_CONFIGS => Self::AlterTopicConfigs(AlterTopicConfigs::decode(&mut from)?),
            kind::ADD_PARTITIONS => Self::AddPartitions(AddPartitions::decode(&mut from)?),
            kind::ALTER_SECURITY => Self::AlterSecurity(AlterSecurity::decode(&mut from)?),
            kind::JOIN_NODE => Self::JoinNode(JoinNode(RegisterNode::decode(&mut from)?)),
            kind::SET_NODE_INTENT => Self::SetNodeIntent(SetNodeIntent::decode(&mut from)?),
            kind::SET_VOTERS => Self::SetVoters(SetVoters::decode(&mut from)?),
            kind::REMOVE_NODE => Self::RemoveNode(RemoveNode::decode(&mut from)?),
            kind::REASSIGN => Self::Reassign(Reassign::decode(&mut from)?),
            kind::REPORT_MOVES => Self::ReportMoves(ReportMoves::decode(&mut from)?),
            kind::FINALIZE_LEVEL => Self::FinalizeLevel(FinalizeLevel::decode(&mut from)?),
            kind::SET_SUCCESSOR => Self::SetSuccessor(SetSuccessor::decode(&mut from)?),
            _ => return Err(CodecError::Value("the kind of a metadata command")),
        };
        from.finish()?;
        Ok(command)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        match self {
            Self::FormCluster(command) => command.apply(state, version),
            Self::RegisterNode(command) => command.apply(state, version),
            Self::CreateTopic(command) => command.apply(state, version),
            Self::DeleteTopic(command) => command.apply(state, version),
            Self::AllocateProducerIds(command) => command.apply(state),
            Self::SetNodeLiveness(command) => command.apply(state, version),
            Self::ReplaceNode(command) => command.apply(state, version),
            Self::AlterBrokerConfigs(command) => command.apply(state, version),
            Self::AlterTopicConfigs(command) => command.apply(state, version),
            Self::AddPartitions(command) => command.apply(state, version),
            Self::AlterSecurity(command) => command.apply(state, version),
            Self::JoinNode(command) => command.apply(state, version),
            Self::SetNodeIntent(command) => command.apply(state, version),
            Self::SetVoters(command) => command.apply(state, version),
            Self::RemoveNode(command) => command.apply(state, version),
            Self::Reassign(command) => Ok(command.apply(state, version)),
            Self::ReportMoves(command) => Ok(command.apply(state, version)),
            Self::FinalizeLevel(command) => command.apply(state, version),
            Self::SetSuccessor(command) => command.apply(state, version),
        }
    }
}

impl MetadataResponse {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.version.0);
        match &self.result {
            Err(refusal) => {
                out.put_u8(0);
                refusal.encode(&mut out);
            }
            Ok(MetadataOutcome::ClusterFormed) => out.put_u8(1),
            Ok(MetadataOutcome::NodeRegistered { replica, members }) => {
                out.put_u8(2);
                out.put_u64(replica.0);
                out.put_count(members.len());
                for member in members {
                    member.encode(&mut out);
                }
            }
            Ok(MetadataOutcome::TopicCreated(topic)) => {
                out.put_u8(3);
                out.put_uuid(topic.0);
            }
            Ok(MetadataOutcome::TopicDeleted(topic)) => {
                out.put_u8(4);
                out.put_uuid(topic.0);
            }
            Ok(MetadataOutcome::ProducerIds { first, count }) => {
                out.put_u8(5);
                out.put_i64(first.0);
                out.put_u32(*count);
            }
            Ok(MetadataOutcome::LivenessSet) => out.put_u8(6),
            Ok(MetadataOutcome::ConfigsAltered) => out.put_u8(7),
            Ok(MetadataOutcome::PartitionsAdded(topic)) => {
                out.put_u8(8);
                out.put_uuid(topic.0);
            }
            Ok(MetadataOutcome::NodesChanged) => out.put_u8(9),
            Ok(MetadataOutcome::Reassigned(refused)) => {
                out.put_u8(10);
                out.put_count(refused.len());
                for (position, refusal) in refused {
                    out.put_u32(*position);
                    refusal.encode(&mut out);
                }
            }
            Ok(MetadataOutcome::MovesReported) => out.put_u8(11),
            Ok(MetadataOutcome::LevelFinalized) => out.put_u8(12),
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        let version = ImageVersion(from.u64()?);
        let result = match from.u8()? {
            0 => Err(Refusal::decode(&mut from)?),
            1 => Ok(MetadataOutcome::ClusterFormed),
            2 => Ok(MetadataOutcome::NodeRegistered {
                replica: ReplicaId(from.u64()?),
                members: from.list(GroupMember::BYTES, GroupMember::decode)?,
            }),
            3 => Ok(MetadataOutcome::TopicCreated(TopicId(from.uuid()?))),
            4 => Ok(MetadataOutcome::TopicDeleted(TopicId(from.uuid()?))),
            5 => Ok(MetadataOutcome::ProducerIds { first: ProducerId(from.i64()?), count: from.u32()? }),
            6 => Ok(MetadataOutcome::LivenessSet),
            7 => Ok(MetadataOutcome::ConfigsAltered),
            8 => Ok(MetadataOutcome::PartitionsAdded(TopicId(from.uuid()?))),
            9 => Ok(MetadataOutcome::NodesChanged),
            10 => Ok(MetadataOutcome::Reassigned(from.list(5, |from| Ok((from.u32()?, Refusal::decode(from)?)))?)),
            11 => Ok(MetadataOutcome::MovesReported),
            12 => Ok(MetadataOutcome::LevelFinalized),
            _ => return Err(CodecError::Value("the outcome of a metadata command")),
        };
        from.finish()?;
        Ok(Self { version, result })
    }
}

#[cfg(test)]
mod tests;
