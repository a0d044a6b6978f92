//! A client that writes to its own topic, deletes the oldest records, and reads the rest.
//!
//! No other client uses the topic, so it must hold every acknowledged record from the requested deletion offset on. The
//! client reports missing records, deleted records that reappear, and unjustified OFFSET_OUT_OF_RANGE errors. With
//! size-based retention, only the newest bytes must remain. With one year of retention, new records must stay and old
//! ones must expire.

mod ages;

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Message as _, Reader, RequestMessage, Str, Uuid,
    messages::{
        CreateTopicsRequest, CreateTopicsResponse, DeleteRecordsRequest, DeleteRecordsResponse, FetchRequest,
        FetchResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, ListOffsetsRequest,
        ListOffsetsResponse, MetadataRequest, MetadataResponse, ProduceRequest, ProduceResponse,
        delete_records::{DeleteRecordsPartition, DeleteRecordsTopic},
        fetch::FetchPartitionData,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        list_offsets::{EARLIEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
    },
    records::{BatchBuilder, Batches, Compression, Producer},
};

use self::ages::Ages;
use super::{
    ClientPlan, Tuning, WorkloadKind,
    consumer::plain::BY_NAME_MAX,
    plain::{
        kafka::{Kafka, PRODUCE_BY_NAME, version},
        requests,
        sequential::{SequentialClient, SequentialDriver},
        wire,
    },
};
use crate::{
    client::{Client, node_of},
    plan::{
        Plan,
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::{named_enum, plan_line},
    },
    rng::Rng,
    time::{Instant, Span},
};

/// The `retention.bytes` of topics with size-based retention.
const KEPT_BYTES: u64 = 300_000;
const SEGMENT_MS: Str = Str::from_static("segment.ms");
/// Values of `segment.ms`: roll at each new timestamp, or never within a run.
const SEGMENT_MILLISECONDS: [i64; 2] = [1, 7 * 86_400_000];

plan_line! {
    pub struct RetentionPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES],
        pub value_bytes: u64 [8..=BATCH_BYTES_MAX / 10],
        /// Whether the topic has size-based retention.
        pub keeps_little: bool,
        pub dated: Dated = Default(Dated::Never),
    }
}

named_enum! {
    /// The timestamps of records in a topic with one year of retention.
    pub enum Dated {
        /// No timestamps, and no time-based retention.
        Never = "never",
        /// The true time: records are kept unless most clocks are years ahead.
        Now = "now",
        /// Two years ago: records expire once most clocks are correct.
        Formerly = "formerly",
    }
}

impl ClientPlan for RetentionPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { drawn_before_faults: true, owns_topics: true, ..WorkloadKind::named("retention") }
    }

    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan trimmers", 0, 0);
        let lines = (0..rng.below(2)).map(|_| Self {
            pause: Span::milliseconds(*rng.pick(&[50, 200])),
            value_bytes: *rng.pick(&[1_000, 10_000]),
            keeps_little: rng.coin(),
            dated: Dated::Never,
        });
        lines.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        let mut rng = Rng::new(plan.seed, "plan ages", 0, 0);
        for line in &mut plan.workload.retention {
            line.dated = *rng.pick(&[Dated::Never, Dated::Now, Dated::Now, Dated::Formerly]);
        }
        tuning.slow_down(plan.workload.retention.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, self.value_bytes + REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        Box::new(SequentialDriver::new(RetentionClient::new(plan, number, self, suffix), self.pause))
    }
}

/// The next request, or the one in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Looks up the partition's leader.
    Find,
    Write {
        first: u64,
        records: u64,
    },
    Delete {
        to: i64,
    },
    /// Queries the log start offset.
    Start,
    Read,
    /// Sets `segment.ms`.
    EndSegments {
        after: i64,
    },
}

/// A read of the log in progress.
#[derive(Clone, Copy, Debug)]
struct Scan {
    next: i64,
    /// The offset after the last record that was acknowledged when the read began.
    until: i64,
}

struct RetentionClient {
    kafka: Kafka<Step>,
    value_bytes: usize,
    replicas: i16,
    keeps_little: bool,
    ages: Ages,
    create_version: i16,
    metadata_version: i16,
    produce_version: i16,
    delete_version: i16,
    list_version: i16,
    fetch_version: i16,
    alter_version: i16,
    exists: bool,
    /// Zero until a Metadata response provides it.
    topic_id: Uuid,
    leader: Option<usize>,
    /// The number of the next record.
    number: u64,
    /// The numbers of records that were acknowledged, by their offsets.
    acknowledged: BTreeMap<i64, u64>,
    /// The total number of acknowledged records. The log may also hold unacknowledged ones.
    acknowledgements: u64,
    /// A lower bound of the log start offset.
    start: i64,
    /// The highest offset passed to DeleteRecords. Only retention may move the log start beyond it.
    asked_to: i64,
    /// Whether `start` is known to be stale.
    start_is_old: bool,
    reading: Option<Scan>,
    /// Progress after the chaos: how many steps of the sequence (write, delete, query log start, read) have succeeded.
    done_since_heal: Option<usize>,
    last_error: Option<ErrorCode>,
}

