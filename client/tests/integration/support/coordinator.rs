//! A model of Kafka's group coordinator, for one consumer group and one real member.
//!
//! The other members are imaginary and always join at once. One of them leads if the test sets `assigns`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
        LeaveGroupResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse,
        Request, Response, SyncGroupRequest, SyncGroupResponse,
        find_coordinator::Coordinator,
        join_group::JoinGroupResponseMember,
        offset_commit::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        offset_fetch::{OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic},
    },
    wire::{Str, Writer},
};

use super::world::address;

pub type PartitionSet = BTreeSet<(Str, i32)>;

/// Topics and partitions: "t0 t2 u1".
pub fn partition_set(text: &str) -> PartitionSet {
    text.split_whitespace().map(|word| (Str::from(&word[..1]), word[1..].parse().unwrap())).collect()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Empty,
    Preparing,
    Completing,
    Stable,
}

#[derive(Debug)]
pub struct Group {
    /// The node that coordinates.
    pub node: i32,
    phase: Phase,
    pub generation: i32,
    /// The client's member id.
    member: Option<Str>,
    ids: u32,
    /// If set, an imaginary member leads the group and assigns these partitions to the client.
    pub assigns: Option<PartitionSet>,
    /// The assignment that the client, as group leader, gave itself. A repeated SyncGroup does not change it.
    assigned: Bytes,
    /// Holds JoinGroup requests, as if another member were slow.
    pub holds: bool,
    /// The encoded subscription of the client's last JoinGroup.
    pub subscription: Bytes,
    pub joins: usize,
    pub committed: BTreeMap<(Str, i32), i64>,
    /// All accepted commits.
    pub commits: Vec<BTreeMap<(Str, i32), i64>>,
    /// Errors for the next commits.
    pub commit_errors: VecDeque<ErrorCode>,
    /// Deleted topics, whose commits are refused.
    pub deleted: BTreeSet<Str>,
    pub left: bool,
    /// OffsetFetch fails with COORDINATOR_LOAD_IN_PROGRESS.
    pub loads: bool,
}

impl Group {
    pub fn new(node: i32) -> Self {
        Self {
            node,
            phase: Phase::Empty,
            generation: 0,
            member: None,
            ids: 0,
            assigns: None,
            assigned: Bytes::new(),
            holds: false,
            subscription: Bytes::new(),
            joins: 0,
            committed: BTreeMap::new(),
            commits: Vec::new(),
            commit_errors: VecDeque::new(),
            deleted: BTreeSet::new(),
            left: false,
            loads: false,
        }
    }

    /// Starts a rebalance, as if another member had joined or left.
    pub fn rebalance(&mut self) {
        self.phase = Phase::Preparing;
    }

    /// Expires the client's session.
    pub fn expel(&mut self) {
        self.member = None;
        self.phase = Phase::Preparing;
    }

    pub fn is_stable(&self) -> bool {
        self.phase == Phase::Stable
    }

    /// `None` if the request is held.
    pub fn respond(&mut self, node: i32, request: &Request) -> Option<Response> {
        let is_coordinator = node == self.node;
        Some(match request {
            Request::FindCoordinator(request) => {
                let (host, port) = address(self.node);
                let key = request.coordinator_keys[0].clone();
                let found =
                    Coordinator { key, node_id: self.node, host: host.into(), port: port.into(), ..Default::default() };
                FindCoordinatorResponse { coordinators: vec![found], ..Default::default() }.into()
            }
            Request::JoinGroup(_) if !is_coordinator => {
                JoinGroupResponse { error_code: ErrorCode::NotCoordinator, ..Default::default() }.into()
            }
            Request::JoinGroup(request) => self.join(request)?.into(),
            Request::SyncGroup(request) => SyncGroupResponse {
                error_code: if is_coordinator { self.check_sync(request) } else { ErrorCode::NotCoordinator },
                assignment: self.assignment(),
                ..Default::default()
            }
            .into(),
            Request::Heartbeat(request) => {
                let error_code = if is_coordinator { self.heartbeat(request) } else { ErrorCode::NotCoordinator };
                HeartbeatResponse { error_code, ..Default::default() }.into()
            }
            Request::LeaveGroup(_) => {
                self.member = None;
                self.phase = Phase::Empty;
                self.left = true;
                LeaveGroupResponse::default().into()
            }
            Request::OffsetCommit(request) => self.commit(is_coordinator, request).into(),
            Request::OffsetFetch(request) => self.fetch(is_coordinator, request).into(),
            other => panic!("{:?} is not for a coordinator", other.api_key()),
        })
    }

