//! An idempotent producer that pipelines batches per partition and handles responses like a real client library.
//!
//! It writes to its own topics while they are reconfigured, grown and recreated ([`changes`]), and uses each new
//! partition as soon as Metadata shows it. The library's delivery reports ([`librdkafka`], [`java`]) go into the
//! history. After the chaos, each kind of change is made once more, without refusals or long delays, and all partitions
//! are read to their ends.
//!
//! Invariant: a record counts as delivered only if it went to the topic that exists at the end of the run, or its topic
//! is known to be deleted.

mod changes;
mod java;
mod library;
mod librdkafka;
mod topics;

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::{coverage::Rare, ids::Offset};
use kauri_protocol::{
    ErrorCode, Message as _, Reader, RequestMessage, Str,
    messages::{
        FetchRequest, FetchResponse, InitProducerIdRequest, InitProducerIdResponse, MetadataRequest, MetadataResponse,
        ProduceRequest, ProduceResponse,
        fetch::{FetchPartition, FetchTopic},
    },
    records::{BatchBuilder, Batches, Compression, Producer as Identity},
};

use self::{
    changes::{Change, Changes},
    java::Java,
    library::{Attempt, Batch, Library, Report, Response, State},
    librdkafka::Librdkafka,
    topics::{Leader, TopicUpdate, Topics},
};
use super::{
    ClientPlan, Tuning, WorkloadKind,
    consumer::raw::FETCH_BY_NAME_MAX,
    raw::{
        kafka::{PRODUCE_BY_NAME_MAX, version},
        requests,
        wire::{self, RequestResult, Wire},
    },
};
use crate::{
    client::{Client, ClientEffects, ClientInput, ClientSocket},
    history::{FINAL_READER, History, Partition, Read, Source, Value},
    plan::{
        Plan,
        limits::{BATCH_BYTES_MAX, PAUSES, REQUEST_BYTES},
        line::{named_enum, plan_line},
    },
    rng::{Chance, Rng},
    time::{Instant, Span},
    world::node::node_id,
};

/// The time that a joining node needs to create its replicas, and a removed one to exit.
const NODES_SETTLE: Span = Span::seconds(1);
/// `max.in.flight.requests.per.connection`: the highest value that supports idempotence.
const IN_FLIGHT_MAX: usize = 5;
/// The maximum number of undelivered batches per partition.
const QUEUED_MAX: usize = 20;
/// The first socket number of [`Changes`].
const CHANGES: ClientSocket = ClientSocket(1 << 32);
/// The first producer and partition numbers in the history, outside the ranges of other clients.
const FIRST_PRODUCER: u32 = 800_000_000;
const FIRST_PARTITION: u32 = 1_000_000;
/// How many producer numbers (one per restart) and partition numbers are reserved for each pipelined producer.
const NUMBERS_PER_CLIENT: u32 = 10_000;
/// The Metadata polling interval while a change is expected.
const FAST_POLL_INTERVAL: Span = Span::milliseconds(5);
const REFRESH: Span = Span::seconds(20);
const FETCH_BYTES: i32 = 1 << 20;
/// The time limit for delivering a record in a healthy cluster.
const DELIVERY_TIME_MAX: Span = Span::seconds(15);
/// The time within which Metadata must stop naming a deposed leader.
const METADATA_LAG: Span = Span::seconds(1);

plan_line! {
    pub struct PipelinedPlan {
        pub library: ClientLibrary = Default(ClientLibrary::Librdkafka),
        /// The mean pause between bursts of batches.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
        /// The mean pause between changes to the producer's topics.
        pub changes: Span [PAUSES] = Default(Span::seconds(5)),
        pub value_bytes: u64 [0..=BATCH_BYTES_MAX / 10] = Default(100),
    }
}

named_enum! {
    /// A client library whose handling of responses the simulator models.
    pub enum ClientLibrary {
        Librdkafka = "librdkafka",
        Java = "java",
    }
}

