//! The batches of one partition on their way to the broker, and the sequence numbers that they carry.
//!
//! Invariant: batches are sent in the order in which they were filled. A batch that was sent before is resent
//! unchanged, only from the head of the queue and with no other batch in flight, so that the broker recognises it. A
//! batch gets another producer identity only if every response so far proves that it was not written; otherwise it
//! fails with an unknown outcome, because sending it under another identity might write it twice.
//!
//! Brokers accept any sequence number from an unknown producer. So the first batch under an identity, or after a long
//! silence, is sent alone: if it were refused, the next batch would be accepted out of order.
//!
//! Records with conditions have batches of their own. Nothing is sent behind one, because a conflict is an ordinary
//! result, and would leave a gap in the sequence numbers.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchBuilder, BatchError, BatchKind, BatchView, NO_PRODUCER, Producer},
    wire::Str,
};

use super::{
    config::ProducerConfig,
    record::{FailureReason, Outcome, ProduceFailure, RecordHeader, SendId, has_condition},
    results::{Accepted, Finished, Results, Written},
};
use crate::{
    cluster::{CallId, Cluster},
    connection::RequestError,
    io::{Monotonic, Now},
};

/// After this long without an acknowledgement a broker may have forgotten the producer.
const ACKNOWLEDGEMENT_AGE_MAX: Duration = Duration::from_secs(60);

const NEVER_SENT: &str = "it could not be sent to the partition's leader";

/// The memory overhead of a batch and of a record.
const BATCH_OVERHEAD_BYTES: usize = 256;
const RECORD_OVERHEAD_BYTES: usize = size_of::<Accepted>();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerIdAndEpoch {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

/// How an attempt to write a batch ended.
#[derive(Debug)]
pub(super) enum Attempt {
    Written(Written),
    Refused {
        error: ErrorCode,
        message: Option<Str>,
        /// Whether the response named a newer leader.
        has_newer_leader: bool,
    },
    /// Nothing was sent.
    NotSent(String),
    /// The request was sent and got no response.
    NoResponse(String),
    Unsendable(RequestError),
}

#[derive(Debug)]
struct Open {
    builder: BatchBuilder,
    records: Vec<Accepted>,
    created: Monotonic,
    charge: usize,
    /// Whether the batch is ready to send, full or not.
    due: bool,
    is_conditional: bool,
}

#[derive(Debug)]
enum Content {
    /// Never sent.
    Fresh(BatchBuilder),
    /// Carries the partition's identity, or none if the producer is not idempotent.
    Sequenced { bytes: Bytes, producer: Producer },
    /// Known not to be written under the old producer id and epoch, and waiting to be encoded with new ones.
    Unsequenced(Bytes),
}

#[derive(Debug)]
struct Batch {
    content: Content,
    records: Vec<Accepted>,
    created: Monotonic,
    charge: usize,
    call: Option<CallId>,
    attempts: u32,
    /// Whether an attempt ended without a proof that nothing was written.
    may_be_written: bool,
    /// A later batch is written, so writing this one would break the order.
    overtaken: bool,
    /// An earlier batch was certainly not written, so the broker will refuse this batch's sequence number.
    follows_gap: bool,
    is_conditional: bool,
    last_error: String,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) topic: Str,
    pub(super) index: i32,
    kind: BatchKind,
    open: Option<Open>,
    queue: VecDeque<Batch>,
    /// How many batches of the queue have conditions.
    conditional_batches: usize,
    in_flight: usize,
    in_flight_node: Option<i32>,
    identity: Option<ProducerIdAndEpoch>,
    /// The producer id and epoch are not used for new batches, and are dropped once no batch carries them.
    abandoned: bool,
    next_sequence: i32,
    /// When the broker last acknowledged a batch under this identity.
    last_acknowledged: Option<Monotonic>,
    not_before: Monotonic,
    pause: Duration,
    missing: Option<Missing>,
    /// The entry of this partition in the producer's timers.
    pub(super) timer: Option<Monotonic>,
}

