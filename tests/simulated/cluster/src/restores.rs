//! `kauri recover` over snapshots of all disks that were taken at different times.

use std::time::Duration;

use kauri_core::{
    disaster_recovery::Plan,
    ids::{GroupId, NodeId, Offset},
};
use kauri_protocol::{error::ErrorCode, messages::init_producer_id::InitProducerIdRequest};

use super::{
    client::*,
    disk::Disk,
    recover::{NODES, carry_out_plan, plan, recover},
    world::World,
};

fn write(world: &mut World, value: &str) {
    world.run_for(Duration::from_secs(5));
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
}

fn snapshot(world: &mut World, node: NodeId) -> Disk {
    // Wait until followers have learned the commit index from a heartbeat and persisted it.
    world.run_for(Duration::from_secs(2));
    world.nodes[&node].disk.clone()
}

fn restore(world: &mut World, snapshots: &[Disk; 3]) {
    for (node, disk) in NODES.into_iter().zip(snapshots) {
        world.kill(node);
        world.nodes.get_mut(&node).unwrap().disk = disk.clone();
    }
}

/// Takes disk snapshots in which node N has records 1 to N.
fn staggered() -> (World, [Disk; 3]) {
    let mut world = World::formed(3);
    world.create_topic(3);
    let snapshots = NODES.map(|node| {
        write(&mut world, &node.to_string());
        snapshot(&mut world, node)
    });
    (world, snapshots)
}

/// Starts the nodes, node 3 last. Asserts that all replicate node 3's records and can continue without it.
fn assert_continues_from_node_3(world: &mut World, records: &[&str]) {
    NODES[..2].iter().for_each(|node| world.start(*node));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.leader(GROUP), None, "the nodes restored from older copies elect no leader");
    world.start(NODES[2]);
    write(world, "after");
    world.run_until_three_vote(GroupId::METADATA);
    world.run_until_three_vote(GROUP);
    world.kill(NODES[2]);
    assert_eq!(world.read_all(), [records, &["after"]].concat());
}

#[test]
fn the_newest_snapshot_continues_and_the_others_keep_their_replicas() {
    let (mut world, snapshots) = staggered();
    let replica = world.groups(NODES[0])[&GROUP].replica;
    restore(&mut world, &snapshots);
    let (_, before) = plan(&mut world, &NODES);
    assert!(before.is_restore(), "{before:?}");
    assert_eq!(before.offsets(GROUP).unwrap().end, Offset(3));
    recover(&mut world, &NODES, usize::MAX).unwrap();
    assert!(!plan(&mut world, &NODES).1.is_needed());
    assert_continues_from_node_3(&mut world, &["1", "2", "3"]);
    assert_eq!(world.groups(NODES[0])[&GROUP].replica, replica);
}

#[test]
fn an_interrupted_restore_is_finished_by_the_same_command() {
    let (mut world, snapshots) = staggered();
    restore(&mut world, &snapshots);
    let operations = recover(&mut world, &NODES, usize::MAX).unwrap();
    for moment in (0..operations).step_by(operations / 12) {
        restore(&mut world, &snapshots);
        assert!(recover(&mut world, &NODES, moment).is_err());
        recover(&mut world, &NODES, usize::MAX).unwrap();
        assert_continues_from_node_3(&mut world, &["1", "2", "3"]);
    }
}

#[test]
fn a_topic_that_only_the_newest_snapshot_has_is_kept() {
    let mut world = World::formed(3);
    let [first, second] = [NODES[0], NODES[1]].map(|node| snapshot(&mut world, node));
    world.create_topic(3);
    write(&mut world, "new");
    let third = snapshot(&mut world, NODES[2]);
    restore(&mut world, &[first, second, third]);
    recover(&mut world, &NODES, usize::MAX).unwrap();
    assert_continues_from_node_3(&mut world, &["new"]);
}

#[test]
fn diverged_copy_is_replaced() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let common = NODES.map(|node| snapshot(&mut world, node));
    // Make the diverged logs longer than the logs that must survive, in the metadata group too.
    for name in ["a", "b", "c", "d", "e", "f"] {
        world.create_topics(NODES[0], &[name], 1, 3);
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch(&["lost"])).error_code, ErrorCode::None);
    }
    let first = snapshot(&mut world, NODES[0]);
    restore(&mut world, &common);
    NODES.into_iter().for_each(|node| world.start(node));
    write(&mut world, "kept");
    world.create_topics(NODES[2], &["reuses-a-group-id"], 1, 3);
    let third = snapshot(&mut world, NODES[2]);
    restore(&mut world, &[first, common[1].clone(), third]);
    let (_, before) = plan(&mut world, &NODES);
    assert!(before.sole_voters().take(2).all(|(_, sole)| sole.diverged == [0]), "{before:?}");
    recover(&mut world, &NODES, usize::MAX).unwrap();
    assert_continues_from_node_3(&mut world, &["kept"]);
    assert!(world.metric(NODES[0], "kauri_diverged_replicas") >= 2);
    world.start(NODES[2]);
    world.run_until_three_vote(GroupId(2));
    assert_eq!(world.metadata(NODES[0], &[]).topics.len(), 2);
}

/// Disk snapshots of an idle cluster look like an ordinary shutdown, so the operator must declare the restore.
#[test]
fn producer_ids_from_after_the_snapshots_are_not_given_out_again() {
    let mut world = World::formed(3);
    let snapshots = NODES.map(|node| snapshot(&mut world, node));
    let ids_after_start = |world: &mut World| {
        NODES.into_iter().for_each(|node| world.start(node));
        world.run_until_three_vote(GroupId::METADATA);
        NODES.map(|node| {
            let connection = world.connect(node);
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            world.call(connection, &request, 2).producer_id
        })
    };
    restore(&mut world, &snapshots);
    let lost = ids_after_start(&mut world);
    restore(&mut world, &snapshots);
    let (directories, unaware) = plan(&mut world, &NODES);
    assert!(!unaware.is_needed());
    carry_out_plan(&mut world, &NODES, &directories, &Plan::restored(&directories).unwrap(), usize::MAX).unwrap();
    assert!(ids_after_start(&mut world).iter().min() > lost.iter().max());
}
