//! Consumer groups, across failovers of their coordinator and restarts of all nodes.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
        OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest, SyncGroupResponse,
        join_group::JoinGroupRequestProtocol,
        leave_group::MemberIdentity,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        sync_group::SyncGroupRequestAssignment,
    },
    wire::Str,
};

use super::{
    client::{TOPIC, batch, fetch_request, only_part, produce_request},
    world::World,
};
use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    io::FileName,
    limits::{GROUP_LABEL_BYTES_MAX, GROUPS_BYTES_HARD_MAX, OFFSET_METADATA_BYTES_MAX},
    metrics::Value,
};

pub(super) const NAME: Str = Str::from_static("readers");
/// The Raft group of the only coordinator partition, which is created after [`TOPIC`].
const COORDINATOR: GroupId = GroupId(2);

/// The only member of a consumer group.
pub(super) struct SoleMember {
    connection: ConnectionId,
    member: Str,
    generation: i32,
}

fn world(nodes: i32) -> World {
    let mut world = World::formed_with(nodes, |config| {
        config.coordinator_partitions = 1;
        config.group_initial_delay = Duration::from_millis(100);
    });
    world.create_topic(i16::try_from(nodes).unwrap());
    world
}

/// Committed offsets expire after a minute, checked every five seconds.
fn world_that_forgets_after_a_minute() -> World {
    let mut world = World::formed_with(3, |config| {
        config.coordinator_partitions = 1;
        config.group_initial_delay = Duration::from_millis(100);
        config.offsets_retention = Duration::from_secs(60);
        config.offsets_retention_check = Duration::from_secs(5);
    });
    world.create_topic(3);
    world
}

/// Repeats FindCoordinator on a running node until it succeeds.
pub(super) fn coordinator(world: &mut World) -> NodeId {
    loop {
        let node = *world.nodes.keys().find(|node| world.nodes[node].shard.is_some()).unwrap();
        let connection = world.connect(node);
        let response = world.call(connection, &FindCoordinatorRequest { key: NAME, ..Default::default() }, 3);
        world.close(connection);
        if response.error_code == ErrorCode::None {
            return NodeId(response.node_id);
        }
        assert_eq!(response.error_code, ErrorCode::CoordinatorNotAvailable);
        world.run_for(Duration::from_millis(100));
    }
}

fn join(world: &mut World, connection: ConnectionId, member: &Str) -> JoinGroupResponse {
    // Encode a subscription to `TOPIC`.
    let length = u8::try_from(TOPIC.len()).unwrap();
    let metadata = Bytes::from([&[0, 0, 0, 0, 0, 1, 0, length], TOPIC.as_bytes()].concat());
    let protocol = JoinGroupRequestProtocol { name: Str::from_static("range"), metadata };
    let request = JoinGroupRequest {
        group_id: NAME,
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 20_000,
        member_id: member.clone(),
        protocol_type: Str::from_static("consumer"),
        protocols: vec![protocol],
        ..Default::default()
    };
    world.call(connection, &request, 9)
}

fn sync(world: &mut World, sole: &SoleMember) -> SyncGroupResponse {
    let assignment =
        SyncGroupRequestAssignment { member_id: sole.member.clone(), assignment: Bytes::from_static(b"all of it") };
    let request = SyncGroupRequest {
        group_id: NAME,
        generation_id: sole.generation,
        member_id: sole.member.clone(),
        assignments: vec![assignment],
        ..Default::default()
    };
    world.call(sole.connection, &request, 5)
}

fn heartbeat(world: &mut World, sole: &SoleMember) -> ErrorCode {
    let (generation_id, member_id) = (sole.generation, sole.member.clone());
    let request = HeartbeatRequest { group_id: NAME, generation_id, member_id, ..Default::default() };
    world.call(sole.connection, &request, 4).error_code
}

fn commit(world: &mut World, sole: &SoleMember, offset: i64) -> ErrorCode {
    let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: Str::from(TOPIC), partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: NAME,
        generation_id_or_member_epoch: sole.generation,
        member_id: sole.member.clone(),
        topics: vec![topic],
        ..Default::default()
    };
    world.call(sole.connection, &request, 9).topics[0].partitions[0].error_code
}

