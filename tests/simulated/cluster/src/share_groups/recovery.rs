//! Delivery state after `kauri recover`, which may take different entries from a coordinator and from a partition.

use std::time::Duration;

use kauri_core::ids::{GroupId, NodeId};
use kauri_protocol::{
    error::ErrorCode,
    messages::{ListGroupsRequest, share_acknowledge::ACKNOWLEDGE_ACCEPT as ACCEPT},
};

use super::{COORDINATOR, NAME, Session, coordinate, heartbeat_request, prepared, queue, small, start_and_lag, write};
use crate::{
    client::GROUP,
    recover::{NODES, recover},
    world::World,
};

/// Returns a node that gets no more entries of `group`. It still follows the other one of partition and coordinator.
fn cut_off_from(world: &mut World, group: GroupId) -> NodeId {
    world.run_for(Duration::from_secs(1));
    let leaders = [GROUP, COORDINATOR].map(|group| world.run_until_led(group));
    assert_ne!(leaders[0], leaders[1]);
    let node = NODES.into_iter().find(|node| !leaders.contains(node)).unwrap();
    // A coordinator must reach the controller to start a group.
    while world.run_until_led(GroupId::METADATA) == node {
        world.kill(node);
        world.run_for(Duration::from_secs(5));
        world.start(node);
        world.run_for(Duration::from_secs(5));
    }
    world.cut(node, world.leader(group).unwrap());
    node
}

fn recover_from(world: &mut World, survivor: NodeId) {
    world.settle();
    NODES.into_iter().for_each(|node| world.kill(node));
    world.cuts.clear();
    recover(world, &[survivor], usize::MAX).unwrap();
    world.start(survivor);
    world.run_for(Duration::from_secs(1));
}

fn join(world: &mut World) {
    assert_eq!(coordinate(world, &heartbeat_request(NAME, "a", 0)).error_code, ErrorCode::None);
}

#[test]
fn new_records_at_the_offsets_of_lost_ones_are_delivered() {
    let mut world = queue(3, &[], &[4]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    session.acknowledge(&mut world, &[(0, 1, ACCEPT)]);
    let survivor = cut_off_from(&mut world, GROUP);
    write(&mut world, 6);
    session.fetch(&mut world, 500);
    assert_eq!(session.acknowledge(&mut world, &[(2, 9, ACCEPT)]), ErrorCode::None);
    recover_from(&mut world, survivor);
    write(&mut world, 3);
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(2, 6, 1)]);
}

#[test]
fn partition_that_has_lost_the_group_starts_at_its_first_record() {
    let mut world = prepared(World::formed_with(3, small), &[]);
    let survivor = cut_off_from(&mut world, GROUP);
    join(&mut world);
    recover_from(&mut world, survivor);
    write(&mut world, 3);
    assert_eq!(start_and_lag(&mut world), (-1, -1));
    world.run_for(Duration::from_secs(10));
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(0, 2, 1)]);
}

#[test]
fn coordinator_that_has_lost_the_group_keeps_the_state_of_the_partition() {
    let mut world = prepared(World::formed_with(3, small), &[]);
    write(&mut world, 2);
    let survivor = cut_off_from(&mut world, COORDINATOR);
    join(&mut world);
    write(&mut world, 3);
    recover_from(&mut world, survivor);
    assert_eq!(coordinate(&mut world, &ListGroupsRequest::default()).groups, []);
    join(&mut world);
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(2, 4, 1)]);
}
