//! A member of a queue's share group. During the chaos it releases, rejects and abandons some records, renews locks,
//! pauses beyond its session, and crashes. Afterwards it accepts everything.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    ErrorCode, Reader, Str,
    messages::{
        FindCoordinatorResponse, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest,
        ShareFetchResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
        share_acknowledge::{
            ACKNOWLEDGE_ACCEPT, ACKNOWLEDGE_REJECT, ACKNOWLEDGE_RELEASE, ACKNOWLEDGE_RENEW, AcknowledgePartition,
            AcknowledgeTopic, AcknowledgementBatch,
        },
        share_fetch::{CLOSE_SESSION_EPOCH, ShareFetchPartition, ShareFetchPartitionData, ShareFetchTopic},
    },
};

use super::{
    Actor, Line, Shared,
    ledger::{Delivery, Position},
    owner::{coordinator_of, number_of, records_of},
};
use crate::{
    time::{Instant, Span},
    workload::plain::{requests, wire},
};

const HEARTBEAT: Span = Span::seconds(1);

#[derive(Debug)]
enum Step {
    Find,
    Heartbeat,
    /// `epochs`: the leader epochs that the node was known to have reached.
    Fetch {
        node: usize,
        asked: Instant,
        epochs: BTreeMap<i32, i32>,
        limit: Option<usize>,
    },
    Acknowledge {
        node: usize,
        closes: bool,
    },
}

pub(super) struct Worker {
    number: u64,
    /// Counts its member ids. Every join takes a new one, so that a late join cannot concern the member.
    lives: u64,
    epoch: i32,
    coordinator: Option<usize>,
    heartbeat_at: Instant,
    paused_until: Instant,
    assigned: BTreeSet<i32>,
    /// The next epoch of its session on each node.
    sessions: BTreeMap<usize, i32>,
    /// The records that it works on, by node.
    held: BTreeMap<usize, BTreeSet<Position>>,
    step: Step,
    /// The acknowledgements in the last request.
    sent: Vec<(Position, i8)>,
}

impl Worker {
    pub(super) fn new(number: u64) -> Self {
        let (lives, epoch, coordinator, heartbeat_at, paused_until) = Default::default();
        let (assigned, sessions, held, sent) = Default::default();
        let step = Step::Find;
        Self { number, lives, epoch, coordinator, heartbeat_at, paused_until, assigned, sessions, held, step, sent }
    }

    fn id(&self) -> Str {
        format!("worker-{}-{}", self.number, self.lives).into()
    }