pub(super) fn committed(world: &mut World, connection: ConnectionId) -> i64 {
    let topic = OffsetFetchRequestTopic { name: Str::from(TOPIC), partition_indexes: vec![0], ..Default::default() };
    let request = OffsetFetchRequest { group_id: NAME, topics: Some(vec![topic]), ..Default::default() };
    let response = world.call(connection, &request, 7);
    assert_eq!(response.error_code, ErrorCode::None);
    response.topics[0].partitions[0].committed_offset
}

/// Joins the consumer group and completes SyncGroup.
pub(super) fn join_group(world: &mut World) -> SoleMember {
    let node = coordinator(world);
    let connection = world.connect(node);
    let first = join(world, connection, &Str::default());
    assert_eq!(first.error_code, ErrorCode::MemberIdRequired);
    let joined = join(world, connection, &first.member_id);
    assert_eq!((joined.error_code, &joined.leader), (ErrorCode::None, &joined.member_id));
    assert_eq!(joined.members.len(), 1);
    let sole = SoleMember { connection, member: joined.member_id, generation: joined.generation_id };
    assert_eq!(sync(world, &sole).assignment, "all of it");
    sole
}

#[test]
fn coordinator_failover_causes_no_rebalance() {
    let mut world = world(3);
    let mut sole = join_group(&mut world);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    let before = world.clients[&sole.connection].node;
    world.kill(before);
    let node = coordinator(&mut world);
    assert_ne!(node, before);
    sole.connection = world.connect(node);
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::None, "the new coordinator knows the member");
    assert_eq!(committed(&mut world, sole.connection), 7);
    assert_eq!(commit(&mut world, &sole, 8), ErrorCode::None);
    assert_eq!(sync(&mut world, &sole).assignment, "all of it");
    world.start(before);
    world.run_until_equal(COORDINATOR);
    world.assert_nothing_waits();
}

#[test]
fn deposed_coordinator_never_returns_a_stale_offset() {
    let mut world = world(3);
    let mut sole = join_group(&mut world);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    let (old, to_old) = (world.clients[&sole.connection].node, sole.connection);
    world.isolate(old);
    world.run_until("another leads", |world| world.leader(COORDINATOR).is_some_and(|leader| leader != old));
    sole.connection = world.connect(world.leader(COORDINATOR).unwrap());
    assert_eq!(commit(&mut world, &sole, 8), ErrorCode::None);
    world.send(to_old, &OffsetFetchRequest { group_id: NAME, topics: None, ..Default::default() }, 7);
    world.run_for(Duration::from_millis(1));
    assert!(!world.has_response(to_old), "the deposed coordinator is unaware, and waits for a confirmation");
    world.cuts.clear();
    assert_eq!(world.wait::<OffsetFetchRequest>(to_old).error_code, ErrorCode::NotCoordinator);
}

#[test]
fn a_group_outlives_a_restart_of_all_nodes() {
    let mut world = world(3);
    let mut sole = join_group(&mut world);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    nodes.iter().for_each(|node| world.kill(*node));
    nodes.iter().for_each(|node| world.start(*node));
    world.run_until_led(COORDINATOR);
    let node = coordinator(&mut world);
    sole.connection = world.connect(node);
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::None);
    assert_eq!(committed(&mut world, sole.connection), 7);
    // Let the member's session expire.
    world.run_for(Duration::from_secs(15));
    // The preferred replica may have taken over.
    let node = coordinator(&mut world);
    sole.connection = world.connect(node);
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::UnknownMemberId);
    assert_eq!(commit(&mut world, &sole, 9), ErrorCode::UnknownMemberId);
    assert_eq!(committed(&mut world, sole.connection), 7, "committed offsets survive");
}

