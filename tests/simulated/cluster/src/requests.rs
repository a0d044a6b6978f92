//! Tests of the per-request behaviour that clients rely on.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ApiVersionsRequest, FetchRequest, InitProducerIdRequest, ListOffsetsRequest, MetadataRequest, ProduceRequest,
        list_offsets::LATEST_TIMESTAMP, offset_for_leader_epoch::EpochEndOffset,
    },
    records::Producer,
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    replication::group::Role,
};

#[test]
fn three_nodes_form_a_cluster_and_store_records() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let first = world.produce(connection, batch(&["a", "b"]));
    assert_eq!((first.error_code, first.base_offset), (ErrorCode::None, 0));
    let second = world.produce(connection, batch(&["c"]));
    assert_eq!((second.error_code, second.base_offset), (ErrorCode::None, 2));
    assert_eq!(world.read_all(), ["a", "b", "c"]);
    world.run_until_equal(GROUP);
    world.assert_nothing_waits();
}

#[test]
fn a_fetch_that_waits_is_answered_as_soon_as_there_are_records() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let (reader, writer) = (world.connect(leader), world.connect(leader));
    world.send(reader, &fetch_request(0, 30_000, 1), 12);
    world.run_for(Duration::from_secs(2));
    assert!(!world.has_response(reader));
    assert_eq!(world.produce(writer, batch(&["news"])).error_code, ErrorCode::None);
    assert!(world.has_response(reader), "the fetch completes at once");
    assert_eq!(values_of(&only_data(world.response::<FetchRequest>(reader).unwrap())), ["news"]);

    world.send(reader, &fetch_request(1, 500, 1), 12);
    let waited = world.run_until("it is answered", |world| world.has_response(reader));
    assert_eq!(waited, Duration::from_millis(500), "the fetch waits exactly max_wait_ms");
    assert!(values_of(&only_data(world.response::<FetchRequest>(reader).unwrap())).is_empty());
    world.assert_nothing_waits();
}

#[test]
fn describe_producers_returns_producer_state() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for base_sequence in [0, 2] {
        let producer = Producer { id: 7, epoch: 3, base_sequence };
        assert_eq!(world.produce(connection, batch_of(&["a", "b"], 1, producer)).error_code, ErrorCode::None);
    }
    let call = |world: &mut World, node, indexes: &[i32]| {
        let connection = world.connect(node);
        let mut response = world.call(connection, &describe_producers_request(indexes), 0);
        response.topics.remove(0).partitions
    };
    let partitions = call(&mut world, leader, &[0, 1, 0]);
    assert_eq!(partitions.len(), 2, "each partition is listed once");
    let [producer] = &partitions[0].active_producers[..] else { panic!("{partitions:?}") };
    assert_eq!((producer.producer_id, producer.producer_epoch, producer.last_sequence), (7, 3, 3));
    assert_eq!((producer.current_txn_start_offset, producer.last_timestamp > 0), (-1, true));
    assert_eq!(partitions[1].error_code, ErrorCode::UnknownTopicOrPartition);
    let follower = *world.nodes.keys().find(|node| **node != leader).unwrap();
    world.run_for(Duration::from_secs(1));
    assert_eq!(call(&mut world, follower, &[0])[0], partitions[0], "followers respond too");
}

/// A stale leader may lack records that a consumer has read. OFFSET_OUT_OF_RANGE would reset the consumer's position.
#[test]
fn deposed_leader_never_returns_offset_out_of_range() {
    let mut world = World::formed(3);
    let old = world.create_topic(3);
    let connection = world.connect(old);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    world.isolate(old);
    world.run_until("another leads", |world| world.leader(GROUP).is_some_and(|leader| leader != old));
    let writer = world.connect(world.leader(GROUP).unwrap());
    assert_eq!(world.produce(writer, batch(&["b", "c"])).base_offset, 1);
    assert_eq!(world.groups(old)[&GROUP].role, Role::Leader, "the deposed leader is unaware");
    world.send(connection, &fetch_request(3, 0, 0), 12);
    world.run_for(Duration::from_millis(1));
    assert!(!world.has_response(connection), "OffsetOutOfRange needs a confirmed leader");
    world.cuts.clear();
    let data = only_data(world.wait::<FetchRequest>(connection));
    assert_eq!(data.error_code, ErrorCode::NotLeaderOrFollower);
}

