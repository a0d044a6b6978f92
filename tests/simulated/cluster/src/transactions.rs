//! End-to-end tests of transactions, including the delayed requests that break them in Apache Kafka.

use std::time::Duration;

use kauri_protocol::{
    ErrorCode, Uuid,
    messages::{
        add_partitions_to_txn::AddPartitionsToTxnTopic,
        offset_fetch::OffsetFetchRequestTopic,
        txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
        write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic},
        *,
    },
    records::{BatchBuilder, BatchKind, Batches, Compression, Producer},
};

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, NodeId},
    limits::{ABORTED_LISTED_MAX, ABORTED_PAGE_ROWS},
};

/// Producer id and epoch.
type Identity = (i64, i16);

pub(super) fn init(transaction_timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest { transactional_id: Some("t".into()), transaction_timeout_ms, ..Default::default() }
}

pub(super) fn add_partition((id, epoch): Identity) -> AddPartitionsToTxnRequest {
    AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: "t".into(),
        v3_and_below_producer_id: id,
        v3_and_below_producer_epoch: epoch,
        v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: vec![0] }],
    }
}

pub(super) fn produce((id, epoch): Identity, base_sequence: i32, value: &str) -> ProduceRequest {
    let mut builder = BatchBuilder::with_kind(Compression::None, BatchKind::Transactional);
    builder.append(-1, None, Some(value.as_bytes()), &[]).unwrap();
    let batch = builder.build(Producer { id, epoch, base_sequence }).unwrap();
    ProduceRequest { transactional_id: Some("t".into()), ..produce_request(-1, batch) }
}

