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
    pub(super) fn apply_import(
        self,
        state: &mut MetadataState,
        version: ImageVersion,
    ) -> Result<MetadataOutcome, Refusal> {
        state.image.security = state.image.security.after_import(self.0, version)?;
        state.image.version = version;
        Ok(MetadataOutcome::ConfigsAltered)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        state.image.security = state.image.security.after(self.0, version)?;
        state.image.version = version;
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
