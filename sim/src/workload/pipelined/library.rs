//! The types shared by the models of pipelining client libraries: batches, responses and delivery reports.
//!
//! Invariant: each batch is removed from its library model once, with a [`Report`]. Connections and topics are handled
//! by [`super::PipelinedProducer`], not by the models.

use std::fmt;

use kauri_protocol::ErrorCode;

use crate::{
    history::{Partition, SendNumber, Value},
    time::{Instant, Span},
};

/// A record batch. It has its own request, and is retried with the same records.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    /// Identifies the batch within its producer.
    pub(super) number: u64,
    pub(super) partition: Partition,
    pub(super) records: Vec<(Value, SendNumber)>,
    pub(super) created: Instant,
    /// When it was sent last.
    pub(super) sent: Option<Instant>,
    pub(super) state: State,
    /// `epoch` and `sequence` are valid only once the batch has been sent.
    pub(super) epoch: i16,
    pub(super) sequence: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Waiting { until: Instant },
    InFlight { node: usize },
}

/// A batch as it was sent to a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) partition: Partition,
    pub(super) batch: u64,
    pub(super) epoch: i16,
    /// The batch's sequence range, with an exclusive end.
    pub(super) sequences: (i32, i32),
    pub(super) node: usize,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// Stored at this base offset.
    Stored(i64),
    Refused(ErrorCode),
    /// The connection closed before the response arrived.
    Lost,
}

/// A delivery report to the application.
#[derive(Debug)]
pub(super) enum Report {
    /// The batch is stored. `offset` is `None` if the library inferred this from another response.
    Delivered { batch: Batch, offset: Option<i64> },
    /// The delivery timeout has expired. The batch may or may not be stored.
    Expired { batch: Batch },
    /// The library resends these records in a new epoch, so even a correct cluster may store them twice.
    MayRepeat { records: Vec<Value> },
    /// A fatal error, which a correct cluster never causes.
    Failed { partition: Partition, why: String },
}

/// A model of a client library, which owns all undelivered batches.
pub(super) trait Library: fmt::Debug {
    /// Queues a new batch.
    fn add(&mut self, batch: Batch);

    /// Returns a partition's next batch if it can be sent now, and marks it as in flight.
    fn next(&mut self, now: Instant, partition: Partition, leader: usize) -> Option<&Batch>;

    fn on_response(&mut self, now: Instant, attempt: &Attempt, response: Response) -> Vec<Report>;

    /// Handles timeouts. Call before [`Library::next`] and at the deadline.
    fn tick(&mut self, now: Instant) -> Vec<Report>;

    /// The time of the next retry or expiry.
    fn next_deadline(&self, now: Instant) -> Option<Instant>;

    /// Drops a deleted partition and its batches.
    fn forget(&mut self, partition: Partition);

    /// The partition and creation time of the oldest undelivered batch.
    fn oldest(&self) -> Option<(Partition, Instant)>;

    fn count(&self, partition: Partition) -> usize;
}

impl Batch {
    /// The sequence number after the batch's last record. Runs are too short for numbers to wrap.
    pub(super) fn next_sequence(&self) -> i32 {
        self.sequence + self.len()
    }

    pub(super) fn len(&self) -> i32 {
        i32::try_from(self.records.len()).expect("a batch's record count fits in an i32")
    }

    pub(super) fn is_in_flight(&self) -> bool {
        matches!(self.state, State::InFlight { .. })
    }

    /// Whether the batch is in flight to a node other than `leader`.
    pub(super) fn is_in_flight_elsewhere(&self, leader: usize) -> bool {
        matches!(self.state, State::InFlight { node } if node != leader)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        matches!(self.state, State::Waiting { until } if until <= now)
    }

    pub(super) fn waits_until(&self) -> Option<Instant> {
        match self.state {
            State::Waiting { until } => Some(until),
            State::InFlight { .. } => None,
        }
    }

    pub(super) fn send(&mut self, now: Instant, node: usize) {
        self.state = State::InFlight { node };
        self.sent = Some(now);
    }

    pub(super) fn retry(&mut self, now: Instant, backoff: Span) {
        self.state = State::Waiting { until: now + backoff };
    }
}

/// Renumbers consecutive batches from sequence 0 in `epoch`. Returns the next sequence number.
pub(super) fn renumber<'a>(batches: impl Iterator<Item = &'a mut Batch>, epoch: i16) -> i32 {
    let mut next = 0;
    for batch in batches {
        (batch.epoch, batch.sequence) = (epoch, next);
        next = batch.next_sequence();
    }
    next
}

/// A harness that tests the library models without a cluster.
#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::history::History;

    pub(in super::super) const BACKOFF: Span = Span::milliseconds(10);

    pub(in super::super) struct Producer<L> {
        pub(in super::super) library: L,
        history: History,
        pub(in super::super) now: Instant,
        numbers: u32,
    }

    impl<L: Library> Producer<L> {
        pub(in super::super) fn new(library: L) -> Self {
            Self { library, history: History::default(), now: Instant::default(), numbers: 0 }
        }

        /// Writes batches of one record each, and returns the numbers of the batches.
        pub(in super::super) fn write<const N: usize>(&mut self, partition: u32) -> [u64; N] {
            std::array::from_fn(|_| {
                self.numbers += 1;
                let value = Value { producer: 1, number: self.numbers };
                let send = self.history.send(Partition(partition), value, self.now);
                let number = u64::from(self.numbers);
                let batch = Batch {
                    number,
                    partition: Partition(partition),
                    records: vec![(value, send)],
                    created: self.now,
                    sent: None,
                    state: State::Waiting { until: self.now },
                    epoch: 0,
                    sequence: 0,
                };
                self.library.add(batch);
                number
            })
        }

        /// Sends all of a partition's ready batches to `node`.
        pub(in super::super) fn send(&mut self, partition: u32, node: usize) -> Vec<Attempt> {
            let partition = Partition(partition);
            let mut attempts = Vec::new();
            while let Some(batch) = self.library.next(self.now, partition, node) {
                let (epoch, sequences) = (batch.epoch, (batch.sequence, batch.next_sequence()));
                attempts.push(Attempt { partition, batch: batch.number, epoch, sequences, node });
            }
            attempts
        }

        /// Advances the time and returns the resulting reports.
        pub(in super::super) fn wait(&mut self, span: Span) -> Vec<String> {
            self.now = self.now + span;
            self.library.tick(self.now).iter().map(describe).collect()
        }

        pub(in super::super) fn on_response(&mut self, attempt: &Attempt, response: Response) -> Vec<String> {
            self.library.on_response(self.now, attempt, response).iter().map(describe).collect()
        }
    }

    /// The epoch and base sequence of each attempt.
    pub(in super::super) fn sequences(attempts: &[Attempt]) -> Vec<(i16, i32)> {
        attempts.iter().map(|attempt| (attempt.epoch, attempt.sequences.0)).collect()
    }

    fn describe(report: &Report) -> String {
        match report {
            Report::Delivered { batch, offset: Some(offset) } => format!("{} at {offset}", batch.number),
            Report::Delivered { batch, offset: None } => format!("{} somewhere", batch.number),
            Report::Expired { batch } => format!("{} expired", batch.number),
            Report::MayRepeat { records } => format!("{} may repeat", records.len()),
            Report::Failed { why, .. } => why.clone(),
        }
    }
}
