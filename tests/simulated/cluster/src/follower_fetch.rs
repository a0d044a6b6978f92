//! Tests of rack-aware fetching: redirects to followers, reads from them, and redirects back to the leader.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode,
    acl::{Operation, Resource},
    messages::{FetchRequest, FindCoordinatorRequest, fetch::FetchPartitionData},
    records::{BatchBuilder, Compression, Producer},
};

use super::{access::allow, client::*, logins::secure, transactions, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, LeaderEpoch, NodeId, Offset},
    io::{FileName, Input, SegmentFile},
    security::Transport,
};

const SECOND: Duration = Duration::from_secs(1);

fn racks(config: &mut NodeConfig) {
    config.rack = Some(format!("rack-{}", config.node));
    config.coordinator_partitions = 1;
    config.compaction_check = SECOND;
}

/// Three nodes in three racks, a partition with the record "a", and a consumer in the rack of a follower.
struct Fixture {
    world: World,
    leader: NodeId,
    follower: NodeId,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self::empty(racks, &[]);
        fixture.produce(batch(&["a"]));
        fixture.world.run_until_equal(GROUP);
        fixture
    }

    fn empty(change_config: fn(&mut NodeConfig), configs: &[(&str, &str)]) -> Self {
        Self::empty_in(World::formed_with(3, change_config), configs)
    }

    fn empty_in(mut world: World, configs: &[(&str, &str)]) -> Self {
        let leader = world.create_topic_with(configs);
        Self { world, leader, follower: NodeId(if leader == NodeId(3) { 2 } else { 3 }) }
    }

    fn produce(&mut self, batch: Bytes) {
        let connection = self.world.connect(self.leader);
        assert_eq!(self.world.produce(connection, batch).error_code, ErrorCode::None);
        self.world.close(connection);
    }

    fn request(&self, offset: i64, wait_ms: i32) -> FetchRequest {
        let rack_id = format!("rack-{}", self.follower).into();
        let mut request = FetchRequest { rack_id, ..fetch_request(offset, wait_ms, 1) };
        let epoch = LeaderEpoch::from_term(self.world.groups(self.leader)[&GROUP].term);
        request.topics[0].partitions[0].current_leader_epoch = epoch.0;
        request
    }

    fn send(&mut self, node: NodeId, request: &FetchRequest) -> ConnectionId {
        let connection = self.world.connect(node);
        self.world.send(connection, request, 12);
        self.world.settle();
        connection
    }

    /// Waits for the fetch response and returns it with the time waited.
    fn wait(&mut self, connection: ConnectionId) -> (FetchPartitionData, Duration) {
        let start = self.world.now;
        let data = only_data(self.world.wait::<FetchRequest>(connection));
        self.world.close(connection);
        (data, self.world.now.since(start))
    }

    fn call(&mut self, node: NodeId, request: &FetchRequest) -> FetchPartitionData {
        let connection = self.send(node, request);
        self.wait(connection).0
    }

    fn fetch(&mut self, node: NodeId, offset: i64) -> FetchPartitionData {
        self.call(node, &self.request(offset, 0))
    }

    /// Starts a long-poll fetch on the follower.
    fn poll(&mut self, offset: i64) -> ConnectionId {
        let connection = self.send(self.follower, &self.request(offset, 50_000));
        assert!(!self.world.has_response(connection));
        connection
    }

    fn is_redirected(&mut self) -> bool {
        self.fetch(self.leader, 0).preferred_read_replica == self.follower.0
    }

    /// Asserts that the follower redirected the consumer to the leader, and that the leader does not redirect it again.
    #[track_caller]
    fn assert_sent_back(&mut self, data: &FetchPartitionData) {
        assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::NotLeaderOrFollower, self.leader.0));
        assert!(values_of(data).is_empty() && !self.is_redirected());
    }
}

