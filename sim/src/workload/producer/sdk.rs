//! The SDK's producer: idempotent, with acks=all.
//!
//! Occasionally the process restarts as a new producer: pending outcomes stay unknown, and bytes of old connections may
//! still arrive. Invariant: only the SDK's result marks a send as acknowledged or failed.

use std::collections::BTreeMap;

use kauri_client::{
    Delivered, ProducerConfig,
    error::{FailureReason, Outcome, ProduceFailure, SendError},
    sans_io::{Producer, ProducerRecord, SendId},
};
use kauri_core::ids::Offset;
use kauri_protocol::records::Compression;

use super::ProducerPlan;
use crate::{
    check::floor,
    client::{Client, ClientEffects, ClientInput},
    history::{History, Partition, SendNumber, Value},
    plan::{Fault, Plan},
    rng::{Chance, Rng},
    time::{Instant, Span},
    workload::{
        partitions::Partitions,
        sdk::{ClusterConfigs, Sockets, duration, instant, now},
        writes_missing_records,
    },
};

/// The maximum processes per producer. Each counts as a new producer in the history; the last one never restarts.
const PROCESSES_MAX: u32 = 1_000;
/// The retry delay for failed writes after the chaos.
const HEAL_RETRY: Span = Span::milliseconds(200);
/// The chance and maximum size of a burst of records. With small batches, a burst puts several in flight.
const BURST: Chance = Chance::percent(2);
const BURST_MAX: u64 = 30;

pub(crate) struct Writer {
    name: String,
    clusters: ClusterConfigs,
    partitions: Partitions,
    rng: Rng,
    sockets: Sockets,
    config: ProducerConfig,
    producer: Producer,
    number: u32,
    next_number: u32,
    pause: Span,
    records: u64,
    writes_missing_records: bool,
    /// The remaining rounds of writes to every partition after the chaos.
    rounds: u64,
    value: Vec<u8>,
    crash: Chance,
    /// The pending sends, each with whether its partition was known to exist at the time.
    sends: BTreeMap<SendId, (Partition, SendNumber, bool)>,
    /// After the chaos: the partitions that still need a record, and whether one is on its way.
    healing: Option<BTreeMap<Partition, Option<SendId>>>,
    next_record_at: Instant,
    last_failure: Option<String>,
    /// The process has run through a restore, so it may wait for a leader epoch that the cluster has lost.
    outlived_restore: bool,
}