pub(super) fn offsets((producer_id, producer_epoch): Identity, committed_offset: i64) -> TxnOffsetCommitRequest {
    let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let topics = vec![TxnOffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
    let (transactional_id, group_id) = ("t".into(), "g".into());
    TxnOffsetCommitRequest { transactional_id, group_id, producer_id, producer_epoch, topics, ..Default::default() }
}

pub(super) fn end((producer_id, producer_epoch): Identity, committed: bool) -> EndTxnRequest {
    EndTxnRequest { transactional_id: "t".into(), producer_id, producer_epoch, committed }
}

pub(super) fn abort_by_operator((producer_id, producer_epoch): Identity) -> WriteTxnMarkersRequest {
    let topics = vec![WritableTxnMarkerTopic { name: TOPIC.into(), partition_indexes: vec![0] }];
    WriteTxnMarkersRequest {
        markers: vec![WritableTxnMarker { producer_id, producer_epoch, topics, ..Default::default() }],
    }
}

/// One node and an initialized transactional producer.
struct Fixture {
    world: World,
    connection: ConnectionId,
    producer: Identity,
}

fn small(config: &mut NodeConfig) {
    config.coordinator_partitions = 1;
    config.producer_id_expiration_check = Duration::from_secs(5);
}

impl Fixture {
    fn new() -> Self {
        Self::with(small)
    }

    fn with(change_config: fn(&mut NodeConfig)) -> Self {
        let mut world = World::formed_with(1, change_config);
        world.create_topic(1);
        let connection = world.connect(NodeId(1));
        for key_type in [0, 1] {
            let request = FindCoordinatorRequest { key: "t".into(), key_type, ..Default::default() };
            assert_eq!(world.call(connection, &request, 3).error_code, ErrorCode::None);
        }
        let started = world.call(connection, &init(30_000), 4);
        Self { world, connection, producer: (started.producer_id, started.producer_epoch) }
    }

    fn call<R: RequestMessage>(&mut self, request: &R, version: i16) -> R::Response {
        self.world.call(self.connection, request, version)
    }

    /// Waits briefly, then opens a connection whose correlation ids start after `correlation`.
    fn connect_counting_from(&mut self, correlation: i32) -> ConnectionId {
        self.world.run_for(Duration::from_millis(10));
        let connection = self.world.connect(NodeId(1));
        self.world.clients.get_mut(&connection).unwrap().next_correlation = correlation;
        connection
    }

    fn restart_node(&mut self) {
        self.world.kill(NodeId(1));
        self.world.start(NodeId(1));
        self.world.run_for(Duration::from_secs(7));
        self.connection = self.world.connect(NodeId(1));
    }

    /// Sends a request on another connection, as if it were delayed on one that the producer abandoned.
    fn send_delayed<R: RequestMessage>(&mut self, request: &R, version: i16) {
        let connection = self.world.connect(NodeId(1));
        self.world.call(connection, request, version);
    }

    fn write(&mut self, version: i16, sequence: i32, value: &str) -> ErrorCode {
        if version < 12 {
            self.call(&add_partition(self.producer), 3);
        }
        only_part(self.call(&produce(self.producer, sequence, value), version)).error_code
    }

    fn send_offset(&mut self, version: i16, offset: i64) -> ErrorCode {
        if version < 5 {
            let (transactional_id, group_id, (producer_id, producer_epoch)) = ("t".into(), "g".into(), self.producer);
            self.call(&AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id }, 3);
        }
        self.call(&offsets(self.producer, offset), version).topics[0].partitions[0].error_code
    }

    fn end(&mut self, version: i16, is_commit: bool) -> ErrorCode {
        let ended = self.call(&end(self.producer, is_commit), version);
        if ended.producer_id >= 0 {
            self.producer = (ended.producer_id, ended.producer_epoch);
        }
        ended.error_code
    }

    fn stable_offset(&mut self) -> (ErrorCode, i64) {
        let topics = Some(vec![OffsetFetchRequestTopic {
            name: TOPIC.into(),
            partition_indexes: vec![0],
            ..Default::default()
        }]);
        let result = self
            .call(&OffsetFetchRequest { group_id: "g".into(), topics, require_stable: true, ..Default::default() }, 7);
        (result.topics[0].partitions[0].error_code, result.topics[0].partitions[0].committed_offset)
    }

    fn fetch(&mut self, offset: i64) -> fetch::FetchPartitionData {
        only_data(self.call(&FetchRequest { isolation_level: 1, ..fetch_request(offset, 0, 0) }, 12))
    }

    /// Returns the values visible under read_committed, and whether the last stable offset is the high watermark.
    fn committed(&mut self) -> (Vec<String>, bool) {
        self.world.run_for(Duration::from_millis(100));
        let result = self.fetch(0);
        let (mut values, mut is_aborted) = (Vec::new(), false);
        for batch in Batches::new(result.records.unwrap().to_bytes()).map(Result::unwrap) {
            let header = batch.header();
            is_aborted |= result.aborted_transactions.iter().flatten().any(|it| it.first_offset == header.base_offset);
            let value = batch.records(usize::MAX).unwrap().next().unwrap().unwrap().value.unwrap();
            if header.attributes.is_control() {
                is_aborted = false;
            } else if !is_aborted {
                values.push(String::from_utf8(value.to_vec()).unwrap());
            }
        }
        (values, result.last_stable_offset == result.high_watermark)
    }
}

fn stable(values: &[&str]) -> (Vec<String>, bool) {
    (values.iter().map(|value| (*value).to_owned()).collect(), true)
}

