//! Tests of mirror topics: imports with gaps, their epochs, promotion, copied offsets and users.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    acl::{CLUSTER_NAME, Operation, Resource},
    error::ErrorCode,
    messages::{
        AlterMirrorRequest, DescribeMirrorsRequest, ExportUsersRequest, FetchRequest, FetchResponse,
        FindCoordinatorRequest, ImportRequest, ImportSecurityRequest, Message, OffsetCommitRequest, ProduceRequest,
        alter_mirror::{AlterMirrorResult, AlterMirrorTopic, MIRRORING, PROMOTED, PROMOTING, SourceConfig},
        alter_user_scram_credentials::ScramCredentialDeletion,
        import::{ImportPartition, ImportPartitionResponse, ImportTopic},
        import_security::{KEPT, REFUSED, REMOVED, REMOVED_HERE},
        list_offsets::{EARLIEST_LOCAL_TIMESTAMP, EARLIEST_TIMESTAMP, MAX_TIMESTAMP},
        offset_commit::{MIRROR_GENERATION, OffsetCommitRequestPartition, OffsetCommitRequestTopic, REWIND_GENERATION},
    },
    records::{
        Attributes, BatchBuilder, BatchHeader, BatchKind, BatchView, Batches, CHECKSUM_START, Compression,
        HEADER_BYTES, Producer, Retained,
    },
    sasl::{Mechanism, scram::Hash},
    wire::{Reader, Uuid},
};

use super::{
    access::allow,
    client::*,
    groups,
    logins::{NODE, migrating, password_request, secure},
    tiering, transactions,
    world::World,
};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, GroupId, LeaderEpoch, NodeId, Offset},
    io::FileName,
    log::segment::AppliedBatch,
    security::Transport,
};

const SOURCE_EPOCH: i32 = 57;
const TIME: i64 = 1_600_000_000_000;

fn small(config: &mut NodeConfig) {
    config.coordinator_partitions = 1;
    config.group_initial_delay = Duration::from_millis(100);
    config.checkpoint_interval = Duration::from_secs(5);
    config.compaction_check = Duration::from_secs(1);
    config.retention_check = Duration::from_secs(1);
}

/// A request for [`TOPIC`] that keeps its state.
pub(super) fn mirror_topic(partitions: i32, configs: &[(&str, &str)]) -> AlterMirrorTopic {
    let config = |(name, value): &(&str, &str)| SourceConfig {
        name: (*name).into(),
        value: (*value).into(),
        is_override: false,
    };
    AlterMirrorTopic {
        name: TOPIC.into(),
        source_cluster_id: "source".into(),
        source_topic_id: Uuid([7; 16]),
        state: -1,
        partitions,
        leader_epoch: SOURCE_EPOCH,
        configs: Some(configs.iter().map(config).collect()),
    }
}

fn in_state(state: i8) -> AlterMirrorTopic {
    AlterMirrorTopic { state, configs: None, ..mirror_topic(-1, &[]) }
}

pub(super) fn alter_request(topic: AlterMirrorTopic) -> AlterMirrorRequest {
    AlterMirrorRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false }
}

pub(super) fn import_request(topic_id: Uuid, partition: ImportPartition) -> ImportRequest {
    ImportRequest { timeout_ms: 10_000, topics: vec![ImportTopic { topic_id, partitions: vec![partition] }] }
}

pub(super) fn part(from_offset: i64, batches: &[Bytes]) -> ImportPartition {
    ImportPartition { from_offset, records: Some(Bytes::from(batches.concat()).into()), ..Default::default() }
}

pub(super) fn copy_request(topic: &str, committed_offset: i64, metadata: &str) -> OffsetCommitRequest {
    let committed_metadata = Some(metadata.into());
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
    let (group_id, generation_id_or_member_epoch) = (groups::NAME, MIRROR_GENERATION);
    OffsetCommitRequest { group_id, generation_id_or_member_epoch, topics, ..Default::default() }
}

/// The batch with another header, and a checksum that fits.
fn changed(batch: &Bytes, change: impl FnOnce(&mut BatchHeader)) -> Bytes {
    let mut header = BatchHeader::parse(batch).unwrap();
    change(&mut header);
    let body = &batch[HEADER_BYTES..header.batch_bytes];
    header.checksum = crc32c::crc32c_append(crc32c::crc32c(&header.encode()[CHECKSUM_START..]), body);
    [&header.encode()[..], body].concat().into()
}

fn placed(batch: &Bytes, offset: i64, epoch: i32) -> Bytes {
    changed(batch, |header| (header.base_offset, header.partition_leader_epoch) = (offset, epoch))
}

/// A source's batch of two records.
pub(super) fn at(offset: i64, epoch: i32) -> Bytes {
    placed(&batch_of(&["a", "b"], TIME + offset % 1000, Producer::default()), offset, epoch)
}

fn keyed(kind: BatchKind, producer: Producer, time: i64, key: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::with_kind(Compression::None, kind);
    builder.append(time, Some(key), Some(b"value"), &[]).unwrap();
    builder.build(producer).unwrap()
}

/// What a consumer gets of a log: no batch without records, except the last.
fn served(batches: &[Bytes]) -> Vec<Bytes> {
    let (last, others) = batches.split_last().unwrap();
    others.iter().filter(|batch| BatchHeader::parse(batch).unwrap().record_count > 0).chain([last]).cloned().collect()
}

fn base_offsets(batches: &[Bytes]) -> Vec<i64> {
    batches.iter().map(|batch| BatchHeader::parse(batch).unwrap().base_offset).collect()
}

/// A cluster in which [`TOPIC`] is a mirror with one partition.
pub(super) struct Mirror {
    pub(super) world: World,
    topic: Uuid,
}