impl RetentionClient {
    fn new(plan: &Plan, number: usize, line: &RetentionPlan, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "retention", number, 0);
        let RetentionPlan { pause: _, value_bytes, keeps_little, dated } = *line;
        let create_version = version(&mut rng, CreateTopicsRequest::API);
        // Before version 4, a Metadata request cannot disable automatic topic creation.
        let metadata_version = version(&mut rng, MetadataRequest::API).max(4);
        let produce_version = version(&mut rng, ProduceRequest::API).min(PRODUCE_BY_NAME);
        let delete_version = version(&mut rng, DeleteRecordsRequest::API);
        let list_version = version(&mut rng, ListOffsetsRequest::API).max(1);
        let fetch_version = version(&mut rng, FetchRequest::API);
        let alter_version = version(&mut rng, IncrementalAlterConfigsRequest::API);
        Self {
            kafka: Kafka::new(format!("retention-{number}{suffix}"), plan, rng),
            value_bytes: usize::try_from(value_bytes).expect("small"),
            // With fewer replicas, one lost disk could lose the topic.
            replicas: plan.replication_factor(),
            keeps_little,
            ages: Ages::new(plan, dated),
            create_version,
            metadata_version,
            produce_version,
            delete_version,
            list_version,
            fetch_version,
            alter_version,
            exists: false,
            topic_id: Uuid::ZERO,
            leader: None,
            number: 0,
            acknowledged: BTreeMap::new(),
            acknowledgements: 0,
            start: 0,
            asked_to: 0,
            start_is_old: false,
            reading: None,
            done_since_heal: None,
            last_error: None,
        }
    }

    fn topic(&self) -> Str {
        Str::from(self.kafka.name.clone())
    }

    /// The offset after the last acknowledged record.
    fn end(&self) -> i64 {
        self.acknowledged.last_key_value().map_or(self.start, |(last, _)| last + 1)
    }

    fn choose(&mut self) -> Step {
        if !self.exists {
            return Step::Create;
        }
        if self.leader.is_none() {
            return Step::Find;
        }
        if self.start_is_old {
            return Step::Start;
        }
        if self.reading.is_some() {
            return Step::Read;
        }
        if self.done_since_heal.is_none() && self.kafka.rng.below(20) == 0 {
            return Step::EndSegments { after: *self.kafka.rng.pick(&SEGMENT_MILLISECONDS) };
        }
        let chosen = self.done_since_heal.unwrap_or_else(|| match self.kafka.rng.below(10) {
            0 => 1,
            1 => 2,
            2 => 3,
            _ => 0,
        });
        match chosen {
            // Skip DeleteRecords, to check that retention deletes the records.
            1 if self.done_since_heal.is_some() && self.ages.must_expire_records() => Step::Start,
            1 => {
                // Delete all records half of the time, but never beyond the last acknowledged one.
                let end = self.end();
                let some = self.kafka.rng.below(u64::try_from(end - self.start).expect("a log has a length") + 1);
                let to = if self.kafka.rng.coin() { end } else { self.start + some.cast_signed() };
                self.asked_to = self.asked_to.max(to);
                Step::Delete { to }
            }
            2 => Step::Start,
            3 => {
                self.reading = Some(Scan { next: self.start, until: self.end() });
                Step::Read
            }
            _ => Step::Write { first: self.number, records: self.kafka.rng.range(1, 3) },
        }
    }

    fn request_leader<M: RequestMessage>(&mut self, now: Instant, request: &M, version: i16, step: Step) {
        let leader = self.leader.expect("it was looked for first");
        self.kafka.request(now, leader, request, version, step);
    }

    /// Checks and records a reported log start offset.
    fn starts(&mut self, start: i64) -> Result<(), String> {
        if start < self.start {
            return Err(format!("the log starts at {start}, and started at {} before", self.start));
        }
        // Unacknowledged records may count towards `retention.bytes` too.
        let left = self.acknowledged.range(start..).count() as u64 + self.number - self.acknowledgements;
        let is_enough = left * (self.value_bytes as u64 + 100) >= KEPT_BYTES;
        let is_too_late = start > self.asked_to && !(self.keeps_little && is_enough) && !self.ages.may_expire_records();
        if is_too_late {
            let asked_to = self.asked_to;
            return Err(format!("the log starts at {start}, and only records before {asked_to} were to be deleted"));
        }
        self.start = start;
        self.start_is_old = false;
        self.acknowledged = self.acknowledged.split_off(&start);
        Ok(())
    }

    fn read(&mut self, told: &FetchPartitionData) -> Result<(), String> {
        let Scan { mut next, until } = self.reading.expect("something is read");
        match told.error_code {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange
                if self.keeps_little || self.ages.may_expire_records() || next < self.asked_to =>
            {
                // The records were deleted meanwhile, so query the new log start offset.
                self.start_is_old = true;
                self.reading = None;
                return Ok(());
            }
            error => return self.failed(error),
        }
        let bytes = told.records.as_ref().map(kauri_protocol::wire::Records::to_bytes).unwrap_or_default();
        for batch in Batches::new(bytes) {
            let batch = batch.and_then(|batch| {
                batch.validate_crc()?;
                batch.records(usize::MAX)?.collect::<Result<Vec<_>, _>>()
            });
            for record in batch.map_err(|error| format!("a batch cannot be read: {error}"))? {
                // A fetch returns whole batches, so skip records before the requested offset.
                if record.offset < next {
                    continue;
                }
                let value = record.value.as_deref().and_then(|value| value.first_chunk());
                let number = value.map(|number| u64::from_le_bytes(*number));
                let known = self.acknowledged.get(&record.offset).copied();
                if record.offset != next || known.is_some() && known != number {
                    let offset = record.offset;
                    return Err(format!(
                        "behind {next} comes record {number:?} at {offset}, where {known:?} was written"
                    ));
                }
                next += 1;
            }
        }
        self.reading = (next < until).then_some(Scan { next, until });
        if self.reading.is_none() {
            self.done(3);
        }
        Ok(())
    }

    /// Notes a successful step. After the chaos, all steps must succeed in order.
    fn done(&mut self, what: usize) {
        if let Some(next) = &mut self.done_since_heal {
            *next += usize::from(*next == what);
        }
    }

    fn failed(&mut self, error: ErrorCode) -> Result<(), String> {
        self.last_error = Some(error);
        self.leader = None;
        // Too few nodes or no controller: the request had no effect.
        let passes = matches!(error, ErrorCode::InvalidReplicationFactor | ErrorCode::NotController);
        if passes || error.is_retriable() || error == ErrorCode::None { Ok(()) } else { Err(format!("it got {error}")) }
    }
}

