//! Tests of per-user resource limits: a greedy user must leave capacity for others.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    acl::{Operation, Resource},
    error::ErrorCode,
    messages::{
        CreateTopicsRequest, FetchRequest, FindCoordinatorRequest, InitProducerIdRequest, JoinGroupRequest,
        MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, TxnOffsetCommitRequest,
        create_topics::CreatableTopicConfig,
        join_group::JoinGroupRequestProtocol,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::OffsetFetchRequestGroup,
        txn_offset_commit::TxnOffsetCommitRequestPartition,
    },
    records::Producer,
    wire::Str,
};

use super::{
    access::allow,
    client::{TOPIC, batch_of, batch_of_bytes, create_request, fetch_request, only_part, produce_request, values_of},
    logins::{NODE, secure},
    transactions,
    world::World,
};
use kauri_core::{
    ids::ConnectionId,
    limits::{GROUPS_BYTES_MAX, OFFSET_METADATA_BYTES_MAX},
};

const PARTITIONS: i32 = 50;

/// One node. Eve and Bob may do everything with topics, groups and transactional ids.
struct Fixture {
    world: World,
    eve: ConnectionId,
    bob: ConnectionId,
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::secured(1, secure);
        let connection = world.connect(NODE);
        assert_eq!(
            world.call(connection, &create_request(&[TOPIC], PARTITIONS, 1), 7).topics[0].error_code,
            ErrorCode::None
        );
        let resources = [Resource::Topic, Resource::Group, Resource::TransactionalId];
        world.grant(&resources.map(|resource| allow("*", Operation::All, resource, "*")));
        for key_type in [0, 1] {
            let find = FindCoordinatorRequest { key: "any".into(), key_type, ..Default::default() };
            while world.call(connection, &find, 3).error_code != ErrorCode::None {
                world.run_for(Duration::from_millis(100));
            }
        }
        let [eve, bob] = ["eve", "bob"].map(|user| world.connect_as(NODE, user));
        Self { world, eve, bob }
    }

    /// Restarts the node from a checkpoint, which must preserve the user that owns each resource.
    fn restart(&mut self) {
        self.world.run_for(kauri_core::limits::CHECKPOINT_INTERVAL + Duration::from_secs(1));
        self.world.kill(NODE);
        self.world.start(NODE);
        self.world.run_for(Duration::from_secs(3));
        [self.eve, self.bob] = ["eve", "bob"].map(|user| self.world.connect_as(NODE, user));
    }

    /// Commits offsets for all partitions, each with `bytes` bytes of metadata.
    fn commit(&mut self, connection: ConnectionId, group: &str, bytes: usize) -> ErrorCode {
        let committed_metadata = Some(Str::from("m".repeat(bytes)));
        let one = OffsetCommitRequestPartition { committed_metadata, ..Default::default() };
        let partitions =
            (0..PARTITIONS).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..one.clone() });
        let topics = vec![OffsetCommitRequestTopic {
            name: TOPIC.into(),
            partitions: partitions.collect(),
            ..Default::default()
        }];
        let request = OffsetCommitRequest {
            group_id: group.into(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        self.world.call(connection, &request, 9).topics[0].partitions[0].error_code
    }

    fn init(&mut self, connection: ConnectionId, id: Option<&str>) -> Result<(i64, i16), ErrorCode> {
        let request = InitProducerIdRequest { transactional_id: id.map(Str::from), ..transactions::init(60_000) };
        let response = self.world.call(connection, &request, 4);
        match response.error_code {
            ErrorCode::None => Ok((response.producer_id, response.producer_epoch)),
            error => Err(error),
        }
    }

    /// Opens a transaction with offsets of all partitions.
    fn send_offsets(&mut self, connection: ConnectionId, id: &str) -> ErrorCode {
        let producer = self.init(connection, Some(id)).unwrap();
        let mut request = TxnOffsetCommitRequest {
            transactional_id: id.into(),
            group_id: id.into(),
            ..transactions::offsets(producer, 1)
        };
        let committed_metadata = Some(Str::from("m".repeat(OFFSET_METADATA_BYTES_MAX)));
        let one = TxnOffsetCommitRequestPartition { committed_metadata, ..Default::default() };
        request.topics[0].partitions = (0..PARTITIONS)
            .map(|partition_index| TxnOffsetCommitRequestPartition { partition_index, ..one.clone() })
            .collect();
        self.world.call(connection, &request, 5).topics[0].partitions[0].error_code
    }
}