impl Mirror {
    pub(super) fn new(nodes: i32, configs: &[(&str, &str)]) -> Self {
        Self::within(World::formed_with(nodes, small), configs)
    }

    fn within(world: World, configs: &[(&str, &str)]) -> Self {
        let mut mirror = Self { world, topic: Uuid::default() };
        assert_eq!(mirror.alter(mirror_topic(1, configs)).error_code, ErrorCode::None);
        mirror.topic = mirror.world.metadata(NodeId(1), &[TOPIC]).topics[0].topic_id;
        mirror
    }

    fn alter(&mut self, topic: AlterMirrorTopic) -> AlterMirrorResult {
        let connection = self.world.connect(NodeId(1));
        self.world.call(connection, &alter_request(topic), 0).topics.remove(0)
    }

    fn set_state(&mut self, state: i8) {
        assert_eq!(self.alter(in_state(state)).error_code, ErrorCode::None);
    }

    fn connect(&mut self) -> ConnectionId {
        let leader = self.world.run_until_led(GROUP);
        self.world.connect(leader)
    }

    fn send(&mut self, partition: ImportPartition) -> ImportPartitionResponse {
        let connection = self.connect();
        let mut response = self.world.call(connection, &import_request(self.topic, partition), 0);
        self.world.close(connection);
        response.topics.remove(0).partitions.remove(0)
    }

    /// Returns the new end.
    pub(super) fn import(&mut self, from: i64, batches: &[Bytes]) -> i64 {
        let response = self.send(part(from, batches));
        assert_eq!(response.error_code, ErrorCode::None, "{response:?}");
        response.end_offset
    }

    /// The log start, the end and the last epoch.
    fn position(&mut self) -> (i64, i64, i32) {
        let response = self.send(ImportPartition::default());
        assert_eq!(response.error_code, ErrorCode::None);
        (response.log_start_offset, response.end_offset, response.last_epoch)
    }

    /// The batches of one read_committed fetch.
    fn fetch(&mut self, offset: i64, bytes_max: i32) -> Result<Vec<Bytes>, ErrorCode> {
        let mut request = FetchRequest { isolation_level: 1, ..fetch_request(offset, 0, 0) };
        request.topics[0].partitions[0].partition_max_bytes = bytes_max;
        let connection = self.connect();
        let data = only_data(self.world.call(connection, &request, 12));
        self.world.close(connection);
        let batches = Batches::new(data.records.unwrap_or_default().to_bytes()).map(|it| it.unwrap().bytes().clone());
        if data.error_code.is_error() { Err(data.error_code) } else { Ok(batches.collect()) }
    }

    /// Consumes until a response is empty.
    fn read(&mut self, mut offset: i64, bytes_max: i32) -> Vec<Bytes> {
        let mut all = Vec::new();
        loop {
            let batches = self.fetch(offset, bytes_max).unwrap();
            let Some(last) = batches.last() else { return all };
            offset = BatchHeader::parse(last).unwrap().next_offset();
            all.extend(batches);
        }
    }

    fn produce(&mut self, batch: Bytes) -> Result<i64, ErrorCode> {
        let connection = self.connect();
        let response = self.world.produce(connection, batch);
        if response.error_code.is_error() { Err(response.error_code) } else { Ok(response.base_offset) }
    }

    fn restart(&mut self) {
        let nodes: Vec<NodeId> = self.world.nodes.keys().copied().collect();
        nodes.iter().for_each(|node| self.world.kill(*node));
        nodes.iter().for_each(|node| self.world.start(*node));
        self.world.run_for(A_WHILE);
    }

    fn segment_files(&self, node: NodeId) -> Vec<FileName> {
        let files = self.world.nodes[&node].disk.files();
        files.filter(|file| matches!(file, FileName::Segment { group: GROUP, .. })).collect()
    }
}

/// Every kind of batch that Kafka serves, with gaps of which one exceeds what two fillers cover.
fn every_kind() -> Vec<Bytes> {
    let producer = Producer { id: 9, epoch: 2, base_sequence: 40 };
    let mut builder = BatchBuilder::new(Compression::Lz4);
    (0..5).for_each(|key| assert!(builder.append(TIME + 5, Some(&[key]), Some(b"value"), &[]).is_ok()));
    let dense = BatchView::new(placed(&builder.build(producer).unwrap(), 5, 3)).unwrap();
    let Ok(Retained::Some(sparse)) = dense.retain(1 << 20, |record| record.offset % 2 == 0) else { panic!("some") };
    let empty = |offset, producer| {
        changed(&at(offset, 3), |header| {
            (header.batch_bytes, header.record_count, header.base_timestamp) = (HEADER_BYTES, 0, -1);
            header.producer = producer;
        })
    };
    let delete_horizon = Attributes(0x40);
    vec![
        at(1, -1),
        sparse,
        empty(10, producer),
        empty(20, Producer::default()),
        placed(&keyed(BatchKind::Transactional, producer, TIME, b"open for ever"), 30, 3),
        placed(&keyed(BatchKind::TransactionMarker, Producer::default(), TIME, &[0, 0, 0, 7]), 31, 3),
        changed(&at(40, 5), |header| header.attributes = header.attributes.with_log_append_time()),
        changed(&at(5_000_000_900, 5), |header| header.attributes = delete_horizon),
        placed(&batch_of_bytes(100_000, 1), 5_000_001_000, SOURCE_EPOCH),
    ]
}

