//! The owner of a queue: it sets the group up, writes records, deletes old ones, adds partitions and learns the leaders'
//! epochs. After the chaos it waits for a lag of 0, and reads the dead letters.
//!
//! The dead letter topic refuses every letter at first, so that letters stay pending across faults.

use std::collections::{BTreeMap, VecDeque};

use kauri_protocol::{
    ErrorCode, Reader, Str, Uuid,
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsResponse, DeleteRecordsRequest,
        DeleteTopicsRequest, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, EndTxnRequest,
        EndTxnResponse, FetchResponse, FindCoordinatorRequest, FindCoordinatorResponse, IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse, InitProducerIdRequest, InitProducerIdResponse, ListOffsetsRequest,
        ListOffsetsResponse, MetadataResponse, ProduceRequest, ProduceResponse,
        create_partitions::CreatePartitionsTopic,
        delete_records::{DeleteRecordsPartition, DeleteRecordsTopic},
        describe_share_group_offsets::DescribeShareGroupOffsetsRequestGroup,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        list_offsets::{LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
    },
    records::{BatchBuilder, BatchKind, Batches, Compression, Producer, Record},
    wire::Records,
};

use super::{Actor, Line, Shared, ledger::Position};
use crate::{
    client::node_of,
    time::Instant,
    workload::plain::{kafka::PRODUCE_BY_NAME, requests, routes::Leader, wire},
};

const PARTITIONS: i32 = 3;
/// The key of the records that compaction may remove. Every other record has a key of its own.
const REPLACED_KEY: u64 = 0;
const TOPIC_RESOURCE: i8 = 2;
const GROUP_RESOURCE: i8 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// It comes first: a node that knows the topic then knows the group's dead letter topic too.
    Configure,
    CreateLetters,
    Create,
    Route,
    Write(i32),
    FindTransactions,
    /// InitProducerId, which also aborts an open transaction.
    Init,
    /// Writes the only batch of a transaction.
    Begin(i32),
    End,
    /// ListOffsets.
    Look(i32),
    Trim(i32),
    Grow,
    /// Creates or deletes the passing topic.
    Pass,
    /// Lets the dead letter topic take letters.
    Open,
    Find,
    Lag,
    /// ListOffsets for the dead letters.
    CountLetters,
    ReadLetters,
}

pub(super) struct Owner {
    replicas: i16,
    /// The steps that must succeed, in this order, before any other.
    duties: VecDeque<Step>,
    has_final_duties: bool,
    step: Step,
    asked: Instant,
    coordinator: Option<usize>,
    letters_leader: Option<usize>,
    /// The dead letters that are left to read.
    letters: std::ops::Range<i64>,
    /// The last value that was written, and the keys of the last batch.
    number: u64,
    keys: Vec<u64>,
    /// The offset after the last acknowledged record of each partition.
    ends: BTreeMap<i32, i64>,
    lags: Vec<(i64, i64)>,
    transaction_coordinator: Option<usize>,
    /// `None` after any doubt about the last transaction.
    producer: Option<Producer>,
    commits: bool,
    /// Where the batch of the open transaction is.
    open: Option<Position>,
}

impl Owner {
    pub(super) fn new(replicas: i16) -> Self {
        Self {
            replicas,
            duties: [Step::Configure, Step::CreateLetters, Step::Create].into(),
            has_final_duties: false,
            step: Step::Configure,
            asked: Instant::default(),
            coordinator: None,
            letters_leader: None,
            letters: 0..0,
            number: 0,
            keys: Vec::new(),
            ends: BTreeMap::new(),
            lags: Vec::new(),
            transaction_coordinator: None,
            producer: None,
            commits: false,
            open: None,
        }
    }

