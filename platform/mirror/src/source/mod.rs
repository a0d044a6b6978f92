//! The cluster that is copied: its topics, offsets and batches.
//!
//! Invariant: its records are never changed. A [`Reader`] fetches only in the leader epoch in which its position was
//! checked against the source's log (KIP-320).

mod reader;

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use kauri_client::{
    Admin, Client, ErrorKind,
    error::AdminError,
    sans_io::{Monotonic, RawAdmin},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeConfigsRequest, DescribeMirrorsRequest, DescribeProducersRequest, FetchRequest, ListOffsetsRequest,
        OffsetForLeaderEpochRequest,
        alter_mirror::{PROMOTED, SourceConfig},
        cut::CUT_REPLICA,
        describe_configs::{DescribeConfigsResource, DescribeConfigsResult},
        describe_producers::DescribeProducersTopicRequest,
        fetch::{FetchPartition, FetchPartitionData, FetchTopic, ReplicaState},
        list_offsets::{EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
        offset_for_leader_epoch::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    },
    wire::{Str, Uuid},
};

pub(crate) use self::reader::Held;
#[cfg(test)]
pub(crate) use self::reader::tests::batch as test_batch;
pub use self::reader::{Ends, Reader};
use crate::{
    Chunk, Error, Groups, Pattern, Position, Result, Security, Stop, Topic,
    destination::mirrors_of,
    error::reason,
    groups,
    link::{LeaderState, RETRY_PAUSE, group_by},
};

/// The most bytes that one fetch asks for, in one partition.
pub(crate) const PARTITION_BYTES_MAX: usize = 4 << 20;
const READ_COMMITTED: i8 = 1;
/// Kafka's codes for the resource type of a topic, and for the source of a value that is set on it.
const TOPIC_RESOURCE: i8 = 2;
const TOPIC_CONFIG: i8 = 1;
/// How many topics one request describes or changes.
pub(crate) const TOPICS_AT_ONCE: usize = 200;
const NOT_IN_RESPONSE: &str = "the broker left it out of a response";

#[derive(Clone, Debug, Default)]
pub struct SourceOptions {
    /// Limits the fetched bytes.
    pub bytes_per_second: Option<NonZeroU64>,
    /// Goes on where a partition would stop as [`Stop::Stale`].
    pub allows_stale: bool,
}

/// Reads a cluster. Each method gives up after the timeout of the client.
#[derive(Debug)]
pub struct Source {
    admin: Admin,
    /// Connections of their own, because a fetch waits for records.
    fetches: Admin,
    options: SourceOptions,
    /// When the rate limit allows the next fetch.
    next_fetch: Cell<Monotonic>,
}

impl Source {
    pub fn new(client: &Client, options: SourceOptions) -> Self {
        Self { admin: client.admin(), fetches: client.separate_admin(), options, next_fetch: Cell::default() }
    }

