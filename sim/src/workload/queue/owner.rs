//! The owner of a queue: it sets the group up, writes records, deletes old ones, adds partitions and learns the leaders'
//! epochs. After the chaos it waits for a lag of 0, and reads the dead letters.
//!
//! The dead letter topic refuses every letter at first, so that letters stay pending across faults.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Str, Uuid,
    messages::{
        CreatePartitionsRequest, DeleteRecordsRequest, DeleteTopicsRequest, DescribeShareGroupOffsetsRequest,
        EndTxnRequest, InitProducerIdRequest, ProduceRequest,
        create_partitions::CreatePartitionsTopic,
        describe_share_group_offsets::DescribeShareGroupOffsetsRequestGroup,
        list_offsets::{LATEST_TIMESTAMP, ListOffsetsPartitionResponse},
    },
    records::{BatchBuilder, BatchKind, Compression, Producer, Record},
    wire::Records,
};

use super::{Shared, ledger::Position};
use crate::{
    rng::Rng,
    workload::raw::{
        kafka::PRODUCE_BY_NAME_MAX,
        operations::{broker_node, decode_batches, first},
        program::{AsyncKafka, CallError, check},
        requests::{self, GROUP_KEY, GROUP_RESOURCE, TOPIC_RESOURCE, TRANSACTION_KEY, config},
        routes::Leader,
    },
};

const PARTITIONS: i32 = 3;
/// The key of the records that compaction may remove. Every other record has a key of its own.
const REPLACED_KEY: u64 = 0;
/// The broker-side timeout of administrative requests, below the client's own.
const TIMEOUT_MS: i32 = 1_500;
const NO_LEADER: CallError = CallError::Code(ErrorCode::LeaderNotAvailable);

pub(super) struct Owner {
    kafka: AsyncKafka,
    rng: Rng,
    shared: Rc<Shared>,
    replicas: i16,
    coordinator: Option<usize>,
    dead_letter_leader: Option<usize>,
    last_value: u64,
    /// The offset after the last acknowledged record of each partition.
    ends: BTreeMap<i32, i64>,
    /// The transaction coordinator and the producer. `None` unless the last transaction is known to have ended.
    producer: Option<(usize, Producer)>,
}

impl Owner {
    pub(super) fn new(kafka: AsyncKafka, rng: Rng, shared: Rc<Shared>, replicas: i16) -> Self {
        let (coordinator, dead_letter_leader, last_value, ends, producer) = Default::default();
        Self { kafka, rng, shared, replicas, coordinator, dead_letter_leader, last_value, ends, producer }
    }

    pub(super) async fn run(mut self) -> Result<(), String> {
        self.set_up().await?;
        while !self.kafka.is_healed() {
            self.attempt(Self::act_randomly).await?;
        }
        self.retry(async |owner| owner.allow_dead_letters().await).await?;
        self.retry(async |owner| owner.add_partitions().await).await?;
        for partition in 0..PARTITIONS {
            self.retry(async |owner| owner.write(partition).await).await?;
        }
        while !self.retry(Self::is_consumed).await? {}
        for partition in 0..PARTITIONS {
            self.retry(async |owner| owner.query_leader_epoch(partition).await).await?;
        }
        let end = self.retry(async |owner| owner.latest(owner.dead_letter_leader, owner.dead_letter_topic(), 0).await);
        let (mut next, end) = (0, end.await?.offset);
        while next < end {
            next = self.retry(async |owner| owner.read_dead_letters(next).await).await?;
        }
        self.shared.is_done.set(true);
        self.shared.ledger.borrow().finish()
    }

    async fn set_up(&self) -> Result<(), String> {
        let (kafka, Shared { name, plan, .. }) = (&self.kafka, &*self.shared);
        // The group comes first: a node that knows the topic then knows the group's dead letter topic too.
        let configs = [
            config("share.auto.offset.reset", "earliest"),
            config("share.isolation.level", if plan.transacts { "read_committed" } else { "read_uncommitted" }),
            config("share.session.timeout.ms", 6_000),
            config("share.partition.max.record.locks", 100),
            config("share.record.lock.duration.ms", plan.lock_ms),
            config("share.delivery.count.limit", plan.deliveries),
            config("kauri.share.backoff.ms", plan.backoff_ms),
            config("errors.deadletterqueue.topic.name", self.dead_letter_topic()),
            config("errors.deadletterqueue.copy.record.enable", true),
        ];
        let request = requests::set_configs(GROUP_RESOURCE, name.clone(), configs);
        while kafka.tolerate(kafka.alter_configs(&request).await)?.is_none() {}

        let configs = vec![
            config("errors.deadletterqueue.group.enable", true),
            config("max.message.bytes", 1),
            config("retention.ms", -1),
        ];
        kafka.create_topic(&requests::create_topic(self.dead_letter_topic(), 1, self.replicas, configs)).await?;

        let policy = if plan.compacts { "compact,delete" } else { "delete" };
        let mut configs = vec![config("cleanup.policy", policy), config("retention.ms", -1)];
        if plan.compacts {
            configs.extend([config("segment.ms", 1), config("min.cleanable.dirty.ratio", "0.2")]);
        }
        kafka.create_topic(&requests::create_topic(name.clone(), 1, self.replicas, configs)).await
    }

