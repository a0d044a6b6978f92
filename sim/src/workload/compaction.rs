//! A client that updates and deletes keys in its own compacted topic, and reads the topic back.
//!
//! No other client writes there, so it knows each key's newest value, except for writes with an unknown outcome. It
//! reports missing or stale values, tombstones removed too early, and deleted keys that reappear. With a short
//! tombstone retention, a read concurrent with compaction may miss a deletion, so only a read after the chaos must
//! match exactly.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Message as _, Reader, RequestMessage, Str, Uuid,
    messages::{
        CreateTopicsRequest, CreateTopicsResponse, FetchRequest, FetchResponse, MetadataRequest, MetadataResponse,
        ProduceRequest, ProduceResponse, fetch::FetchPartitionData,
    },
    records::{BatchBuilder, Batches, Compression, Producer, Record},
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    consumer::plain::BY_NAME_MAX,
    plain::{
        kafka::{Kafka, PRODUCE_BY_NAME, version},
        requests,
        sequential::{SequentialClient, SequentialDriver},
        wire,
    },
    racks::Racks,
};
use crate::{
    client::{Client, node_of},
    plan::{
        Plan,
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// The `delete.retention.ms` of topics that keep tombstones.
const DELETED_RETENTION: Duration = Duration::from_secs(86_400);

/// The unique number of a value. `None` is a tombstone.
type Value = Option<u64>;

plan_line! {
    pub struct CompactionPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES],
        pub keys: u64 [1..=255],
        pub value_bytes: u64 [0..=BATCH_BYTES_MAX / 10],
        /// Whether tombstones are retained for the whole run.
        pub remembers_deleted: bool,
    }
}

impl ClientPlan for CompactionPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("compaction") }
    }

    /// Half of all seeds have a compacted topic.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan updaters", 0, 0);
        let lines = (0..rng.below(2)).map(|_| Self {
            pause: *rng.pick(&[Span::milliseconds(10), Span::milliseconds(50)]),
            keys: *rng.pick(&[2, 10, 60]),
            value_bytes: *rng.pick(&[8, 500, 8_000]),
            remembers_deleted: rng.coin(),
        });
        lines.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        tuning.slow_down(plan.workload.compaction.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, self.value_bytes + REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        Box::new(SequentialDriver::new(CompactionClient::new(plan, number, self, suffix), self.pause))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Looks up the partition's leader.
    Find,
    Write,
    Read,
}

/// A scan of the whole log in progress.
#[derive(Debug, Default)]
struct Scan {
    next: i64,
    /// The offset after the last record that was acknowledged when the read began.
    until: i64,
    /// The last record of each key.
    seen: BTreeMap<u8, (i64, Value)>,
}

struct CompactionClient {
    kafka: Kafka<Step>,
    racks: Racks,
    keys: u64,
    value_bytes: usize,
    replicas: i16,
    remembers_deleted: bool,
    /// Whether tombstones may be removed: their retention is zero, or a majority of the clocks may jump past it.
    may_forget: bool,
    create_version: i16,
    metadata_version: i16,
    produce_version: i16,
    fetch_version: i16,
    exists: bool,
    topic_id: Uuid,
    leader: Option<usize>,
    /// The counter for unique values.
    number: u64,
    /// The next record's timestamp. Raising it rolls the segment.
    time: i64,
    /// The records of the Produce request in flight.
    writing: Vec<(u8, Value)>,
    /// The newest record of each key that was acknowledged.
    newest: BTreeMap<u8, (i64, Value)>,
    /// Writes with an unknown outcome, which may still take effect.
    open: BTreeSet<(u8, Value)>,
    end: i64,
    reading: Option<Scan>,
    /// Two counts since the chaos ended: writes, and scans that found no stale value.
    done_since_heal: Option<(u32, u32)>,
    last_error: Option<ErrorCode>,
}

