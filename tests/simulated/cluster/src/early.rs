//! Tests of responses from a node whose cluster metadata is not loaded yet or may be stale.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{ApiVersionsRequest, MetadataRequest, metadata::MetadataRequestTopic},
    wire::Str,
};

use super::{
    client::{TOPIC, create_request},
    world::World,
};
use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    limits::{METADATA_TIMEOUT, START_WAIT_MAX},
    replication::group::Role,
};

const LATER: &str = "later";

fn metadata_request(names: &[&str]) -> MetadataRequest {
    let requested = |name: &&str| MetadataRequestTopic { name: Some(Str::from(*name)), ..Default::default() };
    let topics = Some(names.iter().map(requested).collect());
    MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() }
}

impl World {
    fn send_metadata(&mut self, node: NodeId, names: &[&str]) -> ConnectionId {
        let connection = self.connect(node);
        self.send(connection, &metadata_request(names), 12);
        connection
    }

    /// Returns each topic's error code in the node's Metadata response.
    fn errors(&mut self, node: NodeId, names: &[&str]) -> Vec<ErrorCode> {
        let connection = self.send_metadata(node, names);
        let response = self.wait::<MetadataRequest>(connection);
        response.topics.iter().map(|topic| topic.error_code).collect()
    }
}

#[test]
fn wiped_node_serves_no_metadata_before_catching_up() {
    let mut world = World::formed(3);
    let victim = world.create_topic(3);
    world.isolate(victim);
    world.wipe(victim);
    let connection = world.send_metadata(victim, &[TOPIC]);
    world.run_for(START_WAIT_MAX / 2);
    assert!(!world.has_response(connection) && !world.clients[&connection].closed, "the request waits");
    world.run_for(START_WAIT_MAX);
    assert!(!world.has_response(connection) && world.clients[&connection].closed, "the client is disconnected");

    let connection = world.connect(victim);
    assert_eq!(world.call(connection, &ApiVersionsRequest::default(), 2).error_code, ErrorCode::None);
    world.send(connection, &metadata_request(&[TOPIC]), 12);
    world.run_for(METADATA_TIMEOUT * 2);
    assert!(!world.has_response(connection) && world.clients[&connection].closed, "no metadata is stored");

    world.cuts.clear();
    world.run_until_formed();
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.errors(victim, &[TOPIC, LATER]), [ErrorCode::None, ErrorCode::UnknownTopicOrPartition]);
}

#[test]
fn isolated_node_serves_stale_metadata_but_never_reports_unknown_topics() {
    let mut world = World::formed_with(3, |config| config.checkpoint_interval = Duration::from_secs(5));
    let victim = world.create_topic(3);
    // Wait for a checkpoint: an isolated node cannot tell whether later entries are committed.
    world.run_for(Duration::from_secs(12));
    world.kill(victim);
    let other = *world.nodes.keys().find(|node| **node != victim).unwrap();
    let connection = world.connect(other);
    let created = world.call(connection, &create_request(&[LATER], 1, 1), 7);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    world.isolate(victim);
    world.start(victim);
    world.run_for(METADATA_TIMEOUT + Duration::from_secs(1));
    assert_eq!(world.errors(victim, &[TOPIC, LATER]), [ErrorCode::None, ErrorCode::LeaderNotAvailable]);

    world.cuts.clear();
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.errors(victim, &[TOPIC, LATER]), [ErrorCode::None; 2]);
}

#[test]
fn deposed_controller_never_reports_unknown_topics() {
    let mut world = World::formed(3);
    let replaced = world.run_until_led(GroupId::METADATA);
    world.isolate(replaced);
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != replaced).collect();
    world.run_until("the others have a leader", |world| {
        others.iter().any(|node| world.groups(*node)[&GroupId::METADATA].role == Role::Leader)
    });
    let connection = world.connect(others[0]);
    let created = world.call(connection, &create_request(&[LATER], 1, 3), 7);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    assert_eq!(world.groups(replaced)[&GroupId::METADATA].role, Role::Leader, "the deposed leader acts as leader");
    assert_eq!(world.errors(replaced, &[LATER]), [ErrorCode::LeaderNotAvailable]);
    assert_eq!(world.errors(others[1], &[LATER, "never"]), [ErrorCode::None, ErrorCode::UnknownTopicOrPartition]);

    world.cuts.clear();
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.errors(replaced, &[LATER, "never"]), [ErrorCode::None, ErrorCode::UnknownTopicOrPartition]);
    world.assert_nothing_waits();
}

#[test]
fn a_new_cluster_serves_without_waiting_for_a_timer() {
    for nodes in [1, 2, 3, 5] {
        let mut world = World::new(nodes);
        let began = world.clocks().monotonic;
        world.run_until_formed();
        let took = world.clocks().monotonic.since(began);
        assert!(took < kauri_core::limits::TICK, "{nodes} nodes took {took:?}");
    }
}
