//! A client that queries latest offsets, offsets by timestamp, and the end offsets of leader epochs.

use std::collections::BTreeMap;

use kauri_core::ids::Offset;
use kauri_protocol::{
    ErrorCode, Message as _, Reader,
    messages::{
        ListOffsetsRequest, ListOffsetsResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
        list_offsets::{
            LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsTopic, MAX_TIMESTAMP,
        },
        offset_for_leader_epoch::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    },
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    raw::{
        kafka::{Kafka, version},
        routes::Leader,
        wire::{self, RequestResult},
    },
};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::{Found, History, Partition, ProbeNumber, SearchNumber, SearchTarget},
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// The first ListOffsets version that supports the maximum timestamp.
const LATEST_RECORD: i16 = 7;

/// The longest pause between requests after the chaos.
const HEAL_PAUSE: Span = Span::milliseconds(500);

plan_line! {
    pub struct ProbePlan {
        pub pause: Span [PAUSES] = Default(Span::milliseconds(500)),
    }
}

impl ClientPlan for ProbePlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { drawn_before_faults: true, survives_disaster: true, ..WorkloadKind::named("probe") }
    }

    fn draw(_: u64, rng: &mut Rng) -> Vec<Self> {
        (0..rng.range(1, 2)).map(|_| Self { pause: Span::milliseconds(*rng.pick(&[100, 500])) }).collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        tuning.slow_down(plan.workload.probes.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        Box::new(Prober::new(plan, number, self))
    }
}

#[derive(Clone, Copy, Debug)]
enum Query {
    End(Partition, ProbeNumber),
    Record(SearchNumber),
    /// Checks that the log was not truncated below a position, as consumers do after a leader change (KIP-320).
    EpochEnd(Partition, Position),
}

/// An observed end offset, with the leader epoch at that time.
#[derive(Clone, Copy, Debug)]
struct Position {
    offset: Offset,
    epoch: i32,
}

struct Prober {
    kafka: Kafka<Query>,
    pause: Span,
    version: i16,
    epoch_version: i16,
    positions: BTreeMap<Partition, Position>,
    send_at: Instant,
    is_in_flight: bool,
    healing: bool,
    succeeded_since_heal: bool,
    last_error: Option<ErrorCode>,
}

impl Prober {
    fn new(plan: &Plan, number: usize, probe: &ProbePlan) -> Self {
        let mut rng = Rng::new(plan.seed, "probe", number, 0);
        let ProbePlan { pause } = *probe;
        // Version 0 has different semantics: it returns a list of offsets.
        let list_version = version(&mut rng, ListOffsetsRequest::API).max(1);
        let epoch_version = version(&mut rng, OffsetForLeaderEpochRequest::API);
        Self {
            kafka: Kafka::new(format!("probe-{number}"), plan, rng),
            pause,
            version: list_version,
            epoch_version,
            positions: BTreeMap::new(),
            send_at: Instant::default(),
            is_in_flight: false,
            healing: false,
            succeeded_since_heal: false,
            last_error: None,
        }
    }

