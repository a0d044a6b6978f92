//! Tests that damaged segment data is never served, and is repaired from peers without a new replica id.

use std::time::Duration;

use kauri_protocol::error::ErrorCode;

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{NodeId, ReplicaId},
    io::{DiskAction, FileName, SegmentFile},
    log::segment::SegmentCheck,
};

const BATCH: usize = 40_000;
const BATCHES: usize = 40;

fn small(config: &mut NodeConfig) {
    config.segment_bytes = 512 << 10;
    config.checkpoint_interval = Duration::from_secs(5);
    config.scrub_interval = Duration::from_secs(5);
}

fn without_scrubber(config: &mut NodeConfig) {
    small(config);
    config.scrub_bytes_per_second = 0;
}

/// A cluster whose partition is in segments on all nodes, and no longer in memory.
fn written(config: fn(&mut NodeConfig)) -> World {
    let mut world = World::formed_with(3, config);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for round in 0..BATCHES {
        let produced = world.produce(connection, batch_of_bytes(BATCH, round as u8));
        assert_eq!(produced.error_code, ErrorCode::None);
    }
    world.close(connection);
    world.run_for(Duration::from_secs(50));
    for node in [1, 2, 3] {
        assert!(logs(&world, NodeId(node)).len() >= 3, "each node has at least three segments");
    }
    world
}

/// The segments of the partition on a node, with their lengths.
fn logs(world: &World, node: NodeId) -> Vec<(FileName, u64)> {
    let files = world.nodes[&node].disk.sizes();
    files.filter(|(file, _)| matches!(file, FileName::Segment { group: GROUP, kind: SegmentFile::Log, .. })).collect()
}

impl World {
    fn flip_side_file(&mut self, node: NodeId, segment: usize, byte: usize) {
        let FileName::Segment { group, base, .. } = logs(self, node)[segment].0 else {
            unreachable!("the file is a segment")
        };
        let file = FileName::Segment { group, base, kind: SegmentFile::Checksums };
        self.nodes.get_mut(&node).unwrap().disk.flip(file, byte);
    }

    fn flip(&mut self, node: NodeId, segment: usize, byte: usize) {
        let file = logs(self, node)[segment].0;
        self.nodes.get_mut(&node).unwrap().disk.flip(file, byte);
    }

    /// Reads all records, retrying on KAFKA_STORAGE_ERROR. Returns the number of retries.
    fn read_with_retries(&mut self) -> usize {
        let leader = self.run_until_led(GROUP);
        let connection = self.connect(leader);
        let (mut offset, mut errors) = (0, 0);
        while offset < BATCHES {
            let data = self.fetch(connection, offset as i64);
            match data.error_code {
                ErrorCode::None => {
                    for value in values_of(&data) {
                        assert_eq!(value.into_bytes(), vec![offset as u8; BATCH], "no wrong byte is served");
                        offset += 1;
                    }
                }
                error => {
                    assert_eq!(error, ErrorCode::KafkaStorageError);
                    errors += 1;
                    assert!(errors < 100, "the damage is eventually repaired");
                    self.run_for(Duration::from_millis(50));
                }
            }
        }
        self.close(connection);
        errors
    }

    fn replicas(&self) -> Vec<ReplicaId> {
        self.nodes.keys().map(|node| self.groups(*node)[&GROUP].replica).collect()
    }

    /// Asserts that the partition's segments are identical on all nodes.
    fn assert_equal_files(&self) {
        let files = |node: &NodeId| {
            let disk = &self.nodes[node].disk;
            logs(self, *node).into_iter().map(|(file, _)| (file, disk.content(file).to_vec())).collect::<Vec<_>>()
        };
        let first = files(&NodeId(1));
        assert!(self.nodes.keys().all(|node| files(node) == first), "segments differ");
    }
}

/// Asserts that every segment on the node matches the checksums in its checksum file.
fn verify(world: &World, node: NodeId) {
    let disk = &world.nodes[&node].disk;
    for (file, length) in logs(world, node) {
        let FileName::Segment { group, base, .. } = file else { unreachable!("the file is a segment") };
        let side = disk.content(FileName::Segment { group, base, kind: SegmentFile::Checksums });
        let mut check = SegmentCheck::new(group, base, Some(side), Some(length), None);
        while let Some((at, bytes)) = check.wanted() {
            check.chunk(&disk.content(file)[at as usize..at as usize + bytes]);
        }
        assert_eq!(check.finish(), [], "on node {node}");
    }
}

