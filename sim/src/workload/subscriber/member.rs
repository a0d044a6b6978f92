//! One subscriber. Each of its starts has a new member id, and draws its protocol, its assignor and its subscription.
//!
//! It revokes slowly and commits meanwhile, changes its subscription, stalls, leaves and crashes. The first subscriber
//! also creates and deletes a topic that the others subscribe to. It reports as a violation:
//!
//! - another member's accepted commit between two of its own on a partition that it owned all the time;
//! - an accepted commit with an epoch from before it gave the partition up;
//! - FENCED_MEMBER_EPOCH, which lost responses and failovers must not cause;
//! - its removal from the group before its session or rebalance timeout could have ended.
//!
//! After the chaos it needs a commit, and a stable group without dead members in which every partition has one owner
//! and the members have even shares.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    ErrorCode, RequestMessage, Str, Uuid,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, HeartbeatRequest,
        JoinGroupRequest, LeaveGroupRequest, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest,
        SyncGroupRequest,
        consumer_group_describe::{DescribedConsumerGroup, DescribedTopicPartitions},
        consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH, TopicPartitions},
        join_group::JoinGroupRequestProtocol,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        sync_group::SyncGroupRequestAssignment,
    },
};

use super::{
    SubscriberPlan, classic,
    requests::{self, NamedPartitions, by_topic},
};
use crate::{
    client::Client,
    history::Partition,
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
    workload::{
        partitions::Partitions,
        raw::{
            operations::first,
            program::{AsyncKafka, CallError, Pacing, check},
            requests::{GROUP_KEY, GROUP_RESOURCE, config, create_topic, set_configs},
        },
    },
};

const EXTRA_TOPIC: &str = "subscriber-extra";
const SESSION_MS: i32 = 6_000;
const REBALANCE_MS: i32 = 10_000;
const RETRY: Span = Span::milliseconds(100);
/// Longer than a session.
const STALL: Span = Span::seconds(8);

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
    assigned: NamedPartitions,
    owned: NamedPartitions,
    positions: BTreeMap<Partition, Position>,
    /// The epoch in which each partition was given up.
    revoked_in: BTreeMap<Partition, i32>,
    /// The next heartbeat needs the owned partitions, or all fields.
    must_report: bool,
    must_send_all: bool,
    /// A classic member must join the next generation.
    must_join: bool,
    /// When it sent its last accepted heartbeat, and the last one after which it had nothing to revoke.
    heard_at: Option<Instant>,
    settled_at: Instant,
}

pub(super) struct Subscriber {
    kafka: AsyncKafka,
    rng: Rng,
    partitions: Partitions,
    number: usize,
    subscribers: usize,
    plan: SubscriberPlan,
    group: Str,
    topics: Vec<Str>,
    extra_topic: Str,
    /// The ids of topics. The extra topic gets a new one each time, and is known by that alone.
    ids: BTreeMap<Str, Uuid>,
    /// The partitions of the plan that exist.
    existing: NamedPartitions,
    coordinator: Option<usize>,
    starts: u32,
    member: Membership,
    progress: Progress,
}

/// What the subscriber has achieved after the chaos.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Chaos,
    Subscribed,
    Committed,
    GroupIsStable,
}

impl Subscriber {
    pub(super) fn spawn(plan: &Plan, number: usize, line: &SubscriberPlan, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing { pause: line.pause, healed_pause_max: RETRY, backoff: RETRY };
        let (kafka, rng) = AsyncKafka::new(format!("subscriber-{number}"), plan, pacing);
        let partitions = Partitions::of(&plan.workload);
        let subscriber = Self {
            kafka: kafka.clone(),
            rng,
            topics: partitions.topics().cloned().collect(),
            partitions,
            number,
            subscribers: plan.workload.subscribers.len(),
            plan: line.clone(),
            group: Str::from(format!("subscribers{suffix}")),
            extra_topic: Str::from(format!("{EXTRA_TOPIC}{suffix}")),
            ids: BTreeMap::new(),
            existing: NamedPartitions::new(),
            coordinator: None,
            starts: 0,
            member: Membership::default(),
            progress: Progress::Chaos,
        };
        kafka.spawn(subscriber.run())
    }

