//! The producer: batches records by partition, sends them to the leaders with retries, and reports each result.
//!
//! Owns the topics' partitions, the memory that records may take, the producer identity and the requests in flight.
//! Invariant: every record that was taken has exactly one result. With idempotence (the default) an acknowledged
//! record is in the log once, and acknowledged records of a partition are in the order of `send`; a failure says
//! whether the record may be in the log. Without idempotence a retry may write a record again, or behind later ones.

mod config;
mod identity;
mod partition;
mod partitioner;
mod record;
mod results;
mod transaction;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ProduceRequest, ProduceResponse, Response,
        produce::{PartitionProduceData, TopicProduceData},
    },
    records::{BatchBuilder, BatchKind, HEADER_BYTES},
    wire::Str,
};

pub(crate) use self::{config::IN_FLIGHT_LIMIT, transaction::END_TXN_VERSION_MIN};
pub use self::{
    config::{Acks, ProducerConfig},
    partitioner::partition_of_key,
    record::{Delivered, FailureReason, Outcome, ProduceFailure, ProducerRecord, RecordHeader, SendError, SendId},
    transaction::{TransactionConfig, TransactionError, TransactionalProducer},
};
use self::{
    identity::IdentityState,
    partition::{Attempt, Partition},
    partitioner::Sticky,
    record::{Unpartitioned, has_condition},
    results::{Accepted, Finished, Results, Written},
};
use crate::{
    cluster::{CallError, CallId, Cluster, ClusterConfig, Target},
    io::{Effects, Input, Monotonic, Now, milliseconds},
};

/// The memory overhead of a record whose partition has not been chosen yet.
const UNPARTITIONED_OVERHEAD_BYTES: usize = size_of::<Unpartitioned>();
/// The interval between metadata requests for an unknown topic.
const PAUSE_FOR_TOPIC: Duration = Duration::from_millis(100);
/// Records fail once their topic or partition is missing this long. Kafka reports topics in creation as unknown.
const MISSING_TIMEOUT: Duration = Duration::from_secs(1);

/// An index into [`Producer::partitions`].
type Slot = usize;

#[derive(Debug, Default)]
struct Topic {
    slots: BTreeMap<i32, Slot>,
    /// 0 while unknown.
    partition_count: i32,
    /// The highest partition count ever seen. A deleted topic may be created again with that many partitions.
    partition_count_max: i32,
    sticky: Sticky,
    /// Records that wait for the partition count, and all records sent after them.
    unpartitioned: VecDeque<(Monotonic, Unpartitioned)>,
    /// When a Metadata response first reported the topic as unknown. Auto-creation may have begun then.
    missing_since: Option<Monotonic>,
    /// When to refresh the metadata of an unknown topic.
    metadata_refresh_due: Monotonic,
}

#[derive(Debug)]
struct InFlight {
    node: i32,
    slots: Vec<Slot>,
}

/// A producer without I/O.
#[derive(Debug)]
pub struct Producer {
    config: ProducerConfig,
    cluster: Cluster,
    identity: IdentityState,
    /// Set by a [`TransactionalProducer`], which owns the identity then.
    transactional_id: Option<Str>,
    /// The outcomes of the transactional producer's calls.
    transaction_outcomes: VecDeque<(CallId, Result<Response, CallError>)>,
    topics: BTreeMap<Str, Topic>,
    partitions: Vec<Partition>,
    /// The next wake-up of each partition.
    timers: BTreeSet<(Monotonic, Slot)>,
    /// Partitions that may have something to send.
    due: BTreeSet<Slot>,
    /// The round-robin position among the partitions that are due.
    turn: Slot,
    calls: BTreeMap<CallId, InFlight>,
    in_flight: BTreeMap<i32, usize>,
    held_bytes: usize,
    results: Results,
    next_id: u64,
    /// Records before this id do not linger.
    flushed: SendId,
    metadata_generation: u64,
    polled: Monotonic,
    /// See [`Producer::wants_poll`].
    changed: bool,
}

