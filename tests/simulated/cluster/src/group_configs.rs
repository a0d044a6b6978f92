//! The configurations of consumer groups and share groups.

use std::time::Duration;

use kauri_core::{
    ids::{ConnectionId, NodeId},
    io::Input,
    metadata::{
        MetadataImage,
        group_config::{self, GROUP_CONFIGS_BYTES_MAX, OffsetReset},
    },
};
use kauri_protocol::{
    acl::{Operation, Resource},
    error::ErrorCode,
    messages::{
        AlterConfigsRequest, ListConfigResourcesRequest,
        alter_configs::{AlterConfigsResource, AlterableConfig},
    },
};

use super::{
    access::allow,
    dynamic_configs::{CLUSTER, alter, alter_on, describe},
    logins::{NODE, secure},
    world::World,
};

const GROUP: (i8, &str) = (32, "g");
const LOCK: &str = "share.record.lock.duration.ms";

fn set(world: &mut World, resource: (i8, &str), key: &str, value: &str) {
    assert_eq!(alter(world, resource, key, Some(value)), ErrorCode::None, "{key}={value}");
}

fn image(world: &World) -> MetadataImage {
    world.nodes[&NodeId(1)].shard.as_ref().unwrap().image().unwrap().clone()
}

fn listed(world: &mut World) -> Vec<String> {
    let connection = world.connect(NodeId(2));
    let response = world.call(connection, &ListConfigResourcesRequest { resource_types: vec![32] }, 1);
    response.config_resources.iter().map(|resource| resource.resource_name.to_string()).collect()
}

#[test]
fn the_table_is_sorted_and_every_default_can_be_set() {
    assert!(group_config::TABLE.is_sorted_by(|one, next| one.own.name < next.own.name));
    let mut world = World::formed(3);
    for key in group_config::TABLE.iter().map(|key| &key.own) {
        assert_eq!(describe(&mut world, GROUP, key.name), Some((key.default.into(), 5)));
        set(&mut world, GROUP, key.name, key.default);
        assert_eq!(describe(&mut world, GROUP, key.name), Some((key.default.into(), 8)));
    }
}

#[test]
fn a_value_of_a_group_overrides_the_default_of_the_cluster_within_its_bounds() {
    let mut world = World::formed(3);
    set(&mut world, CLUSTER, "group.share.record.lock.duration.ms", "20000");
    assert_eq!(describe(&mut world, GROUP, LOCK), Some(("20000".into(), 3)));
    assert_eq!(alter(&mut world, GROUP, LOCK, Some("90000")), ErrorCode::InvalidConfig);
    set(&mut world, CLUSTER, "group.share.max.record.lock.duration.ms", "100000");
    set(&mut world, GROUP, LOCK, "90000");

    // The node restarts from a checkpoint.
    world.input(NodeId(2), Input::Shutdown);
    world.run_for(Duration::from_secs(4));
    world.start(NodeId(2));
    world.run_until_formed();
    assert_eq!(describe(&mut world, GROUP, LOCK), Some(("90000".into(), 8)));
    assert_eq!(listed(&mut world), ["g"]);

    assert_eq!(alter(&mut world, CLUSTER, "group.share.max.record.lock.duration.ms", None), ErrorCode::None);
    assert_eq!(image(&world).group_config("g").lock_duration(), Duration::from_secs(60));
    assert_eq!(alter(&mut world, GROUP, LOCK, None), ErrorCode::None);
    assert_eq!(image(&world).group_config("g").lock_duration(), Duration::from_secs(20));
    assert!(listed(&mut world).is_empty());
}

#[test]
fn alter_configs_deletes_what_it_does_not_name() {
    let mut world = World::formed(3);
    set(&mut world, GROUP, LOCK, "1000");
    let configs = vec![AlterableConfig { name: "share.delivery.count.limit".into(), value: Some("3".into()) }];
    let resources = vec![AlterConfigsResource { resource_type: 32, resource_name: "g".into(), configs }];
    let connection = world.connect(NodeId(1));
    let response = world.call(connection, &AlterConfigsRequest { resources, validate_only: false }, 2);
    assert_eq!(response.responses[0].error_code, ErrorCode::None);
    let image = image(&world);
    let config = image.group_config("g");
    assert_eq!((config.lock_duration(), config.delivery_count_limit()), (Duration::from_secs(30), 3));
}