impl CompactionClient {
    fn new(plan: &Plan, number: usize, updater: &CompactionPlan, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "compaction", number, 0);
        let create_version = version(&mut rng, CreateTopicsRequest::API);
        // Before version 4, a Metadata request cannot disable automatic topic creation.
        let metadata_version = version(&mut rng, MetadataRequest::API).max(4);
        let produce_version = version(&mut rng, ProduceRequest::API).min(PRODUCE_BY_NAME);
        let fetch_version = version(&mut rng, FetchRequest::API);
        Self {
            kafka: Kafka::new(format!("compaction-{number}{suffix}"), plan, rng),
            racks: Racks::new(plan, "compaction", number),
            keys: updater.keys,
            value_bytes: usize::try_from(updater.value_bytes).expect("small"),
            // With fewer replicas, one lost disk could lose the topic.
            replicas: plan.replication_factor(),
            remembers_deleted: updater.remembers_deleted,
            may_forget: !updater.remembers_deleted || plan.agreed_time().may_leap(DELETED_RETENTION),
            create_version,
            metadata_version,
            produce_version,
            fetch_version,
            exists: false,
            topic_id: Uuid::ZERO,
            leader: None,
            number: 0,
            time: 0,
            writing: Vec::new(),
            newest: BTreeMap::new(),
            open: BTreeSet::new(),
            end: 0,
            reading: None,
            done_since_heal: None,
            last_error: None,
        }
    }

    fn choose(&mut self) -> Step {
        if !self.exists {
            return Step::Create;
        }
        if self.leader.is_none() {
            return Step::Find;
        }
        let reads = match self.done_since_heal {
            // Write enough to trigger another compaction first.
            Some((writes, _)) => writes >= 30,
            None => self.kafka.rng.below(12) == 0,
        };
        if self.reading.is_none() && reads {
            self.reading = Some(Scan { until: self.end, ..Scan::default() });
        }
        if self.reading.is_some() { Step::Read } else { Step::Write }
    }

    fn topic(&self) -> Str {
        Str::from(self.kafka.name.clone())
    }

    fn create(&self) -> CreateTopicsRequest {
        let deleted_retention = if self.remembers_deleted { DELETED_RETENTION } else { Duration::ZERO };
        let configs = vec![
            requests::config("cleanup.policy", "compact"),
            requests::config("segment.ms", "1"),
            requests::config("min.cleanable.dirty.ratio", "0.2"),
            requests::config("delete.retention.ms", deleted_retention.as_millis()),
        ];
        requests::create_topic(self.topic(), 1, self.replicas, configs)
    }

    fn write(&mut self) -> ProduceRequest {
        // Keep timestamps so low that no broker's clock, however wrong, sees them as in the future.
        self.time += if self.kafka.rng.below(3) == 0 { 10 } else { 0 };
        // Zstandard needs Produce version 7 and Fetch version 10.
        let has_zstd = self.produce_version >= 7 && self.fetch_version >= 10;
        let compression = *self.kafka.rng.pick(&Compression::ALL[..if has_zstd { 5 } else { 4 }]);
        let mut builder = BatchBuilder::new(compression);
        self.writing.clear();
        for _ in 0..self.kafka.rng.range(1, 3) {
            let key = u8::try_from(self.kafka.rng.below(self.keys)).expect("few keys");
            self.number += 1;
            let number = (self.kafka.rng.below(5) > 0).then_some(self.number);
            let value = number.map(|number| encode(number, self.time, self.value_bytes));
            builder.append(self.time, Some(&[key]), value.as_deref(), &[]).expect("a few records fit");
            self.writing.push((key, number));
        }
        let records = Some(builder.build(Producer::default()).expect("a batch can be built"));
        requests::produce(self.topic(), 0, records)
    }

    fn written(&mut self, base: i64) -> Result<(), String> {
        if base < self.end {
            return Err(format!("a record got offset {base} behind {}", self.end));
        }
        for (offset, (key, value)) in (base..).zip(self.writing.drain(..)) {
            self.newest.insert(key, (offset, value));
            self.end = offset + 1;
        }
        if let Some((writes, _)) = &mut self.done_since_heal {
            *writes += 1;
        }
        Ok(())
    }

    fn read(&mut self, told: &FetchPartitionData) -> Result<(), String> {
        if told.error_code != ErrorCode::None {
            return self.failed(told.error_code);
        }
        // Ignore a scan that began before the chaos ended.
        let Some(mut reading) = self.reading.take() else { return Ok(()) };
        let bytes = told.records.as_ref().map(kauri_protocol::wire::Records::to_bytes).unwrap_or_default();
        for batch in Batches::new(bytes) {
            let read = batch.and_then(|batch| {
                batch.validate_crc()?;
                Ok((batch.header().next_offset(), batch.records(usize::MAX)?.collect::<Result<Vec<_>, _>>()?))
            });
            let (next, records) = read.map_err(|error| format!("a batch cannot be read: {error}"))?;
            if next <= reading.next {
                return Err(format!("behind {} comes a batch that ends at {next}", reading.next));
            }
            records.iter().filter(|record| record.offset >= reading.next).try_for_each(|record| {
                let (key, value) = decode(record, self.value_bytes).ok_or("a record is not as it was written")?;
                reading.seen.insert(key, (record.offset, value));
                Ok::<_, String>(())
            })?;
            reading.next = next;
        }
        if reading.next < reading.until {
            self.reading = Some(reading);
            return Ok(());
        }
        self.judge(&reading)
    }

    /// Checks a finished scan: each key must show its last acknowledged write, or a write with an unknown outcome.
    fn judge(&mut self, reading: &Scan) -> Result<(), String> {
        let mut is_exact = true;
        for key in 0..u8::try_from(self.keys).expect("few keys") {
            let (newest, seen) = (self.newest.get(&key).copied(), reading.seen.get(&key).copied());
            let may_be = |value: Value| self.open.contains(&(key, value));
            let may_be_deleted = newest.is_none_or(|(_, value)| value.is_none()) || self.has_open_deletion(key);
            let wrong = match (newest, seen) {
                (_, None) => !may_be_deleted || newest.is_some() && !self.may_forget,
                (Some((offset, value)), Some((at, found))) if at == offset => found != value,
                (Some((offset, _)), Some((at, _))) if at < offset => {
                    // Compaction may have removed the key's tombstone during the scan.
                    is_exact = false;
                    !may_be_deleted || !self.may_forget
                }
                (_, Some((_, found))) => !may_be(found),
            };
            if wrong {
                let open: Vec<_> = self.open.iter().filter(|(of, _)| *of == key).collect();
                return Err(format!("key {key} has {seen:?}, but {newest:?} was written last, and perhaps {open:?}"));
            }
        }
        if let Some((_, looks)) = self.done_since_heal.as_mut().filter(|_| is_exact) {
            *looks += 1;
        }
        Ok(())
    }

    fn has_open_deletion(&self, key: u8) -> bool {
        self.open.contains(&(key, None))
    }

    fn failed(&mut self, error: ErrorCode) -> Result<(), String> {
        self.last_error = Some(error);
        self.leader = None;
        self.open.extend(self.writing.drain(..));
        // Too few nodes or no controller: the request had no effect.
        let passes = matches!(error, ErrorCode::InvalidReplicationFactor | ErrorCode::NotController);
        if passes || error.is_retriable() || error == ErrorCode::None { Ok(()) } else { Err(format!("it got {error}")) }
    }
}