/// All compressions, transactions, LogAppendTime, and a compacted log with an emptied batch and a delete horizon.
#[test]
fn batches_captured_from_kafka_keep_their_bytes() {
    let captured = Bytes::from_static(include_bytes!("../../../../platform/mirror/src/source/kafka-fetch.bin"));
    let response = FetchResponse::decode(&mut Reader::new(captured), 12).unwrap();
    assert_eq!(response.responses.len(), 4);
    for mut topic in response.responses {
        let captured = Batches::new(topic.partitions.remove(0).records.unwrap().to_bytes());
        let batches: Vec<_> = captured.map(|batch| batch.unwrap().bytes().clone()).collect();
        let mut mirror = Mirror::new(1, &[]);
        mirror.import(0, &batches);
        assert_eq!(mirror.read(0, 1), served(&batches), "{}", topic.topic);
        mirror.restart();
        assert_eq!(mirror.read(0, 1 << 20), served(&batches), "batches of {} differ after a restart", topic.topic);
    }
}

#[test]
fn the_tier_serves_no_batch_without_records() {
    let batches = every_kind();
    let configs = [&tiering::TIERED[..], &[("retention.ms", "-1")]].concat();
    let mut mirror = Mirror::within(World::formed_with(3, tiering::with_store), &configs);
    // The first two imports end with an empty batch, which must not be uploaded.
    for (from, part) in [(0, 0..3), (12, 3..4), (22, 4..batches.len())] {
        mirror.import(from, &batches[part.clone()]);
        mirror.world.run_for(Duration::from_secs(20));
        let (connection, mut offset) = (mirror.connect(), 0);
        for expected in served(&batches[..part.end]) {
            let records = mirror.world.fetch_waiting(connection, offset).records.unwrap().to_bytes();
            assert!(records.starts_with(&expected), "wrong batch at offset {offset}, after the import at {from}");
            offset = BatchHeader::parse(&expected).unwrap().next_offset();
        }
    }
    let leader = mirror.world.run_until_led(GROUP);
    assert_eq!(mirror.world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 5_000_001_001, "all batches are in the tier");
}

#[test]
fn batches_keep_offsets_and_bytes_in_memory_and_on_disk() {
    let batches = every_kind();
    // Without a limit on its age, a segment ends with a filler.
    for segment_ms in ["1", "9223372036854775807"] {
        let mut mirror = Mirror::new(3, &[("segment.ms", segment_ms), ("max.message.bytes", "100")]);
        assert_eq!(mirror.position(), (0, 0, -1));
        assert_eq!(mirror.import(0, &batches[..3]), 12);
        assert_eq!(mirror.read(0, 1), batches[..3], "an empty batch at the end is served");
        assert_eq!(mirror.import(12, &batches[3..]), 5_000_001_001);
        for (position, seconds) in [("memory", 0), ("the replayed log", 60), ("segments", 0)] {
            for bytes_max in [1, 200, 1 << 20] {
                assert_eq!(mirror.read(0, bytes_max), served(&batches), "read from {position}, max {bytes_max} bytes");
                assert_eq!(mirror.read(3_000_000_000, bytes_max), batches[7..], "wrong read at a gap in {position}");
            }
            assert_eq!(mirror.position(), (0, 5_000_001_001, SOURCE_EPOCH));
            let leader = mirror.world.run_until_led(GROUP);
            for (timestamp, offset) in [(TIME, 1), (TIME + 2, 6), (TIME + 7, 40), (MAX_TIMESTAMP, 5_000_001_000)] {
                assert_eq!(mirror.world.list_offset(leader, timestamp).offset, offset, "{timestamp} in {position}");
            }
            mirror.world.run_until_equal(GROUP);
            mirror.world.run_for(Duration::from_secs(seconds));
            mirror.restart();
        }
        let connection = mirror.connect();
        let described = mirror.world.call(connection, &describe_producers_request(&[0]), 0);
        assert_eq!(described.topics[0].partitions[0].active_producers, []);
        mirror.world.assert_nothing_waits();
    }
}

#[test]
fn retries_and_racing_importers_store_nothing_twice() {
    let mut mirror = Mirror::new(3, &[]);
    let batches = [at(0, 1), at(4, 1), at(9, 2)];
    let (one, other) = (mirror.connect(), mirror.connect());
    let requests = [(0, 0..1), (2, 1..2), (2, 1..2), (6, 2..3)].map(|(from, range)| part(from, &batches[range]));
    for connection in [one, other] {
        for (partition, synced_ms) in requests.iter().zip([30, 10, 99, 20]) {
            let partition = ImportPartition { synced_ms, ..partition.clone() };
            mirror.world.send(connection, &import_request(mirror.topic, partition), 0);
        }
    }
    for connection in [one, other] {
        let ends = [(); 4].map(|()| mirror.world.wait::<ImportRequest>(connection).topics[0].partitions[0].end_offset);
        assert!(ends.is_sorted() && ends[0] >= 2 && ends[3] == 11, "{ends:?}");
    }
    let ahead = mirror.send(ImportPartition { log_start_offset: 5, ..part(12, &[at(12, 2)]) });
    assert_eq!((ahead.error_code, ahead.log_start_offset, ahead.end_offset), (ErrorCode::None, 0, 11));
    assert_eq!(ahead.synced_ms, 30, "synced_ms comes from the last applied import");
    assert_eq!(mirror.read(0, 1 << 20), batches);
}

