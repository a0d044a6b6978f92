//! Changes the dynamic configuration of the cluster or of one node. Topics follow the defaults that it sets.

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, NodeId};

use super::MetadataOutcome;
use crate::metadata::{
    config_change::ConfigChange, dynamic_config::DynamicConfigs, image::MetadataImage, refusal::Refusal,
    state::MetadataState,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AlterBrokerConfigs {
        /// `None`: the cluster.
        pub node: Option<NodeId>,
        /// Deletes every value that is not among the changes.
        pub replaces: bool,
        pub changes: Vec<ConfigChange>,
    }
}

impl AlterBrokerConfigs {
    /// The values after this command. Also validates a request before it is proposed.
    pub fn outcome(&self, image: &MetadataImage) -> Result<DynamicConfigs, Refusal> {
        if let Some(node) = self.node {
            image.node(node).ok_or(Refusal::UnknownNode(node))?;
        }
        let mut configs = image.dynamic_configs().clone();
        if self.replaces {
            configs.clear(self.node);
        }
        self.changes.iter().try_for_each(|change| configs.change(self.node, change))?;
        let defaults = configs.topic_defaults();
        for topic in image.topics().filter(|topic| topic.configs.is_tiered()) {
            let mut inheriting = topic.configs.clone();
            inheriting.inherit(&defaults);
            if inheriting.compacts() {
                let reason = format!(
                    "the tiered topic {} would be compacted; set cleanup.policy=delete on it first",
                    topic.name
                );
                return Err(Refusal::InvalidTiering(reason));
            }
        }
        Ok(configs)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let image = &mut state.image;
        let configs = self.outcome(image)?;
        let defaults = configs.topic_defaults();
        if defaults != image.dynamic_configs.topic_defaults() {
            for topic in Arc::make_mut(&mut image.topics).by_id.values_mut().map(Arc::make_mut) {
                topic.configs.inherit(&defaults);
                topic.configs_version = version;
            }
        }
        if configs != *image.dynamic_configs {
            image.dynamic_configs = Arc::new(configs);
            image.version = version;
        }
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
