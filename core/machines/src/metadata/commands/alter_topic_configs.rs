//! Changes a topic's configuration. Its partitions follow: see
//! [`Topic::configs_version`](crate::metadata::topic::Topic).

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, TopicId, UserId};

use super::MetadataOutcome;
use crate::metadata::{
    config_change::ConfigChange, image::Footprint, refusal::Refusal, state::MetadataState, topic_config::TopicConfigs,
};

record! {
    /// Identifies the topic by id, like [`super::DeleteTopic`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AlterTopicConfigs {
        pub topic: TopicId,
        /// Resets every key that is not in `changes` to its default.
        pub replaces: bool,
        pub changes: Vec<ConfigChange>,
        /// The user whose share of the metadata is charged.
        pub user: Option<UserId>,
    }
}

impl AlterTopicConfigs {
    /// The configuration after this command. Also used for `validate_only` requests.
    pub fn outcome(&self, configs: &TopicConfigs) -> Result<TopicConfigs, Refusal> {
        if self.replaces { configs.cleared().changed(&self.changes) } else { configs.changed(&self.changes) }
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let known = state.image.topic(self.topic).ok_or(Refusal::UnknownTopic(self.topic))?;
        let configs = self.outcome(&known.configs)?;
        if configs != known.configs {
            let changed = Footprint::new(&known.name, &configs, known.partitions.len());
            let owner = state.image.check_change(known, self.user, changed)?;
            let topics = Arc::make_mut(&mut state.image.topics);
            let mut topic = topics.remove(self.topic);
            let own = Arc::make_mut(&mut topic);
            (own.configs, own.configs_version, own.owner) = (configs, version, owner);
            topics.insert(topic);
            state.image.version = version;
        }
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
