//! An idempotent producer with acks=all.
//!
//! It numbers its records, keeps one batch in flight per partition, and retries in order with the same sequence
//! numbers. Some producers send a batch ahead of its predecessor, as pipelining clients may; a partition that knows the
//! producer must refuse it. Occasionally the process restarts with a new producer id: pending outcomes stay unknown,
//! and bytes of old connections may still arrive. Invariant: only a response marks a send as acknowledged or failed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_core::ids::Offset;
use kauri_protocol::{
    ErrorCode, Message as _,
    messages::{
        InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse,
        produce::{PartitionProduceData, TopicProduceData},
    },
    records::{BatchBuilder, Compression, Producer as Identity},
};

use super::ProducerPlan;
use crate::{
    check::floor,
    client::{Client, ClientEffects, ClientInput},
    history::{History, Partition, SendNumber, Value},
    plan::Plan,
    rng::{Chance, Rng},
    time::{Instant, Span},
    workload::{
        partitions::Partitions,
        raw::{
            kafka::{Kafka, PRODUCE_BY_NAME_MAX, version},
            wire::{self, RequestResult},
        },
        writes_missing_records,
    },
    world::node::node_id,
};

/// The maximum number of unacknowledged batches per partition.
const QUEUED_MAX: usize = 20;
/// The maximum processes per producer. Each counts as a new producer in the history; the last one never restarts.
const PROCESSES_MAX: u32 = 1_000;

/// A new producer may start at any sequence number. The large value tests the wraparound to 0.
const FIRST_SEQUENCES: [i32; 3] = [0, 0, i32::MAX - 40];

/// The purpose of a request in flight.
enum RequestKind {
    InitProducerId,
    /// A deliberately delayed batch of the previous epoch.
    Stale,
    Batch {
        partition: Partition,
        base_sequence: i32,
    },
}

struct Batch {
    base_sequence: i32,
    sends: Vec<SendNumber>,
    bytes: Bytes,
    in_flight: bool,
    /// The earliest time of the next attempt.
    send_at: Instant,
}

struct Queue {
    batches: VecDeque<Batch>,
    next_sequence: i32,
    /// Whether the partition knows the producer in this epoch, and so must refuse out-of-order sequences.
    is_known: bool,
    /// A record sent after the chaos was acknowledged.
    healed: bool,
    /// A batch of the previous epoch. It arrives after the first one of this epoch, as if the network had delayed it.
    stale: Option<Bytes>,
}

impl Queue {
    fn new(first_sequence: i32) -> Self {
        Self { batches: VecDeque::new(), next_sequence: first_sequence, is_known: false, healed: false, stale: None }
    }
}

pub(crate) struct Writer {
    kafka: Kafka<RequestKind>,
    number: u32,
    process: u32,
    next_number: u32,
    pause: Span,
    records: u64,
    writes_missing_records: bool,
    /// The remaining rounds of writes to every partition after the chaos.
    rounds: u64,
    value_bytes: usize,
    crash: Chance,
    /// The chance to drop all batches and bump the epoch after a lost response (KIP-360).
    gives_up: Chance,
    overtakes: Chance,
    /// Partitions may forget this producer in this run.
    may_be_unknown: bool,
    produce_version: i16,
    producer_id_version: i16,
    first_sequence: i32,
    compression: Compression,
    identity: Option<Identity>,
    producer_id_in_flight: bool,
    producer_id_at: Instant,
    queues: BTreeMap<Partition, Queue>,
    next_record_at: Instant,
    healing: bool,
    last_error: Option<(Partition, ErrorCode)>,
}

