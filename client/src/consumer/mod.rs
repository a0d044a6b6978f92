//! Reads assigned partitions: finds where to start, keeps one fetch in flight per broker, and hands out records.
//!
//! Owns the positions, the fetch sessions and a bounded prefetch buffer. Invariant: each partition's records are
//! returned once and in offset order, starting at its position. The caller assigns partitions, and nothing is
//! committed; [`group`](crate::group) does both.

mod aborted;
mod config;
mod fetch_size;
mod followers;
mod partition;
mod record;
mod session;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{FetchRequest, FetchResponse, Response, fetch::FetchPartitionData},
    wire::{Records, Str, Uuid},
};

pub use self::{
    aborted::AbortedFilter,
    config::{ConsumerConfig, OffsetReset, Start},
    record::{ConsumeError, ConsumedBatch, ConsumedRecord, Failing, Head, PartitionError},
};
use self::{
    fetch_size::FetchSizeLimit,
    followers::Followers,
    partition::{Next, Partition, State},
    session::{FetchParameters, FetchSession, TopicPartition},
};
use crate::{
    cluster::{CallError, CallId, Cluster, ClusterConfig, Target},
    connection::RequestError,
    io::{Effects, Input, Monotonic, Now, milliseconds},
    offsets::{OffsetAt, Offsets, SearchId, SearchResult},
};

#[derive(Debug, Default)]
struct Broker {
    session: FetchSession,
    fetch: Option<Fetch>,
    /// The sequence number of this broker's last fetch. The least recently used broker goes first.
    fetch_sequence: u64,
    size_limit: FetchSizeLimit,
    not_before: Monotonic,
    pause: Duration,
}

impl Broker {
    /// Whether a fetch may be sent now.
    fn is_free(&self, now: Now) -> bool {
        self.fetch.is_none() && self.not_before <= now.monotonic
    }
}

/// A request in flight.
#[derive(Debug)]
struct Fetch {
    call: CallId,
    /// Each partition's generation (a seek changes it) and requested offset, to detect stale responses.
    partitions: BTreeMap<TopicPartition, (u64, i64)>,
    /// The partitions fetched from this broker as a follower.
    followed: BTreeSet<TopicPartition>,
    /// Maps the response's topic ids to names.
    topics: BTreeMap<Uuid, Str>,
    /// The buffer space reserved for the response.
    bytes: usize,
}

/// Whether reading a record moves the position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Peek,
    Take,
}

/// A consumer of manually assigned partitions, without I/O.
#[derive(Debug)]
pub struct Consumer {
    config: ConsumerConfig,
    cluster: Cluster,
    offsets: Offsets,
    /// Offset searches for start positions, as opposed to searches that the caller began with `find_offset`.
    starts: BTreeMap<SearchId, TopicPartition>,
    searched: VecDeque<(SearchId, SearchResult)>,
    partitions: BTreeMap<TopicPartition, Partition>,
    brokers: BTreeMap<i32, Broker>,
    followers: Followers,
    /// The partition of each buffered chunk, in arrival order.
    arrivals: VecDeque<TopicPartition>,
    errors: VecDeque<PartitionError>,
    /// See [`Consumer::take_recreated`].
    recreated: BTreeMap<TopicPartition, Uuid>,
    /// The outcomes of calls made through `cluster_mut`.
    others: VecDeque<(CallId, Result<Response, CallError>)>,
    next_generation: u64,
    /// The consumer group's topics, and whether each was reported as missing or denied.
    subscribed: BTreeMap<Str, bool>,
    metadata_generation: u64,
    /// The number of fetches sent.
    fetches: u64,
    polled: Monotonic,
    /// See [`Consumer::wants_poll`].
    changed: bool,
}

impl Consumer {
    /// Starts without connections or metadata. Nothing is sent before the first `poll`.
    pub fn new(cluster: ClusterConfig, config: ConsumerConfig) -> Self {
        assert!(config.wait_max < cluster.request_timeout, "wait_max must be shorter than request_timeout");
        Self {
            offsets: Offsets::new(config.read_committed),
            config,
            cluster: Cluster::new(cluster),
            starts: BTreeMap::new(),
            searched: VecDeque::new(),
            partitions: BTreeMap::new(),
            brokers: BTreeMap::new(),
            followers: Followers::default(),
            arrivals: VecDeque::new(),
            errors: VecDeque::new(),
            recreated: BTreeMap::new(),
            others: VecDeque::new(),
            next_generation: 0,
            subscribed: BTreeMap::new(),
            metadata_generation: 0,
            fetches: 0,
            polled: Monotonic::default(),
            changed: true,
        }
    }

