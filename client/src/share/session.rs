//! A share session with one broker: its epoch, the locks that the broker gave, and the acknowledgements for them.
//!
//! One request is in flight at a time. Invariant: an acknowledgement is sent only for the delivery that it belongs to,
//! and only over the connection that acquired it. A fetch waits for records only while the session holds no locks, so
//! no acknowledgement queues behind a long poll.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        Response, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest,
        share_acknowledge::{ACKNOWLEDGE_RENEW, AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch},
        share_fetch::{
            ACQUIRE_RECORD_LIMIT, CLOSE_SESSION_EPOCH, OPEN_SESSION_EPOCH, ShareFetchPartition, ShareFetchTopic,
            ShareForgottenTopic,
        },
    },
    wire::{Str, Uuid},
};

use super::{AcknowledgeError, AcknowledgeId, AcknowledgeType, RETRY_PAUSE, Receipt};
use crate::{
    cluster::{CallError, CallId, Cluster, Target},
    consumer::ConsumerConfig,
    group::GroupError,
    io::{ConnectionId, Monotonic, Now, milliseconds},
};

/// The pause after a fetch that found nothing and could not wait.
const EMPTY_PAUSE: Duration = Duration::from_millis(50);
/// How long after its wait a fetch counts as overdue.
const FETCH_GRACE: Duration = Duration::from_secs(1);
/// Brokers allow no shorter locks.
const LOCK_MIN: Duration = Duration::from_secs(1);

/// A topic id and a partition.
pub(super) type TopicIdPartition = (Uuid, i32);
pub(super) type Results = VecDeque<(AcknowledgeId, Result<(), AcknowledgeError>)>;

/// What the consumer wants of a session in this turn.
pub(super) struct SessionDemand<'a> {
    pub(super) member_id: &'a Str,
    /// The partitions to fetch from; empty if no records are needed.
    pub(super) partitions: BTreeSet<TopicIdPartition>,
    pub(super) records_max: usize,
    pub(super) wait_max: Duration,
    pub(super) config: &'a ConsumerConfig,
    pub(super) closes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Lock {
    fetch: u64,
    /// Counted from the response, so the broker's lock ends a little earlier.
    until: Monotonic,
}

#[derive(Clone, Copy, Debug)]
struct Acknowledgement {
    /// `None` if the application did not ask for it.
    id: Option<AcknowledgeId>,
    receipt: Receipt,
    last_offset: i64,
    kind: i8,
    /// Set for a retry: it is sent only with acknowledgements whose locks end at this time too.
    cohort: Option<Monotonic>,
}

impl Acknowledgement {
    fn key(&self) -> (TopicIdPartition, i64) {
        (self.receipt.partition, self.receipt.offset)
    }

    fn finish(&self, result: Result<(), AcknowledgeError>, results: &mut Results) {
        results.extend(self.id.map(|id| (id, result)));
    }
}

#[derive(Debug)]
enum Call {
    /// With the time from which it is overdue.
    Fetch(Monotonic),
    /// Sorted by partition and offset.
    Acknowledge(Vec<Acknowledgement>),
    Close,
}

#[derive(Debug)]
pub(super) struct Session {
    node: i32,
    group: Str,
    /// The epoch of the next request.
    epoch: i32,
    /// The connection that opened the session. The broker releases all locks when it closes.
    connection: Option<ConnectionId>,
    partitions: BTreeSet<TopicIdPartition>,
    locks: BTreeMap<(TopicIdPartition, i64), Lock>,
    queued: VecDeque<Acknowledgement>,
    call: Option<(CallId, Call)>,
    /// The last request acknowledged records, so a fetch has the next turn.
    has_acknowledged: bool,
    not_before: Monotonic,
    /// No fetch is sent before this time while there are locks.
    empty_until: Monotonic,
}

