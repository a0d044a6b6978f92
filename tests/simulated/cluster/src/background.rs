//! Background work keeps up, is fair, and obeys its throttles and budgets.

use std::time::Duration;

use kauri_core::{
    config::{BalanceMode, NodeConfig},
    ids::{GroupId, NodeId, Offset},
    io::{FileName, SegmentFile},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        IncrementalAlterConfigsRequest,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
    records::{BatchBuilder, Compression, Producer},
};

use super::{client::*, world::World};

const NODE: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);
/// The size of a record. A segment holds four.
const BYTES: u64 = 50_000;
const BACKLOG: &str = "kauri_compaction_backlog_bytes";
const CLEANER_RATE: &str = "log.cleaner.io.max.bytes.per.second";

fn small(config: &mut NodeConfig) {
    config.segment_bytes = 4 * BYTES + 1000;
    config.compaction_check = SECOND;
    config.checkpoint_interval = SECOND;
    config.balance = BalanceMode::Off;
    config.scrub_bytes_per_second = 0;
}

/// The scrubber reads two records per second.
fn scrubbed(config: &mut NodeConfig) {
    small(config);
    (config.scrub_bytes_per_second, config.scrub_interval) = (2 * BYTES, SECOND);
}

fn group(partition: i32) -> GroupId {
    GroupId(GROUP.0 + partition as u64)
}

