//! Allocates producer ids for a node to hand out to idempotent producers.

use kauri_base::{
    ids::{NodeId, ProducerId},
    limits::PRODUCER_ID_BLOCK_MAX,
};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// Allocates a block of producer ids for one boot of a node. Ids that are unused at shutdown are lost. The counter
    /// is not part of the metadata image, so the image version does not change.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AllocateProducerIds {
        pub node: NodeId,
        pub count: u32,
    }
}

impl AllocateProducerIds {
    pub(super) fn apply(self, state: &mut MetadataState) -> Result<MetadataOutcome, Refusal> {
        state.member(self.node)?;
        if !(1..=PRODUCER_ID_BLOCK_MAX).contains(&self.count) {
            return Err(Refusal::InvalidProducerIdBlock);
        }
        let first = state.next_producer_id;
        state.next_producer_id = first.checked_add(i64::from(self.count)).ok_or(Refusal::ProducerIdsExhausted)?;
        Ok(MetadataOutcome::ProducerIds { first: ProducerId(first), count: self.count })
    }
}
