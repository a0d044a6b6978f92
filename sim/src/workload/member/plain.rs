//! A consumer group member that takes partition assignments and commits offsets, without fetching records.
//!
//! Each commit increments the offset fetched on assignment. After a commit with an unknown outcome, the member forces a
//! new generation, so that the commit cannot apply late. Committed offsets must therefore never decrease.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Message, Reader, Str,
    messages::{
        FindCoordinatorRequest, FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest,
        JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, OffsetCommitRequest, OffsetCommitResponse,
        OffsetFetchRequest, OffsetFetchResponse, SyncGroupRequest, SyncGroupResponse,
        join_group::JoinGroupRequestProtocol,
        leave_group::MemberIdentity,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        sync_group::SyncGroupRequestAssignment,
    },
};

use super::MemberPlan;
use crate::{
    client::{Client, ClientEffects, ClientInput, node_of},
    history::{CommitNumber, History, Partition},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::plain::{
        kafka::{Kafka, version},
        requests,
        wire::{self, RequestResult},
    },
};

const GROUP: &str = "members";
/// How long members have to join the next generation.
const REBALANCE_MS: i32 = 10_000;
const REBALANCE: Span = Span::milliseconds(REBALANCE_MS as u64);
/// From this JoinGroup version on, a lost response leaves no orphaned member (KIP-394).
const NEEDS_ID_SINCE: i16 = 4;
const PROTOCOL: Str = Str::from_static("by-turns");
const RETRY: Span = Span::milliseconds(100);

/// The next request, or the one in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Find,
    Join,
    Sync,
    /// Fetches the committed offsets of the assigned partitions.
    Fetch,
    /// Commits with the previous generation, like a delayed request.
    CommitLate,
    Commit,
    Beat,
    Leave,
}

#[derive(Clone, Debug)]
struct Versions {
    find: i16,
    join: i16,
    sync: i16,
    fetch: i16,
    commit: i16,
    beat: i16,
    leave: i16,
}

pub(crate) struct Member {
    kafka: Kafka<Step>,
    group: Str,
    versions: Versions,
    pause: Span,
    session_ms: i32,
    step: Step,
    asked: bool,
    act_at: Instant,
    coordinator: usize,
    /// The member id; empty until the coordinator assigns one.
    id: Str,
    /// The JoinGroup metadata. Changing it forces a new generation.
    metadata: u32,
    generation: i32,
    /// The previous generation, if the member had the same id in it.
    generation_before: Option<i32>,
    /// All member ids, if this member is the group leader.
    members: Vec<Str>,
    /// The assigned partitions and their positions.
    owned: BTreeMap<Partition, i64>,
    invoked: Instant,
    commits: Vec<CommitNumber>,
    healing: Option<Instant>,
    healed: bool,
    last_error: Option<ErrorCode>,
}

impl Member {
    pub(crate) fn new(plan: &Plan, number: usize, member: &MemberPlan, suffix: &str) -> Self {
        let mut rng = Rng::new(plan.seed, "member", number, 0);
        let versions = Versions {
            find: version(&mut rng, FindCoordinatorRequest::API),
            join: version(&mut rng, JoinGroupRequest::API),
            sync: version(&mut rng, SyncGroupRequest::API),
            // Version 10 needs topic ids; `offset_commits` covers it.
            fetch: version(&mut rng, OffsetFetchRequest::API).min(9),
            commit: version(&mut rng, OffsetCommitRequest::API).min(9),
            beat: version(&mut rng, HeartbeatRequest::API),
            leave: version(&mut rng, LeaveGroupRequest::API),
        };
        let session_ms = *rng.pick(&[6_000, 10_000]);
        let mut kafka = Kafka::new(format!("member-{number}"), plan, rng);
        if versions.join < NEEDS_ID_SINCE {
            // Wait out the rebalance: retrying an old-version JoinGroup would create a second, orphaned member.
            kafka.raise_timeout(REBALANCE + Span::seconds(5));
        }
        Self {
            kafka,
            group: Str::from(format!("{GROUP}{suffix}")),
            versions,
            pause: member.pause,
            session_ms,
            step: Step::Find,
            asked: false,
            act_at: Instant::default() + Span::seconds(3),
            coordinator: 0,
            id: Str::default(),
            metadata: 0,
            generation: -1,
            generation_before: None,
            members: Vec::new(),
            owned: BTreeMap::new(),
            invoked: Instant::default(),
            commits: Vec::new(),
            healing: None,
            healed: false,
            last_error: None,
        }
    }

