//! The APIs that move partitions and change nodes.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterNodesRequest, AlterPartitionReassignmentsRequest, DescribeBalanceRequest, DescribeBalanceResponse,
        DescribeLogDirsRequest, IncrementalAlterConfigsRequest, ListPartitionReassignmentsRequest, ProduceRequest,
        UnpinPartitionsRequest, UnregisterBrokerRequest,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        list_partition_reassignments::OngoingPartitionReassignment,
    },
};

use super::{client::*, world::World};
use kauri_core::{
    config::BalanceMode,
    ids::{GroupId, NodeId},
    io::{DiskSpace, Exit, FileName, Input, SegmentFile},
};

const NODE: NodeId = NodeId(1);

pub(super) fn reassign_request(topic: &str, index: i32, nodes: Option<&[i32]>) -> AlterPartitionReassignmentsRequest {
    let partitions = vec![ReassignablePartition { partition_index: index, replicas: nodes.map(<[i32]>::to_vec) }];
    let topics = vec![ReassignableTopic { name: topic.into(), partitions }];
    AlterPartitionReassignmentsRequest { topics, ..Default::default() }
}

pub(super) fn nodes_request(nodes: &[i32], intent: &str) -> AlterNodesRequest {
    AlterNodesRequest { node_ids: nodes.to_vec(), intent: intent.into(), ..Default::default() }
}

/// Four nodes, and one partition on the first three.
fn cluster() -> World {
    let mut world = World::formed_with(4, |config| config.balance = BalanceMode::Off);
    world.create_topic(3);
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(&[1, 2, 3]))), ErrorCode::None);
    await_moves(&mut world);
    world
}

fn reassign(world: &mut World, request: &AlterPartitionReassignmentsRequest) -> ErrorCode {
    let connection = world.connect(NODE);
    let response = world.call(connection, request, 1);
    assert_eq!(response.error_code, ErrorCode::None);
    response.responses[0].partitions[0].error_code
}

fn ongoing(world: &mut World) -> Option<OngoingPartitionReassignment> {
    let connection = world.connect(NodeId(2));
    let mut response = world.call(connection, &ListPartitionReassignmentsRequest::default(), 0);
    assert_eq!(response.error_code, ErrorCode::None);
    response.topics.pop()?.partitions.pop()
}

fn await_moves(world: &mut World) {
    world.run_for(Duration::from_secs(15));
    assert_eq!(ongoing(world), None);
}

fn replicas(world: &mut World) -> Vec<i32> {
    world.metadata(NODE, &[TOPIC]).topics[0].partitions[0].replica_nodes.clone()
}

fn alter(world: &mut World, request: &AlterNodesRequest) -> ErrorCode {
    let connection = world.connect(NODE);
    world.call(connection, request, 0).error_code
}

pub(super) fn balance(world: &mut World, leaving: &[i32]) -> DescribeBalanceResponse {
    let controller = world.run_until_led(GroupId::METADATA);
    let connection = world.connect(controller);
    world.call(connection, &DescribeBalanceRequest { assume_leaving: leaving.to_vec() }, 0)
}

#[test]
fn invalid_reassignments_get_kafkas_error_codes() {
    let mut world = cluster();
    for nodes in [&[][..], &[1, 1], &[-1], &[9]] {
        let code = reassign(&mut world, &reassign_request(TOPIC, 0, Some(nodes)));
        assert_eq!(code, ErrorCode::InvalidReplicaAssignment, "{nodes:?}");
    }
    for (topic, index) in [("none", 0), (TOPIC, 1), (TOPIC, -1)] {
        assert_eq!(reassign(&mut world, &reassign_request(topic, index, None)), ErrorCode::UnknownTopicOrPartition);
    }
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, None)), ErrorCode::NoReassignmentInProgress);
    let mut fewer = reassign_request(TOPIC, 0, Some(&[1, 2]));
    fewer.allow_replication_factor_change = false;
    assert_eq!(reassign(&mut world, &fewer), ErrorCode::InvalidReplicationFactor);
    assert_eq!(alter(&mut world, &nodes_request(&[4], "cordoned")), ErrorCode::None);
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(&[4]))), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(replicas(&mut world), [1, 2, 3]);
    world.assert_nothing_waits();
}

