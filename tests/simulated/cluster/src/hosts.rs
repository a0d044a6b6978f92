//! Several nodes on one host: the cluster survives the loss of any host, and a host's clock counts once.

use std::time::Duration;

use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, NodeId},
    metadata::HostId,
};
use kauri_protocol::{error::ErrorCode, messages::list_offsets::EARLIEST_TIMESTAMP, records::Producer};

use super::{client::*, dynamic_configs, groups, reassignments::reassign_request, world::World};

/// `hosts` has one letter for each node. The first three nodes vote.
fn set_host(config: &mut NodeConfig, hosts: &str) {
    config.host = hosts.chars().nth(config.node.0 as usize - 1).map(String::from);
    config.peers.iter_mut().for_each(|peer| peer.voter &= peer.node.0 <= 3);
    config.coordinator_partitions = 2;
    config.replace_down_after = Duration::from_secs(30);
}

fn nodes_on(world: &World, host: &str) -> Vec<NodeId> {
    world.image().nodes().filter(|node| node.host() == HostId::Named(host)).map(|node| node.id).collect()
}

/// Each host in turn loses all its disks.
fn lose_each_host(world: &mut World) {
    for host in ["a", "b", "c"] {
        world.run_for(Duration::from_secs(20));
        let lost = nodes_on(world, host);
        assert!(!lost.is_empty());
        for node in &lost {
            world.kill(*node);
            world.nodes.get_mut(node).unwrap().disk = Default::default();
            // A single founder with an empty disk would form another cluster.
            world.joined.insert(*node);
        }
        world.run_for(Duration::from_secs(15));
        for partition in world.image().partitions() {
            assert!(world.leader(partition.group).is_some(), "without host {host}: {partition:?}");
        }
        world.append(host);
        let controller = world.run_until_led(GroupId::METADATA);
        assert_eq!(world.create_topics(controller, &[host], 4, 3).topics[0].error_code, ErrorCode::None);
        lost.iter().for_each(|node| world.start(*node));
    }
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.read_all(), ["a", "b", "c"]);
}

#[test]
fn configured_voters_on_one_host_move_apart() {
    let mut world = World::formed_with(6, |config| set_host(config, "aaabbc"));
    world.create_topic(-1);
    groups::coordinator(&mut world);
    lose_each_host(&mut world);
}

#[test]
fn three_nodes_vote_if_five_are_configured_on_three_hosts() {
    let mut world = World::formed_with(5, |config| {
        set_host(config, "aaabc");
        config.peers.iter_mut().for_each(|peer| peer.voter = true);
    });
    world.create_topic(-1);
    lose_each_host(&mut world);
}

#[test]
fn replicas_and_voters_grow_with_the_hosts_and_not_with_the_nodes() {
    let mut world = World::formed_with(1, |config| set_host(config, "aaabbc"));
    world.create_topic(-1);
    for (node, replicas, voters) in [(2, 1, 1), (3, 1, 1), (4, 2, 1), (5, 2, 1), (6, 3, 3)] {
        world.join(NodeId(node));
        world.run_for(Duration::from_secs(15));
        let image = world.image();
        assert_eq!(image.partition_of_group(GROUP).unwrap().replicas.len(), replicas, "with node {node}");
        assert_eq!(image.nodes().filter(|node| node.voter).count(), voters, "with node {node}");
    }
    lose_each_host(&mut world);
}

#[test]
fn the_cluster_repairs_what_new_host_names_have_put_together() {
    let mut world = World::formed_with(6, |config| set_host(config, ""));
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.create_topics(NodeId(1), &["wide"], 12, 3);
    world.change_config = |config| set_host(config, "aabbcc");
    for node in (1..=6).map(NodeId) {
        world.kill(node);
        world.start(node);
        world.run_for(Duration::from_secs(3));
    }
    lose_each_host(&mut world);
}

#[test]
fn a_dead_node_is_replaced_by_its_neighbour() {
    let mut world = World::formed_with(6, |config| set_host(config, "abcabc"));
    world.create_topics(NodeId(1), &[TOPIC], 8, 3);
    world.kill(NodeId(1));
    world.run_for(Duration::from_secs(60));
    let image = world.image();
    assert_eq!((image.replicas_on(NodeId(1)), image.replicas_on(NodeId(4))), (0, 8));
    assert!(image.node(NodeId(4)).unwrap().voter);
}

#[test]
fn two_replicas_on_one_host_are_refused() {
    let mut world = World::formed_with(4, |config| set_host(config, "aabb"));
    let refused = world.create_topics(NodeId(1), &["three"], 1, 3).topics.remove(0);
    assert_eq!(refused.error_code, ErrorCode::InvalidReplicationFactor);
    assert!(refused.error_message.unwrap().contains("a host of its own"));
    world.create_topic(-1);
    let connection = world.connect(NodeId(1));
    let mut reassign = |nodes: &[i32]| {
        world.call(connection, &reassign_request(TOPIC, 0, Some(nodes)), 1).responses[0].partitions[0].error_code
    };
    assert_eq!([reassign(&[1, 2]), reassign(&[2, 4])], [ErrorCode::InvalidReplicaAssignment, ErrorCode::None]);
}

#[test]
fn the_wrong_clock_of_a_host_with_most_nodes_deletes_nothing() {
    let mut world = World::formed_with(5, |config| set_host(config, "abcaa"));
    world.create_topic(3);
    world.move_to(&[1, 2, 3]);
    world.run_for(Duration::from_secs(30));
    assert_eq!(dynamic_configs::alter(&mut world, (2, TOPIC), "retention.ms", Some("3600000")), ErrorCode::None);
    let (leader, now) = (world.run_until_led(GROUP), world.clocks().wall.0);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch_of(&["young"], now, Producer::default())).error_code, ErrorCode::None);
    world.ahead.extend(nodes_on(&world, "a").into_iter().map(|node| (node, 365 * 86_400_000)));
    world.run_for(Duration::from_secs(400));
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 0);
}