impl ClientPlan for PipelinedPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("pipelined") }
    }

    /// Two thirds of all seeds have one or two producers that interpret responses like real client libraries.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan pipelined producers", 0, 0);
        let producers = (0..rng.below(3)).map(|_| Self {
            library: if rng.coin() { ClientLibrary::Librdkafka } else { ClientLibrary::Java },
            pause: Span::milliseconds(*rng.pick(&[200, 500, 1_000])),
            changes: Span::seconds(*rng.pick(&[1, 3, 10])),
            value_bytes: *rng.pick(&[8, 100, 1_000]),
        });
        producers.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        tuning.slow_down(plan.workload.pipelined.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        // A burst has sixteen records at most.
        Some((self.pause, 16 * (self.value_bytes + REQUEST_BYTES)))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        Box::new(PipelinedProducer::new(plan, number, self, suffix))
    }
}

enum RequestKind {
    InitProducerId,
    Metadata,
    Batch(Attempt),
    Read(Partition),
}

/// The client's phase in the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    /// Waiting for the records from the chaos to be delivered or to expire.
    Settling,
    /// Making the final topic changes, which must all succeed promptly.
    Changing,
    Reading,
    Done,
}

struct PipelinedProducer {
    name: String,
    number: u32,
    process: u32,
    rng: Rng,
    nodes: usize,
    kind: ClientLibrary,
    pause: Span,
    value_bytes: usize,
    backoff: Span,
    restarts: Chance,
    /// Whether leaders may hand over or seem down at any time, even right after their partition was created.
    leaders_move: bool,
    produce_version: i16,
    metadata_version: i16,
    producer_id_version: i16,
    fetch_version: i16,
    wire: Wire<RequestKind>,
    results: Vec<RequestResult<RequestKind>>,
    changes: Changes,
    topics: Topics,
    library: Box<dyn Library>,
    identity: Option<Identity>,
    producer_id_in_flight: bool,
    producer_id_at: Instant,
    metadata_in_flight: bool,
    metadata_at: Instant,
    next_value: u32,
    next_batch: u64,
    /// The scheduled writes: time, batch number and partition.
    due: BTreeSet<(Instant, u64, Partition)>,
    write_at: Instant,
    /// The number of Produce requests in flight per node.
    in_flight: BTreeMap<usize, usize>,
    /// Partitions whose last record has a known offset.
    ended: BTreeSet<Partition>,
    phase: Phase,
    /// New partitions that Metadata showed with a leader after the chaos, until their first Produce result.
    announced: BTreeSet<Partition>,
    /// New partitions whose announced leader refused the first batch, and when.
    refused: BTreeMap<Partition, (Instant, Leader, ErrorCode)>,
    to_read: Vec<Partition>,
    read_next: Offset,
    fetch_in_flight: bool,
    read_at: Instant,
    blocked: Option<String>,
    last_error: Option<(Partition, ErrorCode)>,
    deadline: Option<Instant>,
}

fn has_leader(topics: &Topics, partition: Partition) -> bool {
    topics.leader(partition).is_some_and(|leader| leader.node.is_some())
}

/// Whether the error means that the node does not lead or know the partition.
fn is_leadership_error(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::LeaderNotAvailable | ErrorCode::UnknownTopicOrPartition)
}

fn library(kind: ClientLibrary, backoff: Span) -> Box<dyn Library> {
    match kind {
        ClientLibrary::Librdkafka => Box::new(Librdkafka::new(backoff)),
        ClientLibrary::Java => Box::new(Java::new(backoff)),
    }
}

