//! Tests of restore drills (running copies of data directories beside the live cluster) and of node address changes.
//!
//! Machine 10 + N runs a copy of node N.

use std::time::Duration;

use kauri_core::{
    config::PeerConfig,
    disaster_recovery::{SetClusterIdError, set_cluster_id},
    ids::{ClusterId, GroupId, NodeId, Uuid},
    io::FileName,
    log::identity::Identity,
};
use kauri_protocol::error::ErrorCode;

use super::{
    client::*,
    world::{AddressOverride, World},
};

const LIVE: [i32; 4] = [1, 2, 3, 4];
const A_WHILE: Duration = Duration::from_secs(8);

/// Creates three founding nodes and joins node 4. All have the record "a".
fn live_cluster() -> World {
    let mut world = World::formed(3);
    world.join(NodeId(4));
    world.run_until_formed();
    world.create_topic(4);
    write(&mut world, 1, "a");
    world.run_for(Duration::from_secs(1));
    world
}

/// Configures a node to advertise `machine`, with the given machines in `[[nodes]]` and `join`.
fn addresses(machine: i32, nodes: &[i32], join: &[i32]) -> Option<AddressOverride> {
    let address = |machine: &i32| format!("n{machine}:1");
    let peer = |at: &i32| PeerConfig { node: NodeId(at % 10), address: address(at), voter: join.is_empty() };
    Some(AddressOverride {
        node: NodeId(machine % 10),
        advertised: format!("host{machine}:9092").parse().unwrap(),
        peers: nodes.iter().map(peer).collect(),
        join: join.iter().map(address).collect(),
    })
}

fn copy(world: &mut World, node: i32) {
    let disk = world.nodes[&NodeId(node)].disk.clone();
    world.add_machine(NodeId(10 + node)).disk = disk;
}

fn restart(world: &mut World, machine: i32, addresses: Option<AddressOverride>) {
    world.kill(NodeId(machine));
    world.nodes.get_mut(&NodeId(machine)).unwrap().addresses = addresses;
    world.start(NodeId(machine));
}

fn start_copied_founders(world: &mut World) {
    (11..=13).for_each(|machine| restart(world, machine, addresses(machine, &[11, 12, 13], &[])));
}

/// Returns the machines listed in a Metadata response from `machine`.
fn brokers(world: &mut World, machine: i32) -> Vec<i32> {
    let brokers = world.metadata(NodeId(machine), &[]).brokers;
    brokers.iter().map(|broker| broker.host.as_str()["host".len()..].parse().unwrap()).collect()
}

/// Produces to the leader that `machine` reports.
fn write(world: &mut World, machine: i32, value: &str) {
    let leader = world.metadata(NodeId(machine), &[TOPIC]).topics[0].partitions[0].leader_id;
    let leader = brokers(world, machine).into_iter().find(|machine| machine % 10 == leader).expect("a leader exists");
    let connection = world.connect(NodeId(leader));
    assert_eq!(world.produce(connection, batch(&[value])).error_code, ErrorCode::None);
}

/// Asserts that `machines` form one cluster: all replicate a new record, and serve it after other machines stop.
fn assert_cluster(world: &mut World, machines: &[i32], before: &[&str]) {
    world.run_for(A_WHILE);
    write(world, machines[0], "z");
    world.run_for(Duration::from_secs(1));
    for machine in machines {
        assert_eq!(brokers(world, *machine), machines, "on machine {machine}");
        let content = world.groups(NodeId(*machine)).remove(&GROUP).unwrap().content.unwrap();
        assert_eq!(content.next_offset.0, before.len() as i64 + 1, "on machine {machine}");
    }
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|other| !machines.contains(&other.0)).collect();
    others.into_iter().for_each(|other| world.kill(other));
    world.run_until_equal(GroupId::METADATA);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), [before, &["z"]].concat());
}

fn assert_no_contact(world: &World) {
    let across: Vec<_> = world.dialled.iter().filter(|(from, to)| (from.0 > 10) != (to.0 > 10)).collect();
    assert!(across.is_empty(), "{across:?}");
}

#[test]
fn copies_of_the_founders_leave_a_joined_node_alone() {
    for restarts in [false, true] {
        let mut world = live_cluster();
        (1..=3).for_each(|node| copy(&mut world, node));
        if restarts {
            world.kill(NodeId(4));
        }
        // Start the copied nodes twice: by the second start, their metadata holds their new addresses.
        for _ in 0..2 {
            start_copied_founders(&mut world);
            world.run_for(A_WHILE);
            assert_eq!(brokers(&mut world, 11), [11, 12, 13]);
            write(&mut world, 11, "drill");
        }
        if restarts {
            world.start(NodeId(4));
        }
        assert_cluster(&mut world, &LIVE, &["a"]);
        assert_no_contact(&world);
    }
}

#[test]
fn an_empty_node_that_joins_the_copies_does_not_use_the_live_addresses() {
    let mut world = live_cluster();
    (1..=3).for_each(|node| copy(&mut world, node));
    start_copied_founders(&mut world);
    world.add_machine(NodeId(15));
    for _ in 0..2 {
        restart(&mut world, 15, addresses(15, &[15], &[11]));
        world.run_for(A_WHILE);
        assert_eq!(brokers(&mut world, 15), [11, 12, 13, 15]);
    }
    assert_no_contact(&world);
}

