//! Tests that new partitions and new leaders rarely reject produces, and that clients can retry safely if they do.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreatePartitionsRequest, CreateTopicsRequest, IncrementalAlterConfigsRequest, ProduceRequest,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
    records::Producer,
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::{
    ids::{ConnectionId, GroupId, ImageVersion, NodeId},
    replication::group::Role,
    shard::Shard,
};

/// One record of an idempotent producer.
fn record(epoch: i16, base_sequence: i32) -> ProduceRequest {
    produce_request(-1, batch_of(&["record"], 1_700_000_000_000, Producer { id: 7, epoch, base_sequence }))
}

/// Pipelines records with these sequence numbers and returns the error code for each.
fn produce_all(world: &mut World, connection: ConnectionId, sequences: &[i32]) -> Vec<ErrorCode> {
    sequences.iter().for_each(|sequence| world.send(connection, &record(0, *sequence), 9));
    sequences.iter().map(|_| only_part(world.wait::<ProduceRequest>(connection)).error_code).collect()
}

fn image_version(world: &World, node: NodeId) -> ImageVersion {
    world.nodes[&node].shard.as_ref().and_then(Shard::image).unwrap().version()
}

#[test]
fn config_change_rejects_no_produce() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let (admin, producer) = (world.connect(leader), world.connect(leader));
    assert_eq!(produce_all(&mut world, producer, &[0]), [ErrorCode::None]);
    for (value, sequence) in ["1000", "2000", "3000"].into_iter().zip([1, 3, 5]) {
        let before = image_version(&world, leader);
        let config =
            ChangedConfig { name: Str::from("max.message.bytes"), config_operation: 0, value: Some(Str::from(value)) };
        let resource = ChangedResource { resource_type: 2, resource_name: Str::from(TOPIC), configs: vec![config] };
        world.send(admin, &IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }, 1);
        world.step_until("the leader hears of it", |world| image_version(world, leader) > before);
        assert!(world.groups(leader)[&GROUP].serving);
        assert_eq!(produce_all(&mut world, producer, &[sequence, sequence + 1]), [ErrorCode::None; 2]);
        world.wait::<IncrementalAlterConfigsRequest>(admin);
    }
    world.run_until_equal(GROUP);
}

#[test]
fn a_leader_that_does_not_serve_yet_lets_producers_wait() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    world.kill(leader);
    let is_new = |world: &World, node: &NodeId| {
        world.groups(*node).get(&GROUP).is_some_and(|group| group.role == Role::Leader && !group.serving)
    };
    world.step_until("there is a new leader", |world| world.nodes.keys().any(|node| is_new(world, node)));
    let new = *world.nodes.keys().find(|node| is_new(&world, node)).unwrap();
    let producer = world.connect(new);
    assert_eq!(produce_all(&mut world, producer, &[0, 1, 2]), [ErrorCode::None; 3]);
}

/// librdkafka assumes a batch was stored once a later one is, and duplicates records after an out-of-order error.
#[test]
fn batches_after_a_rejected_batch_are_rejected_until_it_is_retried() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let follower = *world.nodes.keys().find(|node| **node != leader).unwrap();
    let (at_follower, at_leader) = (world.connect(follower), world.connect(leader));
    const REFUSED: ErrorCode = ErrorCode::NotLeaderOrFollower;
    for first in [0, 5] {
        assert_eq!(produce_all(&mut world, at_follower, &[first]), [REFUSED]);
        assert_eq!(produce_all(&mut world, at_leader, &[first + 1, first + 2]), [REFUSED; 2]);
        let again: Vec<i32> = (first..first + 5).collect();
        assert_eq!(produce_all(&mut world, at_leader, &again), [ErrorCode::None; 5]);
    }
    assert_eq!(world.read_all().len(), 10);
}

/// Whether every partition that the node advertises has a serving leader.
fn is_truly_led(world: &World, node: NodeId) -> bool {
    let Some(broker) = world.nodes[&node].shard.as_ref().and_then(Shard::broker) else { return true };
    broker.image().topics().all(|topic| {
        let shown = topic.partitions.iter().take(broker.cluster.shown_partitions(topic));
        shown.map(|partition| partition.group).all(|group| world.leader(group).is_some())
    })
}

#[test]
fn partition_is_not_advertised_before_it_accepts_records() {
    let mut world = World::formed(3);
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    let connection = world.connect(nodes[0]);
    world.send(connection, &create_request(&[TOPIC], 3, 3), 7);
    world.step_until("the topic is created", |world| {
        assert!(nodes.iter().all(|node| is_truly_led(world, *node)));
        world.has_response(connection)
    });
    world.response::<CreateTopicsRequest>(connection).unwrap();
    assert!((1..=3).all(|group| world.leader(GroupId(group)).is_some()));
    world.send(connection, &more_partitions_request(&[(TOPIC, 6)]), 3);
    world.step_until("there are more partitions", |world| {
        assert!(nodes.iter().all(|node| is_truly_led(world, *node)));
        world.has_response(connection)
    });
    world.response::<CreatePartitionsRequest>(connection).unwrap();
    assert_eq!(world.metadata(nodes[0], &[TOPIC]).topics[0].partitions.len(), 6);

    // Once advertised, partitions stay in Metadata responses even if they lose their leaders.
    world.kill(nodes[1]);
    world.kill(nodes[2]);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.metadata(nodes[0], &[TOPIC]).topics[0].partitions.len(), 6);
}

/// Clients ignore metadata with a lower leader epoch than they have seen for the same topic name.
#[test]
fn leader_epochs_keep_increasing_when_a_topic_is_recreated() {
    let mut world = World::formed(3);
    let (mut highest, node) = (0, NodeId(1));
    for _ in 0..3 {
        assert_eq!(world.create_topics(node, &[TOPIC], 1, 3).topics[0].error_code, ErrorCode::None);
        let image = world.nodes[&node].shard.as_ref().and_then(Shard::image).unwrap();
        let group = image.topic_by_name(TOPIC).unwrap().partitions[0].group;
        let epoch = |world: &mut World| world.metadata(node, &[TOPIC]).topics[0].partitions[0].leader_epoch;
        assert!(epoch(&mut world) > highest);
        for _ in 0..3 {
            let leader = world.run_until_led(group);
            world.kill(leader);
            world.run_until_led(group);
            world.start(leader);
            world.run_for(Duration::from_secs(2));
        }
        highest = epoch(&mut world);
        let connection = world.connect(node);
        assert_eq!(world.call(connection, &delete_request(), 6).responses[0].error_code, ErrorCode::None);
    }
}

#[test]
fn leader_rejecting_a_sequence_gap_reports_itself_as_leader() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let response = world.call(connection, &record(0, 7), 10);
    assert_eq!(response.node_endpoints[0].node_id, leader.0);
    let refused = only_part(response);
    assert_eq!((refused.error_code, refused.current_leader.leader_id), (ErrorCode::NotLeaderOrFollower, leader.0));
}