impl Writer {
    pub(crate) fn new(plan: &Plan, number: usize, producer: &ProducerPlan) -> Self {
        let mut rng = Rng::new(plan.seed, "sdk producer", number, 0);
        let compressions = [
            Compression::None,
            Compression::None,
            Compression::Lz4,
            Compression::Zstd,
            Compression::Snappy,
            Compression::Gzip,
        ];
        let mut config = ProducerConfig::default();
        config.compression = *rng.pick(&compressions);
        let longest = Span::milliseconds(if plan.configuration.calm { 5 } else { 100 });
        config.linger = duration(*rng.pick(&[Span::ZERO, Span::milliseconds(5), longest]));
        config.batch_bytes = *rng.pick(&[500, 4 << 10, 128 << 10]);
        config.in_flight_max = usize::try_from(rng.range(1, 5)).expect("a count of at most five fits in any integer");
        config.delivery_timeout = match plan.configuration.default_timeouts {
            true => ProducerConfig::default().delivery_timeout,
            false => duration(*rng.pick(&[Span::seconds(5), Span::seconds(30), Span::seconds(120)])),
        };
        // Real brokers would create the topic with their defaults before the plan's admin client does.
        config.create_topics = false;
        let behaviour = plan.behaviour;
        config.linger = behaviour.linger.map_or(config.linger, duration);
        config.in_flight_max = behaviour.in_flight.unwrap_or(config.in_flight_max);
        config.delivery_timeout = behaviour.delivery_timeout.map_or(config.delivery_timeout, duration);
        let name = format!("producer-{number}");
        let clusters = ClusterConfigs::of(plan);
        let cluster = clusters.draw(&mut rng, &name);
        Self {
            producer: Producer::new(cluster, config.clone()),
            name,
            clusters,
            partitions: Partitions::of(&plan.workload),
            sockets: Sockets::default(),
            config,
            number: u32::try_from(number).expect("a producer's number fits in a u32"),
            next_number: 0,
            pause: producer.pause,
            records: producer.records,
            writes_missing_records: writes_missing_records(plan, number),
            rounds: 0,
            value: vec![0; producer.value_bytes.max(Value::BYTES)],
            crash: behaviour.restarts.unwrap_or(*rng.pick(&[Chance::NEVER, Chance::NEVER, Chance(2_000)])),
            sends: BTreeMap::new(),
            healing: None,
            next_record_at: Instant::default() + Span::seconds(1),
            last_failure: None,
            outlived_restore: plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Restore { .. })),
            rng,
        }
    }

    fn write(&mut self, at: Instant, partition: Partition, history: &mut History) -> Option<SendId> {
        let value = Value { producer: self.number * PROCESSES_MAX + self.sockets.process, number: self.next_number };
        self.value[..Value::BYTES].copy_from_slice(&value.encode());
        let (topic, index) = self.partitions.name(partition);
        let record =
            ProducerRecord { topic, partition: Some(index), value: Some(&self.value), ..ProducerRecord::default() };
        match self.producer.send(now(at), record) {
            Ok(id) => {
                self.next_number += 1;
                let existed = history.acknowledged_end(partition) > Offset(0);
                self.sends.insert(id, (partition, history.send(partition, value, at), existed));
                Some(id)
            }
            Err(SendError::QueueFull) => None,
            Err(error) => {
                history.refuse(format!("{}: a record was not taken: {error}", self.name));
                None
            }
        }
    }

    fn result(&mut self, at: Instant, id: SendId, result: Result<Delivered, ProduceFailure>, history: &mut History) {
        let (partition, send, existed) = self.sends.remove(&id).expect("each record has one result");
        let partitions = self.healing.as_mut();
        match result {
            Ok(delivered) => {
                if let Some(offset) = delivered.offset {
                    history.acknowledge(send, Offset(offset), at);
                }
                if let Some(partitions) = partitions {
                    partitions.remove(&partition);
                }
            }
            Err(failure) => {
                history.note(|| format!("{}: a record for {partition} failed: {failure}", self.name));
                match failure.outcome {
                    Outcome::NotWritten => history.fail(send, at),
                    Outcome::Unknown => {}
                }
                match &failure.reason {
                    // A partition that does not know a producer accepts any first sequence number (Kafka's rule). If
                    // the leader moves while the first batches are in flight, a later batch may be stored first, and
                    // the SDK then continues as a new producer.
                    FailureReason::TimedOut { .. } | FailureReason::SequenceLost(_) => {}
                    // The producer starts before its topics exist. "Not found" is valid if the partition was not known
                    // to exist when the record was sent, even if it exists by now.
                    FailureReason::NoTopic(_) | FailureReason::NoPartition { .. } if !existed => {}
                    _ => {
                        history.refuse(format!("{}: a record for {partition} failed: {failure}", self.name));
                    }
                }
                if let Some(waiting) = partitions.and_then(|partitions| partitions.get_mut(&partition)) {
                    *waiting = None;
                }
                self.last_failure = Some(failure.to_string());
            }
        }
    }

    /// Simulates a restart of the producer.
    fn restart(&mut self, effects: &mut ClientEffects) {
        self.sockets.restart(effects);
        let cluster = self.clusters.draw(&mut self.rng, &self.name);
        self.producer = Producer::new(cluster, self.config.clone());
        self.sends.clear();
        self.next_number = 0;
    }

    /// Starts a round of writes to every partition.
    fn heal(&mut self, at: Instant) {
        self.healing = Some(self.partitions.all().map(|partition| (partition, None)).collect());
        self.next_record_at = at;
    }

    fn act(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        match &self.healing {
            // An operator restarts clients after a restore. Here only those that fail, so that the others stay tested.
            Some(_) if self.outlived_restore && self.last_failure.is_some() => {
                self.outlived_restore = false;
                self.restart(effects);
                self.heal(at);
            }
            Some(partitions) => {
                let missing: Vec<Partition> =
                    partitions.iter().filter(|(_, sent)| sent.is_none()).map(|(partition, _)| *partition).collect();
                for partition in missing {
                    let sent = (0..self.records).filter_map(|_| self.write(at, partition, history)).last();
                    self.healing
                        .as_mut()
                        .expect("the final records are sent only after the chaos")
                        .insert(partition, sent);
                }
                self.next_record_at = at + HEAL_RETRY;
            }
            None if self.rng.chance(self.crash) && self.sockets.process + 1 < PROCESSES_MAX => {
                self.restart(effects);
                self.next_record_at = at + Span::milliseconds(100);
            }
            None => {
                let partition = self.rng.below(u64::from(self.partitions.count()));
                let partition = Partition(u32::try_from(partition).expect("a plan's partition count fits in 31 bits"));
                let records = if self.rng.chance(BURST) { self.rng.range(2, BURST_MAX) } else { self.records };
                for _ in 0..records {
                    self.write(at, partition, history);
                }
                self.next_record_at = at + self.rng.exponential(self.pause);
            }
        }
    }
}

impl Client for Writer {
    fn handle(&mut self, at: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            if self.writes_missing_records {
                let rounds = floor::rounds(history.written(), self.partitions.count(), self.records);
                self.rounds = rounds.saturating_sub(1);
            } else {
                self.records = 1;
            }
            self.last_failure = None;
            self.heal(at);
        }
        if let Some(input) = self.sockets.input(input) {
            self.producer.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        if at >= self.next_record_at {
            self.act(at, effects, history);
        }
        let producer = &mut self.producer;
        self.sockets.poll(effects, |effects| producer.poll(now(at), effects));
        while let Some((id, result)) = self.producer.next_result() {
            self.result(at, id, result, history);
        }
        if self.rounds > 0 && self.has_healed(history) {
            self.rounds -= 1;
            self.heal(at);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let is_over = self.healing.as_ref().is_some_and(BTreeMap::is_empty);
        let record = (!is_over).then_some(self.next_record_at);
        [record, self.producer.next_deadline().map(instant)].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.healing.as_ref().is_some_and(BTreeMap::is_empty)
    }

    fn stuck(&self, _history: &History) -> Vec<Partition> {
        self.healing.iter().flat_map(BTreeMap::keys).copied().collect()
    }

    fn waits_for(&self, _history: &History) -> String {
        let waiting = self.healing.as_ref().and_then(|partitions| partitions.keys().next());
        let waiting = waiting.map_or_else(|| "nothing".to_owned(), ToString::to_string);
        format!("{} waits for {waiting}; the last failure was {:?}", self.name, self.last_failure)
    }
}