#[test]
fn other_nodes_return_not_coordinator() {
    let mut world = world(3);
    let mut sole = join_group(&mut world);
    let node = world.clients[&sole.connection].node;
    let other = *world.nodes.keys().find(|other| **other != node).unwrap();
    sole.connection = world.connect(other);
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::NotCoordinator);
    assert_eq!(commit(&mut world, &sole, 1), ErrorCode::NotCoordinator);
    let (connection, member) = (sole.connection, sole.member.clone());
    assert_eq!(join(&mut world, connection, &member).error_code, ErrorCode::NotCoordinator);
    assert_offset_fetch_redirected(&mut world, connection);
}

/// Asserts that OffsetFetch makes every client retry at the right coordinator. Some clients check the group's error,
/// others each partition's. librdkafka retries only on UNSTABLE_OFFSET_COMMIT and may still use the returned offset: -1
/// would trigger `auto.offset.reset` and skip records, whereas -1000 triggers another request.
fn assert_offset_fetch_redirected(world: &mut World, connection: ConnectionId) {
    let topics = Some(vec![OffsetFetchRequestTopic {
        name: Str::from(TOPIC),
        partition_indexes: vec![0],
        ..Default::default()
    }]);
    for version in 1..=9 {
        let mut request = OffsetFetchRequest::default();
        if version < 8 {
            (request.group_id, request.topics) = (NAME, topics.clone());
        } else {
            request.groups.push(OffsetFetchRequestGroup {
                group_id: NAME,
                topics: topics.clone(),
                ..Default::default()
            });
        }
        let response = world.call(connection, &request, version);
        let (error, topics) = match response.groups.first() {
            Some(group) => (group.error_code, &group.topics),
            None => (response.error_code, &response.topics),
        };
        let partition = &topics[0].partitions[0];
        let known = if version < 7 { ErrorCode::NotCoordinator } else { ErrorCode::UnstableOffsetCommit };
        assert_eq!(error, if version < 2 { ErrorCode::None } else { ErrorCode::NotCoordinator }, "version {version}");
        assert_eq!((partition.error_code, partition.committed_offset), (known, -1000), "version {version}");
    }
}

/// Consumers treat COORDINATOR_NOT_AVAILABLE from OffsetFetch as fatal. NOT_COORDINATOR makes them send
/// FindCoordinator, which creates the coordinators.
#[test]
fn offset_fetch_returns_not_coordinator_before_coordinators_exist() {
    let mut world = World::formed(1);
    let connection = world.connect(NodeId(1));
    assert_offset_fetch_redirected(&mut world, connection);
}

#[test]
fn pending_join_gets_not_coordinator_when_leadership_is_lost() {
    let mut world = world(3);
    let sole = join_group(&mut world);
    let node = world.clients[&sole.connection].node;
    let second = world.connect(node);
    let id = join(&mut world, second, &Str::default()).member_id;
    let request = JoinGroupRequest {
        group_id: NAME,
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 20_000,
        member_id: id,
        protocol_type: Str::from_static("consumer"),
        protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("range"), ..Default::default() }],
        ..Default::default()
    };
    world.send(second, &request, 9);
    world.run_for(Duration::from_secs(1));
    assert!(!world.has_response(second), "the first member has yet to join again");
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::RebalanceInProgress);
    world.isolate(node);
    assert_eq!(world.wait::<JoinGroupRequest>(second).error_code, ErrorCode::NotCoordinator);
}

#[test]
fn leave_group_removes_members_and_pending_ids() {
    let mut world = world(1);
    let sole = join_group(&mut world);
    let unused = join(&mut world, sole.connection, &Str::default()).member_id;
    let identity = |member_id: &Str| MemberIdentity { member_id: member_id.clone(), ..Default::default() };
    let members = vec![identity(&unused), identity(&Str::from_static("stranger")), identity(&sole.member)];
    let request = LeaveGroupRequest { group_id: NAME, members, ..Default::default() };
    let left = world.call(sole.connection, &request, 5);
    let errors: Vec<ErrorCode> = left.members.iter().map(|member| member.error_code).collect();
    assert_eq!(errors, [ErrorCode::None, ErrorCode::UnknownMemberId, ErrorCode::None]);
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::UnknownMemberId);
}

