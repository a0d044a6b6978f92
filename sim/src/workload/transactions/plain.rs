//! Two transactional producers that write to one topic of their own, and a read_committed consumer of it.
//!
//! Each producer speaks version 1 or 2 of transactions, and commits offsets of its own consumer group. It aborts,
//! crashes in the middle, pauses beyond its timeout, and lets a fenced instance keep sending. Acknowledged requests are
//! replayed later on a separate connection. A batch may race the marker of its aborted transaction, and a producer may
//! repeat a batch after a pause in which partitions forget idle producers. The [`ledger`] checks the results.
//!
//! The producers also check that only fencing aborts a transaction before its timeout, and that a group's committed
//! offset does not expire while a transaction has a newer offset pending: after an abort, the old offset applies.

use std::collections::{BTreeMap, VecDeque};

use kauri_core::limits::{OFFSETS_RETENTION, TRANSACTIONAL_ID_EXPIRATION};
use kauri_protocol::{
    ErrorCode, Reader, Str,
    messages::{
        add_partitions_to_txn::AddPartitionsToTxnTopic,
        fetch::{FetchPartition, FetchTopic},
        metadata::MetadataRequestTopic,
        offset_fetch::OffsetFetchRequestTopic,
        txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
        *,
    },
    records::{BatchBuilder, BatchKind, Compression, Producer},
};

use super::ledger::{Ledger, Written};
use crate::{
    client::node_of,
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        plain::{kafka::Kafka, requests, sequential::SequentialClient, wire},
        racks::{RACK_VERSION, Racks},
    },
};

const PRODUCERS: usize = 2;
/// How many acknowledged requests are kept for replay.
const SENT_MAX: usize = 12;
/// The extra wait after the producer expiration time. It covers several expiry checks and a leader election.
const IDLE_MARGIN: Span = Span::seconds(5);
/// The extra wait after the offset retention time. It covers one expiry check.
const RETENTION_MARGIN: Span = Span::seconds(3);
const LONGEST_TIMEOUT: Span = Span::seconds(60);
const NO_TIMESTAMP: i64 = -1;

/// The destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Leader(i32),
    Coordinator(usize),
    Group(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// InitProducerId. With `resumes`, the same instance continues after an error (KIP-360).
    Init {
        resumes: bool,
    },
    AddPartition(i32),
    Produce {
        partition: i32,
        key: u8,
    },
    /// A batch that was still in flight when its transaction was aborted. It is sent once.
    ProduceAfterAbort {
        partition: i32,
        key: u8,
    },
    AddOffsets,
    CommitOffset(i64),
    End {
        is_commit: bool,
    },
    FetchOffset,
    /// Fetches the group's committed offset, as a lag monitor does, while the transaction has a newer one pending.
    WatchOffset,
}

impl Operation {
    /// Whether the operation opens a transaction or needs an open one.
    fn is_in_transaction(self) -> bool {
        !matches!(self, Self::Init { .. } | Self::ProduceAfterAbort { .. } | Self::FetchOffset | Self::WatchOffset)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Create,
    Find(Target),
    Producer(usize, Operation),
    Read { partition: i32, from: i64 },
    Late,
}

#[derive(Debug, Default)]
struct Instance {
    is_version_2: bool,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<i32, i32>,
    transaction: usize,
    todo: VecDeque<Operation>,
    /// Whether the first operation in `todo` is a retry.
    is_repeated: bool,
    /// The offset from a Produce response that the producer pretended to lose. The retry must get the same offset.
    missed_offset: Option<i64>,
    next_pause: Option<Span>,
    paused_until: Instant,
    last_offset: i64,
    /// When the transaction's first request was sent. The coordinator's timer cannot start earlier.
    began: Option<Instant>,
    /// An InitProducerId got no response, and may fence the producer at any time.
    has_lost_init: bool,
    /// The offsets that [`Operation::WatchOffset`] returned during the current transaction.
    watched: Vec<i64>,
}

impl Instance {
    /// Handles a failed or unknown outcome of the first operation in `todo`.
    fn miss(&mut self) {
        if matches!(self.todo.front(), Some(Operation::ProduceAfterAbort { .. })) {
            self.todo.pop_front();
        } else {
            self.is_repeated = true;
        }
    }