    /// The settings that are in effect.
    pub fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    /// Its connections and cached metadata.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn has_records(&self) -> bool {
        !self.arrivals.is_empty()
    }

    /// Lets the group consumer make calls. It must poll this consumer afterwards.
    pub(crate) fn cluster_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    /// The next outcome of a call made through `cluster_mut`.
    pub(crate) fn next_response(&mut self) -> Option<(CallId, Result<Response, CallError>)> {
        self.others.pop_front()
    }

    /// Tracks a topic's metadata in [`Consumer::cluster`] without reading the topic.
    pub fn want_topic(&mut self, topic: &str) {
        self.cluster.want_topic(&Str::from(topic));
        self.changed = true;
    }

    /// Sets the consumer group's topics. [`Consumer::next_error`] reports missing ones.
    pub(crate) fn subscribe(&mut self, topics: &BTreeSet<Str>) {
        topics.iter().for_each(|topic| self.cluster.want_topic(topic));
        let is_reported = |topic: &Str| self.subscribed.get(topic).copied().unwrap_or(false);
        self.subscribed = topics.iter().map(|topic| (topic.clone(), is_reported(topic))).collect();
        self.changed = true;
    }

    /// Reads a partition from `start` on. If it is already assigned, its position is reset.
    pub fn assign(&mut self, topic: &str, partition: i32, start: Start) {
        let key = (Str::from(topic), partition);
        self.cluster.want_topic(&key.0);
        let generation = self.new_generation();
        match self.partitions.get_mut(&key) {
            None => {
                self.partitions.insert(key, Partition::new(generation, start));
            }
            Some(known) => {
                let search = known.restart(generation, start);
                self.cancel(search);
                self.forget(&key);
            }
        }
    }

    /// As [`Consumer::assign`], for a start in the topic with this id. Another topic is read from its beginning.
    pub(crate) fn assign_in(&mut self, partition: &TopicPartition, topic_id: Uuid, start: Start) {
        self.assign(&partition.0, partition.1, start);
        self.partitions.get_mut(partition).expect("assigning a partition creates its state").topic_id = topic_id;
    }

    /// The topic that a partition's position belongs to. Zero if it is not known.
    pub(crate) fn topic_id(&self, partition: &TopicPartition) -> Uuid {
        let fetched = self.partitions.get(partition).map(|known| known.topic_id).filter(|id| *id != Uuid::ZERO);
        fetched.or_else(|| Some(self.cluster.metadata().topics.get(&partition.0)?.id)).unwrap_or_default()
    }

    /// The partitions that have begun again in a new topic since the last call, with the id of the deleted one.
    pub(crate) fn take_recreated(&mut self) -> BTreeMap<TopicPartition, Uuid> {
        std::mem::take(&mut self.recreated)
    }

    /// Stops reading a partition. Returns whether it was assigned.
    pub fn unassign(&mut self, topic: &str, partition: i32) -> bool {
        let key = (Str::from(topic), partition);
        let Some(known) = self.partitions.remove(&key) else { return false };
        self.cancel(known.search());
        self.followers.leave(&key);
        self.forget(&key);
        true
    }

    /// Sets the position of an assigned partition. Returns whether it is assigned.
    pub fn seek(&mut self, topic: &str, partition: i32, start: Start) -> bool {
        let key = (Str::from(topic), partition);
        let Some(known) = self.partitions.get(&key) else { return false };
        // An offset refers to the topic that was read so far. Other starts are searched by name.
        let topic_id = if matches!(start, Start::Offset(_)) { known.topic_id } else { Uuid::ZERO };
        self.assign_in(&key, topic_id, start);
        true
    }

    /// Stops returning the partition's records and drops its prefetched ones. Returns whether it is assigned.
    pub fn pause(&mut self, topic: &str, partition: i32) -> bool {
        let key = (Str::from(topic), partition);
        let generation = self.new_generation();
        let Some(known) = self.partitions.get_mut(&key) else { return false };
        known.paused = true;
        known.forget_fetched(generation);
        self.forget(&key);
        true
    }

    /// Undoes `pause`. Returns whether the partition is assigned.
    pub fn resume(&mut self, topic: &str, partition: i32) -> bool {
        let Some(known) = self.partitions.get_mut(&(Str::from(topic), partition)) else { return false };
        known.paused = false;
        self.changed = true;
        true
    }

    pub(crate) fn is_paused(&self, topic: &str, partition: i32) -> bool {
        self.partitions.get(&(Str::from(topic), partition)).is_some_and(|known| known.paused)
    }

    /// The assigned partitions.
    pub fn assignment(&self) -> impl Iterator<Item = (&Str, i32)> {
        self.partitions.keys().map(|(topic, partition)| (topic, *partition))
    }

    /// The offset after the last returned record. `None` if the partition is unassigned or its start is unknown.
    pub fn position(&self, topic: &str, partition: i32) -> Option<i64> {
        self.partitions.get(&(Str::from(topic), partition))?.position
    }

    /// The last fetched high watermark. If a rack is configured, the highest from any replica since the last seek.
    pub fn high_watermark(&self, topic: &str, partition: i32) -> Option<i64> {
        self.partitions.get(&(Str::from(topic), partition))?.high_watermark
    }

    /// Where a read_committed consumer has to stop, as of the last fetch: before the oldest open transaction.
    pub fn last_stable_offset(&self, topic: &str, partition: i32) -> Option<i64> {
        self.partitions.get(&(Str::from(topic), partition))?.last_stable_offset
    }

    /// The retriable failure that currently stalls a partition, if any.
    pub fn failing(&self, topic: &str, partition: i32) -> Option<Failing> {
        let known = self.partitions.get(&(Str::from(topic), partition))?;
        let failing = known.failing.clone()?;
        match known.search().and_then(|search| self.offsets.last_failure(search)) {
            Some(last) => Some(Failing { last: last.to_owned(), ..failing }),
            None => Some(failing),
        }
    }

    /// The next record of any partition. An error stops the affected partition; see [`Consumer::next_error`].
    pub fn next_record(&mut self) -> Option<ConsumedRecord> {
        loop {
            let partition = self.arrivals.front()?.clone();
            if let Some(record) = self.read_chunk(&partition, Read::Take) {
                return Some(record);
            }
        }
    }

    /// The next record of one partition, or why there is none. [`Consumer::take_head_change`] tells when to ask again.
    pub(crate) fn read(&mut self, key: &TopicPartition, read: Read) -> Head {
        while let Some(partition) = self.partitions.get_mut(key) {
            let head = partition.head(&self.config);
            if head != Head::Record(()) {
                self.changed |= partition.awaited.replace(head.clone()).is_none();
                return if head == Head::End { Head::End } else { Head::Pending };
            }
            partition.awaited = None;
            if let Some(record) = self.read_chunk(key, read) {
                return Head::Record(record);
            }
        }
        Head::Pending
    }

    /// Whether [`Consumer::read`] has another result now for a partition that had no record. Reports each change once.
    pub(crate) fn take_head_change(&mut self) -> bool {
        let mut has_changed = false;
        for partition in self.partitions.values_mut() {
            let head = partition.head(&self.config);
            has_changed |= partition.awaited.take_if(|reported| *reported != head).is_some();
        }
        has_changed
    }

    /// The next record of a partition's first chunk. `None` if a batch or the chunk has ended, or is damaged.
    fn read_chunk(&mut self, key: &TopicPartition, read: Read) -> Option<ConsumedRecord> {
        let mut batch = self.open_batch(key)?;
        let partition = self.partitions.get_mut(key).expect("the partition of the current batch is assigned");
        let record = match read {
            Read::Take => batch.next(),
            Read::Peek => batch.clone().next(),
        };
        match record {
            None => partition.position = Some(batch.next_offset),
            Some(Ok(record)) => {
                if read == Read::Take {
                    partition.position = Some(record.offset.saturating_add(1));
                }
                partition.current = Some(batch);
                return Some(record);
            }
            Some(Err(error)) => {
                let offset = partition.position.expect("a partition that returned records has a position");
                self.stop(key, ConsumeError::Damaged { offset, error });
            }
        }
        None
    }

    /// Up to `count_max` records, over all partitions, as [`Consumer::next_record`] would give them.
    pub fn next_records(&mut self, count_max: usize) -> Vec<ConsumedRecord> {
        let mut records = Vec::new();
        while records.len() < count_max
            && let Some(mut batch) = self.take_current()
        {
            let key = (batch.topic.clone(), batch.partition);
            let partition = self.partitions.get_mut(&key).expect("the partition of the current batch is assigned");
            loop {
                if records.len() == count_max {
                    partition.current = Some(batch);
                    break;
                }
                match batch.next() {
                    None => {
                        partition.position = Some(batch.next_offset);
                        break;
                    }
                    Some(Ok(record)) => {
                        partition.position = Some(record.offset.saturating_add(1));
                        records.push(record);
                    }
                    Some(Err(error)) => {
                        let offset = partition.position.expect("a partition that returned records has a position");
                        self.stop(&key, ConsumeError::Damaged { offset, error });
                        break;
                    }
                }
            }
        }
        records
    }

    /// The next batch of any partition. The position moves past it at once; damaged records surface when it is
    /// iterated.
    pub fn next_batch(&mut self) -> Option<ConsumedBatch> {
        let batch = self.take_current()?;
        let key = (batch.topic.clone(), batch.partition);
        let partition = self.partitions.get_mut(&key).expect("the partition of the current batch is assigned");
        partition.position = Some(batch.next_offset);
        Some(batch)
    }

    /// The next partition error. Each is reported once.
    pub fn next_error(&mut self) -> Option<PartitionError> {
        self.errors.pop_front()
    }

    /// Starts an offset lookup; [`Consumer::next_found`] returns the result.
    pub fn find_offset(&mut self, now: Now, topic: &str, partition: i32, at: OffsetAt, timeout: Duration) -> SearchId {
        self.changed = true;
        self.offsets.search(now, &Str::from(topic), partition, at, Some(timeout))
    }

    /// The result of a `find_offset`.
    pub fn next_found(&mut self) -> Option<(SearchId, SearchResult)> {
        self.searched.pop_front()
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    /// Must be called after every mutating method, including taking records, and at [`Consumer::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now.monotonic;
        self.cluster.poll(now, effects);
        self.process_responses(now);
        self.report_missing();
        self.search_starts(now);
        self.offsets.poll(now, &mut self.cluster);
        self.fetch(now);
        self.cluster.poll(now, effects);
        self.process_responses(now);
        self.changed = false;
    }

    /// Whether a change since the last `poll` needs another one before [`Consumer::next_deadline`].
    pub fn wants_poll(&self) -> bool {
        self.changed
    }

    /// When to call `poll` again if no input arrives; `None` if no timer is set.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let pauses = self.partitions.values().map(|partition| partition.not_before);
        let pauses = pauses.chain(self.brokers.values().map(|broker| broker.not_before));
        let pauses = pauses.filter(|at| *at > self.polled).min();
        let followers = self.followers.next_deadline().filter(|at| *at > self.polled);
        [self.cluster.next_deadline(), self.offsets.next_deadline(), pauses, followers].into_iter().flatten().min()
    }

    fn new_generation(&mut self) -> u64 {
        self.changed = true;
        self.next_generation += 1;
        self.next_generation
    }

    fn cancel(&mut self, search: Option<SearchId>) {
        if let Some(search) = search {
            self.offsets.cancel(search);
            self.starts.remove(&search);
        }
    }

    /// Drops the partition's queued chunks and errors.
    fn forget(&mut self, partition: &TopicPartition) {
        self.arrivals.retain(|arrived| arrived != partition);
        self.errors.retain(|error| (&error.topic, error.partition) != (&partition.0, partition.1));
    }

    fn stop(&mut self, key: &TopicPartition, error: ConsumeError) {
        let generation = self.new_generation();
        let partition = self.partitions.get_mut(key).expect("only assigned partitions are stopped");
        partition.state = State::Stopped;
        partition.forget_fetched(generation);
        self.forget(key);
        self.errors.push_back(PartitionError { topic: key.0.clone(), partition: key.1, error });
    }

    /// The batch to take records from.
    fn take_current(&mut self) -> Option<ConsumedBatch> {
        loop {
            let partition = self.arrivals.front()?.clone();
            if let Some(batch) = self.open_batch(&partition) {
                return Some(batch);
            }
        }
    }

    /// The next batch of a partition's first chunk. `None` if the chunk has ended or is damaged.
    fn open_batch(&mut self, key: &TopicPartition) -> Option<ConsumedBatch> {
        let partition = self.partitions.get_mut(key).expect("a partition with fetched chunks is assigned");
        match partition.next(key, &self.config) {
            Next::Batch(batch) => return Some(batch),
            Next::ChunkEnd => {
                let first = self.arrivals.iter().position(|arrived| arrived == key);
                self.arrivals.remove(first.expect("every fetched chunk is listed in arrivals"));
                self.changed = true;
            }
            Next::Failed(error) => self.stop(key, error),
        }
        None
    }

    /// Reports missing topics and partitions, and denied topics, after a metadata refresh.
    fn report_missing(&mut self) {
        if self.metadata_generation == self.cluster.metadata_generation() {
            return;
        }
        self.metadata_generation = self.cluster.metadata_generation();
        let topics = &self.cluster.metadata().topics;
        for ((name, index), partition) in &mut self.partitions {
            let is_missing = topics.get(name).is_some_and(|topic| match topic.error {
                ErrorCode::UnknownTopicOrPartition => true,
                ErrorCode::None => !topic.partitions.is_empty() && !topic.partitions.contains_key(index),
                _ => false,
            });
            if is_missing && !partition.missing_reported && !matches!(partition.state, State::Stopped) {
                partition.missing_reported = true;
                let (topic, partition) = (name.clone(), *index);
                self.errors.push_back(PartitionError { topic, partition, error: ConsumeError::Missing });
            }
        }
        for (name, is_reported) in &mut self.subscribed {
            let error = match topics.get(name).map(|topic| topic.error) {
                Some(ErrorCode::UnknownTopicOrPartition) => Some(ConsumeError::Missing),
                Some(error @ ErrorCode::TopicAuthorizationFailed) => Some(ConsumeError::Refused(error)),
                Some(_) | None => None,
            };
            let was_reported = std::mem::replace(is_reported, error.is_some());
            if let Some(error) = error.filter(|_| !was_reported) {
                self.errors.push_back(PartitionError { topic: name.clone(), partition: -1, error });
            }
        }
    }

    fn search_starts(&mut self, now: Now) {
        for (key, partition) in &mut self.partitions {
            if let State::Searching { start, search: search @ None } = &mut partition.state {
                let at = start.search().expect("a start at an explicit offset needs no lookup");
                let id = self.offsets.search(now, &key.0, key.1, at, None);
                *search = Some(id);
                self.starts.insert(id, key.clone());
                // The partition counts as failing until its start offset is found. `failing` gets the reason from the
                // search.
                partition.failed(now, String::new());
            }
        }
    }

    fn handle_found_offsets(&mut self) {
        while let Some((id, result)) = self.offsets.next_result() {
            let Some(key) = self.starts.remove(&id) else {
                self.searched.push_back((id, result));
                continue;
            };
            let partition =
                self.partitions.get_mut(&key).expect("a partition with a pending offset lookup is assigned");
            match result {
                Ok(Some(found)) => partition.read_from(found.offset),
                // All records are older than the timestamp, so start at the end.
                Ok(None) => partition.state = State::Searching { start: Start::Latest, search: None },
                Err(error) => self.stop(&key, error.into()),
            }
        }
    }

    fn fetch(&mut self, now: Now) {
        let buffered: usize = self.partitions.values().map(|partition| partition.buffered_bytes).sum();
        let in_flight_bytes: usize =
            self.brokers.values().flat_map(|broker| &broker.fetch).map(|fetch| fetch.bytes).sum();
        let mut free = self.config.prefetch_bytes.saturating_sub(buffered + in_flight_bytes);
        // Limit each partition to an equal share of the buffer.
        let share = (self.config.prefetch_bytes / self.partitions.len().max(1)).max(1);
        let mut plans: BTreeMap<i32, BTreeMap<TopicPartition, FetchParameters>> = BTreeMap::new();
        let (mut refused, mut recreated) = (Vec::new(), Vec::new());
        self.followers.check_reachable(now.monotonic, &mut self.cluster);
        for (key, partition) in &mut self.partitions {
            if !partition.is_fetchable(now, share) {
                continue;
            }
            let leader = self.cluster.metadata().partition_leader(&key.0, key.1);
            let Some(leader) = leader.filter(|leader| partition.deleted_id != Some(leader.topic_id)) else {
                if let Some(error) = self.cluster.rejection() {
                    refused.push((key.clone(), RequestError::from(error.clone()).into()));
                } else if self.cluster.is_denied(&key.0) {
                    refused.push((key.clone(), ConsumeError::Refused(ErrorCode::TopicAuthorizationFailed)));
                }
                let error = self.cluster.metadata().topics.get(&key.0).map(|topic| topic.error);
                let last = match error.filter(|error| error.is_error()) {
                    Some(error) => error.to_string(),
                    None => "its leader is not known".to_owned(),
                };
                partition.failed(now, last);
                partition.back_off(now, &self.config);
                self.cluster.refresh_metadata();
                continue;
            };
            let before = std::mem::replace(&mut partition.topic_id, leader.topic_id);
            if before != leader.topic_id && before != Uuid::ZERO && leader.topic_id != Uuid::ZERO {
                partition.deleted_id = Some(before);
                self.recreated.insert(key.clone(), before);
                recreated.push((key.clone(), leader.topic_id));
                continue;
            }
            let node = self.followers.replica(now.monotonic, key, leader);
            // Each broker has one fetch in flight. This partition joins the next one.
            let is_busy = self.brokers.get(&node).is_some_and(|broker| !broker.is_free(now));
            if is_busy || self.cluster.is_throttled(node) {
                continue;
            }
            let parameters = FetchParameters {
                topic_id: leader.topic_id,
                offset: partition.fetch_offset,
                leader_epoch: leader.epoch,
                bytes_max: to_i32(self.config.partition_bytes),
            };
            plans.entry(node).or_default().insert(key.clone(), parameters);
        }
        refused.into_iter().for_each(|(key, error)| self.stop(&key, error));
        // The position in the deleted topic would skip the first records of the new one.
        for (key, topic_id) in &recreated {
            self.assign_in(key, *topic_id, Start::Earliest);
        }
        if !recreated.is_empty() {
            self.search_starts(now);
            self.offsets.poll(now, &mut self.cluster);
        }
        // A long poll reserves buffer space while it waits, so each broker gets an equal share.
        let brokers = self.brokers.len().max(plans.len()).max(1);
        let bytes = self.config.fetch_bytes.min((self.config.prefetch_bytes / brokers).max(1));
        let mut plans: Vec<_> = plans.into_iter().collect();
        plans.sort_by_key(|(node, _)| self.brokers.get(node).map_or(0, |broker| broker.fetch_sequence));
        for (node, mut requested) in plans {
            if free < bytes {
                // The buffer has no room, but the application may be unable to empty it before it gets a record of
                // another partition. Such a partition exceeds the buffer by its share at most.
                requested.retain(|key, _| self.partitions[key].is_starved());
                requested
                    .values_mut()
                    .for_each(|parameters| parameters.bytes_max = parameters.bytes_max.min(to_i32(share)));
                if requested.is_empty() {
                    continue;
                }
            }
            let broker = self.brokers.entry(node).or_default();
            if !broker.is_free(now) {
                continue;
            }
            if !self.cluster.prepare(node) {
                let failure = self.cluster.failure_of(Target::Node(node));
                for key in requested.keys() {
                    let role = if self.followers.has(key) { "follower" } else { "leader" };
                    let last = format!("its {role}, node {node}, is unreachable: {failure}");
                    let partition = self.partitions.get_mut(key).expect("only assigned partitions are fetched");
                    partition.failed(now, last);
                }
                continue;
            }
            let bytes = broker.size_limit.limit(bytes);
            free = free.saturating_sub(bytes);
            self.fetches += 1;
            broker.fetch_sequence = self.fetches;
            let mut request = FetchRequest {
                max_wait_ms: milliseconds(self.config.wait_max),
                min_bytes: self.config.bytes_min,
                max_bytes: to_i32(bytes),
                isolation_level: i8::from(self.config.read_committed),
                rack_id: self.followers.rack(now.monotonic, &self.config),
                ..Default::default()
            };
            let without_end_offsets = requested.keys().filter(|key| !self.partitions[*key].has_current_end_offsets);
            without_end_offsets.for_each(|key| broker.session.require_response(key));
            broker.session.fill(&mut request, &requested);
            let topics = requested.iter().map(|(key, parameters)| (parameters.topic_id, key.0.clone())).collect();
            let followed = requested.keys().filter(|key| self.followers.has(key)).cloned().collect();
            let generation = |key: &TopicPartition| self.partitions[key].generation;
            let partitions =
                requested.into_iter().map(|(key, parameters)| (key.clone(), (generation(&key), parameters.offset)));
            let partitions = partitions.collect();
            let call = self.cluster.call(now, Target::Node(node), request);
            broker.fetch = Some(Fetch { call, partitions, followed, topics, bytes });
        }
    }

    fn process_responses(&mut self, now: Now) {
        while let Some((call, outcome)) = self.cluster.next_response() {
            let Some(outcome) = self.offsets.handle_response(now, &mut self.cluster, call, outcome) else { continue };
            let mut brokers = self.brokers.values_mut();
            let fetching = brokers.find(|broker| broker.fetch.as_ref().is_some_and(|fetch| fetch.call == call));
            let Some(broker) = fetching else {
                self.others.push_back((call, outcome));
                continue;
            };
            let fetch = broker.fetch.take().expect("the broker that a fetch response belongs to has a fetch in flight");
            let last = match &outcome {
                Ok(Response::Fetch(response)) => response.error_code.to_string(),
                Ok(_) => unreachable!("a response is decoded as its request's API"),
                Err(error) => error.to_string(),
            };
            let error = match outcome {
                Ok(Response::Fetch(response)) if response.error_code.is_ok() => {
                    broker.session.advance(response.session_id);
                    broker.pause = Duration::ZERO;
                    broker.size_limit.note_response(record_bytes(&response), fetch.bytes);
                    self.process_response(now, fetch, response);
                    continue;
                }
                Ok(Response::Fetch(response)) => Some(ConsumeError::Refused(response.error_code)),
                Ok(_) => unreachable!("a response is decoded as its request's API"),
                Err(CallError::Send(error)) => Some(error.into()),
                Err(CallError::TimedOut) => {
                    broker.size_limit.note_timeout();
                    None
                }
                Err(CallError::Disconnected | CallError::Unreachable(_)) => None,
            };
            broker.session.end();
            for (key, (generation, _)) in &fetch.partitions {
                let partition = self.partitions.get_mut(key);
                if let Some(partition) = partition.filter(|partition| partition.generation == *generation) {
                    partition.failed(now, last.clone());
                }
            }
            match error {
                // The next request starts another session.
                Some(ConsumeError::Refused(
                    ErrorCode::FetchSessionIdNotFound
                    | ErrorCode::InvalidFetchSessionEpoch
                    | ErrorCode::FetchSessionTopicIdError,
                )) => {}
                Some(_) | None => {
                    if !fetch.followed.is_empty() {
                        self.followers.suspend(now.monotonic);
                    }
                    let first = broker.pause.is_zero();
                    let doubled = (broker.pause * 2).min(self.config.retry_pause_max);
                    broker.pause = if first { self.config.retry_pause } else { doubled };
                    broker.not_before = now.monotonic + broker.pause;
                    self.cluster.refresh_metadata();
                }
            }
            let is_retriable =
                |error: &ConsumeError| matches!(error, ConsumeError::Refused(code) if code.is_retriable());
            if let Some(error) = error.filter(|error| !is_retriable(error)) {
                for (key, (generation, _)) in fetch.partitions {
                    if self.partitions.get(&key).is_some_and(|partition| partition.generation == generation) {
                        self.stop(&key, error.clone());
                    }
                }
            }
        }
        self.handle_found_offsets();
    }

    fn process_response(&mut self, now: Now, fetch: Fetch, mut response: FetchResponse) {
        for endpoint in std::mem::take(&mut response.node_endpoints) {
            self.cluster.learn_node(endpoint);
        }
        for topic in response.responses.iter_mut().filter(|topic| topic.topic_id != Uuid::ZERO) {
            topic.topic = fetch.topics.get(&topic.topic_id).cloned().unwrap_or_default();
        }
        // An incremental response omits partitions without changes or errors.
        let in_response: BTreeSet<TopicPartition> = response
            .responses
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|data| (topic.topic.clone(), data.partition_index)))
            .collect();
        for (key, (generation, _)) in fetch.partitions.iter().filter(|(key, _)| !in_response.contains(*key)) {
            let partition = self.partitions.get_mut(key);
            if let Some(partition) = partition.filter(|partition| partition.generation == *generation) {
                partition.failing = None;
            }
        }
        for topic in response.responses {
            let name = topic.topic;
            for data in topic.partitions {
                // Ignore partitions that were not requested or have been repositioned.
                let Some((key, &(generation, offset))) =
                    fetch.partitions.get_key_value(&(name.clone(), data.partition_index))
                else {
                    continue;
                };
                let Some(partition) = self.partitions.get_mut(key) else { continue };
                if partition.generation == generation && partition.fetch_offset == offset {
                    self.handle_partition_data(now, key, data, fetch.followed.contains(key));
                }
            }
        }
    }

    fn handle_partition_data(
        &mut self,
        now: Now,
        key: &TopicPartition,
        response: FetchPartitionData,
        is_follower: bool,
    ) {
        let partition = self.partitions.get_mut(key).expect("fetched data is handled only for assigned partitions");
        if response.error_code.is_error() {
            self.followers.leave(key);
        }
        match response.error_code {
            ErrorCode::None => {
                partition.succeeded();
                partition.update_end_offsets(&response, &self.config);
                if response.preferred_read_replica >= 0
                    && let Some(leader) = self.cluster.metadata().partition_leader(&key.0, key.1)
                {
                    self.followers.redirect(now.monotonic, key, leader, response.preferred_read_replica);
                }
                let records = response.records.unwrap_or_default().to_bytes();
                match partition.push(records, response.aborted_transactions.unwrap_or_default()) {
                    Ok(true) => self.arrivals.push_back(key.clone()),
                    Ok(false) => {}
                    Err(error) => self.stop(key, error),
                }
            }
            // Trust only the leader: a lagging follower of Apache Kafka also returns this error.
            ErrorCode::OffsetOutOfRange if is_follower => partition.back_off(now, &self.config),
            ErrorCode::OffsetOutOfRange => {
                let offset = partition.fetch_offset;
                let start = match self.config.reset {
                    OffsetReset::Earliest => Start::Earliest,
                    OffsetReset::Latest => Start::Latest,
                    OffsetReset::Fail => return self.stop(key, ConsumeError::OutOfRange { offset }),
                };
                if partition.position == Some(offset) {
                    // `assign` also drops the current batch, which would otherwise restore the old position.
                    self.assign(&key.0, key.1, start);
                } else {
                    // Retry after the buffered records are consumed.
                    partition.back_off(now, &self.config);
                }
            }
            error if error.is_retriable() => {
                partition.failed(now, error.to_string());
                let hint = &response.current_leader;
                if !self.cluster.learn_leader(&key.0, key.1, hint, &[]) {
                    partition.back_off(now, &self.config);
                    self.cluster.refresh_metadata();
                }
                if error == ErrorCode::UnknownTopicOrPartition && !partition.missing_reported {
                    partition.missing_reported = true;
                    let (topic, partition) = key.clone();
                    self.errors.push_back(PartitionError { topic, partition, error: ConsumeError::Missing });
                }
            }
            error => self.stop(key, ConsumeError::Refused(error)),
        }
    }
}

fn record_bytes(response: &FetchResponse) -> usize {
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    partitions.filter_map(|partition| partition.records.as_ref()).map(Records::len).sum()
}

fn to_i32(bytes: usize) -> i32 {
    i32::try_from(bytes).unwrap_or(i32::MAX)
}