    fn ask(&mut self, now: Instant, history: &mut History) {
        self.asked = true;
        self.invoked = now;
        let (node, step) = (self.coordinator, self.step);
        let versions = self.versions.clone();
        match step {
            Step::Find => {
                let node = self.kafka.any_node();
                let request = requests::find_group_coordinator(self.group.clone(), versions.find);
                self.kafka.request(now, node, &request, versions.find, step);
            }
            Step::Join => {
                let request = JoinGroupRequest {
                    group_id: self.group.clone(),
                    session_timeout_ms: self.session_ms,
                    rebalance_timeout_ms: if versions.join >= 1 { REBALANCE_MS } else { -1 },
                    member_id: self.id.clone(),
                    protocol_type: Str::from_static("consumer"),
                    protocols: vec![JoinGroupRequestProtocol {
                        name: PROTOCOL,
                        metadata: Bytes::copy_from_slice(&self.metadata.to_be_bytes()),
                    }],
                    ..Default::default()
                };
                self.kafka.request(now, node, &request, versions.join, step);
            }
            Step::Sync => {
                let request = SyncGroupRequest {
                    group_id: self.group.clone(),
                    generation_id: self.generation,
                    member_id: self.id.clone(),
                    assignments: self.assign(),
                    ..Default::default()
                };
                self.kafka.request(now, node, &request, versions.sync, step);
            }
            Step::Fetch => {
                let topics = self.topics().map(|(name, partitions)| OffsetFetchRequestTopic {
                    name,
                    partition_indexes: partitions.into_iter().map(|(index, _)| index).collect(),
                    ..Default::default()
                });
                let topics = Some(topics.collect());
                let request = if versions.fetch >= 8 {
                    let group = OffsetFetchRequestGroup { group_id: self.group.clone(), topics, ..Default::default() };
                    OffsetFetchRequest { groups: vec![group], ..Default::default() }
                } else {
                    OffsetFetchRequest { group_id: self.group.clone(), topics, ..Default::default() }
                };
                self.kafka.request(now, node, &request, versions.fetch, step);
            }
            Step::CommitLate => {
                let generation = self.generation_before.take().expect("it was asked for because of it");
                let request = self.commit_request(generation, |_| 0);
                self.kafka.request(now, node, &request, versions.commit, step);
            }
            Step::Commit => {
                self.owned.values_mut().for_each(|position| *position += 1);
                self.commits = self.owned.iter().map(|(partition, at)| history.commit(*partition, *at, now)).collect();
                let request = self.commit_request(self.generation, |position| position);
                self.kafka.request(now, node, &request, versions.commit, step);
            }
            Step::Beat => {
                let request = HeartbeatRequest {
                    group_id: self.group.clone(),
                    generation_id: self.generation,
                    member_id: self.id.clone(),
                    ..Default::default()
                };
                self.kafka.request(now, node, &request, versions.beat, step);
            }
            Step::Leave => {
                history.leave(&self.id, now);
                let identity = MemberIdentity { member_id: self.id.clone(), ..Default::default() };
                let (member_id, members) =
                    if versions.leave >= 3 { (Str::default(), vec![identity]) } else { (self.id.clone(), Vec::new()) };
                let request = LeaveGroupRequest { group_id: self.group.clone(), member_id, members };
                self.kafka.request(now, node, &request, versions.leave, step);
            }
        }
    }