    /// Checks that a transaction that got a fencing error was not aborted before its timeout.
    fn judge_abort(&self, now: Instant, timeout: Span) -> Result<(), String> {
        // No plan has a clock that is more than a tenth too fast.
        let earliest = Span(timeout.0 / 10 * 9);
        match self.began.map(|began| now.since(began)) {
            Some(age) if age < earliest && !self.has_lost_init => Err(format!(
                "transaction {} is aborted after {age}, but its timeout is {timeout} and nobody has fenced it",
                self.transaction
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the committed offset stayed unchanged while this transaction's offset was pending.
    fn judge_watched(&self) -> Result<(), String> {
        match self.watched[..] {
            [before, after] if before != after => Err(format!(
                "the committed offset went from {before} to {after} while transaction {} had another one pending",
                self.transaction
            )),
            _ => Ok(()),
        }
    }
}

pub(crate) struct TransactionsClient {
    kafka: Kafka<Step>,
    racks: Racks,
    partitions: i32,
    replicas: i16,
    is_compacted: bool,
    timeout: Span,
    /// Once in a run, a producer misses the response to a batch, and pauses this long before it repeats the batch.
    idle: Option<Span>,
    /// Whether a majority of the clocks may jump far enough to expire offsets and transactional ids.
    may_expire: bool,
    /// The offset retention time, if the plan shortens it. Some transactions keep an offset pending beyond this time.
    offsets_expire: Option<Span>,
    exists: bool,
    nodes: BTreeMap<Target, usize>,
    instances: [Instance; PRODUCERS],
    ledger: Ledger,
    /// The consumer's next offset in each partition.
    positions: BTreeMap<i32, i64>,
    asking: Option<(Target, Request, i16)>,
    /// The requests to replay, with their original correlation ids.
    sent: VecDeque<((Target, Request, i16), i32)>,
    /// After the chaos, the partitions not yet read to their end.
    unread: Option<Vec<i32>>,
    last_error: Option<ErrorCode>,
    has_failed: bool,
}

impl TransactionsClient {
    pub(crate) fn new(plan: &Plan, number: usize, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "transactions", number, 0);
        let instances = [(); PRODUCERS].map(|()| Instance {
            is_version_2: rng.coin(),
            todo: [Operation::Init { resumes: false }].into(),
            ..Instance::default()
        });
        let idle = plan.configuration.producers_expire.map(|after| after + IDLE_MARGIN);
        let idle = idle.filter(|idle| *idle < LONGEST_TIMEOUT && rng.coin());
        let timeouts = [Span::seconds(3), Span::seconds(10), LONGEST_TIMEOUT];
        let offsets_expire = plan.configuration.offsets_expire;
        Self {
            partitions: *rng.pick(&[1, 2, 4]),
            // With fewer replicas, one lost disk could lose the topic.
            replicas: plan.replication_factor(),
            is_compacted: rng.coin(),
            timeout: if idle.or(offsets_expire).is_some() { LONGEST_TIMEOUT } else { *rng.pick(&timeouts) },
            idle,
            may_expire: plan.agreed_time().may_leap(OFFSETS_RETENTION.min(TRANSACTIONAL_ID_EXPIRATION)),
            offsets_expire,
            kafka: Kafka::new(format!("transactions-{number}{suffix}"), plan, rng),
            racks: Racks::new(plan, "transactions", number),
            exists: false,
            nodes: BTreeMap::new(),
            instances,
            ledger: Ledger::default(),
            positions: BTreeMap::new(),
            asking: None,
            sent: VecDeque::new(),
            unread: None,
            last_error: None,
            has_failed: false,
        }
    }

    fn topic(&self) -> Str {
        Str::from(self.kafka.name.clone())
    }

    /// The transactional id of a producer, and the name of its group.
    fn name(&self, producer: usize) -> Str {
        Str::from(format!("{}-{producer}", self.kafka.name))
    }

    fn choose(&mut self, now: Instant) -> Step {
        if !self.exists {
            return Step::Create;
        }
        if let Some(unread) = &self.unread {
            let busy = (0..PRODUCERS).find_map(|producer| Some((producer, *self.instances[producer].todo.front()?)));
            let read =
                || Step::Read { partition: unread[0], from: self.positions.get(&unread[0]).copied().unwrap_or(0) };
            return busy.map_or_else(read, |(producer, operation)| Step::Producer(producer, operation));
        }
        if let Some(producer) = self.racing_producer() {
            return Step::Producer(producer, self.instances[producer].todo[0]);
        }
        let producer = self.kafka.rng.index(PRODUCERS);
        if let Some(pause) = self.instances[producer].next_pause.take() {
            self.instances[producer].paused_until = now + pause;
        }
        let draw = self.kafka.rng.below(100);
        if draw < 6 && !self.sent.is_empty() {
            return Step::Late;
        }
        if draw < 20 || now < self.instances[producer].paused_until {
            let partition = self.kafka.rng.below(self.partitions as u64) as i32;
            let position = self.positions.get(&partition).copied().unwrap_or(0);
            let from =
                if self.kafka.rng.below(4) == 0 { self.kafka.rng.range(0, position as u64) as i64 } else { position };
            return Step::Read { partition, from };
        }
        let instance = &mut self.instances[producer];
        match self.kafka.rng.below(150) {
            0 => {
                instance.paused_until =
                    now + *self.kafka.rng.pick(&[Span::seconds(4), Span::seconds(12), Span::seconds(45)]);
            }
            1 | 2 => {
                // Simulate a zombie: the old instance's next request arrives after those of its successor.
                let next = instance.todo.front().copied().filter(|next| {
                    !matches!(next, Operation::Init { .. } | Operation::FetchOffset | Operation::WatchOffset)
                });
                if let Some(next) = next {
                    let request = self.request(producer, next);
                    self.remember(request);
                }
                self.restart(producer, false);
            }
            _ => {}
        }
        if self.instances[producer].todo.is_empty() {
            let is_commit = self.kafka.rng.below(3) > 0;
            self.plan(producer, is_commit);
        }
        Step::Producer(producer, self.instances[producer].todo[0])
    }

    /// A producer whose abort has just been acknowledged, and whose next batch races the marker.
    fn racing_producer(&self) -> Option<usize> {
        self.instances.iter().position(|it| matches!(it.todo.front(), Some(Operation::ProduceAfterAbort { .. })))
    }

    /// Appends the operations of one transaction.
    fn plan(&mut self, producer: usize, is_commit: bool) {
        let (instance, rng) = (&mut self.instances[producer], &mut self.kafka.rng);
        (instance.transaction, instance.began, instance.watched) = (self.ledger.begin(), None, Vec::new());
        let mut partition = 0;
        for _ in 0..rng.range(1, 4) {
            partition = rng.below(self.partitions as u64) as i32;
            if !instance.is_version_2 && !instance.todo.contains(&Operation::AddPartition(partition)) {
                instance.todo.push_back(Operation::AddPartition(partition));
            }
            instance.todo.push_back(Operation::Produce { partition, key: rng.below(6) as u8 });
        }
        for round in 0..rng.below(3) {
            instance.todo.extend((round == 0 && !instance.is_version_2).then_some(Operation::AddOffsets));
            instance.last_offset += 1;
            instance.todo.push_back(Operation::CommitOffset(instance.last_offset));
        }
        let has_offset = matches!(instance.todo.back(), Some(Operation::CommitOffset(_)));
        if has_offset && self.offsets_expire.is_some() && self.unread.is_none() && rng.below(3) == 0 {
            instance.todo.extend([Operation::WatchOffset; 2]);
        }
        instance.todo.push_back(Operation::End { is_commit });
        if !is_commit && !instance.is_version_2 && rng.below(4) == 0 {
            let key = rng.below(6) as u8;
            instance.todo.extend([Operation::ProduceAfterAbort { partition, key }, Operation::Init { resumes: true }]);
        }
        instance.todo.extend((rng.coin() || self.unread.is_some()).then_some(Operation::FetchOffset));
    }

    fn restart(&mut self, producer: usize, resumes: bool) {
        let instance = &mut self.instances[producer];
        instance.missed_offset = None;
        (instance.todo, instance.is_repeated) = ([Operation::Init { resumes }, Operation::FetchOffset].into(), false);
    }

    fn remember(&mut self, request: (Target, Request, i16)) {
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((request, self.kafka.last_correlation()));
    }

    fn target(producer: usize, operation: Operation) -> Target {
        match operation {
            Operation::Produce { partition, .. } | Operation::ProduceAfterAbort { partition, .. } => {
                Target::Leader(partition)
            }
            Operation::CommitOffset(_) | Operation::FetchOffset | Operation::WatchOffset => Target::Group(producer),
            _ => Target::Coordinator(producer),
        }
    }

    fn request(&mut self, producer: usize, operation: Operation) -> (Target, Request, i16) {
        let (name, transactional_id, group_id) = (self.topic(), self.name(producer), self.name(producer));
        let Instance { is_version_2, id: producer_id, epoch: producer_epoch, transaction, .. } =
            self.instances[producer];
        let rng = &mut self.kafka.rng;
        let mut version = |oldest, newest, of_2| if is_version_2 { of_2 } else { rng.range(oldest, newest) as i16 };
        let (request, version) = match operation {
            Operation::Init { resumes } => {
                let (producer_id, producer_epoch) = if resumes { (producer_id, producer_epoch) } else { (-1, -1) };
                let (transactional_id, transaction_timeout_ms) =
                    (Some(transactional_id), (self.timeout.0 / 1_000_000) as i32);
                let request =
                    InitProducerIdRequest { transactional_id, transaction_timeout_ms, producer_id, producer_epoch };
                (request.into(), version(if resumes { 3 } else { 0 }, 5, 5))
            }
            Operation::AddPartition(partition) => {
                let request = AddPartitionsToTxnRequest {
                    v3_and_below_transactional_id: transactional_id,
                    v3_and_below_producer_id: producer_id,
                    v3_and_below_producer_epoch: producer_epoch,
                    v3_and_below_topics: vec![AddPartitionsToTxnTopic { name, partitions: vec![partition] }],
                };
                (request.into(), version(0, 3, 3))
            }
            Operation::Produce { partition, key } | Operation::ProduceAfterAbort { partition, key } => {
                let base_sequence = self.instances[producer].sequences.get(&partition).copied().unwrap_or(0);
                let mut builder = BatchBuilder::with_kind(Compression::None, BatchKind::Transactional);
                builder
                    .append(NO_TIMESTAMP, Some(&[key]), Some(&super::ledger::value(transaction)), &[])
                    .expect("it is small");
                let records = builder.build(Producer { id: producer_id, epoch: producer_epoch, base_sequence }).ok();
                let request = requests::produce(name, partition, records);
                let request = ProduceRequest { transactional_id: Some(transactional_id), ..request };
                (request.into(), version(3, 11, 12))
            }
            Operation::AddOffsets => (
                AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id }.into(),
                version(0, 4, 4),
            ),
            Operation::CommitOffset(committed_offset) => {
                let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
                let topics = vec![TxnOffsetCommitRequestTopic { name, partitions, ..Default::default() }];
                let request = TxnOffsetCommitRequest {
                    transactional_id,
                    group_id,
                    producer_id,
                    producer_epoch,
                    topics,
                    ..Default::default()
                };
                (request.into(), version(0, 4, 5))
            }
            Operation::End { is_commit: committed } => {
                if committed {
                    self.ledger.sent_commit(transaction);
                }
                (EndTxnRequest { transactional_id, producer_id, producer_epoch, committed }.into(), version(0, 4, 5))
            }
            Operation::FetchOffset | Operation::WatchOffset => {
                let require_stable = operation == Operation::FetchOffset;
                let topics =
                    Some(vec![OffsetFetchRequestTopic { name, partition_indexes: vec![0], ..Default::default() }]);
                (OffsetFetchRequest { group_id, topics, require_stable, ..Default::default() }.into(), 7)
            }
        };
        (Self::target(producer, operation), request, version)
    }

    fn create(&self) -> CreateTopicsRequest {
        let policy = if self.is_compacted { "compact" } else { "delete" };
        let configs = [
            ("cleanup.policy", policy),
            ("retention.ms", "-1"),
            ("segment.ms", "2000"),
            ("min.cleanable.dirty.ratio", "0.1"),
        ];
        let configs = configs.map(|(name, value)| requests::config(name, value));
        requests::create_topic(self.topic(), self.partitions, self.replicas, configs.into())
    }

    fn fetch(&mut self, partition: i32, fetch_offset: i64) -> FetchRequest {
        let sizes: &[i32] = if self.unread.is_some() { &[3_000, 100_000] } else { &[1, 300, 3_000, 100_000] };
        let max_bytes = *self.kafka.rng.pick(sizes);
        let partitions =
            vec![FetchPartition { partition, fetch_offset, partition_max_bytes: max_bytes, ..Default::default() }];
        let topics = vec![FetchTopic { topic: self.topic(), partitions, ..Default::default() }];
        FetchRequest { max_wait_ms: 50, min_bytes: 1, max_bytes, isolation_level: 1, topics, ..Default::default() }
    }

    fn send(&mut self, now: Instant, node: usize, request: &Request, version: i16, step: Step) {
        macro_rules! send {
            ($($api:ident)*) => {
                match request {
                    $(Request::$api(request) => self.kafka.request(now, node, request, version, step),)*
                    other => unreachable!("a producer does not send {other:?}"),
                }
            };
        }
        send!(InitProducerId AddPartitionsToTxn Produce AddOffsetsToTxn TxnOffsetCommit EndTxn OffsetFetch);
    }

    fn find(&mut self, now: Instant, target: Target) -> Step {
        let (node, step) = (self.kafka.any_node(), Step::Find(target));
        let (key, key_type) = match target {
            Target::Group(producer) => (self.name(producer), 0),
            Target::Coordinator(producer) => (self.name(producer), 1),
            Target::Leader(_) => {
                let topics = Some(vec![MetadataRequestTopic { name: Some(self.topic()), ..Default::default() }]);
                let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
                self.kafka.request(now, node, &request, 9, step);
                return step;
            }
        };
        self.kafka.request(now, node, &FindCoordinatorRequest { key, key_type, ..Default::default() }, 3, step);
        step
    }

    /// Decodes a response into its error code and either an offset, or a producer id and epoch.
    fn outcome(operation: Operation, version: i16, body: &mut Reader) -> Result<(ErrorCode, i64, i16), String> {
        let outcome = match operation {
            Operation::Init { .. } => {
                let told: InitProducerIdResponse = wire::read(body, version)?;
                Some((told.error_code, told.producer_id, told.producer_epoch))
            }
            Operation::AddPartition(_) => {
                let told: AddPartitionsToTxnResponse = wire::read(body, version)?;
                let told =
                    told.results_by_topic_v3_and_below.iter().flat_map(|topic| &topic.results_by_partition).next();
                told.map(|told| (told.partition_error_code, 0, 0))
            }
            Operation::Produce { .. } | Operation::ProduceAfterAbort { .. } => {
                let told: ProduceResponse = wire::read(body, version)?;
                let told = told.responses.iter().flat_map(|topic| &topic.partition_responses).next();
                told.map(|told| (told.error_code, told.base_offset, 0))
            }
            Operation::AddOffsets => Some((wire::read::<AddOffsetsToTxnResponse>(body, version)?.error_code, 0, 0)),
            Operation::CommitOffset(_) => {
                let told: TxnOffsetCommitResponse = wire::read(body, version)?;
                told.topics.iter().flat_map(|topic| &topic.partitions).next().map(|told| (told.error_code, 0, 0))
            }
            Operation::End { .. } => {
                let told: EndTxnResponse = wire::read(body, version)?;
                Some((told.error_code, told.producer_id, told.producer_epoch))
            }
            Operation::FetchOffset | Operation::WatchOffset => {
                let told: OffsetFetchResponse = wire::read(body, version)?;
                let partition = told.topics.iter().flat_map(|topic| &topic.partitions).next();
                let partition = partition.map(|it| (it.error_code, it.committed_offset, 0));
                if told.error_code.is_error() { Some((told.error_code, 0, 0)) } else { partition }
            }
        };
        outcome.ok_or_else(|| format!("the response to {operation:?} names no partition"))
    }

    fn take(
        &mut self,
        now: Instant,
        producer: usize,
        operation: Operation,
        (error, number, epoch): (ErrorCode, i64, i16),
    ) -> Result<(), String> {
        let request = self.asking.take().expect("it was asked for");
        let instance = &mut self.instances[producer];
        let transaction = instance.transaction;
        // The producer was restarted at the end of the chaos, so this response is stale.
        if instance.todo.front() != Some(&operation) {
            return Ok(());
        }
        let is_sent_once = matches!(operation, Operation::ProduceAfterAbort { .. });
        match error {
            ErrorCode::None if self.idle.is_some() && matches!(operation, Operation::Produce { .. }) => {
                (instance.next_pause, instance.missed_offset) = (self.idle.take(), Some(number));
                instance.miss();
                return Ok(());
            }
            ErrorCode::None => {}
            // Without the producer, the epoch rises at most once. The previous one is still accepted (KIP-360).
            ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch
                if matches!(operation, Operation::Init { .. }) && !instance.has_lost_init && !self.may_expire =>
            {
                return Err(format!("{operation:?} is fenced, but there is no other instance of the producer"));
            }
            // The transaction has timed out, or a late InitProducerId has fenced the producer.
            ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch => {
                if operation == (Operation::End { is_commit: true }) && !instance.is_repeated {
                    self.ledger.settle(transaction, false, || "its commit was refused".to_owned())?;
                }
                let verdict =
                    if operation.is_in_transaction() { instance.judge_abort(now, self.timeout) } else { Ok(()) };
                let resumes = !matches!(operation, Operation::Init { .. }) && self.kafka.rng.coin();
                self.restart(producer, resumes);
                return verdict;
            }
            ErrorCode::InvalidProducerIdMapping if self.may_expire => {
                self.restart(producer, false);
                return Ok(());
            }
            ErrorCode::InvalidTxnState | ErrorCode::TransactionAbortable if is_sent_once => {
                instance.todo.pop_front();
                return Ok(());
            }
            error => {
                instance.miss();
                return self
                    .failed(Some(request.0), error)
                    .map_err(|error| format!("{operation:?} of transaction {transaction}: {error}"));
            }
        }
        instance.todo.pop_front();
        instance.is_repeated = false;
        match operation {
            Operation::Init { .. } => {
                (instance.id, instance.epoch, instance.sequences) = (number, epoch, BTreeMap::new());
                if self.unread.is_some() {
                    self.plan(producer, true);
                }
                // Do not replay this request: a late InitProducerId fences the producer, in Kafka too.
                return Ok(());
            }
            Operation::AddPartition(_) | Operation::AddOffsets => {}
            Operation::Produce { partition, key } | Operation::ProduceAfterAbort { partition, key } => {
                if let Some(first) = instance.missed_offset.take().filter(|first| *first != number) {
                    return Err(format!("a batch of transaction {transaction} is stored at {first} and at {number}"));
                }
                *instance.sequences.entry(partition).or_default() += 1;
                self.ledger.wrote(partition, number, Written { producer_id: instance.id, transaction, key })?;
            }
            Operation::CommitOffset(offset) => self.ledger.sent_offset(transaction, producer, offset),
            Operation::End { is_commit } => {
                if instance.is_version_2 {
                    (instance.id, instance.epoch, instance.sequences) = (number, epoch, BTreeMap::new());
                }
                self.ledger.settle(transaction, is_commit, || format!("EndTxn({is_commit}) was acknowledged"))?;
                // Skip aborts in transaction version 2: they succeed even if the transaction had already timed out.
                if is_commit || !instance.is_version_2 {
                    instance.judge_watched()?;
                }
            }
            Operation::WatchOffset => {
                if instance.watched.is_empty() && number != -1 {
                    instance.next_pause = self.offsets_expire.map(|retention| retention + RETENTION_MARGIN);
                }
                instance.watched.push(number);
                return Ok(());
            }
            Operation::FetchOffset if (self.may_expire || self.offsets_expire.is_some()) && number == -1 => {
                return Ok(());
            }
            Operation::FetchOffset => return self.ledger.fetched_offset(producer, number),
        }
        self.remember(request);
        Ok(())
    }

    fn read(&mut self, partition: i32, from: i64, response: &FetchResponse) -> Result<(), String> {
        let told =
            response.responses.iter().flat_map(|topic| &topic.partitions).next().ok_or("it names no partition")?;
        if told.error_code != ErrorCode::None {
            return self.failed(Some(Target::Leader(partition)), told.error_code);
        }
        let next = self.ledger.read(from, told, self.is_compacted)?;
        let position = self.positions.entry(partition).or_default();
        // A fetch that began before the end of the chaos does not count for the final re-read.
        if from <= *position {
            *position = next;
        }
        let is_idle = self.instances.iter().all(|instance| instance.todo.is_empty());
        if let Some(unread) = self.unread.as_mut().filter(|_| is_idle && *position >= told.high_watermark) {
            unread.retain(|other| *other != partition);
        }
        Ok(())
    }

    fn failed(&mut self, target: Option<Target>, error: ErrorCode) -> Result<(), String> {
        (self.last_error, self.has_failed) = (Some(error), true);
        self.nodes.retain(|known, _| Some(*known) != target);
        // Too few nodes or no controller: the request had no effect.
        let passes = matches!(error, ErrorCode::InvalidReplicationFactor | ErrorCode::NotController | ErrorCode::None);
        if passes || error.is_retriable() { Ok(()) } else { Err(format!("it got {error}")) }
    }
}

impl SequentialClient for TransactionsClient {
    type Step = Step;
    const RETRY: Span = Span::milliseconds(50);

    fn kafka(&self) -> &Kafka<Step> {
        &self.kafka
    }

    fn kafka_mut(&mut self) -> &mut Kafka<Step> {
        &mut self.kafka
    }

    fn ask(&mut self, now: Instant) -> Step {
        self.has_failed = false;
        let step = self.choose(now);
        // Reconnect sometimes: the coordinator must not mistake a request on a new connection for a late replay.
        let may_reconnect =
            self.unread.is_none() && matches!(step, Step::Late | Step::Producer(_, Operation::End { .. }));
        if may_reconnect && self.kafka.rng.below(4) == 0 {
            self.kafka.crash();
        }
        let target = match step {
            Step::Create => {
                let node = self.kafka.any_node();
                self.kafka.request(now, node, &self.create(), 5, step);
                return step;
            }
            Step::Late => {
                let ((target, request, version), correlation) =
                    self.sent.remove(self.kafka.rng.index(self.sent.len())).expect("it is there");
                let node = self.nodes.get(&target).copied().unwrap_or_else(|| self.kafka.any_node());
                self.kafka.use_lone_connection(correlation);
                self.send(now, node, &request, version, step);
                return step;
            }
            Step::Producer(producer, operation) => Self::target(producer, operation),
            Step::Read { partition, .. } => Target::Leader(partition),
            Step::Find(target) => target,
        };
        match (step, self.nodes.get(&target).copied()) {
            (Step::Producer(producer, operation), Some(node)) => {
                if operation.is_in_transaction() {
                    self.instances[producer].began.get_or_insert(now);
                }
                let (target, request, version) = self.request(producer, operation);
                self.send(now, node, &request, version, step);
                self.asking = Some((target, request, version));
            }
            (Step::Read { partition, from }, Some(mut node)) => {
                let (mut request, mut version) = (self.fetch(partition, from), self.kafka.rng.range(4, 12) as i16);
                // Fetch from followers only during the chaos, because the final read needs the leader's high watermark.
                if self.unread.is_none() && self.racks.of_node(node).is_some() && self.kafka.rng.coin() {
                    version = version.max(RACK_VERSION);
                    node = self.racks.divert(&mut request, version, node);
                }
                self.kafka.request(now, node, &request, version, step);
            }
            _ => return self.find(now, target),
        }
        step
    }

    fn on_response(&mut self, now: Instant, step: Step, version: i16, body: &mut Reader) -> Result<(), String> {
        match step {
            Step::Create => {
                let told: CreateTopicsResponse = wire::read(body, version)?;
                let error = told.topics.first().ok_or("it names no topic")?.error_code;
                // An earlier attempt may have created the topic.
                self.exists = matches!(error, ErrorCode::None | ErrorCode::TopicAlreadyExists);
                if self.exists { Ok(()) } else { self.failed(None, error) }
            }
            Step::Find(target @ Target::Leader(_)) => {
                let told: MetadataResponse = wire::read(body, version)?;
                let topic = told.topics.first().ok_or("it names no topic")?;
                for partition in &topic.partitions {
                    let leader = told.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
                    let node = leader.and_then(|leader| node_of(&leader.host));
                    self.nodes.extend(node.map(|node| (Target::Leader(partition.partition_index), node)));
                }
                if self.nodes.contains_key(&target) { Ok(()) } else { self.failed(None, topic.error_code) }
            }
            Step::Find(target) => {
                let told: FindCoordinatorResponse = wire::read(body, version)?;
                self.nodes.extend(node_of(&told.host).map(|node| (target, node)));
                if told.error_code == ErrorCode::None { Ok(()) } else { self.failed(Some(target), told.error_code) }
            }
            Step::Producer(producer, operation) => {
                self.take(now, producer, operation, Self::outcome(operation, version, body)?)
            }
            Step::Read { partition, from } => self.read(partition, from, &wire::read(body, version)?),
            Step::Late => Ok(()),
        }
    }

    fn lost(&mut self, step: Step) {
        self.has_failed = true;
        self.nodes.clear();
        if let Step::Producer(producer, operation) = step {
            self.instances[producer].has_lost_init |= matches!(operation, Operation::Init { .. });
            self.instances[producer].miss();
        }
    }

    fn knows_target(&self) -> bool {
        !self.has_failed
    }

    fn is_urgent(&self) -> bool {
        self.racing_producer().is_some()
    }

    /// Each producer starts again and commits once. Then the consumer reads everything, up to the high watermarks.
    fn heal(&mut self) {
        (0..PRODUCERS).for_each(|producer| self.restart(producer, false));
        self.positions.clear();
        self.unread = Some((0..self.partitions).collect());
    }

    fn has_done_everything(&self) -> bool {
        self.unread.as_ref().is_some_and(Vec::is_empty)
    }

    fn last_error(&self) -> Option<ErrorCode> {
        self.last_error
    }
}
