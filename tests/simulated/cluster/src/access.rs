//! Tests of ACLs, their dry-run mode, and quotas.

use std::time::Duration;

use kauri_protocol::{
    acl::{ANY, CLUSTER_NAME, MATCH, Operation, Pattern, Permission, Resource, SUPER_USERS_NAME},
    api::ApiKey,
    error::ErrorCode,
    messages::{
        AlterClientQuotasRequest, CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest, FetchRequest,
        FindCoordinatorRequest, InitProducerIdRequest, MetadataRequest, ProduceRequest,
        alter_client_quotas::{QuotaAlteration, QuotaOperation},
        create_acls::AclCreation,
        delete_acls::DeleteAclsFilter,
        describe_client_quotas::QuotaEntity,
    },
};

use super::{
    client::*,
    hostile,
    logins::{NODE, migrating, password_request, secure},
    transactions,
    world::World,
};
use kauri_core::{
    ids::{GroupId, NodeId},
    metrics::Value,
    security::Transport,
};

pub(super) fn allow(user: &str, operation: Operation, resource: Resource, name: &str) -> AclCreation {
    AclCreation {
        resource_type: resource as i8,
        resource_name: name.into(),
        resource_pattern_type: Pattern::Literal as i8,
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: operation as i8,
        permission_type: Permission::Allow as i8,
    }
}

pub(super) fn all_acls() -> DeleteAclsRequest {
    let filter = DeleteAclsFilter {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    };
    DeleteAclsRequest { filters: vec![filter] }
}

fn acls_of(topic: Option<&str>) -> DescribeAclsRequest {
    DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: topic.map(Into::into),
        pattern_type_filter: MATCH,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    }
}

pub(super) fn quota_request(user: &str, key: &str, value: Option<f64>) -> AlterClientQuotasRequest {
    let entity = vec![QuotaEntity { entity_type: "user".into(), entity_name: Some(user.into()) }];
    let ops = vec![QuotaOperation { key: key.into(), value: value.unwrap_or_default(), remove: value.is_none() }];
    AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false }
}

impl World {
    pub(super) fn grant(&mut self, creations: &[AclCreation]) {
        let connection = self.connect(NODE);
        let response = self.call(connection, &CreateAclsRequest { creations: creations.to_vec() }, 3);
        assert!(response.results.iter().all(|result| result.error_code == ErrorCode::None), "{response:?}");
    }

    fn set_quota(&mut self, user: &str, key: &str, value: Option<f64>) {
        let connection = self.connect(NODE);
        assert_eq!(self.call(connection, &quota_request(user, key, value), 1).entries[0].error_code, ErrorCode::None);
    }

    pub(super) fn audited(&self, outcome: &str) -> f64 {
        let families = self.nodes[&NODE].shard.as_ref().unwrap().measure(self.clocks());
        let family = families.into_iter().find(|family| family.name == "kauri_audit_events_total").unwrap();
        match family.samples.into_iter().find(|sample| sample.labels[0].1 == outcome).unwrap().value {
            Value::Number(number) => number,
            Value::Times(_) => unreachable!("the metric is a counter"),
        }
    }
}

/// Creates a cluster with every kind of resource that a request can name.
fn full_cluster() -> World {
    let mut full = World::secured(1, secure);
    full.create_topic(1);
    let administrator = full.connect(NODE);
    for key_type in [0, 1] {
        full.call(administrator, &FindCoordinatorRequest { key: "t".into(), key_type, ..Default::default() }, 3);
    }
    let started = full.call(administrator, &transactions::init(600_000), 4);
    let producer = (started.producer_id, started.producer_epoch);
    assert_eq!(only_part(full.call(administrator, &transactions::produce(producer, 0, "a"), 12)).base_offset, 0);
    let committed = full.call(administrator, &transactions::offsets(producer, 1), 5);
    assert_eq!(committed.topics[0].partitions[0].error_code, ErrorCode::None);
    full.call(administrator, &password_request("a", "secret"), 0);
    full.set_quota("a", "producer_byte_rate", Some(1.0));
    full.grant(&[allow("a", Operation::All, Resource::Topic, "*"), allow("a", Operation::All, Resource::Group, "*")]);
    full.run_for(A_WHILE);
    full
}

