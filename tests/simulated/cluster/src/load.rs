//! Tests of loads that exceed memory: lagging followers, reads of old records, and clients that stop reading.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{FetchRequest, MetadataRequest, ProduceRequest, create_topics::CreatableTopicConfig},
    records::Batches,
};

use super::{client::*, world::World};
use kauri_core::{
    ids::{GroupId, NodeId},
    io::{FileName, SegmentFile},
    limits::{
        CLIENT_STALL_LOADED_MAX, CLIENT_STALL_MAX, FETCH_BYTES_MAX, RESPONSE_RESERVE_BYTES, SEGMENT_SYNCS_PER_SECOND,
        SEGMENTS_UNSYNCED_OWN, SEGMENTS_UNSYNCED_SHARED, SHARD_PROPOSED_BYTES_MAX,
    },
    resources::Resources,
};

const BATCH: usize = 900_000;

/// Produces `batches` batches of 900 kB, each followed by a small one. Returns the number of records.
fn fill(world: &mut World, node: NodeId, batches: usize) -> i64 {
    let connection = world.connect(node);
    for round in 0..batches {
        let large = world.produce(connection, batch_of_bytes(BATCH, round as u8));
        assert_eq!((large.error_code, large.base_offset), (ErrorCode::None, 2 * round as i64));
        assert_eq!(world.produce(connection, batch(&["small"])).error_code, ErrorCode::None);
        world.run_for(Duration::from_millis(20));
    }
    world.close(connection);
    2 * batches as i64
}

/// An idle node wakes for ticks and Raft heartbeats, and little else.
#[test]
fn an_idle_node_is_polled_a_few_times_a_second() {
    let mut world = World::formed(3);
    world.create_topic(3);
    world.run_for(Duration::from_secs(120));
    let before: Vec<u64> = world.nodes.values().map(|node| node.polls).collect();
    world.run_for(Duration::from_secs(60));
    let polls: Vec<u64> = world.nodes.values().zip(before).map(|(node, before)| (node.polls - before) / 60).collect();
    assert!(polls.iter().all(|polls| (10..=25).contains(polls)), "{polls:?} polls per second");
}

#[test]
fn a_follower_that_lags_is_fed_from_the_disk_and_old_records_are_read_from_it() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let follower = *world.nodes.keys().find(|node| **node != leader).unwrap();
    world.run_for(Duration::from_secs(1));
    world.kill(follower);
    let batches = Resources::REFERENCE.entry_cache_bytes / BATCH + 20;
    let records = fill(&mut world, leader, batches);
    world.run_for(Duration::from_secs(40));
    let inspection = world.inspect(leader);
    assert!(
        inspection.entry_bytes <= Resources::REFERENCE.entry_cache_bytes
            && inspection.tail_bytes <= Resources::REFERENCE.tail_bytes
    );

    world.start(follower);
    world.run_until("the follower is up", |world| world.groups(follower).contains_key(&GROUP));
    world.run_until_equal(GROUP);

    let connection = world.connect(leader);
    let mut next = 0;
    while next < records {
        let data = world.fetch(connection, next);
        assert_eq!(data.error_code, ErrorCode::None);
        for batch in Batches::new(data.records.unwrap().to_bytes()) {
            let batch = batch.unwrap();
            batch.validate_crc().unwrap();
            assert_eq!(batch.header().base_offset, next);
            next = batch.header().next_offset();
        }
    }
    world.assert_nothing_waits();
}

#[test]
fn a_restart_replays_more_than_fits_into_memory() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let records = fill(&mut world, node, Resources::REFERENCE.tail_bytes / BATCH + 20);
    let before = world.groups(node)[&GROUP].clone();
    world.kill(node);
    world.start(node);
    world.run_until_led(GROUP);
    let after = world.groups(node)[&GROUP].clone();
    assert_eq!((after.state_hash, after.content, after.next_offset.0), (before.state_hash, before.content, records));
    assert!(world.inspect(node).tail_bytes <= Resources::REFERENCE.tail_bytes);
}

#[test]
fn a_hundred_partitions_that_are_all_written_cost_a_few_syncs_per_second() {
    let mut world = World::formed(1);
    let node = *world.nodes.keys().next().unwrap();
    world.create_topics(node, &[TOPIC], 100, 1);
    world.run_until("every partition is led", |world| {
        world.groups(node).values().filter(|group| group.serving).count() > 100
    });
    let connection = world.connect(node);
    let mut syncs = Vec::new();
    for _ in 0..90 {
        let parts = (0..100).map(|partition| (partition, batch(&["a record"]))).collect();
        let response = world.call::<ProduceRequest>(connection, &produce_parts(-1, parts), 9);
        assert!(response.responses[0].partition_responses.iter().all(|part| part.error_code == ErrorCode::None));
        world.run_for(Duration::from_secs(1));
        syncs.push(std::mem::take(&mut world.nodes.get_mut(&node).unwrap().disk.partition_syncs));
    }
    // Small segment writes are deferred for 30 s, then flushed at a limited rate.
    assert_eq!(syncs[..28].iter().sum::<u32>(), 0);
    let (begun, seconds) = (syncs[30..].iter().sum::<u32>(), syncs.len() as u32 - 30);
    assert!(begun > 0, "the oldest batches are flushed");
    assert!(begun <= (SEGMENT_SYNCS_PER_SECOND + 1) * seconds, "{begun} syncs in {seconds} seconds");
    world.assert_nothing_waits();
}

