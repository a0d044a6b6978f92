//! The commands of the metadata group: one file each, with its fields and its apply function.
//!
//! A command's tag goes into the header of its Raft entry, and its fields are the payload. Both are on every node's
//! disk: after a release, a change needs a new feature level.

mod add_partitions;
mod allocate_producer_ids;
mod alter_broker_configs;
mod alter_group_configs;
mod alter_mirror;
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
pub use alter_group_configs::AlterGroupConfigs;
pub use alter_mirror::AlterMirror;
pub use alter_security::AlterSecurity;
pub use alter_topic_configs::AlterTopicConfigs;
use bytes::Bytes;
pub use create_topic::{CreateTopic, Specified};
pub use delete_topic::DeleteTopic;
pub use finalize_level::FinalizeLevel;
pub use form_cluster::FormCluster;
pub use join_node::JoinNode;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Tagged},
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

use super::{
    refusal::Refusal,
    state::MetadataState,
    tier::{ClaimTier, ReportTierAccess},
};
use crate::metadata::creation::GroupMember;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum MetadataCommand {
        FormCluster(FormCluster) = 1,
        RegisterNode(RegisterNode) = 2,
        CreateTopic(CreateTopic) = 3,
        DeleteTopic(DeleteTopic) = 4,
        AllocateProducerIds(AllocateProducerIds) = 5,
        SetNodeLiveness(SetNodeLiveness) = 6,
        ReplaceNode(ReplaceNode) = 7,
        AlterBrokerConfigs(AlterBrokerConfigs) = 10,
        AlterTopicConfigs(AlterTopicConfigs) = 8,
        AddPartitions(AddPartitions) = 9,
        AlterSecurity(AlterSecurity) = 11,
        JoinNode(JoinNode) = 12,
        SetNodeIntent(SetNodeIntent) = 13,
        SetVoters(SetVoters) = 14,
        RemoveNode(RemoveNode) = 15,
        Reassign(Reassign) = 16,
        ReportMoves(ReportMoves) = 17,
        FinalizeLevel(FinalizeLevel) = 18,
        SetSuccessor(SetSuccessor) = 19,
        AlterGroupConfigs(AlterGroupConfigs) = 20,
        AlterMirror(AlterMirror) = 21,
        /// Skips the entries that were created, changed or removed here.
        ImportSecurity(AlterSecurity) = 22,
        ClaimTier(ClaimTier) = 23,
        ReportTierAccess(ReportTierAccess) = 24,
    }

    /// The result of a successful command.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum MetadataOutcome {
        ClusterFormed = 1,
        /// The node and its data directory are now registered with the cluster.
        NodeRegistered {
            /// The node's replica of the metadata group.
            replica: ReplicaId,
            /// The metadata group's target members, ordered by node. A still empty replica accepts messages from them.
            members: Vec<GroupMember>,
        } = 2,
        TopicCreated(TopicId) = 3,
        TopicDeleted(TopicId) = 4,
        /// The requesting node owns `count` ids, starting at `first`.
        ProducerIds { first: ProducerId, count: u32 } = 5,
        LivenessSet = 6,
        ConfigsAltered = 7,
        PartitionsAdded(TopicId) = 8,
        NodesChanged = 9,
        /// The partitions that were refused, each by its position in the command. All others have their new target.
        Reassigned(Vec<(u32, Refusal)>) = 10,
        MovesReported = 11,
        LevelFinalized = 12,
        MirrorAltered(TopicId) = 13,
        TierChanged = 14,
    }
}

/// The response to a command. A forwarding node waits until its image reaches `version` before it responds, so the
/// client reads its own write on that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataResponse {
    pub version: ImageVersion,
    pub result: Result<MetadataOutcome, Refusal>,
}

impl MetadataCommand {
    /// The command kind for the entry header.
    pub fn kind(&self) -> u8 {
        self.tag()
    }

    /// The payload of the entry.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode_fields(&mut out);
        Bytes::from(out)
    }

    /// Decodes a command from the log, or from a node that forwards it.
    pub fn decode(kind: u8, data: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(data);
        let command = Self::decode_fields(kind, &mut from)?;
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
            Self::AlterGroupConfigs(command) => command.apply(state, version),
            Self::AddPartitions(command) => command.apply(state, version),
            Self::AlterSecurity(command) => command.apply(state, version),
            Self::AlterMirror(command) => command.apply(state, version),
            Self::ImportSecurity(command) => command.apply_import(state, version),
            Self::JoinNode(command) => command.apply(state, version),
            Self::SetNodeIntent(command) => command.apply(state, version),
            Self::SetVoters(command) => command.apply(state, version),
            Self::RemoveNode(command) => command.apply(state, version),
            Self::Reassign(command) => Ok(command.apply(state, version)),
            Self::ReportMoves(command) => Ok(command.apply(state, version)),
            Self::FinalizeLevel(command) => command.apply(state, version),
            Self::SetSuccessor(command) => command.apply(state, version),
            Self::ClaimTier(command) => command.apply(state, version),
            Self::ReportTierAccess(command) => command.apply(state, version),
        }
    }
}

/// Marks a [`Refusal`]. No [`MetadataOutcome`] may have this tag.
const REFUSED: u8 = 0;

impl MetadataResponse {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.version.to_bytes();
        match &self.result {
            Ok(outcome) => outcome.encode(&mut out),
            Err(refusal) => {
                out.push(REFUSED);
                refusal.encode(&mut out);
            }
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        let version = ImageVersion(from.u64()?);
        let result = match from.u8()? {
            REFUSED => Err(from.read()?),
            tag => Ok(MetadataOutcome::decode_fields(tag, &mut from)?),
        };
        from.finish()?;
        Ok(Self { version, result })
    }
}

#[cfg(test)]
mod tests;
