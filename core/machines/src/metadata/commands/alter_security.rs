//! Changes access rules, users or quotas: all changes of the command, or none.

use kauri_base::ids::ImageVersion;

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, security::Change, state::MetadataState};

record! {
    /// The node that received the request has authorized and validated the changes.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AlterSecurity(pub Vec<Change>);
}

impl AlterSecurity {
    pub(super) fn apply_to_new_users(
        mut self,
        state: &mut MetadataState,
        version: ImageVersion,
    ) -> Result<MetadataOutcome, Refusal> {
        let users = state.image.security.users();
        self.0.retain(|change| matches!(change, Change::Credential { user, .. } if !users.contains_key(user)));
        self.apply(state, version)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        state.image.security = state.image.security.after(self.0, version)?;
        state.image.version = version;
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
