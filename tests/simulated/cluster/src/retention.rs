//! Tests of retention and DeleteRecords. Records become unreadable at once, and files are removed once unreferenced.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{DescribeLogDirsRequest, create_topics::CreatableTopicConfig, list_offsets::EARLIEST_TIMESTAMP},
    records::Producer,
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{GroupId, NodeId},
    io::{FileName, SegmentFile},
};

const BATCH: usize = 200_000;

/// Three batches per segment, and frequent checkpoints.
fn small(config: &mut NodeConfig) {
    config.segment_bytes = 700_000;
    config.checkpoint_interval = Duration::from_secs(1);
    config.retention_check = Duration::from_secs(5);
}

impl World {
    /// Base offsets of the segments of a node.
    fn segments(&self, node: NodeId) -> Vec<i64> {
        let files = self.nodes[&node].disk.files();
        let base = |file| match file {
            FileName::Segment { group: GROUP, base, kind: SegmentFile::Log } => Some(base.0),
            _ => None,
        };
        files.filter_map(base).collect()
    }

    fn write(&mut self, node: NodeId, batches: usize) {
        let connection = self.connect(node);
        for fill in 0..batches {
            assert_eq!(self.produce(connection, batch_of_bytes(BATCH, fill as u8)).error_code, ErrorCode::None);
        }
        self.close(connection);
        self.run_for(Duration::from_secs(3));
    }

    pub(super) fn create_topic_with(&mut self, configs: &[(&str, &str)]) -> NodeId {
        let mut request = create_request(&[TOPIC], 1, 3);
        request.topics[0].configs = configs
            .iter()
            .map(|(name, value)| CreatableTopicConfig { name: Str::from(*name), value: Some(Str::from(*value)) })
            .collect();
        let connection = self.connect(NodeId(1));
        let response = self.call(connection, &request, 7);
        assert_eq!(response.topics[0].error_code, ErrorCode::None);
        self.close(connection);
        self.run_until_led(GroupId(1))
    }
}

#[test]
fn deleted_records_are_gone_for_readers_and_then_from_the_disks() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic_with(&[("retention.ms", "-1")]);
    world.write(leader, 20);
    let before = world.segments(leader);
    assert!(before.len() > 3 && before[0] == 0, "{before:?}");
    let connection = world.connect(leader);
    assert_eq!(world.delete_records(connection, 10), Ok(10));
    assert_eq!(world.delete_records(connection, 4), Ok(10), "the log start never decreases");
    assert_eq!(world.delete_records(connection, 21), Err(ErrorCode::OffsetOutOfRange));
    assert_eq!(world.delete_records(connection, -7), Err(ErrorCode::OffsetOutOfRange));
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 10);
    let stored = world.call(connection, &DescribeLogDirsRequest::default(), 4);
    let size = stored.results[0].topics[0].partitions[0].partition_size;
    assert!(size < 14 * BATCH as i64, "deleted segments are removed at once: {size}");
    assert_eq!(world.fetch(connection, 9).error_code, ErrorCode::OffsetOutOfRange);
    let data = world.fetch(connection, 10);
    assert_eq!((data.error_code, data.log_start_offset), (ErrorCode::None, 10));
    world.write(leader, 1);
    world.run_for(Duration::from_secs(5));
    for node in [1, 2, 3].map(NodeId) {
        let left = world.segments(node);
        assert!(left[0] > 6 && left[0] <= 10, "node {node} has {left:?}");
    }
    // Offset -1 deletes up to the high watermark.
    assert_eq!(world.delete_records(connection, -1), Ok(21));
    for _ in 0..5 {
        world.write(leader, 1);
    }
    assert!(world.segments(leader).iter().all(|base| *base >= 21), "{:?}", world.segments(leader));
    let connection = world.connect(leader);
    let stored = world.call(connection, &DescribeLogDirsRequest::default(), 4);
    let size = stored.results[0].topics[0].partitions[0].partition_size;
    assert!(size < 7 * BATCH as i64, "five batches are left: {size}");
    // The log start offset survives a restart.
    world.kill(leader);
    world.start(leader);
    let leader = world.run_until_led(GROUP);
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 21);
    world.run_until_equal(GROUP);
}

/// Recovery must know that missing records were deleted. Otherwise the node cannot serve a snapshot, and if it is the
/// only up-to-date replica, the group never commits again.
#[test]
fn log_start_offset_survives_a_crash_during_deletion() {
    let mut world = World::formed_with(3, small);
    world.create_topic_with(&[("retention.ms", "-1")]);
    for round in 1..=8 {
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&["soon gone"])).error_code, ErrorCode::None);
        assert_eq!(world.delete_records(connection, -1), Ok(round));
        world.run_for(Duration::from_millis(10 * round.unsigned_abs()));
        world.kill(leader);
        world.isolate(leader);
        world.start(leader);
        world.run_for(Duration::from_millis(500));
        assert_eq!(world.groups(leader)[&GROUP].log_start.0, round, "wrong log start offset on node {leader}");
        world.cuts.clear();
        world.run_until_equal(GROUP);
    }
}