#[test]
fn fetch_session_from_before_a_restart_is_not_taken_for_a_new_one() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let open = FetchRequest { session_epoch: 0, ..fetch_request(0, 0, 0) };
    let connection = world.connect(node);
    let session_id = world.call(connection, &open, 12).session_id;
    world.kill(node);
    world.start(node);
    world.run_until_led(GROUP);
    let connection = world.connect(node);
    assert_ne!(world.call(connection, &open, 12).session_id, 0);
    let next = FetchRequest { session_id, session_epoch: 1, topics: Vec::new(), ..open };
    assert_eq!(world.call(connection, &next, 12).error_code, ErrorCode::FetchSessionIdNotFound);
}

#[test]
fn fetch_by_topic_id_never_reads_a_recreated_topic() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    let id = world.metadata(leader, &[TOPIC]).topics[0].topic_id;
    let mut request = fetch_request(0, 0, 0);
    request.topics[0].topic = Str::default();
    request.topics[0].topic_id = id;
    let response = world.call(connection, &request, 16);
    assert_eq!(response.responses[0].topic_id, id);
    assert_eq!(values_of(&response.responses[0].partitions[0]), ["a"]);

    let other = *world.nodes.keys().find(|node| **node != leader).unwrap();
    let to_other = world.connect(other);
    let response = world.call(to_other, &request, 16);
    let refused = &response.responses[0].partitions[0];
    assert_eq!(refused.error_code, ErrorCode::NotLeaderOrFollower);
    assert_eq!(refused.current_leader.leader_id, leader.0);
    let result: Vec<i32> = response.node_endpoints.iter().map(|endpoint| endpoint.node_id).collect();
    assert_eq!(result, [leader.0], "the response has the leader's endpoint");

    assert_eq!(world.call(connection, &delete_request(), 6).responses[0].error_code, ErrorCode::None);
    let created = world.create_topics(leader, &[TOPIC], 1, 3);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    let response = world.call(connection, &request, 16);
    assert_eq!(response.responses[0].partitions[0].error_code, ErrorCode::UnknownTopicId);
}

#[test]
fn acks_0_records_are_written_after_the_client_disconnects() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for value in 0..3 {
        world.send(connection, &produce_request(0, batch(&[&value.to_string()])), 9);
    }
    world.close(connection);
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all(), ["0", "1", "2"]);
    world.assert_nothing_waits();
}

#[test]
fn pipelined_responses_arrive_in_request_order() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for value in 0..20 {
        world.send(connection, &produce_request(-1, batch(&[&value.to_string()])), 9);
        world.send(connection, &MetadataRequest::default(), 12);
    }
    for value in 0..20 {
        assert_eq!(only_part(world.wait::<ProduceRequest>(connection)).base_offset, value);
        world.wait::<MetadataRequest>(connection);
    }
    world.assert_nothing_waits();
}

#[test]
fn list_offsets_finds_timestamps_and_the_log_end() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for at in 0..10 {
        let batch = batch_of(&["x", "y"], 1_700_000_000_000 + at, Producer::default());
        assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
    }
    let end = world.list_offset(leader, LATEST_TIMESTAMP);
    assert_eq!((end.error_code, end.offset), (ErrorCode::None, 20));
    let found = world.list_offset(leader, 1_700_000_000_004);
    assert_eq!((found.error_code, found.offset, found.timestamp), (ErrorCode::None, 8, 1_700_000_000_004));
    let beyond = world.list_offset(leader, 1_800_000_000_000);
    assert_eq!((beyond.error_code, beyond.offset), (ErrorCode::None, -1));
    let follower = *world.nodes.keys().find(|node| **node != leader).unwrap();
    assert_eq!(world.list_offset(follower, LATEST_TIMESTAMP).error_code, ErrorCode::NotLeaderOrFollower);
    world.assert_nothing_waits();
}