#[test]
fn getters_interpret_the_values() {
    let mut world = World::formed(3);
    assert_eq!(image(&world).group_config("g").consumer_heartbeat_interval(), None);
    assert_eq!(image(&world).group_config("g").backoff(4), Duration::ZERO);
    set(&mut world, CLUSTER, "group.consumer.heartbeat.interval.ms", "5000");
    set(&mut world, GROUP, "kauri.share.backoff.ms", "1000");
    set(&mut world, GROUP, "kauri.share.backoff.max.ms", "5000");
    set(&mut world, GROUP, "share.auto.offset.reset", "by_duration:P1DT2H3M4.5S");
    let image = image(&world);
    let config = image.group_config("g");
    assert_eq!(config.consumer_heartbeat_interval(), Some(Duration::from_secs(5)));
    assert_eq!([1, 2, 3, 4, u16::MAX].map(|attempts| config.backoff(attempts).as_secs()), [1, 2, 4, 5, 5]);
    assert_eq!(config.offset_reset(), OffsetReset::ByDuration(Duration::from_millis(93_784_500)));
}

#[test]
fn illegal_values_are_refused() {
    let mut world = World::formed(3);
    set(&mut world, GROUP, "consumer.heartbeat.interval.ms", "10000");
    let resets = ["none", "by_duration:", "by_duration:P", "by_duration:PT", "by_duration:P1H", "by_duration:PT-1S"];
    let others = [
        ("no.such.thing", "1"),
        (LOCK, "999"),
        (LOCK, "soon"),
        ("share.delivery.count.limit", "11"),
        ("share.isolation.level", "all"),
        ("share.auto.offset.reset", "by_duration:P999999999999999D"),
        ("consumer.session.timeout.ms", "10000"),
        (group_config::DEAD_LETTER_TOPIC, "letters"),
        (group_config::DEAD_LETTER_TOPIC, "dlq.a b"),
    ];
    for (key, value) in resets.map(|value| ("share.auto.offset.reset", value)).into_iter().chain(others) {
        assert_eq!(alter(&mut world, GROUP, key, Some(value)), ErrorCode::InvalidConfig, "{key}={value}");
    }
    assert_eq!(alter(&mut world, (32, ""), LOCK, Some("1000")), ErrorCode::InvalidRequest);
    assert_eq!(alter(&mut world, (4, "2"), "group.share.session.timeout.ms", Some("9000")), ErrorCode::InvalidRequest);
}

#[test]
fn naming_a_dead_letter_topic_needs_write_on_it() {
    let mut world = World::secured(1, secure);
    let eve = world.connect_as(NODE, "eve");
    let name = |world: &mut World, topic| alter_on(world, eve, GROUP, group_config::DEAD_LETTER_TOPIC, Some(topic));
    assert_eq!(name(&mut world, ""), ErrorCode::GroupAuthorizationFailed);
    world.grant(&[
        allow("eve", Operation::AlterConfigs, Resource::Group, "g"),
        allow("eve", Operation::Write, Resource::Topic, "dlq.eve"),
    ]);
    assert_eq!(name(&mut world, "dlq.bob"), ErrorCode::TopicAuthorizationFailed);
    assert_eq!(name(&mut world, "dlq.eve"), ErrorCode::None);
    assert_eq!(name(&mut world, ""), ErrorCode::None);
}

#[test]
fn the_groups_of_one_user_take_at_most_half_of_the_room() {
    const NAME_BYTES: usize = 30_000;
    let mut world = World::secured(1, secure);
    world.grant(&[allow("*", Operation::All, Resource::Group, "*")]);
    let [eve, bob] = ["eve", "bob"].map(|user| world.connect_as(NODE, user));
    let mut configure = |user: ConnectionId, number: usize, value| {
        alter_on(&mut world, user, (32, &format!("{number:0NAME_BYTES$}")), LOCK, value)
    };
    let count = (0..100).take_while(|number| configure(eve, *number, Some("1000")) == ErrorCode::None).count();
    assert_eq!(count, GROUP_CONFIGS_BYTES_MAX / 2 / NAME_BYTES);
    assert_eq!(configure(eve, count, Some("1000")), ErrorCode::PolicyViolation);
    assert_eq!(configure(eve, 0, None), ErrorCode::None);
    assert_eq!(configure(eve, count, Some("1000")), ErrorCode::None);
    assert_eq!(configure(bob, 0, Some("1000")), ErrorCode::None);
}
