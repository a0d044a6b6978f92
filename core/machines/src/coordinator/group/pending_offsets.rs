//! Offsets that open transactions have sent (KIP-98, KIP-447). They count as committed only after a commit marker.
//!
//! Invariant: a marker takes all pending offsets of its transaction away, in every consumer group.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    limits::{GROUPS_BYTES_MAX, PRODUCER_ID_EXPIRATION},
    time::Wall,
};
use kauri_protocol::ErrorCode;

use super::{names::GroupName, offsets::Offsets, reply::Refusal};
use crate::participant::{Marker, OpenTransaction, Participant, Transactions};

type ByGroup = BTreeMap<GroupName, Offsets>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingOffsets {
    transactions: Transactions<ByGroup>,
    /// What the offsets take in an image.
    bytes: usize,
}

fn size_of(groups: &ByGroup) -> usize {
    groups.iter().map(|(name, offsets)| 6 + name.as_str().len() + offsets.bytes()).sum()
}

impl PendingOffsets {
    /// What each open transaction has sent for a consumer group.
    pub fn of<'a>(&'a self, group: &GroupName) -> Vec<&'a Offsets> {
        self.transactions.iter().filter_map(|open| open.written.get(group)).collect()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn participant(&self) -> &dyn Participant {
        &self.transactions
    }

    pub(super) fn check(&self, transaction: &OpenTransaction<()>) -> Result<(), Refusal> {
        if self.transactions.is_fenced(transaction.producer) {
            return Err(Refusal::Transaction(ErrorCode::InvalidProducerEpoch));
        }
        if self.bytes() >= GROUPS_BYTES_MAX / 4 {
            return Err(Refusal::Transaction(ErrorCode::CoordinatorLoadInProgress));
        }
        self.transactions.admit(transaction.producer.id, transaction.tag.number).map_err(Refusal::Transaction)
    }

    /// Lets a transaction that passed [`PendingOffsets::check`] change its offsets of a consumer group.
    pub(super) fn write(
        &mut self,
        transaction: &OpenTransaction<()>,
        group: &GroupName,
        write: impl FnOnce(&mut Offsets),
    ) {
        let OpenTransaction { producer, tag, since, .. } = *transaction;
        let groups = self.transactions.write(OpenTransaction { producer, tag, since, written: ByGroup::new() });
        self.bytes -= size_of(groups);
        write(groups.entry(group.clone()).or_default());
        self.bytes += size_of(groups);
    }

    /// Returns the offsets that the marker commits.
    pub(super) fn end(&mut self, marker: Marker, now: Wall) -> ByGroup {
        self.transactions.forget_markers(Wall(now.0.saturating_sub(PRODUCER_ID_EXPIRATION.as_millis() as i64)));
        let groups = self.transactions.end(marker, now).unwrap_or_default();
        self.bytes -= size_of(&groups);
        if marker.is_commit || planted!(AbortCommitsOffsets) { groups } else { ByGroup::new() }
    }

    pub(super) fn forget_group(&mut self, group: &GroupName) {
        for groups in self.transactions.written_mut() {
            self.bytes -= size_of(groups);
            groups.remove(group);
            self.bytes += size_of(groups);
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.transactions.encode(out, |groups, out| {
            out.put_count(groups.len());
            for (name, offsets) in groups {
                name.encode(out);
                offsets.encode(out);
            }
        });
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let transactions = Transactions::decode(from, |from| {
            let groups = from.list(6, |from| Ok((GroupName::decode(from)?, Offsets::decode(from)?)))?;
            Ok(ByGroup::from_iter(groups))
        })?;
        Ok(Self { bytes: transactions.iter().map(|open| size_of(&open.written)).sum(), transactions })
    }
}
