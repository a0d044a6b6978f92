//! Tests of nodes that may have lost persisted votes or acknowledgements.

use std::time::Duration;

use kauri_protocol::error::ErrorCode;
use slog::{Discard, Logger, o};

use super::{client::*, disk::Disk, world::World};
use kauri_core::{
    disaster_recovery::{Directory, TakeBackError, take_back},
    ids::{FileSequence, GroupId, NodeId},
    io::{DiskError, Exit, FileName},
    log::identity::{DirectoryState, Identity},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const FIRST_FILE: FileName = FileName::Wal(FileSequence(1));

impl World {
    fn identity(&self, node: NodeId) -> Identity {
        Identity::decode(&self.nodes[&node].disk.bytes(FileName::Identity)).unwrap()
    }

    /// Corrupts the first WAL write's header, the only place that stores that write's number and predecessor.
    fn damage_log(&mut self, node: NodeId) {
        self.damage_payload(node, (FIRST_FILE, 20));
    }

    fn has_set_aside(&self, node: NodeId, file: FileName) -> bool {
        self.nodes[&node].disk.previous.values().any(|files| files.contains_key(&file))
    }

    fn run_until_filled(&mut self, node: NodeId) {
        self.run_until_refilled(GroupId::METADATA, 3);
        self.run_until_refilled(GROUP, 3);
        self.run_until("nothing of the previous incarnation is left", |world| {
            !world.identity(node).has_previous_files && !world.has_set_aside(node, FIRST_FILE)
        });
    }
}

/// Returns a three-node cluster with one record, and a node that leads no group.
fn world_with_a_record() -> (World, NodeId) {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    world.run_until_equal(GROUP);
    world.run_for(Duration::from_secs(5));
    let leaders = [world.run_until_led(GroupId::METADATA), world.run_until_led(GROUP)];
    let other = NODES.into_iter().find(|node| !leaders.contains(node)).unwrap();
    (world, other)
}

#[test]
fn unrecoverable_wal_is_set_aside_and_the_node_refilled_from_peers() {
    let (mut world, victim) = world_with_a_record();
    let before = world.identity(victim);
    world.kill(victim);
    world.damage_log(victim);
    world.start(victim);
    world.run_for(Duration::from_millis(100));
    let after = world.identity(victim);
    assert_ne!(after.directory, before.directory);
    assert_eq!(after.cluster, before.cluster);
    assert!(world.has_set_aside(victim, FIRST_FILE), "old files stay until the node is refilled");
    world.run_until_filled(victim);

    world.kill(victim);
    world.start(victim);
    world.run_until_refilled(GROUP, 3);
    assert_eq!(world.read_all(), ["a"]);
    world.assert_nothing_waits();
}

#[test]
fn directory_reset_resumes_after_a_crash_at_any_step() {
    for moment in (0..64).chain((64..240).step_by(8)) {
        let (mut world, victim) = world_with_a_record();
        world.kill(victim);
        world.damage_log(victim);
        world.start(victim);
        for _ in 0..moment {
            world.step(victim);
        }
        world.kill(victim);
        world.start(victim);
        world.run_until_filled(victim);
        assert_eq!(world.read_all(), ["a"], "records differ after an interruption at step {moment}");
    }
}

#[test]
fn transient_misread_does_not_reset_the_directory() {
    let (mut world, victim) = world_with_a_record();
    let before = world.identity(victim);
    for file in [FIRST_FILE, FileName::Identity] {
        world.kill(victim);
        world.nodes.get_mut(&victim).unwrap().disk.misread = Some((file, 20));
        world.start(victim);
        world.run_until_equal(GROUP);
        assert!(world.nodes[&victim].disk.misread.is_none(), "the injected misread happened");
        assert_eq!(world.identity(victim).directory, before.directory);
    }
}

#[test]
fn sole_replica_of_a_partition_is_not_discarded() {
    let mut world = World::formed(3);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    for value in ["a", "b", "c"] {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
        world.run_for(Duration::from_secs(1));
    }
    let before = world.identity(leader);
    // Corrupt consecutive write headers after the WAL has recorded that this is the only replica.
    let (_, (file, byte)) = world.payloads(leader, GROUP).pop_first().unwrap();
    world.kill(leader);
    let block = byte / 4096 * 4096;
    for blocks in 0..4 {
        world.damage_payload(leader, (file, block + blocks * 4096));
    }
    world.start(leader);
    world.run_for(Duration::from_secs(20));
    let exit = &world.nodes[&leader].exit;
    assert!(matches!(exit, Some(Exit::Damaged { .. })), "{exit:?}");
    assert_eq!(world.identity(leader).directory, before.directory);
}

#[test]
fn nodes_that_all_lost_their_logs_form_no_other_cluster() {
    let (mut world, _) = world_with_a_record();
    let before = world.identity(NodeId(1));
    for node in NODES {
        world.kill(node);
        world.damage_log(node);
    }
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.leader(GroupId::METADATA), None, "the nodes wait for the operator");
    for node in NODES {
        assert_eq!(world.identity(node).cluster, before.cluster);
        assert!(world.has_set_aside(node, FIRST_FILE), "node {node} sets its old WAL file aside");
    }
}

