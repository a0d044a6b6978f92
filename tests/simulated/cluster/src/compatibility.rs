//! Requests that work on Apache Kafka 4.4, with the results that programs rely on.

use std::time::Duration;

use bytes::Bytes;
use kauri_core::{
    ids::{NodeId, Offset},
    limits::BATCH_BYTES_MAX,
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeClusterRequest, DescribeConfigsRequest,
        describe_configs::DescribeConfigsResource,
        list_offsets::{EARLIEST_PENDING_UPLOAD_TIMESTAMP, EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, MAX_TIMESTAMP},
    },
    records::{BatchBuilder, Batches, Compression, HEADER_BYTES, Producer},
};

use super::{client::*, world::World};

/// One record for each timestamp, all with the same key and value.
fn records(compression: Compression, timestamps: &[i64], key: &str, value_bytes: usize) -> Bytes {
    let mut builder = BatchBuilder::new(compression);
    for timestamp in timestamps {
        builder.append(*timestamp, Some(key.as_bytes()), Some(&vec![7; value_bytes]), &[]).unwrap();
    }
    builder.build(Producer::default()).unwrap()
}

#[test]
fn newest_versions_work_without_api_versions_request() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let mut request = produce_request(1, batch(&["a"]));
    request.timeout_ms = 0;
    assert_eq!(only_part(world.call(connection, &request, 12)).error_code, ErrorCode::None);
    let mut request = fetch_request(0, 0, 0);
    request.topics[0].topic_id = world.metadata(leader, &[TOPIC]).topics[0].topic_id;
    assert_eq!(values_of(&only_data(world.call(connection, &request, 18))), ["a"]);
    for (timestamp, version, expected) in [
        (LATEST_TIMESTAMP, 10, (ErrorCode::None, 1)),
        (EARLIEST_PENDING_UPLOAD_TIMESTAMP, 10, (ErrorCode::UnsupportedVersion, -1)),
        (EARLIEST_PENDING_UPLOAD_TIMESTAMP, 11, (ErrorCode::None, -1)),
    ] {
        let result = &world.call(connection, &list_offsets_request(timestamp), version).topics[0].partitions[0];
        assert_eq!((result.error_code, result.offset), expected);
    }

    let down = NodeId(leader.0 % 3 + 1);
    world.kill(down);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.call(connection, &DescribeClusterRequest::default(), 2).brokers.len(), 2);
    let request = DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() };
    let brokers = world.call(connection, &request, 2).brokers;
    assert_eq!(brokers.iter().map(|it| it.is_fenced).collect::<Vec<_>>(), [1, 2, 3].map(|node| node == down.0));
}

#[test]
fn max_timestamp_lookup_ignores_deleted_records() {
    let timestamps = [10, 20, 900, 30, 700, 40, 700, 800, 50, 61, 60, 5];
    // Small values are read from memory, large ones from segments on disk.
    for value_bytes in [1, 200_000] {
        let mut world = World::formed_with(1, |config| config.segment_bytes = 1_300_000);
        let node = world.create_topic(1);
        let connection = world.connect(node);
        for some in timestamps.chunks(3) {
            let batch = records(Compression::None, some, "key", value_bytes);
            assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
        }
        world.run_for(A_WHILE);
        for (start, offset) in (0..).zip([2, 2, 2, 7, 7, 7, 7, 7, 9, 9, 10, 11, -1]) {
            assert_eq!(world.delete_records(connection, start), Ok(start));
            let found = world.list_offset(node, MAX_TIMESTAMP);
            let timestamp = usize::try_from(offset).map_or(-1, |offset| timestamps[offset]);
            assert_eq!((found.error_code, found.offset, found.timestamp), (ErrorCode::None, offset, timestamp));
        }
    }
}