#[test]
fn a_move_to_a_node_that_is_down_is_listed_as_blocked_and_can_be_cancelled() {
    let mut world = cluster();
    world.kill(NodeId(4));
    world.run_for(Duration::from_secs(15));
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(&[4, 2, 1]))), ErrorCode::None);
    let listed = ongoing(&mut world).unwrap();
    assert_eq!((listed.adding_replicas, listed.removing_replicas), (vec![4], vec![3]));
    assert_eq!((listed.replicas, replicas(&mut world)), (vec![4, 2, 1, 3], vec![4, 2, 1, 3]));
    let report = balance(&mut world, &[]);
    assert!(report.moves[0].obstacle.as_ref().unwrap().starts_with("node 4 is down"), "{report:?}");
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, None)), ErrorCode::None);
    await_moves(&mut world);
    assert_eq!(replicas(&mut world), [1, 2, 3]);
}

#[test]
fn a_reassigned_partition_is_pinned_until_it_is_unpinned() {
    let mut world = cluster();
    assert_eq!(balance(&mut world, &[]).pinned_partitions, 1);
    let connection = world.connect(NODE);
    let mut unpin = |topic: &str| {
        let response = world.call(connection, &UnpinPartitionsRequest { topics: Some(vec![topic.into()]) }, 0);
        (response.error_code, response.unpinned)
    };
    assert_eq!(unpin("none"), (ErrorCode::UnknownTopicOrPartition, 0));
    assert_eq!([unpin(TOPIC), unpin(TOPIC)], [(ErrorCode::None, 1), (ErrorCode::None, 0)]);
    assert_eq!(balance(&mut world, &[]).pinned_partitions, 0);
}

#[test]
fn a_dry_run_shows_the_plan_and_changes_nothing() {
    let mut world = cluster();
    assert_eq!(alter(&mut world, &nodes_request(&[9], "leaving")), ErrorCode::BrokerIdNotRegistered);
    assert_eq!(alter(&mut world, &nodes_request(&[3], "gone")), ErrorCode::InvalidRequest);
    assert_eq!(alter(&mut world, &nodes_request(&[3, 4], "leaving")), ErrorCode::PolicyViolation);
    let dry = AlterNodesRequest { validate_only: true, lower_replicas: true, ..nodes_request(&[3, 4], "leaving") };
    assert_eq!(alter(&mut world, &dry), ErrorCode::None);
    let planned = &balance(&mut world, &[3]).moves[0];
    assert_eq!((&planned.to[..], &*planned.cause, planned.running_ms), (&[1, 2, 4][..], "removal", -1));
    let report = balance(&mut world, &[]);
    assert!(report.moves.is_empty() && report.nodes.iter().all(|node| &*node.intent == "active"), "{report:?}");

    let connection = world.connect(NodeId(report.controller_id % 4 + 1));
    let other = world.call(connection, &DescribeBalanceRequest::default(), 0);
    assert_eq!((other.error_code, other.controller_id), (ErrorCode::NotController, report.controller_id));
}

#[test]
fn only_a_node_without_replicas_is_unregistered() {
    let mut world = cluster();
    let connection = world.connect(NODE);
    let mut unregister = |broker_id| world.call(connection, &UnregisterBrokerRequest { broker_id }, 0).error_code;
    assert_eq!(unregister(3), ErrorCode::PolicyViolation);
    assert_eq!(unregister(4), ErrorCode::None);
    assert_eq!(unregister(4), ErrorCode::BrokerIdNotRegistered);
    world.run_until("node 4 ends", |world| matches!(world.nodes[&NodeId(4)].exit, Some(Exit::Removed(_))));
}