/// Clients that shut down do not wait for the LeaveGroup response.
#[test]
fn a_member_that_leaves_and_hangs_up_at_once_has_left() {
    let mut world = world(1);
    let mut sole = join_group(&mut world);
    let members = vec![MemberIdentity { member_id: sole.member.clone(), ..Default::default() }];
    world.send(sole.connection, &LeaveGroupRequest { group_id: NAME, members, ..Default::default() }, 5);
    world.close(sole.connection);
    // Heartbeats read applied state, so let the LeaveGroup apply. 100 ms is too short for the session to expire.
    world.run_for(Duration::from_millis(100));
    sole.connection = world.connect(NodeId(1));
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::UnknownMemberId);
}

/// The session of the only member ends after ten seconds.
#[test]
fn offsets_expire_after_the_last_member_leaves() {
    let mut world = world_that_forgets_after_a_minute();
    let sole = join_group(&mut world);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    for _ in 0..100 {
        world.run_for(Duration::from_secs(1));
        assert_eq!(heartbeat(&mut world, &sole), ErrorCode::None);
    }
    assert_eq!(committed(&mut world, sole.connection), 7, "offsets stay while the group has a member");
    world.run_for(Duration::from_secs(60));
    assert_eq!(committed(&mut world, sole.connection), 7, "the member left less than a minute ago");
    world.run_for(Duration::from_secs(15));
    assert_eq!(committed(&mut world, sole.connection), -1);
}

#[test]
fn a_clock_that_is_wrong_drops_no_offsets() {
    let mut world = world_that_forgets_after_a_minute();
    let sole = join_group(&mut world);
    let node = world.clients[&sole.connection].node;
    const YEAR: i64 = 365 * 24 * 3_600_000;
    // An offset committed while the coordinator's clock is a year behind must not expire early.
    world.ahead.insert(node, -YEAR);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    world.run_for(Duration::from_secs(15));
    assert_eq!(heartbeat(&mut world, &sole), ErrorCode::UnknownMemberId);
    world.ahead.insert(node, YEAR);
    world.run_for(Duration::from_secs(15));
    assert_eq!(committed(&mut world, sole.connection), 7);
    world.ahead.clear();
    world.run_for(Duration::from_secs(15));
    assert_eq!(committed(&mut world, sole.connection), 7);
    world.run_for(Duration::from_secs(40));
    assert_eq!(committed(&mut world, sole.connection), -1, "the offsets have expired");
}

#[test]
fn with_a_node_away_a_clock_that_is_wrong_drops_no_offsets_either() {
    const YEAR: i64 = 365 * 24 * 3_600_000;
    for ahead in [-YEAR, YEAR] {
        let mut world = world_that_forgets_after_a_minute();
        let sole = join_group(&mut world);
        let node = world.clients[&sole.connection].node;
        let away = *world.nodes.keys().find(|other| **other != node).unwrap();
        world.kill(away);
        world.ahead.insert(node, ahead);
        world.run_for(Duration::from_secs(2));
        assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
        world.run_for(Duration::from_secs(15));
        assert_eq!(committed(&mut world, sole.connection), 7);
        world.start(away);
        world.ahead.clear();
        world.run_for(Duration::from_secs(15));
        assert_eq!(committed(&mut world, sole.connection), 7);
    }
}

/// A coordinator takes the time from its log entries. Here no earlier entry shows that the leader's clock is behind.
#[test]
fn first_commit_under_a_lagging_clock_does_not_expire_early() {
    let mut world = world_that_forgets_after_a_minute();
    let node = coordinator(&mut world);
    let away = *world.nodes.keys().find(|other| **other != node).unwrap();
    world.kill(away);
    world.ahead.insert(node, -365 * 24 * 3_600_000);
    world.run_for(Duration::from_secs(2));
    let nobody = SoleMember { connection: world.connect(node), member: Str::default(), generation: -1 };
    assert_eq!(commit(&mut world, &nobody, 7), ErrorCode::None);
    world.start(away);
    world.run_for(Duration::from_secs(15));
    assert_eq!(committed(&mut world, nobody.connection), 7);
}