    async fn run(mut self) -> Result<(), String> {
        self.kafka.set_status("a commit in a stable group".to_owned());
        let session_timeout = config("consumer.session.timeout.ms", SESSION_MS);
        let request = set_configs(GROUP_RESOURCE, self.group.clone(), [session_timeout]);
        while self.kafka.tolerate(self.kafka.alter_configs(&request).await)?.is_none() {}
        self.restart();
        loop {
            match self.heartbeat_and_work().await {
                Ok(()) => continue,
                Err(CallError::Lost) => {
                    self.coordinator = None;
                    self.kafka.back_off(None);
                }
                Err(CallError::Code(error)) => self.on_error(error)?,
                Err(CallError::Violation(violation)) => return Err(violation),
            }
            self.member.must_send_all = true;
        }
    }

    /// Joins if necessary, and sends a heartbeat and at most one other request.
    async fn heartbeat_and_work(&mut self) -> Result<(), CallError> {
        while self.topics.iter().any(|topic| !self.ids.contains_key(topic)) {
            self.refresh_metadata().await?;
        }
        if self.coordinator.is_none() {
            self.coordinator = Some(self.kafka.find_coordinator(GROUP_KEY, self.group.clone()).await?);
        }
        while self.member.must_join {
            let assignments = self.join().await?;
            self.misbehave()?;
            self.sync(assignments).await?;
            self.misbehave()?;
        }
        self.kafka.pause().await;
        if self.progress == Progress::Chaos && self.kafka.is_healed() {
            self.progress = Progress::Subscribed;
            self.subscribe();
        }
        match self.heartbeat().await {
            // A classic member may commit once more before it rejoins.
            Err(CallError::Code(error @ ErrorCode::RebalanceInProgress)) if !self.member.positions.is_empty() => {
                self.on_error(error)?;
                return self.commit().await;
            }
            result => result?,
        }
        // A member that owns only partitions of the extra topic has nothing to commit.
        let owned = self.of_plan(&self.member.owned).count();
        if owned == 0 && self.progress == Progress::Subscribed {
            self.progress = Progress::Committed;
        }
        self.misbehave()?;
        self.kafka.pause().await;
        let has_revoked = self.member.revoked_in.values().any(|epoch| *epoch < self.member.epoch);
        match (self.kafka.is_healed(), self.rng.below(60)) {
            _ if self.member.epoch == JOIN_EPOCH => return Ok(()),
            (false, 0..2) => self.leave().await?,
            (false, 2) if self.number == 0 => self.create_or_delete_topic().await?,
            (false, 3..15) if has_revoked => self.commit_late().await?,
            (_, 15) => self.refresh_metadata().await?,
            (_, 16..40) if self.progress == Progress::Committed => self.describe().await?,
            _ if owned > self.member.positions.len() => self.fetch_offsets().await?,
            _ if self.member.positions.is_empty() => return Ok(()),
            _ => self.commit().await?,
        }
        self.misbehave()
    }

    /// During the chaos, sometimes crashes, stalls or changes the subscription. A crash loses the last response.
    fn misbehave(&mut self) -> Result<(), CallError> {
        match self.rng.below(400) {
            _ if self.kafka.is_healed() => {}
            0 => {
                self.restart();
                return Err(CallError::Lost);
            }
            1 => self.kafka.set_pause(STALL),
            2..8 => self.subscribe(),
            _ => {}
        }
        Ok(())
    }

    fn on_error(&mut self, error: ErrorCode) -> Result<(), String> {
        self.kafka.back_off(Some(error));
        match error {
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress => {
                self.coordinator = None;
            }
            ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId => {
                self.check_removal()?;
                self.restart();
            }
            ErrorCode::RebalanceInProgress if self.is_classic() => self.member.must_join = true,
            ErrorCode::IllegalGeneration if self.is_classic() => {
                self.member.owned.clear();
                self.member.positions.clear();
                self.member.must_join = true;
            }
            // A crashed predecessor has not expired yet.
            ErrorCode::UnreleasedInstanceId => self.kafka.set_pause(Span::milliseconds(500)),
            ErrorCode::StaleMemberEpoch | ErrorCode::UnknownTopicOrPartition => {}
            error => return Err(self.kafka.unexpected(error)),
        }
        Ok(())
    }

