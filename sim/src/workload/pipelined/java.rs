//! Models how the Java producer handles responses (`TransactionManager`, `Sender`, `RecordAccumulator`).
//!
//! - Every batch has its own response. A retried batch is sent alone, and later batches wait for it.
//! - OUT_OF_ORDER_SEQUENCE_NUMBER is retried until the delivery timeout, because an earlier batch may be in flight. If
//!   the next expected batch gets this error, the gap is real and a new epoch starts.
//! - After a sent batch expires, no new batch is sent until all others have responses. If its sequence number is still
//!   missing, the partition starts a new epoch at sequence 0. Other partitions follow once they have nothing in flight.
//! - The next batch may go to a new leader while an earlier one is in flight to the old leader.

use std::collections::{BTreeMap, VecDeque};

use kauri_protocol::ErrorCode;

use super::library::{Attempt, Batch, Library, Report, Response, renumber};
use crate::{
    history::Partition,
    time::{Instant, Span},
};

/// `delivery.timeout.ms`. The default of two minutes is longer than most runs.
const DELIVERY: Span = Span::seconds(30);

#[derive(Debug)]
pub(super) struct Java {
    backoff: Span,
    epoch: i16,
    queues: BTreeMap<Partition, Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Batches in flight or awaiting a retry, in sequence order.
    sent: Vec<Batch>,
    unsent: VecDeque<Batch>,
    epoch: i16,
    next_sequence: i32,
    /// The first sequence number that is not known to be stored.
    next_stored: i32,
    /// If a sent batch has expired, the sequence number after its last record.
    unresolved: Option<i32>,
    wants_epoch: bool,
    /// The sequence numbers of `sent` were changed.
    is_renumbered: bool,
    /// Whether a batch has expired and `sent` has not been empty since.
    has_expired: bool,
}

impl Java {
    pub(super) fn new(backoff: Span) -> Self {
        Self { backoff, epoch: 0, queues: BTreeMap::new() }
    }
}

impl Queue {
    fn expire(&mut self, now: Instant, reports: &mut Vec<Report>) {
        let is_over = |batch: &Batch| now >= batch.created + DELIVERY;
        for batch in self.sent.extract_if(.., |batch| is_over(batch)) {
            self.unresolved = self.unresolved.max(Some(batch.next_sequence()));
            self.has_expired = true;
            reports.push(Report::Expired { batch });
        }
        while self.unsent.front().is_some_and(is_over) {
            reports.extend(self.unsent.pop_front().map(|batch| Report::Expired { batch }));
        }
    }

    fn resolve(&mut self) {
        if self.sent.is_empty() {
            self.has_expired = false;
            if self.unresolved.take().is_some() {
                self.wants_epoch |= self.next_sequence != self.next_stored;
            }
        }
    }

    fn begin_epoch(&mut self, epoch: i16, reports: &mut Vec<Report>) {
        if self.has_expired {
            let records = self.sent.iter().flat_map(|batch| batch.records.iter().map(|(value, _)| *value)).collect();
            reports.push(Report::MayRepeat { records });
        }
        self.epoch = epoch;
        self.next_sequence = renumber(self.sent.iter_mut(), epoch);
        self.next_stored = 0;
        self.unresolved = None;
        self.wants_epoch = false;
        self.is_renumbered = !self.sent.is_empty();
    }
}

impl Library for Java {
    fn add(&mut self, batch: Batch) {
        self.queues.entry(batch.partition).or_default().unsent.push_back(batch);
    }

    fn next(&mut self, now: Instant, partition: Partition, leader: usize) -> Option<&Batch> {
        let queue = self.queues.get_mut(&partition)?;
        if let Some(position) = queue.sent.iter().position(|batch| !batch.is_in_flight()) {
            // Retry only the oldest batch.
            let batch = queue.sent.get_mut(position).filter(|batch| position == 0 && batch.is_due(now))?;
            batch.send(now, leader);
            return Some(batch);
        }
        let is_stale = queue.epoch != self.epoch && !queue.sent.is_empty();
        if is_stale || queue.unresolved.is_some() {
            return None;
        }
        let mut batch = queue.unsent.pop_front()?;
        if queue.epoch != self.epoch {
            (queue.epoch, queue.next_sequence, queue.next_stored) = (self.epoch, 0, 0);
        }
        if queue.sent.is_empty() {
            queue.is_renumbered = false;
        }
        (batch.epoch, batch.sequence) = (queue.epoch, queue.next_sequence);
        queue.next_sequence = batch.next_sequence();
        batch.send(now, leader);
        queue.sent.push(batch);
        queue.sent.last()
    }