#[test]
fn member_rejected_by_a_full_group_does_not_delay_rebalances() {
    let mut world = World::formed_with(1, |config| {
        config.coordinator_partitions = 1;
        config.group_initial_delay = Duration::from_millis(100);
        config.group_members_max = 1;
    });
    world.create_topic(1);
    let node = coordinator(&mut world);
    let surplus = world.connect(node);
    let response = join(&mut world, surplus, &Str::default());
    assert_eq!(response.error_code, ErrorCode::MemberIdRequired);
    let sole = join_group(&mut world);
    assert_eq!(join(&mut world, surplus, &response.member_id).error_code, ErrorCode::GroupMaxSizeReached);
    assert_eq!(join(&mut world, surplus, &Str::default()).error_code, ErrorCode::GroupMaxSizeReached);
    let before = world.clocks().monotonic;
    assert_eq!(join(&mut world, sole.connection, &sole.member).generation_id, sole.generation + 1);
    assert!(world.clocks().monotonic.since(before) < Duration::from_secs(1));
}

/// Joins `group_id` with `bytes` bytes of metadata and a long session timeout.
fn join_with(world: &mut World, node: NodeId, group_id: Str, bytes: usize) -> JoinGroupResponse {
    let metadata = Bytes::from(vec![7; bytes]);
    let request = JoinGroupRequest {
        group_id,
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        protocol_type: Str::from_static("other"),
        protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("range"), metadata }],
        ..Default::default()
    };
    let connection = world.connect(node);
    // Version 3 needs no second join to obtain a member id.
    world.call(connection, &request, 3)
}

#[test]
fn consumer_group_state_is_limited_to_fit_a_snapshot() {
    let mut world = world(1);
    let sole = join_group(&mut world);
    assert_eq!(commit(&mut world, &sole, 7), ErrorCode::None);
    let node = world.clients[&sole.connection].node;
    let mut errors = (0..20).map(|number| {
        let (name, bytes) = (Str::from(format!("large-{number}")), 1_000_000);
        join_with(&mut world, node, name, bytes).error_code
    });
    assert_eq!(errors.by_ref().take_while(|error| *error == ErrorCode::None).count(), 13);
    assert!(errors.all(|error| error == ErrorCode::GroupMaxSizeReached));
    assert_eq!(commit(&mut world, &sole, 8), ErrorCode::None, "the state does not grow");
    let other = OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: Str::from_static("another"),
        generation_id_or_member_epoch: -1,
        topics: vec![OffsetCommitRequestTopic {
            name: Str::from(TOPIC),
            partitions: vec![other],
            ..Default::default()
        }],
        ..Default::default()
    };
    let refused = world.call(sole.connection, &request, 9);
    assert_eq!(refused.topics[0].partitions[0].error_code, ErrorCode::InvalidCommitOffsetSize);
}

/// The state of the two consumer groups is too large to inline in the checkpoint, so it goes to an image file.
#[test]
fn damaged_images_of_large_groups_are_replaced_before_they_are_needed() {
    let mut world = World::formed_with(1, |config| {
        config.coordinator_partitions = 1;
        config.group_initial_delay = Duration::from_millis(100);
        config.checkpoint_interval = Duration::from_secs(5);
        config.scrub_interval = Duration::from_secs(5);
    });
    world.create_topic(1);
    let node = coordinator(&mut world);
    let names = ["left", "right"].map(Str::from_static);
    let members = names.clone().map(|group| {
        let joined = join_with(&mut world, node, group, 700_000);
        assert_eq!(joined.error_code, ErrorCode::None);
        joined.member_id
    });
    world.run_for(Duration::from_secs(30));
    let disk = &mut world.nodes.get_mut(&node).unwrap().disk;
    let images: Vec<FileName> = disk.files().filter(|file| matches!(file, FileName::Image { .. })).collect();
    assert!(!images.is_empty());
    images.iter().for_each(|image| disk.flip(*image, 500_000));
    let noticed = |world: &World| world.inspect(node).scrub.damaged_checkpoints;
    world.run_until("it is noticed", |world| noticed(world) > 0);
    world.run_for(Duration::from_secs(60));
    let all = noticed(&world);
    assert!(all <= images.len() as u64, "no damaged image is reused: {all}");
    world.run_for(Duration::from_secs(30));
    assert_eq!(noticed(&world), all);
    world.kill(node);
    world.start(node);
    world.run_until_led(COORDINATOR);
    for (group_id, member_id) in names.into_iter().zip(members) {
        let connection = world.connect(node);
        let request = HeartbeatRequest { group_id, generation_id: 1, member_id, ..Default::default() };
        assert_eq!(world.call(connection, &request, 3).error_code, ErrorCode::None);
    }
}