    /// Checks that the member's removal from the group has a cause.
    fn check_removal(&self) -> Result<(), String> {
        // A late request of its predecessor may replace a static member at any time.
        let Some(heard_at) = self.member.heard_at.filter(|_| self.member.instance.is_none()) else { return Ok(()) };
        if self.may_have_timed_out(heard_at) {
            return Ok(());
        }
        Err(format!("member {} is removed, though its heartbeat of {heard_at} was accepted", self.member.id))
    }

    fn may_have_timed_out(&self, heard_at: Instant) -> bool {
        // No plan has a clock that is more than a tenth too fast.
        let has_passed = |since, ms: i32| self.kafka.now().since(since) >= Span::milliseconds(ms as u64 / 10 * 9);
        has_passed(heard_at, SESSION_MS) || has_passed(self.member.settled_at, REBALANCE_MS)
    }

    fn heartbeat_accepted(&mut self, sent_at: Instant) {
        // A late heartbeat is accepted until the member's removal is committed, and does not prevent it.
        if self.may_have_timed_out(self.member.heard_at.unwrap_or(self.member.settled_at)) {
            return;
        }
        self.member.heard_at = Some(sent_at);
        if self.member.owned.is_subset(&self.member.assigned) {
            self.member.settled_at = sent_at;
        }
    }

    /// Forgets the membership, as a process does that ends.
    fn restart(&mut self) {
        self.starts += 1;
        let (name, rng) = (self.kafka.name(), &mut self.rng);
        let is_classic = self.plan.migrates && rng.coin();
        let protocol =
            if is_classic { *rng.pick(&[Protocol::Eager, Protocol::Cooperative]) } else { Protocol::Consumer };
        self.member = Membership {
            protocol,
            id: if is_classic { Str::default() } else { format!("{name}-{}", self.starts).into() },
            instance: (protocol != Protocol::Cooperative && self.number % 2 == 1).then_some(name),
            assignor: rng.pick(&[None, None, Some("uniform"), Some("range")]).map(Str::from_static),
            must_join: is_classic,
            settled_at: self.kafka.now(),
            ..Membership::default()
        };
        self.subscribe();
    }

    /// Draws a subscription by names or by regular expression. During the chaos it may lack a topic.
    fn subscribe(&mut self) {
        let skipped = usize::from(!self.kafka.is_healed() && self.rng.below(4) == 0);
        let names: Vec<Str> = self.topics.iter().skip(skipped).chain([&self.extra_topic]).cloned().collect();
        (self.member.names, self.member.regex) = if self.rng.coin() {
            (names, Str::default())
        } else {
            (Vec::new(), names.iter().map(Str::as_str).collect::<Vec<_>>().join("|").into())
        };
        self.member.must_send_all = true;
    }

    async fn refresh_metadata(&mut self) -> Result<(), CallError> {
        let response = self.kafka.call_version(self.kafka.any_node(), &requests::metadata(&self.topics), 12).await?;
        for topic in response.topics.into_iter().filter(|topic| topic.error_code == ErrorCode::None) {
            let name = topic.name.ok_or("a topic has no name")?;
            self.existing.extend(topic.partitions.iter().map(|it| (name.clone(), it.partition_index)));
            self.ids.insert(name, topic.topic_id);
        }
        Ok(())
    }