    async fn act_randomly(&mut self) -> Result<(), CallError> {
        let partition = self.rng.index(self.shared.leaders.borrow().len().max(1)) as i32;
        match self.rng.below(200) {
            0 => self.delete_records(partition).await,
            1 => self.allow_dead_letters().await,
            2 | 3 => self.add_partitions().await,
            4 | 5 => self.create_or_delete_topic().await,
            6..10 => self.is_consumed().await.map(drop),
            10..60 => self.query_leader_epoch(partition).await,
            60..110 if self.shared.plan.transacts => match self.write_in_transaction(partition).await {
                // Start over after any error: the `transactions` workload checks those.
                Err(CallError::Code(_)) => Err(CallError::Lost),
                result => result,
            },
            _ => self.write(partition).await,
        }
    }

    /// Tries an operation once, after a lookup of the leaders if they are stale.
    async fn attempt<T>(
        &mut self,
        operation: impl AsyncFn(&mut Self) -> Result<T, CallError>,
    ) -> Result<Option<T>, String> {
        self.kafka.pause().await;
        if self.shared.is_stale.get() {
            let result = self.find_leaders().await;
            self.kafka.tolerate(result)?;
        }
        let result = operation(self).await;
        self.coordinator.take_if(|_| matches!(result, Err(CallError::Lost)));
        self.shared.tolerate(&self.kafka, result)
    }

    async fn retry<T>(&mut self, operation: impl AsyncFn(&mut Self) -> Result<T, CallError>) -> Result<T, String> {
        loop {
            if let Some(value) = self.attempt(&operation).await? {
                return Ok(value);
            }
        }
    }

    async fn find_leaders(&mut self) -> Result<(), CallError> {
        let [mut request, other] = [self.shared.name.clone(), self.dead_letter_topic()].map(requests::metadata);
        request.topics.get_or_insert_default().extend(other.topics.unwrap_or_default());
        let response = self.kafka.call_version(self.kafka.any_node(), &request, 12).await?;
        self.shared.is_stale.set(false);
        for topic in response.topics.iter().filter(|topic| topic.error_code.is_ok()) {
            for partition in &topic.partitions {
                let Some(node) = broker_node(&response, partition.leader_id) else { continue };
                if topic.name.as_ref() == Some(&self.shared.name) {
                    let leader = Leader { node, epoch: partition.leader_epoch };
                    self.shared.topic_id.set(Some(topic.topic_id));
                    self.shared.leaders.borrow_mut().insert(partition.partition_index, leader);
                } else {
                    self.dead_letter_leader = Some(node);
                }
            }
        }
        Ok(())
    }

    async fn write(&mut self, partition: i32) -> Result<(), CallError> {
        let leader = self.shared.leader(partition).ok_or(NO_LEADER)?;
        let (batch, records) = self.draw_batch(None);
        let request = requests::produce(self.shared.name.clone(), partition, Some(batch));
        let offset = self.kafka.produce(leader, &request, PRODUCE_BY_NAME_MAX).await?;
        self.on_written((partition, offset), records)
    }

