//! The SDK's exactly-once loop: two members of a group copy numbered records to an output partition, in transactions.
//!
//! They abort, crash in the middle and pause beyond their sessions. Invariant: a read_committed consumer of the output sees
//! the records of each input partition once and in their order.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::{
    admin::{Admin, AdminAnswer, AdminError, NewTopic},
    cluster::ClusterConfig,
    consumer::{Consumer, ConsumerConfig, Start},
    group::{Assignor, CommitMode, GroupConfig, GroupConsumer},
    producer::{Producer, ProducerConfig, ProducerRecord, TransactionConfig, TransactionError, TransactionalProducer},
};
use kauri_core::limits::OFFSETS_RETENTION;
use kauri_protocol::ErrorCode;

use super::{super::racks::Racks, Sockets, cluster_config, instant, now};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    dice::Dice,
    history::{History, Partition},
    plan::Plan,
    time::{Instant, Span},
};

const INPUTS: usize = 3;
/// Of the topic `NAME-out`.
const OUTPUT: i32 = 0;
const COMMIT_INTERVAL: Span = Span::milliseconds(500);

/// One of the SDK's state machines with its connections.
struct Process<M> {
    machine: M,
    sockets: Sockets,
}

struct Copier {
    consumer: Process<GroupConsumer>,
    producer: Process<TransactionalProducer>,
    /// When the open transaction ends; `None` until it has a record.
    end_at: Option<Instant>,
    is_in_transaction: bool,
    is_ending: bool,
    /// The process stands still, and these inputs wait for it.
    paused: Option<(Instant, Vec<ClientInput>)>,
}

pub(in crate::workload) struct Copiers {
    name: String,
    dice: Dice,
    cluster: ClusterConfig,
    reading: ConsumerConfig,
    pause: Span,
    replicas: i16,
    assignor: Assignor,
    /// Most clocks may leap so far that the group's offsets expire, and records are rightly copied again.
    may_expire: bool,
    /// Creates the topics first.
    admin: Process<Admin>,
    is_creating: bool,
    writer: Process<Producer>,
    reader: Process<Consumer>,
    copiers: Vec<Copier>,
    act_at: Instant,
    /// For each input partition: the offset behind the last acknowledged record, and behind the last one in the output.
    written: [i64; INPUTS],
    copied: [i64; INPUTS],
    heals: bool,
}

impl<M> Process<M> {
    fn new(machine: M, number: usize) -> Self {
        Self { machine, sockets: Sockets::of_process(number as u32) }
    }
}

impl Copiers {
    pub(in crate::workload) fn new(plan: &Plan, number: usize, pause: Span, suffix: &str) -> Self {
        let (name, mut dice) = (format!("transactor-{number}{suffix}"), Dice::new(plan.seed, "copiers", number, 0));
        let cluster = cluster_config(&mut dice, plan.nodes.len(), &name);
        // A coordinator that is cut off must not cost the time that healing has.
        let cluster = ClusterConfig { request_timeout: cluster.request_timeout.min(Duration::from_secs(5)), ..cluster };
        let rack = Racks::new(plan, "copiers", number).draw();
        let reading = ConsumerConfig { read_committed: true, rack, ..ConsumerConfig::default() };
        Self {
            admin: Process::new(Admin::new(cluster.clone()), 0),
            is_creating: false,
            writer: Process::new(Producer::new(cluster.clone(), ProducerConfig::default()), 1),
            reader: Process::new(Consumer::new(cluster.clone(), reading.clone()), 2),
            copiers: Vec::new(),
            replicas: plan.replication_factor(),
            assignor: *dice.pick(&[Assignor::Range, Assignor::CooperativeSticky]),
            may_expire: plan.agreed_time().may_leap(OFFSETS_RETENTION),
            act_at: Instant::default() + Span::seconds(3),
            written: [0; INPUTS],
            copied: [0; INPUTS],
            heals: false,
            name,
            dice,
            cluster,
            reading,
            pause,
        }
    }

    fn output(&self) -> String {
        format!("{}-out", self.name)
    }

    fn create(&mut self, at: Instant) {
        if let Some((_, result)) = self.admin.machine.next_result() {
            let exists = |result: &Result<_, AdminError>| {
                matches!(result, Ok(_) | Err(AdminError::Refused { error: ErrorCode::TopicAlreadyExists, .. }))
            };
            (self.is_creating, self.act_at) = (false, at + Span::milliseconds(200));
            if matches!(result, Ok(AdminAnswer::Created(topics)) if topics.values().all(exists)) {
                self.reader.machine.assign(&self.output(), OUTPUT, Start::Earliest);
                self.copiers = (0..2).map(|number| self.copier(number)).collect();
            }
        } else if !self.is_creating && at >= self.act_at {
            let topics = [(self.name.clone(), INPUTS as i32), (self.output(), 1)].map(|(name, partitions)| NewTopic {
                name,
                partitions: Some(partitions),
                replication_factor: Some(self.replicas),
                assignments: BTreeMap::new(),
                configs: [("retention.ms".to_owned(), "-1".to_owned())].into(),
            });
            self.admin.machine.create_topics(now(at), topics, false, Duration::from_secs(5));
            self.is_creating = true;
        }
    }