fn set(world: &mut World, (resource_type, resource): (i8, &str), name: &str, value: &str) {
    let configs = vec![ChangedConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
    let resources = vec![ChangedResource { resource_type, resource_name: resource.into(), configs }];
    let connection = world.connect(NODE);
    let response = world.call(connection, &IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
    assert_eq!(response.responses[0].error_code, ErrorCode::None, "{name}");
}

fn throttle(world: &mut World, name: &str, records_per_second: u64) {
    set(world, (4, ""), name, &(records_per_second * BYTES).to_string());
}

fn enable_compaction(world: &mut World) {
    set(world, (2, TOPIC), "min.cleanable.dirty.ratio", "0");
    set(world, (2, TOPIC), "cleanup.policy", "compact");
}

/// Records with distinct keys.
fn write(world: &mut World, partition: i32, records: u8) {
    let leader = world.run_until_led(group(partition));
    let connection = world.connect(leader);
    for key in 0..records {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(world.epoch, Some(&[key]), Some(&vec![b'a'; BYTES as usize]), &[]).unwrap();
        let request = produce_parts(-1, vec![(partition, builder.build(Producer::default()).unwrap())]);
        assert_eq!(only_part(world.call(connection, &request, 9)).error_code, ErrorCode::None);
    }
    world.close(connection);
}

/// Creates one partition per element of `records`, with that many records, and waits until they are only on disk.
fn filled(nodes: i32, replicas: i16, config: fn(&mut NodeConfig), records: &[u8]) -> World {
    let mut world = World::formed_with(nodes, config);
    world.create_topics(NODE, &[TOPIC], records.len() as i32, replicas);
    (0..).zip(records).for_each(|(partition, records)| write(&mut world, partition, *records));
    world.run_for(50 * SECOND);
    world
}

fn compacted(world: &World, partition: i32) -> i64 {
    world.groups(NODE)[&group(partition)].compacted_until.0
}

fn segment(partition: i32, base: i64) -> FileName {
    FileName::Segment { group: group(partition), base: Offset(base), kind: SegmentFile::Log }
}

fn flip(world: &mut World, node: NodeId, file: FileName) {
    world.nodes.get_mut(&node).unwrap().disk.flip(file, 1000);
}

#[test]
fn only_the_throttle_limits_compaction() {
    let mut world = filled(1, 1, small, &[41]);
    assert_eq!(world.metric(NODE, BACKLOG), 0);
    throttle(&mut world, CLEANER_RATE, 10);
    enable_compaction(&mut world);
    assert_eq!(world.metric(NODE, BACKLOG) / BYTES, 40);
    // Each record is read twice and written once.
    let took = world.run_until("the pass ends", |world| compacted(world, 0) == 40);
    assert!((11..=13).contains(&took.as_secs()), "{took:?}");
    assert_eq!(world.metric(NODE, BACKLOG), 0);

    write(&mut world, 0, 40);
    world.run_for(5 * SECOND);
    assert_eq!(compacted(&world, 0), 40);
    set(&mut world, (4, ""), CLEANER_RATE, "1.7976931348623157E308");
    assert_eq!(world.run_until("the pass ends", |world| compacted(world, 0) > 40), Duration::ZERO);
}

#[test]
fn partitions_that_are_always_due_do_not_starve_a_newer_one() {
    let mut world = filled(1, 1, small, &[21, 21, 0]);
    throttle(&mut world, CLEANER_RATE, 30);
    enable_compaction(&mut world);
    for second in 0..15 {
        (0..if second == 3 { 3 } else { 2 }).for_each(|partition| write(&mut world, partition, 5));
        world.run_for(SECOND);
    }
    assert_eq!(compacted(&world, 2), 4);
    assert!(world.metric(NODE, BACKLOG) > 0, "other partitions still await compaction");
}

#[test]
fn a_second_thread_compacts_a_small_partition_beside_a_large_one() {
    let mut world = filled(1, 1, small, &[41, 5]);
    throttle(&mut world, CLEANER_RATE, 10);
    set(&mut world, (4, ""), "log.cleaner.threads", "2");
    enable_compaction(&mut world);
    world.run_until("the small one is compacted", |world| compacted(world, 1) == 4);
    assert_eq!(compacted(&world, 0), 0);
}

#[test]
fn a_partition_that_cannot_be_compacted_delays_no_other() {
    let mut world = filled(1, 1, small, &[41, 0]);
    flip(&mut world, NODE, segment(0, 0));
    enable_compaction(&mut world);
    world.run_for(100 * SECOND);
    write(&mut world, 1, 5);
    assert!(world.run_until("the intact one is compacted", |world| compacted(world, 1) == 4) <= SECOND);
    assert_eq!(world.metric(NODE, BACKLOG) / BYTES, 40);
}

#[test]
fn the_move_of_a_compacted_partition_obeys_either_throttle() {
    for name in ["follower.replication.throttled.rate", "leader.replication.throttled.rate"] {
        let mut world = filled(2, 1, small, &[81]);
        let leader = world.run_until_led(GROUP);
        enable_compaction(&mut world);
        world.run_for(5 * SECOND);
        assert_eq!(world.groups(leader)[&GROUP].compacted_until, Offset(80));
        throttle(&mut world, name, 2);
        world.move_to(&[1, 2]);
        let took =
            world.run_until("the move ends", |world| world.image().partition_of_group(GROUP).unwrap().moving.is_none());
        assert!((38..48).contains(&took.as_secs()), "{name}: {took:?}");
    }
}

#[test]
fn a_node_that_restarts_often_scrubs_all_of_a_large_partition() {
    let mut world = filled(1, 1, small, &[81]);
    flip(&mut world, NODE, segment(0, 72));
    world.change_config = scrubbed;
    let found = (0..6).position(|_| {
        world.kill(NODE);
        world.start(NODE);
        world.run_for(15 * SECOND);
        world.inspect(NODE).damaged > 0
    });
    assert!(found > Some(0), "{found:?}");
}

#[test]
fn fast_growing_partition_does_not_monopolize_the_scrubber() {
    let mut world = filled(1, 1, small, &[21, 21]);
    flip(&mut world, NODE, segment(1, 0));
    world.change_config = scrubbed;
    world.kill(NODE);
    world.start(NODE);
    for _ in 0..30 {
        write(&mut world, 0, 8);
        world.run_for(SECOND);
    }
    assert_eq!(world.inspect(NODE).damaged, 1);
}

#[test]
fn damage_that_cannot_be_repaired_delays_no_repair_of_another_partition() {
    let watched = |config: &mut NodeConfig| {
        scrubbed(config);
        config.scrub_bytes_per_second = 100 * BYTES;
    };
    let mut world = filled(2, 2, watched, &[41, 21]);
    for (node, number) in (1..=2).flat_map(|node| (0..9).map(move |number| (node, number))) {
        flip(&mut world, NodeId(node), segment(0, 4 * number));
    }
    world.run_for(30 * SECOND);
    (0..3).for_each(|number| flip(&mut world, NODE, segment(1, 4 * number)));
    assert!(world.run_until("the repairs", |world| world.inspect(NODE).repairs.repaired == 3) < 3 * SECOND);
}

#[test]
fn indexes_stay_within_their_budget_while_all_segments_are_read() {
    let tight = |config: &mut NodeConfig| {
        small(config);
        config.checkpoint_tail_bytes = 0;
        config.resources.segment_index_bytes = 500;
    };
    let mut world = filled(1, 1, tight, &[161]);
    for _ in 0..2 {
        // Each of the 41 indexes takes about 100 bytes. The newest ones and the one in use cannot be evicted.
        assert!(world.metric(NODE, "kauri_segment_index_bytes") < 1000);
        assert_eq!(world.read_all().len(), 161);
    }
}
