//! A member of a queue's share group. During the chaos it releases, rejects and abandons some records, renews locks,
//! pauses beyond its session, and crashes. Afterwards it accepts everything.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use kauri_protocol::{
    ErrorCode, Str,
    messages::{
        ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupHeartbeatRequest,
        share_acknowledge::{
            ACKNOWLEDGE_ACCEPT, ACKNOWLEDGE_REJECT, ACKNOWLEDGE_RELEASE, ACKNOWLEDGE_RENEW, AcknowledgePartition,
            AcknowledgeTopic, AcknowledgementBatch,
        },
        share_fetch::{CLOSE_SESSION_EPOCH, ShareFetchPartition, ShareFetchPartitionData, ShareFetchTopic},
    },
};

use super::{
    RETRY, Shared,
    ledger::{Delivery, Position},
    owner::{number_of, records_of},
};
use crate::{
    rng::Rng,
    time::{Instant, Span},
    workload::raw::{
        program::{AsyncKafka, CallError},
        requests::GROUP_KEY,
    },
};

const HEARTBEAT: Span = Span::seconds(1);

pub(super) struct Worker {
    kafka: AsyncKafka,
    rng: Rng,
    shared: Rc<Shared>,
    /// Counts its member ids. Every join takes a new one, so that a late join cannot concern the member.
    joins: u64,
    epoch: i32,
    coordinator: Option<usize>,
    heartbeat_at: Instant,
    assigned: BTreeSet<i32>,
    /// The next epoch of its session on each node.
    sessions: BTreeMap<usize, i32>,
    /// The records that it works on, by node.
    held: BTreeMap<usize, BTreeSet<Position>>,
    /// The acknowledgements in the last request.
    sent: Vec<(Position, i8)>,
}

impl Worker {
    pub(super) fn new(kafka: AsyncKafka, rng: Rng, shared: Rc<Shared>) -> Self {
        let (joins, epoch, coordinator, heartbeat_at, assigned, sessions, held, sent) = Default::default();
        Self { kafka, rng, shared, joins, epoch, coordinator, heartbeat_at, assigned, sessions, held, sent }
    }