#[test]
fn commit_makes_records_and_offsets_visible_in_both_versions() {
    for (produce, other) in [(11, 4), (12, 5)] {
        let mut fixture = Fixture::new();
        for (round, (value, is_commit)) in (0..).zip([("a", false), ("b", true), ("c", false)]) {
            assert_eq!(fixture.write(produce, if produce == 12 { 0 } else { round }, value), ErrorCode::None);
            assert_eq!(fixture.send_offset(other, round.into()), ErrorCode::None);
            assert!(!fixture.committed().1 && !fixture.committed().0.contains(&value.to_owned()));
            assert_eq!(fixture.stable_offset().0, ErrorCode::UnstableOffsetCommit);
            let latest = fixture.call(&ListOffsetsRequest { isolation_level: 1, ..list_offsets_request(-1) }, 7);
            assert_eq!(latest.topics[0].partitions[0].offset, 2 * i64::from(round));
            assert_eq!(fixture.end(other, is_commit), ErrorCode::None);
        }
        assert_eq!((fixture.committed(), fixture.stable_offset()), (stable(&["b"]), (ErrorCode::None, 1)));
        fixture.world.assert_nothing_waits();
    }
}

#[test]
fn partition_not_added_to_the_transaction_rejects_batches() {
    let mut fixture = Fixture::new();
    let errors = [9, 11].map(|version| only_part(fixture.call(&produce(fixture.producer, 0, "a"), version)).error_code);
    assert_eq!(errors, [ErrorCode::InvalidTxnState, ErrorCode::TransactionAbortable]);
    assert_eq!(fixture.committed(), stable(&[]));
}

#[test]
fn commit_that_overtakes_its_batches_gets_one_retriable_error() {
    let mut fixture = Fixture::new();
    for value in ["a", "b"] {
        assert_eq!(fixture.end(5, true), ErrorCode::ConcurrentTransactions);
        assert_eq!((fixture.write(12, 0, value), fixture.end(5, true)), (ErrorCode::None, ErrorCode::None));
    }
    let without_batches = [fixture.end(5, true), fixture.end(5, true)];
    assert_eq!(without_batches, [ErrorCode::ConcurrentTransactions, ErrorCode::InvalidTxnState]);
    assert_eq!(fixture.committed(), stable(&["a", "b"]));
}

#[test]
fn delayed_end_txn_does_not_end_the_next_transaction() {
    for is_commit in [true, false] {
        let mut fixture = Fixture::new();
        fixture.write(11, 0, "a");
        fixture.end(4, is_commit);
        fixture.write(11, 1, "b");
        fixture.send_delayed(&end(fixture.producer, is_commit), 4);
        fixture.write(11, 2, "c");
        assert_eq!(fixture.end(4, !is_commit), ErrorCode::None);
        assert_eq!(fixture.committed(), stable(if is_commit { &["a"] } else { &["b", "c"] }));
    }
}

#[test]
fn a_late_add_partitions_opens_no_transaction_that_would_time_out() {
    let mut fixture = Fixture::new();
    fixture.write(11, 0, "a");
    fixture.end(4, true);
    fixture.send_delayed(&add_partition(fixture.producer), 3);
    fixture.world.run_for(Duration::from_secs(40));
    assert_eq!((fixture.write(11, 1, "b"), fixture.end(4, true)), (ErrorCode::None, ErrorCode::None));
}

#[test]
fn delayed_batch_does_not_displace_one_of_the_next_transaction() {
    let mut fixture = Fixture::new();
    fixture.write(11, 0, "a");
    fixture.end(4, false);
    fixture.call(&add_partition(fixture.producer), 3);
    fixture.send_delayed(&produce(fixture.producer, 1, "of the aborted one"), 11);
    assert_eq!(fixture.write(11, 0, "same sequence"), ErrorCode::OutOfOrderSequenceNumber, "the batch is refused");
    assert_eq!((fixture.write(11, 1, "b"), fixture.end(4, true)), (ErrorCode::None, ErrorCode::None));
    assert_eq!(fixture.committed(), stable(&["b"]));
}

#[test]
fn late_offsets_are_not_committed() {
    let mut fixture = Fixture::new();
    fixture.send_offset(4, 100);
    fixture.end(4, false);
    fixture.send_offset(4, 7);
    fixture.send_delayed(&offsets(fixture.producer, 100), 4);
    fixture.end(4, true);
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 7), "an aborted transaction's late offsets are ignored");
    let mut fixture = Fixture::new();
    fixture.send_offset(5, 5);
    fixture.send_offset(5, 9);
    fixture.send_delayed(&offsets(fixture.producer, 5), 5);
    fixture.end(5, true);
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 9), "late offsets do not replace newer ones");
}

