//! Two transactional producers that write to one topic of their own, and a read_committed consumer of it.
//!
//! Each producer speaks version 1 or 2 of transactions, and commits offsets of its own consumer group. It aborts,
//! crashes in the middle, pauses beyond its timeout, and lets a fenced instance keep sending. Acknowledged requests are
//! replayed later on a separate connection. A batch may race the marker of its aborted transaction, and a producer may
//! repeat a batch after a pause in which partitions forget idle producers. The [`ledger`] checks the results.
//!
//! An operator sometimes aborts an open transaction, whose producer must then fail to commit it.
//!
//! The producers also check that nothing else but fencing aborts a transaction before its timeout, and that a group's
//! committed offset does not expire while a transaction has a newer offset pending: after an abort, the old offset
//! applies.

use std::collections::{BTreeMap, VecDeque};

use kauri_core::limits::{OFFSETS_RETENTION, TRANSACTIONAL_ID_EXPIRATION};
use kauri_protocol::{
    ErrorCode, Str,
    messages::{
        add_partitions_to_txn::AddPartitionsToTxnTopic,
        fetch::{FetchPartition, FetchTopic},
        offset_fetch::OffsetFetchRequestTopic,
        txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
        write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic},
        *,
    },
    records::{BatchBuilder, BatchKind, Compression, Producer},
};