impl Producer {
    /// Starts without connections or metadata. Nothing is sent before the first `poll`.
    pub fn new(cluster: ClusterConfig, config: ProducerConfig) -> Self {
        assert!(
            (1..=IN_FLIGHT_LIMIT).contains(&config.in_flight_max),
            "ProducerConfig::in_flight_max must be between 1 and 5"
        );
        Self {
            identity: IdentityState::new(&config),
            cluster: {
                let mut cluster = Cluster::new(cluster);
                if config.create_topics {
                    cluster.create_topics();
                }
                cluster
            },
            config,
            transactional_id: None,
            transaction_outcomes: VecDeque::new(),
            topics: BTreeMap::new(),
            partitions: Vec::new(),
            timers: BTreeSet::new(),
            due: BTreeSet::new(),
            turn: 0,
            calls: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            held_bytes: 0,
            results: Results::default(),
            next_id: 0,
            flushed: SendId(0),
            metadata_generation: 0,
            polled: Monotonic::default(),
            changed: true,
        }
    }

    /// The settings that are in effect.
    pub fn config(&self) -> &ProducerConfig {
        &self.config
    }

    /// Its connections and cached metadata.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Buffers a record, which `poll` sends. Starts tracking the metadata of a new topic.
    ///
    /// # Errors
    /// Fails if the record is invalid or too large, or the buffer is full. It then gets no id and no result.
    pub fn send(&mut self, now: Now, record: ProducerRecord<'_>) -> Result<SendId, SendError> {
        let bytes = BatchBuilder::record_bytes_max(record.key, record.value, record.headers);
        let bytes_max = self.config.request_bytes;
        if HEADER_BYTES + bytes > bytes_max {
            return Err(SendError::RecordTooLarge { bytes, bytes_max });
        }
        if self.held_bytes > 0 && self.held_bytes + bytes > self.config.buffer_bytes {
            return Err(SendError::QueueFull);
        }
        if let Some(partition) = record.partition.filter(|partition| *partition < 0) {
            return Err(SendError::InvalidPartition(partition));
        }
        if self.config.acks == Acks::None && has_condition(record.headers) {
            return Err(SendError::ConditionWithoutAcks);
        }
        if !self.topics.contains_key(record.topic) {
            self.learn_topic(now, record.topic);
        }
        let topic = self.topics.get_mut(record.topic).expect("a topic is tracked before its records are buffered");
        let id = SendId(self.next_id);
        let timestamp = record.timestamp.unwrap_or(now.wall_ms);
        let partition = match (record.partition, record.key) {
            // A record with an explicit partition also queues, or it could overtake an earlier unplaced record.
            (partition, _) if partition.is_none() && topic.partition_count == 0 || !topic.unpartitioned.is_empty() => {
                let charge = bytes + UNPARTITIONED_OVERHEAD_BYTES;
                topic.unpartitioned.push_back((now.monotonic, Unpartitioned::new(id, &record, timestamp, charge)));
                self.held_bytes += charge;
                self.next_id += 1;
                self.changed = true;
                return Ok(id);
            }
            (Some(partition), _) => partition,
            (None, Some(key)) => partition_of_key(key, topic.partition_count),
            (None, None) => {
                let metadata = self.cluster.metadata();
                let has_leader = |partition| metadata.leader(record.topic, partition).is_some();
                topic.sticky.choose(topic.partition_count, bytes, self.config.batch_bytes, has_leader)
            }
        };
        let slot = self.slot(record.topic, partition);
        let charge = self.partitions[slot].append(
            now,
            &self.config,
            id,
            timestamp,
            record.key,
            record.value,
            record.headers,
            bytes,
        )?;
        self.held_bytes += charge;
        self.next_id += 1;
        self.note(now, slot);
        Ok(id)
    }