#[test]
fn the_leader_redirects_at_once_and_the_follower_serves() {
    let mut fixture = Fixture::new();
    for offset in [0, 1] {
        let connection = fixture.send(fixture.leader, &fixture.request(offset, 5_000));
        let (data, took) = fixture.wait(connection);
        assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::None, fixture.follower.0));
        assert_eq!((values_of(&data).len(), data.high_watermark, took), (0, 1, Duration::ZERO));
    }
    let data = fixture.fetch(fixture.follower, 0);
    assert_eq!((values_of(&data), data.high_watermark, data.preferred_read_replica), (vec!["a".to_owned()], 1, -1));
    assert_eq!(fixture.world.metric(fixture.follower, "kauri_follower_fetch_bytes_total"), batch(&["a"]).len() as u64);
    assert_eq!(fixture.world.metric(fixture.leader, "kauri_follower_fetch_redirects_total"), 2);
    fixture.world.assert_nothing_waits();
}

#[test]
fn consumers_in_other_racks_or_with_an_old_epoch_go_to_the_leader() {
    let mut fixture = Fixture::new();
    for rack in [String::new(), "elsewhere".to_owned(), format!("rack-{}", fixture.leader)] {
        let request = FetchRequest { rack_id: rack.into(), ..fixture.request(0, 0) };
        assert_eq!(values_of(&fixture.call(fixture.leader, &request)), ["a"]);
        assert_eq!(fixture.call(fixture.follower, &request).error_code, ErrorCode::NotLeaderOrFollower);
    }
    let mut request = fixture.request(0, 0);
    request.topics[0].partitions[0].current_leader_epoch -= 1;
    let data = fixture.call(fixture.follower, &request);
    assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::NotLeaderOrFollower, -1));
    assert_eq!(data.current_leader.leader_id, fixture.leader.0);
    assert!(fixture.is_redirected(), "nothing is wrong with the follower");
}

#[test]
fn sessions_repeat_a_redirect_and_work_on_a_follower() {
    let mut fixture = Fixture::new();
    let first = FetchRequest { session_epoch: 0, ..fixture.request(1, 0) };
    let next = |session_id| FetchRequest { session_id, session_epoch: 1, topics: Vec::new(), ..first.clone() };
    let [at_leader, at_follower] = [fixture.leader, fixture.follower].map(|node| fixture.world.connect(node));
    let session = fixture.world.call(at_leader, &first, 12).session_id;
    assert_eq!(only_data(fixture.world.call(at_leader, &next(session), 12)).preferred_read_replica, fixture.follower.0);

    let session = fixture.world.call(at_follower, &first, 12).session_id;
    assert!(fixture.world.call(at_follower, &next(session), 12).responses.is_empty());
    fixture.produce(batch(&["b"]));
    let response = fixture.world.call(at_follower, &FetchRequest { session_epoch: 2, ..next(session) }, 12);
    assert_eq!(values_of(&only_data(response)), ["b"]);
}

#[test]
fn commits_reach_a_follower_at_once_while_it_has_consumers() {
    let mut fixture = Fixture::new();
    let applied = |fixture: &Fixture| fixture.world.groups(fixture.follower)[&GROUP].next_offset;
    fixture.produce(batch(&["b"]));
    assert_eq!(applied(&fixture), Offset(1), "the follower waits for a heartbeat");
    let connection = fixture.send(fixture.follower, &fixture.request(1, 5_000));
    let (data, took) = fixture.wait(connection);
    assert_eq!((values_of(&data), took), (vec!["b".to_owned()], Duration::ZERO));

    // The group hibernates during the poll, so the leader sends the follower no messages.
    let connection = fixture.poll(2);
    fixture.world.run_for(45 * SECOND);
    assert_eq!(fixture.world.inspect(fixture.follower).active_groups, 1, "only the metadata group is active");
    fixture.produce(batch(&["c"]));
    let (data, took) = fixture.wait(connection);
    assert_eq!((values_of(&data), took), (vec!["c".to_owned()], Duration::ZERO));

    fixture.world.run_for(30 * SECOND);
    fixture.produce(batch(&["d"]));
    assert_eq!(applied(&fixture), Offset(3), "the consumer is gone");
}