    fn join(&mut self, request: &JoinGroupRequest) -> Option<JoinGroupResponse> {
        let refuse = |error_code, member_id| JoinGroupResponse { error_code, member_id, ..Default::default() };
        if request.member_id.is_empty() {
            self.ids += 1;
            let id = Str::from(format!("member-{}", self.ids));
            return Some(refuse(ErrorCode::MemberIdRequired, id));
        }
        let is_new = self.member.is_none() && request.member_id == format!("member-{}", self.ids).as_str();
        if !is_new && self.member.as_ref() != Some(&request.member_id) {
            return Some(refuse(ErrorCode::UnknownMemberId, Str::default()));
        }
        self.subscription = request.protocols[0].metadata.clone();
        self.member = Some(request.member_id.clone());
        self.phase = Phase::Preparing;
        if self.holds {
            return None;
        }
        self.joins += 1;
        self.generation += 1;
        self.phase = Phase::Completing;
        let me = request.member_id.clone();
        let leader = if self.assigns.is_some() { Str::from("another") } else { me.clone() };
        let described = JoinGroupResponseMember {
            member_id: me.clone(),
            metadata: self.subscription.clone(),
            ..Default::default()
        };
        Some(JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: Some(request.protocol_type.clone()),
            protocol_name: Some(request.protocols[0].name.clone()),
            members: if leader == me { vec![described] } else { Vec::new() },
            leader,
            member_id: me,
            ..Default::default()
        })
    }

    fn check_sync(&mut self, request: &SyncGroupRequest) -> ErrorCode {
        // Kafka requires the protocol type and name from version 5 on.
        if request.protocol_type.is_none() || request.protocol_name.is_none() {
            return ErrorCode::InconsistentGroupProtocol;
        }
        if self.member.as_ref() != Some(&request.member_id) {
            return ErrorCode::UnknownMemberId;
        }
        if request.generation_id != self.generation {
            return ErrorCode::IllegalGeneration;
        }
        if self.phase == Phase::Preparing {
            return ErrorCode::RebalanceInProgress;
        }
        if self.phase == Phase::Completing {
            self.assigned = request.assignments.first().map(|mine| mine.assignment.clone()).unwrap_or_default();
        }
        self.phase = Phase::Stable;
        ErrorCode::None
    }

    fn assignment(&self) -> Bytes {
        match &self.assigns {
            Some(partition_set) => encode(partition_set),
            None => self.assigned.clone(),
        }
    }

    fn check(&self, member: &Str, generation: i32) -> ErrorCode {
        if self.member.as_ref() != Some(member) {
            ErrorCode::UnknownMemberId
        } else if generation != self.generation {
            ErrorCode::IllegalGeneration
        } else {
            ErrorCode::None
        }
    }

    fn heartbeat(&self, request: &HeartbeatRequest) -> ErrorCode {
        match self.check(&request.member_id, request.generation_id) {
            ErrorCode::None if self.phase == Phase::Preparing => ErrorCode::RebalanceInProgress,
            error => error,
        }
    }

    fn commit(&mut self, is_coordinator: bool, request: &OffsetCommitRequest) -> OffsetCommitResponse {
        let error = match self.check(&request.member_id, request.generation_id_or_member_epoch) {
            _ if !is_coordinator => ErrorCode::NotCoordinator,
            ErrorCode::None => self.commit_errors.pop_front().unwrap_or_default(),
            error => error,
        };
        let mut counted = BTreeMap::new();
        let topics = request.topics.iter().map(|topic| {
            let is_deleted = self.deleted.contains(&topic.name);
            let error_code = if is_deleted { ErrorCode::UnknownTopicOrPartition } else { error };
            let partitions = topic.partitions.iter().map(|partition| {
                if error_code.is_ok() {
                    counted.insert((topic.name.detached(), partition.partition_index), partition.committed_offset);
                }
                OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
            });
            OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions: partitions.collect(),
            }
        });
        let topics = topics.collect();
        self.committed.extend(counted.clone());
        if !counted.is_empty() {
            self.commits.push(counted);
        }
        OffsetCommitResponse { topics, ..Default::default() }
    }

    fn fetch(&self, is_coordinator: bool, request: &OffsetFetchRequest) -> OffsetFetchResponse {
        let group = &request.groups[0];
        let topics = group.topics.iter().flatten().map(|topic| OffsetFetchResponseTopic {
            name: topic.name.clone(),
            partitions: topic
                .partition_indexes
                .iter()
                .map(|index| OffsetFetchResponsePartition {
                    partition_index: *index,
                    committed_offset: self.committed.get(&(topic.name.clone(), *index)).copied().unwrap_or(-1),
                    ..Default::default()
                })
                .collect(),
            topic_id: topic.topic_id,
        });
        let error_code = match (is_coordinator, self.loads) {
            (false, _) => ErrorCode::NotCoordinator,
            (true, true) => ErrorCode::CoordinatorLoadInProgress,
            (true, false) => ErrorCode::None,
        };
        let topics = if error_code.is_ok() { topics.collect() } else { Vec::new() };
        let group = OffsetFetchResponseGroup { group_id: group.group_id.clone(), topics, error_code };
        OffsetFetchResponse { groups: vec![group], ..Default::default() }
    }
}

/// Kafka's ConsumerProtocolAssignment, version 0.
fn encode(partition_set: &PartitionSet) -> Bytes {
    let mut writer = Writer::new();
    writer.put_i16(0);
    writer.put_length(Some(partition_set.len()), false).unwrap();
    for (topic, partition) in partition_set {
        writer.put_string_length(Some(topic.len()), false).unwrap();
        writer.put_slice(topic.as_bytes());
        writer.put_length(Some(1), false).unwrap();
        writer.put_i32(*partition);
    }
    writer.put_length(None, false).unwrap();
    writer.into_bytes()
}