    /// For its clock.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    pub async fn cluster_id(&self) -> Result<Str> {
        Ok(self.admin.describe_cluster().await.map_err(Error::source("describing the cluster"))?.cluster_id)
    }

    /// The topics that match and are not internal, sorted by name. They come from any broker, which may lag behind.
    pub async fn topics(&self, pattern: &Pattern) -> Result<Vec<Arc<Topic>>> {
        self.topics_on(None, pattern).await
    }

    /// As [`Source::topics`]. From Kauri, it has every topic and partition that existed before the call.
    pub async fn current_topics(&self, pattern: &Pattern) -> Result<Vec<Arc<Topic>>> {
        let deadline = self.deadline();
        loop {
            let cluster = self.admin.describe_cluster().await.map_err(Error::source("describing the cluster"))?;
            for node in cluster.controller.into_iter().chain(cluster.nodes.into_keys()) {
                // Kauri responds to this only when the node has the current metadata. Kafka has no such request.
                let confirmed =
                    self.admin.request_once(node, DescribeMirrorsRequest { topics: Some(Vec::new()) }).await;
                if !confirmed.map_or_else(|error| error.is_retriable(), |it| it.error_code.is_retriable()) {
                    return self.topics_on(Some(node), pattern).await;
                }
            }
            if self.admin.now().monotonic >= deadline {
                let error = AdminError::TimedOut { last: "no node has the current metadata".to_owned() }.into();
                return Err(Error::Source { what: "listing topics", error });
            }
            self.admin.sleep(RETRY_PAUSE).await;
        }
    }

    async fn topics_on(&self, node: Option<i32>, pattern: &Pattern) -> Result<Vec<Arc<Topic>>> {
        let cluster_id = self.cluster_id().await?;
        let mut found = Vec::new();
        for (name, topic) in self.admin.describe_all_topics_on(node).await.map_err(Error::source("listing topics"))? {
            let topic = match topic {
                _ if !pattern.matches(&name) => continue,
                Ok(topic) if topic.is_internal => continue,
                Err(error) if error.code() == Some(ErrorCode::UnknownTopicOrPartition) => continue,
                topic => topic.map_err(Error::source("listing topics"))?,
            };
            let partitions = i32::try_from(topic.partitions.len()).expect("a partition count fits into an i32");
            let leader_epoch = topic.partitions.values().map(|partition| partition.leader_epoch).max().unwrap_or(-1);
            let (cluster_id, configs) = (cluster_id.clone(), Vec::new());
            found.push(Topic { name, cluster_id, id: topic.id, partitions, leader_epoch, configs });
        }
        let mut configs = BTreeMap::new();
        for topics in found.chunks(TOPICS_AT_ONCE) {
            configs.extend(self.configs(topics).await.map_err(Error::source("reading the configurations of topics"))?);
        }
        // A topic without configurations was deleted meanwhile.
        let configured = |topic: Topic| Some(Arc::new(Topic { configs: configs.remove(&topic.name)?, ..topic }));
        Ok(found.into_iter().filter_map(configured).collect())
    }

    /// The topics that are still being copied into this cluster, if it tells, each with the id of its source.
    pub(crate) async fn unfinished_copies(&self) -> Result<Vec<(Str, Str)>> {
        let mirrors = match mirrors_of(&self.admin).await {
            Err(error) if error.is_retriable() => return Err(Error::source("listing mirror topics")(error)),
            mirrors => mirrors.unwrap_or_default().into_values(),
        };
        Ok(mirrors.filter(|it| it.state != PROMOTED).map(|it| (it.name, it.source_cluster_id)).collect())
    }

    /// Selects the topics that the login may not describe. Brokers omit them from lists, even if they exist.
    pub(crate) async fn hidden_topics(&self, names: &[Str]) -> Result<Vec<Str>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let described = self.admin.describe_topics(names.iter().map(Str::as_str)).await;
        let described = described.map_err(Error::source("describing topics"))?.into_iter();
        let denied =
            described.filter(|(_, it)| it.as_ref().is_err_and(|error| error.kind() == ErrorKind::AccessDenied));
        Ok(denied.map(|(name, _)| name).collect())
    }

    async fn configs(&self, topics: &[Topic]) -> kauri_client::Result<Vec<(Str, Vec<SourceConfig>)>> {
        let resource = |topic: &Topic| DescribeConfigsResource {
            resource_type: TOPIC_RESOURCE,
            resource_name: topic.name.clone(),
            configuration_keys: None,
        };
        let request = DescribeConfigsRequest { resources: topics.iter().map(resource).collect(), ..Default::default() };
        let values = |result: DescribeConfigsResult| {
            if result.error_code.is_error() {
                return Err(result.error_code);
            }
            let configs = result.configs.into_iter().filter_map(|it| {
                let (name, value) = (it.name.detached(), it.value?.detached());
                Some(SourceConfig { name, value, is_override: it.config_source == TOPIC_CONFIG })
            });
            let mut configs: Vec<_> = configs.collect();
            configs.sort_by(|one, other| one.name.cmp(&other.name));
            Ok((result.resource_name.detached(), configs))
        };
        let exists = |result: &DescribeConfigsResult| result.error_code != ErrorCode::UnknownTopicOrPartition;
        self.admin
            .request(None, request, |response| response.results.into_iter().filter(exists).map(values).collect())
            .await
    }

    /// The offsets of all matching groups in these topics, with those of every transaction that committed before.
    pub async fn stable_groups(&self, pattern: &Pattern, topics: &BTreeSet<Str>) -> Result<Groups> {
        match groups::read(&self.admin, |group| pattern.matches(group), |topic| topics.contains(topic), true).await {
            (groups, None) => Ok(groups),
            (_, Some(error)) => Err(Error::Source { what: "reading the offsets of groups", error }),
        }
    }

    pub async fn security(&self) -> Result<Security> {
        let read = Security::read(&self.admin).await;
        read.map_err(Error::source("reading ACLs, quotas and users (--no-acls skips them)"))
    }

    /// A reader that continues a copy. It has no leader and no [`Ends`] until it is opened.
    pub fn reader(&self, topic: &Arc<Topic>, partition: i32, position: Position) -> Reader {
        Reader::new(Arc::clone(topic), partition, position, self.options.allows_stale)
    }

    /// Looks up the leaders and the [`Ends`] of new readers, and checks their positions. Some may [stop](Reader::stop).
    ///
    /// # Errors
    /// [`Error::Unavailable`] for the first partition that has no working leader in time.
    pub async fn open(&self, readers: &mut [Reader]) -> Result<()> {
        let deadline = self.deadline();
        loop {
            self.try_open(readers.iter_mut().collect()).await;
            let Some(lost) = readers.iter().find(|reader| reader.link.is_lost()) else { return Ok(()) };
            lost.link.wait(&self.admin, deadline, &lost.topic().name, lost.partition()).await?;
        }
    }

    /// The next chunk of about `bytes_max` or less, without waiting for records. `None` if the response had nothing to
    /// copy; [`Reader::is_caught_up`] then tells whether there is more. Follows leaders, and opens the reader if needed.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Unavailable`].
    pub async fn read(&self, reader: &mut Reader, bytes_max: usize) -> Result<Option<Chunk>> {
        let deadline = self.deadline();
        loop {
            self.try_open(vec![reader]).await;
            if let Some(node) = reader.link.node() {
                let chunk = self.fetch(node, vec![reader], Duration::ZERO, bytes_max).await.pop().flatten();
                if reader.link.node().is_some() {
                    return Ok(chunk);
                }
            }
            reader.link.wait(&self.admin, deadline, &reader.topic().name, reader.partition()).await?;
        }
    }

    /// A sentence about the oldest open transaction of an opened reader's partition, if there is one.
    pub async fn open_transaction(&self, reader: &Reader) -> Option<String> {
        let (node, ends) = (reader.link.node()?, reader.ends());
        if ends.stable >= ends.high_watermark {
            return None;
        }
        let (name, partition_indexes) = (reader.topic().name.clone(), vec![reader.partition()]);
        let request =
            DescribeProducersRequest { topics: vec![DescribeProducersTopicRequest { name, partition_indexes }] };
        let topics = self.admin.request_once(node, request).await.into_iter().flat_map(|response| response.topics);
        let producers = topics.flat_map(|it| it.partitions).flat_map(|it| it.active_producers);
        let oldest =
            producers.filter(|it| it.current_txn_start_offset >= 0).min_by_key(|it| it.current_txn_start_offset);
        Some(oldest.map_or_else(
            || format!("a transaction is open since offset {}", ends.stable),
            |it| {
                let (id, epoch, offset) = (it.producer_id, it.producer_epoch, it.current_txn_start_offset);
                format!("the transaction of producer {id} (epoch {epoch}) is open since offset {offset}")
            },
        ))
    }

    fn deadline(&self) -> Monotonic {
        self.admin.now().monotonic + self.admin.time_limit()
    }

    /// One attempt to open those readers that have lost their leader.
    pub(crate) async fn try_open(&self, mut readers: Vec<&mut Reader>) {
        readers.retain(|reader| reader.link.is_lost());
        if readers.is_empty() {
            return;
        }
        let names = readers.iter().map(|reader| reader.topic().name.clone()).collect();
        let metadata = match self.fetches.refresh_metadata(&names).await {
            Ok(metadata) => metadata,
            Err(error) => return lose(&mut readers, &reason(&error)),
        };
        for reader in &mut readers {
            let topic = reader.topic();
            let id = metadata.topics.get(&topic.name).map_or(Uuid::ZERO, |known| known.id);
            let is_other_cluster = metadata.cluster_id.as_ref().is_some_and(|id| *id != topic.cluster_id);
            reader.link = if is_other_cluster || !id.is_zero() && !topic.id.is_zero() && id != topic.id {
                LeaderState::Stopped(Stop::replaced())
            } else {
                LeaderState::find(&metadata, &topic.name, reader.partition())
            };
        }
        let leaders = group_by(readers, |reader| reader.link.node());
        join_all(leaders.into_iter().map(|(node, readers)| self.check(node, readers))).await;
    }

    /// Asks a leader for the ends of its partitions, and whether it still has what was copied.
    async fn check(&self, node: i32, mut readers: Vec<&mut Reader>) {
        type Field = fn(&mut Ends) -> &mut i64;
        // In this order, so that the offsets ascend.
        let queries: [(i64, i8, Field); 3] = [
            (EARLIEST_TIMESTAMP, 0, |ends| &mut ends.log_start),
            (LATEST_TIMESTAMP, READ_COMMITTED, |ends| &mut ends.stable),
            (LATEST_TIMESTAMP, 0, |ends| &mut ends.high_watermark),
        ];
        for (timestamp, isolation_level, field) in queries {
            let partition = |reader: &Reader| ListOffsetsPartition {
                partition_index: reader.partition(),
                current_leader_epoch: reader.link.epoch(),
                timestamp,
            };
            let topics = by_topic(&readers, partition).map(|(name, partitions)| ListOffsetsTopic { name, partitions });
            let request = ListOffsetsRequest { isolation_level, topics: topics.collect(), ..Default::default() };
            let response = self.admin.request_once(node, request).await.map(|response| {
                let topics = response.topics.into_iter();
                topics.flat_map(|topic| {
                    let partitions = topic.partitions.into_iter();
                    partitions.map(move |it| ((topic.name.clone(), it.partition_index), (it.error_code, it.offset)))
                })
            });
            deliver(&mut readers, response, |reader, offset| *field(&mut reader.ends) = offset);
        }
        let partition = |reader: &Reader| OffsetForLeaderPartition {
            partition: reader.partition(),
            current_leader_epoch: reader.link.epoch(),
            leader_epoch: reader.epoch_to_check(),
        };
        let topics =
            by_topic(&readers, partition).map(|(topic, partitions)| OffsetForLeaderTopic { topic, partitions });
        let request = OffsetForLeaderEpochRequest { replica_id: -1, topics: topics.collect() };
        let response = self.admin.request_once(node, request).await.map(|response| {
            response.topics.into_iter().flat_map(|topic| {
                let partitions = topic.partitions.into_iter();
                partitions.map(move |it| ((topic.topic.clone(), it.partition), (it.error_code, it)))
            })
        });
        deliver(&mut readers, response, |reader, end| reader.check(end.leader_epoch, end.end_offset));
        self.check_batches(node, readers).await;
    }

    /// Fetches the last batch of each copy from the source, and compares the two.
    async fn check_batches(&self, node: i32, mut readers: Vec<&mut Reader>) {
        /// A source responds at once, unless it must load the batch from tiered storage.
        const TIER_WAIT: Duration = Duration::from_secs(1);
        readers.retain(|reader| reader.batch_to_check().is_some());
        while !readers.is_empty() {
            // Uncommitted records too: the batch that replaced the copy's may be one of an open transaction.
            let mut request =
                FetchRequest { isolation_level: 0, ..fetch_request(&readers, TIER_WAIT, PARTITION_BYTES_MAX) };
            let partitions = request.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, batch) in partitions.zip(readers.iter().filter_map(|reader| reader.batch_to_check())) {
                partition.fetch_offset = batch.last_offset();
                // A message of format 0 or 1 may be larger than its conversion.
                partition.partition_max_bytes = batch.batch_bytes.saturating_mul(2).try_into().unwrap_or(i32::MAX);
            }
            let parts = fetch_parts(&self.admin, node, request, &mut readers).await;
            // The records or the error of one partition may have taken the room, or ended the wait. That reader is done,
            // so each round checks at least one.
            let is_silent = parts.iter().flatten().all(|data| record_bytes(data) == 0 && data.error_code.is_ok());
            let (mut parts, mut has_room) = (parts.into_iter(), true);
            readers.retain_mut(|reader| {
                let Some(data) = parts.next().flatten() else { return false };
                // The first batch of a response may exceed all limits.
                let had_room = is_silent || record_bytes(&data) > 0 && std::mem::take(&mut has_room);
                !reader.check_batch(data, had_room)
            });
        }
    }

    /// One fetch for readers that `node` leads. Returns a chunk or `None` for each. Earlier readers get the bytes first.
    pub(crate) async fn fetch(
        &self,
        node: i32,
        mut readers: Vec<&mut Reader>,
        wait: Duration,
        bytes_max: usize,
    ) -> Vec<Option<Chunk>> {
        let rate = self.options.bytes_per_second.map(NonZeroU64::get);
        self.admin.sleep(self.next_fetch.get().since(self.admin.now().monotonic)).await;
        // Small fetches keep a limited rate even.
        let bytes_max = rate.map_or(bytes_max, |rate| bytes_max.min(usize::try_from(rate / 4).unwrap_or(usize::MAX)));
        let sent = self.admin.now();
        let parts = fetch_parts(&self.fetches, node, fetch_request(&readers, wait, bytes_max), &mut readers).await;
        if let Some(rate) = rate {
            let bytes: usize = parts.iter().flatten().map(record_bytes).sum();
            let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
            self.next_fetch.set(self.next_fetch.get().max(sent.monotonic) + cost);
        }
        let now_ms = self.admin.now().wall_ms;
        readers.into_iter().zip(parts).map(|(reader, data)| reader.accept(data?, sent.wall_ms, now_ms)).collect()
    }
}

