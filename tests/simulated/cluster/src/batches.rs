//! Tests of record batch validation, including headers that do not match the records, and of `compression.type`.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{FetchRequest, ProduceRequest, ProduceResponse},
    records::{BatchBuilder, BatchView, Batches, Compression, NO_PRODUCER, Producer},
};

use super::{client::*, world::World};

const TIME: i64 = 1_700_000_000_000;

/// Builds a batch of three records, one second apart, whose header claims `largest` as the max timestamp.
fn with_max_timestamp(compression: Compression, largest: i64) -> bytes::Bytes {
    let mut builder = BatchBuilder::new(compression);
    for second in 0..3 {
        builder.append(TIME + 1000 * second, None, Some(b"some value"), &[]).unwrap();
    }
    let mut bytes = builder.build(NO_PRODUCER).unwrap().to_vec();
    bytes[35..43].copy_from_slice(&largest.to_be_bytes());
    let checksum = crc32c::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes.into()
}

/// sarama before 1.45.1 sends -1 as the max timestamp, and some other clients send 0.
#[test]
fn timestamp_lookup_works_without_a_max_timestamp_in_the_header() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    for (compression, largest) in [(Compression::None, -1), (Compression::Gzip, 0), (Compression::Lz4, TIME)] {
        assert_eq!(world.produce(connection, with_max_timestamp(compression, largest)).error_code, ErrorCode::None);
    }
    let find = |world: &mut World, node| {
        let found = world.list_offset(node, TIME + 1500);
        (found.error_code, found.offset, found.timestamp)
    };
    assert_eq!(find(&mut world, leader), (ErrorCode::None, 2, TIME + 2000));
    world.run_until_equal(GROUP);
    // The lookup gives the same result after a restart.
    world.kill(leader);
    world.start(leader);
    let next = world.run_until_led(GROUP);
    assert_eq!(find(&mut world, next), (ErrorCode::None, 2, TIME + 2000));
    world.run_until_equal(GROUP);
    assert_eq!(world.read_all().len(), 9);
    world.assert_nothing_waits();
}

#[test]
fn produce_response_lists_invalid_records() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    let mut builder = BatchBuilder::new(Compression::Zstd);
    // The second timestamp is mistakenly in microseconds.
    for time in [TIME, TIME * 1000, TIME] {
        builder.append(time, None, Some(b"value"), &[]).unwrap();
    }
    let batch = builder.build(NO_PRODUCER).unwrap();
    let refused = world.produce(connection, batch.clone());
    assert_eq!(refused.error_code, ErrorCode::InvalidTimestamp);
    let message = refused.error_message.unwrap();
    assert!(message.starts_with("1 of 3 records cannot be taken. Record 1: its timestamp"), "{message:?}");
    let [record] = &refused.record_errors[..] else { panic!("{:?}", refused.record_errors) };
    assert_eq!(record.batch_index, 1);
    assert!(record.batch_index_error_message.as_ref().unwrap().contains("message.timestamp.after.max.ms"));
    // Older versions have no field for per-record errors.
    let older: ProduceResponse = world.call::<ProduceRequest>(connection, &produce_request(-1, batch), 7);
    assert_eq!(only_part(older).error_code, ErrorCode::InvalidTimestamp);
}

#[test]
fn highly_compressed_batches_do_not_starve_other_clients() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.append(TIME, None, Some(&vec![0; 10 << 20]), &[]).unwrap();
    let large = builder.build(NO_PRODUCER).unwrap();
    assert!(large.len() < 10_000);
    let (sender, other, reader) = (world.connect(leader), world.connect(leader), world.connect(leader));
    for _ in 0..20 {
        world.send(sender, &produce_request(-1, large.clone()), 9);
    }
    world.send(other, &produce_request(-1, batch(&["small"])), 9);
    world.send(reader, &fetch_request(0, 0, 0), 12);
    assert_eq!(only_data(world.wait::<FetchRequest>(reader)).error_code, ErrorCode::None);
    // The small request is handled by the second event loop turn at the latest.
    let small = only_part(world.wait::<ProduceRequest>(other));
    assert_eq!(small.error_code, ErrorCode::None);
    assert!(small.base_offset <= 4, "{} requests of the other client came before", small.base_offset);
    for _ in 0..20 {
        assert_eq!(only_part(world.wait::<ProduceRequest>(sender)).error_code, ErrorCode::None);
    }
    world.assert_nothing_waits();
}