    pub(super) async fn run(mut self) -> Result<(), String> {
        while let (now, false) = (self.kafka.pause().await, self.shared.is_done.get()) {
            let result = self.work(now).await;
            let has_succeeded = self.shared.tolerate(&self.kafka, result)?.is_some();
            match (self.kafka.is_healed(), self.rng.below(600)) {
                // The chaos may leave thousands of last attempts, and each takes a fetch.
                (true, _) if has_succeeded && !self.held.is_empty() => self.kafka.set_pause(Span::ZERO),
                (false, 0) => self.kafka.set_pause(self.rng.span(Span::seconds(1), Span::seconds(8))),
                (false, 1 | 2) => {
                    self.kafka.connections().crash();
                    self.epoch = 0;
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn work(&mut self, now: Instant) -> Result<(), CallError> {
        if self.shared.topic_id.get().is_some() && (self.epoch == 0 || self.heartbeat_at <= now) {
            return self.heartbeat(now).await;
        }
        let leaders: Vec<usize> = self.assigned.iter().filter_map(|partition| self.shared.leader(*partition)).collect();
        let source = self.held.keys().next().copied();
        let Some(node) = source.or_else(|| (!leaders.is_empty()).then(|| *self.rng.pick(&leaders))) else {
            self.kafka.set_pause(RETRY);
            return Ok(());
        };
        let only_acknowledges = source.is_some() && !self.kafka.is_healed() && self.rng.coin();
        let result = if only_acknowledges { self.acknowledge(node).await } else { self.fetch(node, now).await };
        result.inspect_err(|_| self.forget_session(node))
    }

    fn id(&self) -> Str {
        format!("{}-{}", self.kafka.name(), self.joins).into()
    }

    async fn heartbeat(&mut self, now: Instant) -> Result<(), CallError> {
        let Some(node) = self.coordinator.take() else {
            self.coordinator = Some(self.kafka.find_coordinator(GROUP_KEY, self.shared.name.clone()).await?);
            return Ok(());
        };
        if self.epoch == 0 {
            self.joins += 1;
            (self.assigned, self.sessions, self.held) = Default::default();
        }
        let topics = vec![self.shared.name.clone(), self.shared.transient_topic()];
        let request = ShareGroupHeartbeatRequest {
            group_id: self.shared.name.clone(),
            member_id: self.id(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: (self.epoch == 0 || self.rng.coin()).then_some(topics),
        };
        self.heartbeat_at = now + HEARTBEAT;
        let response = self.kafka.call_version(node, &request, 1).await?;
        // UNKNOWN_MEMBER_ID is allowed, because a session can expire. Lost responses must not fence a member.
        if !self.shared.is_ok(response.error_code, &[ErrorCode::UnknownMemberId])? {
            self.epoch = if response.error_code == ErrorCode::UnknownMemberId { 0 } else { self.epoch };
            return Ok(());
        }
        (self.coordinator, self.epoch) = (Some(node), response.member_epoch);
        if let Some(assignment) = response.assignment {
            let own =
                assignment.topic_partitions.into_iter().filter(|it| Some(it.topic_id) == self.shared.topic_id.get());
            self.assigned = own.flat_map(|topic| topic.partitions).collect();
        }
        self.kafka.set_status(format!("with epoch {} and partitions {:?}", self.epoch, self.assigned));
        Ok(())
    }

    /// Decides about the records from a node. Returns the acknowledgements by partition.
    fn decide(&mut self, node: usize, may_renew: bool) -> BTreeMap<i32, Vec<AcknowledgementBatch>> {
        self.sent.clear();
        let mut partitions: BTreeMap<i32, Vec<AcknowledgementBatch>> = BTreeMap::new();
        for at in self.held.remove(&node).unwrap_or_default() {
            let kind = match if self.kafka.is_healed() { 99 } else { self.rng.below(100) } {
                0..4 => continue,
                4..12 => ACKNOWLEDGE_RELEASE,
                12..18 => ACKNOWLEDGE_REJECT,
                18..30 if may_renew => ACKNOWLEDGE_RENEW,
                _ => ACKNOWLEDGE_ACCEPT,
            };
            match kind {
                ACKNOWLEDGE_ACCEPT => self.shared.ledger.borrow_mut().accepting(at),
                ACKNOWLEDGE_REJECT => self.shared.ledger.borrow_mut().rejecting(at),
                ACKNOWLEDGE_RENEW => drop(self.held.entry(node).or_default().insert(at)),
                _ => {}
            }
            self.sent.push((at, kind));
            let batches = partitions.entry(at.0).or_default();
            match batches.last_mut().filter(|last| last.last_offset + 1 == at.1) {
                Some(last) => {
                    last.last_offset = at.1;
                    last.acknowledge_types.push(kind);
                }
                None => {
                    batches.push(AcknowledgementBatch {
                        first_offset: at.1,
                        last_offset: at.1,
                        acknowledge_types: vec![kind],
                    });
                }
            }
        }
        partitions
    }

    async fn acknowledge(&mut self, node: usize) -> Result<(), CallError> {
        let (is_renew_ack, closes) = (self.rng.coin(), self.rng.below(20) == 0);
        let partitions = self.decide(node, is_renew_ack).into_iter();
        let partitions = partitions.map(|(partition_index, acknowledgement_batches)| AcknowledgePartition {
            partition_index,
            acknowledgement_batches,
        });
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.shared.name.clone()),
            member_id: Some(self.id()),
            share_session_epoch: if closes { CLOSE_SESSION_EPOCH } else { self.sessions[&node] },
            is_renew_ack,
            topics: vec![AcknowledgeTopic {
                topic_id: self.shared.topic_id.get().unwrap_or_default(),
                partitions: partitions.collect(),
            }],
        };
        let response = self.kafka.call_version(node, &request, 2).await?;
        self.advance(node, response.error_code)?;
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            self.acknowledged(data.partition_index, data.error_code)?;
        }
        if closes {
            self.forget_session(node);
        }
        Ok(())
    }

    async fn fetch(&mut self, node: usize, now: Instant) -> Result<(), CallError> {
        // The leader epochs that the node is known to have reached.
        let led = self.shared.leaders.borrow().clone().into_iter().filter(|(_, leader)| leader.node == node);
        let epochs: BTreeMap<i32, i32> = led.map(|(partition, leader)| (partition, leader.epoch)).collect();
        let mut partitions = self.decide(node, false);
        for partition in epochs.keys().filter(|partition| self.assigned.contains(partition)) {
            partitions.entry(*partition).or_default();
        }
        let partitions = partitions.into_iter().map(|(partition_index, acknowledgement_batches)| ShareFetchPartition {
            partition_index,
            acknowledgement_batches,
        });
        let (version, is_exact) = *self.rng.pick(&[(1, false), (2, false), (2, true)]);
        let max_records: u16 = if self.kafka.is_healed() { 500 } else { *self.rng.pick(&[1, 10, 500]) };
        let request = ShareFetchRequest {
            group_id: Some(self.shared.name.clone()),
            member_id: Some(self.id()),
            share_session_epoch: self.sessions.get(&node).copied().unwrap_or(0),
            max_wait_ms: if self.kafka.is_healed() { 50 } else { 300 },
            min_bytes: 1,
            max_records: max_records.into(),
            batch_size: max_records.into(),
            share_acquire_mode: is_exact.into(),
            topics: vec![ShareFetchTopic {
                topic_id: self.shared.topic_id.get().unwrap_or_default(),
                partitions: partitions.collect(),
            }],
            ..Default::default()
        };
        let response = self.kafka.call_version(node, &request, version).await?;
        if !self.advance(node, response.error_code)? {
            return Ok(());
        }
        let mut count = 0;
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            count += self.receive(node, now, epochs.get(&data.partition_index).copied().unwrap_or(-1), data)?;
        }
        if is_exact && count > usize::from(max_records) {
            return Err(format!("a fetch of at most {max_records} records got {count}").into());
        }
        // A new session drops the partitions that have moved.
        if self.shared.is_stale.get() && !self.held.contains_key(&node) {
            self.forget_session(node);
        }
        Ok(())
    }

    /// Continues a session after a response, or gives it up. Returns whether the request was executed.
    fn advance(&mut self, node: usize, error: ErrorCode) -> Result<bool, String> {
        let is_ok = self.shared.is_ok(error, &[])?;
        if is_ok {
            *self.sessions.entry(node).or_default() += 1;
        } else {
            self.sent
                .iter()
                .filter(|(_, kind)| *kind == ACKNOWLEDGE_ACCEPT)
                .for_each(|(at, _)| self.shared.ledger.borrow_mut().accept_refused(*at));
            self.forget_session(node);
        }
        Ok(is_ok)
    }

    fn forget_session(&mut self, node: usize) {
        self.sessions.remove(&node);
        self.held.remove(&node);
    }

    fn acknowledged(&self, partition: i32, error: ErrorCode) -> Result<(), String> {
        let is_ok = self.shared.is_ok(error, &[ErrorCode::InvalidRecordState])?;
        for (at, _) in self.sent.iter().filter(|(at, kind)| at.0 == partition && *kind == ACKNOWLEDGE_ACCEPT) {
            if is_ok {
                self.shared.ledger.borrow_mut().accepted(*at, self.kafka.now());
            } else if error == ErrorCode::InvalidRecordState {
                self.shared.ledger.borrow_mut().accept_refused(*at);
            }
        }
        Ok(())
    }

    /// Takes the records of one partition, and returns their number.
    fn receive(
        &mut self,
        node: usize,
        sent_at: Instant,
        epoch_min: i32,
        data: &ShareFetchPartitionData,
    ) -> Result<usize, String> {
        let partition = data.partition_index;
        self.acknowledged(partition, data.acknowledge_error_code)?;
        self.shared.is_ok(data.error_code, &[])?;
        let records = records_of(data.records.as_ref())?;
        let mut count = 0;
        for range in &data.acquired_records {
            for offset in range.first_offset..=range.last_offset {
                let found = records.binary_search_by_key(&offset, |record| record.offset).ok();
                let value = found.and_then(|position| number_of(&records[position]));
                let value =
                    value.ok_or_else(|| format!("offset {offset} is acquired, and the response has no such record"))?;
                let delivery = Delivery { count: range.delivery_count, epoch_min, sent_at, received: self.kafka.now() };
                self.shared.ledger.borrow_mut().delivered((partition, offset), value, delivery)?;
                self.held.entry(node).or_default().insert((partition, offset));
                count += 1;
            }
        }
        let is_last =
            data.acquired_records.iter().any(|it| u64::try_from(it.delivery_count) == Ok(self.shared.plan.deliveries));
        if is_last && count > 1 {
            return Err(format!("a last attempt is not delivered alone: {:?}", data.acquired_records));
        }
        Ok(count)
    }
}
