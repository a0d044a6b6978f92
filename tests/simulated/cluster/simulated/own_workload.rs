//! A workload and an invariant of your own, against a simulated Kauri cluster under faults.
//!
//! A run is deterministic if the workload reads no clock and takes random numbers only from `Rng`.

use kauri_client::{
    ClusterConfig, ProducerConfig,
    sans_io::{Producer, ProducerRecord},
};
use kauri_core::{ids::Offset, shard::Shard};
use kauri_sim::{
    check,
    client::{Client, ClientEffects, ClientInput, host},
    history::{History, Outcome, Partition, SendNumber, Value},
    plan::Plan,
    report::trace::Trace,
    time::{Instant, Span},
    workload::{
        self,
        sdk::{Sockets, instant, now},
    },
    world::World,
};
use slog::{Logger, o};

/// The workload: an application that numbers its records, and writes the next number when the last one is acknowledged.
struct Counter {
    sockets: Sockets,
    producer: Producer,
    partition: Partition,
    next: u32,
    waiting: Option<SendNumber>,
    healed: bool,
}

impl Counter {
    /// The counter's producer number in the history. The plan's ordinary producers have smaller ones.
    const NUMBER: u32 = 900_000;

    fn new(plan: &Plan) -> Self {
        let bootstrap = (0..plan.nodes.len()).map(|node| (host(node), 9092)).collect();
        Self {
            sockets: Sockets::default(),
            producer: Producer::new(ClusterConfig::new(bootstrap, "counter"), ProducerConfig::default()),
            partition: workload::partition(plan, "topic-0", 0).expect("every plan has this partition"),
            next: 0,
            waiting: None,
            healed: false,
        }
    }
}

impl Client for Counter {
    fn handle(&mut self, at: Instant, input: ClientInput, _: &mut History) {
        if let Some(input) = self.sockets.input(input) {
            self.producer.handle(now(at), input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        if self.waiting.is_none() && at > Instant::default() + Span::seconds(2) {
            let value = Value { producer: Self::NUMBER, number: self.next };
            let bytes = value.encode();
            let record = ProducerRecord {
                topic: "topic-0",
                partition: Some(0),
                value: Some(&bytes),
                ..ProducerRecord::default()
            };
            if self.producer.send(now(at), record).is_ok() {
                self.waiting = Some(history.send(self.partition, value, at));
                self.next += 1;
            }
        }
        let producer = &mut self.producer;
        self.sockets.poll(effects, |effects| producer.poll(now(at), effects));
        while let Some((_, result)) = self.producer.next_result() {
            let send = self.waiting.take().expect("one record is in flight");
            if let Ok(delivered) = result
                && let Some(offset) = delivered.offset
            {
                history.acknowledge(send, Offset(offset), at);
                self.healed = at > Instant::default() + Span::seconds(100);
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let idle = self.waiting.is_none().then_some(Instant::default() + Span::seconds(3));
        self.producer.next_deadline().map(instant).into_iter().chain(idle).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        self.healed
    }

    fn stuck(&self, _: &History) -> Vec<Partition> {
        vec![self.partition]
    }

    fn waits_for(&self, _: &History) -> String {
        format!("the counter waits for number {}", self.next)
    }
}

/// A seed decides the cluster, the other clients and every fault. `SEED=12 cargo test` runs another one.
#[test]
fn the_counter_is_stored_in_order_under_faults() {
    let plan = Plan::draw(std::env::var("SEED").map_or(11, |seed| seed.parse().expect("SEED is a number")));
    // The counter replaces one client of the plan.
    let mut clients = workload::clients(&plan);
    *clients.last_mut().expect("the plan has clients") = Box::new(Counter::new(&plan));
    let mut world = World::<Shard>::new(plan.clone(), clients, Logger::root(slog::Discard, o!()), Trace::default());

    let end = Instant::default() + plan.chaos + plan.heal;
    while world.now() < end && !(world.now() > Instant::default() + plan.chaos && world.have_clients_healed()) {
        let next = world.now() + Span::milliseconds(100);
        world.run_until(next).unwrap_or_else(|failure| panic!("seed {}: {failure}", plan.seed));
        // The invariant: no replica applies an uncommitted entry.
        for view in (0..plan.nodes.len()).filter_map(|node| world.view(node)) {
            assert!(view.groups.iter().all(|group| group.applied <= group.commit));
        }
    }
    assert!(world.have_clients_healed(), "{:?}", world.clients_wait_for());
    check::history(world.history(), true).unwrap_or_else(|failure| panic!("{failure}"));

    // A check of the history: the counter's records are stored in the order of their numbers.
    let counted = world.history().sends().iter().filter(|send| send.value.producer == Counter::NUMBER);
    let offsets: Vec<Offset> = counted
        .filter_map(|send| match send.outcome {
            Outcome::Acknowledged { offset, .. } => Some(offset),
            Outcome::Unknown | Outcome::Delivered | Outcome::Deleted | Outcome::Failed { .. } => None,
        })
        .collect();
    assert!(offsets.len() > 100 && offsets.is_sorted(), "{offsets:?}");
}