#[test]
fn copies_without_a_controller_advertise_no_live_broker() {
    let mut world = live_cluster();
    (1..=4).for_each(|node| copy(&mut world, node));
    restart(&mut world, 11, addresses(11, &[11, 12, 13], &[]));
    restart(&mut world, 14, addresses(14, &[14], &[11]));
    for machine in [11, 14] {
        world.run_for(A_WHILE);
        assert!(brokers(&mut world, machine).iter().all(|named| *named > 10));
    }
    assert_no_contact(&world);
}

#[test]
fn one_copy_whose_configuration_names_the_live_cluster_does_not_displace_its_original() {
    // Run each copied node once with new addresses, and once with the original's, as a cloned machine would.
    let founder = [(1, addresses(11, &[11, 2, 3], &[])), (1, addresses(1, &[1, 2, 3], &[]))];
    for (node, addresses) in founder.into_iter().chain([(4, addresses(14, &[14], &[2])), (4, addresses(4, &[4], &[2]))])
    {
        let mut world = live_cluster();
        copy(&mut world, node);
        write(&mut world, 1, "b");
        restart(&mut world, 10 + node, addresses);
        // Restart node 2, so that it forgets the original node's process. Then restart the original, so that its boot
        // number equals its copy's.
        for restarted in [2, node] {
            world.run_for(A_WHILE);
            let metadata = world.metadata(NodeId(3), &[TOPIC]);
            assert_eq!(metadata.topics[0].partitions[0].isr_nodes.len(), 4);
            world.kill(NodeId(restarted));
            world.run_for(Duration::from_secs(3));
            world.start(NodeId(restarted));
        }
        assert_cluster(&mut world, &LIVE, &["a", "b"]);
    }
}

#[test]
fn majority_of_copies_cannot_write_to_a_live_peer() {
    let mut world = live_cluster();
    [1, 2, 4].into_iter().for_each(|node| copy(&mut world, node));
    [1, 2].into_iter().for_each(|node| world.kill(NodeId(node)));
    [11, 12].into_iter().for_each(|machine| restart(&mut world, machine, addresses(machine, &[11, 12, 3], &[])));
    restart(&mut world, 14, addresses(14, &[14], &[11]));
    world.run_for(A_WHILE);
    write(&mut world, 11, "drill");
    [1, 2].into_iter().for_each(|node| world.start(NodeId(node)));
    assert_cluster(&mut world, &LIVE, &["a"]);
}

#[test]
fn a_copy_with_a_new_id_is_a_cluster_of_its_own() {
    let mut world = live_cluster();
    (1..=4).for_each(|node| copy(&mut world, node));
    let identity =
        |world: &World, at| Identity::decode(&world.nodes[&NodeId(at)].disk.bytes(FileName::Identity)).unwrap();
    let id = ClusterId(Uuid([7; 16]));
    let mixed = [identity(&world, 11), identity(&World::formed(1), 1)];
    assert_eq!(
        set_cluster_id(&mixed, id, &mut |_, _| panic!("set_cluster_id must not write to disks of mixed clusters")),
        Err(SetClusterIdError::OtherCluster(1))
    );
    // Simulate an interrupted first attempt, which sets a new cluster id in only two data directories.
    for (last, id) in [(12, ClusterId(Uuid([6; 16]))), (14, id)] {
        let identities: Vec<Identity> = (11..=last).map(|machine| identity(&world, machine)).collect();
        let mut disks = |number, action| world.nodes.get_mut(&NodeId(11 + number as i32)).unwrap().disk.run(action);
        set_cluster_id(&identities, id, &mut disks).unwrap();
    }
    // Without a new cluster id, the live cluster would mistake the copy of node 4 for node 4 at a new address.
    world.kill(NodeId(4));
    start_copied_founders(&mut world);
    restart(&mut world, 14, addresses(14, &[14], &[1, 11]));
    world.run_for(A_WHILE);
    assert_eq!(world.metadata(NodeId(14), &[]).cluster_id.unwrap().as_str(), id.to_string());
    assert!(!world.dialled.contains(&(NodeId(1), NodeId(14))));
    assert_cluster(&mut world, &[11, 12, 13, 14], &["a"]);
}

#[test]
fn nodes_move_one_after_the_other() {
    let mut world = live_cluster();
    world.kill(NodeId(4));
    copy(&mut world, 4);
    restart(&mut world, 14, addresses(14, &[14], &[2]));
    assert_cluster(&mut world, &[1, 2, 3, 14], &["a"]);

    world.kill(NodeId(1));
    copy(&mut world, 1);
    for machine in [11, 2, 3] {
        restart(&mut world, machine, addresses(machine, &[11, 2, 3], &[]));
        world.run_for(Duration::from_secs(2));
    }
    assert_cluster(&mut world, &[11, 2, 3, 14], &["a", "z"]);
}

#[test]
fn a_whole_cluster_moves_and_then_needs_no_join_address() {
    let mut world = live_cluster();
    for node in LIVE {
        world.kill(NodeId(node));
        copy(&mut world, node);
    }
    for (join, before) in [(13, &["a"][..]), (1, &["a", "z"])] {
        start_copied_founders(&mut world);
        restart(&mut world, 14, addresses(14, &[14], &[join]));
        assert_cluster(&mut world, &[11, 12, 13, 14], before);
    }
}
