//! Tests of conditional append, with batches as any Kafka client sends them.

use std::time::Duration;

use bytes::Bytes;
use kauri_core::ids::{ConnectionId, NodeId};
use kauri_protocol::{
    error::ErrorCode,
    records::{
        BatchBuilder, Batches, Compression, Producer,
        condition::{IF_KEY_UNCHANGED as KEY, IF_PARTITION_UNCHANGED as PARTITION},
    },
};

use super::{client::*, world::World};

const CONFLICT: Result<i64, ErrorCode> = Err(ErrorCode::OffsetOutOfRange);

fn add(builder: &mut BatchBuilder, key: Option<&str>, value: &[u8], headers: &[(&str, &str)]) {
    let headers = Vec::from_iter(headers.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))));
    builder.append(1000, key.map(str::as_bytes), Some(value), &headers).unwrap();
}

fn with_headers(key: Option<&str>, headers: &[(&str, &str)]) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    add(&mut builder, key, b"value", headers);
    builder.build(Producer::default()).unwrap()
}

fn of_producer(producer: Producer, keys: &[&str], position: &str) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    for key in keys {
        add(&mut builder, Some(key), key.as_bytes(), &[(KEY, position)]);
    }
    builder.build(producer).unwrap()
}

pub(super) fn if_unchanged(keys: &[&str], position: &str) -> Bytes {
    of_producer(Producer::default(), keys, position)
}

struct Writer {
    world: World,
    connection: ConnectionId,
}

impl Writer {
    fn new(nodes: i16) -> Self {
        let mut world = World::formed(nodes.into());
        let leader = world.create_topic(nodes);
        Self { connection: world.connect(leader), world }
    }

    fn write(&mut self, batch: Bytes) -> Result<i64, ErrorCode> {
        let response = self.world.produce(self.connection, batch);
        if response.error_code.is_ok() { Ok(response.base_offset) } else { Err(response.error_code) }
    }

    fn assert_refused(&mut self, batch: Bytes, code: ErrorCode, reason: &str) {
        let response = self.world.produce(self.connection, batch);
        assert_eq!(response.error_code, code, "{reason}");
        assert!(response.record_errors.is_empty(), "a list of records would make clients report another error");
        assert!(response.error_message.as_ref().unwrap().contains(reason), "{response:?}");
    }
}

#[test]
fn a_record_conflicts_with_later_writes_to_its_key_and_with_plain_batches() {
    let mut writer = Writer::new(1);
    assert_eq!(writer.write(if_unchanged(&["a", "b"], "0:0")), Ok(0));
    writer.assert_refused(if_unchanged(&["c", "b"], "0:1"), ErrorCode::OffsetOutOfRange, "written at offset 1");
    assert_eq!(writer.write(if_unchanged(&["c", "c"], "0:2")), CONFLICT);
    assert_eq!(writer.write(if_unchanged(&["b"], "*")), Ok(2));
    assert_eq!(writer.write(if_unchanged(&["a"], "0:1")), Ok(3));
    assert_eq!(writer.write(batch(&["plain"])), Ok(4));
    assert_eq!(writer.write(if_unchanged(&["d"], "0:4")), CONFLICT);
    assert_eq!(writer.write(if_unchanged(&["d"], "0:5")), Ok(5));
    assert_eq!(writer.write(with_headers(None, &[(PARTITION, "0:5")])), CONFLICT);
    assert_eq!(writer.write(with_headers(None, &[(PARTITION, "0:6")])), Ok(6));
    assert_eq!(writer.world.read_all(), ["a", "b", "b", "a", "plain", "d", "value"]);
    assert_eq!(writer.world.metric(NodeId(1), "kauri_produce_conflicts_total"), 2, "two had the cause `key`");
}

#[test]
fn a_retry_succeeds_and_a_conflict_stays_after_all_nodes_restart() {
    let mut writer = Writer::new(3);
    let sent = |base_sequence, key| of_producer(Producer { id: 7, epoch: 0, base_sequence }, &[key], "0:0");
    assert_eq!(writer.write(sent(0, "a")), Ok(0));
    // The first key comes back from a checkpoint, and the second from the WAL.
    writer.world.run_for(Duration::from_secs(70));
    assert_eq!(writer.write(sent(1, "b")), Ok(1));
    for node in (1..=3).map(NodeId) {
        writer.world.kill(node);
        writer.world.start(node);
    }
    writer.world.run_until_formed();
    let leader = writer.world.run_until_led(GROUP);
    writer.connection = writer.world.connect(leader);
    assert_eq!(writer.write(sent(1, "b")), Ok(1));
    assert_eq!(writer.write(sent(2, "a")), CONFLICT);
    assert_eq!(writer.write(sent(2, "b")), CONFLICT);
    assert_eq!(writer.write(sent(2, "c")), Ok(2), "a conflict uses no sequence number");
    writer.world.run_until_equal(GROUP);
}

#[test]
fn only_the_condition_is_removed_with_every_compression_on_the_shard_and_in_a_job() {
    let mut writer = Writer::new(1);
    let large = Vec::from_iter((0..20_000u32).flat_map(|number| number.wrapping_mul(0x9e37_79b9).to_be_bytes()));
    let mut end = 0;
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd]
    {
        for value in [&b"small"[..], &large] {
            let mut builder = BatchBuilder::new(compression);
            add(&mut builder, Some("a"), value, &[("kauri.if", "1"), (KEY, &format!("0:{end}")), ("trace", "2")]);
            let sent = builder.build(Producer::default()).unwrap();
            assert_eq!(writer.write(sent.clone()), Ok(end));
            assert_eq!(writer.write(sent), CONFLICT);

            let fetched = writer.world.fetch(writer.connection, end).records.unwrap().to_bytes();
            let stored = Batches::new(fetched).next().unwrap().unwrap();
            stored.validate_crc().unwrap();
            assert_eq!(stored.header().attributes.compression(), Ok(compression));
            let record = stored.records(usize::MAX).unwrap().next().unwrap().unwrap();
            assert_eq!(record.value.as_deref(), Some(value));
            assert_eq!(Vec::from_iter(record.headers.iter().map(|header| header.key)), ["kauri.if", "trace"]);
            end += 1;
        }
    }
}

#[test]
fn a_bad_condition_is_refused_with_its_reason() {
    let mut writer = Writer::new(1);
    for value in ["", "7", "0:-1001", "0:+0", "0: 0", "0:0:0", "0:9223372036854775808"] {
        writer.assert_refused(if_unchanged(&["a"], value), ErrorCode::InvalidRecord, "PARTITION:OFFSET");
    }
    for (batch, reason) in [
        (with_headers(Some("a"), &[(PARTITION, "*")]), "PARTITION:OFFSET"),
        (with_headers(Some("a"), &[(KEY, "*"), (PARTITION, "0:0")]), "two conditions"),
        (with_headers(Some("a"), &[("kauri.if.key.unchangd", "0:0")]), "neither"),
        (with_headers(None, &[(KEY, "0:0")]), "no key"),
        (if_unchanged(&["a"], "3:0"), "names partition 3, but it was sent to partition 0"),
        (if_unchanged(&["a"], "0:9223372036854775807"), "ends at offset 0"),
    ] {
        writer.assert_refused(batch, ErrorCode::InvalidRecord, reason);
    }
    writer.world.send(writer.connection, &produce_request(0, if_unchanged(&["a"], "0:0")), 9);
    writer.world.run_until("acks=0 is refused", |world| world.clients[&writer.connection].closed);
    assert!(writer.world.read_all().is_empty());
}