#[test]
fn timestamps_roll_a_bounded_number_of_segments_per_node() {
    const PARTITIONS: usize = 20;
    const WEEKS_MS: i64 = 2 * 7 * 24 * 3_600_000;
    for restarts in [false, true] {
        let mut world = World::formed(1);
        let node = *world.nodes.keys().next().unwrap();
        let (connection, mut create) = (world.connect(node), create_request(&[TOPIC], PARTITIONS as i32, 1));
        create.topics[0].configs = vec![CreatableTopicConfig { name: "retention.ms".into(), value: Some("-1".into()) }];
        world.call(connection, &create, 7);
        let are_led = |world: &World| world.groups(node).values().filter(|group| group.serving).count() > PARTITIONS;
        world.run_until("every partition is led", are_led);
        for round in 0..60 {
            let late = batch_of(&["a record"], round * WEEKS_MS, Default::default());
            let parts = (0..PARTITIONS as i32).map(|partition| (partition, late.clone())).collect();
            let response = world.call::<ProduceRequest>(connection, &produce_parts(-1, parts), 9);
            assert!(response.responses[0].partition_responses.iter().all(|part| part.error_code == ErrorCode::None));
        }
        if restarts {
            world.kill(node);
            world.start(node);
            world.run_until("every partition is led again", are_led);
        }
        world.run_for(Duration::from_secs(400));
        let is_segment = |file: &FileName| matches!(file, FileName::Segment { kind: SegmentFile::Log, .. });
        let segments = world.nodes[&node].disk.files().filter(is_segment).count();
        let own = PARTITIONS * SEGMENTS_UNSYNCED_OWN;
        assert!((own..=own + SEGMENTS_UNSYNCED_SHARED).contains(&segments), "unexpected segment count {segments}");
        assert!(restarts || segments == own + SEGMENTS_UNSYNCED_SHARED, "unexpected segment count {segments}");
    }
}

#[test]
fn segment_writes_to_a_full_disk_are_retried_periodically() {
    // Make every checkpoint flush all segments.
    let mut world = World::formed_with(1, |config| {
        config.checkpoint_tail_bytes = 0;
        config.checkpoint_interval = Duration::from_millis(100);
    });
    let node = world.create_topic(1);
    let disk = |world: &mut World| std::mem::take(&mut world.nodes.get_mut(&node).unwrap().disk.segment_refusals);
    world.nodes.get_mut(&node).unwrap().disk.has_no_room_for_segments = true;
    let connection = world.connect(node);
    let second = |world: &mut World| {
        assert_eq!(world.produce(connection, batch(&["a record"])).error_code, ErrorCode::None);
        world.run_for(Duration::from_secs(1));
    };
    (0..20).for_each(|_| second(&mut world));
    // Each attempt writes two files.
    let refusals = disk(&mut world);
    assert!((20..=42).contains(&refusals), "{refusals} writes in 20 seconds");

    world.nodes.get_mut(&node).unwrap().disk.has_no_room_for_segments = false;
    (0..2).for_each(|_| second(&mut world));
    let mut files = world.nodes[&node].disk.sizes();
    let is_written = |(file, bytes): (FileName, u64)| {
        matches!(file, FileName::Segment { group: GROUP, kind: SegmentFile::Log, .. }) && bytes > 0
    };
    assert!(files.any(is_written), "segments are written once the disk has room");
    drop(files);
    assert_eq!(disk(&mut world), 0);
}

/// Reads from disk fill the client's byte limits. The broker adds no per-partition limit of its own.
#[test]
fn fetch_from_disk_fills_the_requested_byte_limits() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    fill(&mut world, node, 30);
    world.run_for(Duration::from_secs(40));
    assert!(world.inspect(node).tail_bytes < BATCH, "older batches have left memory");
    let connection = world.connect(node);
    for (partition_max, max) in [(1 << 20, 50 << 20), (10 << 20, 50 << 20), (50 << 20, 5 << 20), (50 << 20, 50 << 20)] {
        let mut request = fetch_request(0, 0, 0);
        request.max_bytes = max;
        request.topics[0].partitions[0].partition_max_bytes = partition_max;
        let response = only_data(world.call::<FetchRequest>(connection, &request, 12));
        let bytes = response.records.unwrap().len();
        let limit = FETCH_BYTES_MAX.min(partition_max as usize).min(max as usize);
        assert!((limit - BATCH - 1000..=limit).contains(&bytes), "the fetch returned {bytes} bytes, limit {limit}");
    }
    world.assert_nothing_waits();
}