impl SequentialClient for RetentionClient {
    type Step = Step;
    const RETRY: Span = Span::milliseconds(200);

    fn kafka(&self) -> &Kafka<Step> {
        &self.kafka
    }

    fn kafka_mut(&mut self) -> &mut Kafka<Step> {
        &mut self.kafka
    }

    fn ask(&mut self, now: Instant) -> Step {
        let step = self.choose();
        let name = self.topic();
        match step {
            Step::Create => {
                let mut configs = self.ages.configs();
                configs.push(requests::config("segment.ms", self.kafka.rng.pick(&SEGMENT_MILLISECONDS)));
                configs.extend(self.keeps_little.then(|| requests::config("retention.bytes", KEPT_BYTES)));
                let request = requests::create_topic(name, 1, self.replicas, configs);
                let node = self.kafka.any_node();
                self.kafka.request(now, node, &request, self.create_version, step);
            }
            Step::Find => {
                let request = requests::metadata(name);
                let node = self.kafka.any_node();
                self.kafka.request(now, node, &request, self.metadata_version, step);
            }
            Step::Write { first, records } => {
                // Never reuse a record number: even if no response arrives, the records may have been stored.
                self.number += records;
                let mut builder = BatchBuilder::new(Compression::None);
                for number in first..first + records {
                    let mut value = vec![0; self.value_bytes];
                    value[..8].copy_from_slice(&number.to_le_bytes());
                    builder
                        .append(self.ages.timestamp(now), None, Some(&Bytes::from(value)), &[])
                        .expect("a few records fit");
                }
                let records = Some(builder.build(Producer::default()).expect("a batch can be built"));
                let request = requests::produce(name, 0, records);
                self.request_leader(now, &request, self.produce_version, step);
            }
            Step::Delete { to } => {
                let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: to }];
                let topics = vec![DeleteRecordsTopic { name, partitions }];
                let request = DeleteRecordsRequest { topics, timeout_ms: 5_000 };
                self.request_leader(now, &request, self.delete_version, step);
            }
            Step::Start => {
                let partition =
                    ListOffsetsPartition { partition_index: 0, timestamp: EARLIEST_TIMESTAMP, ..Default::default() };
                let topics = vec![ListOffsetsTopic { name, partitions: vec![partition] }];
                let request = ListOffsetsRequest { topics, ..Default::default() };
                self.request_leader(now, &request, self.list_version, step);
            }
            Step::Read => {
                let fetch_offset = self.reading.expect("something is read").next;
                let request = requests::fetch(name, self.topic_id, fetch_offset);
                let by_id = self.topic_id != Uuid::ZERO;
                let version = if by_id { self.fetch_version } else { self.fetch_version.min(BY_NAME_MAX) };
                self.request_leader(now, &request, version, step);
            }
            Step::EndSegments { after } => {
                let value = Some(Str::from(after.to_string()));
                let config = ChangedConfig { name: SEGMENT_MS, config_operation: 0, value };
                let resource = ChangedResource { resource_type: 2, resource_name: name, configs: vec![config] };
                let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
                let node = self.kafka.any_node();
                self.kafka.request(now, node, &request, self.alter_version, step);
            }
        }
        step
    }

    fn on_response(&mut self, _: Instant, step: Step, version: i16, body: &mut Reader) -> Result<(), String> {
        match step {
            Step::Create => {
                let response: CreateTopicsResponse = wire::read(body, version)?;
                let error = response.topics.first().ok_or("it names no topic")?.error_code;
                // An earlier attempt may have created the topic.
                self.exists = matches!(error, ErrorCode::None | ErrorCode::TopicAlreadyExists);
                self.exists.then_some(()).map_or_else(|| self.failed(error), Ok)
            }
            Step::Find => {
                let response: MetadataResponse = wire::read(body, version)?;
                let topic = response.topics.first().ok_or("it names no topic")?;
                let leader = topic.partitions.first().map(|partition| partition.leader_id);
                let leader = response.brokers.iter().find(|broker| Some(broker.node_id) == leader);
                self.leader = leader.and_then(|leader| node_of(&leader.host));
                self.topic_id = topic.topic_id;
                if self.leader.is_none() { self.failed(topic.error_code) } else { Ok(()) }
            }
            Step::Write { first, records } => {
                let response: ProduceResponse = wire::read(body, version)?;
                let told = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let told = told.ok_or("it names no partition")?;
                if told.error_code != ErrorCode::None {
                    return self.failed(told.error_code);
                }
                if told.base_offset < self.end() {
                    return Err(format!("a record got offset {} behind {}", told.base_offset, self.end()));
                }
                self.acknowledged.extend((told.base_offset..).zip(first..first + records));
                self.acknowledgements += records;
                self.done(0);
                Ok(())
            }
            Step::Delete { to } => {
                let response: DeleteRecordsResponse = wire::read(body, version)?;
                let told = response.topics.first().and_then(|topic| topic.partitions.first());
                let told = told.ok_or("it names no partition")?;
                if told.error_code != ErrorCode::None {
                    return self.failed(told.error_code);
                }
                if told.low_watermark < to {
                    return Err(format!(
                        "records up to {to} are deleted, and the log starts at {}",
                        told.low_watermark
                    ));
                }
                self.starts(told.low_watermark)?;
                self.done(1);
                Ok(())
            }
            Step::Start => {
                let response: ListOffsetsResponse = wire::read(body, version)?;
                let told = response.topics.first().and_then(|topic| topic.partitions.first());
                let told = told.ok_or("it names no partition")?;
                if told.error_code != ErrorCode::None {
                    return self.failed(told.error_code);
                }
                self.starts(told.offset)?;
                if self.ages.must_expire_records() && self.acknowledged.is_empty() {
                    self.done(1);
                }
                self.done(2);
                Ok(())
            }
            Step::Read => {
                let response: FetchResponse = wire::read(body, version)?;
                let told = response.responses.first().and_then(|topic| topic.partitions.first());
                self.read(told.ok_or("it names no partition")?)
            }
            Step::EndSegments { .. } => {
                let response: IncrementalAlterConfigsResponse = wire::read(body, version)?;
                let error = response.responses.first().ok_or("it names no topic")?.error_code;
                if error == ErrorCode::None { Ok(()) } else { self.failed(error) }
            }
        }
    }

    fn lost(&mut self, _step: Step) {
        self.leader = None;
    }

    fn knows_target(&self) -> bool {
        self.leader.is_some()
    }

    fn heal(&mut self) {
        self.done_since_heal = Some(0);
    }

    fn has_done_everything(&self) -> bool {
        self.done_since_heal.is_some_and(|next| next > 3)
    }

    fn last_error(&self) -> Option<ErrorCode> {
        self.last_error
    }
}
