//! A consumer group member that takes partition assignments and commits offsets, without fetching records.
//!
//! Each commit increments the offset fetched on assignment. After a commit with an unknown outcome, the member forces a
//! new generation, so that the commit cannot apply late. Committed offsets must therefore never decrease.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Str,
    messages::{
        HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, OffsetCommitRequest, OffsetFetchRequest,
        SyncGroupRequest,
        join_group::JoinGroupRequestProtocol,
        leave_group::MemberIdentity,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::OffsetFetchRequestTopic,
        sync_group::SyncGroupRequestAssignment,
    },
};

use super::MemberPlan;
use crate::{
    client::Client,
    history::Partition,
    plan::Plan,
    rng::Rng,
    time::Span,
    workload::{
        partitions::Partitions,
        raw::{
            program::{AsyncKafka, CallError, Pacing, check},
            requests::GROUP_KEY,
        },
    },
};

const GROUP: &str = "members";
/// How long members have to join the next generation.
const REBALANCE_MS: i32 = 10_000;
const REBALANCE: Span = Span::milliseconds(REBALANCE_MS as u64);
/// From this JoinGroup version on, a lost response leaves no orphaned member (KIP-394).
const NEEDS_ID_SINCE: i16 = 4;
const PROTOCOL: Str = Str::from_static("by-turns");
/// Later versions of OffsetCommit and OffsetFetch need topic ids; `offset_commits` covers them.
const OFFSETS_BY_NAME_MAX: i16 = 9;

pub(super) struct Member {
    kafka: AsyncKafka,
    rng: Rng,
    partitions: Partitions,
    group: Str,
    pause: Span,
    session_ms: i32,
    /// The member id; empty until the coordinator assigns one.
    id: Str,
    /// The JoinGroup metadata. Changing it forces a new generation.
    metadata: u32,
    generation: i32,
    /// The assigned partitions and their positions.
    owned: BTreeMap<Partition, i64>,
}

impl Member {
    pub(super) fn spawn(plan: &Plan, number: usize, line: &MemberPlan, suffix: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(Span::ZERO, Span::milliseconds(100));
        let (kafka, mut rng) = AsyncKafka::new(format!("member-{number}"), plan, pacing);
        if kafka.version::<JoinGroupRequest>() < NEEDS_ID_SINCE {
            // Wait out the rebalance: retrying an old-version JoinGroup would create a second, orphaned member.
            kafka.connections().raise_timeout(REBALANCE + Span::seconds(5));
        }
        let member = Self {
            kafka: kafka.clone(),
            partitions: Partitions::of(&plan.workload),
            group: Str::from(format!("{GROUP}{suffix}")),
            pause: line.pause,
            session_ms: *rng.pick(&[6_000, 10_000]),
            rng,
            id: Str::default(),
            metadata: 0,
            generation: -1,
            owned: BTreeMap::new(),
        };
        kafka.spawn(member.run())
    }

    async fn run(mut self) -> Result<(), String> {
        use ErrorCode::{CoordinatorLoadInProgress, CoordinatorNotAvailable, NotCoordinator};
        loop {
            match self.use_coordinator().await {
                Ok(()) | Err(CallError::Lost) => self.kafka.back_off(None),
                Err(CallError::Code(
                    error @ (NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress),
                )) => self.kafka.back_off(Some(error)),
                Err(CallError::Code(error)) => return Err(self.kafka.unexpected(error)),
                Err(CallError::Violation(violation)) => return Err(violation),
            }
        }
    }

    /// Finds the coordinator, and joins one generation after the other, until the member leaves.
    async fn use_coordinator(&mut self) -> Result<(), CallError> {
        let node = self.kafka.find_coordinator(GROUP_KEY, self.group.clone()).await?;
        loop {
            let result = self.run_generation(node).await;
            let Err(CallError::Code(error)) = result else { return result };
            match error {
                ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => {}
                ErrorCode::UnknownMemberId => self.id = Str::default(),
                _ => return result,
            }
            self.kafka.back_off(Some(error));
        }
    }

