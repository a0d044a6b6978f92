//! Creates a topic. Apply allocates the ids of its Raft groups and replicas.

use std::sync::Arc;

use kauri_base::{
    ids::{ImageVersion, MachineKind, NodeId, TopicId, UserId},
    limits::{CLUSTER_PARTITIONS_MAX, TOPIC_PARTITIONS_MAX},
};

use super::MetadataOutcome;
use crate::metadata::{
    image::Footprint,
    refusal::Refusal,
    state::MetadataState,
    topic::{Topic, TopicName},
    topic_config::TopicConfigs,
};

record! {
    /// The proposer generates the topic id, and takes the nodes from `placement` or from the client. Of two concurrent
    /// requests for one name, apply refuses the second.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CreateTopic {
        pub name: String,
        pub topic: TopicId,
        pub machine: MachineKind,
        /// The nodes of each partition's replicas, the preferred leader first.
        pub partitions: Vec<Vec<NodeId>>,
        pub chosen: Specified,
        pub configs: Vec<(String, String)>,
        /// The user whose share of the metadata is charged.
        pub owner: Option<UserId>,
    }

    /// The part of the replica assignment that the client specified.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Specified {
        Nothing = 0,
        Factor = 1,
        Nodes = 2,
    }
}

impl CreateTopic {
    /// Validates in Kafka's order: name, partitions, configuration. Also used for `validate_only` requests.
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
        state.check_nodes(&self.partitions, self.partitions[0].len(), self.chosen == Specified::Nodes)?;
        let configs = self.configs.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut configs = TopicConfigs::new(configs)?;
        configs.inherit(&image.dynamic_configs.topic_defaults());
        image.check_tiering(None, &configs)?;
        let footprint = Footprint::new(&name, &configs, self.partitions.len());
        image.check_room(self.owner, Footprint::default(), footprint)?;
        if self.machine == MachineKind::PARTITION {
            image.check_memory(&self.partitions)?;
        }
        Ok((name, configs))
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let (name, configs) = self.check(state)?;
        state.note_tiering(&configs);
        let partitions = state.new_partitions(&self.partitions, self.chosen == Specified::Nodes);
        let has_default_factor = self.chosen == Specified::Nothing;
        let topic = Topic {
            id: self.topic,
            name,
            machine: self.machine,
            configs_version: version,
            configs,
            has_default_factor,
            partitions,
            owner: self.owner,
            mirror: None,
        };
        Arc::make_mut(&mut state.image.topics).insert(Arc::new(topic));
        state.image.version = version;
        Ok(MetadataOutcome::TopicCreated(self.topic))
    }
}