/// The metadata responses that lacked a partition while its oldest unsent record waited.
#[derive(Clone, Copy, Debug)]
pub(super) struct Missing {
    /// When the first metadata response lacked the partition. The open batch was sealed at that time.
    pub(super) since: Monotonic,
    pub(super) responses: usize,
}

impl From<Open> for Batch {
    fn from(open: Open) -> Self {
        Self {
            content: Content::Fresh(open.builder),
            records: open.records,
            created: open.created,
            charge: open.charge,
            call: None,
            attempts: 0,
            may_be_written: false,
            overtaken: false,
            follows_gap: false,
            is_conditional: open.is_conditional,
            last_error: String::new(),
        }
    }
}

impl Batch {
    /// Divides the records of this batch, which is encoded as `bytes`.
    fn halves(&self, bytes: &Bytes, config: &ProducerConfig) -> Result<[Open; 2], BatchError> {
        let mut decoded = BatchView::new(bytes.clone())?.records(usize::MAX)?;
        let mut half = |records: &[Accepted], charge: usize| -> Result<Open, BatchError> {
            let mut builder = BatchBuilder::new(config.compression);
            for record in decoded.by_ref().take(records.len()) {
                let record = record?;
                let headers = Vec::from_iter(record.headers.iter());
                let headers = Vec::from_iter(headers.iter().map(|header| (&header.key[..], header.value.as_deref())));
                builder.append(record.timestamp, record.key.as_deref(), record.value.as_deref(), &headers)?;
            }
            Ok(Open {
                builder,
                records: records.to_vec(),
                created: self.created,
                charge,
                due: true,
                is_conditional: self.is_conditional,
            })
        };
        let (first, second) = self.records.split_at(self.records.len() / 2);
        Ok([half(first, self.charge / 2)?, half(second, self.charge.div_ceil(2))?])
    }

    fn is_sequenced(&self) -> bool {
        matches!(self.content, Content::Sequenced { .. })
    }
}

impl Partition {
    pub(super) fn new(topic: Str, index: i32, kind: BatchKind) -> Self {
        Self {
            topic,
            index,
            kind,
            open: None,
            queue: VecDeque::new(),
            conditional_batches: 0,
            in_flight: 0,
            in_flight_node: None,
            identity: None,
            abandoned: false,
            next_sequence: 0,
            last_acknowledged: None,
            not_before: Monotonic::default(),
            pause: Duration::ZERO,
            missing: None,
            timer: None,
        }
    }