/// An unauthorized user must get identical responses from an empty cluster and a populated one.
#[test]
fn a_user_without_rights_learns_nothing_and_changes_nothing_with_any_api() {
    let (mut empty, mut full) = (World::secured(1, secure), full_cluster());
    // A control cluster that gets no requests. Its log grows too, because an open transaction's age is recorded there.
    let mut untouched = full_cluster();
    let applied = |world: &World| world.groups(NODE).values().map(|group| group.applied).collect::<Vec<_>>();
    let before = applied(&empty);
    for frame in hostile::frames() {
        let api = ApiKey::try_from(i16::from_be_bytes([frame[0], frame[1]])).unwrap();
        let [of_empty, of_full] = [&mut empty, &mut full].map(|world| {
            let connection = world.connect_as(NODE, "nobody");
            world.send_frame(connection, frame.clone());
            world.run_for(Duration::from_millis(5));
            assert_eq!(world.inspect(NODE).outstanding.requests, 0, "{api} left a pending request");
            let client = &world.clients[&connection];
            let seen = (client.received.clone(), client.closed);
            world.close(connection);
            seen
        });
        assert_eq!(of_empty, of_full, "{api} in {frame:?}");
        untouched.run_for(full.clocks().monotonic.since(untouched.clocks().monotonic));
    }
    assert_eq!((applied(&empty), applied(&full)), (before, applied(&untouched)));
}

#[test]
fn producer_and_consumer_need_only_their_own_acls() {
    let mut world = World::secured(1, secure);
    world.create_topic(1);
    world.create_topics(NODE, &["other"], 1, 1);
    let (writer, reader) = (world.connect_as(NODE, "writer"), world.connect_as(NODE, "reader"));
    let refused = ErrorCode::TopicAuthorizationFailed;
    assert_eq!(world.produce(writer, batch(&["early"])).error_code, refused);
    let prefix = AclCreation {
        resource_pattern_type: Pattern::Prefixed as i8,
        ..allow("reader", Operation::Read, Resource::Topic, "sto")
    };
    world.grant(&[allow("writer", Operation::Write, Resource::Topic, TOPIC), prefix]);
    assert_eq!(world.produce(writer, batch(&["a"])).error_code, ErrorCode::None);
    assert_eq!(world.produce(reader, batch(&["b"])).error_code, refused);
    assert_eq!(values_of(&world.fetch(reader, 0)), ["a"]);
    assert_eq!(world.fetch(writer, 0).error_code, refused);

    let all = MetadataRequest { topics: None, include_topic_authorized_operations: true, ..Default::default() };
    let topics = world.call(reader, &all, 12).topics;
    assert_eq!(topics.len(), 1, "the other topic is left out");
    assert_eq!(topics[0].topic_authorized_operations, 1 << Operation::Read as u8 | 1 << Operation::Describe as u8);
    let idempotent = InitProducerIdRequest { transactional_id: None, ..Default::default() };
    assert_eq!(world.call(writer, &idempotent, 4).error_code, ErrorCode::None);
    assert_eq!(world.call(reader, &idempotent, 4).error_code, ErrorCode::ClusterAuthorizationFailed);
    let denied = ErrorCode::TransactionalIdAuthorizationFailed;
    assert_eq!(world.call(writer, &transactions::init(1000), 4).error_code, denied);

    let administrator = world.connect(NODE);
    assert_eq!(world.call(administrator, &acls_of(Some(TOPIC)), 3).resources.len(), 2);
    assert_eq!(world.call(administrator, &acls_of(Some("other")), 3).resources, []);
}