#[test]
fn stalled_readers_hold_bounded_memory_and_are_disconnected() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    fill(&mut world, node, 30);
    let mut request = fetch_request(0, 0, 0);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    let stuck: Vec<_> = (0..60).map(|_| world.connect(node)).collect();
    for connection in &stuck {
        world.clients.get_mut(connection).unwrap().stuck = true;
        for _ in 0..10 {
            world.send(*connection, &request, 12);
        }
    }
    world.run_for(Duration::from_secs(1));
    let held: Vec<usize> = stuck.iter().map(|connection| world.clients[connection].received.len()).collect();
    assert!(held.iter().filter(|held| **held > BATCH).count() > 15, "many readers get memory: {held:?}");
    assert!(held.iter().all(|held| *held < FETCH_BYTES_MAX + BATCH));
    let sum: usize = held.iter().sum();
    assert!(sum < Resources::REFERENCE.response_bytes + RESPONSE_RESERVE_BYTES + BATCH, "responses hold {sum} bytes");
    assert!(sum > Resources::REFERENCE.response_bytes * 3 / 4, "responses hold only {sum} bytes");

    let connection = world.connect(node);
    assert_eq!(values_of(&world.fetch(connection, 1)), ["small"], "small responses have a reserve");
    world.send(connection, &fetch_request(0, 30_000, 1), 12);
    let waited = world.run_until("who reads is served", |world| world.has_response(connection));
    assert!(waited <= CLIENT_STALL_LOADED_MAX, "{waited:?}");
    assert_eq!(values_of(&only_data(world.response::<FetchRequest>(connection).unwrap()))[0].len(), BATCH);
    assert!(stuck.iter().any(|connection| !world.clients[connection].closed), "some stalled connections stay open");
    world.run_for(CLIENT_STALL_MAX);
    assert!(stuck.iter().all(|connection| world.clients[connection].closed));
    assert!(!world.clients[&connection].closed);
    world.assert_nothing_waits();
}

#[test]
fn producers_wait_while_too_many_bytes_are_uncommitted() {
    const BATCHES: usize = 140;
    let mut world = World::formed(3);
    let node = NodeId(1);
    assert_eq!(world.create_topics(node, &[TOPIC], 12, 3).topics[0].error_code, ErrorCode::None);
    world.run_for(Duration::from_secs(1));
    let led: Vec<i32> =
        (0..12).filter(|partition| world.leader(GroupId(*partition as u64 + 1)) == Some(node)).collect();
    assert_eq!(led.len(), 4);
    // Isolate the leader, so that no proposal commits.
    world.isolate(node);
    let writers: Vec<_> = (0..BATCHES / 7).map(|_| world.connect(node)).collect();
    for number in 0..BATCHES {
        let parts = vec![(led[number % led.len()], batch_of_bytes(1_000_000, number as u8))];
        world.send(writers[number / 7], &produce_parts(-1, parts), 9);
    }
    world.settle();
    let proposed = world.inspect(node).proposed_bytes;
    assert!((SHARD_PROPOSED_BYTES_MAX..SHARD_PROPOSED_BYTES_MAX + 1_100_000).contains(&proposed), "{proposed} bytes");
    let requester = world.connect(node);
    world.send(requester, &MetadataRequest::default(), 12);
    world.settle();
    assert!(world.has_response(requester), "requests without records are served");

    world.cuts.clear();
    for writer in writers {
        for _ in 0..7 {
            assert_eq!(only_part(world.wait::<ProduceRequest>(writer)).error_code, ErrorCode::None);
        }
    }
    let written: i64 = led.iter().map(|part| world.groups(node)[&GroupId(*part as u64 + 1)].next_offset.0).sum();
    assert_eq!(written, BATCHES as i64);
    assert_eq!(world.inspect(node).proposed_bytes, 0);
    world.assert_nothing_waits();
}

#[test]
fn election_does_not_wait_for_an_unreachable_candidate() {
    let mut world = World::formed(5);
    let leader = world.create_topic(3);
    let metadata = world.metadata(leader, &[TOPIC]);
    let rank: Vec<NodeId> = metadata.topics[0].partitions[0].replica_nodes.iter().map(|node| NodeId(*node)).collect();
    assert_eq!(rank[0], leader);
    // Isolate the first two replicas, so that no election succeeds. Then only the first one returns.
    world.isolate(rank[0]);
    world.isolate(rank[1]);
    world.run_for(Duration::from_secs(5));
    world.cuts.retain(|(a, b)| ![*a, *b].contains(&rank[0]));
    world.kill(rank[0]);
    world.start(rank[0]);
    let took = world.run_until("the group is led", |world| world.leader(GROUP).is_some_and(|now| now != rank[1]));
    assert!(took < Duration::from_millis(1500), "{took:?}");
}
