//! Tests that the replicas of a large topic are created incrementally, even across crashes and deletions.

use std::{cell::Cell, time::Duration};

use super::{client::*, world::World};
use kauri_core::{
    ids::{GroupId, NodeId},
    limits::CREATIONS_MAX,
    status::Depth,
};

const PARTITIONS: usize = 3000;
const NODE: NodeId = NodeId(2);

impl World {
    /// Returns how many partitions the node hosts, and how many it serves as leader.
    fn hosted(&self, node: NodeId) -> (usize, usize) {
        let inspection = self.nodes[&node].shard.as_ref().and_then(|shard| shard.inspect(Depth::Shallow));
        let groups = inspection.into_iter().flat_map(|inspection| inspection.groups);
        let groups = groups.filter(|group| group.group != GroupId::METADATA);
        groups.fold((0, 0), |(all, served), group| (all + 1, served + usize::from(group.serving)))
    }

    fn run_until_all_are_led(&mut self) {
        self.run_until("all replicas are there, and all partitions led", |world| {
            let hosted: Vec<_> = world.nodes.keys().map(|node| world.hosted(*node)).collect();
            hosted.iter().all(|(all, _)| *all == PARTITIONS)
                && hosted.iter().map(|(_, served)| served).sum::<usize>() == PARTITIONS
        });
    }

    /// Returns a cluster midway through creating a topic: `NODE` has created just over half of its replicas.
    fn with_half_a_topic() -> Self {
        let mut world = Self::formed_with(3, |config| config.checkpoint_interval = Duration::from_millis(100));
        world.time_per_byte = Duration::from_micros(1);
        let connection = world.connect(NodeId(1));
        world.send(connection, &create_request(&[TOPIC], PARTITIONS as i32, 3), 7);
        world.step_until("a part of the replicas is there", |world| world.hosted(NODE).0 > PARTITIONS / 2);
        assert!(world.hosted(NODE).0 < PARTITIONS);
        world
    }
}

#[test]
fn a_turn_creates_a_few_hundred_replicas() {
    let mut world = World::formed(3);
    let connection = world.connect(NodeId(1));
    world.send(connection, &create_request(&[TOPIC], PARTITIONS as i32, 3), 7);
    let before = Cell::new(0);
    world.step_until("all replicas are there", |world| {
        let (now, _) = world.hosted(NODE);
        assert!(now <= before.get() + CREATIONS_MAX, "one turn went from {} to {now} replicas", before.get());
        before.set(now);
        now == PARTITIONS
    });
    world.run_until_all_are_led();
    world.assert_nothing_waits();
}

#[test]
fn node_resumes_replica_creation_after_a_crash() {
    let mut world = World::with_half_a_topic();
    world.kill(NODE);
    world.time_per_byte = Duration::ZERO;
    world.run_for(Duration::from_secs(1));
    world.start(NODE);
    world.run_until_all_are_led();
}

#[test]
fn deleting_a_partly_created_topic_leaves_no_replicas() {
    let mut world = World::with_half_a_topic();
    world.time_per_byte = Duration::ZERO;
    let connection = world.connect(NodeId(3));
    world.send(connection, &delete_request(), 6);
    world.run_until("no replica is left", |world| world.nodes.keys().all(|node| world.hosted(*node).0 == 0));
    world.run_for(Duration::from_secs(5));
    assert!(world.nodes.keys().all(|node| world.hosted(*node).0 == 0), "no replica is created later");
    world.assert_nothing_waits();
}