    async fn run_generation(&mut self, node: usize) -> Result<(), CallError> {
        let (previous_generation, members) = self.join(node).await?;
        self.sync(node, &members).await?;
        if !self.owned.is_empty() {
            self.fetch_offsets(node).await?;
            if let Some(generation) = previous_generation.filter(|_| self.rng.below(4) == 0) {
                self.commit_late(node, generation).await?;
            }
        }
        loop {
            if !self.owned.is_empty() && self.commit(node).await? && self.rng.below(40) == 0 {
                return self.leave(node).await;
            }
            self.heartbeat(node).await?;
        }
    }

    /// Returns the previous generation if the member had the same id in it, and all member ids if it is the leader.
    async fn join(&mut self, node: usize) -> Result<(Option<i32>, Vec<Str>), CallError> {
        let response = loop {
            let metadata = Bytes::copy_from_slice(&self.metadata.to_be_bytes());
            let request = JoinGroupRequest {
                group_id: self.group.clone(),
                session_timeout_ms: self.session_ms,
                rebalance_timeout_ms: if self.kafka.version::<JoinGroupRequest>() >= 1 { REBALANCE_MS } else { -1 },
                member_id: self.id.clone(),
                protocol_type: Str::from_static("consumer"),
                protocols: vec![JoinGroupRequestProtocol { name: PROTOCOL, metadata }],
                ..Default::default()
            };
            let response = self.kafka.call(node, &request).await?;
            if response.error_code != ErrorCode::MemberIdRequired {
                break response;
            }
            self.id = response.member_id;
        };
        check(response.error_code)?;
        let is_later = self.id == response.member_id && self.generation < response.generation_id;
        let previous_generation = Some(self.generation).filter(|previous| is_later && *previous > 0);
        (self.id, self.generation) = (response.member_id, response.generation_id);
        let members: Vec<Str> = response.members.into_iter().map(|member| member.member_id).collect();
        if (response.leader == self.id) != members.contains(&self.id) {
            return Err("JoinGroup must list the members to the leader, and only to the leader".into());
        }
        Ok((previous_generation, members))
    }