#[test]
fn the_log_start_follows_the_source_until_promotion() {
    const FAR: i64 = 10_000_000_000_000;
    let mut mirror = Mirror::new(1, &[("retention.ms", "1000")]);
    let moved = mirror.send(ImportPartition { log_start_offset: FAR, ..part(0, &[]) });
    assert_eq!((moved.log_start_offset, moved.end_offset, moved.last_epoch), (FAR, FAR, -1));
    assert_eq!(mirror.fetch(FAR - 1, 1), Err(ErrorCode::OffsetOutOfRange));
    // The source has deleted a part of its first batch.
    let batches = [at(FAR + 10, 4)];
    mirror.send(ImportPartition { log_start_offset: FAR + 11, ..part(FAR, &batches) });
    mirror.world.run_for(Duration::from_secs(60));
    assert!(mirror.segment_files(NODE).len() <= 2, "the fillers below the log start take no files");
    mirror.restart();
    assert_eq!(mirror.position(), (FAR + 11, FAR + 12, 4), "retention does not run");
    assert_eq!(mirror.read(FAR + 11, 1), batches);
    let connection = mirror.connect();
    assert_eq!(mirror.world.delete_records(connection, -1), Err(ErrorCode::PolicyViolation));

    mirror.set_state(PROMOTED);
    mirror.world.run_for(A_WHILE);
    assert_eq!(mirror.world.list_offset(NODE, EARLIEST_TIMESTAMP).offset, FAR + 12);
    assert_eq!(mirror.position(), (FAR + 12, FAR + 12, -1));
}

#[test]
fn a_gap_of_any_length_takes_one_segment_and_many_gaps_must_wait() {
    const FAR: i64 = 1 << 60;
    let mut mirror = Mirror::new(1, &[]);
    let batches = [at(0, 1), at(FAR, 1)];
    let mut end = mirror.import(0, &batches);
    mirror.world.run_for(Duration::from_secs(60));
    assert_eq!(mirror.segment_files(NODE).len(), 6, "three segments and their checksum files exist");
    mirror.restart();
    assert_eq!((mirror.read(0, 1), mirror.read(FAR / 2, 1)), (batches.to_vec(), batches[1..].to_vec()));

    let apart = |from: i64, count: i64| (1..=count).map(|index| at(from + (index << 32), 1)).collect::<Vec<_>>();
    assert_eq!(mirror.send(part(end, &apart(end, 1000))).error_code, ErrorCode::InvalidRecord);
    end = mirror.import(end, &apart(end, 512));
    assert_eq!(mirror.send(part(end, &apart(end, 1))).error_code, ErrorCode::ThrottlingQuotaExceeded);
    end = mirror.import(end, &[at(end + 1000, 1)]);
    mirror.world.run_for(A_WHILE);
    mirror.import(end, &apart(end, 1));
}

#[test]
fn an_import_that_takes_several_jobs_is_validated_to_its_end() {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.append(TIME, None, Some(&vec![0; 9 << 20]), &[]).unwrap();
    let (mut mirror, packed) = (Mirror::new(1, &[]), builder.build(Producer::default()).unwrap());
    let mut batches = vec![placed(&batch_of_bytes(9_000, 0), 0, 1)];
    batches.extend((1..5).map(|offset| placed(&packed, offset, 1)));
    batches.push(changed(&at(5, 1), |header| header.record_count = 1));
    assert_eq!(mirror.send(part(0, &batches)).error_code, ErrorCode::InvalidRecord);
    assert_eq!(mirror.import(0, &batches[..5]), 5);
}

#[test]
fn a_full_disk_refuses_batches_and_takes_a_log_start() {
    let world = World::formed_with(1, |config| {
        config.segment_bytes = 8 << 20;
        config.checkpoint_interval = Duration::from_secs(1);
        config.wal_budget_bytes = 64 * config.wal_file_bytes;
    });
    let mut mirror = Mirror::within(world, &[]);
    mirror.world.nodes.get_mut(&NODE).unwrap().disk.has_no_room_for_segments = true;
    let large = batch_of_bytes(900_000, 1);
    let four = |from| part(from, &[0, 1, 2, 3].map(|delta| placed(&large, from + delta, 1)));
    let end = (0..200).step_by(4).find(|from| mirror.send(four(*from)).error_code == ErrorCode::KafkaStorageError);
    let end = end.expect("memory is bounded");
    assert_eq!(mirror.send(ImportPartition { log_start_offset: end, ..part(end, &[]) }).log_start_offset, end);
    mirror.world.run_for(Duration::from_secs(5));
    assert_eq!(mirror.send(four(end)).end_offset, end + 4);
}

#[test]
fn no_position_of_a_consumer_looks_truncated() {
    let mut mirror = Mirror::new(1, &[]);
    mirror.import(0, &[at(10, 3), at(20, 7), at(30, 6), at(40, -1)]);
    let stored = mirror.read(0, 1 << 20);
    assert_eq!(stored, [at(10, 3), at(20, 7), at(30, 7), at(40, 7)], "epochs never go backwards");
    assert_eq!(mirror.position(), (0, 42, -1), "the source knows its own epoch");
    mirror.set_state(PROMOTED);
    assert_eq!(mirror.produce(batch(&["new"])), Ok(42));
    let new = BatchHeader::parse(&mirror.read(42, 1)[0]).unwrap();
    assert!(new.partition_leader_epoch >= SOURCE_EPOCH + 100_000);
    for (requested, epoch, end) in [(2, 2, 10), (3, 3, 20), (5, 3, 20), (7, 7, 42), (SOURCE_EPOCH, 7, 42)] {
        let found = mirror.world.epoch_end(NODE, -1, requested);
        assert_eq!((found.leader_epoch, found.end_offset), (epoch, end), "wrong end of leader epoch {requested}");
    }
}

