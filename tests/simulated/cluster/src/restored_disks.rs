//! Tests of a stopped cluster whose disks are restored from backups of different ages, without `kauri recover`.

use std::time::Duration;

use kauri_protocol::{
    ErrorCode,
    messages::{FetchRequest, FindCoordinatorRequest, InitProducerIdRequest},
};

use super::{client::*, disk::Disk, transactions, world::World};
use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    io::{DiskAction, FileName, Input},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SECOND: Duration = Duration::from_secs(1);
/// The node whose disk is not restored, and is therefore ahead of the others.
const NEWEST: NodeId = NodeId(3);

fn write(world: &mut World, values: &[&str]) {
    for value in values {
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
    }
    world.run_for(2 * SECOND);
}

fn restart_all(world: &mut World) {
    NODES.into_iter().for_each(|node| world.kill(node));
    NODES.into_iter().for_each(|node| world.start(node));
    world.run_for(3 * SECOND);
}

/// Writes "a", runs `lost`, then restarts nodes 1 and 2 with their disks from before `lost`. [`NEWEST`] stays down.
fn restored(lost: impl FnOnce(&mut World)) -> World {
    let mut world = World::formed_with(3, |config| config.rack = Some(format!("rack-{}", config.node)));
    world.create_topic(3);
    write(&mut world, &["a"]);
    let copies: Vec<(NodeId, Disk)> = NODES[..2].iter().map(|node| (*node, world.nodes[node].disk.clone())).collect();
    lost(&mut world);
    NODES.into_iter().for_each(|node| world.kill(node));
    world.run_for(10 * SECOND);
    for (node, copy) in copies {
        world.nodes.get_mut(&node).unwrap().disk = copy;
        world.start(node);
    }
    world.run_for(3 * SECOND);
    world
}

fn given_up(world: &World, node: NodeId, group: GroupId) -> Vec<(u64, u64)> {
    world.inspect(node).given_up.iter().filter(|it| it.group == group).map(|it| (it.from, it.to)).collect()
}

/// Starts [`NEWEST`]. Asserts that it sets its diverged offsets `1..end` aside, and the topic then holds `expected`.
fn rejoin(world: &mut World, end: u64, expected: &[&str]) {
    world.start(NEWEST);
    world.run_for(10 * SECOND);
    world.run_until_refilled(GroupId::METADATA, 3);
    world.run_until_refilled(GROUP, 3);
    assert_eq!(given_up(world, NEWEST, GROUP), [(1, end)]);
    assert!(NODES[..2].iter().all(|node| world.inspect(*node).given_up.is_empty()));
    let kept = &world.nodes[&NEWEST].disk.diverged;
    assert!(kept.iter().any(|file| file.windows(6).any(|bytes| bytes == b"lost-1")), "the diverged records are kept");
    world.kill(NODES[0]);
    assert_eq!(world.read_all(), expected);
}

#[test]
fn a_replica_that_is_ahead_of_the_majority_is_kept_aside_and_refilled() {
    let mut world = restored(|world| write(world, &["lost-1", "lost-2", "lost-3", "lost-4"]));
    write(&mut world, &["b"]);
    rejoin(&mut world, 5, &["a", "b"]);

    restart_all(&mut world);
    assert_eq!(world.metric(NEWEST, "kauri_given_up_offsets"), 4, "a restart does not end the alert");
    let disk = &mut world.nodes.get_mut(&NEWEST).unwrap().disk;
    for file in disk.files().filter(|file| matches!(file, FileName::Diverged(_))).collect::<Vec<_>>() {
        disk.run(DiskAction::Remove { file }).unwrap();
    }
    world.run_until("the alert ends", |world| world.metric(NEWEST, "kauri_diverged_replicas") == 0);
}

#[test]
fn a_diverged_replica_takes_its_records_out_of_the_wal() {
    let mut world = restored(|world| {
        world.write_heavily(30);
        write(world, &["lost-1"]);
        assert!(world.has_references(NEWEST));
    });
    write(&mut world, &["b"]);
    rejoin(&mut world, 32, &["a", "b"]);
    let kept = world.nodes[&NEWEST].disk.diverged.concat();
    for fill in 24..30 {
        assert!(
            kept.chunks(100_000).filter(|chunk| *chunk == vec![fill; 100_000]).count() >= 8,
            "batch {fill} is kept"
        );
    }
}

