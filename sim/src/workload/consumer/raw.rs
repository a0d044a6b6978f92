//! A consumer with manual assignment that reads all partitions continuously from the beginning.
//!
//! With racks, it follows preferred read replicas, and occasionally changes its rack unless the plan pins it.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::Offset;
use kauri_protocol::{
    ErrorCode, Message as _, Str, Uuid,
    messages::{
        FetchRequest, FetchResponse,
        fetch::{FetchPartition, FetchPartitionData, FetchTopic},
    },
    records::Batches,
};

use super::ConsumerPlan;
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::{FINAL_READER, History, Partition, Read, Source, Value},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        FINAL_READ_BYTES_MIN, is_first,
        partitions::Partitions,
        racks::{RACK_VERSION, Racks},
        raw::{
            kafka::{Kafka, version},
            wire::{self, RequestResult},
        },
    },
    world::node::node_id,
};

const RETRY: Span = Span::milliseconds(100);
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The minimum fetch size per partition, unless the plan sets a smaller one.
const BYTES_MIN: u32 = 16 << 10;
/// The last Fetch version that identifies topics by name.
pub(crate) const FETCH_BY_NAME_MAX: i16 = 12;

/// The context of a Fetch request in flight.
#[derive(Debug)]
struct SentRequest {
    node: usize,
    /// The leader epochs that the request named.
    epochs: BTreeMap<Partition, i32>,
    rack: Option<String>,
    /// The partitions fetched from this node as a follower.
    followed: BTreeSet<Partition>,
}

pub(crate) struct Reader {
    kafka: Kafka<SentRequest>,
    number: u32,
    /// Whether this consumer restarts after the chaos and re-reads all partitions.
    reads_again: bool,
    bytes_max: u32,
    /// The current fetch size per node. It halves after each lost response.
    bytes: BTreeMap<usize, u32>,
    version: i16,
    checks_epochs: bool,
    node_count: usize,
    racks: Racks,
    rack: Option<String>,
    stays_in_rack: bool,
    /// The preferred read replicas that leaders have named.
    followers: BTreeMap<Partition, usize>,
    next: Vec<Offset>,
    /// Each partition's last high watermark, and its source.
    high_watermarks: Vec<Option<(Source, Offset)>>,
    /// Per node, the earliest time of the next fetch, or `None` while one is in flight.
    nodes: BTreeMap<usize, Option<Instant>>,
    last_error: Option<(Partition, ErrorCode)>,
}

impl Reader {
    pub(crate) fn new(plan: &Plan, number: usize, consumer: &ConsumerPlan) -> Self {
        let mut rng = Rng::new(plan.seed, "consumer", number, 0);
        let version = version(&mut rng, FetchRequest::API);
        let checks_epochs = rng.coin();
        let mut racks = Racks::new(plan, "consumer", number);
        let rack = consumer.beside.map_or_else(|| racks.draw(), |node| plan.rack_of(node));
        let version = if rack.is_some() { version.max(RACK_VERSION) } else { version };
        let partitions = Partitions::of(&plan.workload);
        Self {
            next: vec![Offset(0); partitions.count() as usize],
            high_watermarks: vec![None; partitions.count() as usize],
            kafka: Kafka::new(format!("consumer-{number}"), plan, rng),
            number: u32::try_from(number).expect("a consumer's number fits in a u32"),
            reads_again: is_first(plan, number),
            bytes_max: consumer.fetch_bytes_max,
            bytes: BTreeMap::new(),
            version,
            checks_epochs,
            node_count: plan.nodes.len(),
            racks,
            rack,
            stays_in_rack: consumer.beside.is_some(),
            followers: BTreeMap::new(),
            nodes: BTreeMap::new(),
            last_error: None,
        }
    }

    fn bytes_of(&self, node: usize) -> u32 {
        self.bytes.get(&node).copied().unwrap_or(self.bytes_max)
    }