    fn choose(&mut self, shared: &mut Shared) -> Step {
        if shared.is_healing && !std::mem::replace(&mut self.has_final_duties, true) {
            self.duties.extend([Step::Open, Step::Grow].into_iter().chain((0..PARTITIONS).map(Step::Write)));
            self.duties.extend([Step::Lag].into_iter().chain((0..PARTITIONS).map(Step::Look)));
            self.duties.extend([Step::CountLetters, Step::ReadLetters]);
        }
        if self.open.is_some() {
            return Step::End;
        }
        let partition = shared.rng.index(shared.leaders.len().max(1)) as i32;
        let step = self.duties.front().copied().unwrap_or_else(|| match shared.rng.below(200) {
            0 => Step::Trim(partition),
            1 => Step::Open,
            2 | 3 => Step::Grow,
            4 | 5 => Step::Pass,
            6..10 => Step::Lag,
            10..60 => Step::Look(partition),
            60..110 if shared.plan.transacts => Step::Begin(partition),
            _ => Step::Write(partition),
        });
        match step {
            Step::Configure | Step::CreateLetters | Step::Create => step,
            _ if shared.is_stale && self.step != Step::Route => Step::Route,
            Step::Write(at) | Step::Begin(at) | Step::Look(at) | Step::Trim(at)
                if !shared.leaders.contains_key(&at) =>
            {
                Step::Route
            }
            Step::CountLetters | Step::ReadLetters if self.letters_leader.is_none() => Step::Route,
            Step::Begin(_) if self.transaction_coordinator.is_none() => Step::FindTransactions,
            Step::Begin(_) if self.producer.is_none() => Step::Init,
            Step::Lag if self.coordinator.is_none() => Step::Find,
            _ => step,
        }
    }

    fn batch(&mut self, shared: &mut Shared, producer: Option<Producer>) -> bytes::Bytes {
        let kind = producer.map_or(BatchKind::Plain, |_| BatchKind::Transactional);
        let mut builder = BatchBuilder::with_kind(*shared.rng.pick(&[Compression::None, Compression::Lz4]), kind);
        self.keys.clear();
        // Small timestamps that grow roll the segments, and are in the past for every clock.
        let time = (self.number / 20 * 10).cast_signed();
        for _ in 0..shared.rng.range(1, 5) {
            self.number += 1;
            let key = if shared.plan.compacts && shared.rng.coin() { REPLACED_KEY } else { self.number };
            builder.append(time, Some(&key.to_be_bytes()), Some(&self.number.to_be_bytes()), &[]).expect("it is small");
            self.keys.push(key);
            if producer.is_some() && !self.commits {
                shared.ledger.will_abort(self.number);
            }
        }
        builder.build(producer.unwrap_or_default()).expect("a batch can be built")
    }

    /// Records that the last batch is there for consumers.
    fn written(&mut self, shared: &mut Shared, (partition, base): Position) -> Result<(), String> {
        let values = self.number + 1 - self.keys.len() as u64..;
        for ((offset, value), key) in (base..).zip(values).zip(&self.keys) {
            shared.ledger.written((partition, offset), value, *key != REPLACED_KEY)?;
            self.ends.insert(partition, offset + 1);
        }
        Ok(())
    }

    /// Continues with the producer of a response, or starts over after any error: `transactions` checks those.
    fn continue_as(&mut self, error: ErrorCode, id: i64, epoch: i16) -> bool {
        self.producer = (error == ErrorCode::None).then_some(Producer { id, epoch, base_sequence: 0 });
        self.transaction_coordinator = self.transaction_coordinator.filter(|_| self.producer.is_some());
        self.producer.is_some()
    }

