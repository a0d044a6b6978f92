//! What client libraries that keep several batches of a partition in flight have in common: batches, the responses to
//! them, and what the application is told.
//!
//! Invariant: a batch leaves its library once, with a [`Report`]. Libraries know neither connections nor topics:
//! [`super::PipelinedProducer`] does.

use std::fmt;

use kauri_protocol::ErrorCode;

use crate::{
    history::{Partition, SendNumber, Value},
    time::{Instant, Span},
};

/// Records that are sent in one request, and again in the same batch.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    /// Names the batch among those of its producer.
    pub(super) number: u64,
    pub(super) partition: Partition,
    pub(super) records: Vec<(Value, SendNumber)>,
    pub(super) created: Instant,
    /// When it was sent last.
    pub(super) sent: Option<Instant>,
    pub(super) state: State,
    /// Both mean nothing before it was sent.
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
    /// Of the first record, and of the one behind the last.
    pub(super) sequences: (i32, i32),
    pub(super) node: usize,
}

/// What became of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// At this offset.
    Stored(i64),
    Refused(ErrorCode),
    /// The connection ended first.
    Lost,
}

/// What the application learns.
#[derive(Debug)]
pub(super) enum Report {
    /// The batch is stored; a library that only concludes it from another response does not know where.
    Delivered { batch: Batch, offset: Option<i64> },
    /// The time for delivery is over. The batch may be stored or not.
    Expired { batch: Batch },
    /// These records are sent in another epoch, and may have been stored in the one before: the library takes that
    /// risk, whatever the cluster does.
    MayRepeat { records: Vec<Value> },
    /// No correct cluster lets it come to this.
    Failed { partition: Partition, why: String },
}

/// One client library, with all batches that are not delivered.
pub(super) trait Library: fmt::Debug {
    /// Takes a batch that was not sent yet.
    fn add(&mut self, batch: Batch);

    /// The next batch of a partition, if one goes to its leader now. It counts as sent.
    fn next(&mut self, now: Instant, partition: Partition, leader: usize) -> Option<&Batch>;

    fn take(&mut self, now: Instant, attempt: &Attempt, response: Response) -> Vec<Report>;

    /// To be called before [`Library::next`], and when the deadline has come.
    fn tick(&mut self, now: Instant) -> Vec<Report>;

    /// When something follows from time alone.
    fn next_deadline(&self, now: Instant) -> Option<Instant>;

    /// The partition is gone for good, and its batches with it.
    fn forget(&mut self, partition: Partition);

    /// The batch that waits for its delivery longest.
    fn oldest(&self) -> Option<(Partition, Instant)>;

    fn count(&self, partition: Partition) -> usize;
}

impl Batch {
    /// The sequence number behind that of its last record. Runs are too short for numbers to wrap.
    pub(super) fn next_sequence(&self) -> i32 {
        self.sequence + self.len()
    }

    pub(super) fn len(&self) -> i32 {
        i32::try_from(self.records.len()).expect("a batch has few records")
    }

    pub(super) fn is_in_flight(&self) -> bool {
        matches!(self.state, State::InFlight { .. })
    }

    /// Whether it is in flight to another node than this one.
    pub(super) fn is_elsewhere(&self, leader: usize) -> bool {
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

/// Gives batches that follow each other their sequence numbers from 0 on, and returns the next one.
pub(super) fn renumber<'a>(batches: impl Iterator<Item = &'a mut Batch>, epoch: i16) -> i32 {
    let mut next = 0;
    for batch in batches {
        (batch.epoch, batch.sequence) = (epoch, next);
        next = batch.next_sequence();
    }
    next
}

/// Libraries without a cluster, for their tests.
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

        /// Sends whatever may go to a node.
        pub(in super::super) fn send(&mut self, partition: u32, node: usize) -> Vec<Attempt> {
            let partition = Partition(partition);
            let mut attempts = Vec::new();
            while let Some(batch) = self.library.next(self.now, partition, node) {
                let (epoch, sequences) = (batch.epoch, (batch.sequence, batch.next_sequence()));
                attempts.push(Attempt { partition, batch: batch.number, epoch, sequences, node });
            }
            attempts
        }

        /// Time passes, enough for a retry.
        pub(in super::super) fn wait(&mut self, span: Span) -> Vec<String> {
            self.now = self.now + span;
            self.library.tick(self.now).iter().map(told).collect()
        }

        pub(in super::super) fn take(&mut self, attempt: &Attempt, response: Response) -> Vec<String> {
            self.library.take(self.now, attempt, response).iter().map(told).collect()
        }
    }

    /// Epoch and first sequence number of each.
    pub(in super::super) fn sequences(attempts: &[Attempt]) -> Vec<(i16, i32)> {
        attempts.iter().map(|attempt| (attempt.epoch, attempt.sequences.0)).collect()
    }

    fn told(report: &Report) -> String {
        match report {
            Report::Delivered { batch, offset: Some(offset) } => format!("{} at {offset}", batch.number),
            Report::Delivered { batch, offset: None } => format!("{} somewhere", batch.number),
            Report::Expired { batch } => format!("{} expired", batch.number),
            Report::MayRepeat { records } => format!("{} may repeat", records.len()),
            Report::Failed { why, .. } => why.clone(),
        }
    }
}