/// A mirror of this topic starts its terms from that epoch, and would refuse the batches if it were too low.
#[test]
fn a_partition_without_a_known_leader_reports_its_first_term() {
    let mut world = Mirror::new(3, &[]).world;
    world.run_for(Duration::from_secs(10));
    (1..=3).for_each(|node| world.kill(NodeId(node)));
    world.start(NODE);
    world.run_for(Duration::from_secs(10));
    let partition = world.metadata(NODE, &[TOPIC]).topics.remove(0).partitions.remove(0);
    assert_eq!(partition.leader_id, -1);
    assert!(partition.leader_epoch >= SOURCE_EPOCH + 100_000, "{partition:?}");
}

/// Batches of 5 kB with a gap after each.
fn with_gaps(count: u8) -> Vec<Bytes> {
    (0..count).map(|round| placed(&batch_of_bytes(5_000, round), i64::from(round) * 10, -1)).collect()
}

#[test]
fn a_snapshot_transfers_fillers() {
    let mut mirror = Mirror::new(3, &[]);
    let leader = mirror.world.run_until_led(GROUP);
    let (away, other) = (NodeId(leader.0 % 3 + 1), NodeId((leader.0 + 1) % 3 + 1));
    mirror.world.kill(away);
    let batches = [with_gaps(45), vec![at(7_000_000_000, 2)]].concat();
    mirror.import(0, &batches);
    mirror.world.run_for(Duration::from_secs(60));
    [leader, other].into_iter().for_each(|node| mirror.world.compact_on(node, GROUP));
    mirror.world.start(away);
    mirror.world.run_until("the replica is back", |world| world.groups(away).contains_key(&GROUP));
    mirror.world.run_until_equal(GROUP);
    assert_eq!(mirror.world.groups(away)[&GROUP].next_offset, Offset(7_000_000_002));
    assert_eq!(mirror.read(0, 1 << 20), batches);
}

#[test]
fn repair_and_rescue_work_over_fillers() {
    let batches = with_gaps(45);
    let step = batches[0].len() + HEADER_BYTES;
    // The damage is in the batch at offset 170. With three replicas, a peer has it.
    for nodes in [1, 3] {
        let mut mirror = Mirror::new(nodes, &[]);
        mirror.import(0, &batches);
        mirror.world.run_for(Duration::from_secs(60));
        let leader = mirror.world.run_until_led(GROUP);
        let file = mirror.segment_files(leader)[0];
        mirror.world.nodes.get_mut(&leader).unwrap().disk.flip(file, 17 * step + 2_000);
        assert_eq!(mirror.fetch(170, 1), Err(ErrorCode::KafkaStorageError));
        mirror.world.run_for(Duration::from_secs(30));
        for (batch, offset) in batches.iter().zip((0..).step_by(10)).skip(1) {
            let is_lost = (nodes, offset) == (1, 170);
            let expected = if is_lost { Err(ErrorCode::KafkaStorageError) } else { Ok(vec![batch.clone()]) };
            assert_eq!(mirror.fetch(offset - 5, 1), expected, "wrong fetch before offset {offset}, {nodes} nodes");
        }
    }
}

/// The source's producer had the id that a producer gets here, and compaction there has removed its commit marker.
#[test]
fn a_colliding_producer_id_loses_neither_imported_nor_new_records() {
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0.01")];
    let mut mirror = Mirror::new(1, &configs);
    let connection = mirror.connect();
    mirror.world.call(connection, &FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() }, 3);
    let started = mirror.world.call(connection, &transactions::init(60_000), 4);
    let producer = Producer { id: started.producer_id, epoch: started.producer_epoch, base_sequence: 0 };
    let old = |offset, key: &[u8]| placed(&keyed(BatchKind::Transactional, producer, TIME, key), offset, 1);
    mirror.import(0, &[old(0, b"replaced"), old(3, b"stays"), old(8, b"replaced")]);

    let batch = keyed(BatchKind::Transactional, producer, TIME, b"stays");
    let request = ProduceRequest { transactional_id: Some("t".into()), ..produce_request(-1, batch) };
    mirror.set_state(PROMOTING);
    assert_eq!(only_part(mirror.world.call(connection, &request, 12)).error_code, ErrorCode::NotEnoughReplicas);
    mirror.set_state(PROMOTED);
    assert_eq!(only_part(mirror.world.call(connection, &request, 12)).base_offset, 9, "the batch is not a duplicate");
    let ended = mirror.world.call(connection, &transactions::end((producer.id, producer.epoch), false), 5);
    assert_eq!(ended.error_code, ErrorCode::None);
    mirror.world.run_for(Duration::from_millis(100));
    let committed = FetchRequest { isolation_level: 1, ..fetch_request(0, 0, 0) };
    let aborted = only_data(mirror.world.call(connection, &committed, 12)).aborted_transactions.unwrap();
    assert_eq!(aborted.iter().map(|it| it.first_offset).collect::<Vec<_>>(), [9]);

    let now = mirror.world.clocks().wall.0;
    for (key, time) in [(b"x", now + 100), (b"y", now + 200)] {
        mirror.produce(keyed(BatchKind::Plain, Producer::default(), time, key)).unwrap();
    }
    mirror.world.run_until("it is compacted", |world| world.groups(NODE)[&GROUP].compacted_until >= Offset(11));
    assert_eq!(base_offsets(&mirror.read(0, 1 << 20)), [3, 8, 11, 12]);
}

