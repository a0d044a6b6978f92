//! The SDK's consumer with manual assignment. It reads all partitions continuously from the beginning.

use std::collections::BTreeMap;

use kauri_client::{ClusterConfig, ConsumerConfig, Start, sans_io::Consumer};
use kauri_core::ids::Offset;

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
        racks::Racks,
        sdk::{ClusterConfigs, Sockets, duration, instant, now, within_timeout},
    },
};

pub(crate) struct Reader {
    name: String,
    number: u32,
    partitions: Partitions,
    sockets: Sockets,
    consumer: Consumer,
    /// The consumer that takes over after the chaos and re-reads all partitions.
    final_reader: Option<Consumer>,
    is_healing: bool,
    /// Whether fetching is paused. Pauses test node restarts while no request is in flight.
    is_paused: bool,
    may_pause: bool,
    /// When the consumer next pauses or resumes.
    toggle_at: Instant,
    rng: Rng,
    next: Vec<Offset>,
    last_error: Option<String>,
}

/// The mean time between pauses.
const BETWEEN_PAUSES: Span = Span::seconds(10);
const PAUSE: Span = Span::seconds(2);

fn reads_all(cluster: &ClusterConfig, config: &ConsumerConfig, partitions: &Partitions, start: Start) -> Consumer {
    let mut consumer = Consumer::new(cluster.clone(), within_timeout(config.clone(), cluster));
    for partition in partitions.all() {
        let (topic, index) = partitions.name(partition);
        consumer.assign(topic, index, start);
    }
    consumer
}

impl Reader {
    pub(crate) fn new(plan: &Plan, number: usize, consumer: &ConsumerPlan) -> Self {
        let mut rng = Rng::new(plan.seed, "sdk consumer", number, 0);
        let name = format!("consumer-{number}");
        let bytes = usize::try_from(consumer.fetch_bytes_max).expect("a plan's sizes fit in 31 bits");
        let mut config = ConsumerConfig::default();
        // With shorter waits, empty responses would dominate a run: 10 ms doubled its cost.
        config.wait_max = duration(*rng.pick(&[Span::milliseconds(500), Span::milliseconds(1_500)]));
        config.fetch_bytes = bytes * 4;
        config.partition_bytes = bytes;
        config.rack = Racks::new(plan, "consumer", number).draw();
        let cluster = ClusterConfigs::of(plan).draw(&mut rng, &name);
        let partitions = Partitions::of(&plan.workload);
        let start = if rng.coin() { Start::Earliest } else { Start::Offset(0) };
        let larger = bytes.max(FINAL_READ_BYTES_MIN as usize);
        let mut faster = config.clone();
        faster.fetch_bytes = larger * 4;
        faster.partition_bytes = larger;
        let final_reader = is_first(plan, number).then(|| reads_all(&cluster, &faster, &partitions, start));
        let consumer = reads_all(&cluster, &config, &partitions, start);
        Self {
            name,
            final_reader,
            is_healing: false,
            is_paused: false,
            may_pause: plan.behaviour.consumers_pause.unwrap_or(true),
            toggle_at: Instant::default() + rng.exponential(BETWEEN_PAUSES),
            rng,
            number: u32::try_from(number).expect("a consumer's number fits in a u32"),
            next: vec![Offset(0); partitions.count() as usize],
            partitions,
            sockets: Sockets::default(),
            consumer,
            last_error: None,
        }
    }

    fn toggle_pause(&mut self, at: Instant) {
        self.is_paused = self.may_pause && !self.is_paused && !self.is_healing;
        self.toggle_at = at + self.rng.exponential(if self.is_paused { PAUSE } else { BETWEEN_PAUSES });
        for partition in self.partitions.all() {
            let (topic, index) = self.partitions.name(partition);
            let is_assigned =
                if self.is_paused { self.consumer.pause(topic, index) } else { self.consumer.resume(topic, index) };
            assert!(is_assigned, "the consumer is assigned all partitions");
        }
    }

    fn consume(&mut self, at: Instant, history: &mut History) {
        let mut taken: BTreeMap<Partition, Vec<(Offset, Value)>> = BTreeMap::new();
        while let Some(record) = self.consumer.next_record() {
            let partition = self
                .partitions
                .find(&record.topic, record.partition)
                .expect("the consumer gets only records of the plan's partitions");
            match record.value.as_deref().and_then(Value::decode) {
                Some(value) => taken.entry(partition).or_default().push((Offset(record.offset), value)),
                None => history.refuse(format!("{}: a record of {partition} holds no value", self.name)),
            }
        }
        for (partition, records) in taken {
            let (topic, index) = self.partitions.name(partition);
            let high_watermark = self.consumer.high_watermark(topic, index).map(Offset);
            if let Some((last, _)) = records.last() {
                self.next[partition.0 as usize] = last.plus(1);
            }
            history.read(Read {
                consumer: self.number,
                partition,
                at,
                records,
                high_watermark,
                source: Source::Followed,
            });
        }
        while let Some(error) = self.consumer.next_error() {
            let is_final = error.error.is_final();
            let error = format!("{}: {error:?}", self.name);
            self.last_error = Some(error.clone());
            // Transient errors are expected, because the consumer starts before its topics exist.
            if is_final {
                history.refuse(error);
            }
        }
    }

    /// Records the partitions that end before their last acknowledged record.
    fn note_early_ends(&self, at: Instant, history: &mut History) {
        for partition in self.behind(history).collect::<Vec<_>>() {
            let ((topic, index), next) = (self.partitions.name(partition), self.next[partition.0 as usize]);
            let is_at_end = self.consumer.high_watermark(topic, index).is_some_and(|end| end <= next.0);
            if is_at_end && self.consumer.failing(topic, index).is_none() {
                history.reach_end(partition, next, at);
            }
        }
    }

    fn behind<'a>(&'a self, history: &'a History) -> impl Iterator<Item = Partition> + 'a {
        let end = |partition: &Partition| history.acknowledged_end(*partition);
        self.partitions.all().filter(move |partition| self.next[partition.0 as usize] < end(partition))
    }
}

impl Client for Reader {
    fn handle(&mut self, at: Instant, input: ClientInput, _history: &mut History) {
        self.is_healing |= matches!(input, ClientInput::Heal);
        if let Some(input) = self.sockets.input(input) {
            self.consumer.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        if let Some(final_reader) = self.final_reader.take_if(|_| self.is_healing) {
            self.sockets.restart(effects);
            self.consumer = final_reader;
            self.next.fill(Offset(0));
            self.number = FINAL_READER;
            self.is_paused = false;
        }
        if self.is_paused && self.is_healing || at >= self.toggle_at && !self.is_healing {
            self.toggle_pause(at);
        }
        let consumer = &mut self.consumer;
        self.sockets.poll(effects, |effects| consumer.poll(now(at), effects));
        self.consume(at, history);
        if self.number == FINAL_READER {
            self.note_early_ends(at, history);
        }
        // Taking records frees buffer space for the next fetch.
        if self.consumer.wants_poll() {
            let consumer = &mut self.consumer;
            self.sockets.poll(effects, |effects| consumer.poll(now(at), effects));
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let turn = (!self.is_healing).then_some(self.toggle_at);
        self.consumer.next_deadline().map(instant).into_iter().chain(turn).min()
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
                self.name,
                self.next[partition.0 as usize],
                history.acknowledged_end(partition),
                self.last_error
            ),
            None => format!("{} read everything", self.name),
        }
    }
}