    fn send_query(&mut self, now: Instant, history: &mut History) {
        self.send_at = now + self.pause;
        let partition = Partition(self.kafka.rng.below(u64::from(self.kafka.partitions.count())) as u32);
        let Some(leader) = self.kafka.leader(partition) else { return };
        self.is_in_flight = true;
        if let Some(position) = self.positions.get(&partition).copied()
            && self.kafka.rng.below(3) == 0
        {
            return self.query_epoch_end(now, partition, leader, position);
        }
        let (topic, index) = self.kafka.partitions.name(partition);
        let topic = topic.clone();
        let (timestamp, query) = if self.kafka.rng.below(3) > 0 {
            (LATEST_TIMESTAMP, Query::End(partition, history.probe(partition, now)))
        } else if self.version >= LATEST_RECORD && self.kafka.rng.below(4) == 0 {
            (MAX_TIMESTAMP, Query::Record(history.search(partition, SearchTarget::Latest, now)))
        } else {
            // Up to 100 ms in the future, so that some searches find no record.
            let age = self.kafka.rng.exponential(Span::seconds(10)).0 / 1_000_000;
            let timestamp = i64::try_from((now.0 / 1_000_000 + 100).saturating_sub(age))
                .expect("the time in milliseconds fits in an i64");
            (timestamp, Query::Record(history.search(partition, SearchTarget::Since(timestamp), now)))
        };
        let requested = ListOffsetsPartition { partition_index: index, timestamp, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: topic, partitions: vec![requested] }];
        let request = ListOffsetsRequest { topics, ..Default::default() };
        self.kafka.request(now, leader.node, &request, self.version, query);
    }

    fn query_epoch_end(&mut self, now: Instant, partition: Partition, leader: Leader, position: Position) {
        let (topic, index) = self.kafka.partitions.name(partition);
        let requested = OffsetForLeaderPartition {
            partition: index,
            current_leader_epoch: leader.epoch,
            leader_epoch: position.epoch,
        };
        let topics = vec![OffsetForLeaderTopic { topic: topic.clone(), partitions: vec![requested] }];
        let request = OffsetForLeaderEpochRequest { replica_id: -1, topics };
        self.kafka.request(now, leader.node, &request, self.epoch_version, Query::EpochEnd(partition, position));
    }

    fn on_response(
        &mut self,
        now: Instant,
        query: Query,
        version: i16,
        body: &mut Reader,
        history: &mut History,
    ) -> Result<(), String> {
        let error = match query {
            Query::End(partition, probe) => {
                let data = read_end(body, version)?;
                if data.error_code == ErrorCode::None {
                    let offset = Offset(data.offset);
                    history.answer(probe, offset, now);
                    if data.leader_epoch >= 0 {
                        self.positions.insert(partition, Position { offset, epoch: data.leader_epoch });
                    }
                }
                data.error_code
            }
            Query::Record(search) => {
                let data = read_end(body, version)?;
                if data.error_code == ErrorCode::None {
                    let leader_epoch = Some(data.leader_epoch).filter(|epoch| *epoch >= 0);
                    let found = Found { offset: Offset(data.offset), timestamp: data.timestamp, leader_epoch };
                    history.found(search, (data.offset >= 0).then_some(found), now);
                }
                data.error_code
            }
            Query::EpochEnd(partition, position) => {
                let response = wire::read::<OffsetForLeaderEpochResponse>(body, version)?;
                let data = response.topics.first().and_then(|topic| topic.partitions.first());
                let data = data.ok_or("a response to OffsetForLeaderEpoch names no partition")?;
                if data.error_code == ErrorCode::None && data.end_offset < position.offset.0 {
                    return Err(format!(
                        "{partition} ended at {} in epoch {}, and now that epoch is said to end at {}",
                        position.offset, position.epoch, data.end_offset
                    ));
                }
                data.error_code
            }
        };
        if error == ErrorCode::None {
            self.succeeded_since_heal |= self.healing;
        } else {
            history.note(|| format!("{}: {query:?} got {error}", self.kafka.name));
            self.last_error = Some(error);
            self.kafka.mark_stale(now);
        }
        Ok(())
    }
}

fn read_end(body: &mut Reader, version: i16) -> Result<ListOffsetsPartitionResponse, String> {
    let response = wire::read::<ListOffsetsResponse>(body, version)?;
    let data = response.topics.into_iter().flat_map(|topic| topic.partitions).next();
    data.ok_or_else(|| "a response to ListOffsets names no partition".to_owned())
}

impl Client for Prober {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.healing = true;
            // In some runs leaders keep moving, so query often, before the metadata is stale.
            self.pause = self.pause.min(HEAL_PAUSE);
            self.send_at = now;
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(result) = self.kafka.next(now, history) {
            self.is_in_flight = false;
            if let RequestResult::Response { context: request, version, mut body } = result
                && let Err(error) = self.on_response(now, request, version, &mut body, history)
            {
                history.refuse(format!("{}: {error}", self.kafka.name));
            }
        }
        if !self.is_in_flight && now >= self.send_at {
            self.send_query(now, history);
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let send_at = (!self.is_in_flight).then_some(self.send_at);
        [send_at, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.succeeded_since_heal
    }

    fn waits_for(&self, _history: &History) -> String {
        format!("{} got no response about offsets; the last error was {:?}", self.kafka.name, self.last_error)
    }
}