    /// Returns the assignments of all members, if this one is the leader.
    async fn join(&mut self) -> Result<Vec<SyncGroupRequestAssignment>, CallError> {
        self.member.positions.clear();
        if self.member.protocol == Protocol::Eager {
            self.member.owned.clear();
        }
        let metadata = classic::subscription(&self.topics, &self.member.owned);
        let mut request = JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: REBALANCE_MS,
            member_id: self.member.id.clone(),
            group_instance_id: self.member.instance.clone(),
            protocol_type: Str::from_static("consumer"),
            protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("by-turns"), metadata }],
            ..Default::default()
        };
        let mut response = self.call(&request, 9).await?;
        while response.error_code == ErrorCode::MemberIdRequired {
            (self.member.id, request.member_id) = (response.member_id.clone(), response.member_id);
            self.misbehave()?;
            response = self.call(&request, 9).await?;
        }
        check(response.error_code)?;
        (self.member.id, self.member.epoch) = (response.member_id, response.generation_id);
        Ok(classic::assign(&response.members, &self.existing).map_err(|error| error.to_string())?)
    }

    async fn sync(&mut self, assignments: Vec<SyncGroupRequestAssignment>) -> Result<(), CallError> {
        let (group_id, member_id, group_instance_id, generation_id) = self.identity();
        let request = SyncGroupRequest { group_id, generation_id, member_id, assignments, ..Default::default() };
        let sent_at = self.kafka.pause().await;
        let response = self.call(&SyncGroupRequest { group_instance_id, ..request }, 5).await?;
        check(response.error_code)?;
        let assigned = classic::parse_assignment(&response.assignment).map_err(|error| error.to_string())?;
        // A cooperative member rejoins after it has revoked.
        self.member.must_join = !self.member.owned.is_subset(&assigned);
        self.member.owned.clear();
        self.apply_assignment(sent_at, assigned);
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), CallError> {
        if self.is_classic() {
            let (group_id, member_id, group_instance_id, generation_id) = self.identity();
            let request = HeartbeatRequest { group_id, generation_id, member_id, group_instance_id };
            let sent_at = self.kafka.pause().await;
            check(self.call(&request, 4).await?.error_code)?;
            self.heartbeat_accepted(sent_at);
            return Ok(());
        }
        if self.member.owned.len() > self.member.assigned.len() && self.rng.below(3) == 0 {
            let revoked: NamedPartitions = self.member.owned.difference(&self.member.assigned).cloned().collect();
            for partition in self.of_plan(&revoked).collect::<Vec<_>>() {
                self.member.positions.remove(&partition);
                self.member.revoked_in.insert(partition, self.member.epoch);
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
        let sent_at = self.kafka.pause().await;
        let response = self.call(&request, 1).await?;
        check(response.error_code)?;
        self.member.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let mut assigned = NamedPartitions::new();
            for TopicPartitions { topic_id, partitions } in assignment.topic_partitions {
                let known = self.ids.iter().find(|(_, id)| **id == topic_id).map(|(name, _)| name.clone());
                let name = known.unwrap_or_else(|| topic_id.to_string().into());
                assigned.extend(partitions.into_iter().map(|index| (name.clone(), index)));
                self.ids.insert(name, topic_id);
            }
            self.apply_assignment(sent_at, assigned);
        }
        self.heartbeat_accepted(sent_at);
        Ok(())
    }

    /// Starts to use the partitions of an assignment. Those that it lacks are revoked later.
    fn apply_assignment(&mut self, sent_at: Instant, assigned: NamedPartitions) {
        let (now, mut history) = (self.kafka.now(), self.kafka.history());
        // A group without offsets may be deleted, and then counts its epochs again.
        if history.has_offsets_since(&self.group).is_some_and(|since| since < sent_at) {
            let owner = self.member.instance.as_ref().unwrap_or(&self.member.id);
            history.own(&self.group, self.member.epoch, owner, self.of_plan(&assigned), now);
        }
        self.member.must_report |= !assigned.is_subset(&self.member.owned);
        self.member.owned.extend(assigned.iter().cloned());
        self.member.assigned = assigned;
    }

    async fn fetch_offsets(&mut self) -> Result<(), CallError> {
        let (group_id, member_id, _, member_epoch) = self.identity();
        let unknown = self.of_plan(&self.member.owned).filter(|it| !self.member.positions.contains_key(it));
        let topics = by_topic(unknown.map(|partition| self.name(partition))).into_iter();
        let topic =
            |(name, partition_indexes)| OffsetFetchRequestTopic { name, partition_indexes, ..Default::default() };
        let (member_id, topics) = (Some(member_id), Some(topics.map(topic).collect()));
        let groups = vec![OffsetFetchRequestGroup { group_id, member_id, member_epoch, topics }];
        let sent_at = self.kafka.pause().await;
        let group = first(self.call(&OffsetFetchRequest { groups, ..Default::default() }, 9).await?.groups)?;
        let (now, mut history) = (self.kafka.now(), self.kafka.history());
        for topic in &group.topics {
            for data in topic.partitions.iter().filter(|data| data.error_code == ErrorCode::None) {
                let partition = self
                    .partitions
                    .find(&topic.name, data.partition_index)
                    .ok_or("a response has a topic that was not requested")?;
                history.fetched(partition, data.committed_offset, sent_at, now);
                let position = Position { offset: data.committed_offset, first_unseen: history.commits().len() };
                self.member.positions.insert(partition, position);
            }
        }
        check(group.error_code)
    }

    /// Increments and commits all positions.
    async fn commit(&mut self) -> Result<(), CallError> {
        let sent_at = self.kafka.pause().await;
        self.member.positions.values_mut().for_each(|position| position.offset += 1);
        let offsets: Vec<_> = self.member.positions.iter().map(|(it, position)| (*it, position.offset)).collect();
        let commits_before = self.kafka.history().commits().len();
        let record = |&(partition, offset)| (partition, self.kafka.history().commit(partition, offset, sent_at));
        let commits: BTreeMap<_, _> = offsets.iter().map(record).collect();
        // A lost commit may still arrive, and would rewind a later one of the same member.
        let response = self.send_commit(self.member.epoch, &offsets).await.inspect_err(|_| self.restart())?;
        let (now, mut history) = (self.kafka.now(), self.kafka.history());
        let mut last_error = ErrorCode::None;
        for (topic, index, error) in errors(&response) {
            let partition =
                self.partitions.find(topic, index).ok_or("a response has a topic that was not requested")?;
            let position =
                self.member.positions.get_mut(&partition).ok_or("a response has a partition that was not requested")?;
            if error != ErrorCode::None {
                last_error = error;
                continue;
            }
            let mut between = history.commits()[position.first_unseen..commits_before].iter();
            if between.any(|it| it.partition == partition && it.acknowledged.is_some_and(|at| at < sent_at)) {
                return Err(format!("{partition} has two owners: another member committed meanwhile").into());
            }
            position.first_unseen = commits_before + commits.len();
            history.committed(commits[&partition], now);
            history.record_committer(&self.group, self.member.instance.as_ref().unwrap_or(&self.member.id), now);
        }
        if last_error.is_ok() && self.progress == Progress::Subscribed {
            self.progress = Progress::Committed;
        }
        check(last_error)
    }

    /// Commits a partition with an epoch from before it was revoked, like a delayed request.
    async fn commit_late(&mut self) -> Result<(), CallError> {
        let revoked: Vec<_> = self.member.revoked_in.iter().filter(|(_, epoch)| **epoch < self.member.epoch).collect();
        let (&partition, &epoch) = *self.rng.pick(&revoked);
        match first(errors(&self.send_commit(epoch, &[(partition, 0)]).await?))? {
            (.., ErrorCode::None) => {
                Err("a commit was accepted with an epoch from before the partition was revoked".into())
            }
            (.., ErrorCode::StaleMemberEpoch) => Ok(()),
            (.., error) => check(error),
        }
    }

    async fn send_commit(&self, epoch: i32, offsets: &[(Partition, i64)]) -> Result<OffsetCommitResponse, CallError> {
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
        self.call(&request, 9).await
    }

    /// The member starts again, whatever the result.
    async fn leave(&mut self) -> Result<(), CallError> {
        let ((group_id, member_id, instance_id, _), is_classic) = (self.identity(), self.is_classic());
        self.restart();
        if is_classic {
            return self.call(&LeaveGroupRequest { group_id, member_id, members: Vec::new() }, 2).await.map(drop);
        }
        let member_epoch =
            if instance_id.is_some() && self.rng.below(4) > 0 { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
        let request = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() };
        self.call(&ConsumerGroupHeartbeatRequest { instance_id, ..request }, 1).await.map(drop)
    }

    async fn describe(&mut self) -> Result<(), CallError> {
        let request = ConsumerGroupDescribeRequest { group_ids: vec![self.group.clone()], ..Default::default() };
        let group = first(self.call(&request, 1).await?.groups)?;
        let topics = group.members.iter().flat_map(|member| &member.assignment.topic_partitions);
        let assigned: Vec<_> =
            topics.flat_map(|it| it.partitions.iter().map(|index| (it.topic_name.clone(), *index))).collect();
        let has_one_owner = |partition| assigned.iter().filter(|it| *it == partition).count() == 1;
        let is_classic = group.error_code == ErrorCode::GroupIdNotFound && self.is_classic();
        let is_stable = group.group_state == "Stable" && group.members.len() <= self.subscribers;
        if is_classic || is_stable && self.existing.iter().all(has_one_owner) && is_even(&group) {
            self.progress = Progress::GroupIsStable;
            self.kafka.mark_done();
        }
        if group.error_code == ErrorCode::GroupIdNotFound { Ok(()) } else { check(group.error_code) }
    }

    async fn create_or_delete_topic(&mut self) -> Result<(), CallError> {
        let (node, name) = (self.kafka.any_node(), self.extra_topic.clone());
        if self.rng.coin() {
            let request = create_topic(name, *self.rng.pick(&[1, 3]), -1, Vec::new());
            self.kafka.call_version(node, &request, 7).await.map(drop)
        } else {
            let request = DeleteTopicsRequest { topic_names: vec![name], ..Default::default() };
            self.kafka.call_version(node, &request, 5).await.map(drop)
        }
    }

    async fn call<M: RequestMessage>(&self, request: &M, version: i16) -> Result<M::Response, CallError> {
        let node = self.coordinator.expect("the coordinator is looked up before any group request");
        self.kafka.call_version(node, request, version).await
    }

    /// The group id, member id, instance id and epoch.
    fn identity(&self) -> (Str, Str, Option<Str>, i32) {
        (self.group.clone(), self.member.id.clone(), self.member.instance.clone(), self.member.epoch)
    }

    fn is_classic(&self) -> bool {
        self.member.protocol != Protocol::Consumer
    }

    fn of_plan<'a>(&'a self, named: &'a NamedPartitions) -> impl Iterator<Item = Partition> {
        named.iter().filter_map(|(topic, index)| self.partitions.find(topic, *index))
    }

    fn name(&self, partition: Partition) -> (Str, i32) {
        let (topic, index) = self.partitions.name(partition);
        (topic.clone(), index)
    }
}