/// Older clients give up if ListOffsets reports that there is no leader yet.
#[test]
fn list_offsets_waits_until_a_new_leader_serves() {
    let mut world = World::formed(3);
    let old = world.create_topic(3);
    let connection = world.connect(old);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    world.isolate(old);
    let is_new = |world: &World, node: NodeId| {
        node != old && world.groups(node).get(&GROUP).is_some_and(|group| group.role == Role::Leader && !group.serving)
    };
    let nodes = [1, 2, 3].map(NodeId);
    world.step_until("another leads and does not serve yet", |world| nodes.iter().any(|node| is_new(world, *node)));
    let new = *nodes.iter().find(|node| is_new(&world, **node)).unwrap();
    let connection = world.connect(new);
    let response = world.call(connection, &list_offsets_request(LATEST_TIMESTAMP), 3);
    let result = &response.topics[0].partitions[0];
    assert_eq!((result.error_code, result.offset), (ErrorCode::None, 1));
    world.assert_nothing_waits();
}

#[test]
fn acks_0_produce_closes_the_connection_only_on_error() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    world.send(connection, &produce_request(0, batch(&["a"])), 9);
    world.clients.get_mut(&connection).unwrap().in_flight.clear();
    world.run_for(Duration::from_secs(1));
    assert!(!world.clients[&connection].closed && !world.has_response(connection));
    assert_eq!(world.read_all(), ["a"]);
    let mut damaged = batch(&["b"]).to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    world.send(connection, &produce_request(0, Bytes::from(damaged)), 9);
    world.run_for(Duration::from_secs(1));
    assert!(world.clients[&connection].closed);
    world.assert_nothing_waits();
}

#[test]
fn acks_0_requests_do_not_block_later_requests() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    let values: Vec<String> = (0..2500).map(|value| value.to_string()).collect();
    for value in &values {
        world.send(connection, &produce_request(0, batch(&[value])), 9);
    }
    world.clients.get_mut(&connection).unwrap().in_flight.clear();
    world.settle();
    assert_eq!(world.read_all(), values);
    assert_eq!(
        world.clients[&connection].credit,
        kauri_core::limits::CLIENT_ALLOWANCE_BYTES,
        "all read credit is returned"
    );
    world.assert_nothing_waits();
}

#[test]
fn queued_requests_are_dropped_when_the_connection_closes() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    world.send(connection, &produce_request(0, Bytes::from_static(b"no batch")), 9);
    world.send(connection, &fetch_request(0, 60_000, 1), 12);
    world.settle();
    assert!(world.clients[&connection].closed);
    world.assert_nothing_waits();
}

#[test]
fn client_disconnect_releases_its_pending_requests() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    for other in world.nodes.keys().copied().collect::<Vec<_>>() {
        if other != leader {
            world.cut(leader, other);
        }
    }
    let connection = world.connect(leader);
    world.send(connection, &produce_request(-1, batch(&["a"])), 9);
    world.send(connection, &list_offsets_request(LATEST_TIMESTAMP), 8);
    world.send(connection, &InitProducerIdRequest::default(), 4);
    world.send(connection, &fetch_request(0, 60_000, 1), 12);
    world.settle();
    assert!(world.inspect(leader).outstanding.requests >= 3);
    world.close(connection);
    world.settle();
    let left = world.inspect(leader).outstanding;
    assert_eq!((left.requests, left.watched, left.deadlines), (0, 0, 0));
    world.cuts.clear();
    world.run_for(A_WHILE);
    world.assert_nothing_waits();
}

#[test]
fn wrong_node_or_cluster_id_returns_rebootstrap_required() {
    let mut world = World::formed(1);
    let own = world.metadata(NodeId(1), &[]).cluster_id;
    let connection = world.connect(NodeId(1));
    let mut call = |cluster_id: Option<Str>, node_id| {
        let (client_software_name, client_software_version) = (Str::from("story"), Str::from("1"));
        let request = ApiVersionsRequest { client_software_name, client_software_version, cluster_id, node_id };
        world.call(connection, &request, 5).error_code
    };
    assert_eq!(call(None, -1), ErrorCode::None);
    assert_eq!(call(own.clone(), 1), ErrorCode::None);
    assert_eq!(call(own.clone(), 2), ErrorCode::RebootstrapRequired);
    assert_eq!(call(Some("another".into()), 1), ErrorCode::RebootstrapRequired);
    assert_eq!(call(own, -1), ErrorCode::InvalidRequest);
    assert_eq!(call(None, 1), ErrorCode::InvalidRequest);
}