#[test]
fn a_move_does_not_drop_the_last_intact_copy() {
    for target in [&[1, 2][..], &[1, 2, 4]] {
        let mut world = written(|config| {
            without_scrubber(config);
            config.balance = kauri_core::config::BalanceMode::Off;
        });
        world.join(NodeId(4));
        world.run_until_formed();
        if target.contains(&4) {
            world.move_to(target);
            world.step_until("the learner has the batch", |world| {
                logs(world, NodeId(4)).get(1).is_some_and(|it| it.1 > 1000)
            });
        }
        target.iter().for_each(|node| world.flip(NodeId(*node), 1, 1000));
        if !target.contains(&4) {
            world.move_to(target);
        }
        world.run_until_on(target);
        target.iter().for_each(|node| verify(&world, NodeId(*node)));
        assert_eq!(world.read_with_retries(), 0);
    }
}

#[test]
fn fetch_of_damaged_data_succeeds_after_repair() {
    let mut world = written(without_scrubber);
    let leader = world.run_until_led(GROUP);
    let replicas = world.replicas();
    // Damage the first chunk of segment 0, and both sides of a chunk boundary in segment 1.
    for (segment, byte) in [(0, 10), (1, 131_071), (1, 131_072)] {
        world.flip(leader, segment, byte);
    }
    assert!(world.read_with_retries() > 0);
    world.run_until("everything is repaired", |world| world.inspect(leader).damaged == 0);
    let repairs = world.inspect(leader).repairs;
    assert!(repairs.repaired >= 3 && repairs.found >= 2, "{repairs:?}");
    world.assert_equal_files();
    assert_eq!((world.replicas(), world.leader(GROUP)), (replicas, Some(leader)), "the replicas are unchanged");
    assert_eq!(world.read_with_retries(), 0);
    world.assert_nothing_waits();
}

/// No replica has an intact copy of the chunk, but each of its two batches is intact on some replica.
#[test]
fn chunk_damaged_on_all_replicas_is_rebuilt_from_intact_batches() {
    let mut world = written(small);
    for (node, bytes) in [(1, [173, 3_133]), (2, [50_000, 65_535]), (3, [173, 60_000])] {
        bytes.into_iter().for_each(|byte| world.flip(NodeId(node), 0, byte));
    }
    world.run_until("everything is found and repaired", |world| {
        world.nodes.keys().all(|node| {
            let inspection = world.inspect(*node);
            inspection.damaged == 0 && inspection.repairs.repaired > 0
        })
    });
    world.assert_equal_files();
    world.nodes.keys().for_each(|node| verify(&world, *node));
    assert_eq!(world.read_with_retries(), 0);
    world.assert_nothing_waits();
}

/// Two replicas are left, and each has a sector that cannot be read, in chunks that are read together.
#[test]
fn sectors_that_cannot_be_read_do_not_hide_the_chunks_around_them() {
    two_unreadable_sectors(10, 140_000);
}

#[test]
fn sectors_that_cannot_be_read_do_not_hide_the_rest_of_their_chunk() {
    two_unreadable_sectors(10, 30_000);
}

#[track_caller]
fn two_unreadable_sectors(one: usize, other: usize) {
    let mut world = written(small);
    world.kill(NodeId(3));
    for (node, byte) in [(1, one), (2, other)] {
        let file = logs(&world, NodeId(node))[0].0;
        world.nodes.get_mut(&NodeId(node)).unwrap().disk.unreadable = Some((file, byte));
    }
    world.run_for(Duration::from_secs(20));
    for node in [1, 2].map(NodeId) {
        assert_eq!(world.nodes[&node].disk.unreadable, None, "node {node} rewrites the unreadable data");
        assert_eq!(world.inspect(node).damaged, 0);
        verify(&world, node);
    }
    world.assert_nothing_waits();
}

/// The scrubber is off, so followers find their own damage only while serving a repair request.
#[test]
fn repair_source_repairs_its_own_damage() {
    let mut world = written(without_scrubber);
    for (node, byte) in [(1, 173), (2, 50_000), (3, 30_000)] {
        world.flip(NodeId(node), 0, byte);
    }
    assert!(world.read_with_retries() > 0);
    world.run_for(Duration::from_secs(20));
    world.assert_equal_files();
    world.nodes.keys().for_each(|node| verify(&world, *node));
    world.assert_nothing_waits();
}