#[test]
fn decompressed_size_of_a_request_is_bounded() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.append(TIME, None, Some(&vec![0; 10 << 20]), &[]).unwrap();
    let large = builder.build(NO_PRODUCER).unwrap();
    let request = produce_parts(-1, (0..4).map(|_| (0, large.clone())).collect());
    let response: ProduceResponse = world.call::<ProduceRequest>(connection, &request, 9);
    let errors: Vec<_> = response.responses[0].partition_responses.iter().map(|part| part.error_code).collect();
    assert_eq!(errors[0], ErrorCode::None);
    assert_eq!(errors[2..], [ErrorCode::MessageTooLarge; 2]);
}

#[test]
fn record_errors_per_response_are_bounded() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    let wrong = batch_of(&["value"; 600], TIME * 1000, NO_PRODUCER);
    let response = world.call(connection, &produce_parts(-1, vec![(0, wrong); 4]), 9);
    let named = response.responses[0].partition_responses.iter().map(|part| part.record_errors.len());
    assert_eq!(named.collect::<Vec<_>>(), [600, 400, 1, 1]);
}

/// A gzip batch of one record, large enough for a job.
fn incompressible(timestamp: i64) -> bytes::Bytes {
    let value: String = (0..4000u64).map(|number| format!("{:x}", crc32c::crc32c(&number.to_be_bytes()))).collect();
    let mut builder = BatchBuilder::new(Compression::Gzip);
    builder.append(timestamp, None, Some(value.as_bytes()), &[]).unwrap();
    builder.build(NO_PRODUCER).unwrap()
}

#[test]
fn a_batch_that_a_job_validates_keeps_its_place_and_delays_no_other_connection() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let (sender, other) = (world.connect(leader), world.connect(leader));
    world.held_jobs = Some(Vec::new());
    for batch in [incompressible(TIME), batch(&["small"]), incompressible(TIME * 1000), incompressible(TIME)] {
        world.send(sender, &produce_request(-1, batch), 9);
    }
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.produce(other, batch(&["other"])).base_offset, 0);
    assert_eq!(world.end_jobs(), 1, "a connection has one job at a time");
    let results = [(); 4].map(|()| only_part(world.wait::<ProduceRequest>(sender)));
    assert_eq!(results.each_ref().map(|it| it.base_offset), [1, 2, -1, 3]);
    assert_eq!((results[2].error_code, results[2].record_errors.len()), (ErrorCode::InvalidTimestamp, 1));
    world.assert_nothing_waits();
}

#[test]
fn records_with_acks_0_survive_a_close_during_their_job() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    world.held_jobs = Some(Vec::new());
    let connections = [(); 2].map(|()| world.connect(leader));
    for connection in connections {
        world.send(connection, &produce_request(0, incompressible(TIME)), 9);
        world.send(connection, &produce_request(0, batch(&["last"])), 9);
    }
    world.run_for(Duration::from_secs(1));
    connections.into_iter().for_each(|connection| world.close(connection));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.end_jobs(), 1, "two cores run one job at a time");
    world.run_for(Duration::from_secs(1));
    let is_last: Vec<bool> = world.read_all().iter().map(|value| value == "last").collect();
    assert_eq!(is_last, [false, true, false, true]);
    world.assert_nothing_waits();
}

#[test]
fn rules_that_change_during_a_job_apply_to_its_batch() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    let connection = world.connect(leader);
    world.held_jobs = Some(Vec::new());
    world.send(connection, &produce_request(-1, incompressible(TIME)), 9);
    world.settle();
    assert_eq!(
        super::dynamic_configs::alter(&mut world, (2, TOPIC), "max.message.bytes", Some("1000")),
        ErrorCode::None
    );
    assert_eq!(world.end_jobs(), 1);
    assert_eq!(only_part(world.wait::<ProduceRequest>(connection)).error_code, ErrorCode::MessageTooLarge);
}

