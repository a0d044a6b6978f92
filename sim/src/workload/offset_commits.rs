//! A client that commits increasing offsets to a consumer group without members, and fetches them back.
//!
//! Like a client with stale metadata, it queries any node that ever coordinated the group. A successful response must
//! reflect the last commit acknowledged before the request. A minority of wrong clocks must not expire offsets.

use std::collections::BTreeSet;

use kauri_core::limits::OFFSETS_RETENTION;
use kauri_protocol::{
    ErrorCode, Message as _, Reader, Str,
    messages::{
        FindCoordinatorRequest, FindCoordinatorResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest,
        OffsetFetchResponse,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
    },
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    plain::{
        kafka::{Kafka, version},
        requests,
        sequential::{SequentialClient, SequentialDriver},
        wire,
    },
};
use crate::{
    client::{Client, node_of},
    history::Partition,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// The protocol's value for "no committed offset".
const NONE: i64 = -1;

plan_line! {
    pub struct OffsetCommitsPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES],
    }
}

impl ClientPlan for OffsetCommitsPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("offset_commits")
    }

    /// Half of all seeds have this client.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan committers", 0, 0);
        let pauses = [Span::milliseconds(50), Span::milliseconds(200)];
        (0..rng.below(2)).map(|_| Self { pause: *rng.pick(&pauses) }).collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        // Drop these clients if a clock jump may legitimately expire their offsets.
        if plan.agreed_time().may_leap(OFFSETS_RETENTION) {
            plan.workload.offset_commits.clear();
        }
        tuning.slow_down(plan.workload.offset_commits.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn relies_on_offsets(&self) -> bool {
        true
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        Box::new(SequentialDriver::new(OffsetCommitsClient::new(plan, number, suffix), self.pause))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Find,
    Commit(i64),
    Ask { node: usize },
}

struct OffsetCommitsClient {
    kafka: Kafka<Step>,
    find_version: i16,
    commit_version: i16,
    fetch_version: i16,
    /// Whether a majority of the clocks may jump far enough to expire offsets.
    may_expire: bool,
    coordinator: Option<usize>,
    coordinators: BTreeSet<usize>,
    next: i64,
    /// The last acknowledged offset.
    committed: i64,
    /// Commits with an unknown outcome, which may still take effect.
    open: BTreeSet<i64>,
    /// After the chaos: whether a commit succeeded, and whether a later fetch did.
    done_since_heal: Option<(bool, bool)>,
    last_error: Option<ErrorCode>,
}

impl OffsetCommitsClient {
    fn new(plan: &Plan, number: usize, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "offset_commits", number, 0);
        let find_version = version(&mut rng, FindCoordinatorRequest::API);
        let commit_version = version(&mut rng, OffsetCommitRequest::API);
        let fetch_version = version(&mut rng, OffsetFetchRequest::API);
        Self {
            kafka: Kafka::new(format!("offset_commits-{number}{suffix}"), plan, rng),
            find_version,
            commit_version,
            fetch_version,
            // With version 4, this client requests unlimited retention.
            may_expire: commit_version != 4 && plan.agreed_time().may_leap(OFFSETS_RETENTION),
            coordinator: None,
            coordinators: BTreeSet::new(),
            next: 0,
            committed: NONE,
            open: BTreeSet::new(),
            done_since_heal: None,
            last_error: None,
        }
    }

    fn choose(&mut self) -> Step {
        let Some(coordinator) = self.coordinator else { return Step::Find };
        match self.done_since_heal {
            Some((true, false)) => Step::Ask { node: coordinator },
            None if self.kafka.rng.coin() => {
                let place = self.kafka.rng.index(self.coordinators.len());
                Step::Ask { node: *self.coordinators.iter().nth(place).expect("it was counted") }
            }
            Some(_) | None => {
                self.next += 1;
                Step::Commit(self.next)
            }
        }
    }

    fn told(&mut self, node: usize, response: &OffsetFetchResponse) -> Result<(), String> {
        let (error, topics) = match response.groups.first() {
            Some(group) => (group.error_code, &group.topics),
            None => (response.error_code, &response.topics),
        };
        let told = topics.first().and_then(|topic| topic.partitions.first());
        let error = told.map(|told| told.error_code).filter(|_| error == ErrorCode::None).unwrap_or(error);
        if error != ErrorCode::None {
            return self.failed(error);
        }
        let offset = told.ok_or("it names no partition")?.committed_offset;
        let is_committed = offset == self.committed || self.open.contains(&offset);
        let is_possible = is_committed || self.may_expire && offset == NONE;
        if !is_possible {
            let (committed, open) = (self.committed, &self.open);
            return Err(format!("node {node} says that {offset} is committed, but {committed} is, or one of {open:?}"));
        }
        if let Some((true, told)) = &mut self.done_since_heal {
            *told = true;
        }
        Ok(())
    }

    fn failed(&mut self, error: ErrorCode) -> Result<(), String> {
        self.last_error = Some(error);
        self.coordinator = None;
        if error.is_retriable() || error == ErrorCode::None { Ok(()) } else { Err(format!("it got {error}")) }
    }
}

