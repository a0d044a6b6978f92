//! A node needs producer ids to hand out to idempotent producers.

use kauri_base::{
    ids::{NodeId, ProducerId},
    limits::PRODUCER_ID_BLOCK_MAX,
};

use super::MetadataOutcome;
use crate::metadata::{refusal::Refusal, state::MetadataState};

record! {
    /// A block is used up by one start of one node; what is left of it when the node stops is lost, which 2^63 ids can
    /// afford. Readers of the image do not see it, so the image keeps its version.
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
