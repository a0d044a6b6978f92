//! A member of a share group (KIP-932), which gets single records from a queue and acknowledges each of them.
//!
//! Owns the membership, a share session for each broker, and the records that the application has not taken yet.
//! Invariant: a record is accepted or rejected only if the application says so, and every acknowledgement of the
//! application gets exactly one result. Records are fetched only while the application waits for one, and only as many
//! as it takes in a moment, because other members cannot get them meanwhile.

mod acquired;
mod pace;
mod session;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{Response, ShareAcknowledgeResponse, ShareFetchResponse, share_acknowledge as types},
    wire::{Str, Uuid},
};

use self::{
    acquired::Acquired,
    pace::Pace,
    session::{Results, Session, TopicIdPartition},
};
use crate::{
    cluster::{CallError, Cluster, ClusterConfig},
    connection::RequestError,
    consumer::{ConsumeError, ConsumedRecord, ConsumerConfig, PartitionError},
    group::{Coordinator, GroupError, Heartbeats},
    io::{Effects, Input, Monotonic, Now},
};

/// The time limit for closing. If it passes, the brokers release the records when the connections close.
const CLOSE_MAX: Duration = Duration::from_secs(15);
/// The pause of a partition whose leader is unknown or has refused a fetch.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long an idle member takes to ask all brokers, if it asks one at a time.
const ROUND_MAX: Duration = Duration::from_millis(300);
/// How long it does so after a single record that has failed before. Brokers deliver last attempts in this way.
const ISOLATION: Duration = Duration::from_secs(2);

/// The settings of a share group's member. Locks, attempts and the start offset are configurations of the group.
#[derive(Clone, Debug)]
pub struct ShareConfig {
    /// Kafka's `group.id`.
    pub group: Str,
    /// The subscribed topics, by name.
    pub topics: BTreeSet<Str>,
    /// The most records that one fetch acquires. The consumer asks for fewer if the application is slow.
    pub records_max: usize,
    /// If the application neither takes nor acknowledges a record for this long, the member leaves the group, so that
    /// others get its partitions. It rejoins when the application asks for a record.
    pub processing_time_max: Duration,
}

impl ShareConfig {
    /// Up to 500 records per fetch, and five minutes of processing time.
    pub fn new<'a>(group: &str, topics: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            group: group.into(),
            topics: topics.into_iter().map(Str::from).collect(),
            records_max: 500,
            processing_time_max: Duration::from_secs(300),
        }
    }
}

/// A record that is locked for this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedRecord {
    /// The same for every delivery.
    pub record: ConsumedRecord,
    /// 1 for the first attempt.
    pub delivery_count: u16,
    /// Identifies this delivery in an acknowledgement.
    pub receipt: Receipt,
}

/// Identifies one delivery of a record, for [`ShareConsumer::acknowledge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    node: i32,
    partition: TopicIdPartition,
    offset: i64,
    /// The number of the fetch that acquired the record.
    fetch: u64,
}

/// What an acknowledgement says about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum AcknowledgeType {
    /// It was processed.
    Accept = types::ACKNOWLEDGE_ACCEPT,
    /// This attempt has failed. The record is delivered again, until the group's limit of attempts.
    Release = types::ACKNOWLEDGE_RELEASE,
    /// It cannot be processed. It becomes a dead letter if the group has a topic for those.
    Reject = types::ACKNOWLEDGE_REJECT,
    /// It is still being processed, so its lock starts again.
    Renew = types::ACKNOWLEDGE_RENEW,
}

/// Identifies an acknowledgement. Later ones have higher ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AcknowledgeId(pub u64);

/// Why an acknowledgement was not confirmed. The record may be delivered again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AcknowledgeError {
    /// The lock has expired, or ended with the connection. The acknowledgement had no effect. A renewal also fails in
    /// this way if the group does not allow renewals.
    #[error("the record is no longer locked for this member")]
    LockLost,
    /// The broker failed or stopped leading the partition. The acknowledgement may have taken effect.
    #[error("the broker did not confirm it: {last}")]
    Unconfirmed {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The broker returned an error code that is not retried.
    #[error(transparent)]
    Refused(ErrorCode),
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Open,
    Closing { until: Monotonic },
    Closed,
}