#[test]
fn revocation_applies_to_a_waiting_fetch_and_its_session() {
    let mut world = World::secured(3, secure);
    let leader = world.create_topic(3);
    world.grant(&[allow("bob", Operation::Read, Resource::Topic, TOPIC)]);
    let (bob, eve) = (world.connect_as(leader, "bob"), world.connect_as(leader, "eve"));
    let session_id = world.call(bob, &FetchRequest { session_epoch: 0, ..fetch_request(0, 0, 0) }, 12).session_id;
    let next = FetchRequest { session_id, session_epoch: 1, topics: Vec::new(), ..fetch_request(0, 30_000, 1) };
    assert_eq!(world.call(eve, &next, 12).error_code, ErrorCode::FetchSessionIdNotFound);
    world.send(bob, &next, 12);
    world.settle();
    assert!(!world.has_response(bob));

    let administrator = world.connect(NodeId(leader.0 % 3 + 1));
    assert_eq!(world.call(administrator, &all_acls(), 3).filter_results[0].matching_acls.len(), 1);
    let producer = world.connect(leader);
    world.produce(producer, batch(&["secret"]));
    let data = only_data(world.wait::<FetchRequest>(bob));
    assert_eq!(data.error_code, ErrorCode::TopicAuthorizationFailed);
    assert!(data.records.is_none_or(|records| records.to_bytes().is_empty()));
}

#[test]
fn acl_change_reports_an_offline_node_which_never_serves_stale_acls() {
    let mut world = World::secured(3, secure);
    world.grant(&[allow("bob", Operation::All, Resource::Cluster, SUPER_USERS_NAME)]);
    let bob = world.connect_as(NodeId(3), "bob");
    assert_eq!(world.call(bob, &acls_of(None), 3).resources.len(), 1);
    world.run_for(A_WHILE);
    world.kill(NodeId(3));
    world.run_until_led(GroupId::METADATA);
    let administrator = world.connect(NODE);
    let result = world.call(administrator, &all_acls(), 3).filter_results.remove(0);
    assert_eq!(result.error_code, ErrorCode::None);
    assert!(result.error_message.unwrap().ends_with("when they return: 3"));

    world.isolate(NodeId(3));
    world.start(NodeId(3));
    let bob = world.connect_as(NodeId(3), "bob");
    world.send(bob, &acls_of(None), 3);
    world.run_for(A_WHILE);
    assert!(!world.has_response(bob));
    world.cuts.clear();
    world.run_for(A_WHILE);
    let bob = world.connect_as(NodeId(3), "bob");
    assert_eq!(world.call(bob, &acls_of(None), 3).error_code, ErrorCode::ClusterAuthorizationFailed);
}

#[test]
fn acl_dry_run_counts_denials_and_still_protects_users_and_acls() {
    let mut world = World::secured(1, migrating);
    world.create_topic(1);
    let (anonymous, bob) = (world.connect_by(NODE, Transport::Plaintext), world.connect_as(NODE, "bob"));
    assert_eq!(world.produce(bob, batch(&["a"])).error_code, ErrorCode::None);
    assert_eq!(world.audited("would_refuse"), 1.0);
    world.grant(&[allow("bob", Operation::Write, Resource::Topic, TOPIC)]);
    assert_eq!(world.produce(bob, batch(&["b"])).error_code, ErrorCode::None);
    assert_eq!(world.audited("would_refuse"), 1.0);
    assert_eq!(values_of(&world.fetch(anonymous, 0)), ["a", "b"]);
    assert!(world.audited("would_refuse") > 1.0);

    world.grant(&[allow("*", Operation::Alter, Resource::Cluster, CLUSTER_NAME)]);
    let creations = vec![allow("eve", Operation::All, Resource::Cluster, SUPER_USERS_NAME)];
    let response = world.call(anonymous, &CreateAclsRequest { creations }, 3);
    assert_eq!(response.results[0].error_code, ErrorCode::ClusterAuthorizationFailed);
}

#[test]
fn byte_quota_throttles_only_its_user_across_connections() {
    let mut world = World::secured(1, secure);
    world.create_topic(1);
    world.grant(&[allow("*", Operation::All, Resource::Topic, TOPIC)]);
    world.set_quota("bob", "producer_byte_rate", Some(10_000.0));
    let [first, second, other] = ["bob", "bob", "eve"].map(|user| world.connect_as(NODE, user));
    let (request, start) = (produce_request(-1, batch_of_bytes(150_000, 1)), world.now);
    let throttle = world.call(first, &request, 9).throttle_time_ms;
    assert!((5000..5100).contains(&throttle), "the quota allows a burst of 10 s; throttled for {throttle} ms");
    assert_eq!(world.call(other, &request, 9).throttle_time_ms, 0);
    assert!(world.is_served(first) && world.fetch(first, 0).error_code == ErrorCode::None);
    world.set_quota("mallory", "producer_byte_rate", Some(1.0));
    assert!(world.now.since(start) < Duration::from_secs(1));
    world.call(second, &request, 9);
    assert!((5000..5200).contains(&world.now.since(start).as_millis()));

    world.send(first, &request, 9);
    world.run_for(Duration::from_secs(1));
    assert!(!world.has_response(first));
    world.set_quota("bob", "producer_byte_rate", None);
    assert_eq!(world.wait::<ProduceRequest>(first).throttle_time_ms, 0);
    assert!(world.now.since(start) < Duration::from_secs(7), "removing a quota ends throttling");

    world.set_quota("eve", "consumer_byte_rate", Some(10_000.0));
    let fetched = world.call(other, &fetch_request(0, 0, 0), 12);
    assert!((5000..5100).contains(&fetched.throttle_time_ms));
    assert_eq!(values_of(&only_data(fetched)).len(), 1, "a response holds one second of quota, or one batch");
    world.assert_nothing_waits();
}

