//! Models how librdkafka handles responses (`rdkafka_request.c`, `rdkafka_idempotence.c`).
//!
//! - A stored batch implies that all earlier ones are stored, so they are reported as delivered too.
//! - After a retriable error or a leader change, a partition drains its batches in flight, then resends in order.
//! - OUT_OF_ORDER_SEQUENCE_NUMBER for the next expected batch is fatal. For a later batch, it starts a new epoch for
//!   all partitions once nothing is in flight, and undelivered batches are resent from sequence 0.
//!
//! Batches never expire, as with `message.timeout.ms=0`, so only a broker's response can start a new epoch.

use std::collections::{BTreeMap, VecDeque};

use kauri_protocol::ErrorCode;

use super::library::{Attempt, Batch, Library, Report, Response, renumber};
use crate::{
    history::Partition,
    time::{Instant, Span},
};

#[derive(Debug)]
pub(super) struct Librdkafka {
    backoff: Span,
    epoch: i16,
    /// A new epoch begins when nothing is in flight any more.
    is_draining: bool,
    queues: BTreeMap<Partition, Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The undelivered batches, those in flight first.
    batches: VecDeque<Batch>,
    next_sequence: i32,
    /// The first sequence number that is not known to be stored.
    next_stored: i32,
    /// Whether sending is paused until all batches in flight have results.
    is_draining: bool,
}

impl Librdkafka {
    pub(super) fn new(backoff: Span) -> Self {
        Self { backoff, epoch: 0, is_draining: false, queues: BTreeMap::new() }
    }

    fn begin_epoch(&mut self) {
        self.is_draining = false;
        self.epoch += 1;
        for queue in self.queues.values_mut() {
            queue.is_draining = false;
            queue.next_stored = 0;
            queue.next_sequence = renumber(queue.batches.iter_mut(), self.epoch);
        }
    }
}

/// Whether librdkafka retries this error. It reports all others to the application.
fn is_retried(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::LeaderNotAvailable
            | ErrorCode::NotLeaderOrFollower
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::ReplicaNotAvailable
            | ErrorCode::BrokerNotAvailable
            | ErrorCode::KafkaStorageError
            | ErrorCode::RequestTimedOut
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::CorruptMessage
    )
}

impl Library for Librdkafka {
    fn add(&mut self, mut batch: Batch) {
        let queue = self.queues.entry(batch.partition).or_default();
        (batch.epoch, batch.sequence) = (self.epoch, queue.next_sequence);
        queue.next_sequence = batch.next_sequence();
        queue.batches.push_back(batch);
    }

    fn next(&mut self, now: Instant, partition: Partition, leader: usize) -> Option<&Batch> {
        let queue = self.queues.get_mut(&partition).filter(|_| !self.is_draining)?;
        if queue.batches.iter().any(|batch| batch.is_in_flight_elsewhere(leader)) {
            queue.is_draining = true;
        }
        queue.is_draining &= queue.batches.iter().any(Batch::is_in_flight);
        let batch = queue.batches.iter_mut().find(|batch| !batch.is_in_flight())?;
        if queue.is_draining || !batch.is_due(now) {
            return None;
        }
        batch.send(now, leader);
        Some(batch)
    }

    fn on_response(&mut self, now: Instant, attempt: &Attempt, response: Response) -> Vec<Report> {
        let Some(queue) = self.queues.get_mut(&attempt.partition) else { return Vec::new() };
        let Some(position) = queue.batches.iter().position(|batch| batch.number == attempt.batch) else {
            return Vec::new();
        };
        let batch = &mut queue.batches[position];
        let mut reports = Vec::new();
        match response {
            Response::Stored(_) | Response::Refused(ErrorCode::DuplicateSequenceNumber) => {
                queue.next_stored = batch.next_sequence();
                let offset = if let Response::Stored(offset) = response { Some(offset) } else { None };
                let stored = queue.batches.drain(..=position).enumerate();
                let report = |(at, batch)| Report::Delivered { batch, offset: offset.filter(|_| at == position) };
                reports.extend(stored.map(report));
            }
            Response::Refused(ErrorCode::OutOfOrderSequenceNumber) if batch.sequence > queue.next_stored => {
                batch.retry(now, Span::ZERO);
                self.is_draining = true;
            }
            Response::Refused(error) if !is_retried(error) => {
                let sequence = batch.sequence;
                batch.retry(now, self.backoff);
                let partition = attempt.partition;
                let why = format!("librdkafka gives up sequence {sequence} of {partition}: {error}");
                reports.push(Report::Failed { partition, why });
            }
            Response::Refused(_) | Response::Lost => {
                batch.retry(now, self.backoff);
                queue.is_draining = true;
            }
        }
        let is_busy = |queue: &Queue| queue.batches.iter().any(Batch::is_in_flight);
        if self.is_draining && !self.queues.values().any(is_busy) {
            self.begin_epoch();
        }
        reports
    }