#[test]
fn entries_with_equal_indexes_and_terms_are_told_apart_even_after_compaction() {
    for is_compacted in [false, true] {
        let position = |world: &World| world.groups(NODES[0]).get(&GROUP).map(|group| (group.term, group.last));
        let mut lost = None;
        let mut world = restored(|world| {
            // Run the same election that will follow the restore, so that the terms match.
            NODES.into_iter().for_each(|node| world.kill(node));
            NODES[..2].iter().for_each(|node| world.start(*node));
            world.run_for(3 * SECOND);
            write(world, &["lost-1"]);
            world.start(NEWEST);
            world.run_for(SECOND);
            assert_eq!(world.groups(NEWEST)[&GROUP].next_offset.0, 2);
            lost = position(world);
        });
        write(&mut world, &["kept-1"]);
        assert_eq!(position(&world), lost, "both logs end at the same index and term");
        write(&mut world, &["b"]);
        for node in NODES[..2].iter().filter(|_| is_compacted) {
            world
                .nodes
                .get_mut(node)
                .unwrap()
                .shard
                .as_mut()
                .unwrap()
                .broker_mut()
                .unwrap()
                .replicas
                .compact_group(GROUP);
        }
        // The groups hibernate.
        world.run_for(10 * SECOND);
        rejoin(&mut world, 2, &["a", "kept-1", "b"]);
        assert_eq!(given_up(&world, NEWEST, GroupId::METADATA).len(), 1);
    }
}

#[test]
fn unapplied_records_of_a_diverged_replica_are_reported_and_kept() {
    let mut world = restored(|world| {
        // Restart the node so that it is a follower.
        world.kill(NEWEST);
        write(world, &["lost-1"]);
        world.start(NEWEST);
        world.run_for(SECOND);
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&["lost-2", "lost-3"])).error_code, ErrorCode::None);
    });
    rejoin(&mut world, 4, &["a"]);
    let disk = &world.nodes[&NEWEST].disk;
    let rest = disk.files().find(|file| matches!(file, FileName::Diverged(it) if it.group == GROUP)).unwrap();
    assert!(disk.content(rest).windows(6).any(|bytes| bytes == b"lost-3"));
}

#[test]
fn follower_never_serves_diverged_records() {
    let mut world = restored(|world| write(world, &["lost-1"]));
    write(&mut world, &["b"]);
    world.start(NEWEST);
    world.run_until("it follows", |world| world.groups(NEWEST).get(&GROUP).is_some_and(|it| it.leader.is_some()));
    let request = FetchRequest { rack_id: "rack-3".into(), ..fetch_request(1, 0, 0) };
    let served = (0..200).find_map(|_| {
        let connection = world.connect(NEWEST);
        let data = only_data(world.call(connection, &request, 12));
        world.run_for(SECOND / 20);
        (data.error_code == ErrorCode::None).then(|| values_of(&data)).filter(|values| !values.is_empty())
    });
    assert_eq!(served.unwrap(), ["b"]);
}

#[test]
fn without_a_majority_the_partition_stops_although_the_old_history_has_the_higher_term() {
    let mut world = restored(|world| {
        (0..4).for_each(|_| restart_all(world));
        write(world, &["lost-1"]);
    });
    write(&mut world, &["b"]);
    world.kill(NODES[0]);
    world.start(NEWEST);
    world.run_for(20 * SECOND);
    assert_eq!(world.leader(GROUP), None);
    assert!(world.inspect(NEWEST).conflicting.contains(&GROUP));
    assert!(NODES[1..].iter().all(|node| world.inspect(*node).given_up.is_empty()));

    world.kill(NEWEST);
    world.start(NODES[0]);
    rejoin(&mut world, 2, &["a", "b"]);
    assert!(NODES[1..].iter().all(|node| world.inspect(*node).conflicting.is_empty()));
}

#[test]
fn first_record_after_a_restore_survives_before_followers_learn_its_commit() {
    // Hold elections without writing records. The first of these Raft terms is reused after the restore.
    let mut world = restored(|world| {
        NODES.into_iter().for_each(|node| world.kill(node));
        NODES[..2].iter().for_each(|node| world.start(*node));
        world.run_for(3 * SECOND);
        (0..2).for_each(|_| restart_all(world));
        write(world, &["lost-1"]);
    });
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["b"])).error_code, ErrorCode::None);
    world.kill(leader);
    world.start(NEWEST);
    world.run_for(15 * SECOND);
    world.kill(NEWEST);
    world.start(leader);
    rejoin(&mut world, 2, &["a", "b"]);
}