/// Sends a fetch, and returns each reader's part of the response. Readers without one lose their leader.
async fn fetch_parts(
    admin: &Admin,
    node: i32,
    request: FetchRequest,
    readers: &mut [&mut Reader],
) -> Vec<Option<FetchPartitionData>> {
    let responses = match admin.request_once(node, request).await {
        Ok(response) if response.error_code.is_ok() => response.responses,
        failed => {
            lose(readers, &failed.map_or_else(|error| reason(&error), |it| it.error_code.to_string()));
            return vec![None; readers.len()];
        }
    };
    // A response names its topics by id or by name, depending on its version.
    let mut found = BTreeMap::new();
    for topic in responses {
        let key = |partition| (topic.topic_id, topic.topic.clone(), partition);
        found.extend(topic.partitions.into_iter().map(|it| (key(it.partition_index), it)));
    }
    let part = |reader: &mut &mut Reader| {
        let (topic, partition) = (reader.topic(), reader.partition());
        let by_id = found.remove(&(topic.id, Str::default(), partition));
        let data = by_id.or_else(|| found.remove(&(Uuid::ZERO, topic.name.clone(), partition)));
        if data.is_none() {
            reader.link = LeaderState::Lost(NOT_IN_RESPONSE.to_owned());
        }
        data
    };
    readers.iter_mut().map(part).collect()
}