impl Writer {
    pub(crate) fn new(plan: &Plan, number: usize, producer: &ProducerPlan) -> Self {
        let mut rng = Rng::new(plan.seed, "producer", number, 0);
        let ProducerPlan { pause, records, value_bytes, .. } = *producer;
        let compressions = [
            Compression::None,
            Compression::None,
            Compression::Lz4,
            Compression::Zstd,
            Compression::Snappy,
            Compression::Gzip,
        ];
        let compression = *rng.pick(&compressions);
        // Zstandard came with version 7 (KIP-110).
        let oldest = if compression == Compression::Zstd { 7 } else { 0 };
        let partitions = Partitions::of(&plan.workload);
        let first_sequence = *rng.pick(&FIRST_SEQUENCES);
        // After a disaster or producer expiry, a partition may not know the producer, and accepts any sequence number.
        let may_be_unknown = plan.configuration.producers_expire.is_some()
            || plan.faults.iter().any(|fault| fault.fault.loses_records());
        let behaviour = plan.behaviour;
        let overtakes = behaviour.overtakes.unwrap_or(*rng.pick(&[Chance::NEVER, Chance::percent(20)]));
        Self {
            number: u32::try_from(number).expect("a producer's number fits in a u32"),
            process: 0,
            next_number: 0,
            pause,
            records,
            writes_missing_records: writes_missing_records(plan, number),
            rounds: 0,
            value_bytes: value_bytes.max(Value::BYTES),
            crash: behaviour.restarts.unwrap_or(*rng.pick(&[Chance::NEVER, Chance::NEVER, Chance(2_000)])),
            gives_up: behaviour.gives_up.unwrap_or(*rng.pick(&[Chance::NEVER, Chance::percent(30)])),
            produce_version: version(&mut rng, ProduceRequest::API).max(oldest),
            producer_id_version: version(&mut rng, InitProducerIdRequest::API),
            overtakes: if may_be_unknown { Chance::NEVER } else { overtakes },
            may_be_unknown,
            first_sequence,
            compression,
            identity: None,
            producer_id_in_flight: false,
            producer_id_at: Instant::default(),
            queues: partitions.all().map(|partition| (partition, Queue::new(first_sequence))).collect(),
            next_record_at: Instant::default() + Span::seconds(1),
            healing: false,
            last_error: None,
            kafka: Kafka::new(format!("producer-{number}"), plan, rng),
        }
    }

    /// This process's producer number in the history.
    fn id(&self) -> u32 {
        self.number * PROCESSES_MAX + self.process
    }

    /// Queues a new batch for a partition, unless its queue is full.
    fn write(&mut self, now: Instant, partition: Partition, history: &mut History) {
        let Some(identity) = self.identity else { return };
        let queue = self.queues.get_mut(&partition).expect("every partition has a queue");
        if queue.batches.len() >= QUEUED_MAX {
            return;
        }
        let more = if self.kafka.rng.below(3) == 0 { self.kafka.rng.range(1, 5) } else { 0 };
        let records = self.records + more;
        let mut builder = BatchBuilder::new(self.compression);
        let mut sends = Vec::new();
        let mut bytes = vec![0; self.value_bytes];
        let id = self.number * PROCESSES_MAX + self.process;
        for _ in 0..records {
            let value = Value { producer: id, number: self.next_number };
            self.next_number += 1;
            bytes[..Value::BYTES].copy_from_slice(&value.encode());
            // Brokers refuse future timestamps, and their clocks may be decades behind, so use an even earlier time.
            let timestamp = i64::try_from(now.0 / 1_000_000).expect("the time in milliseconds fits in an i64");
            builder.append(timestamp, None, Some(&bytes), &[]).expect("small records fit in a batch");
            sends.push(history.send(partition, value, now));
        }
        let base_sequence = queue.next_sequence;
        queue.next_sequence =
            queue.next_sequence.wrapping_add(i32::try_from(records).expect("a batch's record count fits in an i32"))
                & i32::MAX;
        let bytes = builder.build(Identity { base_sequence, ..identity }).expect("a small batch can be built");
        queue.batches.push_back(Batch { base_sequence, sends, bytes, in_flight: false, send_at: now });
    }

    /// Sends the next batch of a partition, if it is time.
    fn send(&mut self, now: Instant, partition: Partition, history: &mut History) {
        let queue = self.queues.get_mut(&partition).expect("every partition has a queue");
        let Some(leader) = self.kafka.leader(partition) else { return };
        if let Some(stale) = queue.stale.take_if(|_| queue.is_known) {
            self.produce(now, leader.node, partition, stale, RequestKind::Stale);
            return self.send(now, partition, history);
        }
        if queue.batches.front().is_none_or(|batch| batch.in_flight || now < batch.send_at) {
            return;
        }
        let waits = |batch: &Batch| !batch.in_flight && now >= batch.send_at;
        let overtakes =
            queue.is_known && queue.batches.get(1).is_some_and(waits) && self.kafka.rng.chance(self.overtakes);
        let batch = &mut queue.batches[usize::from(overtakes)];
        batch.in_flight = true;
        history.note(|| {
            let (name, sequence) = (&self.kafka.name, batch.base_sequence);
            format!("{name}: sequence {sequence} of {partition} to node {}", node_id(leader.node))
        });
        let (bytes, base_sequence) = (batch.bytes.clone(), batch.base_sequence);
        self.produce(now, leader.node, partition, bytes, RequestKind::Batch { partition, base_sequence });
    }

    fn produce(&mut self, now: Instant, node: usize, partition: Partition, batch: Bytes, context: RequestKind) {
        let (topic, index) = self.kafka.partitions.name(partition);
        let data = PartitionProduceData { index, records: Some(batch) };
        // Old Metadata versions return no topic ids.
        let topic_id = self.kafka.id(topic);
        let version =
            if topic_id.is_some() { self.produce_version } else { self.produce_version.min(PRODUCE_BY_NAME_MAX) };
        let request = ProduceRequest {
            transactional_id: None,
            acks: -1,
            timeout_ms: 10_000,
            topic_data: vec![TopicProduceData {
                name: topic.clone(),
                topic_id: topic_id.unwrap_or_default(),
                partition_data: vec![data],
            }],
        };
        self.kafka.request(now, node, &request, version, context);
    }