#[test]
fn new_coordinator_requires_a_retry_only_after_an_earlier_transaction_in_the_epoch() {
    let mut fixture = Fixture::new();
    fixture.write(11, 0, "a");
    fixture.restart_node();
    assert_eq!(fixture.end(4, true), ErrorCode::None);
    assert_eq!([fixture.write(11, 1, "b"), fixture.write(11, 1, "b")], [ErrorCode::NotEnoughReplicas, ErrorCode::None]);
    fixture.restart_node();
    fixture.send_delayed(&end(fixture.producer, true), 4);
    assert_eq!([fixture.end(4, false), fixture.end(4, false)], [ErrorCode::ConcurrentTransactions, ErrorCode::None]);
    assert_eq!(fixture.committed(), stable(&["a"]));
}

#[test]
fn a_producer_that_reconnects_ends_each_transaction_at_its_first_attempt() {
    let mut fixture = Fixture::new();
    for (round, is_commit) in [(1, true), (2, false), (3, true)] {
        if round > 1 {
            assert_eq!(fixture.send_offset(1, round.into()), ErrorCode::UnknownTopicOrPartition);
        }
        assert_eq!(fixture.send_offset(1, round.into()), ErrorCode::None);
        fixture.world.close(fixture.connection);
        fixture.connection = fixture.connect_counting_from(100 * round);
        assert_eq!(fixture.end(1, is_commit), ErrorCode::None);
    }
    fixture.world.run_for(Duration::from_millis(100));
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 3));
}

#[test]
fn delayed_end_txn_is_not_mistaken_for_a_reconnect() {
    for sign in ["old connection", "old correlation id", "the producer is connected", "its correlation ids restart"] {
        let mut fixture = Fixture::new();
        fixture.write(11, 0, "a");
        let old = fixture.connect_counting_from(900);
        fixture.connection = fixture.connect_counting_from(if sign == "its correlation ids restart" { 0 } else { 100 });
        assert_eq!(fixture.end(4, true), ErrorCode::None);
        assert_eq!([fixture.write(11, 1, "b"), fixture.write(11, 1, "b")][1], ErrorCode::None);
        if sign != "the producer is connected" {
            fixture.world.close(fixture.connection);
        }
        fixture.connection = match sign {
            "old connection" => old,
            "old correlation id" => fixture.connect_counting_from(50),
            _ => fixture.connect_counting_from(900),
        };
        assert_eq!(fixture.end(4, true), ErrorCode::ConcurrentTransactions, "{sign}");
        assert_eq!(fixture.committed().0, ["a"], "{sign}");
    }
}

#[test]
fn abort_by_timeout_new_instance_or_operator_fences_the_producer() {
    let aborts: [fn(&mut Fixture); 3] = [
        |fixture| fixture.world.run_for(Duration::from_secs(31)),
        |fixture| assert_eq!(fixture.call(&init(30_000), 4).producer_epoch, 2),
        |fixture| drop(fixture.call(&abort_by_operator(fixture.producer), 1)),
    ];
    for abort in aborts {
        let mut fixture = Fixture::new();
        fixture.write(12, 0, "a");
        fixture.send_offset(5, 3);
        abort(&mut fixture);
        assert_eq!((fixture.committed(), fixture.stable_offset()), (stable(&[]), (ErrorCode::None, -1)));
        assert_eq!(fixture.write(12, 1, "b"), ErrorCode::InvalidProducerEpoch);
        assert_eq!(
            [fixture.end(5, true), fixture.end(1, true)],
            [ErrorCode::ProducerFenced, ErrorCode::InvalidProducerEpoch]
        );
    }
}

