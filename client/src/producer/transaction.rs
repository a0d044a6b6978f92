//! Writes records and a consumer group's offsets atomically (KIP-98, KIP-447, KIP-890).
//!
//! Owns the producer's identity and the stage of its transaction. Invariant: it asks for a commit only after every
//! record and offset was acknowledged, and every transaction that began has exactly one result. Each transaction has
//! its own epoch, so nothing that an earlier one sent can enter a later one. That needs Kauri, or Apache Kafka 4.0 or
//! newer.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        EndTxnRequest, InitProducerIdRequest, Request, Response, TxnOffsetCommitRequest,
        txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    wire::{Str, Uuid},
};

use super::{
    Acks, Delivered, ProduceFailure, Producer, ProducerConfig, ProducerRecord, SendError, SendId,
    identity::IdentityState, partition::ProducerIdAndEpoch,
};
use crate::{
    cluster::{CallError, CallId, ClusterConfig},
    connection::RequestError,
    group::{CommittedOffset, Coordinator, GroupError, GroupMetadata},
    io::{Effects, Input, Monotonic, Now, milliseconds},
};

/// The first version of EndTxn that gives the next transaction its own epoch.
pub(crate) const END_TXN_VERSION_MIN: i16 = 5;
/// The timeout of coordinator requests. They take a few Raft commits, so a silent coordinator was likely replaced.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a [`TransactionalProducer`].
#[derive(Clone, Debug)]
pub struct TransactionConfig {
    /// Kafka's `transactional.id`. A new producer aborts the id's open transaction and fences its predecessor.
    pub id: Str,
    /// A transaction that takes longer is aborted. Until then it holds read_committed consumers back.
    pub timeout: Duration,
    /// `acks` and `idempotent` are ignored.
    pub producer: ProducerConfig,
}

impl TransactionConfig {
    /// A timeout of one minute, and the producer's defaults.
    pub fn new(id: &str) -> Self {
        Self { id: id.into(), timeout: Duration::from_secs(60), producer: ProducerConfig::default() }
    }
}

/// Why a transaction did not commit, or cannot begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// The client aborted it, for example because the application dropped it.
    #[error("the transaction was aborted")]
    Aborted,
    /// One of its records failed, so it was aborted.
    #[error("the transaction was aborted, because a record failed: {0}")]
    Record(ProduceFailure),
    /// The group refused its offsets, as after a rebalance, so it was aborted.
    #[error("the transaction was aborted, because the consumer group refused its offsets: {0}")]
    Offsets(ErrorCode),
    /// It outlasted its [timeout](crate::StartTransactions::timeout), so it was aborted.
    #[error("the transaction was aborted, because it took longer than its timeout")]
    TimedOut,
    /// Fatal: a newer producer has the same transactional id.
    #[error("another producer has started with this transactional id: stop this one")]
    Fenced,
    /// Fatal: the coordinator returned an error code that is not retried.
    #[error("the coordinator refused this producer: {0}")]
    Refused(ErrorCode),
    /// Fatal: the broker is too old, or TLS or the login failed.
    #[error("{}{}", .0, if matches!(.0, RequestError::Access(_)) { "" } else { "; transactions need Kauri, or Apache Kafka 4.0 or newer" })]
    Unsendable(#[from] RequestError),
    /// Fatal: the client was closed, or its runtime has shut down.
    #[error("the producer's task is gone")]
    Closed,
}

impl TransactionError {
    /// Whether the producer is unusable. A commit that fails this way may have taken effect: a new producer with the
    /// same id completes the transaction, and the group's offsets show its result. After any other error the
    /// transaction is aborted, and the next one can begin.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Fenced | Self::Refused(_) | Self::Unsendable(_) | Self::Closed)
    }
}

impl From<GroupError> for TransactionError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Refused(error) => Self::Refused(error),
            GroupError::Unsendable(error) => error.into(),
            GroupError::Fenced | GroupError::RefusedWithMessage { .. } | GroupError::Incompatible(_) => {
                unreachable!("FindCoordinator never fails with an error of group membership")
            }
        }
    }
}

#[derive(Debug)]
enum Stage {
    Starting,
    Ready,
    Open,
    /// Waits for the results of records and offsets.
    Flushing,
    /// Sending EndTxn: a commit for `Ok`, an abort for `Err`.
    Ending(Result<(), TransactionError>),
    Failed(TransactionError),
}

/// The offsets of one consumer group in the open transaction.
#[derive(Debug)]
struct GroupOffsets {
    member: GroupMetadata,
    offsets: BTreeMap<(Str, Uuid), BTreeMap<i32, CommittedOffset>>,
}

