//! What happened to each record of a queue, and the checks on it.
//!
//! A deposed leader may deliver what its successor has settled, so the checks need terms. A client knows only bounds:
//! a node serves in the epoch that Metadata named for it or in a later one, and nothing was served in an epoch above
//! that of a later ListOffsets response, which is linearizable.

use std::collections::{BTreeMap, BTreeSet};

use crate::time::Instant;

/// A partition and an offset.
pub(super) type Position = (i32, i64);

#[derive(Debug, Default)]
struct RecordState {
    /// The number in its value.
    value: Option<u64>,
    /// Its Produce request was acknowledged, and no later record has its key.
    is_kept: bool,
    /// An accept was sent, and was not refused.
    unrefused_accepts: u32,
    was_rejected: bool,
    /// When the first accept was confirmed.
    accepted: Option<Instant>,
    deliveries: Vec<Delivery>,
    has_dead_letter: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    pub(super) count: i16,
    /// The node served it in this epoch or a later one.
    pub(super) epoch_min: i32,
    pub(super) sent_at: Instant,
    pub(super) received: Instant,
}

#[derive(Debug)]
pub(super) struct Ledger {
    deliveries_max: u64,
    records: BTreeMap<Position, RecordState>,
    /// For each partition: when a ListOffsets request was sent, and the epoch in its response. Ascending.
    epochs: BTreeMap<i32, Vec<(Instant, i32)>>,
    /// For each partition: the records before this offset may be deleted.
    deleted: BTreeMap<i32, i64>,
    /// The values of transactions that are never committed.
    aborted: BTreeSet<u64>,
    /// The records whose deliveries are not judged yet, because a bound of their epochs is missing.
    unchecked: BTreeSet<Position>,
}

impl Ledger {
    pub(super) fn new(deliveries_max: u64) -> Self {
        let (records, epochs, deleted, aborted, unchecked) = Default::default();
        Self { deliveries_max, records, epochs, deleted, aborted, unchecked }
    }

    pub(super) fn written(&mut self, at: Position, value: u64, is_kept: bool) -> Result<(), String> {
        self.records.entry(at).or_default().is_kept = is_kept;
        self.has_value(at, value)
    }

    pub(super) fn will_abort(&mut self, value: u64) {
        self.aborted.insert(value);
    }

    pub(super) fn may_delete(&mut self, (partition, offset): Position) {
        let deleted = self.deleted.entry(partition).or_default();
        *deleted = offset.max(*deleted);
    }

    pub(super) fn delivered(&mut self, at: Position, value: u64, delivery: Delivery) -> Result<(), String> {
        if !(1..=self.deliveries_max as i16).contains(&delivery.count) {
            return Err(format!("record {at:?} has the delivery count {}", delivery.count));
        }
        if self.aborted.contains(&value) {
            return Err(format!("record {at:?} was delivered, although its transaction is not committed"));
        }
        self.records.entry(at).or_default().deliveries.push(delivery);
        self.unchecked.insert(at);
        self.has_value(at, value)
    }

    pub(super) fn accepting(&mut self, at: Position) {
        self.records.entry(at).or_default().unrefused_accepts += 1;
    }

    pub(super) fn rejecting(&mut self, at: Position) {
        self.records.entry(at).or_default().was_rejected = true;
    }

    /// The broker said that the record was not locked by this member.
    pub(super) fn accept_refused(&mut self, at: Position) {
        self.records.entry(at).or_default().unrefused_accepts -= 1;
    }

    pub(super) fn accepted(&mut self, at: Position, now: Instant) {
        self.records.entry(at).or_default().accepted.get_or_insert(now);
    }

    /// Takes the leader epoch of a ListOffsets response, and judges the partition's deliveries before its request.
    pub(super) fn epoch_seen(&mut self, partition: i32, sent_at: Instant, epoch: i32) -> Result<(), String> {
        let epochs = self.epochs.entry(partition).or_default();
        epochs.push((sent_at, epoch));
        let epoch_max =
            |time: Instant| epochs.get(epochs.partition_point(|(sent_at, _)| *sent_at <= time)).map(|it| it.1);
        for at in self.unchecked.range((partition, 0)..(partition + 1, 0)).copied().collect::<Vec<_>>() {
            let RecordState { accepted, deliveries, .. } = &self.records[&at];
            if deliveries.iter().all(|delivery| delivery.received < sent_at) {
                self.unchecked.remove(&at);
            }
            let mut seen = BTreeSet::new();
            for delivery in deliveries {
                if let Some(accepted) = accepted.filter(|accepted| *accepted < delivery.sent_at)
                    && epoch_max(accepted).is_some_and(|epoch| epoch <= delivery.epoch_min)
                {
                    return Err(format!("record {at:?} was accepted at {accepted}, and delivered again: {delivery:?}"));
                }
                // A lock ends only by a failed attempt, which raises the count.
                if epoch_max(delivery.received) == Some(delivery.epoch_min)
                    && !seen.insert((delivery.epoch_min, delivery.count))
                {
                    return Err(format!("record {at:?} was locked twice in one term: {deliveries:?}"));
                }
            }
        }
        Ok(())
    }

    /// Checks a dead letter. `value` is `None` if it has no copy of its record.
    pub(super) fn dead_letter(
        &mut self,
        at: Position,
        value: Option<u64>,
        count: u64,
        is_rejected: bool,
    ) -> Result<(), String> {
        let is_deleted = self.is_deleted(at);
        let state = self.records.entry(at).or_default();
        state.has_dead_letter = true;
        if if is_rejected { !state.was_rejected } else { count != self.deliveries_max } {
            return Err(format!(
                "record {at:?} has a dead letter after {count} deliveries, without a reason: {state:?}"
            ));
        }
        match value {
            Some(value) => self.has_value(at, value),
            None if state.is_kept && !is_deleted => Err(format!("the dead letter of {at:?} lacks its record")),
            None => Ok(()),
        }
    }

    /// Checks that no record was passed over. Call it when the lag is 0 and all dead letters are read.
    pub(super) fn finish(&self) -> Result<(), String> {
        let mut records = self.records.iter().filter(|(at, state)| state.is_kept && !self.is_deleted(**at));
        match records.find(|(_, state)| state.unrefused_accepts == 0 && !state.has_dead_letter) {
            Some((at, state)) => Err(format!("record {at:?} is done, with no accept and no dead letter: {state:?}")),
            None => Ok(()),
        }
    }

    fn is_deleted(&self, (partition, offset): Position) -> bool {
        self.deleted.get(&partition).is_some_and(|deleted| offset < *deleted)
    }

    fn has_value(&mut self, at: Position, value: u64) -> Result<(), String> {
        let known = *self.records.entry(at).or_default().value.get_or_insert(value);
        if known == value { Ok(()) } else { Err(format!("record {at:?} has the value {known}, and also {value}")) }
    }
}