    fn on_response(&mut self, now: Instant, attempt: &Attempt, response: Response) -> Vec<Report> {
        let Some(queue) = self.queues.get_mut(&attempt.partition) else { return Vec::new() };
        let is_stored = matches!(response, Response::Stored(_) | Response::Refused(ErrorCode::DuplicateSequenceNumber));
        let Some(position) = queue.sent.iter().position(|batch| batch.number == attempt.batch) else {
            // The batch has expired in the meantime.
            if is_stored && attempt.epoch == queue.epoch {
                queue.next_stored = queue.next_stored.max(attempt.sequences.1);
            }
            return Vec::new();
        };
        if is_stored {
            let batch = queue.sent.remove(position);
            queue.next_stored = queue.next_stored.max(batch.next_sequence());
            let offset = if let Response::Stored(offset) = response { Some(offset) } else { None };
            return vec![Report::Delivered { batch, offset }];
        }
        let batch = &mut queue.sent[position];
        batch.retry(now, self.backoff);
        let Response::Refused(error) = response else { return Vec::new() };
        match error {
            ErrorCode::OutOfOrderSequenceNumber => {
                let is_gap = match queue.unresolved {
                    Some(next) => batch.sequence == next,
                    None => batch.sequence == queue.next_stored && !queue.is_renumbered,
                };
                queue.wants_epoch |= is_gap;
                Vec::new()
            }
            // The attempt is older than the batch's present epoch.
            ErrorCode::InvalidProducerEpoch if attempt.epoch < batch.epoch => Vec::new(),
            _ if error.is_retriable() => Vec::new(),
            _ => {
                let sequence = batch.sequence;
                let partition = attempt.partition;
                let why = format!("the Java client gives up sequence {sequence} of {partition}: {error}");
                vec![Report::Failed { partition, why }]
            }
        }
    }

    fn tick(&mut self, now: Instant) -> Vec<Report> {
        let mut reports = Vec::new();
        for queue in self.queues.values_mut() {
            queue.expire(now, &mut reports);
            queue.resolve();
        }
        if self.queues.values().any(|queue| queue.wants_epoch) {
            self.epoch += 1;
            let queues = self.queues.values_mut().filter(|queue| queue.wants_epoch);
            queues.for_each(|queue| queue.begin_epoch(self.epoch, &mut reports));
        }
        reports
    }

    fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let batches = || self.queues.values().flat_map(|queue| queue.sent.iter().chain(&queue.unsent));
        let retry = batches().filter_map(Batch::waits_until).filter(|until| *until > now).min();
        let expiry = batches().map(|batch| batch.created + DELIVERY).min();
        [retry, expiry].into_iter().flatten().min()
    }

    fn forget(&mut self, partition: Partition) {
        self.queues.remove(&partition);
    }

    fn oldest(&self) -> Option<(Partition, Instant)> {
        let first = |(partition, queue): (&Partition, &Queue)| {
            Some((*partition, queue.sent.iter().chain(&queue.unsent).next()?.created))
        };
        self.queues.iter().filter_map(first).min_by_key(|(_, created)| *created)
    }

    fn count(&self, partition: Partition) -> usize {
        self.queues.get(&partition).map_or(0, |queue| queue.sent.len() + queue.unsent.len())
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::library::tests::{BACKOFF, Producer, sequences},
        *,
    };

    const NOT_LEADER: Response = Response::Refused(ErrorCode::NotLeaderOrFollower);
    const OUT_OF_ORDER: Response = Response::Refused(ErrorCode::OutOfOrderSequenceNumber);

    #[test]
    fn a_refused_batch_whose_successor_is_stored_blocks_its_partition_until_it_expires() {
        let mut producer = Producer::new(Java::new(BACKOFF));
        producer.write::<2>(0);
        let sent = producer.send(0, 1);
        assert!(producer.on_response(&sent[0], NOT_LEADER).is_empty());
        assert_eq!(producer.on_response(&sent[1], Response::Stored(0)), ["2 at 0"]);
        for _ in 0..29 {
            assert!(producer.wait(Span::seconds(1)).is_empty());
            let again = producer.send(0, 1);
            assert_eq!(sequences(&again), [(0, 0)]);
            assert!(producer.on_response(&again[0], OUT_OF_ORDER).is_empty());
        }
        assert_eq!(producer.wait(Span::seconds(1)), ["1 expired"]);
        producer.write::<1>(0);
        assert_eq!(sequences(&producer.send(0, 1)), [(0, 2)], "its successor is stored, so there is no gap");
    }

    #[test]
    fn a_gap_that_an_expired_batch_left_begins_a_new_epoch() {
        let mut producer = Producer::new(Java::new(BACKOFF));
        producer.write::<1>(0);
        let first = producer.send(0, 1);
        producer.on_response(&first[0], Response::Lost);
        producer.wait(Span::seconds(1));
        producer.write::<2>(0);
        assert_eq!(producer.wait(DELIVERY - Span::seconds(1)), ["1 expired"]);
        assert_eq!(sequences(&producer.send(0, 1)), [(1, 0), (1, 1)]);
    }

    #[test]
    fn batches_resent_after_an_expiry_may_be_duplicated() {
        let mut producer = Producer::new(Java::new(BACKOFF));
        producer.write::<1>(0);
        producer.wait(Span::seconds(1));
        producer.write::<1>(0);
        let sent = producer.send(0, 1);
        sent.iter().for_each(|attempt| drop(producer.on_response(attempt, Response::Lost)));
        assert_eq!(producer.wait(DELIVERY - Span::seconds(1)), ["1 expired"]);
        let again = producer.send(0, 1);
        assert_eq!(sequences(&again), [(0, 1)]);
        producer.on_response(&again[0], OUT_OF_ORDER);
        assert_eq!(producer.wait(BACKOFF), ["1 may repeat"]);
        assert_eq!(sequences(&producer.send(0, 1)), [(1, 0)]);
    }

    #[test]
    fn a_new_leader_gets_the_next_batch_while_one_is_in_flight_to_the_old() {
        let mut producer = Producer::new(Java::new(BACKOFF));
        producer.write::<1>(0);
        let sent = producer.send(0, 1);
        producer.write::<1>(0);
        assert_eq!(sequences(&producer.send(0, 2)), [(0, 1)]);
        assert_eq!(producer.on_response(&sent[0], Response::Stored(0)), ["1 at 0"]);
    }
}