impl Session {
    pub(super) fn new(node: i32, group: &Str) -> Self {
        Self {
            node,
            group: group.clone(),
            epoch: OPEN_SESSION_EPOCH,
            connection: None,
            partitions: BTreeSet::new(),
            locks: BTreeMap::new(),
            queued: VecDeque::new(),
            call: None,
            has_acknowledged: false,
            not_before: Monotonic::default(),
            empty_until: Monotonic::default(),
        }
    }

    pub(super) fn is_free(&self) -> bool {
        self.call.is_none()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_free() && self.epoch == OPEN_SESSION_EPOCH
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        self.call.as_ref().is_some_and(|(id, _)| *id == call)
    }

    /// When the fetch in flight is overdue, if there is one.
    pub(super) fn overdue_at(&self) -> Option<Monotonic> {
        if let Some((_, Call::Fetch(at))) = self.call { Some(at) } else { None }
    }

    /// The earliest time of the next fetch.
    pub(super) fn fetch_at(&self) -> Monotonic {
        if self.locks.is_empty() { self.not_before } else { self.not_before.max(self.empty_until) }
    }

    /// Notes an acquired record. The receipt of an earlier delivery becomes invalid.
    pub(super) fn lock(&mut self, receipt: Receipt, until: Monotonic) {
        self.locks.insert((receipt.partition, receipt.offset), Lock { fetch: receipt.fetch, until });
    }

    /// Acknowledges acquired offsets that yield no record.
    pub(super) fn skip(&mut self, receipt: Receipt, last_offset: i64, kind: i8, until: Monotonic) {
        self.lock(receipt, until);
        self.queued.push_back(Acknowledgement { id: None, receipt, last_offset, kind, cohort: None });
    }

    /// Whether a record that the application has not taken is still locked. If not, the session forgets it.
    pub(super) fn keep_if_locked(&mut self, now: Monotonic, receipt: Receipt) -> bool {
        let is_locked = self.lock_of(receipt).is_some_and(|lock| now < lock.until);
        if !is_locked {
            self.unlock(receipt);
        }
        is_locked
    }

    pub(super) fn acknowledge(&mut self, id: Option<AcknowledgeId>, receipt: Receipt, kind: AcknowledgeType) {
        let (last_offset, kind) = (receipt.offset, kind as i8);
        self.queued.push_back(Acknowledgement { id, receipt, last_offset, kind, cohort: None });
    }

    /// Forgets the session and its locks. Acknowledgements in flight fail with `error`.
    pub(super) fn end(&mut self, error: &AcknowledgeError, results: &mut Results) {
        if let Some((_, Call::Acknowledge(sent))) = self.call.take() {
            sent.iter().for_each(|it| it.finish(Err(error.clone()), results));
        }
        self.queued.drain(..).for_each(|it| it.finish(Err(AcknowledgeError::LockLost), results));
        (self.epoch, self.connection) = (OPEN_SESSION_EPOCH, None);
        self.partitions.clear();
        self.locks.clear();
    }

    /// Sends the next request, if one is due.
    pub(super) fn advance(&mut self, now: Now, cluster: &mut Cluster, work: SessionDemand<'_>, results: &mut Results) {
        if !self.is_free() {
            return;
        }
        if self.is_closed() || self.connection != cluster.connection_to(self.node) {
            self.end(&AcknowledgeError::LockLost, results);
        }
        let may_fetch = !work.partitions.is_empty() && !cluster.is_throttled(self.node);
        let closes = work.closes && !self.is_closed();
        let is_fetch_due = |this: &Self| may_fetch && this.fetch_at() <= now.monotonic;
        if !(is_fetch_due(self) || closes || !self.queued.is_empty()) || !cluster.prepare(self.node) {
            return;
        }
        let acknowledgements =
            if is_fetch_due(self) && self.has_acknowledged { Vec::new() } else { self.take_acknowledgements(results) };
        self.has_acknowledged = !acknowledgements.is_empty();
        let target = Target::Node(self.node);
        self.call = if self.has_acknowledged {
            let request = self.acknowledge_request(work.member_id, self.epoch, &acknowledgements);
            Some((cluster.call(now, target, request), Call::Acknowledge(acknowledgements)))
        } else if closes {
            let request = self.acknowledge_request(work.member_id, CLOSE_SESSION_EPOCH, &[]);
            Some((cluster.call(now, target, request), Call::Close))
        } else if is_fetch_due(self) {
            self.connection = cluster.connection_to(self.node);
            let call = Call::Fetch(now.monotonic + work.wait_max + FETCH_GRACE);
            Some((cluster.call(now, target, self.fetch_request(work)), call))
        } else {
            None
        };
    }

