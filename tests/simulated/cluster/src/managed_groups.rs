//! Consumer groups whose coordinator assigns the partitions (KIP-848), with members of both protocols.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kauri_core::ids::{ConnectionId, GroupId};
use kauri_protocol::{
    acl::{Operation, Resource},
    error::ErrorCode,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatRequest,
        JoinGroupRequest, JoinGroupResponse, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest,
        SyncGroupRequest,
        consumer_group_describe::DescribedConsumerGroup,
        consumer_group_heartbeat::{LEAVE_EPOCH, STATIC_LEAVE_EPOCH},
        join_group::JoinGroupRequestProtocol,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        sync_group::SyncGroupRequestAssignment,
    },
    wire::Str,
};

use super::{
    access::{all_acls, allow},
    client::{TOPIC, delete_request, more_partitions_request},
    dynamic_configs,
    groups::{NAME, coordinator},
    logins::{NODE, secure},
    world::World,
};

/// The Raft group of the only coordinator partition, which is created after the four partitions of [`TOPIC`].
const COORDINATOR: GroupId = GroupId(5);
const MOMENT: Duration = Duration::from_millis(50);

fn world(nodes: i32) -> World {
    let mut world = World::formed_with(nodes, |config| {
        config.coordinator_partitions = 1;
        config.group_initial_delay = Duration::ZERO;
        config.consumer_group_members_max = 200;
    });
    world.create_topics(NODE, &[TOPIC], 4, i16::try_from(nodes).unwrap());
    world
}

fn connect(world: &mut World) -> ConnectionId {
    let node = coordinator(world);
    world.connect(node)
}

fn configure(world: &mut World, key: &str, value: &str) {
    assert_eq!(dynamic_configs::alter(world, (32, &NAME), key, Some(value)), ErrorCode::None);
}

fn describe(world: &mut World) -> DescribedConsumerGroup {
    let connection = connect(world);
    let request = ConsumerGroupDescribeRequest { group_ids: vec![NAME], ..Default::default() };
    world.call(connection, &request, 1).groups.remove(0)
}

/// The group's type and state in ListGroups.
fn listed(world: &mut World) -> String {
    let connection = connect(world);
    let group = world.call(connection, &ListGroupsRequest::default(), 5).groups.remove(0);
    format!("{} {}", group.group_type, group.group_state)
}