fn set_compression(world: &mut World, name: &str) {
    assert_eq!(super::dynamic_configs::alter(world, (2, TOPIC), "compression.type", Some(name)), ErrorCode::None);
    world.run_for(Duration::from_secs(1));
}

fn one_record(compression: Compression, value: &[u8], producer: Producer) -> bytes::Bytes {
    let mut builder = BatchBuilder::new(compression);
    builder.append(TIME, Some(b"key"), Some(value), &[(b"name", Some(b"value"))]).unwrap();
    builder.build(producer).unwrap()
}

fn stored(world: &mut World, offset: i64) -> BatchView {
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    let bytes = world.fetch(connection, offset).records.unwrap().to_bytes();
    Batches::new(bytes).next().unwrap().unwrap()
}

#[test]
fn every_compression_becomes_that_of_the_topic_and_a_retry_stays_a_duplicate() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let (names, value) = (["uncompressed", "gzip", "snappy", "lz4", "zstd"], b"some value ".repeat(100));
    let (mut offset, mut last) = (0, None);
    for (name, wanted) in names.into_iter().zip(Compression::ALL) {
        set_compression(&mut world, name);
        if let Some(retry) = last.take() {
            assert_eq!(world.produce(connection, retry).base_offset, offset - 1);
        }
        for sent in Compression::ALL {
            let batch = one_record(sent, &value, Producer { id: 7, epoch: 0, base_sequence: offset as i32 });
            assert_eq!(world.produce(connection, batch.clone()).base_offset, offset);
            let found = stored(&mut world, offset);
            found.validate_crc().unwrap();
            assert_eq!(found.header().attributes.compression(), Ok(wanted));
            let record = found.records(1 << 20).unwrap().next().unwrap().unwrap();
            assert_eq!(
                (record.timestamp, record.key.unwrap(), record.value.unwrap()),
                (TIME, "key".into(), value.clone().into())
            );
            assert_eq!(sent == wanted, found.body() == BatchView::new(batch.clone()).unwrap().body());
            (offset, last) = (offset + 1, Some(batch));
        }
    }
    world.run_until_equal(GROUP);
}

#[test]
fn a_batch_that_expands_beyond_the_limit_is_refused_and_others_of_its_request_are_stored() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    set_compression(&mut world, "uncompressed");
    let connection = world.connect(leader);
    let parts = [2 << 20, 1000].map(|bytes| (0, one_record(Compression::Zstd, &vec![b'a'; bytes], NO_PRODUCER)));
    let response = world.call(connection, &produce_parts(-1, parts.into()), 9);
    let errors = response.responses[0].partition_responses.iter().map(|part| part.error_code);
    assert_eq!(Vec::from_iter(errors), [ErrorCode::MessageTooLarge, ErrorCode::None]);
    assert_eq!(world.read_all(), ["a".repeat(1000)]);
}

#[test]
fn conversions_wait_for_memory_and_a_closed_connection_frees_it() {
    let mut world = World::formed_with(1, |config| config.resources.validation_threads = 30);
    let leader = world.create_topic(1);
    set_compression(&mut world, "uncompressed");
    world.held_jobs = Some(Vec::new());
    let connections = [(); 30].map(|()| world.connect(leader));
    for connection in connections {
        world.send(connection, &produce_request(-1, one_record(Compression::Zstd, &[b'a'; 1000], NO_PRODUCER)), 9);
    }
    world.run_for(Duration::from_secs(1));
    world.close(connections[0]);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.end_jobs(), 21, "each request may expand to 1 MiB, in three copies, and they share 64 MiB");
    for connection in &connections[1..] {
        assert_eq!(only_part(world.wait::<ProduceRequest>(*connection)).error_code, ErrorCode::None);
    }
    world.assert_nothing_waits();
}