#[test]
fn producers_wait_during_promotion_and_imports_end_with_it() {
    let mut mirror = Mirror::new(3, &[]);
    mirror.import(0, &[at(3, 1)]);
    let sent = |base_sequence| batch_of(&["new"], TIME, Producer { id: 1, epoch: 0, base_sequence });
    assert_eq!(mirror.produce(batch(&["early"])), Err(ErrorCode::PolicyViolation));
    let connection = mirror.connect();
    let grown = mirror.world.call(connection, &more_partitions_request(&[(TOPIC, 2)]), 3);
    assert_eq!(grown.results[0].error_code, ErrorCode::PolicyViolation);
    for (state, error) in [(PROMOTING, ErrorCode::NotEnoughReplicas), (MIRRORING, ErrorCode::PolicyViolation)] {
        mirror.set_state(state);
        assert_eq!(mirror.produce(batch(&["early"])), Err(error));
    }
    mirror.set_state(PROMOTING);
    assert_eq!(mirror.import(5, &[at(5, 1)]), 7);
    assert_eq!(mirror.produce(sent(0)), Err(ErrorCode::NotEnoughReplicas));

    mirror.set_state(PROMOTED);
    assert_eq!(mirror.send(part(7, &[at(7, 1)])).error_code, ErrorCode::PolicyViolation);
    assert!(mirror.produce(sent(1)).unwrap_err().is_retriable(), "no batch overtakes the refused one");
    assert_eq!((mirror.produce(sent(0)), mirror.produce(sent(1))), (Ok(7), Ok(8)));
    assert_eq!(mirror.position(), (0, 7, 1));
    mirror.set_state(PROMOTED);
    for state in [-1, MIRRORING, PROMOTING] {
        assert_eq!(mirror.alter(in_state(state)).error_code, ErrorCode::PolicyViolation);
    }
    mirror.world.assert_nothing_waits();
}

#[test]
fn alter_mirror_changes_only_what_differs() {
    let configs = [
        ("retention.ms", "31536000000"),
        ("cleanup.policy", "delete"),
        ("leader.replication.throttled.replicas", "0:1"),
        ("remote.storage.enable", "true"),
        ("of.a.newer.kafka", "1"),
    ];
    let mut mirror = Mirror::new(3, &configs);
    let overrides = |mirror: &mut Mirror| {
        let broker = mirror.world.nodes.get_mut(&NODE).unwrap().shard.as_mut().unwrap().broker_mut().unwrap();
        broker.image().topic_by_name(TOPIC).unwrap().configs.explicit().map(|(name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(overrides(&mut mirror), ["retention.ms"]);
    mirror.world.run_for(A_WHILE);
    let written = mirror.world.groups(NODE)[&GroupId::METADATA].last;
    assert_eq!(mirror.alter(mirror_topic(1, &configs)).skipped_configs, ["of.a.newer.kafka", "remote.storage.enable"]);
    let (one, other) = (mirror.world.connect(NodeId(2)), mirror.world.connect(NodeId(3)));
    let dry = AlterMirrorRequest { validate_only: true, ..alter_request(mirror_topic(5, &[])) };
    assert_eq!(mirror.world.call(one, &dry, 0).topics[0].error_code, ErrorCode::None);
    for (topic, error) in [
        (AlterMirrorTopic { source_topic_id: Uuid([8; 16]), ..in_state(-1) }, ErrorCode::TopicAlreadyExists),
        (AlterMirrorTopic { name: "none".into(), ..in_state(PROMOTED) }, ErrorCode::UnknownTopicOrPartition),
        (AlterMirrorTopic { name: "none".into(), ..in_state(-1) }, ErrorCode::InvalidPartitions),
        (AlterMirrorTopic { leader_epoch: i32::MAX, ..mirror_topic(2, &[]) }, ErrorCode::InvalidRequest),
        (
            AlterMirrorTopic { name: "__consumer_offsets".into(), ..mirror_topic(1, &[]) },
            ErrorCode::InvalidTopicException,
        ),
        (in_state(9), ErrorCode::InvalidRequest),
    ] {
        assert_eq!(mirror.alter(topic).error_code, error);
    }
    assert_eq!(mirror.world.groups(NODE)[&GroupId::METADATA].last, written);

    // Two mirrors race to enlarge one topic and to create another.
    let mut grown = AlterMirrorTopic { leader_epoch: 900, ..mirror_topic(3, &configs[1..]) };
    grown.configs.as_mut().unwrap()[0].is_override = true;
    let second = AlterMirrorTopic { name: "second".into(), ..mirror_topic(2, &[]) };
    let request = AlterMirrorRequest { topics: vec![grown, second], ..alter_request(in_state(-1)) };
    [one, other].into_iter().for_each(|connection| mirror.world.send(connection, &request, 0));
    for connection in [one, other] {
        let results = mirror.world.wait::<AlterMirrorRequest>(connection).topics;
        assert!(results.iter().all(|result| result.error_code == ErrorCode::None), "{results:?}");
    }
    assert!(mirror.world.metadata(NodeId(2), &[TOPIC]).topics[0].partitions[2].leader_epoch >= 100_900);
    mirror.set_state(PROMOTED);
    assert_eq!(overrides(&mut mirror), ["cleanup.policy"]);
    mirror.world.create_topics(NODE, &["ordinary"], 1, 1);
    let ordinary = AlterMirrorTopic { name: "ordinary".into(), ..mirror_topic(1, &[]) };
    assert_eq!(mirror.alter(ordinary).error_code, ErrorCode::TopicAlreadyExists);

    mirror.restart();
    let connection = mirror.connect();
    let described = mirror.world.call(connection, &DescribeMirrorsRequest { topics: None }, 0).topics;
    let mut found: Vec<_> = described.iter().map(|it| (it.name.as_str(), it.partitions, it.state)).collect();
    found.sort_unstable();
    assert_eq!(found, [("second", 2, MIRRORING), (TOPIC, 3, PROMOTED)]);
    assert!(described.iter().all(|it| it.source_cluster_id == "source" && it.source_topic_id == Uuid([7; 16])));
}

#[test]
fn a_malformed_import_names_its_offset_and_changes_nothing() {
    let mut mirror = Mirror::new(1, &[]);
    let with_byte = |batch: Bytes, position: usize, byte: u8| {
        let mut bytes = batch.to_vec();
        bytes[position] = byte;
        Bytes::from(bytes)
    };
    let filler = AppliedBatch::filler(Offset(12)..Offset(20), LeaderEpoch(1), TIME).header;
    let invalid = ErrorCode::InvalidRecord;
    // The larger first batch makes a job validate the request.
    for first in [at(10, 1), changed(&placed(&batch_of_bytes(9_000, 0), 10, 1), |it| it.last_offset_delta = 1)] {
        for (batch, error, offset) in [
            (with_byte(at(12, 1), 70, 0xff), ErrorCode::CorruptMessage, 12),
            (with_byte(at(12, 1), 16, 1), invalid, 12),
            (with_byte(at(12, 1), 16, 0).slice(..30), invalid, 12),
            (at(12, 1).slice(..70), invalid, 12),
            (changed(&at(12, 1), |header| header.record_count = 1), invalid, 12),
            (changed(&at(12, 1), |header| header.last_offset_delta = 0), invalid, 12),
            (at(11, 1), invalid, 11),
            (at(12, 200_000), invalid, 12),
            (at(1 << 62, 1), invalid, 1 << 62),
            (placed(&at(0, 1), i64::MAX - 1, 1), invalid, i64::MAX - 1),
            (filler.clone(), invalid, 12),
        ] {
            let response = mirror.send(part(0, &[first.clone(), batch]));
            let names_offset = response.error_message.as_ref().unwrap().contains(&format!("offset {offset} "));
            assert!(response.error_code == error && names_offset, "{response:?}");
        }
    }
    for (from_offset, log_start_offset) in [(-2, -1), (i64::MAX, -1), (0, i64::MAX)] {
        assert_eq!(mirror.send(ImportPartition { log_start_offset, ..part(from_offset, &[]) }).error_code, invalid);
    }
    assert_eq!(mirror.position(), (0, 0, -1));

    assert!(mirror.send(ImportPartition { partition: 1, ..part(0, &[]) }).error_code.is_retriable());
    mirror.topic = Uuid([1; 16]);
    assert!(mirror.send(part(0, &[])).error_code.is_retriable());
    mirror.topic = mirror.world.create_topics(NODE, &["ordinary"], 1, 1).topics[0].topic_id;
    assert_eq!(mirror.send(part(0, &[at(0, 0)])).error_code, ErrorCode::PolicyViolation);
    mirror.world.assert_nothing_waits();
}

#[test]
fn copied_offsets_only_move_a_group_forward() {
    let mut mirror = Mirror::new(1, &[]);
    groups::coordinator(&mut mirror.world);
    let connection = mirror.connect();
    let copy = |mirror: &mut Mirror, request: OffsetCommitRequest| {
        let error = mirror.world.call(connection, &request, 9).topics[0].partitions[0].error_code;
        (error, groups::committed(&mut mirror.world, connection))
    };
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 10, "")), (ErrorCode::None, 10));
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 9, "")), (ErrorCode::None, 10));
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 11, &"x".repeat(10_000))), (ErrorCode::None, 11));
    assert_eq!(copy(&mut mirror, copy_request("none", 12, "")), (ErrorCode::None, 11));

    // An open transaction has sent an offset.
    mirror.world.call(connection, &FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() }, 3);
    let started = mirror.world.call(connection, &transactions::init(60_000), 4);
    let producer = (started.producer_id, started.producer_epoch);
    let mut pending = transactions::offsets(producer, 15);
    pending.group_id = groups::NAME;
    assert_eq!(mirror.world.call(connection, &pending, 5).topics[0].partitions[0].error_code, ErrorCode::None);
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 20, "")), (ErrorCode::None, 11));
    mirror.world.call(connection, &transactions::end(producer, false), 5);
    mirror.world.run_for(Duration::from_millis(100));

    groups::join_group(&mut mirror.world);
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 20, "")), (ErrorCode::UnknownMemberId, 11));
    mirror.world.run_for(A_WHILE);
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 20, "")), (ErrorCode::None, 20));
    mirror.set_state(PROMOTED);
    assert_eq!(copy(&mut mirror, copy_request(TOPIC, 30, "")), (ErrorCode::None, 20));
}

