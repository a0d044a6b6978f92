//! Broker configurations that clients change at run time.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeConfigsRequest, IncrementalAlterConfigsRequest,
        describe_configs::DescribeConfigsResource,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    io::Input,
};

type Resource<'a> = (i8, &'a str);

pub(super) const CLUSTER: Resource<'_> = (4, "");
const NODE_2: Resource<'_> = (4, "2");

/// Sets a configuration key, or deletes it if `value` is `None`.
pub(super) fn alter(world: &mut World, resource: Resource<'_>, key: &str, value: Option<&str>) -> ErrorCode {
    let connection = world.connect(NodeId(1));
    alter_on(world, connection, resource, key, value)
}

pub(super) fn alter_on(
    world: &mut World,
    connection: ConnectionId,
    (resource_type, name): Resource<'_>,
    key: &str,
    value: Option<&str>,
) -> ErrorCode {
    let config =
        ChangedConfig { name: Str::from(key), config_operation: value.is_none().into(), value: value.map(Str::from) };
    let resources = vec![ChangedResource { resource_type, resource_name: Str::from(name), configs: vec![config] }];
    let response = world.call(connection, &IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
    world.run_until_equal(GroupId::METADATA);
    response.responses[0].error_code
}

/// The value and its source, as node 2 reports them.
pub(super) fn describe(world: &mut World, (resource_type, name): Resource<'_>, key: &str) -> Option<(String, i8)> {
    let configuration_keys = Some(vec![Str::from(key)]);
    let resources = vec![DescribeConfigsResource { resource_type, resource_name: Str::from(name), configuration_keys }];
    let connection = world.connect(NodeId(2));
    let mut response = world.call(connection, &DescribeConfigsRequest { resources, ..Default::default() }, 4);
    response.results[0].configs.pop().map(|config| (config.value.unwrap().to_string(), config.config_source))
}

fn produce_2000_bytes(world: &mut World) -> ErrorCode {
    let leader = world.run_until_led(GroupId(1));
    let connection = world.connect(leader);
    world.produce(connection, batch_of_bytes(2000, 0)).error_code
}

#[test]
fn topics_follow_the_default_of_the_cluster_unless_they_set_their_own() {
    let mut world = World::formed(3);
    world.create_topic(3);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::None);
    assert_eq!(alter(&mut world, CLUSTER, "message.max.bytes", Some("1000")), ErrorCode::None);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::MessageTooLarge);
    let connection = world.connect(NodeId(2));
    world.call(connection, &create_request(&["later"], 1, 3), 7);

    // The node restarts from a checkpoint.
    world.input(NodeId(2), Input::Shutdown);
    world.run_for(Duration::from_secs(4));
    world.start(NodeId(2));
    world.run_until_formed();
    for topic in [TOPIC, "later"] {
        assert_eq!(describe(&mut world, (2, topic), "max.message.bytes"), Some(("1000".into(), 3)));
    }

    assert_eq!(alter(&mut world, (2, TOPIC), "max.message.bytes", Some("3000")), ErrorCode::None);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::None);
    assert_eq!(alter(&mut world, (2, TOPIC), "max.message.bytes", None), ErrorCode::None);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::MessageTooLarge);
    assert_eq!(alter(&mut world, CLUSTER, "message.max.bytes", None), ErrorCode::None);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::None);
}

#[test]
fn a_value_for_a_node_overrides_one_for_the_cluster_which_overrides_the_file() {
    let mut world = World::formed_with(3, |config| config.default_partitions = 2);
    assert_eq!(describe(&mut world, CLUSTER, "num.partitions"), None);
    let steps = [
        (CLUSTER, Some("3"), [3, 3], 3),
        (NODE_2, Some("4"), [3, 4], 2),
        (CLUSTER, None, [2, 4], 2),
        (NODE_2, None, [2, 2], 4),
    ];
    for (step, (resource, value, partitions, source)) in steps.into_iter().enumerate() {
        assert_eq!(alter(&mut world, resource, "num.partitions", value), ErrorCode::None);
        assert_eq!(describe(&mut world, NODE_2, "num.partitions"), Some((partitions[1].to_string(), source)));
        for (node, expected) in (1..).zip(partitions) {
            let connection = world.connect(NodeId(node));
            let created = world.call(connection, &create_request(&[&format!("t{step}-{node}")], -1, 3), 7);
            assert_eq!(created.topics[0].num_partitions, expected);
        }
    }
}

#[test]
fn a_shorter_retention_and_its_interval_apply_at_once() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    assert_eq!(alter(&mut world, CLUSTER, "log.retention.ms", Some("1")), ErrorCode::None);
    assert_eq!(produce_2000_bytes(&mut world), ErrorCode::None);
    assert_eq!(alter(&mut world, CLUSTER, "log.retention.check.interval.ms", Some("500")), ErrorCode::None);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.list_offset(leader, -2).offset, 1);
}

#[test]
fn illegal_changes_are_refused() {
    let mut world = World::formed(3);
    let padded = format!("1{}", " ".repeat(30_000));
    for (resource, key, value, error) in [
        (CLUSTER, "log.dir", "/tmp", ErrorCode::InvalidRequest),
        (CLUSTER, "num.partitions", "0", ErrorCode::InvalidConfig),
        (CLUSTER, "num.partitions", &padded, ErrorCode::InvalidConfig),
        (CLUSTER, "default.replication.factor", "4", ErrorCode::InvalidConfig),
        (NODE_2, "group.max.session.timeout.ms", "1", ErrorCode::InvalidConfig),
        (NODE_2, "log.retention.ms", "1", ErrorCode::InvalidRequest),
        ((4, "two"), "num.partitions", "2", ErrorCode::InvalidRequest),
        ((4, "9"), "num.partitions", "2", ErrorCode::BrokerIdNotRegistered),
    ] {
        assert_eq!(alter(&mut world, resource, key, Some(value)), error, "{key}");
    }
}
