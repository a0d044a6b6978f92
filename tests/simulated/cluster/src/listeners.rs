//! Tests of several listeners: which addresses their clients are told, and what their protocols allow.

use std::time::Duration;

use kauri_core::{
    config::{Listener, NodeConfig, SecurityProtocol},
    ids::NodeId,
    security::{ADMIN, ANONYMOUS, Transport, admin_password},
};
use kauri_protocol::{
    ErrorCode,
    acl::{Operation, Resource},
    messages::{DescribeClusterRequest, FetchRequest, FindCoordinatorRequest, MetadataRequest},
    sasl::Secret,
};

use super::{
    access::allow,
    client::*,
    logins::{NODE, SCRAM, password_request, secure},
    world::World,
};

const OUTSIDE: usize = 1;
/// A listener that only the nodes 1 and 2 have.
const PARTIAL: usize = 2;
const WITHOUT: NodeId = NodeId(3);

fn listeners(config: &mut NodeConfig) {
    let node = config.node;
    let names = if node == WITHOUT { &["outside"][..] } else { &["outside", "partial"] };
    let listener = |name: &&str| Listener::new(name, format!("{name}{node}:9094").parse().unwrap());
    config.listeners.extend(names.iter().map(listener));
    config.rack = Some(format!("rack-{node}"));
    config.coordinator_partitions = 3;
}

fn find_coordinators() -> FindCoordinatorRequest {
    let coordinator_keys = ["a", "b", "c"].map(Into::into).into();
    FindCoordinatorRequest { coordinator_keys, ..Default::default() }
}

#[test]
fn every_response_names_the_addresses_of_the_clients_listener() {
    let mut world = World::formed_with(3, listeners);
    let leader = world.create_topic(3);
    let follower = NodeId(leader.0 % 3 + 1);
    for (listener, host, port) in [(0, "host", 9092), (OUTSIDE, "outside", 9094)] {
        world.listener = listener;
        let connection = world.connect(follower);
        let metadata = world.metadata(follower, &[TOPIC]);
        let mut fetch = fetch_request(0, 0, 0);
        (fetch.topics[0].topic, fetch.topics[0].topic_id) = (Default::default(), metadata.topics[0].topic_id);

        let mut listed: Vec<_> = metadata.brokers.into_iter().map(|it| (it.node_id, it.host, it.port)).collect();
        let cluster = world.call(connection, &DescribeClusterRequest::default(), 2);
        listed.extend(cluster.brokers.into_iter().map(|it| (it.broker_id, it.host, it.port)));
        let found = world.call(connection, &find_coordinators(), 4);
        listed.extend(found.coordinators.into_iter().map(|it| (it.node_id, it.host, it.port)));
        for node in world.call(connection, &quorum_request("__cluster_metadata"), 2).nodes {
            listed.extend(node.listeners.into_iter().map(|it| (node.node_id, it.host, it.port.into())));
        }
        let mut hints = world.call(connection, &produce_request(-1, batch(&["a"])), 10).node_endpoints;
        hints.extend(world.call(connection, &fetch, 16).node_endpoints);
        listed.extend(hints.into_iter().map(|it| (it.node_id, it.host, it.port)));

        assert_eq!(listed.len(), 4 * 3 + 2);
        for (node, listed_host, listed_port) in listed {
            assert_eq!((listed_host.to_string(), listed_port), (format!("{host}{node}"), port));
        }
    }
}