    /// Writes one batch, and commits or aborts it.
    async fn write_in_transaction(&mut self, partition: i32) -> Result<(), CallError> {
        let (leader, name) = (self.shared.leader(partition).ok_or(NO_LEADER)?, self.shared.name.clone());
        let Some((coordinator, producer)) = self.producer.take() else { return self.init_producer().await };
        let ((batch, records), committed) = (self.draw_batch(Some(producer)), self.rng.coin());
        if !committed {
            records.iter().for_each(|(_, value)| self.shared.ledger.borrow_mut().will_abort(*value));
        }
        let request = requests::produce(name.clone(), partition, Some(batch));
        let request = ProduceRequest { transactional_id: Some(name.clone()), ..request };
        let offset = self.kafka.produce(leader, &request, PRODUCE_BY_NAME_MAX).await?;
        let Producer { id: producer_id, epoch: producer_epoch, .. } = producer;
        let request = EndTxnRequest { transactional_id: name, producer_id, producer_epoch, committed };
        let response = self.kafka.call_version(coordinator, &request, 5).await?;
        check(response.error_code)?;
        let producer = Producer { id: response.producer_id, epoch: response.producer_epoch, base_sequence: 0 };
        self.producer = Some((coordinator, producer));
        if committed { self.on_written((partition, offset), records) } else { Ok(()) }
    }

    /// Also aborts an open transaction.
    async fn init_producer(&mut self) -> Result<(), CallError> {
        let coordinator = self.kafka.find_coordinator(TRANSACTION_KEY, self.shared.name.clone()).await?;
        let transactional_id = Some(self.shared.name.clone());
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 5_000, ..Default::default() };
        let response = self.kafka.call_version(coordinator, &request, 4).await?;
        check(response.error_code)?;
        let producer = Producer { id: response.producer_id, epoch: response.producer_epoch, base_sequence: 0 };
        self.producer = Some((coordinator, producer));
        Ok(())
    }

    /// Returns a batch, and the key and value of each of its records.
    fn draw_batch(&mut self, producer: Option<Producer>) -> (Bytes, Vec<(u64, u64)>) {
        let kind = producer.map_or(BatchKind::Plain, |_| BatchKind::Transactional);
        let mut builder = BatchBuilder::with_kind(*self.rng.pick(&[Compression::None, Compression::Lz4]), kind);
        // Small timestamps that grow roll the segments, and are in the past for every clock.
        let (time, mut records) = ((self.last_value / 20 * 10).cast_signed(), Vec::new());
        for _ in 0..self.rng.range(1, 5) {
            self.last_value += 1;
            let value = self.last_value;
            let key = if self.shared.plan.compacts && self.rng.coin() { REPLACED_KEY } else { value };
            builder
                .append(time, Some(&key.to_be_bytes()), Some(&value.to_be_bytes()), &[])
                .expect("a few records fit in a batch");
            records.push((key, value));
        }
        (builder.build(producer.unwrap_or_default()).expect("a batch with records can be built"), records)
    }

    /// Records that a batch is visible to consumers.
    fn on_written(&mut self, (partition, base): Position, records: Vec<(u64, u64)>) -> Result<(), CallError> {
        for (offset, (key, value)) in (base..).zip(records) {
            self.shared.ledger.borrow_mut().written((partition, offset), value, key != REPLACED_KEY)?;
            self.ends.insert(partition, offset + 1);
        }
        Ok(())
    }

    async fn query_leader_epoch(&self, partition: i32) -> Result<(), CallError> {
        let sent_at = self.kafka.pause().await;
        let latest = self.latest(self.shared.leader(partition), self.shared.name.clone(), partition).await?;
        Ok(self.shared.ledger.borrow_mut().epoch_seen(partition, sent_at, latest.leader_epoch)?)
    }

    async fn latest(
        &self,
        leader: Option<usize>,
        topic: Str,
        partition: i32,
    ) -> Result<ListOffsetsPartitionResponse, CallError> {
        let request = requests::list_offsets(topic, partition, LATEST_TIMESTAMP);
        let response = self.kafka.call_version(leader.ok_or(NO_LEADER)?, &request, 7).await?;
        let partition = first(first(response.topics)?.partitions)?;
        check(partition.error_code).map(|()| partition)
    }

    /// Deletes only a few records, because the ledger cannot tell what became of them.
    async fn delete_records(&self, partition: i32) -> Result<(), CallError> {
        let leader = self.shared.leader(partition).ok_or(NO_LEADER)?;
        let offset = self.ends.get(&partition).map_or(0, |end| (*end).min(40));
        self.shared.ledger.borrow_mut().may_delete((partition, offset));
        let request = requests::delete_records(self.shared.name.clone(), partition, offset);
        self.kafka.call(leader, &DeleteRecordsRequest { timeout_ms: TIMEOUT_MS, ..request }).await.map(drop)
    }

    async fn add_partitions(&self) -> Result<(), CallError> {
        let topic = CreatePartitionsTopic { name: self.shared.name.clone(), count: PARTITIONS, assignments: None };
        let request = CreatePartitionsRequest { topics: vec![topic], timeout_ms: TIMEOUT_MS, validate_only: false };
        let response = self.kafka.call(self.kafka.any_node(), &request).await?;
        self.shared.is_stale.set(true);
        match first(response.results)?.error_code {
            // An earlier request has added them.
            ErrorCode::InvalidPartitions => Ok(()),
            // Too few nodes are up.
            ErrorCode::InvalidReplicationFactor => Err(NO_LEADER),
            error => check(error),
        }
    }

    async fn create_or_delete_topic(&mut self) -> Result<(), CallError> {
        let (node, name) = (self.kafka.any_node(), self.shared.transient_topic());
        if self.rng.coin() {
            return self.kafka.call(node, &requests::create_topic(name, 1, self.replicas, Vec::new())).await.map(drop);
        }
        let request = DeleteTopicsRequest { topic_names: vec![name], timeout_ms: TIMEOUT_MS, ..Default::default() };
        self.kafka.call_version(node, &request, 5).await.map(drop)
    }

    /// Whether the group has a lag of 0 on all partitions.
    async fn is_consumed(&mut self) -> Result<bool, CallError> {
        let name = &self.shared.name;
        let node = match self.coordinator.take() {
            Some(node) => node,
            None => self.kafka.find_coordinator(GROUP_KEY, name.clone()).await?,
        };
        let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: name.clone(), topics: None }];
        let response = self.kafka.call_version(node, &DescribeShareGroupOffsetsRequest { groups }, 1).await?;
        let group = first(response.groups)?;
        check(group.error_code)?;
        self.coordinator = Some(node);
        let own = group.topics.iter().filter(|topic| topic.topic_name == *name).flat_map(|topic| &topic.partitions);
        let lags: Vec<_> = own.map(|partition| (partition.start_offset, partition.lag)).collect();
        self.kafka.set_status(format!("with the start offsets and lags {lags:?}"));
        let is_at_end = |(partition, (start, lag))| lag == 0 && Some(&start) >= self.ends.get(&partition);
        Ok(lags.len() == PARTITIONS as usize && (0..).zip(lags).all(is_at_end))
    }

    async fn allow_dead_letters(&self) -> Result<(), CallError> {
        let limit = config("max.message.bytes", 100_000);
        self.kafka.alter_configs(&requests::set_configs(TOPIC_RESOURCE, self.dead_letter_topic(), [limit])).await
    }

    /// Fetches once, and returns the next offset.
    async fn read_dead_letters(&self, offset: i64) -> Result<i64, CallError> {
        let request = requests::fetch(self.dead_letter_topic(), Uuid::ZERO, offset);
        let data = self.kafka.fetch(self.dead_letter_leader.ok_or(NO_LEADER)?, &request, 12).await?;
        let records = records_of(data.records.as_ref())?;
        records.iter().try_for_each(|record| check_dead_letter(&self.shared, record))?;
        Ok(records.last().map_or(offset, |last| last.offset + 1))
    }

    fn dead_letter_topic(&self) -> Str {
        format!("dlq.{}", self.shared.name).into()
    }
}