fn commit(world: &mut World, connection: ConnectionId, member: &Str, epoch: i32, partition_index: i32) -> ErrorCode {
    let partitions = vec![OffsetCommitRequestPartition { partition_index, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: NAME,
        generation_id_or_member_epoch: epoch,
        member_id: member.clone(),
        topics: vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    world.call(connection, &request, 9).topics[0].partitions[0].error_code
}

/// A member of the new protocol.
#[derive(Clone)]
struct Member {
    connection: ConnectionId,
    /// A heartbeat with all fields. The owned partitions are those of the last assignment.
    full: ConsumerGroupHeartbeatRequest,
}

impl Member {
    fn new(world: &mut World, id: &str) -> Self {
        let full = ConsumerGroupHeartbeatRequest {
            group_id: NAME,
            member_id: id.into(),
            rebalance_timeout_ms: 10_000,
            subscribed_topic_names: Some(vec![TOPIC.into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        Self { connection: connect(world), full }
    }

    fn joined(world: &mut World, id: &str) -> Self {
        let mut member = Self::new(world, id);
        assert_eq!(member.report(world).error_code, ErrorCode::None);
        member
    }

    fn send(&mut self, world: &mut World, request: &ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
        let response = world.call(self.connection, request, 1);
        if response.error_code == ErrorCode::None {
            self.full.member_epoch = response.member_epoch;
        }
        if let Some(assignment) = &response.assignment {
            self.full.topic_partitions = Some(assignment.topic_partitions.clone());
        }
        response
    }

    /// Sends a heartbeat that reports nothing, and so revokes nothing.
    fn beat(&mut self, world: &mut World) -> ConsumerGroupHeartbeatResponse {
        let ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, .. } = self.full.clone();
        self.send(world, &ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() })
    }

    fn report(&mut self, world: &mut World) -> ConsumerGroupHeartbeatResponse {
        self.send(world, &self.full.clone())
    }

    fn leave(&mut self, world: &mut World, member_epoch: i32) {
        let response = self.send(world, &ConsumerGroupHeartbeatRequest { member_epoch, ..self.full.clone() });
        assert_eq!((response.error_code, response.member_epoch), (ErrorCode::None, member_epoch));
        world.run_for(MOMENT);
    }

    /// Follows the last change of the group, and returns its partitions.
    fn settle(&mut self, world: &mut World) -> Vec<i32> {
        world.run_for(MOMENT);
        (0..2).for_each(|_| assert_eq!(self.report(world).error_code, ErrorCode::None));
        self.partitions()
    }

    fn partitions(&self) -> Vec<i32> {
        self.full.topic_partitions.iter().flatten().flat_map(|topic| topic.partitions.clone()).collect()
    }

    fn commit(&self, world: &mut World, epoch: i32, partition: i32) -> ErrorCode {
        commit(world, self.connection, &self.full.member_id, epoch, partition)
    }
}

/// A classic member. It rebalances cooperatively, unless its partitions are cleared before a join.
struct Classic {
    connection: ConnectionId,
    id: Str,
    instance: Option<Str>,
    generation: i32,
    partitions: Vec<i32>,
}

impl Classic {
    fn new(world: &mut World, instance: Option<&str>) -> Self {
        let (connection, instance) = (connect(world), instance.map(Str::from));
        Self { connection, id: Str::default(), instance, generation: -1, partitions: Vec::new() }
    }

    /// A list with the one topic [`TOPIC`], without what follows its name.
    fn topic() -> Vec<u8> {
        [&[0, 0, 0, 1, 0, u8::try_from(TOPIC.len()).unwrap()], TOPIC.as_bytes()].concat()
    }

    fn encode(partitions: &[i32]) -> Vec<u8> {
        let numbers = [i32::try_from(partitions.len()).unwrap()].into_iter().chain(partitions.iter().copied());
        Self::topic().into_iter().chain(numbers.flat_map(i32::to_be_bytes)).collect()
    }

    fn join(&mut self, world: &mut World) -> JoinGroupResponse {
        let metadata = [&[0, 1][..], &Self::topic(), &[0xff; 4], &Self::encode(&self.partitions)].concat().into();
        let request = JoinGroupRequest {
            group_id: NAME,
            session_timeout_ms: 30_000,
            rebalance_timeout_ms: 10_000,
            member_id: self.id.clone(),
            group_instance_id: self.instance.clone(),
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata }],
            ..Default::default()
        };
        let response = world.call(self.connection, &request, 9);
        (self.id, self.generation) = (response.member_id.clone(), response.generation_id);
        if response.error_code == ErrorCode::MemberIdRequired {
            return self.join(world);
        }
        assert_eq!(response.error_code, ErrorCode::None);
        response
    }

    /// As the leader of a classic group, the member assigns `own` to itself.
    fn sync(&mut self, world: &mut World, own: &[i32]) -> Vec<i32> {
        let assignment = Bytes::from([&[0, 0][..], &Self::encode(own), &[0xff; 4]].concat());
        let request = SyncGroupRequest {
            group_id: NAME,
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: vec![SyncGroupRequestAssignment { member_id: self.id.clone(), assignment }],
            ..Default::default()
        };
        let response = world.call(self.connection, &request, 5);
        assert_eq!(response.error_code, ErrorCode::None);
        let numbers = response.assignment.get(2 + Self::topic().len() + 4..response.assignment.len() - 4);
        self.partitions = numbers.unwrap_or_default().chunks(4).map(|it| i32::from(it[3])).collect();
        self.partitions.clone()
    }

    fn rebalance(&mut self, world: &mut World) -> Vec<i32> {
        assert_eq!(self.join(world).leader, "", "a managed group has no leader");
        self.sync(world, &[])
    }

    fn beat(&self, world: &mut World) -> ErrorCode {
        let (generation_id, member_id) = (self.generation, self.id.clone());
        let request = HeartbeatRequest { group_id: NAME, generation_id, member_id, ..Default::default() };
        world.call(self.connection, &request, 4).error_code
    }
}

#[test]
fn a_partition_moves_only_after_its_revocation_also_across_a_failover() {
    let mut world = world(3);
    let mut first = Member::joined(&mut world, "a");
    assert_eq!(first.partitions(), [0, 1, 2, 3], "the join waits for its target");
    let (epoch, mut second) = (first.full.member_epoch, Member::joined(&mut world, "b"));
    assert_eq!((first.beat(&mut world).member_epoch, first.partitions()), (epoch, vec![0, 1]));
    let before = describe(&mut world);
    assert_eq!(before.group_state, "Reconciling");

    let node = coordinator(&mut world);
    world.kill(node);
    (first.connection, second.connection) = (connect(&mut world), connect(&mut world));
    assert_eq!(describe(&mut world), before, "a failover changes no epoch");
    assert!(second.settle(&mut world).is_empty());
    assert_eq!(first.commit(&mut world, epoch, 3), ErrorCode::None, "a revoking member may commit");
    assert_eq!((first.settle(&mut world), second.settle(&mut world)), (vec![0, 1], vec![2, 3]));
    assert_eq!(listed(&mut world), "consumer Stable");
    world.start(node);
    world.run_until_equal(COORDINATOR);
    world.assert_nothing_waits();
}

#[test]
fn an_older_epoch_commits_only_partitions_that_were_held_since() {
    let mut world = world(1);
    let mut first = Member::joined(&mut world, "a");
    let (old, mut second) = (first.full.member_epoch, Member::joined(&mut world, "b"));
    first.settle(&mut world);
    assert_eq!([0, 3].map(|it| first.commit(&mut world, old, it)), [ErrorCode::None, ErrorCode::StaleMemberEpoch]);
    second.leave(&mut world, LEAVE_EPOCH);
    assert_eq!(first.settle(&mut world), [0, 1, 2, 3]);
    assert_eq!([0, 3].map(|it| first.commit(&mut world, old, it)), [ErrorCode::None, ErrorCode::StaleMemberEpoch]);
    assert_eq!(first.commit(&mut world, first.full.member_epoch + 1, 0), ErrorCode::StaleMemberEpoch);

    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: TOPIC.into(), partitions }];
    let response = world.call(first.connection, &OffsetDeleteRequest { group_id: NAME, topics }, 0);
    assert_eq!(response.topics[0].partitions[0].error_code, ErrorCode::GroupSubscribedToTopic);
}

