//! The examples of docs/simulating.md: a cluster in a test, a workload and an invariant of one's own, the story of a record.

use kauri_client::{
    cluster::ClusterConfig,
    producer::{Producer, ProducerConfig, ProducerRecord},
};
use kauri_core::{ids::Offset, shard::Shard};
use kauri_sim::{
    check,
    client::{Client, ClientEffects, ClientInput, host},
    cluster,
    history::{History, Outcome, Partition, SendNumber, Value},
    plan::{CrashKind, Fault, Plan},
    time::{Instant, Span},
    trace::Trace,
    why,
    workload::{
        self,
        sdk::{Sockets, instant, now},
    },
    world::World,
};
use slog::{Logger, o};

fn quiet() -> Logger {
    Logger::root(slog::Discard, o!())
}

#[test]
fn a_cluster_in_a_test() {
    let plan = Plan::draw(7);
    let outcome = cluster::run(&plan, quiet(), Trace::default());
    assert_eq!(outcome.failure, None, "kauri-sim replay {}", plan.seed);
    assert!(outcome.acknowledged >= 500 && outcome.healed);
}

/// An application that numbers what it writes, and writes the next number when the last one is acknowledged.
struct Counter {
    sockets: Sockets,
    producer: Producer,
    partition: Partition,
    next: u32,
    waiting: Option<SendNumber>,
    healed: bool,
}

impl Counter {
    /// Its records carry this number of a producer; those of the plan have smaller ones.
    const NUMBER: u32 = 900_000;

    fn new(plan: &Plan) -> Self {
        let bootstrap = (0..plan.nodes.len()).map(|node| (host(node), 9092)).collect();
        Self {
            sockets: Sockets::default(),
            producer: Producer::new(ClusterConfig::new(bootstrap, "counter"), ProducerConfig::default()),
            partition: workload::partition(plan, "topic-0", 0).expect("every plan has it"),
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
            let send = self.waiting.take().expect("one record is on its way");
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

#[test]
fn a_workload_and_an_invariant_of_ones_own() {
    let plan = Plan::draw(11);
    let mut clients = workload::clients(&plan);
    *clients.last_mut().expect("there are several") = Box::new(Counter::new(&plan));
    let mut world = World::<Shard>::new(plan.clone(), clients, quiet(), Trace::default());

    let end = Instant::default() + plan.chaos + plan.heal;
    while world.now() < end && !(world.now() > Instant::default() + plan.chaos && world.have_clients_healed()) {
        let next = world.now() + Span::milliseconds(100);
        world.run_until(next).unwrap_or_else(|failure| panic!("seed {}: {failure}", plan.seed));
        // The invariant: nobody applies what is not committed.
        for view in (0..plan.nodes.len()).filter_map(|node| world.view(node)) {
            assert!(view.groups.iter().all(|group| group.applied <= group.commit));
        }
    }
    assert!(world.have_clients_healed(), "{:?}", world.clients_wait_for());
    check::history(world.history(), true).unwrap_or_else(|failure| panic!("{failure}"));

    // And of the history: the counter's records stand in the order of their numbers.
    let counted = world.history().sends().iter().filter(|send| send.value.producer == Counter::NUMBER);
    let offsets: Vec<Offset> = counted
        .filter_map(|send| match send.outcome {
            Outcome::Acknowledged { offset, .. } => Some(offset),
            Outcome::Unknown | Outcome::Delivered | Outcome::Deleted | Outcome::Failed { .. } => None,
        })
        .collect();
    assert!(offsets.len() > 100 && offsets.is_sorted(), "{offsets:?}");
}

#[test]
fn a_fault_of_ones_own() {
    let mut plan = Plan::draw(11);
    plan.faults.clear();
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(&plan), quiet(), Trace::default());
    let leads = |world: &World<Shard>, node: usize| {
        let groups = world.view(node).map(|view| view.groups.iter().filter(|group| group.is_leader).count());
        groups.unwrap_or_default()
    };
    for second in (10..90).step_by(10) {
        world.run_until(Instant::default() + Span::seconds(second)).unwrap_or_else(|failure| panic!("{failure}"));
        // The fault: whoever leads most is killed, over and over.
        let busiest = (0..plan.nodes.len()).max_by_key(|node| leads(&world, *node)).expect("there are nodes");
        world.inject(Fault::Crash { nodes: vec![busiest], kind: CrashKind::Process, down: Span::seconds(3) });
        world.run_until(Instant::default() + Span::seconds(second + 2)).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(world.view(busiest).is_none(), "it is down");
    }
    while world.now() < Instant::default() + plan.chaos + plan.heal && !world.have_clients_healed() {
        let next = world.now() + Span::seconds(1);
        world.run_until(next).unwrap_or_else(|failure| panic!("{failure}"));
    }
    assert!(world.have_clients_healed(), "{:?}", world.clients_wait_for());
    check::history(world.history(), true).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn the_story_of_a_record_goes_from_its_producer_to_its_readers() {
    let mut plan = Plan::draw(3).ending_at(Span::seconds(12), Span::ZERO);
    plan.faults.clear();
    let (_, events) = cluster::record(&plan, why::KINDS);
    let partition = workload::partition(&plan, "topic-0", 0).expect("every plan has it");
    let values = why::values_at(&events, partition, Offset(5));
    assert_eq!(values.len(), 1, "one record stands there");
    let story = why::story(&events, values[0]);
    assert!(story.is_sorted_by_key(|step| step.at));
    let place = |words: &str| {
        let found = story.iter().position(|step| step.text.contains(words));
        found.unwrap_or_else(|| panic!("\"{words}\" is missing in {story:#?}"))
    };
    let steps = ["its producer sends", "has it on disk", "is committed", "its producer hears that it is at offset 5"];
    assert!(steps.map(place).is_sorted(), "{story:#?}");
    assert!(place("reads it at offset 5") > place("is committed"));
    let disks = story.iter().filter(|step| step.text.contains("has it on disk")).count();
    assert!(disks >= 2, "a majority of three has it: {story:#?}");

    assert_eq!(why::values_at(&events, partition, Offset(1 << 40)), []);
}