#[test]
fn follower_waits_for_a_future_offset_then_redirects_to_the_leader() {
    let mut fixture = Fixture::new();
    let connection = fixture.poll(2);
    fixture.produce(batch(&["b"]));
    fixture.produce(batch(&["c"]));
    assert_eq!(values_of(&fixture.wait(connection).0), ["c"]);

    // A follower waits up to three seconds for an offset that it lacks, summed over consecutive fetches.
    for _ in 0..5 {
        let data = fixture.call(fixture.follower, &fixture.request(9, 500));
        assert_eq!((data.error_code, values_of(&data).len(), data.high_watermark), (ErrorCode::None, 0, 3));
    }
    let data = fixture.call(fixture.follower, &fixture.request(9, 500));
    fixture.assert_sent_back(&data);
    fixture.world.run_for(31 * SECOND);
    assert!(fixture.is_redirected());
    let data = fixture.fetch(fixture.leader, 9);
    assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::OffsetOutOfRange, -1));
}

#[test]
fn bogus_offset_of_one_user_does_not_redirect_other_users() {
    let mut fixture = Fixture::empty_in(
        World::secured(3, |config| {
            racks(config);
            secure(config);
        }),
        &[],
    );
    fixture.produce(batch(&["a"]));
    fixture.world.grant(&[allow("eve", Operation::Read, Resource::Topic, TOPIC)]);
    let administrator =
        std::mem::replace(&mut fixture.world.transport, Transport::Tls { user: Some("eve".to_owned()) });
    let data = fixture.call(fixture.follower, &fixture.request(9, 5000));
    fixture.assert_sent_back(&data);
    fixture.world.transport = administrator;
    assert!(fixture.is_redirected());
}

#[test]
fn a_deleted_offset_is_out_of_range_on_a_follower_too() {
    let mut fixture = Fixture::new();
    let connection = fixture.world.connect(fixture.leader);
    assert_eq!(fixture.world.delete_records(connection, 1), Ok(1));
    fixture.world.run_until_equal(GROUP);
    for node in [fixture.leader, fixture.follower] {
        let data = fixture.fetch(node, 0);
        assert_eq!((data.error_code, data.log_start_offset), (ErrorCode::OffsetOutOfRange, 1));
    }
}

#[test]
fn a_follower_that_is_cut_off_sends_consumers_back_also_from_hibernation() {
    for idle in [Duration::ZERO, 10 * SECOND] {
        let mut fixture = Fixture::new();
        fixture.world.run_for(idle);
        let connection = fixture.poll(1);
        fixture.world.isolate(fixture.follower);
        let (data, took) = fixture.wait(connection);
        assert!(took <= 3 * SECOND, "{took:?}");
        fixture.assert_sent_back(&data);
    }
}

#[test]
fn removed_replica_with_stale_metadata_redirects_consumers() {
    let mut fixture = Fixture::new();
    let controller = fixture.world.run_until_led(kauri_core::ids::GroupId::METADATA);
    let others: Vec<i32> = (1..=3).filter(|node| *node != controller.0).collect();
    fixture.world.move_to(&others);
    fixture.world.run_until_on(&others);
    fixture.world.run_for(5 * SECOND);
    (fixture.leader, fixture.follower) = (fixture.world.run_until_led(GROUP), NodeId(others[1]));
    assert_eq!(fixture.leader.0, others[0]);
    let connection = fixture.poll(1);
    fixture.world.cut(controller, fixture.follower);
    fixture.world.cut(fixture.follower, controller);
    fixture.world.move_to(&others[..1]);
    let (data, took) = fixture.wait(connection);
    assert_eq!(data.error_code, ErrorCode::NotLeaderOrFollower);
    assert!(took <= 5 * SECOND, "{took:?}");
    assert!(fixture.world.groups(fixture.follower).contains_key(&GROUP), "the removed replica still runs");
}

#[test]
fn connected_follower_that_cannot_apply_redirects_consumers() {
    let mut fixture = Fixture::new();
    let connection = fixture.poll(1);
    fixture.world.nodes.get_mut(&fixture.follower).unwrap().disk_stalled = true;
    fixture.produce(batch(&["b"]));
    let (data, took) = fixture.wait(connection);
    assert!((3 * SECOND..=4 * SECOND).contains(&took), "{took:?}");
    fixture.assert_sent_back(&data);
}