    fn copier(&self, number: usize) -> Copier {
        let group = GroupConfig {
            assignors: vec![self.assignor],
            commits: CommitMode::Manual,
            session_timeout: Duration::from_secs(6),
            heartbeat_interval: Duration::from_secs(1),
            processing_time_max: Duration::from_secs(10),
            ..GroupConfig::new(&self.name, [self.name.as_str()])
        };
        let config = TransactionConfig {
            timeout: Duration::from_secs(8),
            ..TransactionConfig::new(&format!("{}-{number}", self.name))
        };
        Copier {
            consumer: Process::new(
                GroupConsumer::new(self.cluster.clone(), self.reading.clone(), group),
                3 + 2 * number,
            ),
            producer: Process::new(TransactionalProducer::new(self.cluster.clone(), config), 4 + 2 * number),
            end_at: None,
            is_in_transaction: false,
            is_ending: false,
            paused: None,
        }
    }

    fn restart(&mut self, number: usize, effects: &mut ClientEffects) {
        let new = self.copier(number);
        let Copier { mut consumer, mut producer, .. } = std::mem::replace(&mut self.copiers[number], new);
        consumer.sockets.restart(effects);
        producer.sockets.restart(effects);
        (self.copiers[number].consumer.sockets, self.copiers[number].producer.sockets) =
            (consumer.sockets, producer.sockets);
    }

    fn write(&mut self, at: Instant) {
        while let Some((_, result)) = self.writer.machine.next_result() {
            if let Ok(delivered) = result {
                let written = &mut self.written[delivered.partition as usize];
                *written = delivered.offset.map_or(*written, |offset| (offset + 1).max(*written));
            }
        }
        if !self.heals && at >= self.act_at {
            self.act_at = at + self.dice.exponential(self.pause);
            let partition = Some(self.dice.index(INPUTS) as i32);
            let record = ProducerRecord { topic: &self.name, partition, ..ProducerRecord::default() };
            self.writer.machine.send(now(at), record).expect("the records are few and small");
        }
    }

    fn read(&mut self) -> Result<(), String> {
        while let Some(record) = self.reader.machine.next_record() {
            let (Some(&[input]), Some(Ok(offset))) =
                (record.key.as_deref(), record.value.as_deref().map(<[u8; 8]>::try_from))
            else {
                return Err(format!("the output has {record:?}"));
            };
            let (offset, copied) = (i64::from_be_bytes(offset), &mut self.copied[usize::from(input)]);
            if offset > *copied || offset < *copied && !self.may_expire {
                return Err(format!(
                    "the output has offset {offset} of input {input} at {}, where {copied} is next",
                    record.offset
                ));
            }
            *copied = (offset + 1).max(*copied);
        }
        Ok(())
    }
}

