//! Changes access rules, users or quotas: all changes of the command, or none.

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::ImageVersion,
};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, security::Change, state::MetadataState};

/// The node that the client asked has authorized and validated the changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterSecurity(pub Vec<Change>);

impl AlterSecurity {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.0.len());
        self.0.iter().for_each(|change| change.encode(out));
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        from.list(Change::BYTES_MIN, Change::decode).map(Self)
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        state.image.security = state.image.security.after(self.0, version)?;
        state.image.version = version;
        Ok(MetadataOutcome::ConfigsAltered)
    }
}