#[test]
fn only_api_versions_answers_an_unknown_version() {
    let mut world = World::formed(1);
    let connection = world.connect(NodeId(1));
    world.call(
        connection,
        &ApiVersionsRequest {
            client_software_name: Str::from("story"),
            client_software_version: Str::from("1"),
            ..Default::default()
        },
        3,
    );
    // ApiVersions (key 18) at version 99 gets a version 0 response with UNSUPPORTED_VERSION (35).
    world.send_frame(connection, Bytes::from_static(&[0, 18, 0, 99, 0, 0, 0, 7, 0xff, 0xff]));
    world.settle();
    let response = std::mem::take(&mut world.clients.get_mut(&connection).unwrap().received);
    assert_eq!(response[4..10], [0, 0, 0, 7, 0, 35]);
    world.send_frame(connection, Bytes::from_static(&[0, 3, 0, 99, 0, 0, 0, 8, 0xff, 0xff]));
    world.settle();
    assert!(world.clients[&connection].closed);
    world.assert_nothing_waits();
}

#[test]
fn topic_deletion_completes_waiting_requests() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let reader = world.connect(leader);
    world.send(reader, &fetch_request(0, 60_000, 1), 12);
    world.settle();
    let admin = world.connect(leader);
    assert_eq!(world.call(admin, &delete_request(), 6).responses[0].error_code, ErrorCode::None);
    world.settle();
    assert!(world.has_response(reader), "the waiting fetch completes at once");
    let data = only_data(world.response::<FetchRequest>(reader).unwrap());
    assert_eq!(data.error_code, ErrorCode::UnknownTopicOrPartition);

    // Recreating the name yields a new, empty topic.
    let response = world.create_topics(leader, &[TOPIC], 1, 3);
    assert_eq!(response.topics[0].error_code, ErrorCode::None);
    let leader = world.leader(GroupId(2)).expect("a created topic has a leader");
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["new"])).base_offset, 0);
    world.run_for(A_WHILE);
    for node in world.nodes.values() {
        assert!(!node.disk.files().any(|file| file.directory() == kauri_core::io::Directory::Group(GROUP)));
    }
    world.assert_nothing_waits();
}

#[test]
fn pending_requests_fail_when_leadership_moves() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let (writer, reader, requester) = (world.connect(leader), world.connect(leader), world.connect(leader));
    world.isolate(leader);
    world.send(writer, &produce_request(-1, batch(&["lost"])), 9);
    world.send(reader, &fetch_request(0, 60_000, 1), 12);
    world.send(requester, &list_offsets_request(LATEST_TIMESTAMP), 8);
    world.settle();
    assert!(!world.has_response(writer) && !world.has_response(reader) && !world.has_response(requester));
    let took = world.run_until("others elect a leader", |world| world.leader(GROUP).is_some_and(|now| now != leader));
    assert!(took < Duration::from_secs(1), "{took:?}");
    let other = world.leader(GROUP).unwrap();
    let connection = world.connect(other);
    assert_eq!(world.produce(connection, batch(&["kept"])).base_offset, 0);
    world.run_for(A_WHILE);
    let produced = only_part(world.response::<ProduceRequest>(writer).expect("a response arrived"));
    assert!(matches!(produced.error_code, ErrorCode::NotLeaderOrFollower | ErrorCode::RequestTimedOut));
    let fetched = only_data(world.response::<FetchRequest>(reader).expect("a response arrived"));
    assert_eq!(fetched.error_code, ErrorCode::NotLeaderOrFollower);
    let listed = world.response::<ListOffsetsRequest>(requester).expect("a response arrived");
    assert_ne!(listed.topics[0].partitions[0].error_code, ErrorCode::None);
    world.cuts.clear();
    world.run_for(A_WHILE);
    assert_eq!(world.read_all(), ["kept"]);
    world.run_until_equal(GROUP);
    world.assert_nothing_waits();
}