#[test]
fn a_node_without_the_listener_is_hidden_as_in_kafka() {
    let mut world = World::formed_with(3, listeners);
    assert_eq!(world.create_topics(NODE, &[TOPIC], 3, 3).topics[0].error_code, ErrorCode::None);
    let complete = world.connect(NODE);
    world.call(complete, &find_coordinators(), 4);
    // Preferred leaders take over, so that every node leads one partition of each topic.
    world.run_for(Duration::from_secs(10));
    let leaders: Vec<i32> = world.metadata(NODE, &[TOPIC]).topics[0].partitions.iter().map(|it| it.leader_id).collect();
    let hidden = leaders.iter().position(|leader| *leader == WITHOUT.0).unwrap();

    world.listener = PARTIAL;
    let connection = world.connect(NODE);
    for (version, error) in [(5, ErrorCode::LeaderNotAvailable), (6, ErrorCode::ListenerNotFound)] {
        let all = world.call(connection, &MetadataRequest { topics: None, ..Default::default() }, version);
        assert_eq!(all.brokers.iter().map(|it| &*it.host).collect::<Vec<_>>(), ["partial1", "partial2"]);
        let topic = all.topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC)).unwrap();
        for (index, it) in topic.partitions.iter().enumerate() {
            let expected = if index == hidden { (error, -1) } else { (ErrorCode::None, leaders[index]) };
            assert_eq!((it.error_code, it.leader_id), expected);
            assert_eq!((it.replica_nodes.len(), &it.offline_replicas[..]), (3, &[WITHOUT.0][..]));
        }
    }
    assert_eq!(world.call(connection, &DescribeClusterRequest::default(), 2).brokers.len(), 2);
    let found = world.call(connection, &find_coordinators(), 4).coordinators;
    let errors: Vec<_> = found.iter().map(|it| it.error_code).filter(|code| code.is_error()).collect();
    assert_eq!(errors, [ErrorCode::CoordinatorNotAvailable]);

    let mut fetch = FetchRequest { rack_id: "rack-3".into(), ..fetch_request(0, 0, 0) };
    fetch.topics[0].partitions[0].partition = leaders.iter().position(|leader| *leader == NODE.0).unwrap() as i32;
    assert_eq!(only_data(world.call(complete, &fetch, 12)).preferred_read_replica, WITHOUT.0);
    assert_eq!(only_data(world.call(connection, &fetch, 12)).preferred_read_replica, -1);
}

#[test]
fn a_listener_is_added_by_restarting_one_node_after_the_other() {
    let mut world = World::formed(3);
    world.change_config = listeners;
    for restarted in 1..=3 {
        world.kill(NodeId(restarted));
        world.start(NodeId(restarted));
        world.run_for(Duration::from_secs(5));
        for (listener, count) in [(0, 3), (OUTSIDE, restarted as usize)] {
            world.listener = listener;
            assert_eq!(world.metadata(NODE, &[]).brokers.len(), count);
        }
    }
}

/// Adds the listeners PLAINTEXT, SSL and SASL_PLAINTEXT, at the positions 1 to 3.
fn all_protocols(config: &mut NodeConfig) {
    secure(config);
    for protocol in [SecurityProtocol::Plaintext, SecurityProtocol::Ssl, SecurityProtocol::SaslPlaintext] {
        let listener = Listener::new(protocol.name(), config.advertised().clone());
        config.listeners.push(Listener { protocol: Some(protocol), ..listener });
    }
}

#[test]
fn clients_of_a_listener_without_sasl_are_anonymous_and_subject_to_acls() {
    for (listener, transport) in [(1, Transport::Plaintext), (2, Transport::Tls { user: None })] {
        let mut world = World::secured(1, all_protocols);
        world.create_topic(1);
        world.listener = listener;
        let anonymous = world.connect_by(NODE, transport);
        world.listener = 0;
        assert_eq!(world.produce(anonymous, batch(&["a"])).error_code, ErrorCode::TopicAuthorizationFailed);
        assert_eq!(world.handshake(anonymous, SCRAM.name()).error_code, ErrorCode::IllegalSaslState);
        world.grant(&[allow(ANONYMOUS, Operation::Write, Resource::Topic, TOPIC)]);
        world.run_for(2 * kauri_core::limits::LOGIN_TIMEOUT);
        assert_eq!(world.produce(anonymous, batch(&["a"])).error_code, ErrorCode::None);
    }
}

#[test]
fn sasl_plaintext_needs_a_login_and_carries_no_secret() {
    let mut world = World::secured(1, all_protocols);
    world.create_topic(1);
    (world.listener, world.transport) = (3, Transport::Plaintext);
    let [stranger, plain, administrator] = [(); 3].map(|()| world.connect(NODE));
    world.send(stranger, &MetadataRequest::default(), 12);
    assert_eq!(world.handshake(plain, "PLAIN").error_code, ErrorCode::UnsupportedSaslMechanism);
    assert!(world.clients[&stranger].closed && !world.has_response(stranger));

    world.log_in(administrator, SCRAM, ADMIN, admin_password(&Secret::new("new key")).expose());
    assert_eq!(world.produce(administrator, batch(&["a"])).error_code, ErrorCode::None);
    let response = world.call(administrator, &password_request("bob", "secret"), 0);
    assert_eq!(response.results[0].error_code, ErrorCode::UnacceptableCredential);
}
