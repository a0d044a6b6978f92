//! Tests of the behaviour that admin tools rely on, including for absent or disabled features.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreateAclsRequest, CreateTopicsRequest, DeleteAclsRequest, DeleteRecordsRequest, DescribeAclsRequest,
        DescribeClientQuotasRequest, DescribeClusterRequest, DescribeConfigsRequest, DescribeGroupsRequest,
        DescribeTopicPartitionsRequest, DescribeUserScramCredentialsRequest, FindCoordinatorRequest,
        ListConfigResourcesRequest, MetadataRequest, create_acls::AclCreation, delete_acls::DeleteAclsFilter,
        describe_configs::DescribeConfigsResource, describe_user_scram_credentials::UserName,
        metadata::AUTHORIZED_OPERATIONS_OMITTED,
    },
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::ids::NodeId;

/// kafkajs and kafka-go use old CreateTopics versions, yet send -1 for counts that the user omits.
#[test]
fn a_new_topic_has_the_defaults_for_clients_of_all_versions() {
    let mut world = World::formed_with(3, |config| config.default_partitions = 4);
    let connection = world.connect(NodeId(1));
    for version in 2..=7 {
        let (both, factor) = (format!("both{version}"), format!("factor{version}"));
        for (name, partitions, expected) in [(&both, -1, 4), (&factor, 2, 2)] {
            let created =
                world.call::<CreateTopicsRequest>(connection, &create_request(&[name], partitions, -1), version);
            assert_eq!(created.topics[0].error_code, ErrorCode::None, "version {version}");
            let topic = &world.metadata(NodeId(1), &[name]).topics[0];
            assert_eq!((topic.partitions.len(), topic.partitions[0].replica_nodes.len()), (expected, 3));
        }
    }
}

#[test]
fn acl_apis_report_security_disabled() {
    let mut world = World::formed(1);
    let connection = world.connect(NodeId(1));
    for version in 1..=3 {
        let described = world.call(connection, &DescribeAclsRequest::default(), version);
        assert_eq!((described.error_code, described.resources.len()), (ErrorCode::SecurityDisabled, 0));
        let create = CreateAclsRequest { creations: vec![AclCreation::default(); 3] };
        let errors = world.call(connection, &create, version).results.into_iter().map(|result| result.error_code);
        assert!(errors.eq([ErrorCode::SecurityDisabled; 3]));
        let delete = DeleteAclsRequest { filters: vec![DeleteAclsFilter::default(); 2] };
        let results = world.call(connection, &delete, version).filter_results;
        assert!(results.iter().map(|result| result.error_code).eq([ErrorCode::SecurityDisabled; 2]));
    }
}

#[test]
fn authorized_operations_are_returned_on_request() {
    const TOPIC_OPERATIONS: i32 = 0xdf8;
    const GROUP_OPERATIONS: i32 = 0xd48;
    const CLUSTER_OPERATIONS: i32 = 0x1fa0;
    const OMITTED: i32 = AUTHORIZED_OPERATIONS_OMITTED;
    let mut world = World::formed_with(1, |config| config.coordinator_partitions = 1);
    world.create_topic(1);
    let connection = world.connect(NodeId(1));
    for version in 8..=13 {
        let mut request = MetadataRequest { include_topic_authorized_operations: true, ..Default::default() };
        request.include_cluster_authorized_operations = version <= 10;
        let response = world.call(connection, &request, version);
        assert_eq!(response.topics[0].topic_authorized_operations, TOPIC_OPERATIONS);
        let of_cluster = if version <= 10 { CLUSTER_OPERATIONS } else { OMITTED };
        assert_eq!(response.cluster_authorized_operations, of_cluster);
    }
    let response = world.call(connection, &MetadataRequest::default(), 8);
    let actual = (response.topics[0].topic_authorized_operations, response.cluster_authorized_operations);
    assert_eq!(actual, (OMITTED, OMITTED));
    // DescribeTopicPartitions always includes the authorized operations.
    let response = world.call(
        connection,
        &DescribeTopicPartitionsRequest { response_partition_limit: 9, ..Default::default() },
        0,
    );
    assert_eq!(response.topics[0].topic_authorized_operations, TOPIC_OPERATIONS);

    let find = FindCoordinatorRequest { key: Str::from("g"), ..Default::default() };
    while world.call(connection, &find, 3).error_code != ErrorCode::None {
        world.run_for(Duration::from_millis(100));
    }
    let cases = [(true, CLUSTER_OPERATIONS, GROUP_OPERATIONS), (false, OMITTED, OMITTED)];
    for (include_cluster_authorized_operations, of_cluster, of_group) in cases {
        let request = DescribeClusterRequest { include_cluster_authorized_operations, ..Default::default() };
        assert_eq!(world.call(connection, &request, 1).cluster_authorized_operations, of_cluster);
        let include_authorized_operations = include_cluster_authorized_operations;
        let request = DescribeGroupsRequest { groups: vec![Str::from("g")], include_authorized_operations };
        assert_eq!(world.call(connection, &request, 5).groups[0].authorized_operations, of_group);
    }
}