/// If an epoch ends before a consumer's position, the consumer assumes log truncation and rewinds.
#[test]
fn epoch_end_offset_covers_all_records_read_in_that_epoch() {
    let mut world = World::formed(3);
    let old = world.create_topic(3);
    let connection = world.connect(old);
    assert_eq!(world.produce(connection, batch(&["a", "b"])).error_code, ErrorCode::None);
    let first = world.list_offset(old, LATEST_TIMESTAMP).leader_epoch;
    let end = |response: EpochEndOffset| (response.error_code, response.leader_epoch, response.end_offset);
    assert_eq!(end(world.epoch_end(old, first, first)), (ErrorCode::None, first, 2));

    world.isolate(old);
    let took = world.run_until("others elect a leader", |world| world.leader(GROUP).is_some_and(|now| now != old));
    assert!(took < Duration::from_secs(1), "{took:?}");
    let new = world.leader(GROUP).unwrap();
    let connection = world.connect(new);
    assert_eq!(world.produce(connection, batch(&["c"])).base_offset, 2);
    let second = world.list_offset(new, LATEST_TIMESTAMP).leader_epoch;
    assert!(second > first);
    assert_eq!(end(world.epoch_end(new, second, first)), (ErrorCode::None, first, 2));
    assert_eq!(end(world.epoch_end(new, second, second)), (ErrorCode::None, second, 3));
    assert_eq!(end(world.epoch_end(new, -1, second + 1)), (ErrorCode::None, -1, -1), "the epoch is unknown");
    assert_eq!(world.epoch_end(new, first, first).error_code, ErrorCode::FencedLeaderEpoch);
    assert_eq!(world.epoch_end(new, second + 1, first).error_code, ErrorCode::UnknownLeaderEpoch);
    assert_ne!(world.epoch_end(old, -1, second).error_code, ErrorCode::None, "a deposed leader returns an error");
    world.assert_nothing_waits();
}

#[test]
fn producer_ids_are_handed_out_once() {
    let mut world = World::formed(3);
    let mut ids = std::collections::BTreeSet::new();
    for node in world.nodes.keys().copied().collect::<Vec<_>>() {
        let connection = world.connect(node);
        for _ in 0..5 {
            let response = world.call(connection, &InitProducerIdRequest::default(), 4);
            assert_eq!(response.error_code, ErrorCode::None);
            assert!(ids.insert(response.producer_id));
        }
    }
}

/// Records over an hour in the future are rejected, so a leader that trusted its lagging clock would reject them all.
#[test]
fn leader_with_a_lagging_clock_accepts_current_timestamps() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    world.ahead.insert(leader, -365 * 24 * 3_600_000);
    world.run_for(Duration::from_secs(2));
    let now = world.clocks().wall.0;
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch_of(&["now"], now, Producer::default())).error_code, ErrorCode::None);
    let later = batch_of(&["tomorrow"], now + 24 * 3_600_000, Producer::default());
    assert_eq!(world.produce(connection, later).error_code, ErrorCode::InvalidTimestamp);
}

/// Builds a fetch for [`TOPIC`] and `other`, in a fetch session unless `epoch` is -1.
fn fetch_with(other: &str, session: i32, epoch: i32, wait_ms: i32) -> FetchRequest {
    let mut request = fetch_request(0, wait_ms, 1);
    (request.session_id, request.session_epoch) = (session, epoch);
    if epoch > 0 {
        request.topics.clear();
    } else {
        let mut topic = request.topics[0].clone();
        topic.topic = Str::from(other);
        request.topics.push(topic);
    }
    request
}

/// Sends a fetch. Returns its latency in milliseconds, the session id, and each topic's error code.
fn timed(world: &mut World, connection: ConnectionId, request: &FetchRequest) -> (u128, i32, Vec<(String, ErrorCode)>) {
    let sent_at = world.now;
    let response = world.call(connection, request, 12);
    let topics = response.responses.iter();
    let result = topics.map(|topic| (topic.topic.to_string(), topic.partitions[0].error_code)).collect();
    (world.now.since(sent_at).as_millis(), response.session_id, result)
}

