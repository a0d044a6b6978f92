//! Members, offsets, deletion, access and limits.

use std::time::Duration;

use kauri_core::ids::{GroupId, NodeId};
use kauri_protocol::{
    acl::{Operation, Permission, Resource},
    error::ErrorCode,
    messages::{
        DeleteGroupsRequest, IncrementalAlterConfigsRequest, ListGroupsRequest, ShareFetchRequest,
        ShareGroupHeartbeatResponse,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        share_acknowledge::ACKNOWLEDGE_ACCEPT,
    },
};

use super::{
    COORDINATOR, NAME, Session, alter, alter_request, coordinate, delete_offsets_request, heartbeat_request, prepared,
    queue, secured_queue, small, start_and_lag, write,
};
use crate::{
    access::allow,
    client::{GROUP, TOPIC, batch_of, delete_request, more_partitions_request},
    logins,
    world::World,
};

fn beat(world: &mut World, member: &str, epoch: i32) -> ShareGroupHeartbeatResponse {
    coordinate(world, &heartbeat_request(NAME, member, epoch))
}

fn partitions(response: &ShareGroupHeartbeatResponse) -> Vec<i32> {
    response.assignment.iter().flat_map(|it| &it.topic_partitions).flat_map(|it| it.partitions.clone()).collect()
}

fn delete(world: &mut World) -> ErrorCode {
    coordinate(world, &DeleteGroupsRequest { groups_names: vec![NAME.into()] }).results[0].error_code
}

#[test]
fn first_join_returns_the_partitions_and_fixes_the_start() {
    let mut world = prepared(World::formed_with(3, small), &[]);
    write(&mut world, 3);
    let asked = world.now;
    let joined = beat(&mut world, "a", 0);
    assert_eq!((partitions(&joined), world.now.since(asked) < Duration::from_millis(100)), (vec![0], true));
    write(&mut world, 2);
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(3, 4, 1)]);
    assert_eq!(partitions(&beat(&mut world, "b", 0)), [0], "members share a partition");

    let connection = world.connect(NodeId(1));
    world.call(connection, &more_partitions_request(&[(TOPIC, 2)]), 3);
    world.kill(world.leader(COORDINATOR).unwrap());
    world.run_for(Duration::from_secs(3));
    let (a, b) = (beat(&mut world, "a", joined.member_epoch), beat(&mut world, "b", 0));
    assert_eq!(a.error_code, ErrorCode::None, "a failover fences nobody");
    assert_eq!([partitions(&a), partitions(&b)], [[0, 1], [0, 1]]);
}