    fn commit_request(&self, generation: i32, offset: impl Fn(i64) -> i64) -> OffsetCommitRequest {
        let partition = |(partition_index, position)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: offset(position),
            committed_metadata: Some(Str::default()),
            ..Default::default()
        };
        let topics = self.topics().map(|(name, partitions)| OffsetCommitRequestTopic {
            name,
            partitions: partitions.into_iter().map(&partition).collect(),
            ..Default::default()
        });
        OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: generation,
            member_id: self.id.clone(),
            topics: topics.collect(),
            ..Default::default()
        }
    }

    /// The assigned partitions and their positions, by topic.
    fn topics(&self) -> impl Iterator<Item = (Str, Vec<(i32, i64)>)> {
        let mut topics: BTreeMap<Str, Vec<(i32, i64)>> = BTreeMap::new();
        for (partition, position) in &self.owned {
            let (topic, index) = self.kafka.partitions.name(*partition);
            topics.entry(topic.clone()).or_default().push((index, *position));
        }
        topics.into_iter()
    }

    /// Assigns the partitions round-robin, in a private encoding.
    fn assign(&self) -> Vec<SyncGroupRequestAssignment> {
        let assign = |(place, member_id): (usize, &Str)| {
            let partitions = self.kafka.partitions.all().skip(place).step_by(self.members.len());
            let assignment: Vec<u8> = partitions.flat_map(|partition| partition.0.to_be_bytes()).collect();
            SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.into() }
        };
        self.members.iter().enumerate().map(assign).collect()
    }

    /// Handles a response and chooses the next step.
    fn on_response(
        &mut self,
        now: Instant,
        version: i16,
        body: &mut Reader,
        history: &mut History,
    ) -> Result<(), String> {
        match self.step {
            Step::Find => {
                let response: FindCoordinatorResponse = wire::read(body, version)?;
                let (error, host) = match response.coordinators.first() {
                    Some(coordinator) => (coordinator.error_code, coordinator.host.clone()),
                    None => (response.error_code, response.host),
                };
                match node_of(&host).filter(|_| error == ErrorCode::None) {
                    Some(node) => {
                        self.coordinator = node;
                        self.step = Step::Join;
                    }
                    None => self.refused(now, error)?,
                }
            }
            Step::Join => {
                let response: JoinGroupResponse = wire::read(body, version)?;
                match response.error_code {
                    ErrorCode::None => {
                        let is_later = self.id == response.member_id && self.generation < response.generation_id;
                        self.generation_before = Some(self.generation).filter(|before| is_later && *before > 0);
                        self.id = response.member_id;
                        self.generation = response.generation_id;
                        let leads = response.leader == self.id;
                        self.members = response.members.into_iter().map(|member| member.member_id).collect();
                        if leads != self.members.contains(&self.id) {
                            return Err("a leader is told of all members, and nobody else".to_owned());
                        }
                        self.step = Step::Sync;
                    }
                    ErrorCode::MemberIdRequired => self.id = response.member_id,
                    error => self.refused(now, error)?,
                }
            }
            Step::Sync => {
                let response: SyncGroupResponse = wire::read(body, version)?;
                match response.error_code {
                    ErrorCode::None => {
                        let partitions = response.assignment.chunks_exact(4);
                        let partition = |bytes: &[u8]| Partition(u32::from_be_bytes(bytes.try_into().expect("four")));
                        self.owned = partitions.map(|bytes| (partition(bytes), -1)).collect();
                        history.own(&self.group, self.generation, &self.id, self.owned.keys().copied(), now);
                        self.step = if self.owned.is_empty() { Step::Beat } else { Step::Fetch };
                    }
                    error => self.refused(now, error)?,
                }
            }
            Step::Fetch => self.fetched(now, version, body, history)?,
            Step::CommitLate => match commit_error(&wire::read(body, version)?) {
                None => return Err(format!("a commit of a generation before {} was taken", self.generation)),
                Some(ErrorCode::IllegalGeneration) => self.step = Step::Commit,
                Some(error) => self.refused(now, error)?,
            },
            Step::Commit => {
                if let Some(error) = commit_error(&wire::read(body, version)?) {
                    // Some commits may have been accepted; the next generation fetches the offsets anyway.
                    self.commits.clear();
                    self.refused(now, error)?;
                } else {
                    self.commits.drain(..).for_each(|commit| history.committed(commit, now));
                    history.record_committer(GROUP, &self.id, now);
                    self.healed |= self.healing.is_some_and(|since| self.invoked >= since);
                    self.step = if self.kafka.rng.below(40) == 0 { Step::Leave } else { Step::Beat };
                    self.act_at = now + self.kafka.rng.exponential(self.pause);
                }
            }
            Step::Beat => {
                let response: HeartbeatResponse = wire::read(body, version)?;
                match response.error_code {
                    ErrorCode::None => {
                        self.step = if self.owned.is_empty() { Step::Beat } else { Step::Commit };
                        self.act_at = now + self.kafka.rng.exponential(self.pause);
                        // A member without partitions has nothing to commit, so a heartbeat suffices.
                        self.healed |= self.owned.is_empty() && self.healing.is_some_and(|since| self.invoked >= since);
                    }
                    error => self.refused(now, error)?,
                }
            }
            Step::Leave => {
                let response: LeaveGroupResponse = wire::read(body, version)?;
                let error = response.members.first().map_or(response.error_code, |member| member.error_code);
                match error {
                    ErrorCode::None => self.restart_as_new_member(now),
                    error => self.refused(now, error)?,
                }
            }
        }
        Ok(())
    }

    fn fetched(&mut self, now: Instant, version: i16, body: &mut Reader, history: &mut History) -> Result<(), String> {
        let response: OffsetFetchResponse = wire::read(body, version)?;
        let (error, topics) = match response.groups.into_iter().next() {
            Some(group) => (group.error_code, group.topics),
            None => (response.error_code, response.topics),
        };
        let error = [error].into_iter().chain(topics.iter().flat_map(|t| &t.partitions).map(|p| p.error_code));
        if let Some(error) = error.into_iter().find(|error| *error != ErrorCode::None) {
            return self.refused(now, error);
        }
        for topic in topics {
            for partition in topic.partitions {
                let found = self.kafka.partitions.find(&topic.name, partition.partition_index);
                let position = found.and_then(|partition| self.owned.get_mut(&partition));
                *position.ok_or("an offset came that nobody asked for")? = partition.committed_offset;
            }
        }
        for (partition, position) in &self.owned {
            history.fetched(*partition, *position, self.invoked, now);
        }
        let is_late = self.generation_before.is_some() && self.kafka.rng.below(4) == 0;
        self.step = if is_late { Step::CommitLate } else { Step::Commit };
        Ok(())
    }

    /// Chooses the next step after an error.
    fn refused(&mut self, now: Instant, error: ErrorCode) -> Result<(), String> {
        self.last_error = Some(error);
        self.act_at = now + RETRY;
        match error {
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress => {
                self.step = Step::Find;
            }
            ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => self.step = Step::Join,
            ErrorCode::UnknownMemberId => {
                self.id = Str::default();
                self.step = Step::Join;
            }
            // The coordinator does not know the topic yet.
            ErrorCode::UnknownTopicOrPartition if matches!(self.step, Step::Commit | Step::CommitLate) => {
                self.step = Step::Beat;
            }
            error => return Err(format!("{:?} got {error}", self.step)),
        }
        Ok(())
    }

    fn restart_as_new_member(&mut self, now: Instant) {
        self.id = Str::default();
        self.commits.clear();
        self.owned.clear();
        self.step = Step::Find;
        self.act_at = now + RETRY;
    }
}

