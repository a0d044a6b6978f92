//! Changes the configuration of a consumer group or share group, which need not exist.

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, UserId};

use super::MetadataOutcome;
use crate::metadata::{
    config_change::ConfigChange, group_config::GroupValues, image::MetadataImage, refusal::Refusal, security::Author,
    state::MetadataState,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AlterGroupConfigs {
        pub group: String,
        /// Resets every key that is not in `changes` to its default.
        pub replaces: bool,
        pub changes: Vec<ConfigChange>,
        /// The user whose share of the metadata is charged.
        pub user: Option<UserId>,
        /// `None` without a login.
        pub author: Option<Author>,
    }
}

impl AlterGroupConfigs {
    /// The group's values after this command. Also validates a request before it is proposed.
    pub fn outcome(&self, image: &MetadataImage) -> Result<GroupValues, Refusal> {
        image.group_config(&self.group).changed(self.replaces, &self.changes, self.author.as_ref())
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let image = &mut state.image;
        let values = self.outcome(image)?;
        Arc::make_mut(&mut image.group_configs).set(&self.group, values, self.user)?;
        image.version = version;
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