#[test]
fn a_coordinator_with_lagging_metadata_does_not_start_at_the_default() {
    let mut world = prepared(World::formed_with(3, small), &[]);
    write(&mut world, 3);
    let (controller, coordinator) = loop {
        let leaders = (world.run_until_led(GroupId::METADATA), world.run_until_led(COORDINATOR));
        if leaders.0 != leaders.1 {
            break leaders;
        }
        world.kill(leaders.0);
        world.run_for(Duration::from_secs(5));
        world.start(leaders.0);
        world.run_for(Duration::from_secs(5));
    };
    world.cut(controller, coordinator);
    let configs = vec![ChangedConfig {
        name: "share.auto.offset.reset".into(),
        config_operation: 0,
        value: Some("earliest".into()),
    }];
    let resources = vec![ChangedResource { resource_type: 32, resource_name: NAME.into(), configs }];
    let connection = world.connect(controller);
    let altered = world.call(connection, &IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
    assert_eq!(altered.responses[0].error_code, ErrorCode::None);

    assert_eq!(beat(&mut world, "a", 0).error_code, ErrorCode::None);
    world.cuts.clear();
    world.run_for(Duration::from_secs(10));
    assert_eq!(start_and_lag(&mut world), (0, 3));
}

#[test]
fn start_by_duration_skips_older_records() {
    let mut world = prepared(World::formed_with(1, small), &[("share.auto.offset.reset", "by_duration:PT1H")]);
    let (connection, now) = (world.connect(NodeId(1)), world.clocks().wall.0);
    for age in [7_200_000, 60_000] {
        world.produce(connection, batch_of(&["job"], now - age, Default::default()));
    }
    beat(&mut world, "a", 0);
    assert_eq!(start_and_lag(&mut world), (1, 1));
}

#[test]
fn altered_offsets_void_locks_at_once_and_deletion_reaches_the_partition() {
    let mut world = queue(3, &[], &[10]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    beat(&mut world, "a", 0);
    let dropped = coordinate(&mut world, &delete_offsets_request()).error_code;
    assert_eq!([alter(&mut world, NAME, 4), dropped, delete(&mut world)], [ErrorCode::NonEmptyGroup; 3]);
    beat(&mut world, "a", -1);
    assert_eq!((alter(&mut world, NAME, 99), start_and_lag(&mut world)), (ErrorCode::None, (10, 0)));
    assert_eq!(alter(&mut world, NAME, 4), ErrorCode::None);
    assert_eq!(session.acknowledge(&mut world, &[(4, 4, ACKNOWLEDGE_ACCEPT)]), ErrorCode::InvalidRecordState);
    assert_eq!(session.fetch(&mut world, 500), [(4, 9, 1)]);

    assert_eq!(delete(&mut world), ErrorCode::None);
    assert_eq!(coordinate(&mut world, &ListGroupsRequest::default()).groups, []);
    let response = world.call(session.connection, &session.next_fetch(1, 0), 2);
    assert_eq!(response.responses[0].partitions[0].error_code, ErrorCode::NotLeaderOrFollower);
    // The same millisecond gives the new group an epoch that the partition has passed.
    assert_eq!((alter(&mut world, NAME, 7), start_and_lag(&mut world)), (ErrorCode::None, (7, 3)));
    world.run_until_equal(GROUP);
    world.run_until_equal(COORDINATOR);
    world.assert_nothing_waits();
}

#[test]
fn group_with_state_outlives_its_members_but_not_its_topic() {
    let mut world = World::formed_with(1, |config| {
        small(config);
        (config.offsets_retention, config.offsets_retention_check) = (Duration::from_secs(10), Duration::from_secs(5));
    });
    world = prepared(world, &[("share.session.timeout.ms", "6000")]);
    beat(&mut world, "a", 0);
    write(&mut world, 2);
    world.run_for(Duration::from_secs(40));
    let listed = coordinate(&mut world, &ListGroupsRequest::default()).groups;
    assert_eq!(
        (&*listed[0].group_type, &*listed[0].group_state, start_and_lag(&mut world)),
        ("share", "Empty", (0, 2))
    );
    coordinate(&mut world, &delete_request());
    world.run_for(Duration::from_secs(10));
    assert_eq!(coordinate(&mut world, &ListGroupsRequest::default()).groups, []);
}

#[test]
fn partition_takes_256_groups_and_one_user_gets_half() {
    let secured = World::secured(1, |config| {
        logins::secure(config);
        small(config);
    });
    let mut world = prepared(secured, &[]);
    world.grant(&[
        allow("greedy", Operation::Read, Resource::Group, "*"),
        allow("greedy", Operation::Read, Resource::Topic, TOPIC),
    ]);
    let greedy = world.connect_as(NodeId(1), "greedy");
    let mut create = |number: &usize| {
        let response = world.call(greedy, &alter_request(&format!("greedy-{number}"), 0), 0);
        response.responses[0].partitions[0].error_code == ErrorCode::None
    };
    assert_eq!((0..200).filter(&mut create).count(), 128);
    assert_eq!(
        (0..200).filter(|number| alter(&mut world, &format!("other-{number}"), 0) == ErrorCode::None).count(),
        128
    );
    assert_eq!(beat(&mut world, "a", 0).error_code, ErrorCode::GroupMaxSizeReached);
}

#[test]
fn consumer_needs_read_on_group_and_topic_and_gets_half_of_the_sessions() {
    let secured = World::secured(1, |config| {
        logins::secure(config);
        small(config);
        config.share_sessions_max = 4;
    });
    let mut world = prepared(secured, &[]);
    alter(&mut world, NAME, 0);
    write(&mut world, 1);
    let open = |world: &mut World| {
        let mut session = Session { connection: world.connect_as(NodeId(1), "worker"), ..Session::new(world) };
        let response = world.call(session.connection, &session.next_fetch(1, 0), 2);
        response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
    };
    assert_eq!(open(&mut world), ErrorCode::GroupAuthorizationFailed);
    world.grant(&[allow("worker", Operation::Read, Resource::Group, NAME)]);
    assert_eq!(open(&mut world), ErrorCode::TopicAuthorizationFailed);
    world.grant(&[allow("worker", Operation::Read, Resource::Topic, TOPIC)]);
    assert_eq!([open(&mut world), open(&mut world)], [ErrorCode::None, ErrorCode::ShareSessionLimitReached]);
    assert_eq!(Session::new(&mut world).fetch(&mut world, 1), [], "other users still get a share session");
}

#[test]
fn waiting_fetch_loses_access_when_it_is_revoked() {
    let rules = [
        allow("worker", Operation::Read, Resource::Group, NAME),
        allow("worker", Operation::Read, Resource::Topic, TOPIC),
    ];
    let errors = [ErrorCode::GroupAuthorizationFailed, ErrorCode::TopicAuthorizationFailed];
    for (mut denied, expected) in rules.clone().into_iter().zip(errors) {
        let mut world = secured_queue();
        world.grant(&rules);
        write(&mut world, 1);
        let mut session = Session { connection: world.connect_as(NodeId(1), "worker"), ..Session::new(&mut world) };
        assert_eq!(session.fetch(&mut world, 1), [(0, 0, 1)]);
        world.send(session.connection, &session.next_fetch(1, 20_000), 2);
        world.settle();
        denied.permission_type = Permission::Deny as i8;
        world.grant(&[denied]);
        write(&mut world, 1);
        let response = world.wait::<ShareFetchRequest>(session.connection);
        assert_eq!(response.responses.first().map_or(response.error_code, |it| it.partitions[0].error_code), expected);
        assert_eq!(session.acknowledge(&mut world, &[(0, 0, ACKNOWLEDGE_ACCEPT)]), expected);
        assert_eq!(Session::new(&mut world).fetch(&mut world, 1), [(1, 1, 1)]);
    }
}