    /// Adds a record of about `bytes` to the open batch; returns how much memory that takes.
    #[allow(clippy::too_many_arguments, reason = "the parts of a record, which are not copied into a value first")]
    pub(super) fn append(
        &mut self,
        now: Now,
        config: &ProducerConfig,
        id: SendId,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[RecordHeader<'_>],
        bytes: usize,
    ) -> Result<usize, BatchError> {
        let is_conditional = has_condition(headers);
        let fits =
            |open: &Open| open.builder.len() + bytes <= config.batch_bytes && open.is_conditional == is_conditional;
        if !self.open.as_ref().is_none_or(fits) {
            self.seal();
        }
        let mut charge = RECORD_OVERHEAD_BYTES;
        let mut fresh = None;
        let open = match &mut self.open {
            Some(open) => open,
            None => {
                charge += BATCH_OVERHEAD_BYTES;
                fresh.insert(Open {
                    builder: BatchBuilder::with_kind(config.compression, self.kind),
                    records: Vec::new(),
                    created: now.monotonic,
                    charge: 0,
                    due: config.linger.is_zero(),
                    is_conditional,
                })
            }
        };
        let before = open.builder.len();
        open.builder.append(timestamp, key, value, headers)?;
        charge += open.builder.len() - before;
        open.charge += charge;
        open.records.push(Accepted { id, timestamp });
        if open.builder.len() >= config.batch_bytes {
            open.due = true;
        }
        if fresh.is_some() {
            self.open = fresh;
        }
        Ok(charge)
    }

    /// Closes the open batch and queues it.
    fn seal(&mut self) {
        let Some(open) = self.open.take() else { return };
        self.conditional_batches += usize::from(open.is_conditional);
        self.queue.push_back(open.into());
    }

    /// Makes the open batch due without lingering.
    pub(super) fn flush(&mut self) {
        if let Some(open) = &mut self.open {
            open.due = true;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_none() && self.queue.is_empty()
    }

    /// The creation time of the oldest batch that was never sent.
    fn unsent_since(&self) -> Option<Monotonic> {
        let unsent = self.queue.iter().find(|batch| batch.call.is_none() && batch.attempts == 0);
        unsent.map(|batch| batch.created).or(self.open.as_ref().map(|open| open.created))
    }

    /// Counts a metadata response that lacks this partition. `None` if no unsent record waits.
    pub(super) fn note_missing(&mut self, now: Now) -> Option<Missing> {
        let unsent = self.unsent_since()?;
        if self.missing.is_none_or(|missing| missing.since < unsent) {
            self.seal();
            self.missing = Some(Missing { since: now.monotonic, responses: 0 });
        }
        self.missing.as_mut()?.responses += 1;
        self.missing
    }

    /// Whether a batch is ready to send.
    pub(super) fn is_due(&self) -> bool {
        self.queue.iter().any(|batch| batch.call.is_none()) || self.open.as_ref().is_some_and(|open| open.due)
    }

    /// Handles the linger and delivery timeouts. Returns the producer id and epoch if they must be replaced.
    pub(super) fn wake(
        &mut self,
        now: Now,
        config: &ProducerConfig,
        cluster: &Cluster,
        results: &mut Results,
    ) -> Option<ProducerIdAndEpoch> {
        if let Some(open) = &mut self.open
            && open.created + config.linger <= now.monotonic
        {
            open.due = true;
        }
        let is_late = |created: Monotonic| created + config.delivery_timeout <= now.monotonic;
        while self.queue.front().is_some_and(|batch| batch.call.is_none() && is_late(batch.created)) {
            let batch = &self.queue[0];
            let last = if batch.last_error.is_empty() { self.why_unsent(cluster) } else { batch.last_error.clone() };
            self.fail(0, FailureReason::TimedOut { last }, results);
        }
        if self.queue.is_empty() && self.open.as_ref().is_some_and(|open| is_late(open.created)) {
            self.seal();
            self.fail(0, FailureReason::TimedOut { last: self.why_unsent(cluster) }, results);
        }
        self.drop_identity_if_unused()
    }

    fn why_unsent(&self, cluster: &Cluster) -> String {
        cluster.unreachable_leader(&self.topic, self.index).unwrap_or_else(|| NEVER_SENT.to_owned())
    }

    /// When `wake` has something to do.
    pub(super) fn next_wake(&self, now: Now, config: &ProducerConfig) -> Option<Monotonic> {
        let linger = self.open.as_ref().filter(|open| !open.due).map(|open| open.created + config.linger);
        let oldest = match self.queue.front() {
            Some(batch) => batch.call.is_none().then_some(batch.created),
            None => self.open.as_ref().map(|open| open.created),
        };
        let pause = (self.not_before > now.monotonic && self.is_due()).then_some(self.not_before);
        [linger, oldest.map(|at| at + config.delivery_timeout), pause].into_iter().flatten().min()
    }

    /// Whether a batch may be sent to the node now. If not, a response or `wake` will change that.
    pub(super) fn may_send(&self, now: Now, config: &ProducerConfig) -> bool {
        if now.monotonic < self.not_before {
            return false;
        }
        let alone = self.in_flight == 0;
        let at = self.queue.iter().position(|batch| batch.call.is_none());
        if let Some(at) = at
            && self.queue[at].attempts > 0
        {
            return at == 0 && alone;
        }
        if at.is_none() && !self.open.as_ref().is_some_and(|open| open.due) {
            return false;
        }
        if self.abandoned {
            // The batch needs a new producer id or epoch, which it gets once no batch carries the old one.
            return false;
        }
        let may_pipeline = !config.is_idempotent()
            || self.last_acknowledged.is_some_and(|at| now.monotonic.since(at) < ACKNOWLEDGEMENT_AGE_MAX);
        alone || (may_pipeline && !self.has_conditions() && self.in_flight < config.in_flight_max)
    }

    /// The node that has batches in flight. Sending to another node could reorder them.
    pub(super) fn node_in_flight(&self) -> Option<i32> {
        self.in_flight_node.filter(|_| self.in_flight > 0)
    }

    /// Whether the next batch needs an identity that this partition does not have.
    pub(super) fn needs_identity(&self) -> bool {
        self.identity.is_none()
    }

    /// Encodes the next batch, after `may_send` returned true. `current` is the producer's identity, if any. Fails the
    /// batch and returns `None` if it cannot be built.
    pub(super) fn encode(&mut self, current: Option<ProducerIdAndEpoch>, results: &mut Results) -> Option<Bytes> {
        if self.queue.iter().all(|batch| batch.call.is_some()) {
            self.seal();
        }
        let at = self
            .queue
            .iter()
            .position(|batch| batch.call.is_none())
            .expect("a partition that may send has a batch that is not in flight");
        if current.is_some() && self.identity != current && !self.queue.iter().any(Batch::is_sequenced) {
            self.identity = current;
            self.next_sequence = 0;
            self.last_acknowledged = None;
        }
        let producer = match self.identity {
            Some(identity) => Producer { id: identity.id, epoch: identity.epoch, base_sequence: self.next_sequence },
            None => NO_PRODUCER,
        };
        let batch = &mut self.queue[at];
        let built = match std::mem::replace(&mut batch.content, Content::Unsequenced(Bytes::new())) {
            Content::Sequenced { bytes, producer } => {
                batch.content = Content::Sequenced { bytes: bytes.clone(), producer };
                return Some(bytes);
            }
            Content::Fresh(builder) => builder.build(producer),
            Content::Unsequenced(bytes) => BatchView::new(bytes).map(|view| {
                let header = view.restamp_producer(producer);
                Bytes::from([&header[..], &view.body()].concat())
            }),
        };
        match built {
            Ok(bytes) => {
                batch.content = Content::Sequenced { bytes: bytes.clone(), producer };
                if self.identity.is_some() {
                    let count = i64::try_from(batch.records.len()).expect("a batch has fewer than 2^31 records");
                    let next = (i64::from(self.next_sequence) + count) & i64::from(i32::MAX);
                    self.next_sequence =
                        i32::try_from(next).expect("a sequence number masked to 31 bits fits into an i32");
                }
                Some(bytes)
            }
            Err(error) => {
                self.fail(at, error.into(), results);
                None
            }
        }
    }

    /// Marks the batch of the last `encode` as in flight.
    pub(super) fn sent(&mut self, call: CallId, node: i32) {
        let batch = self
            .queue
            .iter_mut()
            .find(|batch| batch.call.is_none())
            .expect("the batch that was encoded for this request is still queued");
        assert!(batch.is_sequenced(), "only an encoded batch is sent");
        batch.call = Some(call);
        batch.attempts += 1;
        self.in_flight += 1;
        self.in_flight_node = Some(node);
    }

    /// Handles the outcome of sending a batch. Returns the producer id and epoch if they must be replaced.
    pub(super) fn complete_attempt(
        &mut self,
        now: Now,
        config: &ProducerConfig,
        call: CallId,
        attempt: Attempt,
        results: &mut Results,
    ) -> Option<ProducerIdAndEpoch> {
        let at = self
            .queue
            .iter()
            .position(|batch| batch.call == Some(call))
            .expect("a batch stays queued until its request completes");
        let batch = &mut self.queue[at];
        batch.call = None;
        self.in_flight -= 1;
        match attempt {
            Attempt::Written(written) => {
                self.finish(at, Ok(written), results);
                self.queue.iter_mut().take(at).for_each(|batch| batch.overtaken = true);
                self.last_acknowledged = Some(now.monotonic);
                self.pause = Duration::ZERO;
            }
            Attempt::Unsendable(error) => self.fail(at, error.into(), results),
            Attempt::NotSent(error) => {
                batch.last_error = error;
                self.back_off(now, config);
            }
            Attempt::NoResponse(error) => {
                batch.may_be_written = true;
                batch.last_error = error;
                self.back_off(now, config);
            }
            Attempt::Refused { error, message, has_newer_leader } => {
                batch.may_be_written |= !proves_absence(error);
                // The broker looks for a duplicate first, and a late copy has the same conflict.
                if error == ErrorCode::OffsetOutOfRange && batch.is_conditional && self.identity.is_some() {
                    batch.may_be_written = false;
                }
                batch.last_error = error.to_string();
                self.refused(now, config, at, error, message, has_newer_leader, results);
            }
        }
        self.fail_batches_after_gap(results);
        self.drop_identity_if_unused()
    }

    #[allow(clippy::too_many_arguments, reason = "the parts of an answer")]
    fn refused(
        &mut self,
        now: Now,
        config: &ProducerConfig,
        at: usize,
        error: ErrorCode,
        message: Option<Str>,
        has_newer_leader: bool,
        results: &mut Results,
    ) {
        match error {
            // An earlier batch is still pending, which explains the sequence gap. Retry after that batch.
            ErrorCode::OutOfOrderSequenceNumber if at > 0 && self.identity.is_some() => self.back_off(now, config),
            ErrorCode::OutOfOrderSequenceNumber
            | ErrorCode::UnknownProducerId
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::ProducerFenced
            | ErrorCode::InvalidProducerIdMapping
                if self.identity.is_some() && self.kind == BatchKind::Plain =>
            {
                self.abandoned = true;
                self.queue
                    .iter_mut()
                    .skip(at)
                    .filter(|batch| batch.is_sequenced())
                    .for_each(|batch| batch.follows_gap = true);
                self.back_off(now, config);
            }
            ErrorCode::OffsetOutOfRange | ErrorCode::InvalidRecord if self.may_split(at) => {
                self.split(at, config, results);
            }
            _ if error.is_retriable() && has_newer_leader => {}
            _ if error.is_retriable() => self.back_off(now, config),
            _ => self.fail(at, FailureReason::Refused { error, message }, results),
        }
    }

    /// Whether some records of a refused batch may still be stored. In a transaction, one failure aborts them all.
    fn may_split(&self, at: usize) -> bool {
        let batch = &self.queue[at];
        batch.is_conditional && batch.records.len() > 1 && !batch.may_be_written && self.kind == BatchKind::Plain
    }

    /// Replaces a refused batch by its halves, so that in the end each record has a result of its own.
    fn split(&mut self, at: usize, config: &ProducerConfig, results: &mut Results) {
        let batch = &self.queue[at];
        let Content::Sequenced { bytes, producer } = &batch.content else {
            unreachable!("a refused batch was encoded")
        };
        match batch.halves(bytes, config) {
            Ok([first, second]) => {
                // No batch was sent behind this one, so its sequence numbers are free again.
                if self.identity.is_some() {
                    self.next_sequence = producer.base_sequence;
                }
                self.queue[at] = first.into();
                self.queue.insert(at + 1, second.into());
                self.conditional_batches += 1;
            }
            Err(error) => self.fail(at, error.into(), results),
        }
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.conditional_batches > 0 || self.open.as_ref().is_some_and(|open| open.is_conditional)
    }

    /// Fails all records with conditions, after `may_send` returned true. Returns the producer id and epoch if they must
    /// be replaced.
    pub(super) fn fail_conditional(&mut self, results: &mut Results) -> Option<ProducerIdAndEpoch> {
        assert_eq!(self.in_flight, 0, "a partition with conditions sends one batch at a time");
        self.seal();
        while let Some(at) = self.queue.iter().position(|batch| batch.is_conditional) {
            self.fail(at, FailureReason::ConditionUnsupported, results);
        }
        self.drop_identity_if_unused()
    }

    /// Fails the batches behind a sequence gap if a retry could duplicate or reorder them. The others are retried.
    fn fail_batches_after_gap(&mut self, results: &mut Results) {
        let mut at = 0;
        while at < self.queue.len() {
            let batch = &mut self.queue[at];
            if !batch.follows_gap || batch.call.is_some() {
                at += 1;
                continue;
            }
            if batch.may_be_written || batch.overtaken {
                self.fail(at, FailureReason::SequenceLost(ErrorCode::OutOfOrderSequenceNumber), results);
                continue;
            }
            batch.follows_gap = false;
            let Content::Sequenced { bytes, .. } = &batch.content else {
                unreachable!("only a batch with sequence numbers can follow a sequence gap")
            };
            batch.content = Content::Unsequenced(bytes.clone());
            at += 1;
        }
    }

    fn drop_identity_if_unused(&mut self) -> Option<ProducerIdAndEpoch> {
        if !self.abandoned || self.queue.iter().any(Batch::is_sequenced) {
            return None;
        }
        self.abandoned = false;
        self.identity.take()
    }

    fn back_off(&mut self, now: Now, config: &ProducerConfig) {
        self.pause =
            if self.pause.is_zero() { config.retry_pause } else { (self.pause * 2).min(config.retry_pause_max) };
        self.not_before = now.monotonic + self.pause;
    }

    /// Fails a batch that is not in flight.
    fn fail(&mut self, at: usize, reason: FailureReason, results: &mut Results) {
        let batch = &self.queue[at];
        let outcome = if batch.may_be_written { Outcome::Unknown } else { Outcome::NotWritten };
        if let Content::Sequenced { producer, .. } = &batch.content
            && self.identity.is_some()
            && outcome == Outcome::NotWritten
            && !batch.follows_gap
        {
            if self.queue.iter().skip(at + 1).any(Batch::is_sequenced) {
                self.abandoned = true;
                self.queue
                    .iter_mut()
                    .skip(at + 1)
                    .filter(|batch| batch.is_sequenced())
                    .for_each(|b| b.follows_gap = true);
            } else {
                // Reuse the batch's sequence numbers.
                self.next_sequence = producer.base_sequence;
            }
        }
        // If the batch may be written, keep the sequence numbers: the next response shows whether there is a gap.
        self.finish(at, Err(ProduceFailure { outcome, reason }), results);
    }

    fn finish(&mut self, at: usize, outcome: Result<Written, ProduceFailure>, results: &mut Results) {
        let batch = self.queue.remove(at).expect("the index of the batch to finish is within the queue");
        self.conditional_batches -= usize::from(batch.is_conditional);
        results.push(Finished {
            topic: self.topic.clone(),
            partition: self.index,
            records: batch.records,
            outcome,
            charge: batch.charge,
        });
    }

    /// Fails all batches that were never sent.
    pub(super) fn fail_unsent(&mut self, reason: &FailureReason, results: &mut Results) {
        self.seal();
        self.fail_unsent_until(Monotonic(u64::MAX), reason, results);
    }

    /// Fails the unsent sealed batches that were created at or before `until`.
    pub(super) fn fail_unsent_until(&mut self, until: Monotonic, reason: &FailureReason, results: &mut Results) {
        let must_fail = |batch: &Batch| batch.call.is_none() && batch.attempts == 0 && batch.created <= until;
        while let Some(at) = self.queue.iter().position(must_fail) {
            self.fail(at, reason.clone(), results);
        }
    }

    /// Fails all batches. Late responses are ignored.
    pub(super) fn abort(&mut self, results: &mut Results) {
        self.seal();
        while let Some(batch) = self.queue.front_mut() {
            batch.may_be_written |= batch.call.take().is_some();
            self.fail(0, FailureReason::Closed, results);
        }
        self.in_flight = 0;
        (self.identity, self.abandoned) = (None, false);
    }
}

/// Whether this error proves that the attempt wrote nothing. Only errors raised before the append qualify: a leader
/// that steps down, for example, may have appended the batch.
fn proves_absence(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::OffsetOutOfRange
            | ErrorCode::CorruptMessage
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::MessageTooLarge
            | ErrorCode::InvalidTopicException
            | ErrorCode::RecordListTooLarge
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::InvalidRequiredAcks
            | ErrorCode::TopicAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed
            | ErrorCode::InvalidTimestamp
            | ErrorCode::UnsupportedVersion
            | ErrorCode::InvalidRequest
            | ErrorCode::UnsupportedForMessageFormat
            | ErrorCode::PolicyViolation
            | ErrorCode::OutOfOrderSequenceNumber
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::InvalidTxnState
            | ErrorCode::InvalidProducerIdMapping
            | ErrorCode::TransactionalIdAuthorizationFailed
            | ErrorCode::UnknownProducerId
            | ErrorCode::UnsupportedCompressionType
            | ErrorCode::InvalidRecord
            | ErrorCode::ThrottlingQuotaExceeded
            | ErrorCode::ProducerFenced
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_fails_only_its_own_record_and_leaves_no_gap() {
        let config = ProducerConfig::default();
        let now = Now::default();
        let mut results = Results::default();
        let mut partition = Partition::new(Str::from("t"), 0, BatchKind::Plain);
        let headers: [RecordHeader<'_>; 1] = [(b"kauri.if.key.unchanged", Some(b"0:0"))];
        for key in 0..5u8 {
            partition.append(now, &config, SendId(key.into()), 0, Some(&[key]), None, &headers, 40).unwrap();
        }
        let mut stored = Vec::new();
        while !partition.is_empty() {
            let bytes = partition.encode(Some(ProducerIdAndEpoch { id: 7, epoch: 0 }), &mut results).unwrap();
            partition.sent(CallId(0), 1);
            assert!(!partition.may_send(now, &config), "nothing follows a conditional batch");
            let batch = BatchView::new(bytes).unwrap();
            assert_eq!(batch.header().producer.base_sequence as usize, stored.len());
            let keys = Vec::from_iter(batch.records(usize::MAX).unwrap().map(|record| record.unwrap().key.unwrap()[0]));
            let attempt = if keys.contains(&3) {
                Attempt::Refused { error: ErrorCode::OffsetOutOfRange, message: None, has_newer_leader: false }
            } else {
                stored.extend(keys);
                Attempt::Written(Written { base_offset: None, append_time: None })
            };
            partition.complete_attempt(now, &config, CallId(0), attempt, &mut results);
        }
        assert_eq!(stored, [0, 1, 2, 4]);
        for record in 0..5 {
            let (id, result, _) = results.take().unwrap();
            assert_eq!(id, SendId(record));
            assert_eq!(result.is_err_and(|failure| failure.is_conflict()), record == 3);
        }
    }

    #[test]
    fn sequence_numbers_wrap() {
        let config = ProducerConfig { batch_bytes: 1, ..ProducerConfig::default() };
        let now = Now::default();
        let identity = Some(ProducerIdAndEpoch { id: 7, epoch: 0 });
        let mut results = Results::default();
        let mut partition = Partition::new(Str::from("t"), 0, BatchKind::Plain);
        let mut sequences = Vec::new();
        for record in 0..4 {
            partition.append(now, &config, SendId(record), 0, None, Some(b"v"), &[], 10).unwrap();
            if record == 1 {
                partition.next_sequence = i32::MAX - 1;
            }
            let bytes = partition.encode(identity, &mut results).unwrap();
            sequences.push(BatchView::new(bytes).unwrap().header().producer.base_sequence);
            partition.sent(CallId(record), 1);
            let written = Written { base_offset: None, append_time: None };
            partition.complete_attempt(now, &config, CallId(record), Attempt::Written(written), &mut results);
        }
        assert_eq!(sequences, [0, i32::MAX - 1, i32::MAX, 0]);
    }
}