    fn on_batch_response(
        &mut self,
        now: Instant,
        (partition, base_sequence): (Partition, i32),
        outcome: Option<(ErrorCode, i64)>,
        history: &mut History,
    ) {
        history.note(|| {
            let name = &self.kafka.name;
            format!("{name}: sequence {base_sequence} of {partition} got {outcome:?}")
        });
        let queue = self.queues.get_mut(&partition).expect("every partition has a queue");
        let position = queue.batches.iter().position(|batch| batch.base_sequence == base_sequence);
        let position = position.expect("a batch stays queued until its request ends");
        match outcome {
            Some((ErrorCode::None, base_offset)) => {
                let batch = queue.batches.remove(position).expect("the position is that of a queued batch");
                for (send, offset) in batch.sends.into_iter().zip(base_offset..) {
                    history.acknowledge(send, Offset(offset), now);
                }
                queue.is_known = true;
                queue.healed |= self.healing;
                return;
            }
            // An earlier attempt stored the batch, but the broker no longer knows its offset.
            Some((ErrorCode::DuplicateSequenceNumber, _)) => {
                queue.batches.remove(position).expect("the position is that of a queued batch");
                return;
            }
            Some((error, _)) => {
                self.last_error = Some((partition, error));
                let expected = error.is_retriable() || error == ErrorCode::OutOfOrderSequenceNumber;
                if !expected {
                    history.refuse(format!("{}: a batch for {partition} got {error}", self.kafka.name));
                }
            }
            None => {}
        }
        let batch = &mut queue.batches[position];
        batch.in_flight = false;
        batch.send_at = now + self.kafka.rng.span(Span::milliseconds(20), Span::milliseconds(200));
        self.kafka.mark_stale(now);
    }

    fn on_result(&mut self, now: Instant, result: RequestResult<RequestKind>, history: &mut History) {
        match result {
            // If the stale batch was stored, the `order` check reports it.
            RequestResult::Lost { context: RequestKind::Stale }
            | RequestResult::Response { context: RequestKind::Stale, .. } => {}
            RequestResult::Lost { context: RequestKind::InitProducerId } => self.producer_id_in_flight = false,
            RequestResult::Lost { context: RequestKind::Batch { .. } } if self.kafka.rng.chance(self.gives_up) => {
                self.expire_requests(now, history);
            }
            RequestResult::Lost { context: RequestKind::Batch { partition, base_sequence } } => {
                self.on_batch_response(now, (partition, base_sequence), None, history);
            }
            RequestResult::Response { context: RequestKind::InitProducerId, version, mut body } => {
                self.producer_id_in_flight = false;
                match wire::read::<InitProducerIdResponse>(&mut body, version) {
                    Ok(response) if response.error_code == ErrorCode::None => {
                        let (id, epoch) = (response.producer_id, response.producer_epoch);
                        self.identity = Some(Identity { id, epoch, base_sequence: 0 });
                    }
                    Ok(response) => {
                        if !response.error_code.is_retriable() {
                            history.refuse(format!("{}: no producer id: {}", self.kafka.name, response.error_code));
                        }
                    }
                    Err(error) => history.refuse(format!("{}: {error}", self.kafka.name)),
                }
            }
            RequestResult::Response { context: RequestKind::Batch { partition, base_sequence }, version, mut body } => {
                let response = wire::read::<ProduceResponse>(&mut body, version).and_then(|response| {
                    let (expected, _) = self.kafka.partitions.name(partition);
                    // Accept an unknown topic id: if the topic was recreated, the client has forgotten the old id.
                    let topic = response.responses.first().filter(|topic| {
                        self.kafka.topic(&topic.name, topic.topic_id).is_none_or(|name| name == expected)
                    });
                    let data = topic.and_then(|topic| topic.partition_responses.first());
                    data.map(|data| (data.error_code, data.base_offset))
                        .ok_or_else(|| "a response to Produce names no partition".to_owned())
                });
                if let Err(error) = &response {
                    history.refuse(format!("{}: {error}", self.kafka.name));
                }
                self.on_batch_response(now, (partition, base_sequence), response.ok(), history);
            }
        }
    }