    /// Returns whether the step has succeeded.
    fn read(&mut self, shared: &mut Shared, version: i16, body: &mut Reader) -> Result<bool, String> {
        let undone = [ErrorCode::InvalidReplicationFactor, ErrorCode::NotController];
        match self.step {
            Step::Configure | Step::Open => {
                let response: IncrementalAlterConfigsResponse = wire::read(body, version)?;
                shared.is_ok(response.responses.first().ok_or("it names no resource")?.error_code, &undone)
            }
            Step::CreateLetters | Step::Create => {
                let error = wire::read::<CreateTopicsResponse>(body, version)?
                    .topics
                    .first()
                    .ok_or("it names no topic")?
                    .error_code;
                Ok(error == ErrorCode::TopicAlreadyExists || shared.is_ok(error, &undone)?)
            }
            Step::Grow => {
                let response: CreatePartitionsResponse = wire::read(body, version)?;
                let error = response.results.first().ok_or("it names no topic")?.error_code;
                Ok(error == ErrorCode::InvalidPartitions || shared.is_ok(error, &undone)?)
            }
            Step::Trim(_) | Step::Pass => Ok(true),
            Step::Route => {
                self.route(shared, &wire::read(body, version)?);
                Ok(true)
            }
            Step::Find => {
                self.coordinator = coordinator_of(&wire::read(body, version)?);
                Ok(true)
            }
            Step::FindTransactions => {
                self.transaction_coordinator = coordinator_of(&wire::read(body, version)?);
                Ok(true)
            }
            Step::Init => {
                let response: InitProducerIdResponse = wire::read(body, version)?;
                Ok(self.continue_as(response.error_code, response.producer_id, response.producer_epoch))
            }
            Step::End => {
                let (response, open): (EndTxnResponse, _) = (wire::read(body, version)?, self.open.take());
                let is_ok = self.continue_as(response.error_code, response.producer_id, response.producer_epoch);
                open.filter(|_| is_ok && self.commits).map_or(Ok(()), |at| self.written(shared, at)).map(|()| is_ok)
            }
            Step::Write(partition) | Step::Begin(partition) => {
                let response: ProduceResponse = wire::read(body, version)?;
                let told = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let told = told.ok_or("it names no partition")?;
                let (at, is_plain) = ((partition, told.base_offset), self.step == Step::Write(partition));
                let is_ok =
                    shared.is_ok(told.error_code, &[]).or_else(|why| if is_plain { Err(why) } else { Ok(false) })?;
                match (is_plain, is_ok) {
                    (true, true) => self.written(shared, at)?,
                    (true, false) => {}
                    (false, true) => self.open = Some(at),
                    (false, false) => self.producer = None,
                }
                Ok(is_ok)
            }
            Step::Look(_) | Step::CountLetters => {
                let response: ListOffsetsResponse = wire::read(body, version)?;
                let told =
                    response.topics.first().and_then(|it| it.partitions.first()).ok_or("it names no partition")?;
                let is_ok = shared.is_ok(told.error_code, &[])?;
                match self.step {
                    Step::Look(partition) if is_ok => {
                        shared.ledger.epoch_seen(partition, self.asked, told.leader_epoch)?;
                    }
                    _ => self.letters = 0..told.offset,
                }
                Ok(is_ok)
            }
            Step::Lag => {
                let response: DescribeShareGroupOffsetsResponse = wire::read(body, version)?;
                let group = response.groups.first().ok_or("it names no group")?;
                self.coordinator = self.coordinator.filter(|_| group.error_code == ErrorCode::None);
                shared.is_ok(group.error_code, &[])?;
                let own =
                    group.topics.iter().filter(|topic| topic.topic_name == shared.name).flat_map(|it| &it.partitions);
                self.lags = own.map(|partition| (partition.start_offset, partition.lag)).collect();
                let mut lags = (0..).zip(&self.lags);
                let is_done =
                    lags.all(|(partition, (start, lag))| *lag == 0 && Some(start) >= self.ends.get(&partition));
                Ok(is_done && self.lags.len() == PARTITIONS as usize)
            }
            Step::ReadLetters => {
                let response: FetchResponse = wire::read(body, version)?;
                let told =
                    response.responses.first().and_then(|it| it.partitions.first()).ok_or("it names no partition")?;
                shared.is_ok(told.error_code, &[])?;
                for record in records_of(told.records.as_ref())? {
                    read_letter(shared, &record)?;
                    self.letters.start = record.offset + 1;
                }
                shared.is_done = self.letters.is_empty();
                if shared.is_done { shared.ledger.finish().map(|()| true) } else { Ok(false) }
            }
        }
    }

    fn route(&mut self, shared: &mut Shared, response: &MetadataResponse) {
        shared.is_stale = false;
        for topic in response.topics.iter().filter(|topic| topic.error_code == ErrorCode::None) {
            for partition in &topic.partitions {
                let leader = response.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
                let Some(node) = leader.and_then(|leader| node_of(&leader.host)) else { continue };
                if topic.name.as_ref() == Some(&shared.name) {
                    shared.topic_id = Some(topic.topic_id);
                    shared.leaders.insert(partition.partition_index, Leader { node, epoch: partition.leader_epoch });
                } else {
                    self.letters_leader = Some(node);
                }
            }
        }
    }
}