/// Deletion must free space even when no file can grow on any node.
#[test]
fn deleting_records_makes_room_on_full_disks() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic_with(&[("retention.ms", "-1")]);
    world.write(leader, 20);
    let all = [1, 2, 3].map(NodeId);
    world.set_full(&all, true);
    world.run_for(Duration::from_secs(5));
    let before = world.segments(leader);
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.delete_records(connection, 13), Ok(13));
    world.run_for(Duration::from_secs(1));
    for node in [1, 2, 3].map(NodeId) {
        let left = world.segments(node);
        assert!(before[0] == 0 && left.iter().all(|base| *base > 9), "node {node} had {before:?} and has {left:?}");
    }
    // No checkpoint records the deletion, but recovery still restores it.
    world.kill(leader);
    world.start(leader);
    let leader = world.run_until_led(GROUP);
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 13);
    world.set_full(&all, false);
    // Wait for leadership to settle, because nodes with full disks hand it over.
    world.run_for(Duration::from_secs(5));
    let leader = world.run_until_led(GROUP);
    world.write(leader, 3);
    world.run_until_equal(GROUP);
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.fetch(connection, 13).error_code, ErrorCode::None);
}

impl World {
    pub(super) fn set_full(&mut self, nodes: &[NodeId], is_full: bool) {
        for id in nodes {
            let disk = &mut self.nodes.get_mut(id).unwrap().disk;
            disk.has_no_room_for_segments = is_full;
            (disk.has_no_room_for_logs, disk.has_no_room_for_checkpoints) = (is_full, is_full);
        }
    }
}

#[test]
fn leader_rejects_batches_when_a_majority_of_disks_is_full() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic_with(&[("retention.ms", "-1")]);
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != leader).collect();
    world.set_full(&others, true);
    let connection = world.connect(leader);
    let mut written = 0;
    let refused = loop {
        let response = world.produce(connection, batch_of_bytes(900_000, 1));
        if response.error_code != ErrorCode::None {
            break response;
        }
        written += 1;
        assert!(written < 300, "the others have room for less than two files of the log");
    };
    assert_eq!(refused.error_code, ErrorCode::KafkaStorageError);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.leader(GROUP), Some(leader), "no other node has disk space");
    assert_eq!(world.delete_records(connection, written), Ok(written));
    world.set_full(&others, false);
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.produce(connection, batch(&["there is room"])).error_code, ErrorCode::None);
}

/// More data is in flight than the followers have reserved space for. Those entries exist only in the leader's log and
/// would block all later entries forever.
#[test]
fn batches_stuck_on_full_followers_do_not_block_delete_records() {
    let mut world = World::formed_with(3, small);
    let connection = world.connect(NodeId(1));
    let mut creation = create_request(&[TOPIC], 15, 3);
    creation.topics[0]
        .configs
        .push(CreatableTopicConfig { name: "max.message.bytes".into(), value: Some("13000000".into()) });
    let created = world.call(connection, &creation, 7);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(1));
    let leader = NodeId(1);
    let partitions = &world.metadata(leader, &[TOPIC]).topics[0].partitions;
    let led: Vec<i32> =
        partitions.iter().filter(|one| one.leader_id == leader.0).map(|one| one.partition_index).collect();
    assert_eq!(led.len(), 5);
    let request = |bytes, fill| {
        let parts = led.iter().map(|index| (*index, batch_of_bytes(bytes, fill))).collect();
        produce_parts(-1, parts)
    };
    let terms = |world: &World| led.iter().map(|index| world.groups(leader)[&GroupId(*index as u64 + 1)].term).max();
    let before = terms(&world);
    // Fill three quarters of a WAL file.
    for fill in 0..7 {
        world.call(connection, &request(900_000, fill), 9);
    }
    let others = [NodeId(2), NodeId(3)];
    world.set_full(&others, true);
    others.iter().for_each(|node| world.nodes.get_mut(node).unwrap().disk_stalled = true);
    // Only a single request gets this far past the leader's budget for proposals.
    world.send(connection, &request(12_600_000, 7), 9);
    world.run_for(Duration::from_millis(100));
    others.iter().for_each(|node| world.nodes.get_mut(node).unwrap().disk_stalled = false);
    world.run_for(Duration::from_secs(10));
    assert!(terms(&world) > before, "a node without those batches led briefly");
    for index in led {
        let group = GroupId(index as u64 + 1);
        let leader = world.run_until_led(group);
        let connection = world.connect(leader);
        let mut request = delete_records_request(5);
        request.topics[0].partitions[0].partition_index = index;
        let deleted = world.call(connection, &request, 2);
        assert_eq!(deleted.topics[0].partitions[0].error_code, ErrorCode::None);
    }
    // Membership changes also work on full disks.
    world.wipe(leader);
    world.run_until_refilled(GROUP, 3);
}