#[test]
fn lost_responses_fence_nobody() {
    let mut world = world(1);
    let mut member = Member::joined(&mut world, "a");
    for count in [5, 6, 7] {
        world.call(member.connection, &more_partitions_request(&[(TOPIC, count)]), 3);
        world.run_for(MOMENT);
        assert!(member.clone().report(&mut world).member_epoch > member.full.member_epoch);
    }
    assert_eq!(member.settle(&mut world).len(), 7);
    member.full.member_epoch += 1;
    assert_eq!(member.beat(&mut world).error_code, ErrorCode::FencedMemberEpoch);
}

/// The member has given up on a connection, whose last request arrives late.
#[test]
fn an_abandoned_heartbeat_neither_frees_partitions_nor_hides_an_assignment() {
    let mut world = world(1);
    let mut abandoned = Member::new(&mut world, "a");
    let mut first = Member::joined(&mut world, "a");
    let mut second = Member::joined(&mut world, "b");
    assert_eq!(abandoned.report(&mut world).error_code, ErrorCode::CoordinatorLoadInProgress);
    abandoned.full.member_epoch = first.full.member_epoch;
    assert!(abandoned.beat(&mut world).assignment.is_some());
    assert!(second.settle(&mut world).is_empty());
    first.beat(&mut world);
    assert_eq!(first.partitions(), [0, 1]);
}