    /// Assigns the partitions round-robin to `members`, in a private encoding, and takes the own assignment.
    async fn sync(&mut self, node: usize, members: &[Str]) -> Result<(), CallError> {
        let assign = |(index, member_id): (usize, &Str)| {
            let partitions = self.partitions.all().skip(index).step_by(members.len());
            let assignment: Vec<u8> = partitions.flat_map(|partition| partition.0.to_be_bytes()).collect();
            SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.into() }
        };
        // Kafka requires the protocol from version 5 on (KIP-559). Kauri does not, and a longer request would change the
        // timing of all saved plans. So only a group on an external cluster, whose name has a suffix, sends it.
        let names_protocol = self.group != GROUP && self.kafka.version::<SyncGroupRequest>() >= 5;
        let request = SyncGroupRequest {
            protocol_type: names_protocol.then_some(Str::from_static("consumer")),
            protocol_name: names_protocol.then_some(PROTOCOL),
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: members.iter().enumerate().map(assign).collect(),
            ..Default::default()
        };
        let (response, now) = (self.kafka.call(node, &request).await?, self.kafka.now());
        check(response.error_code)?;
        let (partitions, _) = response.assignment.as_chunks();
        self.owned = partitions.iter().map(|bytes| (Partition(u32::from_be_bytes(*bytes)), -1)).collect();
        self.kafka.history().own(&self.group, self.generation, &self.id, self.owned.keys().copied(), now);
        Ok(())
    }

    async fn fetch_offsets(&mut self, node: usize) -> Result<(), CallError> {
        let topics = self.topics().map(|(name, partitions)| OffsetFetchRequestTopic {
            name,
            partition_indexes: partitions.into_iter().map(|(index, _)| index).collect(),
            ..Default::default()
        });
        let version = self.kafka.version::<OffsetFetchRequest>().min(OFFSETS_BY_NAME_MAX);
        let sent_at = self.kafka.pause().await;
        let topics = self.kafka.fetch_offsets(node, self.group.clone(), topics.collect(), version).await?;
        for topic in topics {
            for partition in topic.partitions {
                let found = self.partitions.find(&topic.name, partition.partition_index);
                let position = found.and_then(|partition| self.owned.get_mut(&partition));
                *position.ok_or("OffsetFetch returned a partition that was not requested")? =
                    partition.committed_offset;
            }
        }
        let now = self.kafka.now();
        for (partition, position) in &self.owned {
            self.kafka.history().fetched(*partition, *position, sent_at, now);
        }
        Ok(())
    }

    /// Commits with an earlier generation, like a delayed request.
    async fn commit_late(&self, node: usize, generation: i32) -> Result<(), CallError> {
        match self.send_commit(node, generation, |_| 0).await {
            Ok(true) => Err(format!("a commit of a generation before {} was accepted", self.generation).into()),
            Ok(false) | Err(CallError::Code(ErrorCode::IllegalGeneration)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Increments and commits all positions. Returns whether they were accepted.
    async fn commit(&mut self, node: usize) -> Result<bool, CallError> {
        let (sent_at, is_final) = (self.kafka.pause().await, self.kafka.is_healed());
        self.owned.values_mut().for_each(|position| *position += 1);
        let commits =
            self.owned.iter().map(|(partition, offset)| self.kafka.history().commit(*partition, *offset, sent_at));
        let commits: Vec<_> = commits.collect();
        let result = self.send_commit(node, self.generation, |position| position).await;
        match result {
            Ok(true) => {
                let now = self.kafka.now();
                commits.into_iter().for_each(|commit| self.kafka.history().committed(commit, now));
                self.kafka.history().record_committer(GROUP, &self.id, now);
                self.on_success(is_final);
            }
            Err(CallError::Lost) => {
                self.metadata += 1;
                if self.rng.coin() {
                    self.id = Str::default();
                }
            }
            // Some commits may have been accepted; the next generation fetches the offsets anyway.
            _ => {}
        }
        result
    }

    /// Returns false if the coordinator does not know a topic yet.
    async fn send_commit(&self, node: usize, generation: i32, offset: fn(i64) -> i64) -> Result<bool, CallError> {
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
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: generation,
            member_id: self.id.clone(),
            topics: topics.collect(),
            ..Default::default()
        };
        let version = self.kafka.version::<OffsetCommitRequest>().min(OFFSETS_BY_NAME_MAX);
        let response = self.kafka.call_version(node, &request, version).await?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        match partitions.try_for_each(|partition| check(partition.error_code)) {
            Err(CallError::Code(error @ ErrorCode::UnknownTopicOrPartition)) => {
                self.kafka.back_off(Some(error));
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    async fn heartbeat(&mut self, node: usize) -> Result<(), CallError> {
        // A member without partitions has nothing to commit, so a heartbeat suffices.
        let is_final = self.kafka.is_healed() && self.owned.is_empty();
        let (group_id, member_id) = (self.group.clone(), self.id.clone());
        let request = HeartbeatRequest { group_id, generation_id: self.generation, member_id, ..Default::default() };
        check(self.kafka.call(node, &request).await?.error_code)?;
        self.on_success(is_final);
        Ok(())
    }

    async fn leave(&mut self, node: usize) -> Result<(), CallError> {
        let sent_at = self.kafka.pause().await;
        self.kafka.history().leave(&self.id, sent_at);
        let mut request = LeaveGroupRequest { group_id: self.group.clone(), ..Default::default() };
        if self.kafka.version::<LeaveGroupRequest>() >= 3 {
            request.members.push(MemberIdentity { member_id: self.id.clone(), ..Default::default() });
        } else {
            request.member_id = self.id.clone();
        }
        let response = self.kafka.call(node, &request).await?;
        check(response.members.first().map_or(response.error_code, |member| member.error_code))?;
        self.id = Str::default();
        Ok(())
    }

    /// `is_final`: the request proves progress after the chaos.
    fn on_success(&mut self, is_final: bool) {
        self.kafka.set_pause(self.rng.exponential(self.pause));
        if is_final {
            self.kafka.mark_done();
        }
    }

    /// The assigned partitions and their positions, by topic.
    fn topics(&self) -> impl Iterator<Item = (Str, Vec<(i32, i64)>)> {
        let mut topics: BTreeMap<Str, Vec<(i32, i64)>> = BTreeMap::new();
        for (partition, position) in &self.owned {
            let (topic, index) = self.partitions.name(*partition);
            topics.entry(topic.clone()).or_default().push((index, *position));
        }
        topics.into_iter()
    }
}