/// A build that misreads the WAL makes every node set its files aside. A fixed build must be able to restore them.
#[test]
fn files_set_aside_on_all_nodes_can_be_restored() {
    let (mut world, _) = world_with_a_record();
    for node in NODES {
        world.kill(node);
        world.damage_log(node);
    }
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_for(Duration::from_secs(20));
    for node in NODES {
        world.kill(node);
        let identity = world.identity(node);
        let disk = &mut world.nodes.get_mut(&node).unwrap().disk;
        let mut disks = |_: usize, action| disk.run(action);
        let directory = Directory::read(identity, 0, &mut disks, &Logger::root(Discard, o!()));
        take_back(&directory, 0, &mut disks).unwrap();
        let identity = world.identity(node);
        let disk = &mut world.nodes.get_mut(&node).unwrap().disk;
        let mut disks = |_: usize, action| disk.run(action);
        let directory = Directory::read(identity, 0, &mut disks, &Logger::root(Discard, o!()));
        assert_eq!(take_back(&directory, 0, &mut disks), Err(TakeBackError::NothingBefore));
        // Flipping the byte again undoes the damage.
        world.damage_log(node);
    }
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_until_led(GROUP);
    assert_eq!(world.read_all(), ["a"]);
    world.assert_nothing_waits();
}

#[test]
fn interrupted_restore_of_set_aside_files_can_be_repeated() {
    let (mut world, victim) = world_with_a_record();
    NODES.into_iter().for_each(|node| world.kill(node));
    world.damage_log(victim);
    let (before, log) = (world.identity(victim), world.nodes[&victim].disk.bytes(FIRST_FILE));
    world.start(victim);
    world.run_for(Duration::from_secs(1));
    world.kill(victim);
    let attempt = |disk: &mut Disk, mut operations: u32| {
        let identity = Identity::decode(&disk.bytes(FileName::Identity)).unwrap();
        let directory = Directory::read(identity, 0, &mut |_, action| disk.run(action), &Logger::root(Discard, o!()));
        take_back(&directory, 0, &mut |_, action| {
            operations = operations.checked_sub(1).ok_or(DiskError::Io { errno: 5 })?;
            disk.run(action)
        })
    };
    // Interrupt the restore at each disk operation up to the 13th, which installs the final identity file.
    for operations in 0..13 {
        let mut disk = world.nodes[&victim].disk.clone();
        assert!(attempt(&mut disk, operations).is_err());
        let identity = attempt(&mut disk, u32::MAX).unwrap();
        assert_eq!((identity.directory, identity.moving), (before.directory, None));
        assert!(disk.bytes(FIRST_FILE) == log, "the WAL differs after a crash at operation {operations}");
    }
}

#[test]
fn replaced_directory_cannot_be_restored() {
    let (mut world, victim) = world_with_a_record();
    world.kill(victim);
    world.damage_log(victim);
    world.start(victim);
    world.run_until("it is taken in", |world| !world.groups(victim).is_empty());
    world.kill(victim);
    let identity = world.identity(victim);
    let disk = &mut world.nodes.get_mut(&victim).unwrap().disk;
    let mut disks = |_: usize, action| disk.run(action);
    let directory = Directory::read(identity, 0, &mut disks, &Logger::root(Discard, o!()));
    assert_eq!(take_back(&directory, 0, &mut disks), Err(TakeBackError::NothingBefore));
}

/// The directory may not belong to Kauri at all.
#[test]
fn directory_with_a_damaged_identity_is_left_untouched() {
    let (mut world, victim) = world_with_a_record();
    world.kill(victim);
    for copy in 0..2 {
        world.damage_payload(victim, (FileName::Identity, copy * 4096 + 30));
    }
    let before = world.nodes[&victim].disk.bytes(FileName::Identity);
    world.start(victim);
    world.run_for(Duration::from_secs(1));
    let exit = &world.nodes[&victim].exit;
    assert!(matches!(exit, Some(Exit::Damaged { file, .. }) if file == "identity"), "{exit:?}");
    assert_eq!(world.nodes[&victim].disk.bytes(FileName::Identity), before);
}

/// Recovery finds damage after it has begun writing. The second start retries; the third resets the data directory.
#[test]
fn damage_that_is_found_late_takes_three_starts() {
    let (mut world, victim) = world_with_a_record();
    let before = world.identity(victim);
    world.kill(victim);
    for trust in [DirectoryState::Suspect, DirectoryState::Unexplained] {
        let intact = world.nodes[&victim].disk.clone();
        // Recovery reads the WAL three times: to find its end, to scan it and, after some writes, to apply it.
        let is_found_late = |reads: usize| {
            let node = world.nodes.get_mut(&victim).unwrap();
            node.disk = intact.clone();
            (node.disk.misread, node.disk.intact_reads) = (Some((FIRST_FILE, 20)), reads);
            world.start(victim);
            world.run_for(Duration::from_secs(1));
            world.kill(victim);
            world.identity(victim).trust == trust
        };
        assert!((0..12).any(is_found_late), "{trust:?}");
    }
    assert_eq!(world.identity(victim).directory, before.directory);
    world.start(victim);
    world.run_until_filled(victim);
    assert_eq!(world.identity(victim).trust, DirectoryState::Sound);
    assert_eq!(world.read_all(), ["a"]);
}

#[test]
fn rolled_back_disk_is_detected_by_peers_and_reset() {
    let (mut world, victim) = world_with_a_record();
    world.kill(victim);
    let directory = world.identity(victim).directory;
    let old = world.nodes[&victim].disk.clone();
    world.start(victim);
    world.run_until_equal(GROUP);
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    for value in ["b", "c", "d"] {
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_until_equal(GROUP);
    world.kill(victim);
    world.nodes.get_mut(&victim).unwrap().disk = old;
    world.start(victim);
    world.run_until("it ends", |world| world.nodes[&victim].exit.is_some());
    let Some(Exit::Refused(message)) = &world.nodes[&victim].exit else { panic!("the node must refuse to run") };
    assert!(message.contains("the next start goes on as with an empty disk"), "{message}");
    world.start(victim);
    world.run_until_filled(victim);
    assert_ne!(world.identity(victim).directory, directory);
    assert_eq!(world.read_all(), ["a", "b", "c", "d"]);
}
