//! An operator raises the cluster's feature level after an upgrade.

use kauri_base::ids::{FeatureLevel, ImageVersion};

use super::MetadataOutcome;
use crate::metadata::{MetadataImage, refusal::Refusal, state::MetadataState};

record! {
    /// The entry is written at the old level. Apply checks the nodes again, because one may have registered with an
    /// older build since the proposal.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FinalizeLevel(pub FeatureLevel);
}

impl FinalizeLevel {
    /// Also used for dry runs. A node that is down counts with the build of its last registration.
    pub fn check(&self, image: &MetadataImage) -> Result<(), Refusal> {
        let Self(level) = *self;
        if level < image.level {
            return Err(Refusal::LevelCannotFall(image.level));
        }
        match image.nodes().find(|node| node.newest_level() < level) {
            Some(node) if level > image.level => Err(Refusal::NodeLacksLevel { node: node.id, level }),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        if state.image.cluster.is_none() {
            return Err(Refusal::NotFormed);
        }
        self.check(&state.image)?;
        if self.0 > state.image.level {
            (state.image.level, state.image.version) = (self.0, version);
        }
        Ok(MetadataOutcome::LevelFinalized)
    }
}