impl PipelinedProducer {
    fn new(plan: &Plan, number: usize, producer: &PipelinedPlan, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "pipelined", number, 0);
        let name = format!("pipelined-{number}{suffix}");
        let PipelinedPlan { library: kind, pause, changes, value_bytes } = *producer;
        let nodes = plan.nodes.len();
        let number = u32::try_from(number).expect("a producer's number fits in a u32");
        let timeout = *rng.pick(&[Span::seconds(2), Span::seconds(5)]);
        let backoff = *rng.pick(&[Span::milliseconds(10), Span::milliseconds(100)]);
        let changing = Rng::new(plan.seed, "pipelined changes", number as usize, 0);
        Self {
            number,
            process: 0,
            nodes,
            kind,
            pause,
            value_bytes: usize::try_from(value_bytes).expect("a plan's sizes fit in 31 bits").max(Value::BYTES),
            backoff,
            restarts: *rng.pick(&[Chance::NEVER, Chance::percent(2), Chance::percent(10)]),
            leaders_move: plan.rare.contains(Rare::LeadershipMoves)
                || plan.network.may_silence_nodes(plan.configuration.peer_down_after),
            // Sequence numbers need Produce version 3, and topic ids need Metadata version 10.
            produce_version: version(&mut rng, ProduceRequest::API).clamp(3, PRODUCE_BY_NAME_MAX),
            metadata_version: version(&mut rng, MetadataRequest::API).max(10),
            producer_id_version: version(&mut rng, InitProducerIdRequest::API),
            fetch_version: version(&mut rng, FetchRequest::API).min(FETCH_BY_NAME_MAX),
            rng,
            wire: Wire::new(&name, timeout),
            results: Vec::new(),
            changes: Changes::new(&name, plan, changes, changing, CHANGES),
            topics: Topics::new(kind == ClientLibrary::Librdkafka, FIRST_PARTITION + number * NUMBERS_PER_CLIENT),
            library: library(kind, backoff),
            identity: None,
            producer_id_in_flight: false,
            producer_id_at: Instant::default(),
            metadata_in_flight: false,
            metadata_at: Instant::default() + Span::seconds(1),
            next_value: 0,
            next_batch: 0,
            due: BTreeSet::new(),
            write_at: Instant::default() + Span::seconds(3),
            in_flight: BTreeMap::new(),
            ended: BTreeSet::new(),
            phase: Phase::Chaos,
            refused: BTreeMap::new(),
            announced: BTreeSet::new(),
            to_read: Vec::new(),
            read_next: Offset(0),
            fetch_in_flight: false,
            read_at: Instant::default(),
            blocked: None,
            last_error: None,
            deadline: Some(Instant::default()),
            name,
        }
    }

    /// This process's producer number in the history.
    fn id(&self) -> u32 {
        FIRST_PRODUCER + self.number * NUMBERS_PER_CLIENT + self.process
    }

    /// Writes some batches to a partition, one shortly after the other.
    fn burst(&mut self, now: Instant, partition: Partition) {
        let pause = self.rng.span(Span::ZERO, Span::milliseconds(3));
        let mut at = now;
        for _ in 0..self.rng.range(2, 8) {
            self.due.insert((at, self.next_batch, partition));
            self.next_batch += 1;
            at = at + pause;
        }
    }

    fn write(&mut self, now: Instant, number: u64, partition: Partition, history: &mut History) {
        if self.library.count(partition) >= QUEUED_MAX {
            return;
        }
        let mut records = Vec::new();
        for _ in 0..self.rng.range(1, 2) {
            let value = Value { producer: self.id(), number: self.next_value };
            self.next_value += 1;
            records.push((value, history.send(partition, value, now)));
        }
        let state = State::Waiting { until: now };
        let batch = Batch { number, partition, records, created: now, sent: None, state, epoch: 0, sequence: 0 };
        self.library.add(batch);
    }

    /// Sends all batches that are ready.
    fn send(&mut self, now: Instant, history: &mut History) {
        let Some(identity) = self.identity else { return };
        for partition in self.topics.partitions() {
            let Some(node) = self.topics.leader(partition).and_then(|leader| leader.node) else { continue };
            while self.in_flight.get(&node).is_none_or(|requests| *requests < IN_FLIGHT_MAX) {
                let Some(batch) = self.library.next(now, partition, node) else { break };
                let attempt = Attempt {
                    partition,
                    batch: batch.number,
                    epoch: batch.epoch,
                    sequences: (batch.sequence, batch.next_sequence()),
                    node,
                };
                let (index, request) = request(self.topics.name(partition), batch, identity, self.value_bytes);
                history.note(|| {
                    let (name, (first, _)) = (&self.name, attempt.sequences);
                    format!(
                        "{name}: epoch {} sequence {first} of {index} ({partition}) to node {node}",
                        attempt.epoch,
                        node = node_id(node)
                    )
                });
                *self.in_flight.entry(node).or_default() += 1;
                self.wire.request(now, node, &request, self.produce_version, RequestKind::Batch(attempt));
            }
        }
    }

    fn on_result(&mut self, now: Instant, result: RequestResult<RequestKind>, history: &mut History) {
        let result = match result {
            RequestResult::Lost { context: RequestKind::InitProducerId } => {
                self.producer_id_in_flight = false;
                Ok(())
            }
            RequestResult::Lost { context: RequestKind::Metadata } => {
                self.metadata_in_flight = false;
                self.metadata_at = now + self.backoff;
                Ok(())
            }
            RequestResult::Lost { context: RequestKind::Read(_) } => {
                self.fetch_in_flight = false;
                self.read_at = now + self.backoff;
                self.mark_stale(now);
                Ok(())
            }
            RequestResult::Lost { context: RequestKind::Batch(attempt) } => {
                self.finish_attempt(now, &attempt, Response::Lost, history);
                Ok(())
            }
            RequestResult::Response { context, version, mut body } => {
                self.on_response(now, &context, version, &mut body, history)
            }
        };
        if let Err(error) = result {
            history.refuse(format!("{}: {error}", self.name));
        }
    }

    fn on_response(
        &mut self,
        now: Instant,
        context: &RequestKind,
        version: i16,
        body: &mut Reader,
        history: &mut History,
    ) -> Result<(), String> {
        match context {
            RequestKind::InitProducerId => {
                self.producer_id_in_flight = false;
                let response: InitProducerIdResponse = wire::read(body, version)?;
                match response.error_code {
                    ErrorCode::None => {
                        let (id, epoch) = (response.producer_id, response.producer_epoch);
                        self.identity = Some(Identity { id, epoch, base_sequence: 0 });
                    }
                    error if error.is_retriable() => {}
                    error => return Err(format!("no producer id: {error}")),
                }
            }
            RequestKind::Metadata => {
                self.metadata_in_flight = false;
                let response: MetadataResponse = wire::read(body, version)?;
                self.apply_metadata(now, &response, history);
            }
            RequestKind::Read(partition) => {
                self.fetch_in_flight = false;
                let response: FetchResponse = wire::read(body, version)?;
                self.read(now, *partition, &response, history)?;
            }
            RequestKind::Batch(attempt) => {
                let response: ProduceResponse = wire::read(body, version)?;
                let data = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let data = data.ok_or("a response to Produce names no partition")?;
                let response = match data.error_code {
                    ErrorCode::None => Response::Stored(data.base_offset),
                    error => Response::Refused(error),
                };
                self.finish_attempt(now, attempt, response, history);
            }
        }
        Ok(())
    }

    /// Marks the leader metadata as stale and schedules a refresh.
    fn mark_stale(&mut self, now: Instant) {
        self.metadata_at = self.metadata_at.min(now + self.backoff);
    }

    fn apply_metadata(&mut self, now: Instant, response: &MetadataResponse, history: &mut History) {
        self.metadata_at = now + REFRESH;
        for updates in self.topics.apply_metadata(now, response) {
            match updates {
                TopicUpdate::Recreated(partitions) => {
                    for partition in partitions {
                        history.delete(partition);
                        self.ended.remove(&partition);
                        if self.topics.leader(partition).is_none() {
                            self.forget(partition);
                        }
                    }
                }
                TopicUpdate::Partition(partition) => {
                    let (topic, index) = self.topics.name(partition);
                    history.name(partition, topic, *index);
                    if self.phase == Phase::Changing && has_leader(&self.topics, partition) {
                        self.announced.insert(partition);
                    }
                    self.burst(now, partition);
                }
            }
        }
        if !self.topics.partitions().into_iter().all(|partition| has_leader(&self.topics, partition)) {
            self.mark_stale(now);
        }
        let is_over = |(since, ..): &(Instant, Leader, ErrorCode)| now >= *since + METADATA_LAG;
        let (over, refused) = std::mem::take(&mut self.refused).into_iter().partition(|(_, refused)| is_over(refused));
        self.refused = refused;
        let over: BTreeMap<Partition, (Instant, Leader, ErrorCode)> = over;
        for (partition, (_, leader, error)) in over {
            // The refusal is a bug only if Metadata still names the same leader.
            if self.topics.leader(partition) == Some(leader) {
                let (topic, index) = self.topics.name(partition);
                history.refuse(format!("{}: {topic}-{index} had a leader, and it refused a batch: {error}", self.name));
            }
        }
        if !self.refused.is_empty() {
            self.metadata_at = self.metadata_at.min(now + METADATA_LAG);
        }
    }

    fn forget(&mut self, partition: Partition) {
        self.library.forget(partition);
        self.due.retain(|(_, _, due)| *due != partition);
        self.ended.remove(&partition);
        self.announced.remove(&partition);
    }

    fn finish_attempt(&mut self, now: Instant, attempt: &Attempt, response: Response, history: &mut History) {
        let partition = attempt.partition;
        history.note(|| {
            let (name, (first, _)) = (&self.name, attempt.sequences);
            format!("{name}: epoch {} sequence {first} of {partition} got {response:?}", attempt.epoch)
        });
        if let Some(requests) = self.in_flight.get_mut(&attempt.node) {
            *requests = requests.saturating_sub(1);
        }
        if let Response::Refused(error) = response {
            self.last_error = Some((partition, error));
            let leader = self.topics.leader(partition).filter(|leader| leader.node == Some(attempt.node));
            // Only the batch at sequence 0 must be accepted. A recreated topic may refuse later ones until it arrives.
            let is_first = attempt.sequences.0 == 0 && self.announced.contains(&partition);
            if let Some(leader) = leader.filter(|_| is_first && is_leadership_error(error)) {
                self.refused.insert(partition, (now, leader, error));
            }
        }
        self.announced.remove(&partition);
        if !matches!(response, Response::Stored(_)) {
            self.mark_stale(now);
        }
        let reports = self.library.on_response(now, attempt, response);
        self.report(now, reports, history);
    }

    /// Records the library's delivery reports in the history.
    fn report(&mut self, now: Instant, reports: Vec<Report>, history: &mut History) {
        for report in reports {
            match report {
                Report::Delivered { batch, offset } => {
                    let partition = batch.partition;
                    // A batch sent before the producer switched to the current topic id may be in the deleted topic.
                    if batch.sent.is_none_or(|sent| sent < self.topics.since(partition)) {
                        self.ended.remove(&partition);
                        continue;
                    }
                    match offset.filter(|offset| *offset >= 0) {
                        Some(offset) => {
                            self.ended.insert(partition);
                            for ((_, send), offset) in batch.records.into_iter().zip(offset..) {
                                history.acknowledge(send, Offset(offset), now);
                            }
                        }
                        None => {
                            self.ended.remove(&partition);
                            batch.records.into_iter().for_each(|(_, send)| history.deliver(send));
                        }
                    }
                }
                Report::Expired { batch } => {
                    history.note(|| format!("{}: batch {} expired", self.name, batch.number));
                }
                Report::MayRepeat { records } => history.may_repeat(records),
                Report::Failed { partition, why } => {
                    // Late requests for a deleted topic may have reached its recreated successor.
                    if !self.topics.is_recreated(partition) {
                        history.refuse(format!("{}: {why}", self.name));
                    }
                    self.restart();
                    return;
                }
            }
        }
    }

    /// Simulates a restart of the producer. Undelivered records keep an unknown outcome.
    fn restart(&mut self) {
        self.wire.close_all(&mut self.results);
        self.results.clear();
        self.library = library(self.kind, self.backoff);
        self.process += 1;
        (self.identity, self.producer_id_in_flight, self.metadata_in_flight, self.fetch_in_flight) =
            (None, false, false, false);
        self.in_flight.clear();
        self.due.clear();
        self.ended.clear();
        self.announced.clear();
        self.refused.clear();
    }

    /// Whether all written records are delivered.
    fn is_quiet(&self) -> bool {
        self.due.is_empty() && self.library.oldest().is_none() && self.refused.is_empty()
    }

    fn change(&mut self, now: Instant, history: &mut History) {
        let is_quiet = self.is_quiet() && self.phase == Phase::Changing;
        let changes = self.changes.poll(now, &self.topics, is_quiet).unwrap_or_else(|error| {
            history.refuse(format!("{}: {error}", self.name));
            Vec::new()
        });
        for change in changes {
            match change {
                Change::Altering { name } => {
                    for partition in self.topics.partitions() {
                        if self.topics.name(partition).0 == name {
                            let at = now + self.rng.span(Span::ZERO, Span::milliseconds(8));
                            self.burst(at, partition);
                        }
                    }
                }
                Change::Removed { name } => {
                    for partition in self.topics.partitions() {
                        if self.topics.name(partition).0 == name {
                            history.delete(partition);
                            self.forget(partition);
                        }
                    }
                    self.topics.forget(&name);
                }
                Change::Created { name, metadata } => self.announced(now, &name, &metadata, history),
            }
        }
    }

    /// Checks that, after the chaos, the node that created a topic reports its leaders in the very next Metadata
    /// response. Clients that do not retry rely on this.
    fn announced(&mut self, now: Instant, name: &Str, metadata: &MetadataResponse, history: &mut History) {
        let data = metadata.topics.first();
        // Tolerate missing leaders just after a node joins (elections may collide) or is removed (it sees no leader).
        let nodes_change = history.nodes_changed().is_some_and(|at| now.since(at) < NODES_SETTLE);
        let has_leaders = data.is_some_and(|topic| {
            let is_led = |leader| metadata.brokers.iter().any(|broker| broker.node_id == leader);
            topic.error_code == ErrorCode::None
                && topic.partitions.iter().all(|partition| {
                    is_led(partition.leader_id)
                        || (self.leaders_move || nodes_change) && partition.error_code == ErrorCode::LeaderNotAvailable
                })
        });
        if !has_leaders {
            history.refuse(format!("{}: {name} was created, and has no leaders: {data:?}", self.name));
        }
        self.apply_metadata(now, metadata, history);
    }

    /// Advances through the phases after the chaos.
    fn advance(&mut self, now: Instant) {
        if self.blocked.is_some() || !self.is_quiet() {
            return;
        }
        match self.phase {
            Phase::Settling if self.changes.is_settled(&self.topics) => self.phase = Phase::Changing,
            Phase::Changing if self.changes.has_healed() && self.changes.is_settled(&self.topics) => {
                let partitions = self.topics.partitions();
                let open: Vec<Partition> =
                    partitions.iter().copied().filter(|partition| !self.ended.contains(partition)).collect();
                if open.is_empty() {
                    self.to_read = partitions;
                    self.phase = Phase::Reading;
                }
                open.into_iter().for_each(|partition| self.burst(now, partition));
            }
            Phase::Reading if self.to_read.is_empty() => self.phase = Phase::Done,
            Phase::Chaos | Phase::Settling | Phase::Changing | Phase::Reading | Phase::Done => {}
        }
    }

    fn fetch(&mut self, now: Instant) {
        let Some(partition) = self.to_read.last().copied().filter(|_| !self.fetch_in_flight && now >= self.read_at)
        else {
            return;
        };
        let Some(node) = self.topics.leader(partition).and_then(|leader| leader.node) else { return };
        let (topic, index) = self.topics.name(partition).clone();
        let requested = FetchPartition {
            partition: index,
            fetch_offset: self.read_next.0,
            partition_max_bytes: FETCH_BYTES,
            ..Default::default()
        };
        let request = FetchRequest {
            max_bytes: FETCH_BYTES,
            topics: vec![FetchTopic { topic, partitions: vec![requested], ..Default::default() }],
            ..Default::default()
        };
        self.wire.request(now, node, &request, self.fetch_version, RequestKind::Read(partition));
        self.fetch_in_flight = true;
    }

    fn read(
        &mut self,
        now: Instant,
        partition: Partition,
        response: &FetchResponse,
        history: &mut History,
    ) -> Result<(), String> {
        let data = response.responses.first().and_then(|topic| topic.partitions.first());
        let data = data.ok_or("a response to Fetch names no partition")?;
        if data.error_code != ErrorCode::None {
            self.last_error = Some((partition, data.error_code));
            self.read_at = now + self.backoff;
            self.mark_stale(now);
            let error = data.error_code;
            return if error.is_retriable() { Ok(()) } else { Err(format!("a fetch of {partition} got {error}")) };
        }
        let bytes = data.records.as_ref().map(kauri_protocol::wire::Records::to_bytes).unwrap_or_default();
        let mut records = Vec::new();
        for batch in Batches::new(bytes) {
            let batch = batch.and_then(|batch| {
                batch.validate_crc()?;
                batch.records(usize::MAX)?.collect::<Result<Vec<_>, _>>()
            });
            for record in batch.map_err(|error| format!("a batch of {partition} is malformed: {error}"))? {
                // A fetch returns whole batches, so skip records before the requested offset.
                if record.offset >= self.read_next.0 {
                    let value = record.value.as_deref().and_then(Value::decode);
                    records.push((Offset(record.offset), value.ok_or("a record holds no value")?));
                    self.read_next = Offset(record.offset + 1);
                }
            }
        }
        let (consumer, source) = (FINAL_READER + 1 + self.number, Source::Followed);
        history.read(Read { consumer, partition, at: now, records, high_watermark: None, source });
        if self.read_next.0 >= data.high_watermark {
            history.reach_end(partition, self.read_next, now);
        }
        if self.read_next >= history.acknowledged_end(partition) && self.read_next.0 >= data.high_watermark {
            self.to_read.pop();
            self.read_next = Offset(0);
        }
        Ok(())
    }

    /// Requests metadata and a producer id when they are needed.
    fn send_due_requests(&mut self, now: Instant) {
        if self.changes.is_awaited(now, &self.topics) {
            self.metadata_at = self.metadata_at.min(now + FAST_POLL_INTERVAL);
        } else if self.phase != Phase::Chaos && !self.changes.is_settled(&self.topics) {
            // Refresh sooner: a few normal intervals would use up the healing phase.
            self.metadata_at = self.metadata_at.min(now + METADATA_LAG);
        }
        if !self.metadata_in_flight && now >= self.metadata_at {
            self.metadata_in_flight = true;
            let request = Topics::request(self.changes.topics());
            self.request(now, &request, self.metadata_version, RequestKind::Metadata);
        }
        if self.identity.is_none() && !self.producer_id_in_flight && now >= self.producer_id_at {
            self.producer_id_in_flight = true;
            self.producer_id_at = now + Span::milliseconds(200);
            self.request(now, &InitProducerIdRequest::default(), self.producer_id_version, RequestKind::InitProducerId);
        }
    }

    fn request<M: RequestMessage>(&mut self, now: Instant, request: &M, version: i16, context: RequestKind) {
        let node = self.rng.index(self.nodes);
        self.wire.request(now, node, request, version, context);
    }

    /// The next time at which the client must be polled without input.
    fn deadline_after(&self, now: Instant) -> Option<Instant> {
        let write = (self.phase == Phase::Chaos).then_some(self.write_at);
        let due = self.due.first().map(|(at, ..)| *at);
        let metadata = (!self.metadata_in_flight).then_some(self.metadata_at);
        let identity = (self.identity.is_none() && !self.producer_id_in_flight).then_some(self.producer_id_at);
        let read = (!self.to_read.is_empty() && !self.fetch_in_flight && self.read_at > now).then_some(self.read_at);
        let oldest = self.library.oldest().filter(|_| self.phase == Phase::Changing && self.blocked.is_none());
        let bound = oldest.map(|(_, created)| created + DELIVERY_TIME_MAX);
        let (library, changes) = (self.library.next_deadline(now), self.changes.next_deadline(now));
        [write, due, metadata, identity, read, bound, library, changes].into_iter().flatten().min()
    }

    /// Checks that records written after the chaos are delivered in time.
    fn check_progress(&mut self, now: Instant) {
        let oldest = self.library.oldest().filter(|_| self.phase == Phase::Changing && self.blocked.is_none());
        if let Some((partition, _)) = oldest.filter(|(_, created)| now >= *created + DELIVERY_TIME_MAX) {
            let (topic, index) = self.topics.name(partition);
            let (bound, error) = (DELIVERY_TIME_MAX, self.last_error);
            self.blocked =
                Some(format!("{topic}-{index} ({partition}) took nothing for {bound}; the last error was {error:?}"));
        }
    }
}