fn check_dead_letter(shared: &Shared, record: &Record) -> Result<(), String> {
    let text = |name: &str| {
        let header = record.headers.iter().find(|header| header.key == format!("__dlq.errors.{name}"))?;
        String::from_utf8(header.value?.to_vec()).ok()
    };
    let read = || {
        let at = (text("partition")?.parse().ok()?, text("offset")?.parse().ok()?);
        Some((at, text("delivery.count")?.parse().ok()?, text("message")?.contains("rejected")))
    };
    let (at, count, is_rejected) = read().ok_or_else(|| format!("a dead letter lacks a header: {record:?}"))?;
    shared.ledger.borrow_mut().dead_letter(at, number_of(record), count, is_rejected)
}

pub(super) fn number_of(record: &Record) -> Option<u64> {
    Some(u64::from_be_bytes(record.value.as_deref()?.try_into().ok()?))
}

/// The records of a response, whose batches must be intact and ascending.
pub(super) fn records_of(records: Option<&Records>) -> Result<Vec<Record>, String> {
    let all: Vec<_> = decode_batches(records)?.into_iter().flat_map(|(_, records)| records).collect();
    if all.is_sorted_by(|one: &Record, next| one.offset < next.offset) {
        Ok(all)
    } else {
        Err("the offsets do not ascend".into())
    }
}
