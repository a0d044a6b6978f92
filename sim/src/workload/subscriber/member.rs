//! One subscriber. Each of its starts has a new member id, and draws its protocol, its assignor and its subscription.
//!
//! It revokes slowly and commits meanwhile, changes its subscription, stalls, leaves and crashes. The first subscriber
//! also creates and deletes a topic that the others subscribe to. It reports as a violation:
//!
//! - another member's accepted commit between two of its own on a partition that it owned all the time;
//! - an accepted commit with an epoch from before it gave the partition up;
//! - FENCED_MEMBER_EPOCH, which lost responses and failovers must not cause.
//!
//! After the chaos it needs a commit, and a stable group in which every partition has one owner.

use std::collections::BTreeMap;

use kauri_protocol::{
    ErrorCode, Reader, RequestMessage, Str, Uuid,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
        ConsumerGroupHeartbeatResponse, DeleteTopicsRequest, FindCoordinatorResponse, HeartbeatRequest,
        HeartbeatResponse, IncrementalAlterConfigsResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
        MetadataResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse,
        SyncGroupRequest, SyncGroupResponse,
        consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH, TopicPartitions},
        join_group::JoinGroupRequestProtocol,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        sync_group::SyncGroupRequestAssignment,
    },
};

use super::{
    SubscriberPlan, classic,
    requests::{self, Named, by_topic},
};
use crate::{
    client::{Client, ClientEffects, ClientInput, node_of},
    history::{CommitNumber, History, Partition},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::plain::{
        kafka::Kafka,
        requests as plain,
        wire::{self, RequestResult},
    },
};

const SESSION_MS: i32 = 6_000;
const REBALANCE_MS: i32 = 10_000;
const RETRY: Span = Span::milliseconds(100);
/// Longer than a session.
const STALL: Span = Span::seconds(8);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Configure,
    Metadata,
    Find,
    Join,
    Sync,
    Beat,
    Fetch,
    Commit,
    /// Commits a partition with an epoch from before it was revoked, like a delayed request.
    CommitLate,
    Leave,
    Describe,
    /// Creates or deletes the extra topic.
    ChangeTopic,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Protocol {
    #[default]
    Consumer,
    Eager,
    Cooperative,
}

/// A partition of the plan that the member owns, and whose committed offset it has fetched.
#[derive(Debug)]
struct Position {
    offset: i64,
    /// The commits in the history from this one on were sent after the member had the partition.
    first_unseen: usize,
}

/// The state of one start of the subscriber.
#[derive(Debug, Default)]
struct Membership {
    protocol: Protocol,
    id: Str,
    instance: Option<Str>,
    assignor: Option<Str>,
    names: Vec<Str>,
    regex: Str,
    epoch: i32,
    assigned: Named,
    owned: Named,
    positions: BTreeMap<Partition, Position>,
    /// The epoch in which each partition was given up.
    given_up: BTreeMap<Partition, i32>,
    /// The next heartbeat needs the owned partitions, or all fields.
    must_report: bool,
    must_send_all: bool,
    /// The next step of a classic rebalance, and the assignments if this member leads it.
    rebalance: Option<Step>,
    assignments: Vec<SyncGroupRequestAssignment>,
}

pub(super) struct Subscriber {
    kafka: Kafka<Step>,
    number: usize,
    plan: SubscriberPlan,
    group: Str,
    topics: Vec<Str>,
    extra_topic: Str,
    /// The ids of topics. The extra topic gets a new one each time, and is known by that alone.
    ids: BTreeMap<Str, Uuid>,
    /// The partitions of the plan that exist.
    existing: Named,
    is_configured: bool,
    coordinator: Option<usize>,
    starts: u32,
    member: Membership,
    /// The last request, and when it was sent.
    step: Step,
    invoked: Instant,
    is_waiting: bool,
    act_at: Instant,
    /// The commits in flight, and the number of earlier ones in the history.
    commits: BTreeMap<Partition, CommitNumber>,
    commits_before: usize,
    /// After the chaos: whether it has committed, and whether the group was stable after that.
    done_since_heal: Option<(bool, bool)>,
    last_error: Option<ErrorCode>,
}