#[test]
fn resets_at_the_source_change_only_copies_and_resets_here_last() {
    let mut mirror = Mirror::new(1, &[]);
    groups::coordinator(&mut mirror.world);
    let (connection, own, ok) = (mirror.connect(), -1, ErrorCode::None);
    for (generation_id_or_member_epoch, offset, expected) in [
        (MIRROR_GENERATION, 100, (ok, 100)),
        (REWIND_GENERATION, 20, (ok, 20)),
        (REWIND_GENERATION, 30, (ok, 20)),
        (REWIND_GENERATION, -1, (ok, -1)),
        (MIRROR_GENERATION, 50, (ok, 50)),
        (own, 70, (ok, 70)),
        (REWIND_GENERATION, 60, (ok, 70)),
        (REWIND_GENERATION, -1, (ok, 70)),
        (REWIND_GENERATION, 55, (ErrorCode::PolicyViolation, 70)),
        (own, 10, (ok, 10)),
        (MIRROR_GENERATION, 60, (ok, 10)),
        (MIRROR_GENERATION, 61, (ok, 61)),
    ] {
        let request = OffsetCommitRequest { generation_id_or_member_epoch, ..copy_request(TOPIC, offset, "") };
        let error = mirror.world.call(connection, &request, 9).topics[0].partitions[0].error_code;
        assert_eq!((error, groups::committed(&mut mirror.world, connection)), expected, "{request:?}");
    }
}

