//! A new topic: its groups and replicas get their ids here, at apply.

use std::sync::Arc;

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::{ImageVersion, MachineKind, NodeId, TopicId, UserId},
    limits::{CLUSTER_PARTITIONS_MAX, TOPIC_PARTITIONS_MAX},
};

use super::MetadataOutcome;
use crate::metadata::{
    image::Footprint,
    partition::{decode_node_ids, encode_node_ids},
    refusal::Refusal,
    state::MetadataState,
    topic::{Topic, TopicName},
    topic_config::TopicConfigs,
};

/// Proposed by the leader of group 0, which minted the topic id and chose the nodes (see `placement`), or took them
/// from the client's own assignment. Two requests for one name race to the log; the second is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateTopic {
    pub name: String,
    pub topic: TopicId,
    pub machine: MachineKind,
    /// The nodes of each partition's replicas, the preferred leader first.
    pub partitions: Vec<Vec<NodeId>>,
    pub chosen: Chosen,
    pub configs: Vec<(String, String)>,
    /// The user whose share of the metadata this takes.
    pub owner: Option<UserId>,
}

/// What the creator of a topic said about its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chosen {
    Nothing = 0,
    Factor = 1,
    Nodes = 2,
}

impl CreateTopic {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_text(&self.name);
        out.put_uuid(self.topic.0);
        out.put_u8(self.machine.0);
        encode_nodes(&self.partitions, out);
        out.put_u8(self.chosen as u8);
        out.put_count(self.configs.len());
        for (name, value) in &self.configs {
            out.put_text(name);
            out.put_text(value);
        }
        UserId::encode_owner(self.owner, out);
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let name = from.text()?.to_owned();
        let topic = TopicId(from.uuid()?);
        let machine = MachineKind(from.u8()?);
        let partitions = decode_nodes(from)?;
        let chosen = [Chosen::Nothing, Chosen::Factor, Chosen::Nodes].get(usize::from(from.u8()?)).copied();
        let chosen = chosen.ok_or(CodecError::Value("the choice of replicas"))?;
        let configs = from.list(4, |from| Ok((from.text()?.to_owned(), from.text()?.to_owned())))?;
        let owner = UserId::decode_owner(from)?;
        Ok(Self { name, topic, machine, partitions, chosen, configs, owner })
    }

    /// Everything that the state of the cluster says about this command, in Kafka's order: the name, then the
    /// partitions, then the configurations. Also what answers a request with `validate_only`.
    pub fn check(&self, state: &MetadataState) -> Result<(TopicName, TopicConfigs), Refusal> {
        let image = &state.image;
        if image.cluster.is_none() {
            return Err(Refusal::NotFormed);
        }
        let name = TopicName::new(&self.name)?;
        if image.topic_by_name(&self.name).is_some() {
            return Err(Refusal::TopicExists);
        }
        if let Some(other) = image.topics.by_collision_key.get(&name.collision_key()) {
            return Err(Refusal::TopicNameCollision(image.topics.by_id[other].name.to_string()));
        }
        if self.topic == TopicId::default() || image.topic(self.topic).is_some() {
            return Err(Refusal::TopicIdInUse(self.topic));
        }
        if self.partitions.is_empty() || self.partitions.len() > TOPIC_PARTITIONS_MAX as usize {
            return Err(Refusal::InvalidPartitions);
        }
        if image.topics.partition_count + self.partitions.len() > CLUSTER_PARTITIONS_MAX {
            return Err(Refusal::TooManyPartitions);
        }
        state.check_nodes(&self.partitions, self.partitions[0].len(), self.chosen == Chosen::Nodes)?;
        let configs = self.configs.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let configs = TopicConfigs::new(configs)?;
        let footprint = Footprint::new(&name, &configs, self.partitions.len());
        image.check_room(self.owner, Footprint::default(), footprint)?;
        Ok((name, configs))
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let (name, mut configs) = self.check(state)?;
        configs.inherit(&state.image.dynamic_configs.topic_defaults());
        let partitions = state.new_partitions(&self.partitions, self.chosen == Chosen::Nodes);
        let has_default_factor = self.chosen == Chosen::Nothing;
        let topic = Topic {
            id: self.topic,
            name,
            machine: self.machine,
            configs_version: version,
            configs,
            has_default_factor,
            partitions,
            owner: self.owner,
        };
        state.insert_topic(Arc::new(topic));
        state.image.version = version;
        Ok(MetadataOutcome::TopicCreated(self.topic))
    }
}

/// The nodes of each partition.
pub(super) fn encode_nodes(partitions: &[Vec<NodeId>], out: &mut Vec<u8>) {
    out.put_count(partitions.len());
    partitions.iter().for_each(|nodes| encode_node_ids(nodes, out));
}

pub(super) fn decode_nodes(from: &mut Decoder<'_>) -> Result<Vec<Vec<NodeId>>, CodecError> {
    from.list(4, decode_node_ids)
}