/// The first partition error in a response.
fn commit_error(response: &OffsetCommitResponse) -> Option<ErrorCode> {
    let errors = response.topics.iter().flat_map(|topic| &topic.partitions);
    errors.map(|partition| partition.error_code).find(|error| *error != ErrorCode::None)
}

impl Client for Member {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.healing = Some(now);
            self.act_at = self.act_at.min(now);
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(told) = self.kafka.next(now, history) {
            self.asked = false;
            match told {
                RequestResult::Response { version, mut body, .. } => {
                    if let Err(error) = self.on_response(now, version, &mut body, history) {
                        history.refuse(format!("{}: {error}", self.kafka.name));
                        self.restart_as_new_member(now);
                    }
                }
                RequestResult::Lost { what: Step::Commit } => {
                    if self.kafka.rng.coin() {
                        self.restart_as_new_member(now);
                    }
                    self.commits.clear();
                    self.metadata += 1;
                    self.step = Step::Find;
                    self.act_at = now + RETRY;
                }
                RequestResult::Lost { .. } => {
                    self.step = Step::Find;
                    self.act_at = now + RETRY;
                }
            }
        }
        if !self.asked && now >= self.act_at {
            self.ask(now, history);
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let act = (!self.asked).then_some(self.act_at);
        [act, self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.healed
    }

    fn waits_for(&self, _history: &History) -> String {
        let (step, error) = (self.step, self.last_error);
        format!("{} could not do this: {step:?}; the last error was {error:?}", self.kafka.name)
    }
}