fn record_bytes(data: &FetchPartitionData) -> usize {
    data.records.iter().map(|records| records.len()).sum()
}

fn fetch_request(readers: &[&mut Reader], wait: Duration, bytes_max: usize) -> FetchRequest {
    let limit = |bytes: usize| i32::try_from(bytes.max(1)).unwrap_or(i32::MAX);
    // Brokers read in the order of the request, so only neighbours share a topic's entry.
    let topics = readers.chunk_by(|one, next| one.topic().name == next.topic().name).map(|readers| {
        let partitions = readers.iter().map(|reader| FetchPartition {
            partition: reader.partition(),
            current_leader_epoch: reader.link.epoch(),
            fetch_offset: reader.next_offset(),
            partition_max_bytes: limit(bytes_max.min(PARTITION_BYTES_MAX)),
            ..Default::default()
        });
        let topic = readers[0].topic();
        FetchTopic { topic: topic.name.clone(), topic_id: topic.id, partitions: partitions.collect() }
    });
    let held = readers.first().and_then(|reader| reader.held.as_ref());
    FetchRequest {
        replica_state: held
            .map(|it| ReplicaState { replica_id: CUT_REPLICA, replica_epoch: it.cut })
            .unwrap_or_default(),
        max_wait_ms: wait.as_millis().try_into().unwrap_or(i32::MAX),
        min_bytes: 1,
        max_bytes: limit(bytes_max),
        isolation_level: READ_COMMITTED,
        topics: topics.collect(),
        ..Default::default()
    }
}

