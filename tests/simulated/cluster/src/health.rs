//! Tests that readiness and metrics reflect the state of the cluster.

use std::time::Duration;

use kauri_core::{
    config::BalanceMode,
    ids::{GroupId, NodeId},
    metrics::Value,
    status::NotReady,
};
use kauri_protocol::{error::ErrorCode, messages::DescribeReplicasRequest};

use super::{client::*, reassignments::nodes_request, world::World};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl World {
    fn readiness(&self, node: NodeId) -> Result<(), NotReady> {
        self.nodes[&node].shard.as_ref().unwrap().readiness()
    }

    /// Stops at the first turn after which the node is ready.
    fn step_until_ready(&mut self, node: NodeId) {
        self.step_until("the node is ready", |world| world.readiness(node).is_ok());
    }
}

#[test]
fn rolling_wipe_gated_on_readiness_loses_nothing() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.append("a");
    for node in NODES.into_iter().chain(NODES.into_iter().rev()) {
        world.wipe(node);
        world.step_until_ready(node);
    }
    world.append("b");
    assert_eq!(world.read_all(), ["a", "b"]);
}

#[test]
fn restarted_node_is_ready_only_after_catching_up() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.append("a");
    world.kill(NODES[2]);
    world.append("b");
    world.run_for(Duration::from_secs(2));
    NODES[..2].iter().for_each(|node| world.compact_on(*node, GROUP));
    world.start(NODES[2]);
    world.step_until_ready(NODES[2]);
    assert_eq!(world.groups(NODES[2])[&GROUP].next_offset.0, 2);
}

#[test]
fn a_majority_gets_ready_from_cold_although_a_partition_needs_the_missing_node() {
    let mut world = World::formed(3);
    let missing = world.create_topic(2);
    world.append("a");
    NODES.into_iter().for_each(|node| world.kill(node));
    let others = || NODES.into_iter().filter(|node| *node != missing);
    others().for_each(|node| world.start(node));
    others().for_each(|node| world.step_until_ready(node));
    world.start(missing);
    NODES.into_iter().for_each(|node| world.step_until_ready(node));
}

#[test]
fn a_new_topic_and_a_move_make_no_node_unready() {
    let mut world = World::formed_with(4, |config| config.balance = BalanceMode::Off);
    world.run_for(Duration::from_secs(5));
    let assert_ready = |world: &World| world.nodes.keys().for_each(|node| assert_eq!(world.readiness(*node), Ok(())));
    assert_ready(&world);
    world.create_topic(3);
    for target in [[1, 2, 3], [4, 2, 3]] {
        assert_ready(&world);
        world.move_to(&target);
        let end = world.now + Duration::from_secs(5);
        world.step_until("time passes", |world| {
            assert_ready(world);
            world.now >= end
        });
        world.run_until_on(&target);
    }
}

#[test]
fn a_wiped_node_waits_for_the_move_that_replaces_its_voter() {
    let mut world = World::formed_with(5, |config| config.balance = BalanceMode::Off);
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.run_until_on(&[1, 2, 3]);
    world.kill(NodeId(4));
    world.run_for(Duration::from_secs(5));
    world.move_to(&[1, 2, 4]);
    world.wipe(NodeId(3));
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.readiness(NodeId(3)), Err(NotReady::NotInSync { count: 1, example: format!("{TOPIC}-0") }));
    world.start(NodeId(4));
    world.step_until_ready(NodeId(3));
    world.kill(NodeId(2));
    world.append("a");
}

#[test]
fn the_successor_of_a_dead_node_is_ready_when_it_has_taken_over() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.append("a");
    world.kill(NodeId(3));
    world.run_for(Duration::from_secs(5));
    world.join(NodeId(4));
    world.run_until("it has joined", |world| world.image().is_live(NodeId(4)));
    let connection = world.connect(NodeId(4));
    assert_eq!(world.call(connection, &nodes_request(&[3], "leaving"), 0).error_code, ErrorCode::None);
    world.step_until_ready(NodeId(4));
    world.kill(NodeId(2));
    world.append("b");
    world.run_until_led(GroupId::METADATA);
}

#[test]
fn lost_voters_are_reported_without_a_controller() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.append("a");
    let controller = world.run_until_led(GroupId::METADATA);
    let survivor = NODES.into_iter().find(|node| *node != controller).unwrap();
    for node in NODES.into_iter().filter(|node| *node != survivor) {
        world.wipe(node);
    }
    world.run_for(Duration::from_secs(20));
    assert!(NODES.iter().all(|node| world.readiness(*node).is_err()));
    assert_eq!(world.metric(survivor, "kauri_leaderless_partitions"), 2);
    let connection = world.connect(survivor);
    let reports = world.call(connection, &DescribeReplicasRequest::default(), 0).replicas;
    let lost = reports.iter().map(|report| report.voters.iter().filter(|voter| voter.is_lost).count());
    assert_eq!(Vec::from_iter(lost), [2, 2], "{reports:?}");
}

#[test]
fn an_error_of_any_partition_counts_once_for_its_response() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    world.call(connection, &produce_parts(-1, (0..3).map(|index| (index, batch(&["a"]))).collect()), 9);
    let families = world.nodes[&node].shard.as_ref().unwrap().measure(world.clocks());
    let samples = &families.iter().find(|family| family.name == "kauri_request_errors_total").unwrap().samples;
    let found = samples.iter().map(|sample| (&*sample.labels[0].1, &*sample.labels[1].1, &sample.value));
    assert_eq!(Vec::from_iter(found), [("Produce", "UNKNOWN_TOPIC_OR_PARTITION", &Value::Number(1.0))]);
}