    /// The next result of a record, in completion order.
    pub fn next_result(&mut self) -> Option<(SendId, Result<Delivered, ProduceFailure>)> {
        let (id, result, freed) = self.results.take()?;
        self.held_bytes -= freed;
        Some((id, result))
    }

    /// Makes all buffered records due, without lingering.
    pub fn flush(&mut self, now: Now) {
        self.flushed = self.next_id();
        for slot in 0..self.partitions.len() {
            self.partitions[slot].flush();
            self.note(now, slot);
        }
    }

    /// The number of the next record.
    pub fn next_id(&self) -> SendId {
        SendId(self.next_id)
    }

    /// Whether every accepted record has a result, read or not.
    pub fn is_idle(&self) -> bool {
        self.partitions.iter().all(Partition::is_empty)
            && self.topics.values().all(|topic| topic.unpartitioned.is_empty())
    }

    /// Bytes of memory that records and results take, out of [`ProducerConfig::buffer_bytes`].
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Fails all records. Records in flight get an unknown outcome.
    pub fn abort(&mut self) {
        self.calls.clear();
        self.in_flight.clear();
        self.due.clear();
        for partition in &mut self.partitions {
            partition.abort(&mut self.results);
        }
        let closed = ProduceFailure { outcome: Outcome::NotWritten, reason: FailureReason::Closed };
        for (name, topic) in &mut self.topics {
            for (_, record) in topic.unpartitioned.drain(..) {
                self.results.push(unpartitioned_failure(name, &record, closed.clone()));
            }
        }
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    /// Must be called after every mutating method, and at [`Producer::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now.monotonic;
        self.cluster.poll(now, effects);
        self.process_responses(now);
        while let Some(&(at, slot)) = self.timers.first()
            && at <= now.monotonic
        {
            let gone = self.partitions[slot].wake(now, &self.config, &self.cluster, &mut self.results);
            gone.into_iter().for_each(|identity| self.identity.give_up(identity));
            self.note(now, slot);
        }
        self.assign_partitions(now);
        if self.identity.is_missing() && !self.due.is_empty() {
            self.identity.poll(now, &mut self.cluster);
        }
        loop {
            let mut any = false;
            while self.send_due(now) {
                any = true;
            }
            self.cluster.poll(now, effects);
            self.process_responses(now);
            if self.config.acks == Acks::None {
                self.complete_without_acks(now);
            }
            // Calls that ended at once may have made room for more requests.
            if !any {
                break;
            }
        }
        self.changed = false;
    }

    /// Whether a change needs a `poll` before [`Producer::next_deadline`]. Appending to a lingering batch does not.
    pub fn wants_poll(&self) -> bool {
        self.changed
    }

