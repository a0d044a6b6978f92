//! Tests of writing checkpoints and recovering from them.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::{messages::ProduceRequest, records::Producer};

use super::{client::*, disk::Disk, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{CheckpointNumber, GroupId, LogIndex, NodeId},
    io::{Exit, FileName, Input},
    log::segment::Content,
    status::Inspection,
};

const FILE_BYTES: u64 = 256 << 10;

fn small(config: &mut NodeConfig) {
    config.wal_file_bytes = FILE_BYTES;
    config.wal_budget_bytes = 8 * FILE_BYTES;
}

/// Writes checkpoints back to back while the state changes.
fn every_turn(config: &mut NodeConfig) {
    small(config);
    config.checkpoint_bytes = Some(0);
}

/// The observed state of each group, by applied index.
#[derive(Default)]
struct States(BTreeMap<(GroupId, LogIndex), (Option<u64>, Option<Content>)>);

impl States {
    fn record(&mut self, inspection: &Inspection) {
        for group in &inspection.groups {
            let state = (group.state_hash, group.content);
            let known = self.0.insert((group.group, group.applied), state);
            assert!(known.is_none_or(|known| known == state), "equal logs give equal states");
        }
    }

    /// Returns the number of states compared. Skips applied indexes that were never observed.
    fn check(&self, inspection: &Inspection) -> usize {
        let known = inspection.groups.iter().filter_map(|group| {
            let expected = self.0.get(&(group.group, group.applied))?;
            assert_eq!(&(group.state_hash, group.content), expected, "group {} at {}", group.group, group.applied);
            Some(())
        });
        known.count()
    }
}

fn checkpoints(disk: &Disk) -> Vec<CheckpointNumber> {
    let numbers = disk.files().filter_map(|file| match file {
        FileName::Checkpoint(number) => Some(number),
        _ => None,
    });
    numbers.collect()
}

fn produce(world: &mut World, node: NodeId, round: i32) {
    let connection = world.connect(node);
    let producer = Producer { id: 5, epoch: 0, base_sequence: round };
    let value = "v".repeat(100 + (round as usize * 977) % 3000);
    world.send(connection, &produce_request(-1, batch_of(&[&value], 1_700_000_000_000, producer)), 9);
}

/// After any kill, recovery restores the same state from the newest checkpoint or, if it is damaged, the previous one.
#[test]
fn checkpoints_recover_the_same_state_after_any_turn() {
    for nodes in [1, 3] {
        let mut world = World::formed_with(nodes, every_turn);
        let leader = world.create_topic(nodes as i16);
        let victim = if nodes == 1 { leader } else { NodeId(leader.0 % 3 + 1) };
        let mut states = States::default();
        let mut generations = [0, 0];
        for round in 0..12 {
            produce(&mut world, leader, round);
            for step in 0..40 {
                world.step(victim);
                states.record(&world.inspect(victim));
                if step % 3 > 0 {
                    continue;
                }
                let disk = &world.nodes[&victim].disk;
                generations[0] += states.check(&world.recovered(victim, disk.clone()).expect("recovery succeeds"));
                let kept = checkpoints(disk);
                if let [_, .., newest] = kept.as_slice() {
                    let mut damaged = disk.clone();
                    damaged.flip(FileName::Checkpoint(*newest), 100);
                    generations[1] +=
                        states.check(&world.recovered(victim, damaged).expect("the older checkpoint is intact"));
                }
            }
        }
        assert!(generations[0] > 100 && generations[1] > 50, "{generations:?}");
        let kept = checkpoints(&world.nodes[&victim].disk);
        assert!(kept.len() <= 3 && kept.last() > Some(&CheckpointNumber(10)), "{kept:?}");
    }
}

/// The WAL stays within its budget and loses no record, regardless of the volume written.
#[test]
fn wal_files_are_recycled() {
    let mut world = World::formed_with(3, small);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let mut written = Vec::new();
    for round in 0..150 {
        let value = format!("{round:06}").repeat(8_000);
        let producer = Producer { id: 5, epoch: 0, base_sequence: round };
        let response = world.produce(connection, batch_of(&[&value], 1_700_000_000_000, producer));
        assert_eq!(response.base_offset, i64::from(round));
        written.push(value);
        for node in world.nodes.values() {
            let wal = node.disk.sizes().filter(|(file, _)| matches!(file, FileName::Wal(_)));
            assert!(wal.map(|(_, bytes)| bytes).sum::<u64>() <= 8 * FILE_BYTES);
        }
    }
    let oldest = |world: &World, node: NodeId| {
        let files = world.nodes[&node].disk.files();
        files.filter_map(|file| if let FileName::Wal(sequence) = file { Some(sequence.0) } else { None }).min()
    };
    for node in 1..=3 {
        let node = NodeId(node);
        assert!(oldest(&world, node) > Some(10), "WAL files were recycled");
        world.kill(node);
        world.start(node);
    }
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    let producer = Producer { id: 5, epoch: 0, base_sequence: 149 };
    let again = world.produce(connection, batch_of(&[&written[149]], 1_700_000_000_000, producer));
    assert_eq!(again.base_offset, 149, "the retry is deduplicated");
    world.run_until_equal(GROUP);
    world.run_until_equal(GroupId::METADATA);
    assert_eq!(world.read_all(), written);
    world.assert_nothing_waits();
}