/// A transactional producer without I/O. Drive it like a [`Producer`].
#[derive(Debug)]
pub struct TransactionalProducer {
    id: Str,
    timeout: Duration,
    producer: Producer,
    stage: Stage,
    coordinator: Coordinator,
    group_coordinators: BTreeMap<Str, Coordinator>,
    offsets: BTreeMap<Str, GroupOffsets>,
    /// The one coordinator call in flight, with the consumer group if it commits offsets.
    call: Option<(CallId, Option<Str>)>,
    not_before: Monotonic,
    /// When the open transaction times out; `None` as long as it is empty.
    deadline: Option<Monotonic>,
    results: VecDeque<(SendId, Result<Delivered, ProduceFailure>)>,
    ended: Option<Result<(), TransactionError>>,
}

impl TransactionalProducer {
    /// A producer without a producer id yet. Polling requests one, which fences the id's previous owner.
    pub fn new(cluster: ClusterConfig, TransactionConfig { id, timeout, producer }: TransactionConfig) -> Self {
        let mut producer = Producer::new(cluster, ProducerConfig { acks: Acks::All, idempotent: true, ..producer });
        producer.transactional_id = Some(id.clone());
        Self {
            coordinator: Coordinator::of_transaction(id.clone()),
            id,
            timeout,
            producer,
            stage: Stage::Starting,
            group_coordinators: BTreeMap::new(),
            offsets: BTreeMap::new(),
            call: None,
            not_before: Monotonic::default(),
            deadline: None,
            results: VecDeque::new(),
            ended: None,
        }
    }

    /// Whether the coordinator has given this producer its epoch.
    pub(crate) fn has_started(&self) -> Result<bool, TransactionError> {
        match &self.stage {
            Stage::Failed(error) => Err(error.clone()),
            Stage::Starting => Ok(false),
            Stage::Ready | Stage::Open | Stage::Flushing | Stage::Ending(_) => Ok(true),
        }
    }

    /// Begins a transaction. `Ok(false)`: the producer is still starting, or the last transaction has not ended.
    ///
    /// # Errors
    /// The [fatal](TransactionError::is_fatal) error that has stopped this producer.
    pub fn begin(&mut self) -> Result<bool, TransactionError> {
        match &self.stage {
            Stage::Failed(error) => return Err(error.clone()),
            Stage::Ready => (self.stage, self.ended) = (Stage::Open, None),
            Stage::Starting | Stage::Open | Stage::Flushing | Stage::Ending(_) => return Ok(false),
        }
        Ok(true)
    }

    /// Adds a record to the open transaction. If the record fails, so does the transaction.
    ///
    /// # Errors
    /// As [`Producer::send`], and [`SendError::NoTransaction`] unless a transaction is open.
    pub fn send(&mut self, now: Now, record: ProducerRecord<'_>) -> Result<SendId, SendError> {
        if !matches!(self.stage, Stage::Open) {
            return Err(SendError::NoTransaction);
        }
        let id = self.producer.send(now, record)?;
        self.deadline.get_or_insert(now.monotonic + self.timeout);
        Ok(id)
    }

    /// Commits `offset`, that of the next record to be processed, with the open transaction. The transaction aborts if
    /// the group has rebalanced since the first such call: another member may have processed the same records.
    /// It also aborts if the topic with this id was deleted. A zero id stands for whichever topic has the name.
    pub fn add_offset(
        &mut self,
        now: Now,
        member: &GroupMetadata,
        (topic, topic_id): (&Str, Uuid),
        partition: i32,
        offset: CommittedOffset,
    ) {
        if matches!(self.stage, Stage::Open) {
            let new = || GroupOffsets { member: member.clone(), offsets: BTreeMap::new() };
            let group = self.offsets.entry(member.group.clone()).or_insert_with(new);
            group.offsets.entry((topic.clone(), topic_id)).or_default().insert(partition, offset);
            self.deadline.get_or_insert(now.monotonic + self.timeout);
        }
    }

    /// Flushes the buffered records, then commits. Does nothing unless a transaction is open.
    pub fn commit(&mut self, now: Now) {
        if matches!(self.stage, Stage::Open) {
            self.producer.flush(now);
            self.stage = Stage::Flushing;
        }
    }

    /// Aborts the open transaction, if there is one.
    pub fn abort(&mut self) {
        if matches!(self.stage, Stage::Open) {
            self.end(Err(TransactionError::Aborted));
        }
    }