    fn tick(&mut self, _now: Instant) -> Vec<Report> {
        Vec::new()
    }

    fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let batches = self.queues.values().flat_map(|queue| &queue.batches);
        batches.filter_map(Batch::waits_until).filter(|until| *until > now).min()
    }

    fn forget(&mut self, partition: Partition) {
        self.queues.remove(&partition);
        if self.is_draining && !self.queues.values().any(|queue| queue.batches.iter().any(Batch::is_in_flight)) {
            self.begin_epoch();
        }
    }

    fn oldest(&self) -> Option<(Partition, Instant)> {
        let first = |(partition, queue): (&Partition, &Queue)| Some((*partition, queue.batches.front()?.created));
        self.queues.iter().filter_map(first).min_by_key(|(_, created)| *created)
    }

    fn count(&self, partition: Partition) -> usize {
        self.queues.get(&partition).map_or(0, |queue| queue.batches.len())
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
    fn a_later_batch_that_is_stored_covers_those_before_it() {
        let mut producer = Producer::new(Librdkafka::new(BACKOFF));
        producer.write::<3>(0);
        let sent = producer.send(0, 1);
        assert_eq!(producer.on_response(&sent[0], NOT_LEADER), [""; 0]);
        assert_eq!(producer.on_response(&sent[1], Response::Stored(7)), ["1 somewhere", "2 at 7"]);
        assert_eq!(producer.on_response(&sent[2], Response::Stored(8)), ["3 at 8"]);
    }

    #[test]
    fn a_gap_begins_a_new_epoch_for_all_partitions() {
        let mut producer = Producer::new(Librdkafka::new(BACKOFF));
        producer.write::<2>(0);
        producer.write::<2>(1);
        let (changed, other) = (producer.send(0, 1), producer.send(1, 2));
        assert!(producer.on_response(&changed[0], NOT_LEADER).is_empty());
        assert!(producer.on_response(&changed[1], OUT_OF_ORDER).is_empty());
        assert!(producer.send(0, 1).is_empty(), "batches of another partition are in flight");
        assert_eq!(producer.on_response(&other[0], Response::Stored(0)), ["3 at 0"]);
        producer.on_response(&other[1], Response::Lost);
        producer.wait(BACKOFF);
        assert_eq!(sequences(&producer.send(0, 1)), [(1, 0), (1, 1)]);
        assert_eq!(sequences(&producer.send(1, 2)), [(1, 0)], "a batch without a response is sent again");
    }

    #[test]
    fn nothing_goes_to_a_new_leader_before_the_old_one_has_responded() {
        let mut producer = Producer::new(Librdkafka::new(BACKOFF));
        producer.write::<1>(0);
        let sent = producer.send(0, 1);
        producer.write::<1>(0);
        assert!(producer.send(0, 2).is_empty());
        producer.on_response(&sent[0], NOT_LEADER);
        producer.wait(BACKOFF);
        assert_eq!(sequences(&producer.send(0, 2)), [(0, 0), (0, 1)]);
    }

    #[test]
    fn a_non_retriable_error_is_fatal() {
        let mut producer = Producer::new(Librdkafka::new(BACKOFF));
        producer.write::<1>(0);
        let sent = producer.send(0, 1);
        let reports = producer.on_response(&sent[0], OUT_OF_ORDER);
        assert!(reports[0].starts_with("librdkafka gives up sequence 0 of partition #0"), "{reports:?}");
    }
}