/// The Java consumer refetches a deleted topic without backoff: over 1,000 times a second if responses are immediate.
#[test]
fn deleted_topic_completes_only_the_first_fetch_early() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    world.create_topics(node, &["gone"], 1, 1);
    world.run_until_led(GroupId(2));
    let (reader, admin) = (world.connect(node), world.connect(node));
    let gone = ("gone".to_owned(), ErrorCode::UnknownTopicOrPartition);
    let (_, session, _) = timed(&mut world, reader, &fetch_with("gone", 0, 0, 0));

    world.send(reader, &fetch_with("gone", session, 1, 60_000), 12);
    world.settle();
    let mut delete = delete_request();
    delete.topics[0].name = Some(Str::from("gone"));
    assert_eq!(world.call(admin, &delete, 6).responses[0].error_code, ErrorCode::None);
    assert!(world.has_response(reader), "a new error completes the fetch");
    world.response::<FetchRequest>(reader).unwrap();
    for epoch in 2..5 {
        let result = timed(&mut world, reader, &fetch_with("gone", session, epoch, 500));
        assert_eq!(result, (500, session, vec![gone.clone()]));
    }

    // New records end the wait, including records of a recreated topic with the same name.
    world.send(reader, &fetch_with("gone", session, 5, 60_000), 12);
    world.settle();
    assert!(!world.has_response(reader));
    assert_eq!(world.produce(admin, batch(&["a"])).error_code, ErrorCode::None);
    world.settle();
    assert!(world.response::<FetchRequest>(reader).unwrap().responses.iter().any(|topic| topic.topic == TOPIC));
    let mut behind = fetch_with("gone", session, 6, 60_000);
    behind.topics = fetch_request(1, 0, 1).topics;
    world.send(reader, &behind, 12);
    world.settle();
    assert!(!world.has_response(reader));
    world.create_topics(node, &["gone"], 1, 1);
    let leader = world.run_until_led(GroupId(3));
    let writer = world.connect(leader);
    let mut produce = produce_request(-1, batch(&["b"]));
    produce.topic_data[0].name = Str::from("gone");
    world.call(writer, &produce, 9);
    world.settle();
    let response = world.response::<FetchRequest>(reader).expect("the waiting fetch gets the new topic's records");
    assert_eq!((response.responses[0].topic.as_str(), response.responses.len()), ("gone", 1));
    assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty()));
    world.assert_nothing_waits();
}

/// librdkafka does not use fetch sessions. Kafka behaves the same way.
#[test]
fn sessionless_fetch_of_an_unknown_topic_waits_only_with_other_topics() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let reader = world.connect(node);
    let none = ("none".to_owned(), ErrorCode::UnknownTopicOrPartition);
    let (took, _, result) = timed(&mut world, reader, &fetch_with("none", 0, -1, 500));
    assert_eq!((took, result), (500, vec![(TOPIC.to_owned(), ErrorCode::None), none.clone()]));
    let mut only_unknown = fetch_with("none", 0, -1, 500);
    only_unknown.topics.remove(0);
    let (took, _, result) = timed(&mut world, reader, &only_unknown);
    assert_eq!((took, result), (0, vec![none]));
    world.assert_nothing_waits();
}

#[test]
fn not_leader_error_is_immediate_then_repeated_every_100_ms() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != leader).collect();
    let reader = world.connect(others[0]);
    let elsewhere = vec![(TOPIC.to_owned(), ErrorCode::NotLeaderOrFollower)];
    let mut request = fetch_request(0, 10_000, 1);
    (request.session_id, request.session_epoch) = (0, 0);
    let (took, session, result) = timed(&mut world, reader, &request);
    assert_eq!((took, &result), (0, &elsewhere));
    request.session_id = session;
    request.topics.clear();
    for epoch in 1..4 {
        request.session_epoch = epoch;
        assert_eq!(timed(&mut world, reader, &request), (100, session, elsewhere.clone()));
    }

    // A leader change is reported immediately.
    world.kill(leader);
    world.run_until("another leads", |world| world.leader(GROUP).is_some());
    request.session_epoch = 4;
    let sent_at = world.now;
    let response = world.call(reader, &request, 12);
    let leads = world.leader(GROUP) == Some(others[0]);
    assert!(
        leads || world.now == sent_at && response.responses[0].partitions[0].current_leader.leader_id == others[1].0
    );
}