#[test]
fn consumer_offsets_topic_holds_no_records() {
    let mut world = world(1);
    let node = coordinator(&mut world);
    let connection = world.connect(node);
    let metadata = world.metadata(node, &["__consumer_offsets"]);
    assert!(metadata.topics[0].is_internal);
    let mut produce = produce_request(-1, batch(&["a"]));
    produce.topic_data[0].name = Str::from("__consumer_offsets");
    assert_eq!(only_part(world.call(connection, &produce, 9)).error_code, ErrorCode::InvalidTopicException);
    let mut fetch = fetch_request(0, 0, 0);
    fetch.topics[0].topic = Str::from("__consumer_offsets");
    let response = world.call(connection, &fetch, 12);
    let data = &response.responses[0].partitions[0];
    assert_eq!((data.error_code, data.high_watermark), (ErrorCode::None, 0));
}

#[test]
fn one_group_cannot_fill_its_coordinator_with_members_or_with_unused_ids() {
    let mut world = world(1);
    let node = coordinator(&mut world);
    let request = |member_id, bytes| JoinGroupRequest {
        group_id: Str::from_static("greedy"),
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        member_id,
        protocol_type: Str::from_static("consumer"),
        protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("range"), metadata: vec![0; bytes].into() }],
        ..Default::default()
    };
    let connection = world.connect(node);
    let mut request_id = || world.call(connection, &request(Str::default(), 0), 9);
    let ids: Vec<Str> = (0..kauri_core::limits::PENDING_MEMBER_IDS_MAX).map(|_| request_id().member_id).collect();
    assert_eq!(request_id().error_code, ErrorCode::GroupMaxSizeReached);
    let other = world.connect(node);
    assert_eq!(join(&mut world, other, &Str::default()).error_code, ErrorCode::MemberIdRequired);
    let mut refused = 0;
    for id in ids.into_iter().take(20) {
        let connection = world.connect(node);
        world.send(connection, &request(id, 1_000_000), 9);
        world.settle();
        refused += usize::from(world.has_response(connection));
    }
    assert!(refused >= 14, "{refused}");
    assert_eq!(join(&mut world, other, &Str::default()).error_code, ErrorCode::MemberIdRequired);
}

/// Commits offsets for the first `partitions` partitions of the topic `wide`, without joining the group.
fn commit_wide(world: &mut World, connection: ConnectionId, group: &str, partitions: i32, metadata: &str) -> ErrorCode {
    let partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some(Str::from(metadata)),
        ..Default::default()
    };
    let topic = OffsetCommitRequestTopic {
        name: Str::from("wide"),
        partitions: (0..partitions).map(partition).collect(),
        ..Default::default()
    };
    let request = OffsetCommitRequest {
        group_id: Str::from(group),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    world.call(connection, &request, 9).topics[0].partitions[0].error_code
}

