//! A WAL that fills up faster than checkpoints can empty it.

use std::time::Duration;

use kauri_protocol::{error::ErrorCode, messages::ProduceRequest};

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, NodeId},
    io::FileName,
};

const FILE_BYTES: u64 = 256 << 10;
const FILES: u64 = 8;

fn small(config: &mut NodeConfig) {
    config.wal_file_bytes = FILE_BYTES;
    config.wal_budget_bytes = FILES * FILE_BYTES;
}

#[test]
fn a_burst_larger_than_the_wal_is_slowed_down_and_written() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic(3);
    // Many clients send three times the WAL budget at once.
    let connections: Vec<_> = (0..120).map(|_| world.connect(leader)).collect();
    for (round, connection) in connections.iter().enumerate() {
        world.send(*connection, &produce_request(-1, batch_of_bytes(48_000, round as u8)), 9);
    }
    world.run_until("everybody is answered", |world| {
        for (id, node) in &world.nodes {
            let wal = node.disk.sizes().filter(|(file, _)| matches!(file, FileName::Wal(_)));
            let bytes = wal.map(|(_, bytes)| bytes).sum::<u64>();
            assert!(bytes <= FILES * FILE_BYTES, "the WAL of node {id} takes {bytes} bytes");
        }
        connections.iter().all(|connection| world.has_response(*connection))
    });
    let mut offsets: Vec<i64> = connections
        .iter()
        .map(|connection| {
            let response = world.response::<ProduceRequest>(*connection).expect("a response arrived");
            let partition = only_part(response);
            assert_eq!(partition.error_code, ErrorCode::None);
            partition.base_offset
        })
        .collect();
    offsets.sort_unstable();
    assert!(offsets.into_iter().eq(0..120));
    assert_eq!(world.run_until_led(GROUP), leader, "the slow leader keeps leading");
    world.run_until_equal(GROUP);
}

/// The leader sends up to 1 MiB of missing entries in one message.
#[test]
fn a_follower_catches_up_although_no_whole_append_fits_in_its_wal() {
    let mut world = World::formed_with(3, |config| {
        config.wal_file_bytes = if config.node == NodeId(3) { 64 << 10 } else { 4 << 20 };
        config.wal_budget_bytes = FILES * config.wal_file_bytes;
    });
    world.create_topic(3);
    world.run_until_equal(GROUP);
    world.kill(NodeId(3));
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    for fill in 0..100 {
        assert_eq!(world.produce(connection, batch_of_bytes(10_000, fill)).error_code, ErrorCode::None);
    }
    world.start(NodeId(3));
    world.run_until_equal(GROUP);
}

/// While one of three disks is full, the other nodes serve all requests. The node catches up once it has space.
#[test]
fn node_with_a_full_disk_stops_leading_and_appending() {
    let mut world = World::formed_with(3, small);
    let full = world.create_topic(3);
    let set_full = |world: &mut World, is_full| {
        let disk = &mut world.nodes.get_mut(&full).unwrap().disk;
        (disk.has_no_room_for_logs, disk.has_no_room_for_checkpoints) = (is_full, is_full);
    };
    set_full(&mut world, true);
    let connection = world.connect(full);
    let mut written = 0;
    let refused = loop {
        match world.produce(connection, batch_of_bytes(48_000, 1)).error_code {
            ErrorCode::None => written += 1,
            error => break error,
        }
        assert!(written < 100, "the WAL eventually fills up");
    };
    assert_eq!(refused, ErrorCode::KafkaStorageError);
    world.run_until("another node leads", |world| world.leader(GROUP).is_some_and(|leader| leader != full));
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    let bytes = |world: &World| world.nodes[&full].disk.wal_bytes();
    let before = bytes(&world);
    for _ in 0..60 {
        assert_eq!(world.produce(connection, batch_of_bytes(48_000, 2)).error_code, ErrorCode::None);
        world.run_for(Duration::from_millis(50));
    }
    assert_eq!(bytes(&world), before);
    assert_eq!(world.leader(GROUP), Some(leader));

    set_full(&mut world, false);
    world.run_until_equal(GROUP);
    assert_eq!(world.produce(connection, batch(&["one more"])).error_code, ErrorCode::None);
    world.run_until("it leads again what it is preferred for", |world| world.leader(GROUP) == Some(full));
}

/// Each node leads a partition and fills its WAL with unreplicated entries. No node has space for a peer's whole
/// backlog, so each must accept part of it to make progress.
#[test]
fn wals_full_of_unreplicated_entries_converge() {
    assert_full_wals_converge(Duration::ZERO);
}

/// After the delay, the leaders have stepped down and checkpoints hold their unreplicated entries.
#[test]
fn wals_full_of_unreplicated_entries_converge_after_leaders_step_down() {
    assert_full_wals_converge(Duration::from_secs(4));
}

fn assert_full_wals_converge(after: Duration) {
    let mut world = World::formed_with(3, small);
    let connection = world.connect(NodeId(1));
    let created = world.call(connection, &create_request(&[TOPIC], 3, 3), 7);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    let groups = [1, 2, 3].map(GroupId);
    world.run_until("each leads one", |world| {
        let mut leaders = groups.map(|group| world.leader(group));
        leaders.sort_unstable();
        leaders == [1, 2, 3].map(|node| Some(NodeId(node)))
    });
    let led = groups.map(|group| world.run_until_led(group));
    [1, 2, 3].into_iter().for_each(|node| world.isolate(NodeId(node)));
    for (index, leader) in led.into_iter().enumerate() {
        for fill in 0..40 {
            let connection = world.connect(leader);
            world.send(connection, &produce_parts(-1, vec![(index as i32, batch_of_bytes(48_000, fill))]), 9);
        }
    }
    world.run_for(Duration::from_millis(900));
    for leader in led {
        let bytes = world.nodes[&leader].disk.wal_bytes();
        assert!(bytes > 4 * FILE_BYTES, "the log of node {leader} has {bytes} bytes only");
    }
    world.run_for(after);
    world.cuts.clear();
    groups.into_iter().for_each(|group| world.run_until_equal(group));
    for (index, group) in groups.into_iter().enumerate() {
        let leader = world.run_until_led(group);
        let connection = world.connect(leader);
        let request = produce_parts(-1, vec![(index as i32, batch(&["one more"]))]);
        assert_eq!(only_part(world.call(connection, &request, 9)).error_code, ErrorCode::None, "partition {index}");
        world.run_until_equal(group);
    }
}
