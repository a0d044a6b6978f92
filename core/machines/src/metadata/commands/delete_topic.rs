//! Deletes a topic and its records.

use kauri_base::ids::{ImageVersion, Term, TopicId};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// Identifies the topic by id, because its name may belong to another topic by the time the command is applied.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DeleteTopic {
        pub topic: TopicId,
        /// The highest term of its partitions that the proposer knows. Later topics start with higher leader epochs.
        pub last_term: Term,
    }
}

impl DeleteTopic {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        if !state.remove_topic(self.topic, self.last_term) {
            return Err(Refusal::UnknownTopic(self.topic));
        }
        state.image.version = version;
        Ok(MetadataOutcome::TopicDeleted(self.topic))
    }
}