#[test]
fn lagging_follower_catches_up_from_the_log_after_leader_restart() {
    let mut world = World::formed_with(3, every_turn);
    let leader = world.create_topic(3);
    let away = NodeId(leader.0 % 3 + 1);
    world.kill(away);
    let connection = world.connect(leader);
    for round in 0..20 {
        let producer = Producer { id: 5, epoch: 0, base_sequence: round };
        world.produce(connection, batch_of(&["x"], 1_700_000_000_000, producer));
    }
    world.kill(leader);
    world.start(leader);
    world.run_until_led(GROUP);
    world.start(away);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all().len(), 20);
}

#[test]
fn a_group_that_was_removed_stays_removed_after_checkpoints() {
    let mut world = World::formed_with(1, every_turn);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    world.produce(connection, batch(&["a"]));
    world.send(connection, &delete_request(), 6);
    for _ in 0..60 {
        world.step(node);
        let disk = world.nodes[&node].disk.clone();
        let running = world.groups(node).contains_key(&GROUP);
        let recovered = world.recovered(node, disk).expect("recovery succeeds");
        assert!(running || !recovered.groups.iter().any(|group| group.group == GROUP) || world.pending(node) > 0);
    }
    world.kill(node);
    world.start(node);
    world.run_for(A_WHILE);
    assert!(!world.groups(node).contains_key(&GROUP));
}

/// Removing many partitions takes time. The process may die midway, after checkpoints have stopped listing them.
#[test]
fn files_of_a_deleted_topic_are_removed_after_a_crash_at_any_point() {
    const PARTITIONS: i32 = 24;
    let written = |config: &mut NodeConfig| {
        every_turn(config);
        config.checkpoint_tail_bytes = 0;
    };
    let mut world = World::formed_with(1, written);
    let node = *world.nodes.keys().next().unwrap();
    world.create_topics(node, &[TOPIC], PARTITIONS, 1);
    let connection = world.connect(node);
    for _ in 0..3 {
        let parts = (0..PARTITIONS).map(|partition| (partition, batch(&["a record"]))).collect();
        world.call::<ProduceRequest>(connection, &produce_parts(-1, parts), 9);
        world.run_for(Duration::from_secs(1));
    }
    let segments = |world: &World| {
        let files = world.nodes[&node].disk.files();
        files.filter(|file| matches!(file, FileName::Segment { .. })).count()
    };
    assert!(segments(&world) >= PARTITIONS as usize, "only {} segment files exist", segments(&world));

    world.send(connection, &delete_request(), 6);
    let mut disks = Vec::new();
    while segments(&world) > 0 {
        (0..9).for_each(|_| world.step(node));
        disks.push(world.nodes[&node].disk.clone());
        assert!(disks.len() < 1_000, "the deleted topic's files are removed");
    }
    for disk in disks {
        world.kill(node);
        world.nodes.get_mut(&node).unwrap().disk = disk;
        world.start(node);
        world.run_for(Duration::from_secs(2));
        assert_eq!(segments(&world), 0);
    }
}

#[test]
fn a_shutdown_leaves_nothing_to_replay() {
    let mut world = World::formed_with(1, small);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    world.produce(connection, batch(&["a"]));
    let before = world.inspect(node);
    world.input(node, Input::Shutdown);
    world.run_until("it stops", |world| world.nodes[&node].exit.is_some());
    assert_eq!(world.nodes[&node].exit, Some(Exit::Stopped));
    let after = world.recovered(node, world.nodes[&node].disk.clone()).expect("recovery succeeds");
    assert!(after.checkpoint > before.checkpoint, "{:?} follows {:?}", after.checkpoint, before.checkpoint);
    let applied = |inspection: &Inspection| inspection.groups.iter().map(|group| group.applied).collect::<Vec<_>>();
    assert!(applied(&after) >= applied(&before), "recovery keeps the applied index");
}

/// Otherwise the removal of the old image could delete the new one.
#[test]
fn the_number_of_an_image_that_an_unfinished_checkpoint_left_is_not_used_again() {
    let (mut world, node) = (World::formed(1), NodeId(1));
    world.run_for(A_WHILE);
    world.kill(node);
    let disk = &mut world.nodes.get_mut(&node).unwrap().disk;
    let before = checkpoints(disk);
    let left = CheckpointNumber(before.iter().max().unwrap().0 + 2);
    disk.put(FileName::Image { group: GroupId::METADATA, checkpoint: left }, vec![0; 100]);
    world.start(node);
    world.run_for(A_WHILE);
    let new = Vec::from_iter(checkpoints(&world.nodes[&node].disk).into_iter().filter(|it| !before.contains(it)));
    assert!(!new.is_empty() && new.iter().all(|number| *number > left), "{new:?}");
}

/// If both checkpoints are damaged, the node exits rather than silently losing state.
#[test]
fn node_exits_without_an_intact_checkpoint() {
    let mut world = World::formed_with(1, small);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    for round in 0..60 {
        let producer = Producer { id: 5, epoch: 0, base_sequence: round };
        world.produce(connection, batch_of(&[&"x".repeat(40_000)], 1_700_000_000_000, producer));
    }
    let mut disk = world.nodes[&node].disk.clone();
    assert!(!disk.files().any(|file| file == FileName::Wal(kauri_core::ids::FileSequence(1))), "file 1 is recycled");
    for number in checkpoints(&disk) {
        disk.flip(FileName::Checkpoint(number), 100);
    }
    let exit = world.recovered(node, disk).expect_err("recovery fails when all checkpoints are damaged");
    assert!(matches!(exit, Exit::Damaged { .. }), "{exit}");
}
