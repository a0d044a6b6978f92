//! What the metadata say of nodes being up.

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

/// What the leader proposes while it hands leadership over is refused. If the handover comes to nothing, it goes on to
/// lead in the same term, and says what it could not say.
#[test]
fn a_node_that_comes_up_during_a_handover_in_vain_is_called_up() {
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
    // From here on the preferred leader hears that it shall lead, and cannot write its vote for itself.
    world.nodes.get_mut(&preferred).unwrap().disk_held = true;
    let term = world.groups(leader)[&GroupId::METADATA].term;
    world.run_until("leadership is handed over", |world| world.groups(preferred)[&GroupId::METADATA].term > term);
    world.cuts.clear();
    world.run_until("it is called up", |world| is_live(world, leader, other));
    assert_eq!(world.groups(leader)[&GroupId::METADATA].term, term, "the handover came to nothing");
    world.nodes.get_mut(&preferred).unwrap().disk_held = false;
    world.run_for(Duration::from_secs(5));
    world.run_until_equal(GroupId::METADATA);
}

/// Seed 1573: while leadership moved every other second, a node with a new data directory was kept out for good, because
/// each new leader first waited whether the old one would be heard of.
#[test]
fn a_node_is_called_down_however_often_leadership_moves() {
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
    panic!("nobody says that node {gone} is down");
}

/// Nodes that have too much to do answer late, are taken for dead, and have more to do for that: if all groups without a
/// leader campaigned at once, and again before the answers can be there, none would ever get one.
#[test]
fn thousands_of_new_partitions_are_led_however_slow_the_nodes_are() {
    const PARTITIONS: usize = 3000;
    let mut world = World::formed(3);
    let connection = world.connect(NodeId(1));
    let start = world.now;
    world.byte_takes = Duration::from_micros(1);
    world.send(connection, &create_request(&[TOPIC], PARTITIONS as i32, 3), 7);
    world.catch("all are led", |world| {
        let inspect = |node: &Node| node.shard.as_ref()?.inspect(Depth::Shallow);
        let groups = world.nodes.values().filter_map(inspect).flat_map(|inspection| inspection.groups);
        let led = groups.filter(|group| group.serving).count();
        assert!(world.now.since(start) < Duration::from_secs(40), "only {led} are led");
        led > PARTITIONS
    });
}