    fn fetch(&mut self, now: Instant) {
        let mut by_node: BTreeMap<usize, BTreeMap<Str, Vec<FetchPartition>>> = BTreeMap::new();
        let mut epochs: BTreeMap<usize, BTreeMap<Partition, i32>> = BTreeMap::new();
        for partition in self.kafka.partitions.all() {
            let Some(leader) = self.kafka.leader(partition) else { continue };
            let node = self.followers.get(&partition).copied().unwrap_or(leader.node);
            match self.nodes.get(&node) {
                Some(None) => continue,
                Some(Some(at)) if now < *at => continue,
                Some(Some(_)) | None => {}
            }
            let (topic, index) = self.kafka.partitions.name(partition);
            let current_leader_epoch = if self.checks_epochs && self.version >= 9 { leader.epoch } else { -1 };
            if current_leader_epoch >= 0 {
                epochs.entry(node).or_default().insert(partition, current_leader_epoch);
            }
            let requested = FetchPartition {
                partition: index,
                current_leader_epoch,
                fetch_offset: self.next[partition.0 as usize].0,
                partition_max_bytes: i32::try_from(self.bytes_of(node)).expect("a plan's sizes fit in 31 bits"),
                ..Default::default()
            };
            by_node.entry(node).or_default().entry(topic.clone()).or_default().push(requested);
        }
        // Drop expired backoffs, so that a node without partitions sets no deadline.
        self.nodes.retain(|_, next| next.is_none_or(|at| now < at));
        for (node, topics) in by_node {
            // Without topic ids from Metadata, use a Fetch version with topic names.
            let ids: Option<Vec<Uuid>> = topics.keys().map(|topic| self.kafka.id(topic)).collect();
            let version = if ids.is_some() { self.version } else { self.version.min(FETCH_BY_NAME_MAX) };
            let ids = ids.unwrap_or_default().into_iter().chain(std::iter::repeat(Uuid::ZERO));
            let topics = topics.into_iter().zip(ids).map(|((topic, partitions), topic_id)| FetchTopic {
                topic,
                topic_id,
                partitions,
            });
            let request = FetchRequest {
                max_wait_ms: 500,
                min_bytes: 1,
                max_bytes: i32::try_from(self.bytes_of(node).saturating_mul(4)).expect("a plan's sizes fit in 31 bits"),
                topics: topics.collect(),
                rack_id: self.rack.as_ref().map(Str::from).unwrap_or_default(),
                ..Default::default()
            };
            self.nodes.insert(node, None);
            let epochs = epochs.remove(&node).unwrap_or_default();
            let followed = self.followers.iter().filter(|(_, at)| **at == node).map(|(partition, _)| *partition);
            let sent = SentRequest { node, epochs, rack: self.rack.clone(), followed: followed.collect() };
            self.kafka.request(now, node, &request, version, sent);
        }
    }

    fn on_response(&mut self, now: Instant, sent: &SentRequest, response: &FetchResponse, history: &mut History) {
        if response.error_code != ErrorCode::None {
            history
                .refuse(format!("{}: a fetch without session was refused: {}", self.kafka.name, response.error_code));
        }
        for topic in &response.responses {
            for data in &topic.partitions {
                let name = self.kafka.topic(&topic.topic, topic.topic_id);
                match name.and_then(|name| self.kafka.partitions.find(name, data.partition_index)) {
                    Some(partition) => {
                        let source = match sent.epochs.get(&partition) {
                            Some(epoch) if !sent.followed.contains(&partition) => Source::Leader { epoch: *epoch },
                            None if sent.rack.is_none() => Source::Node(sent.node),
                            Some(_) | None => Source::Replica(sent.node),
                        };
                        self.follow(sent, partition, data, history);
                        self.partition(now, source, partition, data, history);
                    }
                    None => {
                        history
                            .refuse(format!("{}: a response has a partition that was not requested", self.kafka.name));
                    }
                }
            }
        }
        if self.version >= RACK_VERSION && !self.stays_in_rack && self.racks.moves() {
            self.rack = self.racks.draw();
            self.followers.clear();
        }
    }

    /// Switches to a preferred read replica, or back to the leader after an error.
    fn follow(&mut self, sent: &SentRequest, partition: Partition, data: &FetchPartitionData, history: &mut History) {
        if data.error_code == ErrorCode::None && sent.followed.contains(&partition) {
            history.follower_responded(sent.node, partition);
        }
        if data.error_code != ErrorCode::None {
            self.followers.remove(&partition);
        } else if let Some(node) = (0..self.node_count).find(|node| node_id(*node).0 == data.preferred_read_replica) {
            let has_records = data.records.as_ref().is_some_and(|records| !records.is_empty());
            if has_records || node == sent.node || sent.rack.is_none() || self.racks.of_node(node) != sent.rack {
                let (name, rack) = (&self.kafka.name, &sent.rack);
                history.refuse(format!("{name}: a fetch of {partition} in {rack:?} was redirected by {data:?}"));
            } else if sent.rack == self.rack {
                self.followers.insert(partition, node);
            }
        }
    }