#[test]
fn a_compression_that_changes_during_a_job_applies_to_its_batch() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    set_compression(&mut world, "lz4");
    let connection = world.connect(leader);
    world.held_jobs = Some(Vec::new());
    world.send(connection, &produce_request(-1, batch(&["value"])), 9);
    world.settle();
    set_compression(&mut world, "gzip");
    assert_eq!(world.end_jobs(), 1);
    assert_eq!(only_part(world.wait::<ProduceRequest>(connection)).base_offset, 0);
    assert_eq!(stored(&mut world, 0).header().attributes.compression(), Ok(Compression::Gzip));
}

#[test]
fn records_with_acks_0_are_all_stored_if_their_client_leaves_before_their_conversion() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    set_compression(&mut world, "gzip");
    world.held_jobs = Some(Vec::new());
    let connection = world.connect(leader);
    for bytes in [1000].into_iter().chain([900_000; 300]) {
        world.send(connection, &produce_request(0, one_record(Compression::Zstd, &vec![b'a'; bytes], NO_PRODUCER)), 9);
    }
    world.settle();
    world.close(connection);
    world.settle();
    world.end_jobs();
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.list_offset(leader, -1).offset, 301);
    let codecs = [0, 300].map(|offset| stored(&mut world, offset).header().attributes.compression());
    assert_eq!(codecs, [Ok(Compression::Gzip), Ok(Compression::Gzip)]);
}

#[test]
fn a_conversion_delays_no_job_that_only_validates_and_a_huge_one_is_skipped() {
    let mut world = World::formed(1);
    let leader = world.create_topic(1);
    set_compression(&mut world, "gzip");
    world.held_jobs = Some(Vec::new());
    let connections = [(); 2].map(|()| world.connect(leader));
    let batches = [one_record(Compression::Zstd, &vec![b'a'; 10 << 20], NO_PRODUCER), incompressible(TIME)];
    for (connection, batch) in connections.into_iter().zip(batches) {
        world.send(connection, &produce_request(-1, batch), 9);
    }
    world.settle();
    assert_eq!(world.end_jobs(), 2);
    let offset = only_part(world.wait::<ProduceRequest>(connections[0])).base_offset;
    assert_eq!(stored(&mut world, offset).header().attributes.compression(), Ok(Compression::Zstd));
}

#[test]
fn the_retry_of_a_stored_batch_succeeds_after_the_rules_have_changed() {
    for (key, value, error) in [
        ("compression.type", "uncompressed", ErrorCode::MessageTooLarge),
        ("max.message.bytes", "100", ErrorCode::MessageTooLarge),
        ("message.timestamp.before.max.ms", "1000", ErrorCode::InvalidTimestamp),
        ("cleanup.policy", "compact", ErrorCode::InvalidRecord),
    ] {
        let mut world = World::formed(3);
        let old = world.create_topic(3);
        let [first, second, third] = [0, 1, 2].map(|base_sequence| {
            let mut builder = BatchBuilder::new(Compression::Zstd);
            builder.append(TIME - 60_000, None, Some(&vec![b'a'; 2 << 20]), &[]).unwrap();
            builder.build(Producer { id: 7, epoch: 0, base_sequence }).unwrap()
        });
        let connection = world.connect(old);
        assert_eq!([first, second.clone()].map(|batch| world.produce(connection, batch).base_offset), [0, 1]);
        assert_eq!(super::dynamic_configs::alter(&mut world, (2, TOPIC), key, Some(value)), ErrorCode::None);
        world.run_for(Duration::from_secs(1));
        world.kill(old);
        let leader = world.run_until_led(GROUP);
        let connection = world.connect(leader);

        let retried = world.produce(connection, second);
        assert_eq!(
            (retried.error_code, retried.base_offset, retried.error_message),
            (ErrorCode::None, 1, None),
            "{key}"
        );
        let refused = world.produce(connection, third);
        assert_eq!((refused.error_code, refused.error_message.is_some()), (error, true), "{key}");
        assert_eq!(refused.record_errors.is_empty(), error == ErrorCode::MessageTooLarge);
        assert_eq!(world.list_offset(leader, -1).offset, 2);
    }
}