/// The chunk stays marked as damaged.
#[test]
fn repair_fails_without_an_intact_copy() {
    let mut world = written(small);
    for (node, bytes) in [(1, [173, 3_133]), (2, [174, 65_535]), (3, [175, 30_000])] {
        bytes.into_iter().for_each(|byte| world.flip(NodeId(node), 0, byte));
    }
    world.run_for(Duration::from_secs(30));
    for node in world.nodes.keys() {
        let inspection = world.inspect(*node);
        assert_eq!((inspection.damaged, inspection.repairs.repaired), (1, 0));
    }
}

#[test]
fn only_batches_damaged_on_all_replicas_are_lost() {
    let size = batch_of_bytes(5_000, 0).len();
    // Batches 13 to 25 start in the second chunk. Bytes 7, 11 and 15 (offset, length, epoch) are outside the CRC.
    for (nodes, byte) in [(3, 7), (3, 11), (3, 15), (3, 2_000), (1, 7), (1, 15), (1, 2_000)] {
        let mut world = World::formed_with(nodes, small);
        let leader = world.create_topic(nodes.try_into().unwrap());
        let connection = world.connect(leader);
        for round in 0..45 {
            assert_eq!(world.produce(connection, batch_of_bytes(5_000, round)).error_code, ErrorCode::None);
        }
        world.run_for(Duration::from_secs(50));
        for node in (1..=nodes).map(NodeId) {
            world.flip(node, 0, 17 * size + byte);
            world.flip(node, 0, 22 * size + 3_000);
        }
        world.flip(leader, 0, 14 * size + 3_000);
        world.run_for(Duration::from_secs(30));
        let mut lost = Vec::new();
        for offset in 0..45 {
            let data = world.fetch(connection, offset);
            if data.error_code == ErrorCode::KafkaStorageError {
                lost.push(offset);
            } else {
                assert_eq!(values_of(&data)[0].as_bytes(), [offset as u8; 5_000]);
            }
        }
        assert_eq!(lost, if nodes == 1 { &[14, 17, 22][..] } else { &[17, 22] }, "{nodes} nodes, byte {byte}");
        assert_eq!(world.inspect(leader).damaged, 1, "the damage stays reported");
    }
}

/// Two nodes have damage in different sectors of segments and side files. Only the scrubber reads them.
#[test]
fn damage_on_two_of_three_nodes_is_found_and_repaired() {
    let mut world = written(small);
    let replicas = world.replicas();
    for (node, segment, byte) in [(1, 0, 70_000), (1, 2, 5), (2, 0, 140_000), (2, 1, 1), (2, 2, 70_001)] {
        world.flip(NodeId(node), segment, byte);
    }
    for (node, segment, byte) in [(1, 0, 3), (1, 1, 32 + 40), (2, 0, 32 + 64 + 9)] {
        world.flip_side_file(NodeId(node), segment, byte);
    }
    world.run_for(Duration::from_secs(20));
    for node in [1, 2, 3].map(NodeId) {
        let inspection = world.inspect(node);
        assert_eq!(inspection.damaged, 0, "on node {node}");
        assert!(inspection.scrub.rounds >= 2, "{:?}", inspection.scrub);
        verify(&world, node);
    }
    assert_eq!(world.inspect(NodeId(2)).repairs.repaired, 3);
    world.assert_equal_files();
    assert_eq!(world.replicas(), replicas, "the replicas are unchanged");
    assert_eq!(world.read_with_retries(), 0, "no read hits damage");
    world.assert_nothing_waits();
}

#[test]
fn first_scrub_round_after_a_restart_covers_all_partitions() {
    let mut world = written(small);
    let leader = world.run_until_led(GROUP);
    world.create_topics(leader, &["a", "b", "c", "d", "e", "f", "g", "h"], 2, 3);
    for start in 0..3 {
        let victim = NodeId(2);
        world.kill(victim);
        world.start(victim);
        world.flip(victim, 0, 100_000 * (start + 1));
        world.run_until("the first round is over", |world| world.inspect(victim).scrub.rounds == 1);
        world.run_until("everything is repaired", |world| world.inspect(victim).repairs.repaired == 1);
        assert_eq!(world.inspect(victim).scrub.rounds, 1, "one scrub round finds the damage (start {start})");
    }
}