#[test]
fn idle_heartbeats_write_nothing_and_their_interval_adapts() {
    let mut world = world(1);
    let mut first = Member::joined(&mut world, "a");
    let applied = |world: &World| world.groups(NODE)[&COORDINATOR].applied;
    let before = applied(&world);
    assert_eq!(first.report(&mut world).heartbeat_interval_ms, 100, "a new member has a short interval");
    world.run_for(Duration::from_secs(3));
    let response = first.beat(&mut world);
    assert_eq!((response.heartbeat_interval_ms, response.assignment), (500, None));
    assert_eq!(applied(&world), before);

    let mut second = Member::joined(&mut world, "b");
    assert_eq!(first.beat(&mut world).heartbeat_interval_ms, 100, "a revoking member has a short interval");
    world.run_for(Duration::from_secs(3));
    assert_eq!(second.beat(&mut world).heartbeat_interval_ms, 500, "the short interval has expired");
    configure(&mut world, "consumer.heartbeat.interval.ms", "5000");
    assert_eq!(first.report(&mut world).heartbeat_interval_ms, 5000);
}

#[test]
fn a_join_waits_at_most_half_a_second_for_its_target() {
    let mut world = world(1);
    configure(&mut world, "consumer.assignment.interval.ms", "5000");
    let mut first = Member::joined(&mut world, "a");
    let began = world.clocks().monotonic;
    Member::joined(&mut world, "b");
    assert!((500..700).contains(&world.clocks().monotonic.since(began).as_millis()));
    assert_eq!((first.settle(&mut world).len(), listed(&mut world)), (4, "consumer Assigning".to_owned()));
    world.run_for(Duration::from_secs(5));
    assert_eq!(first.settle(&mut world).len(), 2);
}

#[test]
fn members_that_do_not_revoke_or_fall_silent_are_removed() {
    let mut world = world(1);
    configure(&mut world, "consumer.session.timeout.ms", "6000");
    let (mut slow, mut other) = (Member::joined(&mut world, "a"), Member::joined(&mut world, "b"));
    for _ in 0..4 {
        assert_eq!([&mut slow, &mut other].map(|it| it.beat(&mut world).error_code), [ErrorCode::None; 2]);
        world.run_for(Duration::from_secs(3));
    }
    assert_eq!(slow.beat(&mut world).error_code, ErrorCode::UnknownMemberId);
    assert_eq!(other.settle(&mut world).len(), 4);
    world.run_for(Duration::from_secs(7));
    assert_eq!(other.beat(&mut world).error_code, ErrorCode::UnknownMemberId);
}

#[test]
fn a_regular_expression_follows_topics_and_acls() {
    let mut world = World::secured(1, secure);
    world.create_topics(NODE, &[TOPIC, "open", "opened"], 1, 1);
    let rights =
        [allow("u", Operation::Read, Resource::Group, &NAME), allow("u", Operation::Read, Resource::Topic, "*")];
    world.grant(&rights[..1]);
    let mut member = Member::new(&mut world, "a");
    member.connection = world.connect_as(NODE, "u");
    assert_eq!(member.report(&mut world).error_code, ErrorCode::TopicAuthorizationFailed);
    member.full.subscribed_topic_names = None;
    member.full.subscribed_topic_regex = Some(format!("{TOPIC}|open|new.|__.*").into());
    assert_eq!(member.settle(&mut world).len(), 0);
    world.grant(&[allow("u", Operation::Describe, Resource::Topic, "open")]);
    assert_eq!(member.settle(&mut world).len(), 1);
    world.grant(&rights);
    assert_eq!(member.settle(&mut world).len(), 2);
    world.create_topics(NODE, &["new1"], 3, 1);
    assert_eq!(member.settle(&mut world).len(), 5);
    let administrator = world.connect(NODE);
    world.call(administrator, &delete_request(), 6);
    assert_eq!(member.settle(&mut world).len(), 4);

    world.call(administrator, &all_acls(), 3);
    world.grant(&rights[..1]);
    let request = ConsumerGroupDescribeRequest { group_ids: vec![NAME], ..Default::default() };
    assert_eq!(world.call(member.connection, &request, 1).groups[0].error_code, ErrorCode::TopicAuthorizationFailed);
    assert_eq!(member.settle(&mut world).len(), 0);
}