#[test]
fn a_mirror_needs_alter_on_the_cluster_and_nothing_else() {
    let mut mirror = Mirror::within(World::secured(1, secure), &[]);
    groups::coordinator(&mut mirror.world);
    mirror.world.grant(&[
        allow("mirror", Operation::Alter, Resource::Cluster, CLUSTER_NAME),
        allow("owner", Operation::All, Resource::Topic, "*"),
        allow("owner", Operation::All, Resource::Group, "*"),
    ]);
    for (user, error) in [("owner", ErrorCode::ClusterAuthorizationFailed), ("mirror", ErrorCode::None)] {
        let (connection, world) = (mirror.world.connect_as(NODE, user), &mut mirror.world);
        let errors = [
            world.call(connection, &alter_request(in_state(PROMOTING)), 0).topics[0].error_code,
            world.call(connection, &DescribeMirrorsRequest::default(), 0).error_code,
            world.call(connection, &import_request(mirror.topic, part(0, &[])), 0).topics[0].partitions[0].error_code,
            world.call(connection, &copy_request(TOPIC, 0, ""), 9).topics[0].partitions[0].error_code,
        ];
        assert_eq!(errors, [error; 4], "{user}");
    }
}

#[test]
fn only_a_super_user_copies_users_and_existing_ones_keep_their_passwords() {
    let mut source = World::secured(1, migrating);
    let administrator = source.connect(NODE);
    for user in ["ann", "bob"] {
        source.call(administrator, &password_request(user, "of the source"), 0);
    }
    source.grant(&[allow("operator", Operation::All, Resource::Cluster, CLUSTER_NAME)]);
    let everybody = ExportUsersRequest { users: None };
    let credentials = source.call(administrator, &everybody, 0).credentials;
    let import = ImportSecurityRequest { source_cluster_id: "old".into(), credentials, ..Default::default() };
    assert_eq!(import.credentials.len(), 4);
    for connection in [source.connect_as(NODE, "operator"), source.connect_by(NODE, Transport::Tls { user: None })] {
        let refused = source.call(connection, &everybody, 0);
        assert_eq!((refused.error_code, refused.credentials), (ErrorCode::ClusterAuthorizationFailed, Vec::new()));
        let mut forged = import.clone();
        forged.credentials[0].user = "eve".into();
        let response = source.call(connection, &forged, 1);
        assert!(response.error_code == ErrorCode::ClusterAuthorizationFailed || response.notes[0].kind == REFUSED);
        assert_eq!(source.call(administrator, &everybody, 0).credentials, import.credentials);
    }

    let mut world = World::secured(1, secure);
    let administrator = world.connect(NODE);
    let mut own = password_request("bob", "his own");
    own.upsertions.truncate(1);
    world.call(administrator, &own, 0);
    let mut short = import.clone();
    short.credentials[1].server_key.truncate(5);
    assert_eq!(world.call(administrator, &short, 1).notes[0].kind, REFUSED);
    assert_eq!(world.call(administrator, &everybody, 0).credentials.len(), 1);
    assert_eq!(world.call(administrator, &import, 1).error_code, ErrorCode::None);
    let [first, second] = Hash::ALL.map(Mechanism::Scram);
    for (mechanism, user, password, is_accepted) in [
        (first, "ann", "of the source", true),
        (second, "ann", "of the source", true),
        (first, "bob", "his own", true),
        (second, "bob", "of the source", false),
    ] {
        assert_eq!(world.can_log_in(NODE, mechanism, user, password), is_accepted, "{user} with {mechanism:?}");
    }
}

#[test]
fn copied_users_follow_their_source_and_stay_removed_on_either_side() {
    let (mut source, mut world) = (World::secured(1, secure), World::secured(1, secure));
    let (there, here) = (source.connect(NODE), world.connect(NODE));
    let mut import = |world: &mut World, cluster: &str, users: &[&str], password: &str| {
        users.iter().for_each(|user| drop(source.call(there, &password_request(user, password), 0)));
        let users = Some(users.iter().map(|user| (*user).into()).collect());
        let credentials = source.call(there, &ExportUsersRequest { users }, 0).credentials;
        let request = ImportSecurityRequest { source_cluster_id: cluster.into(), credentials, ..Default::default() };
        let notes: Vec<i8> = world.call(here, &request, 1).notes.iter().map(|it| it.kind).collect();
        let logs_in = |user| world.can_log_in(NODE, Mechanism::Scram(Hash::ALL[0]), user, password);
        (["ann", "bob", "cy"].map(logs_in), notes)
    };
    let all = ["ann", "bob", "cy"];
    assert_eq!(import(&mut world, "old", &all, "first"), ([true; 3], vec![]));
    let deletions = Hash::ALL.map(|hash| ScramCredentialDeletion { name: "bob".into(), mechanism: hash as i8 });
    let mut changes = password_request("cy", "her own");
    changes.deletions = deletions.to_vec();
    world.call(here, &changes, 0);
    assert_eq!(import(&mut world, "old", &all, "second"), ([true, false, false], vec![REMOVED_HERE]));
    // Neither a restore nor another source changes or removes the copies.
    for other in ["", "other"] {
        assert_eq!(import(&mut world, other, &all, "third"), ([false; 3], vec![REMOVED_HERE]));
        assert_eq!(import(&mut world, other, &[], "second"), ([true, false, false], vec![]));
    }
    assert_eq!(import(&mut world, "old", &[], "second"), ([false; 3], vec![KEPT, REMOVED]));
    assert_eq!(import(&mut world, "old", &all, "fourth"), ([true, false, false], vec![REMOVED_HERE]));
}
