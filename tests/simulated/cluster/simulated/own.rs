//! The examples of docs/simulator/simulating.md: running a cluster, injecting a custom fault, tracing a record.

use kauri_core::{ids::Offset, shard::Shard};
use kauri_sim::{
    check, cluster,
    plan::{CrashKind, Fault, Plan},
    report::{trace::Trace, why},
    time::{Instant, Span},
    workload,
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
    assert_eq!(outcome.failure, None, "kauri-sim run {}", plan.seed);
    assert!(outcome.acknowledged >= 500 && outcome.healed);
}

#[test]
fn custom_fault_can_be_injected() {
    let mut plan = Plan::draw(11);
    plan.faults.clear();
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(&plan), quiet(), Trace::default());
    let leads = |world: &World<Shard>, node: usize| {
        let groups = world.view(node).map(|view| view.groups.iter().filter(|group| group.is_leader).count());
        groups.unwrap_or_default()
    };
    for second in (10..90).step_by(10) {
        world.run_until(Instant::default() + Span::seconds(second)).unwrap_or_else(|failure| panic!("{failure}"));
        // The fault: repeatedly kill the node that leads the most groups.
        let busiest = (0..plan.nodes.len()).max_by_key(|node| leads(&world, *node)).expect("there are nodes");
        world.inject(Fault::Crash { nodes: vec![busiest], kind: CrashKind::Process, down: Span::seconds(3) });
        world.run_until(Instant::default() + Span::seconds(second + 2)).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(world.view(busiest).is_none(), "the node is down");
    }
    while world.now() < Instant::default() + plan.chaos + plan.heal && !world.have_clients_healed() {
        let next = world.now() + Span::seconds(1);
        world.run_until(next).unwrap_or_else(|failure| panic!("{failure}"));
    }
    assert!(world.have_clients_healed(), "{:?}", world.clients_wait_for());
    check::history(world.history(), true).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn record_is_traced_from_producer_to_consumers() {
    let mut plan = Plan::draw(3).ending_at(Span::seconds(12), Span::ZERO);
    plan.faults.clear();
    let (_, events) = cluster::record(&plan, why::KINDS);
    let partition = workload::partition(&plan, "topic-0", 0).expect("every plan has this partition");
    let values = why::values_at(&events, partition, Offset(5));
    assert_eq!(values.len(), 1, "the offset holds one record");
    let story = why::timeline(&events, values[0]);
    assert!(story.is_sorted_by_key(|step| step.at));
    let position = |words: &str| {
        let found = story.iter().position(|step| step.text.contains(words));
        found.unwrap_or_else(|| panic!("\"{words}\" is missing in {story:#?}"))
    };
    let steps = ["its producer sends", "has it on disk", "is committed", "its producer hears that it is at offset 5"];
    assert!(steps.map(position).is_sorted(), "{story:#?}");
    assert!(position("reads it at offset 5") > position("is committed"));
    let disks = story.iter().filter(|step| step.text.contains("has it on disk")).count();
    assert!(disks >= 2, "a majority of disks has the record: {story:#?}");

    assert_eq!(why::values_at(&events, partition, Offset(1 << 40)), []);
}