    /// Drops all pending batches and bumps the epoch. A broker may still store them, but not after newer batches.
    fn expire_requests(&mut self, now: Instant, history: &mut History) {
        self.kafka.crash();
        while self.kafka.next(now, history).is_some() {}
        for queue in self.queues.values_mut() {
            let stale = queue.batches.pop_front().filter(|_| !self.may_be_unknown).map(|batch| batch.bytes);
            *queue = Queue { stale, healed: queue.healed, ..Queue::new(0) };
        }
        self.producer_id_in_flight = false;
        if let Some(identity) = &mut self.identity {
            identity.epoch += 1;
        }
    }

    /// Simulates a restart of the producer.
    fn restart(&mut self, now: Instant, history: &mut History) {
        self.kafka.crash();
        while self.kafka.next(now, history).is_some() {}
        for queue in self.queues.values_mut() {
            *queue = Queue::new(self.first_sequence);
        }
        self.process += 1;
        self.next_number = 0;
        self.identity = None;
        self.producer_id_in_flight = false;
    }

    fn waiting(&self) -> Option<Partition> {
        let waits = |queue: &Queue| !queue.healed || !queue.batches.is_empty();
        self.queues.iter().find(|(_, queue)| waits(queue)).map(|(partition, _)| *partition)
    }
}

impl Client for Writer {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            if self.writes_missing_records {
                let (acknowledged, partitions) = (history.written(), self.kafka.partitions.count());
                self.rounds = floor::rounds(acknowledged, partitions, self.records).saturating_sub(1);
            }
            self.healing = true;
            // Write once more to each partition after its pending batches, then stop.
            self.next_record_at = now;
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(result) = self.kafka.next(now, history) {
            self.on_result(now, result, history);
        }
        if self.rounds > 0 && self.waiting().is_none() {
            self.rounds -= 1;
            self.queues.values_mut().for_each(|queue| queue.healed = false);
            self.next_record_at = now;
        }
        if self.identity.is_none() && !self.producer_id_in_flight && now >= self.producer_id_at {
            self.producer_id_in_flight = true;
            self.producer_id_at = now + Span::milliseconds(200);
            let node = self.kafka.any_node();
            let request =
                InitProducerIdRequest { transactional_id: None, transaction_timeout_ms: 0, ..Default::default() };
            self.kafka.request(now, node, &request, self.producer_id_version, RequestKind::InitProducerId);
        }
        if self.identity.is_some() && now >= self.next_record_at {
            if self.healing {
                let waiting: Vec<Partition> = self
                    .queues
                    .iter()
                    .filter(|(_, queue)| !queue.healed && queue.batches.is_empty())
                    .map(|(partition, _)| *partition)
                    .collect();
                waiting.into_iter().for_each(|partition| self.write(now, partition, history));
                self.next_record_at = now + Span::milliseconds(100);
            } else if self.kafka.rng.chance(self.crash) && self.process + 1 < PROCESSES_MAX {
                self.restart(now, history);
            } else {
                let partition = Partition(self.kafka.rng.below(u64::from(self.kafka.partitions.count())) as u32);
                if self.kafka.leader(partition).is_some() {
                    self.write(now, partition, history);
                    if self.kafka.rng.chance(self.overtakes) {
                        self.write(now, partition, history);
                    }
                }
                self.next_record_at = now + self.kafka.rng.exponential(self.pause);
            }
        }
        self.kafka.partitions.all().for_each(|partition| self.send(now, partition, history));
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let identity = (self.identity.is_none() && !self.producer_id_in_flight).then_some(self.producer_id_at);
        let record =
            (self.identity.is_some() && !(self.healing && self.waiting().is_none())).then_some(self.next_record_at);
        let repeat = self
            .queues
            .iter()
            // Partitions without a known leader set no deadline: they wait for a Metadata response.
            .filter(|(partition, _)| self.kafka.leader(**partition).is_some())
            .filter_map(|(_, queue)| queue.batches.front().filter(|batch| !batch.in_flight))
            .map(|batch| batch.send_at)
            .min();
        [identity, record, repeat, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.waiting().is_none()
    }

    fn stuck(&self, _history: &History) -> Vec<Partition> {
        let waits = |queue: &Queue| !queue.healed || !queue.batches.is_empty();
        self.queues.iter().filter(|(_, queue)| waits(queue)).map(|(partition, _)| *partition).collect()
    }

    fn waits_for(&self, _history: &History) -> String {
        let leader_of = |partition| self.kafka.leader(partition).map(|it| (node_id(it.node), it.epoch));
        let leader = self.waiting().map(|partition| (partition, leader_of(partition)));
        match leader {
            Some((partition, leader)) => format!(
                "{} (process {}) waits for {partition}, whose leader and epoch are {leader:?}; the last error was {:?}",
                self.kafka.name,
                self.id(),
                self.last_error
            ),
            None => format!("{} has written everything", self.kafka.name),
        }
    }
}