    fn partition(
        &mut self,
        now: Instant,
        source: Source,
        partition: Partition,
        data: &FetchPartitionData,
        history: &mut History,
    ) {
        if data.error_code != ErrorCode::None {
            self.last_error = Some((partition, data.error_code));
            history.note(|| {
                let (name, next) = (&self.kafka.name, self.next[partition.0 as usize]);
                format!("{name}: {partition} from {next} got {}", data.error_code)
            });
            self.kafka.mark_stale(now);
            if !data.error_code.is_retriable() {
                let (name, next) = (&self.kafka.name, self.next[partition.0 as usize]);
                history.refuse(format!("{name}: a fetch of {partition} from {next} got {}", data.error_code));
            }
            return;
        }
        let next = &mut self.next[partition.0 as usize];
        let bytes = data.records.as_ref().map(kauri_protocol::wire::Records::to_bytes).unwrap_or_default();
        let mut records = Vec::new();
        let mut batches = Batches::new(bytes);
        for batch in batches.by_ref() {
            let decoded = batch.and_then(|batch| {
                batch.validate_crc()?;
                batch.records(BATCH_BYTES_MAX)?.collect::<Result<Vec<_>, _>>()
            });
            let decoded = match decoded {
                Ok(decoded) => decoded,
                Err(error) => {
                    history.refuse(format!("{}: a batch of {partition} is malformed: {error}", self.kafka.name));
                    return;
                }
            };
            for record in decoded {
                // A fetch returns whole batches, so skip records before the requested offset.
                if record.offset < next.0 {
                    continue;
                }
                let Some(value) = record.value.as_deref().and_then(Value::decode) else {
                    history.refuse(format!("{}: a record of {partition} holds no value", self.kafka.name));
                    return;
                };
                records.push((Offset(record.offset), value));
                *next = Offset(record.offset + 1);
            }
        }
        let high_watermark = Offset(data.high_watermark);
        if self.number == FINAL_READER && *next >= high_watermark && data.preferred_read_replica < 0 {
            history.reach_end(partition, *next, now);
        }
        let before = self.high_watermarks[partition.0 as usize].replace((source, high_watermark));
        // Record only changes: most partitions in a response have none.
        if !records.is_empty() || before != Some((source, high_watermark)) {
            let high_watermark = Some(high_watermark);
            history.read(Read { consumer: self.number, partition, at: now, records, high_watermark, source });
        }
    }

    fn behind<'a>(&'a self, history: &'a History) -> impl Iterator<Item = Partition> + 'a {
        let end = |partition: &Partition| history.acknowledged_end(*partition);
        self.kafka.partitions.all().filter(move |partition| self.next[partition.0 as usize] < end(partition))
    }
}

impl Client for Reader {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) && self.reads_again {
            self.kafka.crash();
            while self.kafka.next(now, history).is_some() {}
            self.nodes.clear();
            self.next.fill(Offset(0));
            self.high_watermarks.fill(None);
            self.number = FINAL_READER;
            self.bytes_max = self.bytes_max.max(FINAL_READ_BYTES_MIN);
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(result) = self.kafka.next(now, history) {
            match result {
                RequestResult::Response { context: sent, version, mut body } => {
                    let node = sent.node;
                    // Pause briefly, so that early empty responses do not cause a busy loop.
                    self.nodes.insert(node, Some(now + Span::milliseconds(1)));
                    self.bytes.insert(node, self.bytes_of(node).saturating_mul(2).min(self.bytes_max));
                    match wire::read::<FetchResponse>(&mut body, version) {
                        Ok(response) => {
                            let errors = response.responses.iter().flat_map(|topic| &topic.partitions);
                            if errors.into_iter().any(|data| data.error_code != ErrorCode::None) {
                                self.nodes.insert(node, Some(now + RETRY));
                            }
                            self.on_response(now, &sent, &response, history);
                        }
                        Err(error) => history.refuse(format!("{}: {error}", self.kafka.name)),
                    }
                }
                RequestResult::Lost { context: SentRequest { node, .. } } => {
                    self.followers.retain(|_, follower| *follower != node);
                    // The path may be too slow to deliver this size within the timeout.
                    self.bytes.insert(node, (self.bytes_of(node) / 2).max(BYTES_MIN.min(self.bytes_max)));
                    self.nodes.insert(node, Some(now + RETRY));
                }
            }
        }
        self.fetch(now);
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let fetch = self.nodes.values().copied().flatten().min();
        [fetch, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, history: &History) -> bool {
        self.behind(history).next().is_none()
    }

    fn stuck(&self, history: &History) -> Vec<Partition> {
        self.behind(history).collect()
    }

    fn waits_for(&self, history: &History) -> String {
        match self.behind(history).next() {
            Some(partition) => format!(
                "{} is at offset {} of {partition}, which is acknowledged up to {}; the last error was {:?}",
                self.kafka.name,
                self.next[partition.0 as usize],
                history.acknowledged_end(partition),
                self.last_error
            ),
            None => format!("{} read everything", self.kafka.name),
        }
    }
}