impl Actor for Owner {
    fn ask(&mut self, shared: &mut Shared, line: &mut Line<'_>) -> bool {
        (self.step, self.asked) = (self.choose(shared), line.now);
        let (name, letters) = (shared.name.clone(), Str::from(format!("dlq.{}", shared.name)));
        let node = match self.step {
            Step::Write(at) | Step::Begin(at) | Step::Look(at) | Step::Trim(at) => Some(shared.leaders[&at].node),
            Step::Init | Step::End => self.transaction_coordinator,
            Step::Lag => self.coordinator,
            Step::CountLetters | Step::ReadLetters => self.letters_leader,
            _ => None,
        };
        let node = node.unwrap_or_else(|| shared.any_node());
        let (plan, config) = (shared.plan.clone(), |key, value: &str| requests::config(key, value));
        match self.step {
            Step::Configure => {
                let configs = [
                    ("share.auto.offset.reset", "earliest".to_owned()),
                    (
                        "share.isolation.level",
                        if plan.transacts { "read_committed" } else { "read_uncommitted" }.into(),
                    ),
                    ("share.session.timeout.ms", "6000".to_owned()),
                    ("share.partition.max.record.locks", "100".to_owned()),
                    ("share.record.lock.duration.ms", plan.lock_ms.to_string()),
                    ("share.delivery.count.limit", plan.deliveries.to_string()),
                    ("kauri.share.backoff.ms", plan.backoff_ms.to_string()),
                    ("errors.deadletterqueue.topic.name", letters.to_string()),
                    ("errors.deadletterqueue.copy.record.enable", "true".to_owned()),
                ];
                line.send(node, &alter(GROUP_RESOURCE, name, configs), 1)
            }
            Step::Open => {
                line.send(node, &alter(TOPIC_RESOURCE, letters, [("max.message.bytes", "100000".to_owned())]), 1)
            }
            Step::CreateLetters => {
                let configs = [
                    ("errors.deadletterqueue.group.enable", "true"),
                    ("max.message.bytes", "1"),
                    ("retention.ms", "-1"),
                ];
                let configs = configs.map(|(key, value)| config(key, value)).into();
                line.send(node, &requests::create_topic(letters, 1, self.replicas, configs), 7)
            }
            Step::Create => {
                let policy = if plan.compacts { "compact,delete" } else { "delete" };
                let mut configs = vec![config("cleanup.policy", policy), config("retention.ms", "-1")];
                configs.extend(
                    plan.compacts
                        .then(|| [config("segment.ms", "1"), config("min.cleanable.dirty.ratio", "0.2")])
                        .into_iter()
                        .flatten(),
                );
                line.send(node, &requests::create_topic(name, 1, self.replicas, configs), 7)
            }
            Step::Grow => {
                let topics = vec![CreatePartitionsTopic { name, count: PARTITIONS, assignments: None }];
                line.send(node, &CreatePartitionsRequest { topics, timeout_ms: 1_500, validate_only: false }, 3)
            }
            Step::Pass if shared.rng.coin() => {
                line.send(node, &requests::create_topic(shared.passing_topic(), 1, self.replicas, Vec::new()), 7)
            }
            Step::Pass => {
                let topic_names = vec![shared.passing_topic()];
                line.send(node, &DeleteTopicsRequest { topic_names, timeout_ms: 1_500, ..Default::default() }, 5)
            }
            Step::Route => {
                let mut request = requests::metadata(name);
                request.topics.get_or_insert_default().extend(requests::metadata(letters).topics.unwrap_or_default());
                line.send(node, &request, 12)
            }
            Step::Find => line.send(node, &requests::find_group_coordinator(name, 4), 4),
            Step::Write(partition) => {
                line.send(node, &requests::produce(name, partition, Some(self.batch(shared, None))), PRODUCE_BY_NAME)
            }
            Step::FindTransactions => {
                let request = FindCoordinatorRequest { key_type: 1, ..requests::find_group_coordinator(name, 4) };
                line.send(node, &request, 4)
            }
            Step::Init => {
                let (transactional_id, transaction_timeout_ms) = (Some(name), 5_000);
                line.send(
                    node,
                    &InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() },
                    4,
                )
            }
            Step::Begin(partition) => {
                self.commits = shared.rng.coin();
                let request = requests::produce(name.clone(), partition, Some(self.batch(shared, self.producer)));
                line.send(node, &ProduceRequest { transactional_id: Some(name), ..request }, PRODUCE_BY_NAME)
            }
            Step::End => {
                let Producer { id: producer_id, epoch: producer_epoch, .. } = self.producer.expect("it has written");
                line.send(
                    node,
                    &EndTxnRequest { transactional_id: name, producer_id, producer_epoch, committed: self.commits },
                    5,
                )
            }
            Step::Look(partition) => line.send(node, &latest(name, partition), 7),
            Step::CountLetters => line.send(node, &latest(letters, 0), 7),
            Step::Trim(partition_index) => {
                // Delete only a few records, because the ledger cannot tell what became of them.
                let offset = self.ends.get(&partition_index).map_or(0, |end| (*end).min(40));
                shared.ledger.may_delete((partition_index, offset));
                let topics = vec![DeleteRecordsTopic {
                    name,
                    partitions: vec![DeleteRecordsPartition { partition_index, offset }],
                }];
                line.send(node, &DeleteRecordsRequest { topics, timeout_ms: 1_500 }, 2)
            }
            Step::Lag => {
                let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: name, topics: None }];
                line.send(node, &DescribeShareGroupOffsetsRequest { groups }, 1)
            }
            Step::ReadLetters => line.send(node, &requests::fetch(letters, Uuid::ZERO, self.letters.start), 12),
        }
    }

    fn on_response(&mut self, shared: &mut Shared, _: Instant, version: i16, body: &mut Reader) -> Result<(), String> {
        if self.read(shared, version, body)? && self.duties.front() == Some(&self.step) {
            self.duties.pop_front();
        }
        shared.is_stale |= self.step == Step::Grow;
        Ok(())
    }

    fn lost(&mut self, _: &mut Shared) {
        (self.coordinator, self.transaction_coordinator, self.producer, self.open) = (None, None, None, None);
    }

    fn doing(&self) -> String {
        format!("the owner is at {:?}, with the starts and lags {:?}", self.step, self.lags)
    }
}