    fn heartbeat(&mut self, shared: &mut Shared, line: &mut Line<'_>) -> bool {
        let Some(node) = self.coordinator else {
            self.step = Step::Find;
            return line.send(shared.any_node(), &requests::find_group_coordinator(shared.name.clone(), 4), 4);
        };
        if self.epoch == 0 {
            *self = Self { lives: self.lives + 1, coordinator: Some(node), ..Self::new(self.number) };
        }
        let topics = vec![shared.name.clone(), shared.passing_topic()];
        let request = ShareGroupHeartbeatRequest {
            group_id: shared.name.clone(),
            member_id: self.id(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: (self.epoch == 0 || shared.rng.coin()).then_some(topics),
        };
        (self.step, self.heartbeat_at) = (Step::Heartbeat, line.now + HEARTBEAT);
        line.send(node, &request, 1)
    }

    /// Decides about the records from a node. Returns the acknowledgements by partition.
    fn decide(
        &mut self,
        shared: &mut Shared,
        node: usize,
        may_renew: bool,
    ) -> BTreeMap<i32, Vec<AcknowledgementBatch>> {
        let mut partitions: BTreeMap<i32, Vec<AcknowledgementBatch>> = BTreeMap::new();
        for at in self.held.remove(&node).unwrap_or_default() {
            let kind = match if shared.is_healing { 99 } else { shared.rng.below(100) } {
                0..4 => continue,
                4..12 => ACKNOWLEDGE_RELEASE,
                12..18 => ACKNOWLEDGE_REJECT,
                18..30 if may_renew => ACKNOWLEDGE_RENEW,
                _ => ACKNOWLEDGE_ACCEPT,
            };
            match kind {
                ACKNOWLEDGE_ACCEPT => shared.ledger.accepting(at),
                ACKNOWLEDGE_REJECT => shared.ledger.rejecting(at),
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

    fn acknowledge(&mut self, shared: &mut Shared, line: &mut Line<'_>, node: usize) -> bool {
        let (is_renew_ack, closes) = (shared.rng.coin(), shared.rng.below(20) == 0);
        let partitions = self.decide(shared, node, is_renew_ack).into_iter();
        let partitions = partitions.map(|(partition_index, acknowledgement_batches)| AcknowledgePartition {
            partition_index,
            acknowledgement_batches,
        });
        let request = ShareAcknowledgeRequest {
            group_id: Some(shared.name.clone()),
            member_id: Some(self.id()),
            share_session_epoch: if closes { CLOSE_SESSION_EPOCH } else { self.sessions[&node] },
            is_renew_ack,
            topics: vec![AcknowledgeTopic {
                topic_id: shared.topic_id.unwrap_or_default(),
                partitions: partitions.collect(),
            }],
        };
        self.step = Step::Acknowledge { node, closes };
        line.send(node, &request, 2)
    }

    fn fetch(&mut self, shared: &mut Shared, line: &mut Line<'_>, node: usize) -> bool {
        let led = shared.leaders.iter().filter(|(_, leader)| leader.node == node);
        let epochs: BTreeMap<i32, i32> = led.map(|(partition, leader)| (*partition, leader.epoch)).collect();
        let mut partitions = self.decide(shared, node, false);
        for partition in epochs.keys().filter(|partition| self.assigned.contains(partition)) {
            partitions.entry(*partition).or_default();
        }
        let partitions = partitions.into_iter().map(|(partition_index, acknowledgement_batches)| ShareFetchPartition {
            partition_index,
            acknowledgement_batches,
        });
        let (version, is_exact) = *shared.rng.pick(&[(1, false), (2, false), (2, true)]);
        let max_records: u16 = if shared.is_healing { 500 } else { *shared.rng.pick(&[1, 10, 500]) };
        let request = ShareFetchRequest {
            group_id: Some(shared.name.clone()),
            member_id: Some(self.id()),
            share_session_epoch: self.sessions.get(&node).copied().unwrap_or(0),
            max_wait_ms: if shared.is_healing { 50 } else { 300 },
            min_bytes: 1,
            max_records: max_records.into(),
            batch_size: max_records.into(),
            share_acquire_mode: is_exact.into(),
            topics: vec![ShareFetchTopic {
                topic_id: shared.topic_id.unwrap_or_default(),
                partitions: partitions.collect(),
            }],
            ..Default::default()
        };
        self.step = Step::Fetch { node, asked: line.now, epochs, limit: is_exact.then_some(max_records.into()) };
        line.send(node, &request, version)
    }

    /// Continues a session after a response, or gives it up. Returns whether the request was executed.
    fn advance(&mut self, shared: &mut Shared, node: usize, error: ErrorCode) -> Result<bool, String> {
        let is_ok = shared.is_ok(error, &[])?;
        if is_ok {
            *self.sessions.entry(node).or_default() += 1;
        } else {
            self.sent
                .iter()
                .filter(|(_, kind)| *kind == ACKNOWLEDGE_ACCEPT)
                .for_each(|(at, _)| shared.ledger.accept_refused(*at));
            self.forget_session(node);
        }
        Ok(is_ok)
    }

    fn forget_session(&mut self, node: usize) {
        self.sessions.remove(&node);
        self.held.remove(&node);
    }

    fn acknowledged(&self, shared: &mut Shared, now: Instant, partition: i32, error: ErrorCode) -> Result<(), String> {
        let is_ok = shared.is_ok(error, &[ErrorCode::InvalidRecordState])?;
        for (at, _) in self.sent.iter().filter(|(at, kind)| at.0 == partition && *kind == ACKNOWLEDGE_ACCEPT) {
            if is_ok {
                shared.ledger.accepted(*at, now);
            } else if error == ErrorCode::InvalidRecordState {
                shared.ledger.accept_refused(*at);
            }
        }
        Ok(())
    }

    /// Takes the records of one partition, and returns their number.
    fn receive(&mut self, shared: &mut Shared, now: Instant, data: &ShareFetchPartitionData) -> Result<usize, String> {
        let Step::Fetch { node, asked, ref epochs, .. } = self.step else { unreachable!("it has fetched") };
        let partition = data.partition_index;
        self.acknowledged(shared, now, partition, data.acknowledge_error_code)?;
        shared.is_ok(data.error_code, &[])?;
        let records = records_of(data.records.as_ref())?;
        let mut count = 0;
        for range in &data.acquired_records {
            for offset in range.first_offset..=range.last_offset {
                let found = records.binary_search_by_key(&offset, |record| record.offset).ok();
                let value = found.and_then(|place| number_of(&records[place]));
                let value =
                    value.ok_or_else(|| format!("offset {offset} is acquired, and the response has no such record"))?;
                let epoch_min = epochs.get(&partition).copied().unwrap_or(-1);
                let delivery = Delivery { count: range.delivery_count, epoch_min, asked, received: now };
                shared.ledger.delivered((partition, offset), value, delivery)?;
                self.held.entry(node).or_default().insert((partition, offset));
                count += 1;
            }
        }
        let is_last =
            data.acquired_records.iter().any(|it| u64::try_from(it.delivery_count) == Ok(shared.plan.deliveries));
        if is_last && count > 1 {
            return Err(format!("a last attempt is not delivered alone: {:?}", data.acquired_records));
        }
        Ok(count)
    }
}

impl Actor for Worker {
    fn ask(&mut self, shared: &mut Shared, line: &mut Line<'_>) -> bool {
        self.sent.clear();
        match if shared.is_healing { 0 } else { shared.rng.below(600) } {
            _ if shared.topic_id.is_none() || line.now < self.paused_until && !shared.is_healing => return false,
            1 => self.paused_until = line.now + shared.rng.span(Span::seconds(1), Span::seconds(8)),
            2 | 3 => {
                line.wire.close_all(&mut Vec::new());
                self.epoch = 0;
            }
            _ => {}
        }
        if self.epoch == 0 || self.heartbeat_at <= line.now {
            return self.heartbeat(shared, line);
        }
        if let Some(node) = self.held.keys().next().copied() {
            return if !shared.is_healing && shared.rng.coin() {
                self.acknowledge(shared, line, node)
            } else {
                self.fetch(shared, line, node)
            };
        }
        let nodes: Vec<usize> = self.assigned.iter().filter_map(|it| Some(shared.leaders.get(it)?.node)).collect();
        !nodes.is_empty() && {
            let node = *shared.rng.pick(&nodes);
            self.fetch(shared, line, node)
        }
    }

    fn on_response(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        version: i16,
        body: &mut Reader,
    ) -> Result<(), String> {
        match self.step {
            Step::Find => self.coordinator = coordinator_of(&wire::read::<FindCoordinatorResponse>(body, version)?),
            Step::Heartbeat => {
                let response: ShareGroupHeartbeatResponse = wire::read(body, version)?;
                // UNKNOWN_MEMBER_ID is allowed, because a session can expire. Lost responses must not fence a member.
                if !shared.is_ok(response.error_code, &[ErrorCode::UnknownMemberId])? {
                    self.coordinator = None;
                    self.epoch = if response.error_code == ErrorCode::UnknownMemberId { 0 } else { self.epoch };
                    return Ok(());
                }
                self.epoch = response.member_epoch;
                if let Some(assignment) = response.assignment {
                    let own = assignment.topic_partitions.into_iter().filter(|it| Some(it.topic_id) == shared.topic_id);
                    self.assigned = own.flat_map(|topic| topic.partitions).collect();
                }
            }
            Step::Fetch { node, limit, .. } => {
                let response: ShareFetchResponse = wire::read(body, version)?;
                if self.advance(shared, node, response.error_code)? {
                    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                    let count = partitions.map(|data| self.receive(shared, now, data)).sum::<Result<usize, _>>()?;
                    if limit.is_some_and(|limit| count > limit) {
                        return Err(format!("it got {count} records"));
                    }
                    // A new session drops the partitions that have moved.
                    if shared.is_stale && !self.held.contains_key(&node) {
                        self.forget_session(node);
                    }
                }
            }
            Step::Acknowledge { node, closes } => {
                let response: ShareAcknowledgeResponse = wire::read(body, version)?;
                self.advance(shared, node, response.error_code)?;
                for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
                    self.acknowledged(shared, now, data.partition_index, data.error_code)?;
                }
                if closes {
                    self.forget_session(node);
                }
            }
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut Shared) {
        match self.step {
            Step::Find | Step::Heartbeat => self.coordinator = None,
            Step::Fetch { node, .. } | Step::Acknowledge { node, .. } => self.forget_session(node),
        }
    }

    fn holds_records(&self) -> bool {
        !self.held.is_empty()
    }

    fn doing(&self) -> String {
        format!("{} has epoch {} and partitions {:?}, and is at {:?}", self.id(), self.epoch, self.assigned, self.step)
    }
}
