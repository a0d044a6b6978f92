//! A cluster in three racks survives the loss of any one, in whichever order its nodes came.

use std::time::Duration;

use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, NodeId},
};
use kauri_protocol::error::ErrorCode;

use super::{groups, world::World};

/// `racks` has one letter for each node.
fn set_rack(config: &mut NodeConfig, racks: &str) {
    config.rack = racks.chars().nth(config.node.0 as usize - 1).map(String::from);
    config.coordinator_partitions = 2;
}

/// Lets each node take its votes and replicas before the next one joins.
fn join_in_turn(world: &mut World, nodes: impl Iterator<Item = i32>) {
    for node in nodes {
        world.join(NodeId(node));
        world.run_for(Duration::from_secs(10));
    }
}

fn lose_each_rack(world: &mut World) {
    for rack in ["a", "b", "c"] {
        world.run_for(Duration::from_secs(20));
        let image = world.image();
        let lost: Vec<NodeId> = image.nodes().filter(|node| node.rack() == Some(rack)).map(|node| node.id).collect();
        assert!(!lost.is_empty());
        lost.iter().for_each(|node| world.kill(*node));
        world.run_for(Duration::from_secs(15));
        for partition in image.partitions() {
            assert!(world.leader(partition.group).is_some(), "without rack {rack}: {partition:?}");
        }
        world.append(rack);
        let controller = world.run_until_led(GroupId::METADATA);
        assert_eq!(world.create_topics(controller, &[rack], 2, 3).topics[0].error_code, ErrorCode::None);
        lost.iter().for_each(|node| world.start(*node));
    }
}

#[test]
fn racks_join_one_after_the_other() {
    let mut world = World::formed_with(1, |config| set_rack(config, "aabbcc"));
    world.create_topic(-1);
    groups::coordinator(&mut world);
    join_in_turn(&mut world, 2..=6);
    lose_each_rack(&mut world);
}

#[test]
fn five_replicas_and_five_voters_keep_no_majority_in_the_first_rack() {
    let mut world = World::formed_with(5, |config| set_rack(config, "aaaabcb"));
    world.create_topic(5);
    join_in_turn(&mut world, 6..=7);
    lose_each_rack(&mut world);
}

#[test]
fn three_nodes_vote_if_one_rack_would_have_three_of_five() {
    let mut world = World::formed_with(5, |config| set_rack(config, "aaabc"));
    world.create_topic(3);
    lose_each_rack(&mut world);
}

#[test]
fn nodes_restart_in_other_racks() {
    let mut world = World::formed_with(3, |config| set_rack(config, "abcabc"));
    world.create_topic(3);
    groups::coordinator(&mut world);
    join_in_turn(&mut world, 4..=6);
    world.change_config = |config| set_rack(config, "aabbcc");
    for node in (2..=5).map(NodeId) {
        world.kill(node);
        world.start(node);
        world.run_for(Duration::from_secs(3));
    }
    lose_each_rack(&mut world);
}
