//! Cluster tests of compacted topics.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::DescribeLogDirsRequest,
    records::{BatchBuilder, Batches, Compression, Producer},
};

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{NodeId, Offset},
};

pub(super) const CONFIGS: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    // Each batch with a later timestamp starts a new segment.
    ("segment.ms", "1"),
    ("min.cleanable.dirty.ratio", "0.1"),
    ("delete.retention.ms", "3000"),
];

pub(super) fn frequent_compaction(config: &mut NodeConfig) {
    config.compaction_check = Duration::from_secs(1);
    config.checkpoint_interval = Duration::from_secs(1);
}

/// The value of each key, or `None` for a tombstone.
type Table = BTreeMap<String, Option<String>>;

impl World {
    /// Produces a single-record batch.
    pub(super) fn put(&mut self, node: NodeId, time: i64, key: Option<&str>, value: Option<&str>) -> ErrorCode {
        let mut builder = BatchBuilder::new(Compression::Lz4);
        builder.append(time, key.map(str::as_bytes), value.map(str::as_bytes), &[]).unwrap();
        let connection = self.connect(node);
        let code = self.produce(connection, builder.build(Producer::default()).unwrap()).error_code;
        self.close(connection);
        code
    }

    /// Consumes from the beginning. Returns the offsets read and the latest value of each key.
    fn table(&mut self) -> (Vec<i64>, Table) {
        let leader = self.run_until_led(GROUP);
        let end = self.groups(leader)[&GROUP].next_offset.0;
        let (mut offsets, mut table, mut from) = (Vec::new(), Table::new(), 0);
        while from < end {
            let connection = self.connect(leader);
            let data = self.fetch(connection, from);
            self.close(connection);
            assert_eq!(data.error_code, ErrorCode::None, "the fetch at offset {from} failed");
            let records: Bytes = data.records.unwrap_or_default().to_bytes();
            for batch in Batches::new(records) {
                let batch = batch.unwrap();
                from = batch.header().next_offset();
                for record in batch.records(1 << 20).unwrap() {
                    let record = record.unwrap();
                    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
                    offsets.push(record.offset);
                    table.insert(text(record.key.unwrap()), record.value.map(text));
                }
            }
        }
        (offsets, table)
    }

    pub(super) fn run_until_compacted(&mut self, until: i64) {
        let nodes: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.shard.is_some()).map(|(id, _)| *id).collect();
        self.run_until("all replicas to compact", |world| {
            nodes.iter().all(|node| world.groups(*node)[&GROUP].compacted_until >= Offset(until))
        });
    }
}

#[test]
fn compaction_keeps_latest_values_and_expires_tombstones() {
    let mut world = World::formed_with(3, frequent_compaction);
    let leader = world.create_topic_with(&CONFIGS);
    for time in 0..50 {
        let value = format!("value {time}");
        let code = world.put(leader, time * 10, Some(&format!("key {}", time % 5)), Some(&value));
        assert_eq!(code, ErrorCode::None);
    }
    assert_eq!(world.put(leader, 500, None, Some("nobody can replace it")), ErrorCode::InvalidRecord);
    world.put(leader, 500, Some("key 3"), None);
    world.put(leader, 510, Some("key 4"), Some("the last segment stays as it is"));
    world.run_until_compacted(51);
    let value = |time| Some(format!("value {time}"));
    let expected: Table = [("0", value(45)), ("1", value(46)), ("2", value(47)), ("3", None)]
        .into_iter()
        .chain([("4", Some("the last segment stays as it is".to_owned()))])
        .map(|(key, value)| (format!("key {key}"), value))
        .collect();
    assert_eq!(world.table(), (vec![45, 46, 47, 49, 50, 51], expected.clone()));
    let connection = world.connect(leader);
    assert_eq!(world.delete_records(connection, 10), Err(ErrorCode::PolicyViolation));
    let stored = world.call(connection, &DescribeLogDirsRequest::default(), 4);
    let size = stored.results[0].topics[0].partitions[0].partition_size;
    assert!((1..1_500).contains(&size), "some records are left: {size}");

    // A tombstone that is its key's only record expires after `delete.retention.ms`, counted from the next compaction.
    world.put(leader, 600, Some("key 4"), value(60).as_deref());
    world.put(leader, 610, Some("key 4"), value(61).as_deref());
    world.run_until_compacted(53);
    assert_eq!(world.table().1["key 3"], None);
    world.run_for(Duration::from_secs(5));
    world.put(leader, 620, Some("key 4"), value(62).as_deref());
    world.put(leader, 630, Some("key 4"), value(63).as_deref());
    world.run_until_compacted(55);
    let mut expected = expected;
    expected.remove("key 3");
    expected.insert("key 4".to_owned(), value(63));
    assert_eq!(world.table(), (vec![45, 46, 47, 54, 55], expected));
    world.run_until_equal(GROUP);
    world.assert_nothing_waits();
}

/// The peers have truncated their Raft logs, so the returning node receives their compacted segments.
#[test]
fn returning_node_receives_compacted_segments() {
    let mut world = World::formed_with(3, frequent_compaction);
    let away = world.create_topic_with(&CONFIGS);
    world.put(away, 0, Some("old"), Some("stays"));
    world.run_for(Duration::from_secs(1));
    world.kill(away);
    let leader = world.run_until_led(GROUP);
    for time in 1..40 {
        let code = world.put(leader, time * 10, Some(&format!("key {}", time % 7)), Some(&format!("value {time}")));
        assert_eq!(code, ErrorCode::None);
    }
    world.run_until_compacted(39);
    let seen = world.table();
    assert_eq!(seen.1.len(), 8);
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != away).collect();
    others.iter().for_each(|node| world.compact_on(*node, GROUP));
    world.start(away);
    world.run_until("the node to lead again", |world| world.leader(GROUP) == Some(away));
    assert_eq!(world.table(), seen);
    world.run_until_equal(GROUP);

    // The result survives a restart.
    world.kill(away);
    world.start(away);
    world.run_until("the node to lead again", |world| world.leader(GROUP) == Some(away));
    assert_eq!(world.table(), seen);
}