    /// The queued acknowledgements that fit into one request. Renewals go by themselves, because a group may refuse them.
    fn take_acknowledgements(&mut self, results: &mut Results) -> Vec<Acknowledgement> {
        let class = |it: &Acknowledgement| (it.kind == ACKNOWLEDGE_RENEW, it.cohort);
        let (mut taken, mut chosen) = (BTreeMap::new(), None);
        while let Some(&next) = self.queued.front() {
            if self.lock_of(next.receipt).is_none() {
                next.finish(Err(AcknowledgeError::LockLost), results);
            } else if *chosen.get_or_insert(class(&next)) == class(&next) && !taken.contains_key(&next.key()) {
                taken.insert(next.key(), next);
            } else {
                break;
            }
            self.queued.pop_front();
        }
        taken.into_values().collect()
    }

    fn acknowledge_request(&self, member: &Str, epoch: i32, sorted: &[Acknowledgement]) -> ShareAcknowledgeRequest {
        let batch = |run: &[Acknowledgement]| AcknowledgementBatch {
            first_offset: run[0].receipt.offset,
            last_offset: run[run.len() - 1].last_offset,
            acknowledge_types: vec![run[0].kind],
        };
        let partition = |all: &[Acknowledgement]| AcknowledgePartition {
            partition_index: all[0].receipt.partition.1,
            acknowledgement_batches: all
                .chunk_by(|one, next| one.kind == next.kind && one.last_offset + 1 == next.receipt.offset)
                .map(batch)
                .collect(),
        };
        let topic = |all: &[Acknowledgement]| AcknowledgeTopic {
            topic_id: all[0].receipt.partition.0,
            partitions: all
                .chunk_by(|one, next| one.receipt.partition == next.receipt.partition)
                .map(partition)
                .collect(),
        };
        ShareAcknowledgeRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(member.clone()),
            share_session_epoch: epoch,
            is_renew_ack: sorted.first().is_some_and(|it| it.kind == ACKNOWLEDGE_RENEW),
            topics: sorted
                .chunk_by(|one, next| one.receipt.partition.0 == next.receipt.partition.0)
                .map(topic)
                .collect(),
        }
    }

    fn fetch_request(&mut self, work: SessionDemand<'_>) -> ShareFetchRequest {
        let partition = |partition_index| ShareFetchPartition { partition_index, ..Default::default() };
        // Name all partitions, because a broker may have dropped one from the session after an error.
        let topics = by_topic(work.partitions.iter())
            .map(|(topic_id, all)| ShareFetchTopic { topic_id, partitions: all.into_iter().map(partition).collect() });
        let forgotten = by_topic(self.partitions.difference(&work.partitions))
            .map(|(topic_id, partitions)| ShareForgottenTopic { topic_id, partitions });
        let max_records = i32::try_from(work.records_max).unwrap_or(i32::MAX);
        let request = ShareFetchRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(work.member_id.clone()),
            share_session_epoch: self.epoch,
            max_wait_ms: if self.locks.is_empty() { milliseconds(work.wait_max) } else { 0 },
            min_bytes: work.config.bytes_min,
            max_bytes: i32::try_from(work.config.fetch_bytes).unwrap_or(i32::MAX),
            max_records,
            batch_size: max_records,
            share_acquire_mode: ACQUIRE_RECORD_LIMIT,
            is_renew_ack: false,
            topics: topics.collect(),
            forgotten_topics_data: forgotten.collect(),
        };
        self.partitions = work.partitions;
        request
    }

    /// Handles the outcome of the call in flight, and returns the response if it succeeded. A returned error is fatal.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        outcome: Result<Response, CallError>,
        results: &mut Results,
    ) -> Result<Option<Response>, GroupError> {
        let (error, fatal) = match outcome {
            Ok(response) => {
                let (code, message) = match &response {
                    Response::ShareFetch(it) => (it.error_code, it.error_message.as_ref()),
                    Response::ShareAcknowledge(it) => (it.error_code, it.error_message.as_ref()),
                    _ => unreachable!("a response is decoded as its request's API"),
                };
                if code.is_ok() {
                    self.process_response(now, &response, results);
                    return Ok(Some(response));
                }
                let is_fatal = !code.is_retriable() && code != ErrorCode::UnknownServerError;
                (acknowledge_error(code), is_fatal.then(|| GroupError::refused(code, message)))
            }
            // Nothing was sent. A broker before Kafka 4.2 cannot renew, but the session and its locks remain.
            Err(CallError::Send(error)) => match self.call.take() {
                Some((_, Call::Acknowledge(sent))) if sent[0].kind == ACKNOWLEDGE_RENEW => {
                    sent.iter().for_each(|it| it.finish(Err(error.clone().into()), results));
                    return Ok(None);
                }
                call => {
                    self.call = call;
                    (error.clone().into(), Some(error.into()))
                }
            },
            Err(error) => (AcknowledgeError::Unconfirmed { last: error.to_string() }, None),
        };
        self.end(&error, results);
        self.not_before = now.monotonic + RETRY_PAUSE;
        fatal.map_or(Ok(None), Err)
    }

    fn process_response(&mut self, now: Now, response: &Response, results: &mut Results) {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        match (self.call.take().expect("a response is handled only while its request is in flight").1, response) {
            (Call::Fetch(_), Response::ShareFetch(response)) => {
                let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                if partitions.all(|it| it.acquired_records.is_empty()) {
                    self.empty_until = now.monotonic + EMPTY_PAUSE;
                }
            }
            (Call::Acknowledge(sent), Response::ShareAcknowledge(response)) => {
                self.process_confirmations(now, &sent, response, results);
            }
            (Call::Close, _) => self.end(&AcknowledgeError::LockLost, results),
            _ => unreachable!("a response is decoded as its request's API"),
        }
    }

    fn process_confirmations(
        &mut self,
        now: Now,
        sent: &[Acknowledgement],
        response: &ShareAcknowledgeResponse,
        results: &mut Results,
    ) {
        let codes: BTreeMap<TopicIdPartition, ErrorCode> = response
            .responses
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|it| ((topic.topic_id, it.partition_index), it.error_code)))
            .collect();
        let until = now.monotonic + lock_duration(response.acquisition_lock_timeout_ms);
        for all in sent.chunk_by(|one, next| one.receipt.partition == next.receipt.partition) {
            let topic_partition = all[0].receipt.partition;
            let code = codes.get(&topic_partition).copied().unwrap_or(ErrorCode::UnknownServerError);
            if code == ErrorCode::InvalidRecordState && self.retry_by_cohort(all) {
                continue;
            }
            for it in all {
                it.finish(if code.is_ok() { Ok(()) } else { Err(acknowledge_error(code)) }, results);
                if it.kind != ACKNOWLEDGE_RENEW {
                    self.unlock(it.receipt);
                } else if code.is_ok() && self.lock_of(it.receipt).is_some() {
                    self.lock(it.receipt, until);
                }
            }
            if code == ErrorCode::NotLeaderOrFollower {
                // Locks are the memory of one leader.
                self.locks.retain(|(locked, _), _| *locked != topic_partition);
            }
        }
    }

    /// One expired lock fails all acknowledgements of its partition in a request. If their locks differ in age, this
    /// queues them again, to be sent apart.
    fn retry_by_cohort(&mut self, refused: &[Acknowledgement]) -> bool {
        let with_cohort = |it: &Acknowledgement| {
            let cohort = Some(self.lock_of(it.receipt).map(|lock| lock.until).unwrap_or_default());
            Acknowledgement { cohort, ..*it }
        };
        let mut again: Vec<_> = refused.iter().map(with_cohort).collect();
        again.sort_by_key(|it| it.cohort);
        let differ = again[0].cohort != again[again.len() - 1].cohort;
        if differ {
            again.into_iter().for_each(|it| self.queued.push_front(it));
        }
        differ
    }

    fn lock_of(&self, receipt: Receipt) -> Option<Lock> {
        self.locks.get(&(receipt.partition, receipt.offset)).filter(|lock| lock.fetch == receipt.fetch).copied()
    }

    fn unlock(&mut self, receipt: Receipt) {
        if self.lock_of(receipt).is_some() {
            self.locks.remove(&(receipt.partition, receipt.offset));
        }
    }
}