/// A secured node, on which the user `u` may read the group and no topic.
fn world_with_hidden_topic() -> World {
    let mut world = World::secured(1, secure);
    world.create_topics(NODE, &[TOPIC], 4, 1);
    world.grant(&[allow("u", Operation::Read, Resource::Group, &NAME)]);
    world
}

#[test]
fn a_classic_member_gets_no_hidden_topic_by_subscribing_or_by_claiming_it() {
    for claims_before_upgrade in [false, true] {
        let mut world = world_with_hidden_topic();
        let mut classic = Classic { connection: world.connect_as(NODE, "u"), ..Classic::new(&mut world, None) };
        if claims_before_upgrade {
            classic.join(&mut world);
            classic.sync(&mut world, &[0, 1, 2, 3, 4, 5]);
        }
        let mut member = Member::new(&mut world, "a");
        member.full.subscribed_topic_names = Some(Vec::new());
        member.settle(&mut world);
        if claims_before_upgrade {
            assert_eq!(classic.sync(&mut world, &[]), [0; 0]);
        }
        assert_eq!(classic.rebalance(&mut world), [0; 0]);
        world.grant(&[allow("u", Operation::Describe, Resource::Topic, TOPIC)]);
        world.run_for(MOMENT);
        assert_eq!(classic.rebalance(&mut world), [0, 1, 2, 3]);
    }
}

#[test]
fn a_member_loses_a_named_topic_with_its_right_and_cannot_borrow_another_id() {
    let mut world = world_with_hidden_topic();
    world.grant(&[allow("u", Operation::Read, Resource::Topic, TOPIC)]);
    let mut other = Member::joined(&mut world, "a");
    let mut member = Member { connection: world.connect_as(NODE, "u"), ..Member::new(&mut world, "b") };
    member.settle(&mut world);
    assert_eq!((other.settle(&mut world).len(), member.settle(&mut world).len()), (2, 2));
    world.call(other.connection, &all_acls(), 3);
    world.grant(&[allow("u", Operation::Read, Resource::Group, &NAME)]);
    member.full.subscribed_topic_names = None;
    assert_eq!((member.settle(&mut world).len(), other.settle(&mut world).len()), (0, 4));
    assert_eq!(Member { connection: member.connection, ..other }.beat(&mut world).assignment, None);
}

#[test]
fn a_static_member_returns_from_another_address_without_a_rebalance() {
    let mut world = world_with_hidden_topic();
    let [mut first, mut second] = ["a", "b"].map(|id| Member::new(&mut world, id));
    (first.full.instance_id, second.full.instance_id) = (Some("i".into()), Some("i".into()));
    first.settle(&mut world);
    first.clone().leave(&mut world, STATIC_LEAVE_EPOCH);
    second.connection = world.connect_from(NODE, [10, 0, 0, 7].into());
    assert_eq!((second.settle(&mut world).len(), second.full.member_epoch), (4, first.full.member_epoch));
}

#[test]
fn costly_expressions_of_one_user_do_not_delay_a_quoted_list_of_another() {
    let mut world = world_with_hidden_topic();
    let names: Vec<String> = (0..200).map(|number| format!("{number:0249}")).collect();
    world.create_topics(NODE, &names.iter().map(String::as_str).collect::<Vec<_>>(), 1, 1);
    let mut costly = Member { connection: world.connect_as(NODE, "u"), ..Member::new(&mut world, "a") };
    costly.full.subscribed_topic_names = None;
    costly.full.subscribed_topic_regex = Some(format!("x{}", ".*".repeat(2500)).into());
    assert_eq!(costly.report(&mut world).error_code, ErrorCode::None);
    let mut member = Member::new(&mut world, "b");
    let tenants: String = (0..100).map(|number| format!("prod.tenant-{number:04}.order-events|")).collect();
    (member.full.group_id, member.full.subscribed_topic_names) = ("other".into(), None);
    member.full.subscribed_topic_regex = Some(format!(r"^({tenants}\Q{TOPIC}\E)").into());
    member.report(&mut world);
    assert_eq!((member.partitions().len(), describe(&mut world).group_state.as_str()), (4, "Assigning"));
}

