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
struct Story {
    world: World,
    leader: NodeId,
    follower: NodeId,
}

impl Story {
    fn new() -> Self {
        let mut story = Self::empty(racks, &[]);
        story.produce(batch(&["a"]));
        story.world.run_until_equal(GROUP);
        story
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
        assert!(!self.world.has_answer(connection));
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
    let mut story = Story::new();
    for offset in [0, 1] {
        let connection = story.send(story.leader, &story.request(offset, 5_000));
        let (data, took) = story.wait(connection);
        assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::None, story.follower.0));
        assert_eq!((values_of(&data).len(), data.high_watermark, took), (0, 1, Duration::ZERO));
    }
    let data = story.fetch(story.follower, 0);
    assert_eq!((values_of(&data), data.high_watermark, data.preferred_read_replica), (vec!["a".to_owned()], 1, -1));
    assert_eq!(story.world.metric(story.follower, "kauri_follower_fetch_bytes_total"), batch(&["a"]).len() as u64);
    assert_eq!(story.world.metric(story.leader, "kauri_follower_fetch_redirects_total"), 2);
    story.world.assert_nothing_waits();
}

#[test]
fn consumers_in_other_racks_or_with_an_old_epoch_go_to_the_leader() {
    let mut story = Story::new();
    for rack in [String::new(), "elsewhere".to_owned(), format!("rack-{}", story.leader)] {
        let request = FetchRequest { rack_id: rack.into(), ..story.request(0, 0) };
        assert_eq!(values_of(&story.call(story.leader, &request)), ["a"]);
        assert_eq!(story.call(story.follower, &request).error_code, ErrorCode::NotLeaderOrFollower);
    }
    let mut request = story.request(0, 0);
    request.topics[0].partitions[0].current_leader_epoch -= 1;
    let data = story.call(story.follower, &request);
    assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::NotLeaderOrFollower, -1));
    assert_eq!(data.current_leader.leader_id, story.leader.0);
    assert!(story.is_redirected(), "nothing is wrong with the follower");
}

#[test]
fn sessions_repeat_a_redirect_and_work_on_a_follower() {
    let mut story = Story::new();
    let first = FetchRequest { session_epoch: 0, ..story.request(1, 0) };
    let next = |session_id| FetchRequest { session_id, session_epoch: 1, topics: Vec::new(), ..first.clone() };
    let [at_leader, at_follower] = [story.leader, story.follower].map(|node| story.world.connect(node));
    let session = story.world.call(at_leader, &first, 12).session_id;
    assert_eq!(only_data(story.world.call(at_leader, &next(session), 12)).preferred_read_replica, story.follower.0);

    let session = story.world.call(at_follower, &first, 12).session_id;
    assert!(story.world.call(at_follower, &next(session), 12).responses.is_empty());
    story.produce(batch(&["b"]));
    let response = story.world.call(at_follower, &FetchRequest { session_epoch: 2, ..next(session) }, 12);
    assert_eq!(values_of(&only_data(response)), ["b"]);
}

#[test]
fn commits_reach_a_follower_at_once_while_it_has_consumers() {
    let mut story = Story::new();
    let applied = |story: &Story| story.world.groups(story.follower)[&GROUP].next_offset;
    story.produce(batch(&["b"]));
    assert_eq!(applied(&story), Offset(1), "it waits for a heartbeat");
    let connection = story.send(story.follower, &story.request(1, 5_000));
    let (data, took) = story.wait(connection);
    assert_eq!((values_of(&data), took), (vec!["b".to_owned()], Duration::ZERO));

    // The group hibernates during the poll, so the leader sends the follower no messages.
    let connection = story.poll(2);
    story.world.run_for(45 * SECOND);
    assert_eq!(story.world.inspect(story.follower).active_groups, 1, "only the metadata group");
    story.produce(batch(&["c"]));
    let (data, took) = story.wait(connection);
    assert_eq!((values_of(&data), took), (vec!["c".to_owned()], Duration::ZERO));

    story.world.run_for(30 * SECOND);
    story.produce(batch(&["d"]));
    assert_eq!(applied(&story), Offset(3), "the consumer is gone");
}

