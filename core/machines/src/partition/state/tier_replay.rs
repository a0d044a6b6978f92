//! Continues a stale copy of a partition with the batches that the tier holds beyond it, for `kauri recover`.
//!
//! Invariant: a batch is taken only if it continues the copy's own history, and keeps its bytes and offsets. Each
//! transaction that begins in the replay ends in it, because no coordinator could address it later.

use std::collections::BTreeMap;

use kauri_base::{
    ids::{LeaderEpoch, Offset, ProducerId},
    time::Wall,
};
use kauri_log::segment::AppliedBatch;
use kauri_protocol::records::{BatchHeader, BatchView, TimestampType};

use super::{PartitionState, applied_at};
use crate::{
    metadata::topic::MirrorState,
    participant::{Marker, ProducerIdentity},
    partition::{Aborted, aborted::marker_batch, gaps::is_commit},
};

/// No list of aborted transactions is this long, so it does not become a page.
const NO_PAGE: u16 = u16::MAX;

#[derive(Debug)]
pub struct TierReplay {
    /// The epoch in which the partition continues.
    epoch: LeaderEpoch,
    now: Wall,
    /// The tier has shown the copy's last batch, or the copy never had one.
    is_matched: bool,
    /// The open transactions that the copy does not know.
    begun: BTreeMap<ProducerId, Begun>,
}

#[derive(Debug)]
struct Begun {
    producer: ProducerIdentity,
    first: Offset,
}

/// Why a copy does not take the tier's next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayStop {
    #[error("they do not continue the history of this copy")]
    OtherHistory,
    #[error("the topic is a mirror")]
    Mirror,
    #[error("their list of aborted transactions does not fit this copy")]
    OtherAborts,
}

impl TierReplay {
    pub fn new(state: &PartitionState, epoch: LeaderEpoch, now: Wall) -> Self {
        Self { epoch, now, is_matched: state.next_offset == Offset(0), begun: BTreeMap::new() }
    }

    /// An offset of the batch that [`Self::push`] needs next.
    pub fn position(&self, state: &PartitionState) -> Offset {
        if self.is_matched { state.next_offset } else { state.next_offset.plus(-1) }
    }

    /// Applies the tier's next batch, and returns it if the log must append it.
    ///
    /// # Errors
    ///
    /// [`ReplayStop`], which leaves the state as it was.
    pub fn push(&mut self, state: &mut PartitionState, batch: &BatchView) -> Result<Option<AppliedBatch>, ReplayStop> {
        let header = batch.header();
        let epoch = LeaderEpoch(header.partition_leader_epoch);
        let offset = state.next_offset;
        let last_epoch = state.epochs.epoch_at(offset.plus(-1));
        if state.configured.is_some_and(|(_, config)| config.mirror.is_some_and(|it| it != MirrorState::Promoted)) {
            return Err(ReplayStop::Mirror);
        }
        // One leader gives each offset once, so equal epochs prove equal logs up to here (Raft, section 5.3).
        if !self.is_matched {
            self.is_matched = header.next_offset() == offset.0 && last_epoch == Some(epoch);
            return if self.is_matched { Ok(None) } else { Err(ReplayStop::OtherHistory) };
        }
        if header.base_offset != offset.0 || !header.is_dense() || Some(epoch) < last_epoch || epoch >= self.epoch {
            return Err(ReplayStop::OtherHistory);
        }
        if header.attributes.is_control() {
            self.end_transaction(state, batch)?;
        }
        state.epochs.wrote(epoch, offset);
        if !header.attributes.is_control() && header.producer.id >= 0 {
            self.note_producer(state, header);
        }
        state.next_offset = Offset(header.next_offset());
        if header.max_timestamp < 0 {
            state.write_times.mark(state.next_offset, self.now);
        }
        Ok(Some(applied_at(batch, offset, epoch)))
    }

    fn note_producer(&mut self, state: &mut PartitionState, header: &BatchHeader) {
        let producer = ProducerIdentity::new(header.producer.id, header.producer.epoch);
        let offset = state.next_offset;
        if header.attributes.is_transactional() && state.transactions.get(producer.id).is_none() {
            // Its sequence is not recorded, so its producer cannot go on with a transaction that the replay aborts.
            self.begun.entry(producer.id).or_insert(Begun { producer, first: offset });
            return;
        }
        let is_stamped = header.attributes.timestamp_type() == TimestampType::LogAppendTime;
        let append_time = is_stamped.then_some(Wall(header.max_timestamp));
        let epoch_start = state.epochs.last_start();
        state.producers.wrote(header.producer, header.last_sequence(), offset, self.now, append_time, epoch_start);
        state.producers.evict_excess(|producer| state.transactions.get(producer).is_some());
    }

    fn end_transaction(&mut self, state: &mut PartitionState, batch: &BatchView) -> Result<(), ReplayStop> {
        let producer = ProducerIdentity::new(batch.header().producer.id, batch.header().producer.epoch);
        let known = state.transactions.get(producer.id).cloned();
        let first = known.as_ref().map(|open| open.written).or(self.begun.get(&producer.id).map(|begun| begun.first));
        let first = first.ok_or(ReplayStop::OtherHistory)?;
        let is_commit = is_commit(batch);
        if !is_commit {
            let page = Aborted::read_page(batch.bytes().clone(), state.next_offset);
            // The original had forgotten the transactions of records that it deleted, and this copy still has those.
            if page.as_ref().is_some_and(|page| !state.aborted.is_listed_in(page)) {
                return Err(ReplayStop::OtherAborts);
            }
            let aborted = Aborted { producer: producer.id, first, marker: state.next_offset };
            state.aborted.insert(aborted, if page.is_some() { 1 } else { NO_PAGE });
        }
        self.begun.remove(&producer.id);
        if let Some(open) = known {
            let fences = producer != open.producer;
            let marker = Marker { producer, fences, number: open.tag.number, is_commit, coordinator_epoch: 0 };
            state.transactions.end(marker, self.now);
            state.find_first_unstable();
        }
        Ok(())
    }

    /// Aborts the transactions whose outcome the tier lacks. Returns their markers, which the log must append.
    pub fn finish(self, state: &mut PartitionState) -> Vec<AppliedBatch> {
        let mut markers = Vec::new();
        for Begun { producer, first } in self.begun.into_values() {
            let offset = state.next_offset;
            let page = state.aborted.insert(Aborted { producer: producer.id, first, marker: offset }, NO_PAGE);
            let marker = Marker { producer, fences: false, number: 0, is_commit: false, coordinator_epoch: 0 };
            markers.push(applied_at(&marker_batch(marker, self.now, &page), offset, self.epoch));
            state.epochs.wrote(self.epoch, offset);
            state.next_offset = offset.plus(1);
        }
        markers
    }
}