impl Subscriber {
    pub(super) fn new(plan: &Plan, number: usize, line: &SubscriberPlan, suffix: &str) -> Self {
        let kafka = Kafka::new(format!("subscriber-{number}"), plan, Rng::new(plan.seed, "subscriber", number, 0));
        let mut subscriber = Self {
            topics: kafka.partitions.topics().cloned().collect(),
            kafka,
            number,
            plan: line.clone(),
            group: Str::from(format!("subscribers{suffix}")),
            extra_topic: Str::from(format!("subscriber-extra{suffix}")),
            ids: BTreeMap::new(),
            existing: Named::new(),
            is_configured: false,
            coordinator: None,
            starts: 0,
            member: Membership::default(),
            step: Step::Configure,
            invoked: Instant::default(),
            is_waiting: false,
            act_at: Instant::default() + Span::seconds(3),
            commits: BTreeMap::new(),
            commits_before: 0,
            done_since_heal: None,
            last_error: None,
        };
        subscriber.restart();
        subscriber
    }

    /// Forgets the membership, as a process does that ends.
    fn restart(&mut self) {
        self.starts += 1;
        let (name, rng) = (&self.kafka.name, &mut self.kafka.rng);
        let is_classic = self.plan.migrates && rng.coin();
        let protocol =
            if is_classic { *rng.pick(&[Protocol::Eager, Protocol::Cooperative]) } else { Protocol::Consumer };
        self.member = Membership {
            protocol,
            id: if is_classic { Str::default() } else { format!("{name}-{}", self.starts).into() },
            instance: (protocol != Protocol::Cooperative && self.number % 2 == 1).then(|| name.clone().into()),
            assignor: rng.pick(&[None, None, Some("uniform"), Some("range")]).map(Str::from_static),
            rebalance: is_classic.then_some(Step::Join),
            ..Membership::default()
        };
        self.subscribe();
    }

    /// Draws a subscription by names or by regular expression. During the chaos it may lack a topic.
    fn subscribe(&mut self) {
        let skipped = usize::from(self.done_since_heal.is_none() && self.kafka.rng.below(4) == 0);
        let names: Vec<Str> = self.topics.iter().skip(skipped).chain([&self.extra_topic]).cloned().collect();
        (self.member.names, self.member.regex) = if self.kafka.rng.coin() {
            (names, Str::default())
        } else {
            (Vec::new(), names.iter().map(Str::as_str).collect::<Vec<_>>().join("|").into())
        };
        self.member.must_send_all = true;
    }

    /// The next request. Heartbeats alternate with the other ones.
    fn choose(&mut self) -> Step {
        if !self.is_configured {
            return Step::Configure;
        } else if self.topics.iter().any(|topic| !self.ids.contains_key(topic)) {
            return Step::Metadata;
        } else if self.coordinator.is_none() {
            return Step::Find;
        }
        let has_work = self.step == Step::Beat;
        match self.member.rebalance {
            // A classic member may commit once more before it rejoins.
            Some(Step::Join) if has_work && !self.member.positions.is_empty() => return Step::Commit,
            Some(step) => return step,
            None if !has_work || self.member.epoch == JOIN_EPOCH => return Step::Beat,
            None => {}
        }
        let has_late = self.member.given_up.values().any(|epoch| *epoch < self.member.epoch);
        match (self.done_since_heal, self.kafka.rng.below(60)) {
            (None, 0..2) => Step::Leave,
            (None, 2) if self.number == 0 => Step::ChangeTopic,
            (None, 3..15) if has_late => Step::CommitLate,
            (_, 15) => Step::Metadata,
            (Some((true, false)), 16..40) => Step::Describe,
            _ if self.of_plan(&self.member.owned).count() > self.member.positions.len() => Step::Fetch,
            _ if self.member.positions.is_empty() => Step::Beat,
            _ => Step::Commit,
        }
    }