/// A member of a share group, without I/O.
#[derive(Debug)]
pub struct ShareConsumer {
    config: ShareConfig,
    fetching: ConsumerConfig,
    cluster: Cluster,
    coordinator: Coordinator,
    membership: Heartbeats,
    /// The assigned partitions, each with the earliest time of its next fetch.
    assignment: BTreeMap<(Str, i32), Monotonic>,
    /// The topics that were fetched.
    names: BTreeMap<Uuid, Str>,
    sessions: BTreeMap<i32, Session>,
    fetches: u64,
    /// The records that the application has not taken.
    waiting: VecDeque<SharedRecord>,
    /// When to renew the locks of `waiting`, and how long they last.
    renewal: Option<(Monotonic, Duration)>,
    pace: Pace,
    /// When the application last took or acknowledged a record. `None` while it waits for one.
    active_at: Option<Monotonic>,
    /// The application has asked for a record, and none has arrived since.
    is_wanted: bool,
    wanted_at: Monotonic,
    /// Until then it asks one broker at a time, however quick the application is.
    isolates_until: Monotonic,
    /// The broker that was last asked alone.
    last_single_broker: i32,
    next_id: u64,
    results: Results,
    errors: VecDeque<PartitionError>,
    failure: Option<GroupError>,
    lifecycle: Lifecycle,
    polled: Monotonic,
    changed: bool,
}

impl ShareConsumer {
    /// Of `fetching`, only the sizes, `wait_max`, `check_crc`, `rack` and `retry_pause_max` apply.
    pub fn new(cluster: ClusterConfig, fetching: ConsumerConfig, config: ShareConfig) -> Self {
        assert!(fetching.wait_max < cluster.request_timeout, "wait_max must be shorter than request_timeout");
        let mut cluster = Cluster::new(cluster);
        config.topics.iter().for_each(|topic| cluster.want_topic(topic));
        Self {
            coordinator: Coordinator::new(config.group.clone()),
            membership: Heartbeats::new(config.group.clone(), config.topics.clone(), fetching.rack.as_deref(), None),
            pace: Pace::new(config.records_max),
            config,
            fetching,
            cluster,
            assignment: BTreeMap::new(),
            names: BTreeMap::new(),
            sessions: BTreeMap::new(),
            fetches: 0,
            waiting: VecDeque::new(),
            renewal: None,
            active_at: None,
            is_wanted: false,
            wanted_at: Monotonic::default(),
            isolates_until: Monotonic::default(),
            last_single_broker: -1,
            next_id: 0,
            results: Results::new(),
            errors: VecDeque::new(),
            failure: None,
            lifecycle: Lifecycle::Open,
            polled: Monotonic::default(),
            changed: true,
        }
    }

    /// The settings that are in effect.
    pub fn config(&self) -> &ShareConfig {
        &self.config
    }

    /// The partitions that this member fetches from. Other members may have them too.
    pub fn assignment(&self) -> impl Iterator<Item = (&Str, i32)> {
        self.assignment.keys().map(|(topic, partition)| (topic, *partition))
    }

    /// Why the last request to the coordinator failed, for error messages.
    pub fn last_failure(&self) -> Option<&str> {
        self.coordinator.last_failure().or_else(|| self.membership.last_failure())
    }

    /// The fatal error that closes this consumer, if any.
    pub fn failure(&self) -> Option<&GroupError> {
        self.failure.as_ref()
    }

    /// The next error of a partition. The consumer tries the partition again after a pause.
    pub fn next_error(&mut self) -> Option<PartitionError> {
        self.errors.pop_front()
    }

    /// The next record, which the caller must acknowledge. If there is none, the consumer fetches more.
    pub fn next_record(&mut self, now: Now) -> Option<SharedRecord> {
        let record = self.next_fetched(now);
        if record.is_none() && !self.is_wanted {
            (self.is_wanted, self.active_at, self.changed) = (true, None, true);
            self.wanted_at = now.monotonic;
            self.pace.end(now.monotonic);
        }
        record
    }

    /// Tells that the next request of the application is for a batch of this many records.
    pub(crate) fn set_batch_max(&mut self, count: usize) {
        self.pace.set_batch_max(count);
    }