pub(super) fn lock_duration(timeout_ms: i32) -> Duration {
    Duration::from_millis(timeout_ms.try_into().unwrap_or(0)).max(LOCK_MIN)
}

fn acknowledge_error(code: ErrorCode) -> AcknowledgeError {
    match code {
        ErrorCode::InvalidRecordState | ErrorCode::ShareSessionNotFound | ErrorCode::InvalidShareSessionEpoch => {
            AcknowledgeError::LockLost
        }
        code if code.is_retriable() || code == ErrorCode::UnknownServerError => {
            AcknowledgeError::Unconfirmed { last: code.to_string() }
        }
        code => AcknowledgeError::Refused(code),
    }
}

fn by_topic<'a>(
    topic_partitions: impl Iterator<Item = &'a TopicIdPartition>,
) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    let mut topics: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
    topic_partitions.for_each(|(topic, partition)| topics.entry(*topic).or_default().push(*partition));
    topics.into_iter()
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::share_acknowledge::{ShareAcknowledgePartitionData, ShareAcknowledgeTopicResponse};

    use super::*;

    #[test]
    fn an_expired_lock_fails_only_the_acknowledgements_of_its_own_fetch() {
        let (mut session, mut results) = (Session::new(1, &"g".into()), Results::new());
        for (offset, fetch) in [(0, 1), (1, 1), (2, 2), (3, 2)] {
            let receipt = Receipt { node: 1, partition: (Uuid::ZERO, 0), offset, fetch };
            session.lock(receipt, Monotonic(fetch));
            session.acknowledge(Some(AcknowledgeId(offset as u64)), receipt, AcknowledgeType::Accept);
        }
        while !session.queued.is_empty() {
            let sent = session.take_acknowledgements(&mut results);
            let has_expired = sent.iter().any(|it| it.receipt.fetch == 1);
            let error_code = if has_expired { ErrorCode::InvalidRecordState } else { ErrorCode::None };
            let partitions = vec![ShareAcknowledgePartitionData { error_code, ..Default::default() }];
            let responses = vec![ShareAcknowledgeTopicResponse { partitions, ..Default::default() }];
            let response = ShareAcknowledgeResponse { responses, ..Default::default() };
            session.process_confirmations(Now::default(), &sent, &response, &mut results);
        }
        let results: Vec<_> = BTreeMap::from_iter(results).into_values().collect();
        assert_eq!(results, [Err(AcknowledgeError::LockLost), Err(AcknowledgeError::LockLost), Ok(()), Ok(())]);
        assert!(session.locks.is_empty());
    }
}