#[test]
fn a_crash_at_any_step_loses_no_file_and_ends_with_a_new_replica() {
    for steps in 0..16 {
        let mut world = restored(|world| write(world, &["lost-1"]));
        world.start(NEWEST);
        world.step_until("it stops", |world| {
            !world.groups(NEWEST).is_empty() && !given_up(world, NEWEST, GROUP).is_empty()
        });
        (0..steps).for_each(|_| world.step(NEWEST));
        world.kill(NEWEST);
        rejoin(&mut world, 2, &["a"]);
    }
}

#[test]
fn reused_group_id_does_not_inherit_a_replica() {
    let (reused, forgotten) = (GroupId(GROUP.0 + 1), GroupId(GROUP.0 + 2));
    let mut world = restored(|world| {
        world.create_topics(NEWEST, &["lost"], 2, 3);
        write(world, &["lost-1"]);
    });
    assert_eq!(world.create_topics(NODES[0], &["new"], 1, 3).topics[0].error_code, ErrorCode::None);
    rejoin(&mut world, 2, &["a"]);
    world.run_until_led(reused);
    assert_eq!(world.groups(NEWEST)[&reused].topic, world.groups(NODES[1])[&reused].topic);
    assert!(!world.groups(NEWEST).contains_key(&forgotten));
    assert_eq!([reused, forgotten].map(|group| given_up(&world, NEWEST, group).len()), [1, 1]);
}

#[test]
fn producer_ids_issued_after_the_backup_are_not_reused() {
    let ids = |world: &mut World, nodes: &[NodeId]| -> Vec<i64> {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        let id = |node: &NodeId| {
            let connection = world.connect(*node);
            world.call(connection, &request, 4).producer_id
        };
        nodes.iter().map(id).collect()
    };
    let mut lost = Vec::new();
    let mut world = restored(|world| {
        restart_all(world);
        lost = ids(world, &NODES);
    });
    let new = ids(&mut world, &NODES[..2]);
    assert!(new.iter().min() > lost.iter().max(), "new ids {new:?} must exceed the lost ids {lost:?}");
}

#[test]
fn a_copy_from_before_several_starts_registers_and_catches_up() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let copy = world.nodes[&NODES[0]].disk.clone();
    (0..3).for_each(|_| restart_all(&mut world));
    write(&mut world, &["a"]);
    let boot = world.inspect(NODES[0]).boot;
    world.nodes.get_mut(&NODES[0]).unwrap().disk = copy;
    restart_all(&mut world);
    world.run_until_equal(GROUP);
    assert!(world.inspect(NODES[0]).boot > boot);
    assert_eq!(world.read_all(), ["a"]);
    assert!(NODES.iter().all(|node| world.inspect(*node).given_up.is_empty()));
}

/// Writes batches that a snapshot transfer fetches one by one, and compacts the Raft logs of nodes 1 and 2.
fn write_and_compact(world: &mut World, content: u8) {
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    for _ in 0..5 {
        assert_eq!(world.produce(connection, batch_of_bytes(600_000, content)).error_code, ErrorCode::None);
    }
    world.run_for(2 * SECOND);
    NODES[..2].iter().for_each(|node| world.compact_on(*node, GROUP));
}

/// Restores nodes 1 and 2 during a snapshot transfer to [`NEWEST`]. That node is left with record batches that the
/// restore discarded, but without their Raft entries.
fn restored_during_transfer(has_checkpoint: bool) -> World {
    restored(|world| {
        world.kill(NEWEST);
        write_and_compact(world, 1);
        world.start(NEWEST);
        let stored = |world: &World| Some(world.groups(NEWEST).get(&GROUP)?.content?.next_offset.0);
        world.step_until("the transfer is under way", |world| stored(world) >= Some(3));
        NODES[..2].iter().for_each(|node| world.kill(*node));
        world.run_for(2 * SECOND);
        assert_eq!(world.groups(NEWEST)[&GROUP].next_offset.0, 1);
        if has_checkpoint {
            world.input(NEWEST, Input::Shutdown);
            world.run_until("it stops", |world| world.nodes[&NEWEST].exit.is_some());
        }
    })
}