    /// As [`ShareConsumer::next_record`], but causes no fetch.
    pub fn next_fetched(&mut self, now: Now) -> Option<SharedRecord> {
        while let Some(record) = self.waiting.pop_front() {
            let session = self.sessions.get_mut(&record.receipt.node).expect("sessions are never removed");
            if session.keep_if_locked(now.monotonic, record.receipt) {
                self.pace.count();
                self.active_at = Some(now.monotonic);
                return Some(record);
            }
        }
        None
    }

    /// Queues an acknowledgement. [`ShareConsumer::next_acknowledged`] returns its result.
    pub fn acknowledge(&mut self, now: Now, receipt: Receipt, kind: AcknowledgeType) -> AcknowledgeId {
        self.next_id += 1;
        let id = AcknowledgeId(self.next_id);
        self.active_at = self.active_at.map(|_| now.monotonic);
        match self.sessions.get_mut(&receipt.node).filter(|_| self.lifecycle != Lifecycle::Closed) {
            Some(session) => {
                // Otherwise the response to the call in flight causes the next poll.
                self.changed |= session.is_free();
                session.acknowledge(Some(id), receipt, kind);
            }
            None => {
                self.results.push_back((id, Err(AcknowledgeError::LockLost)));
                self.changed = true;
            }
        }
        id
    }

    /// The result of an acknowledgement. After `Ok` for an accept or a reject, the record is never delivered again.
    pub fn next_acknowledged(&mut self) -> Option<(AcknowledgeId, Result<(), AcknowledgeError>)> {
        self.results.pop_front()
    }

    /// Sends the queued acknowledgements, releases all other records, and leaves the group.
    pub fn close(&mut self, now: Now) {
        if self.lifecycle == Lifecycle::Open {
            (self.lifecycle, self.changed) = (Lifecycle::Closing { until: now.monotonic + CLOSE_MAX }, true);
            self.waiting.clear();
            self.assignment.clear();
            self.membership.leave();
        }
    }

    /// Whether there is nothing left to do after `close`, or after a fatal error.
    pub fn is_closed(&self) -> bool {
        self.lifecycle == Lifecycle::Closed
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    /// Must be called after every input, whenever [`ShareConsumer::wants_poll`], and at the next deadline.
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now.monotonic;
        self.cluster.poll(now, effects);
        loop {
            self.process_responses(now);
            self.advance(now);
            self.cluster.poll(now, effects);
            // Calls that cannot be sent fail at once and need another iteration.
            if !self.cluster.has_responses() {
                break;
            }
        }
        self.changed = false;
    }

    /// Whether a change since the last `poll` needs another one before [`ShareConsumer::next_deadline`].
    pub fn wants_poll(&self) -> bool {
        self.changed
    }