fn alter<const N: usize>(
    resource_type: i8,
    name: Str,
    configs: [(&'static str, String); N],
) -> IncrementalAlterConfigsRequest {
    let config = |(key, value): (_, String)| ChangedConfig {
        name: Str::from_static(key),
        config_operation: 0,
        value: Some(value.into()),
    };
    let resource = ChangedResource { resource_type, resource_name: name, configs: configs.map(config).into() };
    IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
}

fn latest(name: Str, partition_index: i32) -> ListOffsetsRequest {
    let partitions = vec![ListOffsetsPartition { partition_index, timestamp: LATEST_TIMESTAMP, ..Default::default() }];
    ListOffsetsRequest { topics: vec![ListOffsetsTopic { name, partitions }], ..Default::default() }
}

fn read_letter(shared: &mut Shared, record: &Record) -> Result<(), String> {
    let text = |name: &str| {
        let header = record.headers.iter().find(|header| header.key == format!("__dlq.errors.{name}"))?;
        String::from_utf8(header.value?.to_vec()).ok()
    };
    let read = || {
        let at = (text("partition")?.parse().ok()?, text("offset")?.parse().ok()?);
        Some((at, text("delivery.count")?.parse().ok()?, text("message")?.contains("rejected")))
    };
    let (at, count, is_rejected) = read().ok_or_else(|| format!("a dead letter lacks a header: {record:?}"))?;
    shared.ledger.letter(at, number_of(record), count, is_rejected)
}

pub(super) fn coordinator_of(response: &FindCoordinatorResponse) -> Option<usize> {
    response.coordinators.first().filter(|it| it.error_code == ErrorCode::None).and_then(|it| node_of(&it.host))
}

pub(super) fn number_of(record: &Record) -> Option<u64> {
    Some(u64::from_be_bytes(record.value.as_deref()?.try_into().ok()?))
}

/// The records of a response, whose batches must be intact and ascending.
pub(super) fn records_of(records: Option<&Records>) -> Result<Vec<Record>, String> {
    let mut all = Vec::new();
    for batch in Batches::new(records.map(Records::to_bytes).unwrap_or_default()) {
        let read = batch.and_then(|batch| batch.validate_crc().and_then(|()| batch.records(usize::MAX)?.collect()));
        all.append(&mut read.map_err(|error| format!("a batch is malformed: {error}"))?);
    }
    if all.is_sorted_by(|one: &Record, next| one.offset < next.offset) {
        Ok(all)
    } else {
        Err("the offsets do not ascend".into())
    }
}