#[test]
fn small_joins_cannot_take_more_than_the_memory_for_groups() {
    const BUDGET: usize = 1 << 20;
    let mut world = World::secured(1, |config| {
        secure(config);
        (config.coordinator_partitions, config.resources.group_bytes) = (8, BUDGET);
    });
    world.create_topics(NODE, &[TOPIC], 200, 1);
    world.grant(&[Resource::Group, Resource::Topic].map(|resource| allow("*", Operation::Read, resource, "*")));
    let mut member = Member::new(&mut world, "a");
    let mut join = |world: &mut World, user, number: usize| {
        (member.connection, member.full.group_id) = (world.connect_as(NODE, user), number.to_string().into());
        world.send(member.connection, &member.full, 1);
        member.connection
    };
    // These are admitted together, before any of them has a target.
    let joins: Vec<_> = (0..40).map(|number| join(&mut world, "eve", number)).collect();
    let mut has_partitions = |connection: &&ConnectionId| {
        let assignment = world.wait::<ConsumerGroupHeartbeatRequest>(**connection).assignment;
        assignment.is_some_and(|it| !it.topic_partitions.is_empty())
    };
    assert!((10..30).contains(&joins.iter().filter(&mut has_partitions).count()));
    let [eve, bob] = [("eve", 40), ("bob", 41)].map(|(user, number)| join(&mut world, user, number));
    assert_eq!(world.wait::<ConsumerGroupHeartbeatRequest>(eve).error_code, ErrorCode::GroupMaxSizeReached);
    assert_eq!(world.wait::<ConsumerGroupHeartbeatRequest>(bob).assignment.unwrap().topic_partitions.len(), 1);
}

#[test]
fn a_live_group_is_upgraded_and_downgraded_without_losing_partitions() {
    let mut world = world(1);
    let mut classic = Classic::new(&mut world, None);
    classic.join(&mut world);
    classic.sync(&mut world, &[0, 1, 2, 3]);
    let mut member = Member::joined(&mut world, "a");
    assert_eq!(classic.beat(&mut world), ErrorCode::RebalanceInProgress);
    assert_eq!((classic.rebalance(&mut world), member.settle(&mut world)), (vec![0, 1], vec![]));
    assert_eq!((classic.rebalance(&mut world), member.settle(&mut world)), (vec![0, 1], vec![2, 3]));
    assert_eq!((classic.beat(&mut world), listed(&mut world)), (ErrorCode::None, "consumer Stable".to_owned()));

    member.clone().leave(&mut world, LEAVE_EPOCH);
    assert_eq!(listed(&mut world), "classic PreparingRebalance");
    assert_eq!(member.beat(&mut world).error_code, ErrorCode::UnknownMemberId);
    assert_eq!(classic.beat(&mut world), ErrorCode::RebalanceInProgress, "the classic member's generation is valid");
    assert_eq!(commit(&mut world, classic.connection, &classic.id, classic.generation, 0), ErrorCode::None);
    assert_eq!(classic.join(&mut world).leader, classic.id);
}

#[test]
fn static_members_replace_each_other_across_protocols() {
    let mut world = world(1);
    let mut classic = Classic::new(&mut world, Some("i"));
    classic.join(&mut world);
    classic.sync(&mut world, &[0, 1, 2, 3]);
    let [mut first, mut second] = ["a", "b"].map(|id| Member::new(&mut world, id));
    (first.full.instance_id, second.full.instance_id) = (Some("i".into()), Some("i".into()));
    assert_eq!(first.settle(&mut world), [0, 1, 2, 3]);
    assert_eq!(second.report(&mut world).error_code, ErrorCode::UnreleasedInstanceId);
    let epoch = describe(&mut world).group_epoch;
    first.clone().leave(&mut world, STATIC_LEAVE_EPOCH);
    assert_eq!((second.report(&mut world).member_epoch, second.partitions()), (epoch, vec![0, 1, 2, 3]));
    assert_eq!(first.report(&mut world).error_code, ErrorCode::FencedInstanceId);

    let mut classic = Classic::new(&mut world, Some("i"));
    let joined = classic.join(&mut world);
    assert_eq!((joined.generation_id, joined.skip_assignment), (epoch, true));
    assert_eq!((classic.sync(&mut world, &[]), listed(&mut world)), (vec![0, 1, 2, 3], "classic Stable".to_owned()));
}

