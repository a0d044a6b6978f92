//! Tests of node liveness as recorded in the cluster metadata.

use std::time::Duration;

use super::{
    client::{TOPIC, create_request},
    world::{Node, World},
};
use kauri_core::{
    ids::{GroupId, NodeId},
    shard::Shard,
    status::Depth,
};

fn is_live(world: &World, at: NodeId, node: NodeId) -> bool {
    world.nodes[&at].shard.as_ref().and_then(Shard::broker).is_some_and(|broker| broker.cluster.is_live(node))
}

/// Proposals are rejected during a leadership transfer. If the transfer fails, the controller stays in the same term
/// and must propose the liveness change again.
#[test]
fn node_returning_during_a_failed_handover_is_marked_live() {
    let mut world = World::formed(5);
    let preferred = NodeId(1);
    world.kill(preferred);
    world.run_until("another leads", |world| world.leader(GroupId::METADATA).is_some());
    let leader = world.leader(GroupId::METADATA).unwrap();
    let other = *world.nodes.keys().find(|node| **node != preferred && **node != leader).unwrap();
    world.isolate(other);
    world.run_until("it is called down", |world| !is_live(world, leader, other));
    world.start(preferred);
    world.run_until("the preferred leader has caught up", |world| {
        let applied = |node| world.groups(node).get(&GroupId::METADATA).map(|group| group.applied);
        applied(preferred).is_some() && applied(preferred) == applied(leader) && is_live(world, leader, preferred)
    });
    // Stall the preferred leader's disk: it receives the handover but cannot persist its own vote.
    world.nodes.get_mut(&preferred).unwrap().disk_stalled = true;
    let term = world.groups(leader)[&GroupId::METADATA].term;
    world.run_until("leadership is handed over", |world| world.groups(preferred)[&GroupId::METADATA].term > term);
    world.cuts.clear();
    world.run_until("it is called up", |world| is_live(world, leader, other));
    assert_eq!(world.groups(leader)[&GroupId::METADATA].term, term, "the leader transfer failed");
    world.nodes.get_mut(&preferred).unwrap().disk_stalled = false;
    world.run_for(Duration::from_secs(5));
    world.run_until_equal(GroupId::METADATA);
}

/// Regression (seed 1573): with a controller change every two seconds, a node with a new data directory could never
/// rejoin, because each new controller reset the timeout for marking the node's old process down.
#[test]
fn dead_node_is_marked_down_despite_frequent_controller_changes() {
    let mut world = World::formed(5);
    let first = world.run_until_led(GroupId::METADATA);
    let gone = *world.nodes.keys().find(|node| **node != first).unwrap();
    world.kill(gone);
    let mut before = None;
    for _ in 0..12 {
        world.run_until("another one leads", |world| {
            let leader = world.leader(GroupId::METADATA);
            leader.is_some() && leader != before
        });
        let leader = world.run_until_led(GroupId::METADATA);
        before = Some(leader);
        world.run_for(Duration::from_secs(1));
        if !is_live(&world, leader, gone) {
            return;
        }
        world.cuts.clear();
        world.isolate(leader);
    }
    panic!("node {gone} is never marked down");
}

/// Overloaded nodes respond late and are suspected dead, which adds load. If all leaderless groups campaigned at once
/// and retried before the votes arrived, no election would finish.
#[test]
fn thousands_of_new_partitions_are_led_however_slow_the_nodes_are() {
    const PARTITIONS: usize = 3000;
    let mut world = World::formed(3);
    let connection = world.connect(NodeId(1));
    let start = world.now;
    world.time_per_byte = Duration::from_micros(1);
    world.send(connection, &create_request(&[TOPIC], PARTITIONS as i32, 3), 7);
    world.step_until("all are led", |world| {
        let inspect = |node: &Node| node.shard.as_ref()?.inspect(Depth::Shallow);
        let groups = world.nodes.values().filter_map(inspect).flat_map(|inspection| inspection.groups);
        let led = groups.filter(|group| group.serving).count();
        assert!(world.now.since(start) < Duration::from_secs(40), "only {led} partitions have a leader");
        led > PARTITIONS
    });
}