    /// The last transaction's result, once known. A failure may abort it before `commit`. EndTxn is retried forever.
    pub fn ended(&self) -> Option<&Result<(), TransactionError>> {
        self.ended.as_ref()
    }

    /// Whether a transaction has begun and not ended.
    pub fn is_in_transaction(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::Flushing | Stage::Ending(_))
    }

    /// Why the coordinator is unreachable, for error messages.
    pub fn last_failure(&self) -> Option<&str> {
        self.coordinator.last_failure()
    }

    /// The next result of a record, valid if its transaction commits. Unread results use memory.
    pub fn next_result(&mut self) -> Option<(SendId, Result<Delivered, ProduceFailure>)> {
        self.results.pop_front()
    }

    /// As [`Producer::wants_poll`], but valid only after `send` and `add_offset`. Other changes always need a poll.
    pub fn wants_poll(&self) -> bool {
        self.producer.wants_poll()
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.producer.handle(now, input);
    }

    /// Must be called after every mutating method, and at [`TransactionalProducer::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        loop {
            self.producer.poll(now, effects);
            while let Some((call, response)) = self.producer.transaction_outcomes.pop_front() {
                if let Err(error) = self.handle_response(now, call, response) {
                    self.fail(error);
                }
            }
            self.process_results();
            if let Err(error) = self.advance(now) {
                self.fail(error);
            }
            self.process_results();
            self.producer.cluster.poll(now, effects);
            if !self.producer.cluster.has_responses() {
                break;
            }
        }
    }

    /// When to call `poll` again if no input arrives; `None` if no timer is set.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let coordinators = self.group_coordinators.values().chain([&self.coordinator]).map(Coordinator::next_deadline);
        let own = coordinators.chain([Some(self.not_before), self.deadline]).flatten();
        // Skip past deadlines: the last poll saw them, so their work waits for another event, not for a timer.
        own.filter(|at| *at > self.producer.polled).chain(self.producer.next_deadline()).min()
    }

    fn process_results(&mut self) {
        while let Some((id, result)) = self.producer.next_result() {
            if let (Err(failure), Stage::Open | Stage::Flushing) = (&result, &self.stage) {
                self.end(Err(TransactionError::Record(failure.clone())));
            }
            self.results.push_back((id, result));
        }
    }

    fn advance(&mut self, now: Now) -> Result<(), TransactionError> {
        if self.deadline.is_some_and(|deadline| deadline <= now.monotonic) {
            self.end(Err(TransactionError::TimedOut));
        }
        if matches!(self.stage, Stage::Flushing) && self.offsets.is_empty() && self.producer.is_idle() {
            self.end(Ok(()));
        }
        if self.call.is_some() || now.monotonic < self.not_before {
            return Ok(());
        }
        let ProducerIdAndEpoch { id: producer_id, epoch: producer_epoch } =
            self.producer.identity.current().unwrap_or(ProducerIdAndEpoch { id: -1, epoch: -1 });
        let transactional_id = self.id.clone();
        let (request, group): (Request, _) = match (&self.stage, self.offsets.values().next()) {
            (Stage::Starting, _) => {
                let transaction_timeout_ms = milliseconds(self.timeout);
                let transactional_id = Some(transactional_id);
                (InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() }.into(), None)
            }
            (Stage::Ending(result), _) => (
                EndTxnRequest { transactional_id, producer_id, producer_epoch, committed: result.is_ok() }.into(),
                None,
            ),
            (Stage::Flushing, Some(group)) => {
                let request =
                    TxnOffsetCommitRequest { transactional_id, producer_id, producer_epoch, ..group.request() };
                (request.into(), Some(group.member.group.clone()))
            }
            (Stage::Ready | Stage::Open | Stage::Flushing | Stage::Failed(_), _) => return Ok(()),
        };
        let coordinator = match &group {
            Some(group) => {
                self.group_coordinators.entry(group.clone()).or_insert_with(|| Coordinator::new(group.clone()))
            }
            None => &mut self.coordinator,
        };
        let cluster = &mut self.producer.cluster;
        let Some(target) = coordinator.ready_target(now, cluster) else { return Ok(()) };
        // Skip the version check if the broker has rejected this client: the call then reports the rejection.
        if !cluster.is_rejected_by(target) && cluster.version_at(target, ApiKey::EndTxn) < Some(END_TXN_VERSION_MIN) {
            return Err(RequestError::Unsupported(ApiKey::EndTxn).into());
        }
        let timeout = CALL_TIMEOUT.min(cluster.config().request_timeout);
        self.call = Some((cluster.call_within(now, target, request, timeout), group));
        Ok(())
    }

    fn handle_response(
        &mut self,
        now: Now,
        call: CallId,
        outcome: Result<Response, CallError>,
    ) -> Result<(), TransactionError> {
        let awaiting = self.group_coordinators.values_mut().chain([&mut self.coordinator]).find(|it| it.awaits(call));
        if let Some(coordinator) = awaiting {
            return Ok(coordinator.handle_response(now, &mut self.producer.cluster, outcome)?);
        }
        // Other calls belong to an abandoned transaction.
        let Some((_, group)) = self.call.take_if(|(awaiting, _)| *awaiting == call) else { return Ok(()) };
        let coordinator = group.as_ref().and_then(|group| self.group_coordinators.get_mut(group));
        let coordinator = coordinator.unwrap_or(&mut self.coordinator);
        let (error, id, epoch) = match outcome {
            Ok(Response::InitProducerId(it)) => (it.error_code, it.producer_id, it.producer_epoch),
            Ok(Response::EndTxn(it)) => (it.error_code, it.producer_id, it.producer_epoch),
            Ok(Response::TxnOffsetCommit(it)) => {
                let mut errors = it.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
                (errors.find(|error| error.is_error()).unwrap_or_default(), -1, -1)
            }
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Err(error.into()),
            Err(CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_)) => {
                (ErrorCode::CoordinatorNotAvailable, -1, -1)
            }
        };
        // A deleted topic never returns under its id, and retries would block readers until the timeout.
        if error.is_retriable() && error != ErrorCode::UnknownTopicId {
            if matches!(error, ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable) {
                coordinator.forget(error.to_string());
            }
            self.not_before = now.monotonic + self.producer.config.retry_pause;
            return Ok(());
        }
        let is_fenced = matches!(error, ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch);
        match (group, error) {
            (Some(group), ErrorCode::None) => drop(self.offsets.remove(&group)),
            (Some(_), error) => self.end(Err(TransactionError::Offsets(error))),
            (None, ErrorCode::None) => {
                self.producer.identity = IdentityState::Transactional(ProducerIdAndEpoch { id, epoch });
                if let Stage::Ending(result) = std::mem::replace(&mut self.stage, Stage::Ready) {
                    self.ended = Some(result);
                }
            }
            // The commit was refused. An abort succeeds if the transaction timed out, and fails if we were fenced.
            (None, _)
                if matches!(self.stage, Stage::Ending(Ok(())))
                    && (is_fenced || error == ErrorCode::InvalidTxnState) =>
            {
                self.stage = Stage::Ending(Err(TransactionError::TimedOut));
            }
            (None, _) if is_fenced => return Err(TransactionError::Fenced),
            (None, error) => return Err(TransactionError::Refused(error)),
        }
        Ok(())
    }

    fn end(&mut self, result: Result<(), TransactionError>) {
        if result.is_err() {
            self.give_up();
        }
        if self.deadline.take().is_some() {
            self.stage = Stage::Ending(result);
        } else {
            // The transaction is empty, so no broker knows it.
            (self.stage, self.ended) = (Stage::Ready, Some(result));
        }
    }

    fn fail(&mut self, error: TransactionError) {
        self.give_up();
        if self.is_in_transaction() {
            self.ended = Some(Err(error.clone()));
        }
        (self.stage, self.deadline) = (Stage::Failed(error), None);
    }

    fn give_up(&mut self) {
        self.producer.abort();
        self.offsets.clear();
        self.call = None;
    }
}

impl GroupOffsets {
    /// The request, without the producer's fields.
    fn request(&self) -> TxnOffsetCommitRequest {
        let partition = |(&partition_index, committed): (_, &CommittedOffset)| TxnOffsetCommitRequestPartition {
            partition_index,
            committed_offset: committed.offset,
            committed_metadata: Some(committed.metadata.clone()),
            ..Default::default()
        };
        let topics = self.offsets.iter().map(|((name, topic_id), offsets)| TxnOffsetCommitRequestTopic {
            name: name.clone(),
            topic_id: *topic_id,
            partitions: offsets.iter().map(partition).collect(),
        });
        let GroupMetadata { group, member_id, instance_id, generation } = self.member.clone();
        TxnOffsetCommitRequest {
            group_id: group,
            generation_id: generation,
            member_id,
            group_instance_id: instance_id,
            topics: topics.collect(),
            ..Default::default()
        }
    }
}