/// Builds a value by repeating its number and timestamp.
fn encode(number: u64, time: i64, bytes: usize) -> Bytes {
    let pattern = number.to_le_bytes().into_iter().chain(time.to_le_bytes());
    pattern.cycle().take(bytes.max(8)).collect()
}

/// Decodes a record's key and number. `None` if the record is corrupt.
fn decode(record: &Record, value_bytes: usize) -> Option<(u8, Value)> {
    let &[key] = record.key.as_deref()? else { return None };
    let Some(value) = &record.value else { return Some((key, None)) };
    let number = u64::from_le_bytes(*value.first_chunk()?);
    (*value == encode(number, record.timestamp, value_bytes)).then_some((key, Some(number)))
}

impl SequentialClient for CompactionClient {
    type Step = Step;
    const RETRY: Span = Span::milliseconds(200);

    fn kafka(&self) -> &Kafka<Step> {
        &self.kafka
    }

    fn kafka_mut(&mut self) -> &mut Kafka<Step> {
        &mut self.kafka
    }

    fn ask(&mut self, now: Instant) -> Step {
        fn ask<M: RequestMessage>(updater: &mut CompactionClient, now: Instant, request: &M, version: i16, step: Step) {
            let node = updater.leader.unwrap_or_else(|| updater.kafka.any_node());
            updater.kafka.request(now, node, request, version, step);
        }
        let step = self.choose();
        match step {
            Step::Create => ask(self, now, &self.create(), self.create_version, step),
            Step::Find => {
                let request = requests::metadata(self.topic());
                ask(self, now, &request, self.metadata_version, step);
            }
            Step::Write => {
                let request = self.write();
                ask(self, now, &request, self.produce_version, step);
            }
            Step::Read => {
                let fetch_offset = self.reading.as_ref().expect("something is read").next;
                let mut request = requests::fetch(self.topic(), self.topic_id, fetch_offset);
                let by_id = self.topic_id != Uuid::ZERO;
                let version = if by_id { self.fetch_version } else { self.fetch_version.min(BY_NAME_MAX) };
                // Read from followers too, because replicas compact at different times.
                let mut node = self.leader.expect("it was looked for first");
                if self.done_since_heal.is_none() {
                    node = self.racks.divert(&mut request, version, node);
                }
                self.kafka.request(now, node, &request, version, step);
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
                if self.exists { Ok(()) } else { self.failed(error) }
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
            Step::Write => {
                let response: ProduceResponse = wire::read(body, version)?;
                let told = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let told = told.ok_or("it names no partition")?;
                if told.error_code == ErrorCode::None {
                    self.written(told.base_offset)
                } else {
                    self.failed(told.error_code)
                }
            }
            Step::Read => {
                let response: FetchResponse = wire::read(body, version)?;
                let told = response.responses.first().and_then(|topic| topic.partitions.first());
                self.read(told.ok_or("it names no partition")?)
            }
        }
    }

    fn lost(&mut self, _step: Step) {
        self.leader = None;
        self.open.extend(self.writing.drain(..));
    }

    fn knows_target(&self) -> bool {
        self.leader.is_some()
    }

    fn heal(&mut self) {
        self.done_since_heal = Some((0, 0));
        self.reading = None;
    }

    fn has_done_everything(&self) -> bool {
        self.done_since_heal.is_some_and(|(_, looks)| looks > 0)
    }

    fn last_error(&self) -> Option<ErrorCode> {
        self.last_error
    }
}