/// Builds a request whose response echoes long topic names and exceeds the response memory budget.
fn long_names() -> ProduceRequest {
    let mut produce = produce_request(-1, Bytes::new());
    produce.topic_data[0].name = Str::from("t".repeat(i16::MAX as usize));
    produce.topic_data[0].partition_data.clear();
    produce.topic_data = vec![produce.topic_data[0].clone(); 3000];
    produce
}

fn join(group: &str, member_id: Str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: group.into(),
        session_timeout_ms: 600_000,
        member_id,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: Bytes::new() }],
        ..Default::default()
    }
}

#[test]
fn a_user_with_many_groups_does_not_fill_the_coordinator() {
    let mut fixture = Fixture::new();
    let group_bytes = PARTITIONS as usize * OFFSET_METADATA_BYTES_MAX;
    // Eve commits small offsets and enlarges them later, because updates may use more space than new offsets.
    let groups: Vec<String> = (0..2 * GROUPS_BYTES_MAX / group_bytes).map(|number| format!("eve-{number}")).collect();
    groups.iter().for_each(|group| assert_eq!(fixture.commit(fixture.eve, group, 0), ErrorCode::None));
    let grown =
        groups.iter().filter(|group| fixture.commit(fixture.eve, group, OFFSET_METADATA_BYTES_MAX) == ErrorCode::None);
    assert_eq!((grown.count() * group_bytes) >> 20, 17, "one user's offsets get at most 3/4 of 24 MiB");
    fixture.restart();
    assert_eq!(fixture.commit(fixture.eve, "eve-more", 0), ErrorCode::InvalidCommitOffsetSize);
    assert_eq!(fixture.commit(fixture.eve, &groups[0], OFFSET_METADATA_BYTES_MAX), ErrorCode::None);
    assert_eq!(
        fixture.world.call(fixture.eve, &join("eve-more", Str::default()), 3).error_code,
        ErrorCode::GroupMaxSizeReached
    );
    assert_eq!(fixture.commit(fixture.bob, "bob", OFFSET_METADATA_BYTES_MAX), ErrorCode::None);
    assert_eq!(fixture.world.call(fixture.bob, &join("bob", Str::default()), 3).error_code, ErrorCode::None);
}

#[test]
fn pending_member_ids_of_one_user_do_not_evict_those_of_another() {
    let mut fixture = Fixture::new();
    let given = fixture.world.call(fixture.bob, &join("z", Str::default()), 9);
    assert_eq!(given.error_code, ErrorCode::MemberIdRequired);
    // The long group id makes each pending member id count a hundred times towards the limit.
    for number in 0..200 {
        fixture.world.call(fixture.eve, &join(&format!("{number:025600}"), Str::default()), 9);
    }
    assert_eq!(fixture.world.call(fixture.bob, &join("z", given.member_id), 9).error_code, ErrorCode::None);
}

#[test]
fn open_transactions_of_one_user_hold_up_no_offsets_of_another() {
    let mut fixture = Fixture::new();
    let open =
        (0..20).take_while(|number| fixture.send_offsets(fixture.eve, &format!("eve-{number}")) == ErrorCode::None);
    assert_eq!(open.count(), 7, "one user's transactional offsets get at most half of 3 MiB");
    assert_eq!(fixture.send_offsets(fixture.bob, "bob"), ErrorCode::None);
}

#[test]
fn a_user_with_many_transactional_ids_does_not_fill_the_coordinator() {
    let mut fixture = Fixture::new();
    let id = |number: usize| format!("{number:01024}");
    let mut errors = Vec::new();
    for first in (0..8000).step_by(500) {
        for number in first..first + 500 {
            let request =
                InitProducerIdRequest { transactional_id: Some(id(number).into()), ..transactions::init(60_000) };
            fixture.world.send(fixture.eve, &request, 4);
        }
        errors.extend((0..500).map(|_| fixture.world.wait::<InitProducerIdRequest>(fixture.eve).error_code));
    }
    let taken = errors.iter().filter(|error| **error == ErrorCode::None).count();
    assert!((7000..7500).contains(&taken), "one user gets at most half of 16 MiB; {taken} requests succeeded");
    fixture.restart();
    assert_eq!(fixture.init(fixture.eve, Some("more")), Err(ErrorCode::PolicyViolation));
    assert!(fixture.init(fixture.eve, Some(&id(0))).is_ok() && fixture.init(fixture.bob, Some("bob")).is_ok());
}