#[test]
fn records_without_a_timestamp_expire_by_write_time_across_leader_changes() {
    let mut world = World::formed_with(3, |config| {
        config.retention_check = Duration::from_secs(1);
        config.checkpoint_interval = Duration::from_secs(5);
    });
    world.create_topic_with(&[("retention.ms", "45000")]);
    // The fourth record is already expired when written, and is deleted as soon as the earlier ones are.
    for (timestamp, log_start) in [(-1, 0), (-1, 0), (-1, 1), (1 << 40, 2), (1 << 40, 5)] {
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        let batch = batch_of(&["a"], timestamp, Producer::default());
        assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
        world.kill(leader);
        world.start(leader);
        world.run_for(Duration::from_secs(20));
        let leader = world.run_until_led(GROUP);
        assert_eq!(world.list_offset(leader, EARLIEST_TIMESTAMP).offset, log_start);
    }
}

#[test]
fn the_topic_decides_how_large_a_compressed_record_may_be() {
    let mut world = World::formed(3);
    let leader =
        world.create_topic_with(&[("max.message.bytes", "50000000"), ("max.decompressed.message.bytes", "21000000")]);
    let connection = world.connect(leader);
    for (bytes, error) in [(20_000_000, ErrorCode::None), (22_000_000, ErrorCode::InvalidRecord)] {
        assert_eq!(world.produce(connection, records(Compression::Zstd, &[1], "key", bytes)).error_code, error);
    }

    let configuration_keys = Some(vec!["max.message.bytes".into()]);
    let resources = vec![DescribeConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configuration_keys }];
    let request = DescribeConfigsRequest { resources, include_synonyms: true, ..Default::default() };
    let described = &world.call(connection, &request, 4).results[0].configs[0];
    let synonyms: Vec<_> = described.synonyms.iter().map(|it| (it.name.as_str(), it.value.as_deref())).collect();
    assert_eq!(synonyms, [("max.message.bytes", Some("50000000")), ("message.max.bytes", Some("1048588"))]);
}

/// Uses the smallest WAL, whose files are less than half the size of the batch.
#[test]
fn the_largest_batch_is_replicated_recovered_transferred_and_compacted() {
    let mut world = World::formed_with(3, |config| {
        config.wal_budget_bytes = 8 * config.wal_file_bytes;
        config.compaction_check = Duration::from_secs(1);
    });
    let away = world.create_topic_with(&[
        ("max.message.bytes", "2147483647"),
        ("cleanup.policy", "compact"),
        ("segment.ms", "1000"),
    ]);
    let large = records(Compression::None, &[1], "large", BATCH_BYTES_MAX - 200);
    let write = |world: &mut World, batch| {
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        assert_eq!(world.produce(connection, batch).error_code, ErrorCode::None);
    };
    let offset_of_first = |world: &mut World| {
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);
        let fetched = world.fetch(connection, 0).records.unwrap().to_bytes();
        let batch = Batches::new(fetched).next().unwrap().unwrap();
        assert!(batch.body() == large[HEADER_BYTES..], "the record is unchanged");
        batch.header().base_offset
    };
    world.kill(away);
    write(&mut world, large.clone());
    write(&mut world, large.clone());
    let others = [1, 2].map(|step| NodeId((away.0 + step - 1) % 3 + 1));
    others.iter().for_each(|node| world.kill(*node));
    others.iter().for_each(|node| world.start(*node));
    assert_eq!(offset_of_first(&mut world), 0);

    world.run_for(Duration::from_secs(2));
    others.iter().for_each(|node| world.compact_on(*node, GROUP));
    world.start(away);
    world.run_until("the node to lead again", |world| world.leader(GROUP) == Some(away));
    assert_eq!(offset_of_first(&mut world), 0);

    write(&mut world, records(Compression::None, &[5000], "small", 1));
    world.run_for(Duration::from_secs(30));
    world.run_until("the leader to compact", |world| world.groups(away)[&GROUP].compacted_until == Offset(2));
    assert_eq!(offset_of_first(&mut world), 1);
}