fn assert_newest_is_refilled(world: &mut World) {
    world.run_for(10 * SECOND);
    assert_eq!(world.nodes[&NEWEST].exit, None);
    world.run_until_refilled(GROUP, 3);
    assert_eq!(NODES.map(|node| given_up(world, node, GROUP).len()), [0, 0, 1]);
}

#[test]
fn a_transfer_does_not_resume_after_batches_of_the_lost_history() {
    for has_checkpoint in [true, false] {
        let mut world = restored_during_transfer(has_checkpoint);
        write_and_compact(&mut world, 2);
        world.start(NEWEST);
        assert_newest_is_refilled(&mut world);
    }
}

#[test]
fn entries_are_not_applied_over_fetched_batches_of_the_lost_history() {
    for has_checkpoint in [true, false] {
        let mut world = restored_during_transfer(has_checkpoint);
        write(&mut world, &["b"]);
        world.start(NEWEST);
        assert_newest_is_refilled(&mut world);
        world.kill(NODES[0]);
        assert_eq!(world.read_all(), ["a", "b"]);
    }
}

#[test]
fn a_replica_with_fetched_batches_of_the_lost_history_completes_no_majority() {
    let mut world = restored_during_transfer(true);
    world.kill(NODES[0]);
    world.run_for(5 * SECOND);
    world.start(NEWEST);
    world.run_for(20 * SECOND);
    assert_eq!(world.leader(GROUP), None);
    assert!(world.inspect(NODES[1]).conflicting.contains(&GROUP));
    world.start(NODES[0]);
    assert_newest_is_refilled(&mut world);
}

/// A partition with one replica, and its node. The coordinators will have three replicas.
fn single_replica() -> (World, NodeId) {
    let mut world = World::formed_with(3, |config| config.coordinator_partitions = 1);
    let leader = world.create_topic(1);
    (world, leader)
}

/// Runs `lost`, then rolls back the metadata and the coordinators, but not the partition on `leader`.
fn restore_others(world: &mut World, leader: NodeId, lost: impl FnOnce(&mut World)) {
    let others = NODES.into_iter().filter(|node| *node != leader);
    let copies: Vec<(NodeId, Disk)> = others.map(|node| (node, world.nodes[&node].disk.clone())).collect();
    lost(world);
    NODES.into_iter().for_each(|node| world.kill(node));
    for (node, copy) in copies {
        world.nodes.get_mut(&node).unwrap().disk = copy;
        world.start(node);
    }
    world.run_for(5 * SECOND);
    world.start(leader);
    world.run_for(5 * SECOND);
}

/// One instance of the application with the transactional id "t".
struct Producer {
    identity: (i64, i16),
    partition: ConnectionId,
    coordinator: ConnectionId,
}

impl Producer {
    fn start(world: &mut World, leader: NodeId) -> Self {
        let partition = world.connect(leader);
        let request = FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() };
        let coordinator = NodeId(world.call(partition, &request, 3).node_id);
        let coordinator = world.connect(coordinator);
        let started = world.call(coordinator, &transactions::init(30_000), 4);
        assert_eq!(started.error_code, ErrorCode::None);
        Self { identity: (started.producer_id, started.producer_epoch), partition, coordinator }
    }

    /// Writes this producer's first record and returns its offset if acknowledged. Retries a retriable error once.
    fn write(&self, world: &mut World, value: &str) -> Option<i64> {
        let mut send = || only_part(world.call(self.partition, &transactions::produce(self.identity, 0, value), 12));
        let response = Some(send()).filter(|first| !first.error_code.is_retriable()).unwrap_or_else(send);
        (response.error_code == ErrorCode::None).then_some(response.base_offset)
    }

    /// From version 5 on, EndTxn raises the epoch.
    fn commit(&self, world: &mut World, version: i16) {
        let request = transactions::end(self.identity, true);
        assert_eq!(world.call(self.coordinator, &request, version).error_code, ErrorCode::None);
        world.run_for(SECOND);
    }

    /// Starts an instance and tries to commit one record. Returns the producer id and offset on success.
    fn run(world: &mut World, leader: NodeId) -> Option<(i64, i64)> {
        let producer = Self::start(world, leader);
        let offset = producer.write(world, "a")?;
        producer.commit(world, 5);
        Some((producer.identity.0, offset))
    }
}