impl Copier {
    fn handle(&mut self, at: Instant, input: ClientInput) {
        if let Some((_, waiting)) = &mut self.paused {
            waiting.push(input);
        } else if self.consumer.sockets.has(&input) {
            self.consumer
                .sockets
                .input(input)
                .into_iter()
                .for_each(|input| self.consumer.machine.handle(now(at), input));
        } else if let Some(input) = self.producer.sockets.input(input) {
            self.producer.machine.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects) {
        self.consumer.sockets.poll(effects, |effects| self.consumer.machine.poll(now(at), effects));
        self.producer.sockets.poll(effects, |effects| self.producer.machine.poll(now(at), effects));
    }

    /// The loop of `examples/copy.rs`. `dice`: while it may abort. Returns whether it has just asked to end a transaction.
    fn work(&mut self, at: Instant, output: &str, dice: Option<&mut Dice>) -> Result<bool, TransactionError> {
        let (consumer, producer) = (&mut self.consumer.machine, &mut self.producer.machine);
        while producer.next_result().is_some() {}
        if let Some(result) = producer.ended().filter(|_| self.is_in_transaction) {
            if result.is_err() {
                consumer.rewind();
            }
            (self.is_in_transaction, self.is_ending, self.end_at) = (false, false, None);
        }
        self.is_in_transaction = self.is_in_transaction || producer.begin()?;
        if !self.is_in_transaction || self.is_ending {
            return Ok(false);
        }
        while let Some(record) = consumer.next_record() {
            let (key, value) = ([record.partition as u8], record.offset.to_be_bytes());
            let copy = ProducerRecord {
                topic: output,
                partition: Some(OUTPUT),
                key: Some(&key),
                value: Some(&value),
                ..Default::default()
            };
            self.end_at.get_or_insert(at + COMMIT_INTERVAL);
            if producer.send(now(at), copy).is_err() {
                break;
            }
            producer.add_offset(now(at), consumer.group_metadata(), &record.topic, record.partition, record.offset + 1);
        }
        self.is_ending = self.end_at.take_if(|end_at| *end_at <= at).is_some();
        match self.is_ending {
            true if dice.is_some_and(|dice| dice.below(5) == 0) => producer.abort(),
            true => producer.commit(now(at)),
            false => {}
        }
        Ok(self.is_ending)
    }
}

impl Client for Copiers {
    fn handle(&mut self, at: Instant, input: ClientInput, _: &mut History) {
        self.heals |= matches!(input, ClientInput::Heal);
        let is_its = |copier: &&mut Copier| copier.consumer.sockets.has(&input) || copier.producer.sockets.has(&input);
        if let Some(copier) = self.copiers.iter_mut().find(is_its) {
            copier.handle(at, input);
        } else if self.admin.sockets.has(&input) {
            self.admin.sockets.input(input).into_iter().for_each(|input| self.admin.machine.handle(now(at), input));
        } else if self.writer.sockets.has(&input) {
            self.writer.sockets.input(input).into_iter().for_each(|input| self.writer.machine.handle(now(at), input));
        } else if let Some(input) = self.reader.sockets.input(input) {
            self.reader.machine.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        for _ in 0..2 {
            self.admin.sockets.poll(effects, |effects| self.admin.machine.poll(now(at), effects));
            self.writer.sockets.poll(effects, |effects| self.writer.machine.poll(now(at), effects));
            self.reader.sockets.poll(effects, |effects| self.reader.machine.poll(now(at), effects));
            if self.copiers.is_empty() {
                self.create(at);
            } else {
                self.write(at);
            }
            if let Err(error) = self.read() {
                history.refuse(format!("{}: {error}", self.name));
            }
        }
        let output = self.output();
        for number in 0..self.copiers.len() {
            let copier = &mut self.copiers[number];
            if let Some((_, waiting)) = copier.paused.take_if(|(until, _)| *until <= at) {
                waiting.into_iter().for_each(|input| copier.handle(at, input));
            }
            if copier.paused.is_some() {
                continue;
            }
            copier.poll(at, effects);
            let worked = copier.work(at, &output, (!self.heals).then_some(&mut self.dice));
            let draw = if worked == Ok(true) && !self.heals { self.dice.below(40) } else { u64::MAX };
            if draw == 0 {
                copier.paused = Some((at + *self.dice.pick(&[Span::seconds(7), Span::seconds(12)]), Vec::new()));
                continue;
            }
            copier.poll(at, effects);
            match worked {
                // A late InitProducerId of an earlier process can fence it.
                Ok(_) | Err(TransactionError::Fenced) => {}
                Err(TransactionError::Refused(ErrorCode::InvalidProducerIdMapping)) if self.may_expire => {}
                Err(ref error) => history.refuse(format!("{}: {error}", self.name)),
            }
            if draw == 1 || worked.is_err() {
                self.restart(number, effects);
                self.copiers[number].poll(at, effects);
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let copiers = self.copiers.iter().flat_map(|copier| match &copier.paused {
            Some((until, _)) => [Some(*until), None, None],
            None => [
                copier.end_at,
                copier.consumer.machine.next_deadline().map(instant),
                copier.producer.machine.next_deadline().map(instant),
            ],
        });
        let others = [
            self.admin.machine.next_deadline(),
            self.writer.machine.next_deadline(),
            self.reader.machine.next_deadline(),
        ];
        let acts = if self.copiers.is_empty() { !self.is_creating } else { !self.heals };
        copiers.chain(others.map(|at| at.map(instant))).chain([acts.then_some(self.act_at)]).flatten().min()
    }

    fn has_healed(&self, _: &History) -> bool {
        let is_copied = self.written.iter().zip(self.copied).all(|(written, copied)| copied >= *written);
        self.heals && !self.copiers.is_empty() && self.writer.machine.is_idle() && is_copied
    }

    fn stuck(&self, _: &History) -> Vec<Partition> {
        Vec::new()
    }

    fn waits_for(&self, _: &History) -> String {
        let why = self
            .copiers
            .iter()
            .map(|it| (it.is_ending, it.consumer.machine.last_failure(), it.producer.machine.last_failure()));
        format!(
            "{} has copied {:?} of {:?}; its copiers: {:?}",
            self.name,
            self.copied,
            self.written,
            why.collect::<Vec<_>>()
        )
    }
}