#[test]
fn a_deleted_topic_does_not_hold_a_transaction_up() {
    let mut fixture = Fixture::new();
    fixture.write(12, 0, "a");
    fixture.call(&delete_request(), 6);
    fixture.call(&create_request(&[TOPIC], 1, 1), 7);
    assert_eq!(fixture.end(5, true), ErrorCode::None);
    assert_eq!((fixture.write(12, 0, "b"), fixture.end(5, true)), (ErrorCode::None, ErrorCode::None));
    assert_eq!(
        (fixture.committed(), fixture.fetch(0).high_watermark),
        (stable(&["b"]), 2),
        "the log has no marker of the earlier transaction"
    );
}

#[test]
fn a_transaction_whose_coordinator_is_deleted_does_not_hang() {
    let mut fixture = Fixture::new();
    fixture.write(12, 0, "a");
    fixture.call(
        &DeleteTopicsRequest {
            topic_names: vec!["__transaction_state".into()],
            timeout_ms: 5_000,
            ..Default::default()
        },
        5,
    );
    assert!(!fixture.committed().1);
    fixture.world.run_for(Duration::from_secs(15));
    assert_eq!(fixture.committed(), stable(&[]));
}

#[test]
fn aborted_transactions_are_listed_from_the_log_after_they_have_left_the_state() {
    let mut fixture = Fixture::new();
    let count = usize::from(ABORTED_PAGE_ROWS) + 10;
    for _ in 0..count {
        assert_eq!((fixture.write(12, 0, "a"), fixture.end(5, false)), (ErrorCode::None, ErrorCode::None));
    }
    fixture.write(12, 0, "open");
    assert_eq!(fixture.fetch(0).aborted_transactions.unwrap().len(), count);
    assert_eq!(fixture.fetch(21).aborted_transactions.unwrap()[0].first_offset, 20, "the abort at 21 is listed");
    let end = fixture.fetch(0).high_watermark;
    assert_eq!(fixture.world.delete_records(fixture.connection, end), Ok(end));
    assert_eq!(fixture.fetch(end).last_stable_offset, end, "the last stable offset is never below the log start");
}

#[test]
fn a_fetch_that_repeats_a_partition_lists_a_bounded_number_of_aborted_transactions() {
    let mut fixture = Fixture::new();
    for _ in 0..40 {
        assert_eq!((fixture.write(12, 0, "a"), fixture.end(5, false)), (ErrorCode::None, ErrorCode::None));
    }
    fixture.write(12, 0, "open");
    let mut request = FetchRequest { isolation_level: 1, ..fetch_request(0, 0, 0) };
    request.topics[0].partitions = vec![request.topics[0].partitions[0].clone(); 3_000];
    let result = fixture.call(&request, 12);
    let parts = || result.responses.iter().flat_map(|topic| &topic.partitions);
    let listed = |part: &fetch::FetchPartitionData| part.aborted_transactions.as_ref().map_or(0, Vec::len);
    assert!((40..ABORTED_LISTED_MAX + 40).contains(&parts().map(listed).sum()));
    assert!(parts().all(|part| listed(part) > 0 || part.records.as_ref().is_none_or(|records| records.is_empty())));
}

#[test]
fn txn_offset_commit_without_the_current_generation_is_rejected() {
    let mut fixture = Fixture::new();
    let protocols = vec![join_group::JoinGroupRequestProtocol { name: "any".into(), ..Default::default() }];
    let (group_id, protocol_type, session_timeout_ms) = ("g".into(), "any".into(), 10_000);
    let request = JoinGroupRequest { group_id, protocol_type, session_timeout_ms, protocols, ..Default::default() };
    let member_id = fixture.call(&request, 0).member_id;
    let result =
        fixture.call(&TxnOffsetCommitRequest { member_id, generation_id: -1, ..offsets(fixture.producer, 1) }, 5);
    assert_eq!(result.topics[0].partitions[0].error_code, ErrorCode::IllegalGeneration);
}