#[test]
fn follower_waits_for_a_future_offset_then_redirects_to_the_leader() {
    let mut story = Story::new();
    let connection = story.poll(2);
    story.produce(batch(&["b"]));
    story.produce(batch(&["c"]));
    assert_eq!(values_of(&story.wait(connection).0), ["c"]);

    // The follower's three-second wait for the offset accumulates across requests.
    for _ in 0..5 {
        let data = story.call(story.follower, &story.request(9, 500));
        assert_eq!((data.error_code, values_of(&data).len(), data.high_watermark), (ErrorCode::None, 0, 3));
    }
    let data = story.call(story.follower, &story.request(9, 500));
    story.assert_sent_back(&data);
    story.world.run_for(31 * SECOND);
    assert!(story.is_redirected());
    let data = story.fetch(story.leader, 9);
    assert_eq!((data.error_code, data.preferred_read_replica), (ErrorCode::OffsetOutOfRange, -1));
}

#[test]
fn bogus_offset_of_one_user_does_not_redirect_other_users() {
    let mut story = Story::empty_in(
        World::secured(3, |config| {
            racks(config);
            secure(config);
        }),
        &[],
    );
    story.produce(batch(&["a"]));
    story.world.grant(&[allow("eve", Operation::Read, Resource::Topic, TOPIC)]);
    let administrator = std::mem::replace(&mut story.world.transport, Transport::Tls { user: Some("eve".to_owned()) });
    let data = story.call(story.follower, &story.request(9, 5000));
    story.assert_sent_back(&data);
    story.world.transport = administrator;
    assert!(story.is_redirected());
}

#[test]
fn a_deleted_offset_is_out_of_range_on_a_follower_too() {
    let mut story = Story::new();
    let connection = story.world.connect(story.leader);
    assert_eq!(story.world.delete_records(connection, 1), Ok(1));
    story.world.run_until_equal(GROUP);
    for node in [story.leader, story.follower] {
        let data = story.fetch(node, 0);
        assert_eq!((data.error_code, data.log_start_offset), (ErrorCode::OffsetOutOfRange, 1));
    }
}

#[test]
fn a_follower_that_is_cut_off_sends_consumers_back_also_from_hibernation() {
    for idle in [Duration::ZERO, 10 * SECOND] {
        let mut story = Story::new();
        story.world.run_for(idle);
        let connection = story.poll(1);
        story.world.isolate(story.follower);
        let (data, took) = story.wait(connection);
        assert!(took <= 3 * SECOND, "{took:?}");
        story.assert_sent_back(&data);
    }
}

#[test]
fn removed_replica_with_stale_metadata_redirects_consumers() {
    let mut story = Story::new();
    let controller = story.world.run_until_led(kauri_core::ids::GroupId::METADATA);
    let others: Vec<i32> = (1..=3).filter(|node| *node != controller.0).collect();
    story.world.move_to(&others);
    story.world.run_until_on(&others);
    story.world.run_for(5 * SECOND);
    (story.leader, story.follower) = (story.world.run_until_led(GROUP), NodeId(others[1]));
    assert_eq!(story.leader.0, others[0]);
    let connection = story.poll(1);
    story.world.cut(controller, story.follower);
    story.world.cut(story.follower, controller);
    story.world.move_to(&others[..1]);
    let (data, took) = story.wait(connection);
    assert_eq!(data.error_code, ErrorCode::NotLeaderOrFollower);
    assert!(took <= 5 * SECOND, "{took:?}");
    assert!(story.world.groups(story.follower).contains_key(&GROUP), "it does not know that it was removed");
}

#[test]
fn connected_follower_that_cannot_apply_redirects_consumers() {
    let mut story = Story::new();
    let connection = story.poll(1);
    story.world.nodes.get_mut(&story.follower).unwrap().disk_held = true;
    story.produce(batch(&["b"]));
    let (data, took) = story.wait(connection);
    assert!((3 * SECOND..=4 * SECOND).contains(&took), "{took:?}");
    story.assert_sent_back(&data);
}