#[test]
fn the_configurations_of_one_user_do_not_fill_the_metadata() {
    let mut fixture = Fixture::new();
    let create = |fixture: &mut Fixture, connection, name: &str| {
        let mut request: CreateTopicsRequest = create_request(&[name], 1, 1);
        let value = Some(Str::from(["1:1"; 1024].join(",")));
        let names = ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"];
        request.topics[0].configs =
            names.map(|name| CreatableTopicConfig { name: name.into(), value: value.clone() }).into();
        fixture.world.call(connection, &request, 7).topics[0].error_code
    };
    let eve = fixture.eve;
    let created = (0..600).take_while(|number| create(&mut fixture, eve, &format!("eve-{number}")) == ErrorCode::None);
    assert_eq!(created.count(), 256, "one user gets at most half of the 4 MiB limit");
    fixture.restart();
    let Fixture { eve, bob, .. } = fixture;
    assert_eq!(create(&mut fixture, eve, "eve"), ErrorCode::PolicyViolation);
    assert_eq!(create(&mut fixture, bob, "bob"), ErrorCode::None);
}

#[test]
fn a_batch_with_the_producer_id_of_another_user_is_refused() {
    let mut fixture = Fixture::new();
    let (idempotent, transactional) =
        (fixture.init(fixture.bob, None).unwrap(), fixture.init(fixture.bob, Some("t")).unwrap());
    let mut write = |connection, (id, epoch), value| {
        let batch = batch_of(&[value], 0, Producer { id, epoch, base_sequence: 0 });
        fixture.world.produce(connection, batch).error_code
    };
    assert_eq!(write(fixture.eve, idempotent, "in Bob's place"), ErrorCode::ClusterAuthorizationFailed);
    assert_eq!(write(fixture.eve, (transactional.0, 9), "fences Bob"), ErrorCode::ClusterAuthorizationFailed);
    assert_eq!(write(fixture.bob, idempotent, "idempotent"), ErrorCode::None);
    let response = fixture.world.call(fixture.bob, &transactions::produce(transactional, 0, "transactional"), 12);
    assert_eq!(only_part(response).error_code, ErrorCode::None);
    let into_open = transactions::produce(transactional, 1, "in Bob's transaction");
    let response =
        fixture.world.call(fixture.eve, &ProduceRequest { transactional_id: Some("eve".into()), ..into_open }, 12);
    assert_eq!(only_part(response).error_code, ErrorCode::ClusterAuthorizationFailed);
    assert_eq!(values_of(&fixture.world.fetch(fixture.bob, 0)), ["idempotent", "transactional"]);
}

#[test]
fn requests_per_user_and_turn_are_limited_without_starving_connections() {
    let mut fixture = Fixture::new();
    let connections: Vec<_> = (0..100).map(|_| fixture.world.connect_as(NODE, "eve")).collect();
    for connection in connections.iter().flat_map(|connection| [*connection; 10]) {
        fixture.world.send(connection, &MetadataRequest::default(), 12);
    }
    let last = fixture.world.connect_as(NODE, "bob");
    fixture.world.send(last, &MetadataRequest::default(), 12);
    fixture.world.settle();
    let responded = |world: &World| connections.iter().filter(|connection| world.has_response(**connection)).count();
    assert!(fixture.world.has_response(last) && responded(&fixture.world) < 30, "{}", responded(&fixture.world));
    fixture.world.run_for(Duration::from_millis(30));
    assert_eq!(responded(&fixture.world), connections.len());
    for connection in connections.iter().flat_map(|connection| [*connection; 10]) {
        fixture.world.wait::<MetadataRequest>(connection);
    }
}