#[test]
fn a_start_on_damaged_files_repairs_them() {
    let mut world = written(small);
    let victim = NodeId(2);
    world.kill(victim);
    world.flip(victim, 0, 5);
    world.flip_side_file(victim, 0, 32 + 1);
    world.flip_side_file(victim, 1, 7);
    let last = logs(&world, victim).len() - 1;
    world.flip_side_file(victim, last, 7);
    let missing = logs(&world, victim)[1].0;
    world.nodes.get_mut(&victim).unwrap().disk.run(DiskAction::Remove { file: missing }).unwrap();
    world.start(victim);
    world.run_until_equal(GROUP);
    // Allow time to rewrite the data that had not been flushed to segments at the last checkpoint.
    world.run_for(Duration::from_secs(60));
    let inspection = world.inspect(victim);
    assert_eq!(inspection.damaged, 0);
    assert!(inspection.repairs.rebuilt > 0 && inspection.repairs.repaired > 1, "{:?}", inspection.repairs);
    world.assert_equal_files();
    verify(&world, victim);
    assert_eq!(world.read_with_retries(), 0);
}

/// A sole replica rebuilds checksums from batches with valid CRCs, and serves the batches around the damage.
#[test]
fn sole_replica_reports_damage_and_serves_intact_batches() {
    let mut world = World::formed_with(1, small);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    for round in 0..BATCHES {
        assert_eq!(world.produce(connection, batch_of_bytes(BATCH, round as u8)).error_code, ErrorCode::None);
    }
    world.run_for(Duration::from_secs(50));
    world.flip(node, 0, 70_000);
    world.flip_side_file(node, 1, 32 + 1);
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.inspect(node).damaged, 1, "the damage is reported and not repaired");
    assert_eq!(world.inspect(node).repairs.repaired, 0);
    assert_eq!(world.fetch(connection, 1).error_code, ErrorCode::KafkaStorageError);
    assert_eq!(values_of(&world.fetch(connection, 5))[0].as_bytes()[0], 5);
    assert_eq!(world.nodes[&node].exit, None);
}

#[test]
fn a_damaged_checkpoint_is_replaced_before_it_is_needed() {
    let mut world = written(small);
    let node = NodeId(1);
    let newest = |world: &World| world.inspect(node).checkpoint.expect("a checkpoint exists");
    let damaged = newest(&world);
    world.nodes.get_mut(&node).unwrap().disk.flip(FileName::Checkpoint(damaged), 90);
    world.run_until("it is noticed", |world| world.inspect(node).scrub.damaged_checkpoints == 1);
    world.run_until("there is another one", |world| newest(world) > damaged);
}

/// One replica's data matches its own checksums but differs from the other replicas.
#[test]
fn replicas_that_differ_are_reported_and_left_as_they_are() {
    let mut world = written(small);
    let victim = NodeId(3);
    world.kill(victim);
    let file = logs(&world, victim)[0].0;
    let FileName::Segment { group, base, .. } = file else { unreachable!("the file is a segment") };
    world.flip(victim, 0, 100);
    let disk = &mut world.nodes.get_mut(&victim).unwrap().disk;
    let chunk = disk.content(file)[..65_536].to_vec();
    // The first entry of the checksum file gets the CRC of the damaged chunk.
    let checksums = FileName::Segment { group, base, kind: SegmentFile::Checksums };
    let mut forged = disk.content(checksums).to_vec();
    let entry = &mut forged[32..64];
    entry[8..12].copy_from_slice(&crc32c::crc32c(&chunk).to_le_bytes());
    let check = crc32c::crc32c(&[&group.0.to_le_bytes()[..], &base.0.to_le_bytes(), &[0; 4], &entry[..28]].concat());
    entry[28..].copy_from_slice(&check.to_le_bytes());
    disk.put(checksums, forged);
    let before = disk.content(file).to_vec();
    world.start(victim);
    world.run_until("it is noticed", |world| world.inspect(victim).scrub.differences > 0);
    world.run_for(Duration::from_secs(10));
    assert!(world.inspect(NodeId(1)).scrub.differences > 0, "other replicas report the difference too");
    assert!(world.inspect(NodeId(1)).scrub.confirmed > 0, "equal segments are confirmed");
    assert_eq!(world.nodes[&victim].disk.content(file), before);
}