#[test]
fn a_quarantined_follower_sends_consumers_back() {
    let mut fixture = Fixture::new();
    fixture.world.change_config = |config| {
        racks(config);
        config.poison = Some(Bytes::from_static(b"poison"));
    };
    fixture.world.kill(fixture.follower);
    fixture.world.start(fixture.follower);
    fixture.world.run_for(5 * SECOND);
    fixture.produce(batch(&["poison"]));
    let follower = fixture.follower;
    fixture.world.run_until("it is quarantined", |world| world.groups(follower)[&GROUP].held.is_some());
    assert!(fixture.is_redirected(), "the follower's log is complete, so it counts as in sync");
    let data = fixture.fetch(follower, 0);
    fixture.assert_sent_back(&data);
}

#[test]
fn a_follower_that_finds_damage_sends_consumers_back() {
    let small = |config: &mut NodeConfig| {
        racks(config);
        config.segment_bytes = 512 << 10;
        config.scrub_bytes_per_second = 0;
    };
    let mut fixture = Fixture::empty(small, &[]);
    (0..40).for_each(|round| fixture.produce(batch_of_bytes(40_000, round)));
    fixture.world.run_for(50 * SECOND);
    let first = FileName::Segment { group: GROUP, base: Offset(0), kind: SegmentFile::Log };
    fixture.world.nodes.get_mut(&fixture.follower).unwrap().disk.flip(first, 100);
    let data = fixture.fetch(fixture.follower, 0);
    fixture.assert_sent_back(&data);
    fixture.world.run_for(31 * SECOND);
    assert!(
        fixture.is_redirected() && !values_of(&fixture.fetch(fixture.follower, 0)).is_empty(),
        "the damage is repaired"
    );
}

#[test]
fn a_replica_on_a_new_disk_serves_only_as_a_voter() {
    let mut fixture = Fixture::new();
    let (follower, request) = (fixture.follower, fixture.request(0, 0));
    fixture.world.wipe(follower);
    fixture.world.step_until("a learner has the record", |world| {
        world.groups(follower).get(&GROUP).is_some_and(|group| group.next_offset == Offset(1))
    });
    // Stall the disks, so that the leader cannot persist the learner's promotion.
    fixture.world.nodes.values_mut().for_each(|node| node.disk_stalled = true);
    let group = fixture.world.groups(follower).remove(&GROUP).unwrap();
    assert!(!group.membership.unwrap().is_voter(group.replica));
    assert_eq!(fixture.call(follower, &request).error_code, ErrorCode::NotLeaderOrFollower);
    fixture.world.nodes.values_mut().for_each(|node| node.disk_stalled = false);
    fixture.world.run_until_refilled(GROUP, 3);
    fixture.world.run_until_equal(GROUP);
    assert_eq!(values_of(&fixture.fetch(follower, 0)), ["a"]);
}

#[test]
fn a_stopping_node_sends_consumers_back_and_gets_no_more() {
    for has_consumer in [true, false] {
        let mut fixture = Fixture::new();
        let connection = has_consumer.then(|| fixture.poll(1));
        // Stall the final checkpoint, so that the node stays in shutdown.
        fixture.world.nodes.get_mut(&fixture.follower).unwrap().disk_stalled = true;
        fixture.world.input(fixture.follower, Input::Shutdown);
        fixture.world.settle();
        assert!(fixture.world.nodes[&fixture.follower].shard.is_some() && !fixture.is_redirected());
        if let Some(connection) = connection {
            let (data, took) = fixture.wait(connection);
            assert_eq!(took, Duration::ZERO);
            fixture.assert_sent_back(&data);
        }
    }
}

#[test]
fn the_controller_counts_traffic_on_the_node_that_serves_it() {
    let mut fixture = Fixture::empty(
        |config| {
            racks(config);
            config.traffic_window = 100 * SECOND;
        },
        &[],
    );
    let value = "x".repeat(100_000);
    for offset in 0..120 {
        fixture.produce(batch(&[&value]));
        fixture.world.run_for(SECOND);
        assert_eq!(values_of(&fixture.fetch(fixture.follower, offset)).len(), 1);
        assert_eq!(values_of(&fixture.call(fixture.leader, &fetch_request(offset, 0, 1))).len(), 1);
    }
    let nodes = super::reassignments::balance(&mut fixture.world, &[]).nodes;
    assert_eq!(nodes.len(), 3);
    for status in nodes {
        let node = NodeId(status.node_id);
        let copies = if node == fixture.leader { 4 } else { 1 + i64::from(node == fixture.follower) };
        assert!((status.traffic / copies).abs_diff(100_000) < 6_000, "{status:?}");
    }
}

