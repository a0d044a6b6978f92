//! Changes a topic's configuration. Its partitions follow: see
//! [`Topic::configs_version`](crate::metadata::topic::Topic).

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, TopicId, UserId};

use super::MetadataOutcome;
use crate::metadata::{
    config_change::ConfigChange,
    image::{Footprint, MetadataImage},
    refusal::Refusal,
    state::MetadataState,
    topic::Mirror,
    topic_config::{TIERING_KEYS, TopicConfigs},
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
    pub fn outcome(&self, image: &MetadataImage, before: &TopicConfigs) -> Result<TopicConfigs, Refusal> {
        let after =
            if self.replaces { before.cleared().changed(&self.changes) } else { before.changed(&self.changes) }?;
        image.check_tiering(Some(before), &after).map(|()| after)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let known = state.image.topic(self.topic).ok_or(Refusal::UnknownTopic(self.topic))?;
        let configs = self.outcome(&state.image, &known.configs)?;
        let mut mirror = known.mirror.clone();
        if let Some(Mirror { own_keys, .. }) = mirror.as_mut().filter(|_| known.is_mirror()) {
            let is_own = |key: &&str| {
                let is_named = self.changes.iter().any(|change| change.name == *key);
                (is_named || own_keys.contains(*key)) && configs.explicit().any(|(name, _)| name == *key)
            };
            *own_keys = TIERING_KEYS.into_iter().filter(is_own).map(str::to_owned).collect();
        }
        if configs != known.configs || mirror != known.mirror {
            let changed = Footprint::new(&known.name, &configs, known.partitions.len());
            let owner = state.image.check_change(known, self.user, changed)?;
            state.note_tiering(&configs);
            let topics = Arc::make_mut(&mut state.image.topics);
            let mut topic = topics.remove(self.topic);
            let own = Arc::make_mut(&mut topic);
            (own.configs, own.configs_version, own.owner, own.mirror) = (configs, version, owner, mirror);
            topics.insert(topic);
            state.image.version = version;
        }
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