#[test]
fn offsets_name_their_topics_by_id_from_version_6_on() {
    let mut fixture = Fixture::new();
    let mut request = offsets(fixture.producer, 7);
    let topic_id = fixture.world.metadata(NodeId(1), &[TOPIC]).topics[0].topic_id;
    request.topics.push(TxnOffsetCommitRequestTopic { topic_id, ..request.topics[0].clone() });
    request.topics[0].topic_id = Uuid([9; 16]);
    let result = fixture.call(&request, 6).topics;
    let result: Vec<_> = result.iter().map(|topic| (topic.topic_id, topic.partitions[0].error_code)).collect();
    assert_eq!(result, [(request.topics[0].topic_id, ErrorCode::UnknownTopicId), (topic_id, ErrorCode::None)]);
}

#[test]
fn an_idle_producer_is_remembered_while_its_transaction_is_open() {
    let mut fixture = Fixture::with(|config| {
        small(config);
        config.producer_id_expiration = Duration::from_secs(10);
    });
    fixture.write(12, 0, "a");
    fixture.world.run_for(Duration::from_secs(25));
    assert_eq!((fixture.write(12, 0, "a"), fixture.end(5, true)), (ErrorCode::None, ErrorCode::None));
    assert_eq!(fixture.committed(), stable(&["a"]));
}

#[test]
fn list_transactions_pattern_must_match_the_whole_id() {
    let mut fixture = Fixture::new();
    fixture.call(&InitProducerIdRequest { transactional_id: Some("tt".into()), ..init(30_000) }, 4);
    let mut list = |pattern: &'static str| {
        let request = ListTransactionsRequest { transactional_id_pattern: Some(pattern.into()), ..Default::default() };
        let result = fixture.call(&request, 2);
        let ids: Vec<&str> = result.transaction_states.iter().map(|listed| listed.transactional_id.as_str()).collect();
        (result.error_code, ids.join(" "))
    };
    for (pattern, ids) in [("t", "t"), ("t+", "t tt"), ("", "t tt"), ("u.*", "")] {
        assert_eq!(list(pattern), (ErrorCode::None, ids.to_owned()), "{pattern}");
    }
    for malformed in ["(", "t)|(u"] {
        assert_eq!(list(malformed), (ErrorCode::InvalidRegularExpression, String::new()), "{malformed}");
    }
}

#[test]
fn a_batch_for_an_unknown_topic_id_is_refused() {
    let mut fixture = Fixture::new();
    let topics = fixture.call(&MetadataRequest { topics: None, ..Default::default() }, 12).topics;
    let known = topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC)).unwrap().topic_id;
    for (topic_id, value, error) in [(Uuid::ZERO, "a", ErrorCode::UnknownTopicId), (known, "b", ErrorCode::None)] {
        let mut request = produce(fixture.producer, 0, value);
        request.topic_data[0].topic_id = topic_id;
        let result = fixture.call(&request, 13);
        assert_eq!((result.responses[0].topic_id, only_part(result).error_code), (topic_id, error));
    }
    assert_eq!((fixture.end(5, true), fixture.committed()), (ErrorCode::None, stable(&["b"])));
}

#[test]
fn forged_producer_id_fails_without_affecting_its_owner() {
    let mut fixture = Fixture::new();
    let (forger, producer) = (fixture.world.connect(NodeId(1)), fixture.producer);
    let forged = TxnOffsetCommitRequest { transactional_id: "other".into(), ..offsets(producer, 9) };
    fixture.world.send(forger, &forged, 5);
    assert_eq!(fixture.send_offset(5, 1), ErrorCode::None);
    let refused = fixture.world.wait::<TxnOffsetCommitRequest>(forger);
    assert_eq!(refused.topics[0].partitions[0].error_code, ErrorCode::InvalidProducerIdMapping);
}