#[test]
fn a_quarantined_follower_sends_consumers_back() {
    let mut story = Story::new();
    story.world.change_config = |config| {
        racks(config);
        config.poison = Some(Bytes::from_static(b"poison"));
    };
    story.world.kill(story.follower);
    story.world.start(story.follower);
    story.world.run_for(5 * SECOND);
    story.produce(batch(&["poison"]));
    let follower = story.follower;
    story.world.run_until("it is quarantined", |world| world.groups(follower)[&GROUP].held.is_some());
    assert!(story.is_redirected(), "its log is complete, so the leader takes it for in sync");
    let data = story.fetch(follower, 0);
    story.assert_sent_back(&data);
}

#[test]
fn a_follower_that_finds_damage_sends_consumers_back() {
    let small = |config: &mut NodeConfig| {
        racks(config);
        config.segment_bytes = 512 << 10;
        config.scrub_bytes_per_second = 0;
    };
    let mut story = Story::empty(small, &[]);
    (0..40).for_each(|round| story.produce(batch_of_bytes(40_000, round)));
    story.world.run_for(50 * SECOND);
    let first = FileName::Segment { group: GROUP, base: Offset(0), kind: SegmentFile::Log };
    story.world.nodes.get_mut(&story.follower).unwrap().disk.flip(first, 100);
    let data = story.fetch(story.follower, 0);
    story.assert_sent_back(&data);
    story.world.run_for(31 * SECOND);
    assert!(story.is_redirected() && !values_of(&story.fetch(story.follower, 0)).is_empty(), "it is repaired");
}

#[test]
fn a_replica_on_a_new_disk_serves_only_as_a_voter() {
    let mut story = Story::new();
    let (follower, request) = (story.follower, story.request(0, 0));
    story.world.wipe(follower);
    story.world.catch("a learner has the record", |world| {
        world.groups(follower).get(&GROUP).is_some_and(|group| group.next_offset == Offset(1))
    });
    // Stall the disks, so that the leader cannot persist the learner's promotion.
    story.world.nodes.values_mut().for_each(|node| node.disk_held = true);
    let group = story.world.groups(follower).remove(&GROUP).unwrap();
    assert!(!group.membership.unwrap().is_voter(group.replica));
    assert_eq!(story.call(follower, &request).error_code, ErrorCode::NotLeaderOrFollower);
    story.world.nodes.values_mut().for_each(|node| node.disk_held = false);
    story.world.run_until_refilled(GROUP, 3);
    story.world.run_until_equal(GROUP);
    assert_eq!(values_of(&story.fetch(follower, 0)), ["a"]);
}

#[test]
fn a_stopping_node_sends_consumers_back_and_gets_no_more() {
    for has_consumer in [true, false] {
        let mut story = Story::new();
        let connection = has_consumer.then(|| story.poll(1));
        // Stall the final checkpoint, so that the node stays in shutdown.
        story.world.nodes.get_mut(&story.follower).unwrap().disk_held = true;
        story.world.input(story.follower, Input::Shutdown);
        story.world.settle();
        assert!(story.world.nodes[&story.follower].shard.is_some() && !story.is_redirected());
        if let Some(connection) = connection {
            let (data, took) = story.wait(connection);
            assert_eq!(took, Duration::ZERO);
            story.assert_sent_back(&data);
        }
    }
}