/// Builds a batch's Produce request. Also returns the partition's name for traces.
fn request(
    topic_partition: &(Str, i32),
    batch: &Batch,
    identity: Identity,
    value_bytes: usize,
) -> (String, ProduceRequest) {
    let (topic, index) = topic_partition;
    let mut builder = BatchBuilder::new(Compression::None);
    let mut bytes = vec![0; value_bytes];
    // Use a timestamp that no broker's clock, however wrong, sees as in the future.
    let timestamp = i64::try_from(batch.created.0 / 1_000_000).expect("the time in milliseconds fits in an i64");
    for (value, _) in &batch.records {
        bytes[..Value::BYTES].copy_from_slice(&value.encode());
        builder.append(timestamp, None, Some(&bytes), &[]).expect("small records fit in a batch");
    }
    let identity = Identity { id: identity.id, epoch: identity.epoch + batch.epoch, base_sequence: batch.sequence };
    let records = Some(builder.build(identity).expect("a small batch can be built"));
    let request = requests::produce(topic.clone(), *index, records);
    (format!("{topic}-{index}"), ProduceRequest { timeout_ms: 10_000, ..request })
}

impl Client for PipelinedProducer {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        let socket = match &input {
            ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } | ClientInput::Down { socket } => {
                *socket
            }
            ClientInput::Heal => {
                self.phase = Phase::Settling;
                self.changes.heal(now);
                self.topics.partitions().into_iter().for_each(|partition| self.burst(now, partition));
                return;
            }
        };
        let handled =
            if socket < CHANGES { self.wire.handle(input, &mut self.results) } else { self.changes.handle(input) };
        if let Err(error) = handled {
            history.refuse(format!("{}: {error}", self.name));
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        self.wire.expire_requests(now, &mut self.results);
        while !self.results.is_empty() {
            let result = self.results.remove(0);
            self.on_result(now, result, history);
        }
        if self.phase == Phase::Chaos && now >= self.write_at {
            self.write_at = now + self.rng.exponential(self.pause);
            if self.rng.chance(self.restarts) && self.process + 1 < NUMBERS_PER_CLIENT {
                self.restart();
            }
            let partitions = self.topics.partitions();
            if !partitions.is_empty() {
                let partition = *self.rng.pick(&partitions);
                self.burst(now, partition);
            }
        }
        // Run twice: finishing a topic change may finish the phase, and no event would wake the client to start the
        // next.
        for _ in 0..2 {
            self.advance(now);
            self.change(now, history);
        }
        while let Some(due) = self.due.first().copied().filter(|(at, ..)| *at <= now) {
            self.due.remove(&due);
            let (_, number, partition) = due;
            self.write(now, number, partition, history);
        }
        let reports = self.library.tick(now);
        self.report(now, reports, history);
        self.check_progress(now);
        self.fetch(now);
        self.send_due_requests(now);
        self.send(now, history);
        self.wire.poll(effects);
        self.changes.send(effects);
        self.deadline = self.deadline_after(now);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let waits = [self.deadline, self.wire.next_deadline()];
        waits.into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.phase == Phase::Done
    }

    fn waits_for(&self, _history: &History) -> String {
        let (name, phase) = (&self.name, self.phase);
        if let Some(blocked) = &self.blocked {
            return format!("{name}: {blocked}");
        }
        let oldest = self.library.oldest().map(|(partition, created)| {
            let (topic, index) = self.topics.name(partition);
            let leader = self.topics.leader(partition).map(|it| (it.node.map(node_id), it.epoch));
            format!("{topic}-{index} ({partition}) with a batch since {created}, whose leader and epoch are {leader:?}")
        });
        let (changes, error) = (self.changes.waits_for(), self.last_error);
        format!("{name} is {phase:?} and waits for {oldest:?}; the last error was {error:?}; of its topics, {changes}")
    }
}