#[test]
fn the_members_and_regular_expressions_of_a_group_are_bounded() {
    let mut world = world(1);
    let mut member = Member::new(&mut world, "");
    let mut join = |world: &mut World, number: usize, names: Vec<Str>, regex: Option<String>| {
        member.full.member_id = number.to_string().into();
        (member.full.subscribed_topic_names, member.full.subscribed_topic_regex) = (Some(names), regex.map(Str::from));
        member.clone().report(world).error_code
    };
    let large = |number: usize| (0..60).map(|it| format!("{number}-{it}-{}", "x".repeat(30_000)).into()).collect();
    let admitted = |results: Vec<ErrorCode>| {
        assert_eq!(results.last(), Some(&ErrorCode::GroupMaxSizeReached));
        results.iter().filter(|it| **it == ErrorCode::None).count()
    };
    assert_eq!(admitted((0..5).map(|it| join(&mut world, it, large(it), None)).collect()), 3);
    let many = |number: usize| (0..40_000).map(|it| format!("{number}-{it}").into()).collect();
    assert_eq!(admitted((0..3).map(|it| join(&mut world, it, many(it), None)).collect()), 2);
    assert_eq!(admitted((0..130).map(|it| join(&mut world, it, Vec::new(), Some(format!("t{it}")))).collect()), 128);
    assert_eq!(admitted((0..210).map(|it| join(&mut world, it, Vec::new(), None)).collect()), 200);
    assert_eq!(join(&mut world, 0, Vec::new(), Some("(a{100}){100}".to_owned())), ErrorCode::InvalidRegularExpression);
}

/// Members with overlapping subscriptions join one by one.
#[test]
fn the_assignors_balance_and_uniform_moves_the_fewest() {
    let mut world = world(1);
    world.create_topics(NODE, &["a", "b", "c"], 7, 1);
    let targets = |world: &mut World| -> Vec<BTreeSet<(Str, i32)>> {
        let named = |topic: (Str, Vec<i32>)| topic.1.into_iter().map(move |index| (topic.0.clone(), index));
        let members = describe(world).members.into_iter().map(|member| member.target_assignment.topic_partitions);
        members
            .map(|topics| topics.into_iter().flat_map(|it| named((it.topic_name, it.partitions))).collect())
            .collect()
    };
    let (mut members, mut before) = (Vec::new(), Vec::<BTreeSet<_>>::new());
    for count in 1..=9 {
        let mut member = Member::new(&mut world, &count.to_string());
        member.full.subscribed_topic_names = Some(["a", "b", "c"].map(Str::from).to_vec());
        member.report(&mut world);
        members.push(member);
        let after = targets(&mut world);
        assert!(after.iter().all(|target| (21 / count..=21_usize.div_ceil(count)).contains(&target.len())));
        assert_eq!(after.iter().flatten().collect::<BTreeSet<_>>().len(), 21);
        assert!(before.iter().zip(&after).all(|(before, after)| after.is_subset(before)));
        assert_eq!(after[count - 1].len(), 21 / count);
        before = after;
    }
    for member in &mut members[1..] {
        member.full.subscribed_topic_names = Some(vec!["a".into(), TOPIC.into()]);
        member.settle(&mut world);
    }
    let sizes: Vec<usize> = targets(&mut world).iter().map(BTreeSet::len).collect();
    assert!(sizes[0] == 14 && sizes[1..].iter().all(|size| (1..=2).contains(size)), "{sizes:?}");

    members.drain(2..).for_each(|mut member| member.leave(&mut world, LEAVE_EPOCH));
    for member in &mut members {
        member.full.subscribed_topic_names = Some(vec!["a".into(), "b".into()]);
        member.full.server_assignor = Some("range".into());
        member.settle(&mut world);
    }
    assert_eq!(members[0].settle(&mut world), [0, 1, 2, 3, 0, 1, 2, 3]);
    assert_eq!(members[1].settle(&mut world), [4, 5, 6, 4, 5, 6]);
}