#[test]
fn the_controller_counts_traffic_on_the_node_that_serves_it() {
    let mut story = Story::empty(
        |config| {
            racks(config);
            config.traffic_window = 100 * SECOND;
        },
        &[],
    );
    let value = "x".repeat(100_000);
    for offset in 0..120 {
        story.produce(batch(&[&value]));
        story.world.run_for(SECOND);
        assert_eq!(values_of(&story.fetch(story.follower, offset)).len(), 1);
        assert_eq!(values_of(&story.call(story.leader, &fetch_request(offset, 0, 1))).len(), 1);
    }
    let nodes = super::reassignments::balance(&mut story.world, &[]).nodes;
    assert_eq!(nodes.len(), 3);
    for status in nodes {
        let node = NodeId(status.node_id);
        let copies = if node == story.leader { 4 } else { 1 + i64::from(node == story.follower) };
        assert!((status.traffic / copies).abs_diff(100_000) < 6_000, "{status:?}");
    }
}

/// franz-go abandons an unreachable follower only when the leader epoch changes.
#[test]
fn the_leader_epoch_changes_when_a_follower_with_consumers_is_gone() {
    for (has_consumer, is_killed) in [(true, true), (true, false), (false, true)] {
        let mut story = Story::new();
        assert!(!has_consumer || story.is_redirected());
        let term = |story: &Story| story.world.groups(story.leader)[&GROUP].term;
        let first = term(&story);
        // The consumer pauses, and the group hibernates.
        story.world.run_for(90 * SECOND);
        assert_eq!(term(&story), first);
        if is_killed {
            story.world.kill(story.follower);
        } else {
            story.world.input(story.follower, Input::Shutdown);
        }
        story.world.run_for(10 * SECOND);
        assert_eq!(term(&story) > first, has_consumer, "killed: {is_killed}");

        story.world.run_for(120 * SECOND);
        assert!(term(&story).0 <= first.0 + 2, "only the preferred leader takes over again");
        assert_eq!(values_of(&story.fetch(story.leader, 0)).len(), 1);
    }
}

#[test]
fn a_follower_hides_open_transactions_and_lists_aborted_ones() {
    let mut story = Story::new();
    let find = FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() };
    let connection = story.world.connect(story.leader);
    let coordinator = NodeId(story.world.call(connection, &find, 3).node_id);
    let coordinator = story.world.connect(coordinator);
    let started = story.world.call(coordinator, &transactions::init(30_000), 4);
    let producer = (started.producer_id, started.producer_epoch);
    let written = only_part(story.world.call(connection, &transactions::produce(producer, 0, "open"), 12));
    assert_eq!(written.error_code, ErrorCode::None);
    story.world.run_until_equal(GROUP);
    let request = FetchRequest { isolation_level: 1, ..story.request(0, 0) };
    let data = story.call(story.follower, &request);
    assert_eq!((values_of(&data), data.last_stable_offset, data.high_watermark), (vec!["a".to_owned()], 1, 2));

    assert_eq!(story.world.call(coordinator, &transactions::end(producer, false), 5).error_code, ErrorCode::None);
    story.world.run_for(SECOND);
    let data = story.call(story.follower, &request);
    let aborted: Vec<_> =
        data.aborted_transactions.iter().flatten().map(|it| (it.producer_id, it.first_offset)).collect();
    assert_eq!((aborted, data.last_stable_offset), (vec![(producer.0, 1)], 3));
}

#[test]
fn follower_two_compactions_behind_does_not_serve_compacted_offsets() {
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0.1")];
    let mut story = Story::empty(racks, &configs);
    let (leader, follower) = (story.leader, story.follower);
    story.world.run_for(SECOND);
    story.world.nodes.get_mut(&follower).unwrap().disk.has_no_room_for_compaction = true;
    for time in 0..6 {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(time * 10, Some(b"key"), Some(b"value"), &[]).unwrap();
        story.produce(builder.build(Producer::default()).unwrap());
        story.world.run_until("the leader compacts", |world| world.groups(leader)[&GROUP].compacted_until.0 >= time);
    }
    story.world.run_for(2 * SECOND);
    let group = story.world.groups(follower).remove(&GROUP).unwrap();
    assert_eq!((group.next_offset, group.compacted_until), (Offset(6), Offset(0)));
    assert_eq!(values_of(&story.fetch(follower, 5)), ["value"]);
    let data = story.fetch(follower, 0);
    story.assert_sent_back(&data);
}