#[test]
fn metadata_of_existing_offsets_cannot_outgrow_a_snapshot() {
    let mut world = world(1);
    let node = coordinator(&mut world);
    world.create_topics(node, &["wide"], 100, 1);
    let (connection, long) = (world.connect(node), "m".repeat(OFFSET_METADATA_BYTES_MAX));
    let groups: Vec<String> = (0..70).map(|number| number.to_string()).collect();
    assert!(groups.iter().all(|group| commit_wide(&mut world, connection, group, 100, "") == ErrorCode::None));
    let taken = groups.iter().filter(|group| commit_wide(&mut world, connection, group, 100, &long) == ErrorCode::None);
    assert_eq!(taken.count(), GROUPS_BYTES_HARD_MAX / (100 * OFFSET_METADATA_BYTES_MAX));
    assert_eq!(commit_wide(&mut world, connection, "69", 100, &long), ErrorCode::InvalidCommitOffsetSize);
    assert_eq!(commit_wide(&mut world, connection, "69", 100, ""), ErrorCode::None, "the state does not grow");
}

#[test]
fn metrics_do_not_repeat_a_long_group_name_for_each_partition() {
    let mut world = world(1);
    let node = coordinator(&mut world);
    world.create_topics(node, &["wide"], 3, 1);
    let connection = world.connect(node);
    for bytes in [GROUP_LABEL_BYTES_MAX, GROUP_LABEL_BYTES_MAX + 1] {
        assert_eq!(commit_wide(&mut world, connection, &"g".repeat(bytes), 3, ""), ErrorCode::None);
    }
    let families = world.nodes[&node].shard.as_ref().unwrap().measure(world.clocks());
    let samples = |name| &families.iter().find(|family| family.name == name).unwrap().samples;
    assert_eq!(samples("kauri_group_committed_offset").len(), 3);
    assert_eq!(samples("kauri_groups_left_out")[0].value, Value::Number(1.0));
}

#[test]
fn a_commit_may_name_its_own_retention() {
    let mut world = world_that_forgets_after_a_minute();
    let node = coordinator(&mut world);
    let connection = world.connect(node);
    for seconds in [20, 100] {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset: 5, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
        let request =
            OffsetCommitRequest { group_id: NAME, retention_time_ms: seconds * 1000, topics, ..Default::default() };
        assert_eq!(world.call(connection, &request, 2).topics[0].partitions[0].error_code, ErrorCode::None);
        world.run_for(Duration::from_secs(seconds.unsigned_abs() - 1));
        assert_eq!(committed(&mut world, connection), 5);
        world.run_for(Duration::from_secs(7));
        assert_eq!(committed(&mut world, connection), -1);
    }
}

#[test]
fn offsets_are_committed_and_fetched_by_topic_id() {
    let mut world = world_that_forgets_after_a_minute();
    let node = coordinator(&mut world);
    let connection = world.connect(node);
    let ids = [world.metadata(node, &[TOPIC]).topics[0].topic_id, kauri_protocol::Uuid([9; 16])];
    let partition = OffsetCommitRequestPartition { committed_offset: 5, ..Default::default() };
    let topics = ids.map(|topic_id| OffsetCommitRequestTopic {
        topic_id,
        partitions: vec![partition.clone()],
        ..Default::default()
    });
    let response = world.call(
        connection,
        &OffsetCommitRequest { group_id: NAME, topics: topics.into(), ..Default::default() },
        10,
    );
    let expected = [(ids[0], ErrorCode::None), (ids[1], ErrorCode::UnknownTopicId)];
    assert_eq!(
        response.topics.iter().map(|it| (it.topic_id, it.partitions[0].error_code)).collect::<Vec<_>>(),
        expected
    );
    assert_eq!(committed(&mut world, connection), 5);

    let both =
        ids.map(|topic_id| OffsetFetchRequestTopic { topic_id, partition_indexes: vec![0], ..Default::default() });
    for (topics, count) in [(Some(both.to_vec()), 2), (None, 1)] {
        let groups = vec![OffsetFetchRequestGroup { group_id: NAME, topics, ..Default::default() }];
        let topics = &world.call(connection, &OffsetFetchRequest { groups, ..Default::default() }, 10).groups[0].topics;
        assert_eq!(
            topics.iter().map(|it| (it.topic_id, it.partitions[0].error_code)).collect::<Vec<_>>(),
            expected[..count]
        );
        assert_eq!(topics[0].partitions[0].committed_offset, 5);
    }
}