    fn of_plan<'a>(&'a self, named: &'a Named) -> impl Iterator<Item = Partition> {
        named.iter().filter_map(|(topic, index)| self.kafka.partitions.find(topic, *index))
    }

    fn send<R: RequestMessage>(&mut self, request: &R, version: i16) {
        let is_for_any = matches!(self.step, Step::Configure | Step::Metadata | Step::Find | Step::ChangeTopic);
        let node = self.coordinator.filter(|_| !is_for_any).unwrap_or_else(|| self.kafka.any_node());
        self.kafka.request(self.invoked, node, request, version, self.step);
    }

    fn ask(&mut self, now: Instant, history: &mut History) {
        (self.step, self.invoked, self.is_waiting) = (self.choose(), now, true);
        let (group_id, is_classic) = (self.group.clone(), self.member.protocol != Protocol::Consumer);
        let (member_id, group_instance_id) = (self.member.id.clone(), self.member.instance.clone());
        let generation_id = self.member.epoch;
        match self.step {
            Step::Configure => self.send(&requests::set_session_timeout(group_id, SESSION_MS), 1),
            Step::Metadata => self.send(&requests::metadata(&self.topics), 12),
            Step::Find => self.send(&plain::find_group_coordinator(group_id, 3), 3),
            Step::Join => self.join(),
            Step::Sync => {
                let assignments = std::mem::take(&mut self.member.assignments);
                let request =
                    SyncGroupRequest { group_id, generation_id, member_id, assignments, ..Default::default() };
                self.send(&SyncGroupRequest { group_instance_id, ..request }, 5);
            }
            Step::Beat if is_classic => {
                self.send(&HeartbeatRequest { group_id, generation_id, member_id, group_instance_id }, 4);
            }
            Step::Beat => self.beat(),
            Step::Fetch => {
                let unknown = self.of_plan(&self.member.owned).filter(|it| !self.member.positions.contains_key(it));
                let topics = by_topic(unknown.map(|partition| self.name(partition))).into_iter();
                let topic = |(name, partition_indexes)| OffsetFetchRequestTopic {
                    name,
                    partition_indexes,
                    ..Default::default()
                };
                let (member_id, topics) = (Some(member_id), Some(topics.map(topic).collect()));
                let group = OffsetFetchRequestGroup { group_id, member_id, member_epoch: generation_id, topics };
                self.send(&OffsetFetchRequest { groups: vec![group], ..Default::default() }, 9);
            }
            Step::Commit => {
                self.member.positions.values_mut().for_each(|position| position.offset += 1);
                let offsets: Vec<_> =
                    self.member.positions.iter().map(|(it, position)| (*it, position.offset)).collect();
                self.commits_before = history.commits().len();
                self.commits = offsets.iter().map(|(it, offset)| (*it, history.commit(*it, *offset, now))).collect();
                self.commit(generation_id, &offsets);
            }
            Step::CommitLate => {
                let late: Vec<_> = self.member.given_up.clone().into_iter().filter(|it| it.1 < generation_id).collect();
                let (partition, epoch) = *self.kafka.rng.pick(&late);
                self.commit(epoch, &[(partition, 0)]);
            }
            Step::Leave if is_classic => {
                self.send(&LeaveGroupRequest { group_id, member_id, members: Vec::new() }, 2);
            }
            Step::Leave => {
                let stays = group_instance_id.is_some() && self.kafka.rng.below(4) > 0;
                let member_epoch = if stays { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
                let request = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() };
                self.send(&ConsumerGroupHeartbeatRequest { instance_id: group_instance_id, ..request }, 1);
            }
            Step::Describe => {
                self.send(&ConsumerGroupDescribeRequest { group_ids: vec![group_id], ..Default::default() }, 1);
            }
            Step::ChangeTopic if self.kafka.rng.coin() => {
                let partitions = *self.kafka.rng.pick(&[1, 3]);
                self.send(&plain::create_topic(self.extra_topic.clone(), partitions, -1, Vec::new()), 7);
            }
            Step::ChangeTopic => {
                self.send(
                    &DeleteTopicsRequest { topic_names: vec![self.extra_topic.clone()], ..Default::default() },
                    5,
                );
            }
        }
    }

    fn name(&self, partition: Partition) -> (Str, i32) {
        let (topic, index) = self.kafka.partitions.name(partition);
        (topic.clone(), index)
    }

    fn join(&mut self) {
        self.member.positions.clear();
        if self.member.protocol == Protocol::Eager {
            self.member.owned.clear();
        }
        let metadata = classic::subscription(&self.topics, &self.member.owned);
        let request = JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: REBALANCE_MS,
            member_id: self.member.id.clone(),
            group_instance_id: self.member.instance.clone(),
            protocol_type: Str::from_static("consumer"),
            protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("by-turns"), metadata }],
            ..Default::default()
        };
        self.send(&request, 9);
    }

    fn beat(&mut self) {
        if self.member.owned.len() > self.member.assigned.len() && self.kafka.rng.below(3) == 0 {
            let revoked: Named = self.member.owned.difference(&self.member.assigned).cloned().collect();
            for partition in self.of_plan(&revoked).collect::<Vec<_>>() {
                self.member.positions.remove(&partition);
                self.member.given_up.insert(partition, self.member.epoch);
            }
            (self.member.owned, self.member.must_report) = (self.member.assigned.clone(), true);
        }
        let member = &self.member;
        let owned = by_topic(member.owned.iter().cloned()).into_iter();
        let owned = owned.map(|(topic, partitions)| TopicPartitions { topic_id: self.ids[&topic], partitions });
        let sends_all = member.must_send_all || member.epoch == JOIN_EPOCH;
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.clone(),
            member_id: member.id.clone(),
            member_epoch: member.epoch,
            instance_id: member.instance.clone(),
            rack_id: None,
            rebalance_timeout_ms: if sends_all { REBALANCE_MS } else { -1 },
            subscribed_topic_names: sends_all.then(|| member.names.clone()),
            subscribed_topic_regex: sends_all.then(|| member.regex.clone()),
            server_assignor: member.assignor.clone().filter(|_| sends_all),
            topic_partitions: (sends_all || member.must_report).then(|| owned.collect()),
        };
        (self.member.must_send_all, self.member.must_report) = (false, false);
        self.send(&request, 1);
    }

    fn commit(&mut self, epoch: i32, offsets: &[(Partition, i64)]) {
        let partitions = offsets.iter().map(|&(partition, committed_offset)| {
            let (topic, partition_index) = self.name(partition);
            (topic, OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() })
        });
        let topic = |(name, partitions)| OffsetCommitRequestTopic { name, partitions, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: epoch,
            member_id: self.member.id.clone(),
            topics: by_topic(partitions).into_iter().map(topic).collect(),
            ..Default::default()
        };
        self.send(&request, 9);
    }

    /// Handles a response, and returns its error code.
    fn on_response(
        &mut self,
        now: Instant,
        version: i16,
        body: &mut Reader,
        history: &mut History,
    ) -> Result<ErrorCode, String> {
        Ok(match self.step {
            Step::Configure => {
                let response: IncrementalAlterConfigsResponse = wire::read(body, version)?;
                self.is_configured = response.responses.iter().all(|result| result.error_code == ErrorCode::None);
                ErrorCode::None
            }
            Step::Metadata => {
                let response: MetadataResponse = wire::read(body, version)?;
                for topic in response.topics.into_iter().filter(|topic| topic.error_code == ErrorCode::None) {
                    let name = topic.name.ok_or("a topic has no name")?;
                    self.existing.extend(topic.partitions.iter().map(|it| (name.clone(), it.partition_index)));
                    self.ids.insert(name, topic.topic_id);
                }
                ErrorCode::None
            }
            Step::Find => {
                let response: FindCoordinatorResponse = wire::read(body, version)?;
                self.coordinator = node_of(&response.host).filter(|_| response.error_code == ErrorCode::None);
                response.error_code
            }
            Step::Join => self.joined(wire::read(body, version)?)?,
            Step::Sync => {
                let response: SyncGroupResponse = wire::read(body, version)?;
                self.member.rebalance = Some(Step::Join);
                if response.error_code == ErrorCode::None {
                    let assigned = classic::parse_assignment(&response.assignment).map_err(|it| it.to_string())?;
                    // A cooperative member rejoins after it has revoked.
                    self.member.rebalance = (!self.member.owned.is_subset(&assigned)).then_some(Step::Join);
                    self.member.owned.clear();
                    self.take(now, assigned, history);
                }
                response.error_code
            }
            Step::Beat if self.member.protocol == Protocol::Consumer => {
                self.beaten(now, wire::read(body, version)?, history)
            }
            Step::Beat => wire::read::<HeartbeatResponse>(body, version)?.error_code,
            Step::Fetch => self.fetched(now, wire::read(body, version)?, history)?,
            Step::Commit => self.committed(now, &wire::read(body, version)?, history)?,
            Step::CommitLate => match errors(&wire::read(body, version)?).next() {
                Some((.., ErrorCode::None)) | None => {
                    return Err("a commit was accepted with an epoch from before the partition was revoked".to_owned());
                }
                Some((.., ErrorCode::StaleMemberEpoch)) => ErrorCode::None,
                Some((.., error)) => error,
            },
            Step::Leave => {
                self.restart();
                ErrorCode::None
            }
            Step::Describe => self.described(&wire::read(body, version)?)?,
            Step::ChangeTopic => ErrorCode::None,
        })
    }

    fn joined(&mut self, response: JoinGroupResponse) -> Result<ErrorCode, String> {
        match response.error_code {
            ErrorCode::None => {
                (self.member.epoch, self.member.rebalance) = (response.generation_id, Some(Step::Sync));
                self.member.assignments =
                    classic::assign(&response.members, &self.existing).map_err(|it| it.to_string())?;
            }
            ErrorCode::MemberIdRequired => {}
            error => return Ok(error),
        }
        self.member.id = response.member_id;
        Ok(ErrorCode::None)
    }

    fn beaten(&mut self, now: Instant, response: ConsumerGroupHeartbeatResponse, history: &mut History) -> ErrorCode {
        if response.error_code != ErrorCode::None {
            return response.error_code;
        }
        self.member.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let mut assigned = Named::new();
            for TopicPartitions { topic_id, partitions } in assignment.topic_partitions {
                let known = self.ids.iter().find(|(_, id)| **id == topic_id).map(|(name, _)| name.clone());
                let name = known.unwrap_or_else(|| topic_id.to_string().into());
                assigned.extend(partitions.into_iter().map(|index| (name.clone(), index)));
                self.ids.insert(name, topic_id);
            }
            self.take(now, assigned, history);
        }
        ErrorCode::None
    }

    /// Starts to use the partitions of an assignment. Those that it lacks are revoked later.
    fn take(&mut self, now: Instant, assigned: Named, history: &mut History) {
        // A group without offsets may be deleted, and then counts its epochs again.
        if history.has_offsets_since(&self.group).is_some_and(|since| since < self.invoked) {
            let owner = self.member.instance.as_ref().unwrap_or(&self.member.id);
            history.own(&self.group, self.member.epoch, owner, self.of_plan(&assigned), now);
        }
        self.member.must_report |= !assigned.is_subset(&self.member.owned);
        self.member.owned.extend(assigned.iter().cloned());
        self.member.assigned = assigned;
    }

    fn fetched(
        &mut self,
        now: Instant,
        response: OffsetFetchResponse,
        history: &mut History,
    ) -> Result<ErrorCode, String> {
        let group = response.groups.first().ok_or("it names no group")?;
        for topic in &group.topics {
            for told in topic.partitions.iter().filter(|told| told.error_code == ErrorCode::None) {
                let partition =
                    self.kafka.partitions.find(&topic.name, told.partition_index).ok_or("it names another topic")?;
                history.fetched(partition, told.committed_offset, self.invoked, now);
                let position = Position { offset: told.committed_offset, first_unseen: history.commits().len() };
                self.member.positions.insert(partition, position);
            }
        }
        Ok(group.error_code)
    }

    fn committed(
        &mut self,
        now: Instant,
        response: &OffsetCommitResponse,
        history: &mut History,
    ) -> Result<ErrorCode, String> {
        let mut last_error = ErrorCode::None;
        for (topic, index, error) in errors(response) {
            let partition = self.kafka.partitions.find(topic, index).ok_or("it names another topic")?;
            let position = self.member.positions.get_mut(&partition).ok_or("it names another partition")?;
            if error != ErrorCode::None {
                last_error = error;
                continue;
            }
            let mut between = history.commits()[position.first_unseen..self.commits_before].iter();
            if between.any(|it| it.partition == partition && it.acknowledged.is_some_and(|at| at < self.invoked)) {
                return Err(format!("{partition} has two owners: another member committed while this one owned it"));
            }
            position.first_unseen = self.commits_before + self.commits.len();
            history.committed(self.commits[&partition], now);
            history.record_committer(&self.group, self.member.instance.as_ref().unwrap_or(&self.member.id), now);
        }
        Ok(last_error)
    }

    fn described(&mut self, response: &ConsumerGroupDescribeResponse) -> Result<ErrorCode, String> {
        let group = response.groups.first().ok_or("it names no group")?;
        let topics = group.members.iter().flat_map(|member| &member.assignment.topic_partitions);
        let assigned: Vec<_> =
            topics.flat_map(|it| it.partitions.iter().map(|index| (it.topic_name.clone(), *index))).collect();
        let has_one_owner = |partition| assigned.iter().filter(|it| *it == partition).count() == 1;
        let is_classic = group.error_code == ErrorCode::GroupIdNotFound && self.member.protocol != Protocol::Consumer;
        if is_classic || group.group_state == "Stable" && self.existing.iter().all(has_one_owner) {
            self.done_since_heal = Some((true, true));
        }
        Ok(if group.error_code == ErrorCode::GroupIdNotFound { ErrorCode::None } else { group.error_code })
    }

    /// Plans the next request after a response.
    fn follow(&mut self, now: Instant, error: ErrorCode) -> Result<(), String> {
        let is_classic = self.member.protocol != Protocol::Consumer;
        self.act_at = now + RETRY;
        match error {
            ErrorCode::None => {
                self.pause(now);
                return Ok(());
            }
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress => {
                self.coordinator = None;
            }
            ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId => self.restart(),
            ErrorCode::RebalanceInProgress if is_classic => self.member.rebalance = Some(Step::Join),
            ErrorCode::IllegalGeneration if is_classic => {
                self.member.owned.clear();
                self.member.positions.clear();
                self.member.rebalance = Some(Step::Join);
            }
            // A crashed predecessor has not expired yet.
            ErrorCode::UnreleasedInstanceId => self.act_at = now + Span::milliseconds(500),
            ErrorCode::StaleMemberEpoch | ErrorCode::UnknownTopicOrPartition => {}
            error => return Err(format!("{:?} got {error}", self.step)),
        }
        (self.last_error, self.member.must_send_all) = (Some(error), true);
        Ok(())
    }

    /// Waits after a request that succeeded. During the chaos, the member sometimes misbehaves.
    fn pause(&mut self, now: Instant) {
        // A member that owns only partitions of the extra topic has nothing to commit.
        let is_idle = self.of_plan(&self.member.owned).next().is_none();
        let has_worked = self.step == Step::Commit || self.step == Step::Beat && is_idle;
        self.act_at = now + self.kafka.rng.exponential(self.plan.pause);
        match (&mut self.done_since_heal, self.kafka.rng.below(400)) {
            (Some((has_committed, _)), _) => *has_committed |= has_worked,
            (None, 0) => self.restart(),
            (None, 1) => self.act_at = now + STALL,
            (None, 2..8) => self.subscribe(),
            (None, _) => {}
        }
    }
}

