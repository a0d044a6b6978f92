//! Adds partitions to a topic. Existing records stay, so a key may map to another partition afterwards.

use std::sync::Arc;

use kauri_base::{
    ids::{ImageVersion, NodeId, TopicId, UserId},
    limits::{CLUSTER_PARTITIONS_MAX, TOPIC_PARTITIONS_MAX},
};

use super::MetadataOutcome;
use crate::metadata::{image::Footprint, refusal::Refusal, state::MetadataState};

record! {
    /// Identifies the topic by id, like [`super::DeleteTopic`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AddPartitions {
        pub topic: TopicId,
        /// The expected partition count before the command. The command is refused if the count has changed.
        pub to: u32,
        /// The nodes of each new partition's replicas, the preferred leader first.
        pub partitions: Vec<Vec<NodeId>>,
        /// The client chose the nodes.
        pub are_pinned: bool,
        /// The user whose share of the metadata is charged.
        pub user: Option<UserId>,
    }
}

impl AddPartitions {
    /// Validates the command, also for `validate_only` requests. Returns the topic's new owner.
    pub fn check(&self, state: &MetadataState) -> Result<Option<UserId>, Refusal> {
        let image = &state.image;
        let topic = image.topic(self.topic).ok_or(Refusal::UnknownTopic(self.topic))?;
        if topic.is_internal() {
            return Err(Refusal::FixedPartitions);
        }
        let count = topic.partitions.len();
        if self.to as usize != count || self.partitions.is_empty() {
            return Err(Refusal::HasPartitions(i32::try_from(count).expect("a partition count fits 31 bits")));
        }
        if count + self.partitions.len() > TOPIC_PARTITIONS_MAX as usize {
            return Err(Refusal::InvalidPartitions);
        }
        if image.topics.partition_count + self.partitions.len() > CLUSTER_PARTITIONS_MAX {
            return Err(Refusal::TooManyPartitions);
        }
        let grown = Footprint::new(&topic.name, &topic.configs, count + self.partitions.len());
        let owner = image.check_change(topic, self.user, grown)?;
        state.check_nodes(&self.partitions, topic.partitions[0].replicas.len(), self.are_pinned)?;
        image.check_memory(&self.partitions)?;
        Ok(owner)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let owner = self.check(state)?;
        let mut new = state.new_partitions(&self.partitions, self.are_pinned);
        let topics = Arc::make_mut(&mut state.image.topics);
        let mut topic = topics.remove(self.topic);
        let own = Arc::make_mut(&mut topic);
        // If a node removal lowered partition 0's replication factor, the new partitions later regain the old factor
        // too.
        let factor = own.partitions[0].factor_before_removal.filter(|_| !self.are_pinned);
        new.iter_mut().for_each(|partition| partition.factor_before_removal = factor);
        own.partitions.extend(new);
        own.owner = owner;
        topics.insert(topic);
        state.image.version = version;
        Ok(MetadataOutcome::PartitionsAdded(self.topic))
    }
}