/// franz-go abandons an unreachable follower only when the leader epoch changes.
#[test]
fn the_leader_epoch_changes_when_a_follower_with_consumers_is_gone() {
    for (has_consumer, is_killed) in [(true, true), (true, false), (false, true)] {
        let mut fixture = Fixture::new();
        assert!(!has_consumer || fixture.is_redirected());
        let term = |fixture: &Fixture| fixture.world.groups(fixture.leader)[&GROUP].term;
        let first = term(&fixture);
        // The consumer pauses, and the group hibernates.
        fixture.world.run_for(90 * SECOND);
        assert_eq!(term(&fixture), first);
        if is_killed {
            fixture.world.kill(fixture.follower);
        } else {
            fixture.world.input(fixture.follower, Input::Shutdown);
        }
        fixture.world.run_for(10 * SECOND);
        assert_eq!(term(&fixture) > first, has_consumer, "killed: {is_killed}");

        fixture.world.run_for(120 * SECOND);
        assert!(term(&fixture).0 <= first.0 + 2, "only the preferred leader takes over again");
        assert_eq!(values_of(&fixture.fetch(fixture.leader, 0)).len(), 1);
    }
}

#[test]
fn a_follower_hides_open_transactions_and_lists_aborted_ones() {
    let mut fixture = Fixture::new();
    let find = FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() };
    let connection = fixture.world.connect(fixture.leader);
    let coordinator = NodeId(fixture.world.call(connection, &find, 3).node_id);
    let coordinator = fixture.world.connect(coordinator);
    let started = fixture.world.call(coordinator, &transactions::init(30_000), 4);
    let producer = (started.producer_id, started.producer_epoch);
    let written = only_part(fixture.world.call(connection, &transactions::produce(producer, 0, "open"), 12));
    assert_eq!(written.error_code, ErrorCode::None);
    fixture.world.run_until_equal(GROUP);
    let request = FetchRequest { isolation_level: 1, ..fixture.request(0, 0) };
    let data = fixture.call(fixture.follower, &request);
    assert_eq!((values_of(&data), data.last_stable_offset, data.high_watermark), (vec!["a".to_owned()], 1, 2));

    assert_eq!(fixture.world.call(coordinator, &transactions::end(producer, false), 5).error_code, ErrorCode::None);
    fixture.world.run_for(SECOND);
    let data = fixture.call(fixture.follower, &request);
    let aborted: Vec<_> =
        data.aborted_transactions.iter().flatten().map(|it| (it.producer_id, it.first_offset)).collect();
    assert_eq!((aborted, data.last_stable_offset), (vec![(producer.0, 1)], 3));
}

#[test]
fn follower_two_compactions_behind_does_not_serve_compacted_offsets() {
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0.1")];
    let mut fixture = Fixture::empty(racks, &configs);
    let (leader, follower) = (fixture.leader, fixture.follower);
    fixture.world.run_for(SECOND);
    fixture.world.nodes.get_mut(&follower).unwrap().disk.has_no_room_for_compaction = true;
    for time in 0..6 {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(time * 10, Some(b"key"), Some(b"value"), &[]).unwrap();
        fixture.produce(builder.build(Producer::default()).unwrap());
        fixture.world.run_until("the leader compacts", |world| world.groups(leader)[&GROUP].compacted_until.0 >= time);
    }
    fixture.world.run_for(2 * SECOND);
    let group = fixture.world.groups(follower).remove(&GROUP).unwrap();
    assert_eq!((group.next_offset, group.compacted_until), (Offset(6), Offset(0)));
    assert_eq!(values_of(&fixture.fetch(follower, 5)), ["value"]);
    let data = fixture.fetch(follower, 0);
    fixture.assert_sent_back(&data);
}