/// The result of each partition of a commit.
fn errors(response: &OffsetCommitResponse) -> impl Iterator<Item = (&Str, i32, ErrorCode)> {
    let topics = response.topics.iter();
    topics.flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it.partition_index, it.error_code)))
}

impl Client for Subscriber {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.done_since_heal = Some((false, false));
            self.plan.pause = self.plan.pause.min(RETRY);
            self.act_at = self.act_at.min(now);
            self.subscribe();
        }
        self.kafka.handle(input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        while let Some(told) = self.kafka.next(now, history) {
            self.is_waiting = false;
            let RequestResult::Response { version, mut body, .. } = told else {
                (self.coordinator, self.act_at, self.member.must_send_all) = (None, now + RETRY, true);
                self.member.rebalance = self.member.rebalance.map(|_| Step::Join);
                // A commit may still arrive, and would rewind a later one of the same member.
                if matches!(self.step, Step::Commit | Step::Leave) {
                    self.restart();
                }
                continue;
            };
            let error = self.on_response(now, version, &mut body, history);
            if let Err(violation) = error.and_then(|error| self.follow(now, error)) {
                history.refuse(format!("{}: {violation}", self.kafka.name));
                self.restart();
            }
        }
        if !self.is_waiting && now >= self.act_at {
            self.ask(now, history);
        }
        self.kafka.poll(now, effects);
    }

    fn next_deadline(&self) -> Option<Instant> {
        [(!self.is_waiting).then_some(self.act_at), self.kafka.next_deadline()].into_iter().flatten().min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.done_since_heal == Some((true, true))
    }

    fn waits_for(&self, _history: &History) -> String {
        let (name, step, error) = (&self.kafka.name, self.step, self.last_error);
        format!("{name} has not committed in a stable group; its last request was {step:?}, its last error {error:?}")
    }
}