#[test]
fn the_throttle_of_kafkas_tool_is_accepted_for_any_number_of_partitions() {
    let mut world = cluster();
    let connection = world.connect(NODE);
    let replicas: Vec<String> = (0..1000).map(|index| format!("{index}:1")).collect();
    for (resource_type, resource, name, value) in [
        (2, TOPIC, "leader.replication.throttled.replicas", replicas.join(",")),
        (4, "1", "leader.replication.throttled.rate", "1000".to_owned()),
        (4, "1", "follower.replication.throttled.rate", "1000".to_owned()),
        (4, "1", "replica.alter.log.dirs.io.max.bytes.per.second", "1000".to_owned()),
        (4, "", "balance.mode", "suggest".to_owned()),
    ] {
        let configs = vec![ChangedConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
        let resources = vec![ChangedResource { resource_type, resource_name: resource.into(), configs }];
        let response = world.call(connection, &IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
        assert_eq!(response.responses[0].error_code, ErrorCode::None, "{name}");
    }
    let broker = world.nodes[&NODE].shard.as_ref().unwrap().broker().unwrap();
    assert_eq!(broker.config.move_bytes_per_second, Some(1000));
    assert_eq!(&*balance(&mut world, &[]).mode, "suggest");
}

/// Holds the source nodes' WAL write latency at `write` for a while, then returns a replica move's speed in MiB/s.
fn speed_of_a_move(write: Duration) -> u64 {
    fn throttle(world: &mut World, rate: u64) {
        let (name, value) = ("follower.replication.throttled.rate".into(), Some(rate.to_string().into()));
        let configs = vec![ChangedConfig { name, config_operation: 0, value }];
        let resources = vec![ChangedResource { resource_type: 4, resource_name: "4".into(), configs }];
        let connection = world.connect(NODE);
        let response = world.call(connection, &IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
        assert_eq!(response.responses[0].error_code, ErrorCode::None);
    }
    let copied = |world: &World| {
        let sizes = world.nodes[&NodeId(4)].disk.sizes();
        let logs = sizes.filter(|(file, _)| matches!(file, FileName::Segment { kind: SegmentFile::Log, .. }));
        logs.map(|(_, bytes)| bytes).sum::<u64>()
    };
    let mut world = cluster();
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    for round in 0..60 {
        assert_eq!(world.produce(connection, batch_of_bytes(500_000, round)).error_code, ErrorCode::None);
    }
    // Throttle the move, so that it is still running when the source node has adapted its rate to the WAL latency.
    throttle(&mut world, 512 << 10);
    let mut target = replicas(&mut world);
    target.push(4);
    assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(&target))), ErrorCode::None);
    for _ in 0..160 {
        world.nodes.values_mut().take(3).for_each(|node| node.disk_stalled = true);
        world.send(connection, &produce_request(-1, batch(&["a"])), 9);
        world.run_for(write);
        world.nodes.values_mut().for_each(|node| node.disk_stalled = false);
        world.run_for(Duration::from_millis(100) - write);
        assert_eq!(only_part(world.wait::<ProduceRequest>(connection)).error_code, ErrorCode::None);
    }
    throttle(&mut world, 1 << 30);
    let before = copied(&world);
    world.run_for(Duration::from_secs(1));
    let speed = (copied(&world) - before) >> 20;
    await_moves(&mut world);
    speed
}

/// The target node has no producers, so only the source's WAL latency shows that the move slows clients down.
#[test]
fn a_move_slows_down_when_the_wal_of_the_node_that_serves_it_gets_slow() {
    let (unhindered, slowed) = (speed_of_a_move(Duration::ZERO), speed_of_a_move(Duration::from_millis(50)));
    assert!(slowed > 0 && 2 * slowed <= unhindered, "{slowed} MiB/s with a slow WAL, {unhindered} MiB/s without");
}

#[test]
fn a_replica_in_the_new_nodes_rack_serves_a_move_and_otherwise_a_follower() {
    // Node 1 leads. Nodes 4 to 6 share the racks of nodes 1 to 3, and node 7 has its own.
    for (new, servers) in [(4, &[1][..]), (5, &[2]), (6, &[3]), (7, &[2, 3])] {
        let mut world = World::formed_with(3, |config| {
            config.balance = BalanceMode::Off;
            config.rack = Some(["a", "b", "c", "a", "b", "c", "d"][config.node.0 as usize - 1].into());
        });
        world.create_topic(3);
        world.join(NodeId(new));
        world.run_until_formed();
        for nodes in [&[1][..], &[1, 2, 3]] {
            assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(nodes))), ErrorCode::None);
            await_moves(&mut world);
        }
        let connection = world.connect(NODE);
        for round in 0..10 {
            assert_eq!(world.produce(connection, batch_of_bytes(500_000, round)).error_code, ErrorCode::None);
        }
        world.run_for(Duration::from_secs(2));
        assert_eq!(reassign(&mut world, &reassign_request(TOPIC, 0, Some(&[1, 2, 3, new]))), ErrorCode::None);
        await_moves(&mut world);
        let served = |node: &i32| world.metric(NodeId(*node), "kauri_move_served_bytes_total");
        let fetched = world.metric(NodeId(new), "kauri_moved_bytes_total");
        assert!(fetched >= 5_000_000 && servers.iter().map(served).sum::<u64>() >= fetched, "node {new} lacks bytes");
    }
}

#[test]
fn log_directories_have_the_size_that_the_driver_reports() {
    let mut world = World::formed(1);
    world.input(NODE, Input::DiskSpace(DiskSpace { total_bytes: 100 << 30, free_bytes: 40 << 30 }));
    let connection = world.connect(NODE);
    let directory = &world.call(connection, &DescribeLogDirsRequest::default(), 4).results[0];
    assert_eq!((directory.total_bytes, directory.usable_bytes), (100 << 30, 40 << 30));
}