#[test]
fn offsets_cannot_enter_the_open_transaction_of_another_transactional_id() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.send_offset(5, 1), ErrorCode::None);
    let forged = TxnOffsetCommitRequest { transactional_id: "other".into(), ..offsets(fixture.producer, 9) };
    // Send twice: the first request on a new connection may be rejected as a possible stale request.
    fixture.call(&forged, 5);
    assert_eq!(fixture.call(&forged, 5).topics[0].partitions[0].error_code, ErrorCode::InvalidProducerIdMapping);
    assert_eq!(fixture.send_offset(5, 2), ErrorCode::None);
    assert_eq!(fixture.end(5, true), ErrorCode::None);
    fixture.world.run_for(Duration::from_millis(100));
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 2));
}

#[test]
fn an_offset_does_not_expire_while_a_transaction_has_another_one_pending() {
    let mut fixture = Fixture::with(|config| {
        small(config);
        (config.offsets_retention, config.offsets_retention_check) = (Duration::from_secs(60), Duration::from_secs(5));
    });
    assert_eq!((fixture.send_offset(5, 1), fixture.end(5, true)), (ErrorCode::None, ErrorCode::None));
    fixture.world.run_for(Duration::from_secs(55));
    assert_eq!(fixture.send_offset(5, 2), ErrorCode::None);
    fixture.world.run_for(Duration::from_secs(22));
    assert_eq!(fixture.end(5, false), ErrorCode::None);
    fixture.world.run_for(Duration::from_millis(100));
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 1), "an abort keeps the previous committed offset");
    fixture.world.run_for(Duration::from_secs(10));
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, -1), "the offset has expired");
}

#[test]
fn marker_is_written_despite_a_full_disk() {
    let mut fixture = Fixture::with(|config| {
        small(config);
        (config.segment_bytes, config.checkpoint_interval) = (700_000, Duration::from_secs(1));
    });
    assert_eq!(fixture.write(12, 0, "a"), ErrorCode::None);
    fixture.world.set_full(&[NodeId(1)], true);
    let connection = fixture.world.connect(NodeId(1));
    let mut fill = || fixture.world.produce(connection, batch_of_bytes(900_000, 1)).error_code;
    assert_eq!((0..300).map(|_| fill()).find(|code| code.is_error()), Some(ErrorCode::KafkaStorageError));
    assert_eq!(fixture.fetch(0).last_stable_offset, 0);
    fixture.world.run_for(Duration::from_secs(31));
    let result = fixture.fetch(0);
    assert_eq!(result.last_stable_offset, result.high_watermark, "the transaction has timed out");
    assert_eq!(fixture.world.produce(connection, batch(&["b"])).error_code, ErrorCode::KafkaStorageError);
}

#[test]
fn transaction_timeout_keeps_running_across_coordinator_restarts() {
    let mut fixture = Fixture::new();
    for value in ["a", "b"] {
        assert_eq!(fixture.write(12, 0, value), ErrorCode::None);
        (0..4).for_each(|_| fixture.restart_node());
        assert!(!fixture.committed().1, "the transaction is still open 28 s into its 30 s timeout");
        (0..2).for_each(|_| fixture.restart_node());
        assert_eq!(fixture.committed(), stable(&[]));
        assert_eq!(fixture.end(5, false), ErrorCode::None);
    }
}

#[test]
fn offsets_expire_although_no_coordinator_lasts_for_a_check_interval() {
    let mut fixture = Fixture::with(|config| {
        small(config);
        config.offsets_retention = Duration::from_secs(20);
    });
    assert_eq!((fixture.send_offset(5, 1), fixture.end(5, true)), (ErrorCode::None, ErrorCode::None));
    fixture.restart_node();
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, 1));
    (0..4).for_each(|_| fixture.restart_node());
    assert_eq!(fixture.stable_offset(), (ErrorCode::None, -1));
}