/// Sends the requests of `kafka-configs --describe` for groups, clients, users and client metrics.
#[test]
fn resources_without_configuration_are_described_as_empty() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let connection = world.connect(NodeId(1));
    let describe = |world: &mut World, resource_type, name: &str| {
        let resource =
            DescribeConfigsResource { resource_type, resource_name: Str::from(name), configuration_keys: None };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let result = world.call(connection, &request, 4).results.remove(0);
        (result.error_code, result.configs.len())
    };
    for resource_type in [8, 16] {
        assert_eq!(describe(&mut world, resource_type, "1"), (ErrorCode::None, 0));
        assert_eq!(describe(&mut world, resource_type, ""), (ErrorCode::InvalidRequest, 0));
    }
    assert_eq!(describe(&mut world, 99, "1"), (ErrorCode::InvalidRequest, 0));

    let quotas = world.call(connection, &DescribeClientQuotasRequest::default(), 1);
    assert_eq!((quotas.error_code, quotas.entries), (ErrorCode::None, Some(Vec::new())));
    let users = world.call(connection, &DescribeUserScramCredentialsRequest::default(), 0);
    assert_eq!((users.error_code, users.results.len()), (ErrorCode::None, 0));
    let names = ["a", "b", "a"].map(|name| UserName { name: Str::from(name) }).to_vec();
    let users = world.call(connection, &DescribeUserScramCredentialsRequest { users: Some(names) }, 0);
    let errors = users.results.iter().map(|result| (result.user.as_str(), result.error_code));
    assert!(errors.eq([("a", ErrorCode::DuplicateResource), ("b", ErrorCode::ResourceNotFound)]));
}

#[test]
fn topics_and_brokers_are_listed_as_configurable() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let connection = world.connect(NodeId(1));
    let mut list = |resource_types: &[i8], version| {
        let request = ListConfigResourcesRequest { resource_types: resource_types.to_vec() };
        let response = world.call(connection, &request, version);
        let resources = response.config_resources.into_iter();
        (
            response.error_code,
            resources.map(|one| (one.resource_type, one.resource_name.to_string())).collect::<Vec<_>>(),
        )
    };
    let of = |kind, names: &[&str]| names.iter().map(|name| (kind, (*name).to_owned())).collect::<Vec<_>>();
    let (brokers, topics) = (of(4, &["1", "2", "3"]), of(2, &[TOPIC]));
    assert_eq!(list(&[], 1), (ErrorCode::None, [brokers.clone(), topics.clone()].concat()));
    assert_eq!(list(&[2], 1), (ErrorCode::None, topics));
    assert_eq!(list(&[4, 16], 1), (ErrorCode::None, brokers));
    assert_eq!(list(&[8, 16, 32], 1), (ErrorCode::None, Vec::new()));
    assert_eq!(list(&[2, 99], 1), (ErrorCode::UnsupportedVersion, Vec::new()));
    assert_eq!(list(&[], 0), (ErrorCode::None, Vec::new()), "version 0 asks for client metrics only");
}

/// Kafka also deletes the records when the timeout is zero or negative.
#[test]
fn delete_records_succeeds_without_a_positive_timeout() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["a", "b", "c"])).error_code, ErrorCode::None);
    for (timeout_ms, offset) in [(0, 1), (-1, 2)] {
        let request = DeleteRecordsRequest { timeout_ms, ..delete_records_request(offset) };
        let actual = world.call(connection, &request, 2).topics.remove(0).partitions.remove(0);
        assert_eq!((actual.error_code, actual.low_watermark), (ErrorCode::None, offset));
        assert_eq!(world.list_offset(leader, -2).offset, offset);
    }
    world.assert_nothing_waits();
}