fn by_topic<P>(readers: &[&mut Reader], partition: impl Fn(&Reader) -> P) -> impl Iterator<Item = (Str, Vec<P>)> {
    let topics = group_by(readers, |reader| Some(reader.topic().name.clone())).into_iter();
    topics.map(move |(name, readers)| (name, readers.into_iter().map(|reader| partition(reader)).collect()))
}

/// Gives each reader its part of a response. Readers without one lose their leader, and leave the list.
fn deliver<T>(
    readers: &mut Vec<&mut Reader>,
    response: kauri_client::Result<impl Iterator<Item = ((Str, i32), (ErrorCode, T))>>,
    take: impl Fn(&mut Reader, T),
) {
    let mut parts: BTreeMap<_, _> = match response {
        Ok(parts) => parts.collect(),
        Err(error) => {
            lose(readers, &reason(&error));
            return readers.clear();
        }
    };
    readers.retain_mut(|reader| {
        match parts.remove(&(reader.topic().name.clone(), reader.partition())) {
            Some((ErrorCode::None, part)) => take(reader, part),
            Some((error, _)) => reader.link = LeaderState::Lost(error.to_string()),
            None => reader.link = LeaderState::Lost(NOT_IN_RESPONSE.to_owned()),
        }
        reader.link.node().is_some()
    });
}

fn lose(readers: &mut [&mut Reader], failure: &str) {
    readers.iter_mut().for_each(|reader| reader.link = LeaderState::Lost(failure.to_owned()));
}