impl SequentialClient for OffsetCommitsClient {
    type Step = Step;
    const RETRY: Span = Span::milliseconds(100);

    fn kafka(&self) -> &Kafka<Step> {
        &self.kafka
    }

    fn kafka_mut(&mut self) -> &mut Kafka<Step> {
        &mut self.kafka
    }

    fn ask(&mut self, now: Instant) -> Step {
        let step = self.choose();
        let group = Str::from(self.kafka.name.clone());
        let (name, index) = self.kafka.partitions.name(Partition(0));
        let name = name.clone();
        // Version 10 needs the topic id, which only newer Metadata versions return.
        let (topic_id, newest) = self.kafka.id(&name).map_or((Default::default(), 9), |id| (id, i16::MAX));
        match step {
            Step::Find => {
                let request = requests::find_group_coordinator(group, self.find_version);
                let node = self.kafka.any_node();
                self.kafka.request(now, node, &request, self.find_version, step);
            }
            Step::Commit(committed_offset) => {
                let partition = OffsetCommitRequestPartition {
                    partition_index: index,
                    committed_offset,
                    committed_metadata: Some(Str::default()),
                    ..Default::default()
                };
                let request = OffsetCommitRequest {
                    group_id: group,
                    generation_id_or_member_epoch: -1,
                    retention_time_ms: if self.commit_version == 4 { i64::MAX } else { -1 },
                    topics: vec![OffsetCommitRequestTopic { name, topic_id, partitions: vec![partition] }],
                    ..Default::default()
                };
                let node = self.coordinator.expect("it was looked for first");
                self.kafka.request(now, node, &request, self.commit_version.min(newest), step);
            }
            Step::Ask { node } => {
                let topics = Some(vec![OffsetFetchRequestTopic { name, topic_id, partition_indexes: vec![index] }]);
                let request = if self.fetch_version >= 8 {
                    let group = OffsetFetchRequestGroup { group_id: group, topics, ..Default::default() };
                    OffsetFetchRequest { groups: vec![group], ..Default::default() }
                } else {
                    OffsetFetchRequest { group_id: group, topics, ..Default::default() }
                };
                self.kafka.request(now, node, &request, self.fetch_version.min(newest), step);
            }
        }
        step
    }

    fn on_response(&mut self, _: Instant, step: Step, version: i16, body: &mut Reader) -> Result<(), String> {
        match step {
            Step::Find => {
                let response: FindCoordinatorResponse = wire::read(body, version)?;
                let (error, host) = match response.coordinators.first() {
                    Some(coordinator) => (coordinator.error_code, coordinator.host.clone()),
                    None => (response.error_code, response.host),
                };
                self.coordinator = node_of(&host).filter(|_| error == ErrorCode::None);
                self.coordinators.extend(self.coordinator);
                if self.coordinator.is_none() { self.failed(error) } else { Ok(()) }
            }
            Step::Commit(number) => {
                let response: OffsetCommitResponse = wire::read(body, version)?;
                let told = response.topics.first().and_then(|topic| topic.partitions.first());
                match told.ok_or("it names no partition")?.error_code {
                    ErrorCode::None => {
                        self.committed = number;
                        if let Some((committed, _)) = &mut self.done_since_heal {
                            *committed = true;
                        }
                        Ok(())
                    }
                    error => {
                        self.open.insert(number);
                        self.failed(error)
                    }
                }
            }
            Step::Ask { node } => self.told(node, &wire::read(body, version)?),
        }
    }

    fn lost(&mut self, step: Step) {
        self.coordinator = None;
        if let Step::Commit(number) = step {
            self.open.insert(number);
        }
    }

    fn knows_target(&self) -> bool {
        self.coordinator.is_some()
    }

    fn heal(&mut self) {
        self.done_since_heal = Some((false, false));
    }

    fn has_done_everything(&self) -> bool {
        self.done_since_heal == Some((true, true))
    }

    fn last_error(&self) -> Option<ErrorCode> {
        self.last_error
    }
}