use super::ledger::{Ledger, Written};
use crate::{
    client::Client,
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        racks::{RACK_VERSION, Racks},
        raw::{
            operations::{first, leader_of},
            program::{AsyncKafka, CallError, Pacing, check},
            requests::{self, GROUP_KEY, TRANSACTION_KEY},
        },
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
enum Target {
    Leader(i32),
    Coordinator(usize),
    Group(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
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

/// A producer's request with its destination and version.
type Addressed = (Target, Request, i16);
/// A response's error code, and either an offset, or a producer id and epoch.
type Outcome = (ErrorCode, i64, i16);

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
    /// An InitProducerId or the operator's abort got no response, and may fence the producer at any time.
    may_be_fenced: bool,
    /// A partition that has acknowledged a record of the current transaction.
    written_to: Option<i32>,
    /// The operator has aborted the current transaction.
    is_aborted: bool,
    /// The offsets that [`Operation::WatchOffset`] returned during the current transaction.
    watched: Vec<i64>,
}

impl Instance {
    fn races_marker(&self) -> bool {
        matches!(self.todo.front(), Some(Operation::ProduceAfterAbort { .. }))
    }

    /// Handles a failed or unknown outcome of the first operation in `todo`.
    fn on_failure(&mut self) {
        if self.races_marker() {
            self.todo.pop_front();
        } else {
            self.is_repeated = true;
        }
    }

    /// Checks that a transaction that got a fencing error was not aborted before its timeout.
    fn check_abort(&self, now: Instant, timeout: Span) -> Result<(), String> {
        // No plan has a clock that is more than a tenth too fast.
        let earliest = Span(timeout.0 / 10 * 9);
        match self.began.map(|began| now.since(began)) {
            Some(age) if age < earliest && !self.may_be_fenced && !self.is_aborted => Err(format!(
                "transaction {} is aborted after {age}, but its timeout is {timeout} and nobody has fenced it",
                self.transaction
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the committed offset stayed unchanged while this transaction's offset was pending.
    fn check_watched_offset(&self) -> Result<(), String> {
        match self.watched[..] {
            [before, after] if before != after => Err(format!(
                "the committed offset went from {before} to {after} while transaction {} had another one pending",
                self.transaction
            )),
            _ => Ok(()),
        }
    }
}

pub(super) struct TransactionsClient {
    kafka: AsyncKafka,
    rng: Rng,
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
    nodes: BTreeMap<Target, usize>,
    instances: [Instance; PRODUCERS],
    ledger: Ledger,
    /// The consumer's next offset in each partition.
    positions: BTreeMap<i32, i64>,
    /// The requests to replay, with their original correlation ids.
    sent: VecDeque<(Addressed, i32)>,
    /// Whether the client has begun its work after the chaos.
    is_final: bool,
}

impl TransactionsClient {
    pub(super) fn spawn(plan: &Plan, number: usize, pause: Span, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(pause, Span::milliseconds(50));
        let (kafka, mut rng) = AsyncKafka::new(format!("transactions-{number}{suffix}"), plan, pacing);
        let instances = [(); PRODUCERS].map(|()| Instance {
            is_version_2: rng.coin(),
            todo: [Operation::Init { resumes: false }].into(),
            ..Instance::default()
        });
        let idle = plan.configuration.producers_expire.map(|after| after + IDLE_MARGIN);
        let idle = idle.filter(|idle| *idle < LONGEST_TIMEOUT && rng.coin());
        let timeouts = [Span::seconds(3), Span::seconds(10), LONGEST_TIMEOUT];
        let offsets_expire = plan.configuration.offsets_expire;
        let client = Self {
            partitions: *rng.pick(&[1, 2, 4]),
            // With fewer replicas, one lost disk could lose the topic.
            replicas: plan.replication_factor(),
            is_compacted: rng.coin(),
            timeout: if idle.or(offsets_expire).is_some() { LONGEST_TIMEOUT } else { *rng.pick(&timeouts) },
            idle,
            may_expire: plan.agreed_time().may_leap(OFFSETS_RETENTION.min(TRANSACTIONAL_ID_EXPIRATION)),
            offsets_expire,
            kafka: kafka.clone(),
            rng,
            racks: Racks::new(plan, "transactions", number),
            nodes: BTreeMap::new(),
            instances,
            ledger: Ledger::default(),
            positions: BTreeMap::new(),
            sent: VecDeque::new(),
            is_final: false,
        };
        kafka.spawn(client.run())
    }

    async fn run(mut self) -> Result<(), String> {
        self.kafka.create_topic(&self.create_request()).await?;
        while let (now, false) = (self.kafka.pause().await, self.kafka.is_healed()) {
            self.act_randomly(now).await?;
        }
        // Each producer starts again and commits once. Then the consumer reads everything, up to the high watermarks.
        self.is_final = true;
        for producer in 0..PRODUCERS {
            self.restart(producer, false);
            while !self.instances[producer].todo.is_empty() {
                self.advance(producer).await?;
            }
        }
        self.positions.clear();
        for partition in 0..self.partitions {
            while !self.read(partition, self.position(partition)).await? {}
        }
        Ok(())
    }

    /// Sends one request. The producers and the consumer take turns, so the ledger has each response before a read.
    async fn act_randomly(&mut self, now: Instant) -> Result<(), String> {
        let producer = self.rng.index(PRODUCERS);
        if let Some(pause) = self.instances[producer].next_pause.take() {
            self.instances[producer].paused_until = now + pause;
        }
        let draw = self.rng.below(100);
        if draw < 6 && !self.sent.is_empty() {
            return self.replay().await;
        }
        if draw < 20 || now < self.instances[producer].paused_until {
            let partition = self.rng.below(self.partitions as u64) as i32;
            let position = self.position(partition);
            let from = if self.rng.below(4) == 0 { self.rng.range(0, position as u64) as i64 } else { position };
            return self.read(partition, from).await.map(drop);
        }
        let instance = &mut self.instances[producer];
        match self.rng.below(150) {
            0 => {
                instance.paused_until = now + *self.rng.pick(&[Span::seconds(4), Span::seconds(12), Span::seconds(45)]);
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
            3 | 4 => return self.abort_as_operator(producer).await,
            _ => {}
        }
        if self.instances[producer].todo.is_empty() {
            let is_commit = self.rng.below(3) > 0;
            self.plan(producer, is_commit);
        }
        self.advance(producer).await?;
        // Without a pause, the batch races the marker of the abort that has just been acknowledged.
        if self.instances[producer].races_marker() {
            self.kafka.set_pause(Span::ZERO);
        }
        while self.instances[producer].races_marker() && !self.kafka.is_healed() {
            self.advance(producer).await?;
        }
        Ok(())
    }

    /// Aborts a producer's transaction with WriteTxnMarkers (KIP-664), if it has a record and is not ending.
    async fn abort_as_operator(&mut self, producer: usize) -> Result<(), String> {
        let Instance { id: producer_id, epoch: producer_epoch, transaction, written_to, .. } = self.instances[producer];
        let Some(partition) = written_to else { return Ok(()) };
        let Some(node) = self.find(Target::Leader(partition)).await? else { return Ok(()) };
        let topics = vec![WritableTxnMarkerTopic { name: self.kafka.name(), partition_indexes: vec![partition] }];
        let markers = vec![WritableTxnMarker { producer_id, producer_epoch, topics, ..Default::default() }];
        let response = self.kafka.call_version(node, &WriteTxnMarkersRequest { markers }, 1).await;
        let result = response.and_then(|it| check(first(first(first(it.markers)?.topics)?.partitions)?.error_code));
        match result {
            // The transaction has timed out, or its producer was fenced.
            Err(CallError::Code(ErrorCode::InvalidTxnState | ErrorCode::InvalidProducerEpoch)) => Ok(()),
            Ok(()) => {
                self.instances[producer].is_aborted = true;
                self.ledger.record_outcome(transaction, false, || "the operator's abort was acknowledged".to_owned())
            }
            Err(_) => {
                self.instances[producer].may_be_fenced = true;
                self.tolerate(Target::Leader(partition), result).map(drop)
            }
        }
    }

    /// Tries a producer's next operation once.
    async fn advance(&mut self, producer: usize) -> Result<(), String> {
        let operation = self.instances[producer].todo[0];
        let target = Self::target(producer, operation);
        let Some(node) = self.find(target).await? else { return Ok(()) };
        let now = self.kafka.pause().await;
        if operation.is_in_transaction() {
            self.instances[producer].began.get_or_insert(now);
        }
        if matches!(operation, Operation::End { .. }) {
            self.instances[producer].written_to = None;
            self.sometimes_reconnect();
        }
        let request = self.request(producer, operation);
        if let Some(outcome) = self.tolerate(target, self.send(node, &request).await)? {
            return self.on_response(producer, operation, request, outcome);
        }
        self.instances[producer].may_be_fenced |= matches!(operation, Operation::Init { .. });
        self.instances[producer].on_failure();
        Ok(())
    }

    /// Sends an earlier request again, on a connection of its own.
    async fn replay(&mut self) -> Result<(), String> {
        self.sometimes_reconnect();
        let (request, correlation) =
            self.sent.remove(self.rng.index(self.sent.len())).expect("the index is below the length");
        let node = self.nodes.get(&request.0).copied().unwrap_or_else(|| self.kafka.any_node());
        self.kafka.connections().use_dedicated_connection(correlation);
        self.tolerate(request.0, self.send(node, &request).await).map(drop)
    }

    /// The coordinator must not mistake a request on a new connection for a late replay.
    fn sometimes_reconnect(&mut self) {
        if !self.is_final && self.rng.below(4) == 0 {
            self.kafka.connections().crash();
        }
    }

    /// Fetches once. Returns whether the consumer has reached the high watermark.
    async fn read(&mut self, partition: i32, from: i64) -> Result<bool, String> {
        let Some(mut node) = self.find(Target::Leader(partition)).await? else { return Ok(false) };
        let (mut request, mut version) = (self.fetch_request(partition, from), self.rng.range(4, 12) as i16);
        // Fetch from followers only during the chaos, because the final read needs the leader's high watermark.
        if !self.is_final && self.racks.of_node(node).is_some() && self.rng.coin() {
            version = version.max(RACK_VERSION);
            node = self.racks.redirect_to_replica(&mut request, version, node);
        }
        let result = self.kafka.fetch(node, &request, version).await;
        let Some(data) = self.tolerate(Target::Leader(partition), result)? else { return Ok(false) };
        let next = self.ledger.read(from, &data, self.is_compacted)?;
        self.positions.insert(partition, next);
        Ok(next >= data.high_watermark)
    }

    /// The node of a target. If it is unknown, it is looked up once, and the next request follows without a pause.
    async fn find(&mut self, target: Target) -> Result<Option<usize>, String> {
        let result = match target {
            _ if self.nodes.contains_key(&target) => return Ok(Some(self.nodes[&target])),
            Target::Group(producer) => self.kafka.find_coordinator(GROUP_KEY, self.name(producer)).await,
            Target::Coordinator(producer) => self.kafka.find_coordinator(TRANSACTION_KEY, self.name(producer)).await,
            Target::Leader(partition) => {
                let result = self.kafka.call(self.kafka.any_node(), &requests::metadata(self.kafka.name())).await;
                result.and_then(|response| leader_of(&response, partition))
            }
        };
        let Some(node) = self.tolerate(target, result)? else { return Ok(None) };
        self.nodes.insert(target, node);
        self.kafka.set_pause(Span::ZERO);
        Ok(Some(node))
    }

    /// Like [`AsyncKafka::tolerate`]. Forgets the target's node after an error, and all nodes after a lost request.
    fn tolerate<T>(&mut self, target: Target, result: Result<T, CallError>) -> Result<Option<T>, String> {
        if let Err(error) = &result {
            self.nodes.retain(|known, _| *known != target && !matches!(error, CallError::Lost));
        }
        self.kafka.tolerate(result)
    }

    fn position(&self, partition: i32) -> i64 {
        self.positions.get(&partition).copied().unwrap_or(0)
    }

    /// The transactional id of a producer, and the name of its group.
    fn name(&self, producer: usize) -> Str {
        Str::from(format!("{}-{producer}", self.kafka.name()))
    }

    /// Appends the operations of one transaction.
    fn plan(&mut self, producer: usize, is_commit: bool) {
        let (instance, rng) = (&mut self.instances[producer], &mut self.rng);
        (instance.transaction, instance.began, instance.watched) = (self.ledger.begin(), None, Vec::new());
        instance.is_aborted = false;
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
        if has_offset && self.offsets_expire.is_some() && !self.is_final && rng.below(3) == 0 {
            instance.todo.extend([Operation::WatchOffset; 2]);
        }
        instance.todo.push_back(Operation::End { is_commit });
        if !is_commit && !instance.is_version_2 && rng.below(4) == 0 {
            let key = rng.below(6) as u8;
            instance.todo.extend([Operation::ProduceAfterAbort { partition, key }, Operation::Init { resumes: true }]);
        }
        instance.todo.extend((rng.coin() || self.is_final).then_some(Operation::FetchOffset));
    }

    fn restart(&mut self, producer: usize, resumes: bool) {
        let instance = &mut self.instances[producer];
        (instance.missed_offset, instance.written_to) = (None, None);
        (instance.todo, instance.is_repeated) = ([Operation::Init { resumes }, Operation::FetchOffset].into(), false);
    }

    fn remember(&mut self, request: Addressed) {
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((request, self.kafka.connections().last_correlation()));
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

    fn request(&mut self, producer: usize, operation: Operation) -> Addressed {
        let (name, transactional_id, group_id) = (self.kafka.name(), self.name(producer), self.name(producer));
        let Instance { is_version_2, id: producer_id, epoch: producer_epoch, transaction, .. } =
            self.instances[producer];
        let rng = &mut self.rng;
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
                    .expect("a small record fits in a batch");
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

    fn create_request(&self) -> CreateTopicsRequest {
        let policy = if self.is_compacted { "compact" } else { "delete" };
        let configs = [
            ("cleanup.policy", policy),
            ("retention.ms", "-1"),
            ("segment.ms", "2000"),
            ("min.cleanable.dirty.ratio", "0.1"),
        ];
        let configs = configs.map(|(name, value)| requests::config(name, value));
        requests::create_topic(self.kafka.name(), self.partitions, self.replicas, configs.into())
    }

    fn fetch_request(&mut self, partition: i32, fetch_offset: i64) -> FetchRequest {
        let sizes: &[i32] = if self.is_final { &[3_000, 100_000] } else { &[1, 300, 3_000, 100_000] };
        let max_bytes = *self.rng.pick(sizes);
        let partitions =
            vec![FetchPartition { partition, fetch_offset, partition_max_bytes: max_bytes, ..Default::default() }];
        let topics = vec![FetchTopic { topic: self.kafka.name(), partitions, ..Default::default() }];
        FetchRequest { max_wait_ms: 50, min_bytes: 1, max_bytes, isolation_level: 1, topics, ..Default::default() }
    }

    async fn send(&self, node: usize, &(_, ref request, version): &Addressed) -> Result<Outcome, CallError> {
        let kafka = &self.kafka;
        Ok(match request {
            Request::InitProducerId(request) => {
                let response = kafka.call_version(node, request, version).await?;
                (response.error_code, response.producer_id, response.producer_epoch)
            }
            Request::AddPartitionsToTxn(request) => {
                let topic = first(kafka.call_version(node, request, version).await?.results_by_topic_v3_and_below)?;
                (first(topic.results_by_partition)?.partition_error_code, 0, 0)
            }
            Request::Produce(request) => match kafka.produce(node, request, version).await {
                Err(CallError::Code(error)) => (error, 0, 0),
                offset => (ErrorCode::None, offset?, 0),
            },
            Request::AddOffsetsToTxn(request) => (kafka.call_version(node, request, version).await?.error_code, 0, 0),
            Request::TxnOffsetCommit(request) => {
                (first(first(kafka.call_version(node, request, version).await?.topics)?.partitions)?.error_code, 0, 0)
            }
            Request::EndTxn(request) => {
                let response = kafka.call_version(node, request, version).await?;
                (response.error_code, response.producer_id, response.producer_epoch)
            }
            Request::OffsetFetch(request) => {
                let response = kafka.call_version(node, request, version).await?;
                if response.error_code.is_error() {
                    return Ok((response.error_code, 0, 0));
                }
                let partition = first(first(response.topics)?.partitions)?;
                (partition.error_code, partition.committed_offset, 0)
            }
            other => unreachable!("a producer does not send {other:?}"),
        })
    }

    fn on_response(
        &mut self,
        producer: usize,
        operation: Operation,
        request: Addressed,
        (error, number, epoch): Outcome,
    ) -> Result<(), String> {
        let (now, instance) = (self.kafka.now(), &mut self.instances[producer]);
        let transaction = instance.transaction;
        let is_sent_once = matches!(operation, Operation::ProduceAfterAbort { .. });
        match error {
            ErrorCode::None if self.idle.is_some() && matches!(operation, Operation::Produce { .. }) => {
                (instance.next_pause, instance.missed_offset) = (self.idle.take(), Some(number));
                instance.on_failure();
                return Ok(());
            }
            ErrorCode::None => {}
            // Without the producer, the epoch rises at most once. The previous one is still accepted (KIP-360).
            ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch
                if matches!(operation, Operation::Init { .. }) && !instance.may_be_fenced && !self.may_expire =>
            {
                return Err(format!("{operation:?} is fenced, but there is no other instance of the producer"));
            }
            // The transaction has timed out, or a late InitProducerId has fenced the producer.
            ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch => {
                if operation == (Operation::End { is_commit: true }) && !instance.is_repeated {
                    self.ledger.record_outcome(transaction, false, || "its commit was refused".to_owned())?;
                }
                let verdict =
                    if operation.is_in_transaction() { instance.check_abort(now, self.timeout) } else { Ok(()) };
                let resumes = !matches!(operation, Operation::Init { .. }) && self.rng.coin();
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
                instance.on_failure();
                let result = self.tolerate::<()>(request.0, Err(CallError::Code(error)));
                return result
                    .map(drop)
                    .map_err(|error| format!("{operation:?} of transaction {transaction}: {error}"));
            }
        }
        instance.todo.pop_front();
        instance.is_repeated = false;
        match operation {
            Operation::Init { .. } => {
                (instance.id, instance.epoch, instance.sequences) = (number, epoch, BTreeMap::new());
                if self.is_final {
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
                instance.written_to = Some(partition).filter(|_| !is_sent_once);
                self.ledger.wrote(partition, number, Written { producer_id: instance.id, transaction, key })?;
            }
            Operation::CommitOffset(offset) => self.ledger.sent_offset(transaction, producer, offset),
            Operation::End { is_commit } => {
                if instance.is_version_2 {
                    (instance.id, instance.epoch, instance.sequences) = (number, epoch, BTreeMap::new());
                }
                self.ledger
                    .record_outcome(transaction, is_commit, || format!("EndTxn({is_commit}) was acknowledged"))?;
                // Skip aborts in transaction version 2: they succeed even if the transaction had already timed out.
                if is_commit || !instance.is_version_2 {
                    instance.check_watched_offset()?;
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
}