#[test]
fn a_user_who_reads_no_response_delays_no_other_user() {
    let mut fixture = Fixture::new();
    for _ in 0..16 {
        assert_eq!(fixture.world.produce(fixture.bob, batch_of_bytes(900_000, 1)).error_code, ErrorCode::None);
    }
    let mut fetch: FetchRequest = fetch_request(0, 0, 0);
    (fetch.max_bytes, fetch.topics[0].partitions[0].partition_max_bytes) = (i32::MAX, i32::MAX);
    for number in 0..40 {
        let stuck = fixture.world.connect_as(NODE, "eve");
        fixture.world.clients.get_mut(&stuck).unwrap().stuck = true;
        if number < 39 {
            fixture.world.send(stuck, &fetch, 12);
        } else {
            fixture.world.send(stuck, &long_names(), 3);
        }
        fixture.world.run_for(Duration::from_millis(1));
        let start = fixture.world.now;
        assert!(!values_of(&fixture.world.fetch(fixture.bob, 0)).is_empty(), "no records after {number} connections");
        assert!(fixture.world.now.since(start) < Duration::from_millis(100), "slow fetch after {number} connections");
    }
}

#[test]
fn stalled_user_does_not_get_slow_readers_of_others_disconnected() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.world.produce(fixture.bob, batch_of_bytes(900_000, 1)).error_code, ErrorCode::None);
    fixture.world.clients.get_mut(&fixture.bob).unwrap().stuck = true;
    fixture.world.send(fixture.bob, &fetch_request(0, 0, 0), 12);
    for _ in 0..2 {
        let [stuck, waiting] = ["eve"; 2].map(|user| fixture.world.connect_as(NODE, user));
        fixture.world.clients.get_mut(&stuck).unwrap().stuck = true;
        fixture.world.send(stuck, &long_names(), 3);
        fixture.world.settle();
        fixture.world.send(waiting, &MetadataRequest::default(), 12);
        fixture.world.run_for(Duration::from_secs(4));
        assert!(fixture.world.clients[&stuck].closed && !fixture.world.clients[&fixture.bob].closed);
    }
}

#[test]
fn the_waiting_fetches_of_a_user_have_a_bounded_number_of_partitions() {
    let mut fixture = Fixture::new();
    let mut fetch = fetch_request(0, 60_000, i32::MAX);
    fetch.topics[0].partitions = vec![fetch.topics[0].partitions[0].clone(); 45_000];
    let waits = ["eve", "eve", "eve", "eve", "eve", "bob"].map(|user| {
        let connection = fixture.world.connect_as(NODE, user);
        fixture.world.send(connection, &fetch, 4);
        fixture.world.run_for(Duration::from_millis(100));
        !fixture.world.has_response(connection)
    });
    assert_eq!(waits, [true, true, true, true, false, true]);
}

#[test]
fn queued_batches_are_written_after_the_client_disconnects() {
    let mut fixture = Fixture::new();
    for _ in 0..3000 {
        fixture.world.send(fixture.eve, &produce_request(0, batch_of_bytes(1, 1)), 9);
    }
    fixture.world.close(fixture.eve);
    fixture.world.run_for(Duration::from_secs(1));
    assert_eq!(fixture.world.fetch(fixture.bob, 0).high_watermark, 3000);
}

#[test]
fn offset_fetches_that_wait_together_stay_within_the_response_budget() {
    let mut fixture = Fixture::new();
    let groups = (0..50).map(|number| OffsetFetchRequestGroup {
        group_id: number.to_string().into(),
        topics: None,
        ..Default::default()
    });
    let request = OffsetFetchRequest { groups: groups.collect(), ..Default::default() };
    for group in &request.groups {
        assert_eq!(fixture.commit(fixture.eve, &group.group_id, OFFSET_METADATA_BYTES_MAX), ErrorCode::None);
    }
    let world = &mut fixture.world;
    world.run_for(Duration::from_secs(1));
    for _ in 0..20 {
        let connection = world.connect_as(NODE, "eve");
        world.clients.get_mut(&connection).unwrap().stuck = true;
        world.send(connection, &request, 8);
    }
    world.settle();
    assert!((10 << 20..100 << 20).contains(&world.metric(NODE, "kauri_unsent_bytes")));
    assert!(world.call(fixture.bob, &request, 8).groups.iter().all(|group| group.error_code == ErrorCode::None));
}