#[test]
fn records_with_acks_0_wait_for_their_quota_after_the_client_has_gone() {
    let mut world = World::secured(1, secure);
    world.create_topic(1);
    world.grant(&[allow("*", Operation::All, Resource::Topic, TOPIC)]);
    world.set_quota("bob", "producer_byte_rate", Some(10_000.0));
    let [writer, reader] = ["bob", "eve"].map(|user| world.connect_as(NODE, user));
    world.settle();
    let connections = world.metric(NODE, "kauri_connections");
    for version in [3, 9, 12] {
        world.send(writer, &produce_request(0, batch_of_bytes(150_000, 1)), version);
        world.send(writer, &fetch_request(0, i32::MAX, i32::MAX), 12);
    }
    world.settle();
    world.close(writer);
    for (seconds, stored) in [(1, 1), (10, 2), (15, 3)] {
        world.run_for(Duration::from_secs(seconds));
        assert_eq!(world.fetch(reader, 0).high_watermark, stored);
    }
    assert_eq!(world.metric(NODE, "kauri_connections"), connections - 1);
    world.assert_nothing_waits();
}

#[test]
fn partitions_beyond_the_mutation_quota_are_refused_or_wait() {
    let mut world = World::secured(1, secure);
    world.grant(&[allow("bob", Operation::Create, Resource::Cluster, CLUSTER_NAME)]);
    world.set_quota("bob", "controller_mutation_rate", Some(1.0));
    let (bob, start) = (world.connect_as(NODE, "bob"), world.now);
    let mut create = |name, version| world.call(bob, &create_request(&[name], 14, 1), version).topics[0].error_code;
    assert_eq!(create("first", 7), ErrorCode::None);
    assert_eq!(create("second", 7), ErrorCode::ThrottlingQuotaExceeded);
    assert_eq!(create("second", 5), ErrorCode::None);
    assert!(world.now.since(start) >= Duration::from_secs(4));
}

#[test]
fn quotas_of_request_time_and_of_connections_delay_requests() {
    let mut world = World::secured(1, secure);
    let seconds_for_20 = |world: &mut World, user: &str| {
        let start = world.now;
        for _ in 0..20 {
            let connection = world.connect_as(NODE, user);
            world.call(connection, &MetadataRequest::default(), 12);
        }
        world.now.since(start).as_secs()
    };
    // Removing a quota that is not set must succeed, because Strimzi does that.
    world.set_quota("slow", "request_percentage", None);
    world.set_quota("slow", "no_such_quota", None);
    world.set_quota("slow", "request_percentage", Some(0.0001));
    assert_eq!(seconds_for_20(&mut world, "slow"), 19, "each request after the first is throttled for 1 s");
    assert_eq!(seconds_for_20(&mut world, "other"), 0);

    let connection = world.connect(NODE);
    let mut request = quota_request("127.0.0.1", "connection_creation_rate", Some(1.0));
    assert_eq!(world.call(connection, &request, 1).entries[0].error_code, ErrorCode::InvalidRequest);
    request.entries[0].entity[0].entity_type = "ip".into();
    assert_eq!(world.call(connection, &request, 1).entries[0].error_code, ErrorCode::None);
    assert_eq!(seconds_for_20(&mut world, "other"), 9, "the quota allows a burst of 11, then one per second");
}