/// Asserts that the partition ends at `end`, with no open transaction, and with aborted ones starting at `aborted`.
fn assert_stable(world: &mut World, leader: NodeId, end: i64, aborted: &[i64]) {
    let consumer = world.connect(leader);
    let data = only_data(world.call(consumer, &FetchRequest { isolation_level: 1, ..fetch_request(0, 0, 0) }, 12));
    assert_eq!((data.last_stable_offset, data.high_watermark), (end, end));
    assert_eq!(data.aborted_transactions.iter().flatten().map(|it| it.first_offset).collect::<Vec<_>>(), aborted);
}

/// Runs `lost`, which writes offset 0, then rolls the coordinator back. One of the next two producers must commit.
fn assert_next_record_is_stored(aborted: &[i64], lost: impl FnOnce(&mut World, NodeId, Producer)) {
    let (mut world, leader) = single_replica();
    let producer = Producer::start(&mut world, leader);
    restore_others(&mut world, leader, |world| lost(world, leader, producer));
    let (_, offset) = (0..2).find_map(|_| Producer::run(&mut world, leader)).unwrap();
    assert_eq!(offset, 2, "the record follows the marker of the lost transaction");
    assert_stable(&mut world, leader, 4, aborted);
}

#[test]
fn reused_epoch_does_not_deduplicate_against_an_open_transaction() {
    assert_next_record_is_stored(&[0], |world, leader, _| {
        Producer::start(world, leader).write(world, "lost").unwrap();
    });
}

#[test]
fn reused_epoch_does_not_deduplicate_against_an_ended_transaction() {
    assert_next_record_is_stored(&[], |world, leader, _| {
        let producer = Producer::start(world, leader);
        producer.write(world, "lost").unwrap();
        producer.commit(world, 4);
    });
}

#[test]
fn a_new_instance_does_not_continue_a_transaction_that_the_coordinator_lost() {
    assert_next_record_is_stored(&[0], |world, _, producer| {
        producer.write(world, "lost").unwrap();
    });
}

#[test]
fn a_transaction_that_the_coordinator_lost_does_not_get_the_result_of_a_later_one() {
    let (mut world, leader) = single_replica();
    let old = Producer::start(&mut world, leader);
    restore_others(&mut world, leader, |world| assert_eq!(old.write(world, "lost"), Some(0)));
    let new = Producer::start(&mut world, leader);
    world.call(new.coordinator, &transactions::add_partition(new.identity), 3);
    new.commit(&mut world, 4);
    world.run_for(12 * SECOND);
    assert_stable(&mut world, leader, 2, &[0]);
}

#[test]
fn a_transaction_is_aborted_if_the_metadata_has_lost_its_coordinator() {
    for is_group_id_reused in [false, true] {
        let (mut world, leader) = single_replica();
        restore_others(&mut world, leader, |world| {
            Producer::start(world, leader).write(world, "lost").unwrap();
        });
        if is_group_id_reused {
            assert_eq!(world.create_topics(leader, &["new"], 1, 3).topics[0].error_code, ErrorCode::None);
        }
        world.run_for(12 * SECOND);
        assert_stable(&mut world, leader, 2, &[0]);
    }
}

#[test]
fn a_transactional_id_gets_a_new_producer_id_if_its_coordinator_is_older_than_a_partition() {
    let (mut world, leader) = single_replica();
    let run = |world: &mut World| {
        world.run_for(5 * SECOND);
        Producer::run(world, leader).map(|(id, _)| id)
    };
    let before = run(&mut world).unwrap();
    restore_others(&mut world, leader, |world| (0..5).for_each(|_| assert_eq!(run(world), Some(before))));
    assert_eq!(run(&mut world), None, "the partition knows later epochs");
    assert!(run(&mut world).is_some_and(|id| id != before));
}

#[test]
fn a_transaction_whose_marker_was_lost_in_a_restore_ends_soon() {
    let (mut world, leader) = single_replica();
    let producer = Producer::start(&mut world, leader);
    producer.write(&mut world, "a").unwrap();
    let copy = world.nodes[&leader].disk.clone();
    producer.commit(&mut world, 5);
    world.nodes.get_mut(&leader).unwrap().disk = copy;
    restart_all(&mut world);
    world.run_for(12 * SECOND);
    assert_stable(&mut world, leader, 2, &[]);
}