    /// When to call `poll` again if no input arrives; `None` if no timer is set.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let timers = [
            self.coordinator.next_deadline(),
            self.membership.next_deadline(self.polled),
            self.renewal.map(|(at, _)| at),
            self.active_at.map(|at| at + self.config.processing_time_max),
            if let Lifecycle::Closing { until } = self.lifecycle { Some(until) } else { None },
        ];
        let pauses = self.assignment.values().copied().chain(self.sessions.values().map(Session::fetch_at));
        let pauses = pauses.chain(self.sessions.values().filter_map(Session::overdue_at));
        let own_deadlines = timers.into_iter().flatten().chain(pauses.filter(|_| self.is_wanted));
        own_deadlines.filter(|at| *at > self.polled).chain(self.cluster.next_deadline()).min()
    }

    fn advance(&mut self, now: Now) {
        if self.lifecycle == Lifecycle::Closed {
            return;
        }
        if self.lifecycle == Lifecycle::Open {
            self.follow_group(now);
            self.renew_waiting(now);
        }
        self.membership.advance(now, &mut self.cluster, &mut self.coordinator);
        self.advance_sessions(now);
        if let Lifecycle::Closing { until } = self.lifecycle {
            let is_done = self.membership.has_left() && self.sessions.values().all(Session::is_closed);
            if is_done || until <= now.monotonic {
                let error = AcknowledgeError::Unconfirmed { last: "it did not respond in time".to_owned() };
                self.sessions.values_mut().for_each(|session| session.end(&error, &mut self.results));
                self.lifecycle = Lifecycle::Closed;
            }
        }
    }

    fn advance_sessions(&mut self, now: Now) {
        let mut wanted = if self.is_wanted { self.partitions_by_leader(now) } else { BTreeMap::new() };
        for node in wanted.keys() {
            self.sessions.entry(*node).or_insert_with(|| Session::new(*node, &self.config.group));
        }
        // The record of a second broker would wait behind a slow job, or lose its last attempt to one that crashes.
        let fetches_from_one =
            wanted.len() > 1 && (self.pace.limit() < wanted.len() || now.monotonic < self.isolates_until);
        let mut wait_max = self.fetching.wait_max;
        if fetches_from_one {
            // The first rounds are quick, so that brokers without records hardly delay a backlog.
            let wait = now.monotonic.since(self.wanted_at).min(ROUND_MAX) / wanted.len() as u32;
            wait_max = wait_max.min(wait.max(Duration::from_millis(1)));
        }
        let is_fetching = |session: &Session| session.overdue_at() > Some(now.monotonic);
        let mut may_fetch = !(fetches_from_one && self.sessions.values().any(is_fetching));
        let mut sessions = Vec::from_iter(&mut self.sessions);
        sessions.sort_by_key(|(node, _)| **node <= self.last_single_broker);
        for (node, session) in sessions {
            let work = session::SessionDemand {
                member_id: self.membership.member_id(),
                partitions: wanted.remove(node).filter(|_| may_fetch).unwrap_or_default(),
                records_max: self.pace.limit(),
                wait_max,
                config: &self.fetching,
                closes: self.lifecycle != Lifecycle::Open,
            };
            session.advance(now, &mut self.cluster, work, &mut self.results);
            if fetches_from_one && is_fetching(session) {
                (may_fetch, self.last_single_broker) = (false, *node);
            }
        }
    }

    /// Takes new assignments, and stays in the group only while the application works.
    fn follow_group(&mut self, now: Now) {
        if !self.is_wanted {
            self.active_at.get_or_insert(now.monotonic);
        }
        if self.active_at.is_some_and(|at| at + self.config.processing_time_max <= now.monotonic) {
            self.membership.leave();
            self.assignment.clear();
        } else {
            self.membership.resume_membership();
        }
        while let Some(assignment) = self.membership.next_assignment() {
            self.assignment = assignment.into_iter().map(|partition| (partition, Monotonic::default())).collect();
        }
    }

    /// Keeps the records locked that wait behind a slow one. They would otherwise use up attempts without being tried.
    fn renew_waiting(&mut self, now: Now) {
        let Some((_, lock)) = self.renewal.take_if(|(at, _)| *at <= now.monotonic) else { return };
        let is_active = self.active_at.is_some_and(|at| now.monotonic.since(at) < lock);
        self.waiting.retain(|SharedRecord { receipt, .. }| {
            let session = self.sessions.get_mut(&receipt.node).expect("sessions are never removed");
            let is_locked = session.keep_if_locked(now.monotonic, *receipt);
            if is_locked && is_active {
                session.acknowledge(None, *receipt, AcknowledgeType::Renew);
            }
            is_locked
        });
        self.renewal = (!self.waiting.is_empty()).then(|| (now.monotonic + lock / 2, lock));
    }

    fn partitions_by_leader(&mut self, now: Now) -> BTreeMap<i32, BTreeSet<TopicIdPartition>> {
        let mut leaders: BTreeMap<i32, BTreeSet<TopicIdPartition>> = BTreeMap::new();
        for ((topic, partition), not_before) in self.assignment.iter_mut().filter(|(_, at)| **at <= now.monotonic) {
            if let Some(leader) = self.cluster.metadata().partition_leader(topic, *partition) {
                self.names.entry(leader.topic_id).or_insert_with(|| topic.clone());
                leaders.entry(leader.node).or_default().insert((leader.topic_id, *partition));
            } else {
                *not_before = now.monotonic + RETRY_PAUSE;
                self.cluster.refresh_metadata();
            }
        }
        leaders
    }

    fn process_responses(&mut self, now: Now) {
        while let Some((call, outcome)) = self.cluster.next_response() {
            let result = if self.coordinator.awaits(call) {
                self.coordinator.handle_response(now, &mut self.cluster, outcome)
            } else if self.membership.awaits(call) {
                let change =
                    self.membership.handle_response(now, &mut self.cluster, &mut self.coordinator, call, outcome);
                change.map(|lost| lost.into_iter().for_each(|_| self.assignment.clear()))
            } else if let Some((&node, _)) = self.sessions.iter().find(|(_, session)| session.awaits(call)) {
                self.handle_session_response(now, node, outcome)
            } else {
                // The call was abandoned.
                Ok(())
            };
            if let Err(error) = result {
                self.failure.get_or_insert(error);
                self.close(now);
            }
        }
    }

    fn handle_session_response(
        &mut self,
        now: Now,
        node: i32,
        outcome: Result<Response, CallError>,
    ) -> Result<(), GroupError> {
        let session = self.sessions.get_mut(&node).expect("a broker with a request in flight has a share session");
        match session.handle_response(now, outcome, &mut self.results)? {
            Some(Response::ShareFetch(response)) => self.take_records(now, node, response),
            Some(Response::ShareAcknowledge(response)) => self.process_leaders(response),
            Some(_) => unreachable!("a response is decoded as its request's API"),
            None => self.cluster.refresh_metadata(),
        }
        Ok(())
    }

    fn process_leaders(&mut self, response: ShareAcknowledgeResponse) {
        for topic in &response.responses {
            let Some(name) = self.names.get(&topic.topic_id) else { continue };
            for it in topic.partitions.iter().filter(|it| it.error_code == ErrorCode::NotLeaderOrFollower) {
                self.cluster.learn_leader(name, it.partition_index, &it.current_leader, &response.node_endpoints);
            }
        }
    }

    fn take_records(&mut self, now: Now, node: i32, response: ShareFetchResponse) {
        let session = self.sessions.get_mut(&node).expect("a broker with a request in flight has a share session");
        let lock = session::lock_duration(response.acquisition_lock_timeout_ms);
        self.fetches += 1;
        for topic in response.responses {
            let Some(name) = self.names.get(&topic.topic_id) else { continue };
            for data in topic.partitions {
                let (partition, code) = (data.partition_index, data.error_code);
                let mut error = (code.is_error() && !code.is_retriable()).then_some(ConsumeError::Refused(code));
                let has_moved = code == ErrorCode::NotLeaderOrFollower
                    && self.cluster.learn_leader(name, partition, &data.current_leader, &response.node_endpoints);
                if code.is_ok() {
                    let Acquired { records, skipped, damage } =
                        Acquired::decode(name, topic.topic_id, data, &self.fetching);
                    let receipt =
                        |offset| Receipt { node, partition: (topic.topic_id, partition), offset, fetch: self.fetches };
                    for (offsets, kind) in skipped {
                        session.skip(receipt(*offsets.start()), *offsets.end(), kind, now.monotonic + lock);
                    }
                    for (record, delivery_count) in records {
                        let receipt = receipt(record.offset);
                        session.lock(receipt, now.monotonic + lock);
                        self.waiting.push_back(SharedRecord { record, delivery_count, receipt });
                    }
                    error = damage;
                } else {
                    self.cluster.refresh_metadata();
                }
                if let Some(not_before) = self.assignment.get_mut(&(name.clone(), partition)) {
                    match error {
                        Some(_) => *not_before = now.monotonic + self.fetching.retry_pause_max,
                        None if code.is_error() && !has_moved => *not_before = now.monotonic + RETRY_PAUSE,
                        None => {}
                    }
                }
                let error = error.map(|error| PartitionError { topic: name.clone(), partition, error });
                self.errors.extend(error.filter(|error| !self.errors.contains(error)));
            }
        }
        if self.lifecycle != Lifecycle::Open {
            self.waiting.clear();
        } else if !self.waiting.is_empty() {
            if std::mem::take(&mut self.is_wanted) {
                if self.waiting.len() == 1 && self.waiting[0].delivery_count > 1 {
                    self.isolates_until = now.monotonic + ISOLATION;
                }
                self.pace.begin(now.monotonic);
                (self.active_at, self.renewal) = (Some(now.monotonic), None);
            }
            self.renewal.get_or_insert((now.monotonic + lock / 2, lock));
        }
    }
}