/// Whether the members' shares differ by at most one partition: of each topic with `range`, and in total otherwise.
/// Classic members do not subscribe to the extra topic, so a group with one is judged only while that is unassigned.
fn is_even(group: &DescribedConsumerGroup) -> bool {
    let assigned = || group.members.iter().map(|member| &member.assignment.topic_partitions);
    let names = BTreeSet::from_iter(assigned().flatten().map(|topic| &topic.topic_name));
    let is_even_in = |names: &[&Str]| {
        let count = |topics: &Vec<DescribedTopicPartitions>| {
            topics.iter().filter(|it| names.contains(&&it.topic_name)).map(|it| it.partitions.len()).sum::<usize>()
        };
        assigned().map(count).max() <= assigned().map(count).min().map(|fewest| fewest + 1)
    };
    let has_classic = group.members.iter().any(|member| member.member_type == 0);
    match group.assignor_name.as_str() {
        _ if has_classic && names.iter().any(|name| name.starts_with(EXTRA_TOPIC)) => true,
        "range" => names.iter().all(|name| is_even_in(&[name])),
        _ => is_even_in(&Vec::from_iter(names.iter().copied())),
    }
}

/// The result of each partition of a commit.
fn errors(response: &OffsetCommitResponse) -> impl Iterator<Item = (&Str, i32, ErrorCode)> {
    let topics = response.topics.iter();
    topics.flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it.partition_index, it.error_code)))
}
