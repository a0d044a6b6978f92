//! Tests of connection limits.

use core::net::IpAddr;
use std::{num::NonZeroU32, time::Duration};

use kauri_protocol::messages::MetadataRequest;

use super::{client, world::World};
use kauri_core::{
    ids::{ConnectionId, NodeId},
    io::{CreditReport, Input},
    limits::CLIENT_IDLE_LOADED_MAX,
};

const CLIENTS_MAX: usize = 500;
const NODE: NodeId = NodeId(1);
const MANY: IpAddr = IpAddr::V4(core::net::Ipv4Addr::new(10, 0, 0, 1));

fn closed(world: &World, connections: &[ConnectionId]) -> Vec<usize> {
    connections.iter().enumerate().filter(|(_, id)| world.clients[id].closed).map(|(index, _)| index).collect()
}

fn measured(world: &World, name: &str) -> f64 {
    let families = world.nodes[&NODE].shard.as_ref().unwrap().measure(world.clocks());
    let family = families.iter().find(|family| family.name == name).expect("the metric exists");
    match family.samples[0].value {
        kauri_core::metrics::Value::Number(number) => number,
        kauri_core::metrics::Value::Times(_) => panic!("{name} is a number"),
    }
}

/// Regression: new clients waited in the listen backlog until they timed out, with no diagnostic.
#[test]
fn one_address_cannot_lock_out_other_clients() {
    let mut world = World::formed_with(1, |config| config.limit_connections(CLIENTS_MAX));
    let first = world.connect_from(NODE, MANY);
    world.run_for(Duration::from_secs(1));
    let taken: Vec<ConnectionId> = (1..CLIENTS_MAX).map(|_| world.connect_from(NODE, MANY)).collect();
    world.run_for(Duration::from_secs(1));
    assert!(!world.clients[&first].closed && closed(&world, &taken).is_empty());

    // No connection from this address has been idle long enough to be evicted.
    let further: Vec<ConnectionId> = (0..1000).map(|_| world.connect_from(NODE, MANY)).collect();
    world.run_for(Duration::from_millis(1));
    assert_eq!(closed(&world, &further).len(), further.len(), "excess connections are closed at once");
    assert!(!world.clients[&first].closed && closed(&world, &taken).is_empty());

    // A client from another address evicts an existing connection.
    let other = world.connect(NODE);
    world.call(other, &MetadataRequest::default(), 12);
    assert!(world.clients[&first].closed, "the longest idle connection is evicted");
    assert!(closed(&world, &taken).is_empty());

    // The first address can connect again once its older connections are idle.
    let active = taken[0];
    world.run_for(CLIENT_IDLE_LOADED_MAX);
    world.call(active, &MetadataRequest::default(), 12);
    let late = world.connect_from(NODE, MANY);
    world.call(late, &MetadataRequest::default(), 12);
    assert_eq!(closed(&world, &taken), [1]);
    assert_eq!(measured(&world, "kauri_connections"), CLIENTS_MAX as f64);
    assert_eq!(measured(&world, "kauri_surplus_connections_total"), 1002.0);
}

#[test]
fn connections_per_address_are_limited() {
    let mut world = World::formed_with(1, |config| config.connections_per_address = NonZeroU32::new(2).unwrap());
    let connections: Vec<ConnectionId> = (0..4).map(|_| world.connect_from(NODE, MANY)).collect();
    let other = world.connect(NODE);
    world.run_for(Duration::from_millis(1));
    assert_eq!(closed(&world, &connections), [2, 3]);
    world.close(connections[0]);
    let next = world.connect_from(NODE, MANY);
    for connection in [next, other] {
        world.call(connection, &MetadataRequest::default(), 12);
    }
}

#[test]
fn a_large_request_behind_a_waiting_fetch_is_read_after_it() {
    let mut world = World::formed(1);
    world.create_topic(1);
    let connection = world.connect(NODE);
    world.send(connection, &client::fetch_request(0, 15_000, 1), 12);
    let exhaust = |world: &mut World, seconds| {
        let received = world.clients[&connection].credit;
        let report = CreditReport::Exhausted { length: 500_000, received, api_key: Some(0) };
        world.input(NODE, Input::ClientCredit { connection, report });
        world.run_for(Duration::from_secs(seconds));
        measured(world, "kauri_request_memory_bytes")
    };
    assert_eq!(exhaust(&mut world, 14), 0.0);
    world.run_for(Duration::from_secs(2));
    assert!(exhaust(&mut world, 1) > 0.0 && !world.clients[&connection].closed);
}

#[test]
fn a_fetch_session_has_one_waiting_request_and_unknown_partitions_do_not_wait_for_long() {
    let mut world = World::formed(1);
    world.create_topic(1);
    let [first, second] = [(); 2].map(|()| world.connect(NODE));
    let fetch = |session_id, session_epoch, wait| kauri_protocol::messages::FetchRequest {
        session_id,
        session_epoch,
        ..client::fetch_request(0, wait, 1)
    };
    let session = world.call(first, &fetch(0, 0, 0), 12).session_id;
    world.send(first, &fetch(session, 1, i32::MAX), 12);
    world.settle();
    let error = world.call(second, &fetch(session, 2, i32::MAX), 12).error_code;
    assert_eq!(error, kauri_protocol::ErrorCode::InvalidFetchSessionEpoch);

    let mut unknown = fetch(0, 0, 0);
    let partition = unknown.topics[0].partitions[0].clone();
    let partitions = (1..2000)
        .map(|index| kauri_protocol::messages::fetch::FetchPartition { partition: index, ..partition.clone() });
    unknown.topics[0].partitions = partitions.collect();
    let session = world.call(second, &unknown, 12).session_id;
    world.send(second, &fetch(session, 1, i32::MAX), 12);
    world.run_for(Duration::from_secs(1));
    assert!(world.has_response(second));
}