/// The WAL has space but segments cannot grow, so batches accumulate in memory up to its limit.
#[test]
fn a_disk_without_room_for_segments_refuses_batches_until_records_are_deleted() {
    let mut world = World::formed_with(1, |config| {
        config.segment_bytes = 8 << 20;
        config.checkpoint_interval = Duration::from_secs(1);
        config.wal_budget_bytes = 64 * config.wal_file_bytes;
    });
    let node = world.create_topic(1);
    world.nodes.get_mut(&node).unwrap().disk.has_no_room_for_segments = true;
    let connection = world.connect(node);
    let mut written = 0;
    while world.produce(connection, batch_of_bytes(900_000, 1)).error_code == ErrorCode::None {
        written += 1;
        assert!(written < 200, "memory is bounded");
    }
    assert!(written > 60, "{written}");
    assert_eq!(world.delete_records(connection, -1), Ok(written));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.produce(connection, batch(&["there is room"])).error_code, ErrorCode::None);
}

#[test]
fn retention_deletes_by_size_and_by_time() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic_with(&[("retention.bytes", "1000000"), ("retention.ms", "-1")]);
    world.write(leader, 20);
    world.run_for(Duration::from_secs(10));
    let start = world.list_offset(leader, EARLIEST_TIMESTAMP).offset;
    assert!(
        (12..=15).contains(&start),
        "the log starts at {start}: a million bytes are left, and less than a segment more"
    );

    let mut world = World::formed_with(3, small);
    let now = world.epoch;
    let leader = world.create_topic_with(&[("retention.ms", "20000")]);
    let connection = world.connect(leader);
    let value = "v".repeat(BATCH);
    for age in [60_000, 50_000, 40_000, 30_000, 500, 400, 300, 200] {
        let batch = batch_of(&[&value], now - age, Producer::default());
        assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
    }
    world.run_for(Duration::from_secs(6));
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 3, "the second segment has a young record");
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 8, "all records have expired");
}

/// The leader's clock is a year ahead, which must not expire any record.
#[test]
fn a_wrong_clock_deletes_nothing() {
    let mut world = World::formed_with(3, small);
    let now = world.epoch;
    let leader = world.create_topic_with(&[("retention.ms", "3600000")]);
    world.ahead.insert(leader, 365 * 86_400_000);
    let connection = world.connect(leader);
    let batch = batch_of(&["young"], now, Producer::default());
    assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 0);
}

impl World {
    /// Deletes records past the log end of a stopped follower, then starts it. Returns the world, leader and follower.
    fn with_follower_behind_log_start() -> (Self, NodeId, NodeId) {
        let mut world = Self::formed_with(3, small);
        let leader = world.create_topic_with(&[("retention.ms", "-1")]);
        world.write(leader, 4);
        let laggard = *world.nodes.keys().find(|node| **node != leader).unwrap();
        world.kill(laggard);
        world.write(leader, 20);
        let connection = world.connect(leader);
        assert_eq!(world.delete_records(connection, 17), Ok(17));
        world.write(leader, 1);
        world.run_for(Duration::from_secs(5));
        assert!(world.segments(leader)[0] > 12);
        let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != laggard).collect();
        others.iter().for_each(|node| world.compact_on(*node, GROUP));
        world.start(laggard);
        (world, leader, laggard)
    }
}

/// A slow disk delays persisting the log reset. If the node busy-loops meanwhile, this test hangs.
#[test]
fn log_reset_on_a_slow_disk_does_not_busy_loop() {
    let (mut world, _, laggard) = World::with_follower_behind_log_start();
    world.step_until("the log begins anew", |world| {
        let broker = world.nodes[&laggard].shard.as_ref().and_then(|shard| shard.broker());
        broker.is_some_and(|broker| broker.repair.is_switching(GROUP))
    });
    world.nodes.get_mut(&laggard).unwrap().disk_stalled = true;
    world.run_for(Duration::from_secs(10));
    world.nodes.get_mut(&laggard).unwrap().disk_stalled = false;
    world.run_until_equal(GROUP);
}

#[test]
fn follower_that_missed_a_deletion_resumes_at_the_new_log_start() {
    let (mut world, leader, laggard) = World::with_follower_behind_log_start();
    world.run_until_equal(GROUP);
    assert!(world.inspect(laggard).received >= 1);
    world.write(leader, 1);
    world.run_for(Duration::from_secs(5));
    assert!(world.segments(laggard)[0] > 12, "{:?}", world.segments(laggard));
    // The remaining records are readable without the old leader.
    world.kill(leader);
    let leader = world.run_until_led(GROUP);
    assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, 17);
    let connection = world.connect(leader);
    assert_eq!(world.fetch(connection, 17).error_code, ErrorCode::None);
    // The follower still matches its peer after a restart.
    world.kill(laggard);
    world.start(laggard);
    world.run_until_equal(GROUP);
}