    /// When to call `poll` if no input arrives.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let cluster = self.cluster.next_deadline();
        let partitions = self.timers.first().map(|&(at, _)| at);
        let unpartitioned = self.topics.values().filter_map(|topic| {
            let &(oldest, _) = topic.unpartitioned.front()?;
            Some((oldest + self.config.delivery_timeout).min(topic.metadata_refresh_due))
        });
        let identity = if self.due.is_empty() { None } else { self.identity.next_deadline(self.polled) };
        [cluster, partitions, unpartitioned.min(), identity].into_iter().flatten().min()
    }

    fn learn_topic(&mut self, now: Now, name: &str) {
        let name = Str::from(name);
        self.cluster.want_topic(&name);
        let partition_count = known_partitions(&self.cluster, &name);
        let metadata_refresh_due = now.monotonic + PAUSE_FOR_TOPIC;
        let topic =
            Topic { partition_count, partition_count_max: partition_count, metadata_refresh_due, ..Topic::default() };
        self.topics.insert(name, topic);
    }

    fn slot(&mut self, topic: &str, index: i32) -> Slot {
        let (name, known) = {
            let topic = self.topics.get_mut(topic).expect("a topic is tracked before its records are buffered");
            (topic.slots.get(&index).copied(), &mut topic.slots)
        };
        if let Some(slot) = name {
            return slot;
        }
        let slot = self.partitions.len();
        known.insert(index, slot);
        let (name, _) = self.topics.get_key_value(topic).expect("the producer never removes a tracked topic");
        let kind = if self.transactional_id.is_some() { BatchKind::Transactional } else { BatchKind::Plain };
        self.partitions.push(Partition::new(name.clone(), index, kind));
        slot
    }

    /// Updates a partition's entries in `timers` and `due`.
    fn note(&mut self, now: Now, slot: Slot) {
        let partition = &mut self.partitions[slot];
        if partition.is_due() {
            self.changed |= self.due.insert(slot);
        }
        let next = partition.next_wake(now, &self.config);
        if next != partition.timer {
            self.changed = true;
            partition.timer.take().into_iter().for_each(|at| {
                self.timers.remove(&(at, slot));
            });
            next.into_iter().for_each(|at| {
                self.timers.insert((at, slot));
            });
            partition.timer = next;
        }
    }

    /// Finds partitions for records once the number of partitions is known.
    fn assign_partitions(&mut self, now: Now) {
        if self.metadata_generation != self.cluster.metadata_generation() {
            self.metadata_generation = self.cluster.metadata_generation();
            self.follow_metadata(now);
        }
        let waiting = self.topics.iter().filter(|(_, topic)| !topic.unpartitioned.is_empty());
        let waiting: Vec<Str> = waiting.map(|(name, _)| name.clone()).collect();
        for name in waiting {
            let topic = self.topics.get_mut(&name).expect("the producer never removes a tracked topic");
            let error = self.cluster.metadata().topics.get(&name).map_or(ErrorCode::None, |topic| topic.error);
            if topic.partition_count > 0 {
                let records = std::mem::take(&mut topic.unpartitioned);
                records.into_iter().for_each(|(_, record)| self.assign_partition(now, &name, record));
                continue;
            }
            let is_final = error.is_error() && !error.is_retriable() && error != ErrorCode::TopicAuthorizationFailed;
            let refusal = refusal(&self.cluster, &name);
            let refusal = refusal.or_else(|| is_final.then_some(FailureReason::Refused { error, message: None }));
            let timeout = self.config.delivery_timeout;
            while let Some(&(since, _)) = topic.unpartitioned.front()
                && (refusal.is_some() || since + timeout <= now.monotonic)
            {
                let (_, record) =
                    topic.unpartitioned.pop_front().expect("the queue of unpartitioned records is not empty");
                let reason = if let Some(refusal) = &refusal {
                    refusal.clone()
                } else if error.is_error() {
                    FailureReason::TimedOut { last: error.to_string() }
                } else {
                    FailureReason::TimedOut { last: self.cluster.last_failure().to_owned() }
                };
                let failure = ProduceFailure { outcome: Outcome::NotWritten, reason };
                self.results.push(unpartitioned_failure(&name, &record, failure));
            }
            if topic.metadata_refresh_due <= now.monotonic {
                topic.metadata_refresh_due = now.monotonic + PAUSE_FOR_TOPIC;
                self.cluster.refresh_metadata();
            }
        }
    }

    /// Handles a metadata refresh, and fails the records of topics and partitions that do not exist.
    ///
    /// A single Metadata response may be stale. So a record fails only after waiting for [`MISSING_TIMEOUT`], and a
    /// partition must be absent from as many responses as there are brokers, which are queried round-robin.
    fn follow_metadata(&mut self, now: Now) {
        let (mut changed, brokers) = (Vec::new(), self.cluster.metadata().nodes.len());
        for (name, topic) in &mut self.topics {
            let partitions = known_partitions(&self.cluster, name);
            topic.partition_count = partitions;
            topic.partition_count_max = topic.partition_count_max.max(partitions);
            let error = self.cluster.metadata().topics.get(name).map(|topic| topic.error);
            let is_unknown = error == Some(ErrorCode::UnknownTopicOrPartition);
            if !is_unknown && partitions == 0 {
                continue;
            }
            topic.missing_since = is_unknown.then(|| topic.missing_since.unwrap_or(now.monotonic));
            let missing_since = topic.missing_since.unwrap_or_default();
            let is_old = |since: Monotonic| since.max(missing_since) + MISSING_TIMEOUT <= now.monotonic;
            for (&partition, &slot) in topic.slots.range(topic.partition_count_max..) {
                let Some(missing) = self.partitions[slot].note_missing(now) else { continue };
                changed.push(slot);
                if is_old(missing.since) && missing.responses >= brokers {
                    let topic = name.clone();
                    let reason = match is_unknown {
                        true => FailureReason::NoTopic(topic),
                        false => FailureReason::NoPartition { topic, partition, partitions },
                    };
                    self.partitions[slot].fail_unsent_until(missing.since, &reason, &mut self.results);
                }
            }
            while topic.partition_count_max == 0 && topic.unpartitioned.front().is_some_and(|&(since, _)| is_old(since))
            {
                let (_, record) =
                    topic.unpartitioned.pop_front().expect("the queue of unpartitioned records is not empty");
                let failure =
                    ProduceFailure { outcome: Outcome::NotWritten, reason: FailureReason::NoTopic(name.clone()) };
                self.results.push(unpartitioned_failure(name, &record, failure));
            }
        }
        changed.into_iter().for_each(|slot| self.note(now, slot));
    }

    fn assign_partition(&mut self, now: Now, name: &Str, record: Unpartitioned) {
        let topic = self.topics.get_mut(name).expect("the producer never removes a tracked topic");
        let headers: Vec<RecordHeader<'_>> =
            record.headers.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
        let bytes = BatchBuilder::record_bytes_max(record.key.as_deref(), record.value.as_deref(), &headers);
        let partition = match (record.partition, &record.key) {
            (Some(partition), _) => partition,
            (None, Some(key)) => partition_of_key(key, topic.partition_count),
            (None, None) => {
                let metadata = self.cluster.metadata();
                let has_leader = |partition| metadata.leader(name, partition).is_some();
                topic.sticky.choose(topic.partition_count, bytes, self.config.batch_bytes, has_leader)
            }
        };
        let slot = self.slot(name, partition);
        let appended = self.partitions[slot].append(
            now,
            &self.config,
            record.id,
            record.timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
            bytes,
        );
        match appended {
            Ok(charge) => {
                self.held_bytes = self.held_bytes + charge - record.charge;
                if record.id < self.flushed {
                    self.partitions[slot].flush();
                }
            }
            Err(error) => {
                let failure = ProduceFailure { outcome: Outcome::NotWritten, reason: error.into() };
                self.results.push(unpartitioned_failure(name, &record, failure));
            }
        }
        self.note(now, slot);
    }

    /// Sends at most one request per broker. Returns whether it sent or failed any batch.
    fn send_due(&mut self, now: Now) -> bool {
        let mut any = false;
        let mut plans: BTreeMap<i32, Plan> = BTreeMap::new();
        let slots: Vec<Slot> = self.due.range(self.turn..).chain(self.due.range(..self.turn)).copied().collect();
        for slot in slots {
            let partition = &mut self.partitions[slot];
            if !partition.may_send(now, &self.config) {
                self.due.remove(&slot);
                continue;
            }
            if self.identity.is_missing() && partition.needs_identity() {
                continue;
            }
            let Some(leader) = self.cluster.metadata().leader(&partition.topic, partition.index) else {
                self.cluster.refresh_metadata();
                if let Some(reason) = refusal(&self.cluster, &partition.topic) {
                    partition.fail_unsent(&reason, &mut self.results);
                    self.note(now, slot);
                }
                continue;
            };
            if partition.node_in_flight().is_some_and(|node| node != leader) {
                self.due.remove(&slot);
                continue;
            }
            let in_flight = self.in_flight.get(&leader).copied().unwrap_or(0);
            if in_flight >= self.config.in_flight_max
                || self.cluster.is_throttled(leader)
                || !self.cluster.prepare(leader)
            {
                continue;
            }
            if partition.has_conditions() && self.cluster.ignores_conditions(leader) {
                let gone = partition.fail_conditional(&mut self.results);
                gone.into_iter().for_each(|identity| self.identity.give_up(identity));
                self.note(now, slot);
                // Other batches may wait behind those.
                any = true;
                continue;
            }
            let plan = plans.entry(leader).or_default();
            if plan.bytes >= self.config.request_bytes {
                continue;
            }
            if let Some(bytes) = partition.encode(self.identity.current(), &mut self.results) {
                plan.bytes += bytes.len();
                plan.batches.push((slot, bytes));
            }
            self.note(now, slot);
            self.turn = slot + 1;
        }
        for (node, plan) in plans {
            if plan.batches.is_empty() {
                continue;
            }
            any = true;
            let slots: Vec<Slot> = plan.batches.iter().map(|(slot, _)| *slot).collect();
            let request = self.request(plan.batches);
            let call = self.cluster.call(now, Target::Node(node), request);
            for &slot in &slots {
                self.partitions[slot].sent(call, node);
                self.note(now, slot);
            }
            self.calls.insert(call, InFlight { node, slots });
            *self.in_flight.entry(node).or_insert(0) += 1;
        }
        any
    }

    fn request(&self, batches: Vec<(Slot, Bytes)>) -> ProduceRequest {
        let mut topics: BTreeMap<Str, Vec<PartitionProduceData>> = BTreeMap::new();
        for (slot, records) in batches {
            let partition = &self.partitions[slot];
            let data = PartitionProduceData { index: partition.index, records: Some(records) };
            topics.entry(partition.topic.clone()).or_default().push(data);
        }
        // Let the broker time out first, so that the client keeps its connection.
        let timeout = self.cluster.config().request_timeout / 4 * 3;
        ProduceRequest {
            acks: self.config.acks.code(),
            timeout_ms: milliseconds(timeout),
            topic_data: topics
                .into_iter()
                .map(|(name, partition_data)| TopicProduceData { name, partition_data, ..Default::default() })
                .collect(),
            transactional_id: self.transactional_id.clone(),
        }
    }

    fn process_responses(&mut self, now: Now) {
        while let Some((call, outcome)) = self.cluster.next_response() {
            if self.identity.awaits(call) {
                if let Some(reason) = self.identity.handle_response(now, &self.config, outcome) {
                    self.fail_unsent(now, &reason);
                } else if self.identity.is_wanted() {
                    self.cluster.avoid_broker_of(call);
                }
                continue;
            }
            // The call was aborted, or belongs to the transactional producer.
            let Some(in_flight) = self.calls.remove(&call) else {
                self.transaction_outcomes.extend(self.transactional_id.is_some().then_some((call, outcome)));
                continue;
            };
            self.forget_in_flight(in_flight.node);
            match outcome {
                Ok(Response::Produce(response)) => self.process_response(now, call, in_flight.slots, &response),
                Ok(_) => unreachable!("a response is decoded as its request's API"),
                Err(error) => {
                    for slot in in_flight.slots {
                        let attempt = match &error {
                            CallError::Disconnected | CallError::TimedOut => Attempt::NoResponse(error.to_string()),
                            CallError::Unreachable(_) => Attempt::NotSent(error.to_string()),
                            CallError::Send(error) => Attempt::Unsendable(error.clone()),
                        };
                        self.complete_attempt(now, slot, call, attempt);
                    }
                }
            }
        }
    }

    fn process_response(&mut self, now: Now, call: CallId, slots: Vec<Slot>, response: &ProduceResponse) {
        let mut open: BTreeSet<Slot> = slots.into_iter().collect();
        for topic in &response.responses {
            for data in &topic.partition_responses {
                let slot = self.topics.get(&topic.name).and_then(|topic| topic.slots.get(&data.index)).copied();
                // Ignore unrequested and duplicate partitions.
                let Some(slot) = slot.filter(|slot| open.remove(slot)) else { continue };
                let written = Written {
                    base_offset: Some(data.base_offset).filter(|offset| *offset >= 0),
                    append_time: Some(data.log_append_time_ms).filter(|time| *time >= 0),
                };
                let attempt = match data.error_code {
                    ErrorCode::None | ErrorCode::DuplicateSequenceNumber => Attempt::Written(written),
                    error => {
                        let hint = &data.current_leader;
                        let has_newer_leader =
                            self.cluster.learn_leader(&topic.name, data.index, hint, &response.node_endpoints);
                        if error.is_retriable() {
                            self.cluster.refresh_metadata();
                        }
                        let message = data.error_message.as_ref().map(Str::detached);
                        Attempt::Refused { error, message, has_newer_leader }
                    }
                };
                self.complete_attempt(now, slot, call, attempt);
            }
        }
        for slot in open {
            self.complete_attempt(now, slot, call, Attempt::NoResponse("the broker left the partition out".to_owned()));
        }
    }

    /// Completes the requests with `acks=0`, which the last poll of the cluster has sent.
    fn complete_without_acks(&mut self, now: Now) {
        for (call, in_flight) in std::mem::take(&mut self.calls) {
            self.forget_in_flight(in_flight.node);
            for slot in in_flight.slots {
                self.complete_attempt(
                    now,
                    slot,
                    call,
                    Attempt::Written(Written { base_offset: None, append_time: None }),
                );
            }
        }
    }

    fn complete_attempt(&mut self, now: Now, slot: Slot, call: CallId, attempt: Attempt) {
        let gone = self.partitions[slot].complete_attempt(now, &self.config, call, attempt, &mut self.results);
        gone.into_iter().for_each(|identity| self.identity.give_up(identity));
        self.note(now, slot);
    }

    fn forget_in_flight(&mut self, node: i32) {
        let count = self.in_flight.get_mut(&node).expect("a Produce request counts as in flight until it completes");
        *count -= 1;
        if *count == 0 {
            self.in_flight.remove(&node);
        }
    }

    fn fail_unsent(&mut self, now: Now, reason: &FailureReason) {
        for slot in 0..self.partitions.len() {
            self.partitions[slot].fail_unsent(reason, &mut self.results);
            self.note(now, slot);
        }
    }
}

/// The contents of one Produce request.
#[derive(Debug, Default)]
struct Plan {
    batches: Vec<(Slot, Bytes)>,
    bytes: usize,
}

/// The access error that makes waiting for the topic's metadata pointless, if any.
fn refusal(cluster: &Cluster, topic: &str) -> Option<FailureReason> {
    let denied = FailureReason::Refused { error: ErrorCode::TopicAuthorizationFailed, message: None };
    match cluster.rejection() {
        Some(error) => Some(FailureReason::Unsendable(error.clone().into())),
        None => cluster.is_denied(topic).then_some(denied),
    }
}

fn known_partitions(cluster: &Cluster, topic: &str) -> i32 {
    let partitions = cluster.metadata().topics.get(topic).map_or(0, |topic| topic.partitions.len());
    i32::try_from(partitions).unwrap_or(i32::MAX)
}

fn unpartitioned_failure(topic: &Str, record: &Unpartitioned, failure: ProduceFailure) -> Finished {
    Finished {
        topic: topic.clone(),
        partition: -1,
        records: vec![Accepted { id: record.id, timestamp: record.timestamp }],
        outcome: Err(failure),
        charge: record.charge,
    }
}
