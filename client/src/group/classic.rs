//! Membership in a consumer group with Kafka's classic protocol: JoinGroup, SyncGroup, Heartbeat and LeaveGroup.
//!
//! One request is in flight at a time. Invariant: the member joins only when its caller allows it, so no partition
//! moves while the application processes it. The group's leader starts a rebalance when partition counts change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, Request, Response, SyncGroupRequest,
        join_group::{JoinGroupRequestProtocol, JoinGroupResponseMember},
        leave_group::MemberIdentity,
        sync_group::SyncGroupRequestAssignment,
    },
    wire::{EncodeError, Str},
};

use super::{
    GroupError,
    assignor::{self, Assignor, CustomAssignor, Member},
    config::GroupConfig,
    coordinator::Coordinator,
    membership::{Change, Identity},
    protocol::{
        PROTOCOL_TYPE, Subscription, TopicPartition, decode_assignment, decode_assignment_data, encode_assignment,
        encode_sticky,
    },
};
use crate::{
    cluster::{CallError, CallId, Cluster, SILENCE_CHECK},
    connection::RequestError,
    io::{Monotonic, Now, milliseconds},
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the leader waits for the metadata of subscribed topics before it assigns the known ones.
const TOPICS_MAX: Duration = Duration::from_secs(5);
/// How often the leader checks whether a missing topic has been created.
const MISSING_PAUSE: Duration = Duration::from_secs(1);
/// The minimum timeout of JoinGroup. Coordinators may delay the response for seconds even in a healthy group.
const JOIN_TIMEOUT_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Not a member of the current generation.
    Unjoined,
    /// Joined, and waiting for its assignment.
    Joined,
    Member,
    Leaving,
    Left,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Join,
    Sync,
    Heartbeat,
    Leave,
}

#[derive(Debug)]
struct Call {
    id: CallId,
    step: Step,
    node: Option<i32>,
}

/// The extra state of the group's leader.
#[derive(Debug)]
struct LeaderState {
    assignor: Assignor,
    /// If set, it assigns in place of `assignor`.
    custom: Option<Arc<dyn CustomAssignor>>,
    members: Vec<Member>,
    /// The coordinator keeps the existing assignment (KIP-814).
    skip: bool,
    /// The deadline for the metadata of subscribed topics.
    until: Monotonic,
    /// The metadata refresh count when this member became leader. It waits for a later refresh before it assigns.
    metadata_after: u64,
    /// The partition counts that were assigned. `compared` is the metadata generation last checked against them.
    partitions: BTreeMap<Str, i32>,
    compared: u64,
    /// The assignment sent in SyncGroup. A retry must repeat it: the coordinator keeps a generation's first assignment,
    /// so a recomputed one could make `partitions` count partitions that no member got.
    sent: Option<Vec<SyncGroupRequestAssignment>>,
}

#[derive(Debug)]
pub(super) struct ClassicMember {
    identity: Identity,
    phase: Phase,
    call: Option<Call>,
    not_before: Monotonic,
    heartbeat_due: Monotonic,
    /// When to look the coordinator up again if the call is still in flight.
    check_at: Monotonic,
    /// A join has timed out, and the next one is not sent yet.
    repeats_join: bool,
    /// The member must rejoin, because a rebalance is running or needed.
    must_rejoin: bool,
    as_leader: Option<LeaderState>,
    /// The assignor named in the JoinGroup response.
    protocol: Option<Str>,
    /// The topics subscribed to in the last JoinGroup.
    topics: BTreeSet<Str>,
    /// When the leader next refreshes the metadata of missing topics.
    metadata_refresh_due: Monotonic,
    /// The previous assignment and its generation, for the eager sticky assignor.
    last_assignment: (BTreeSet<TopicPartition>, i32),
    last: Option<String>,
}

impl ClassicMember {
    pub(super) fn new(config: &GroupConfig) -> Self {
        Self {
            identity: Identity::new(config.group.clone(), config.instance_id.clone()),
            phase: Phase::Unjoined,
            call: None,
            not_before: Monotonic::default(),
            heartbeat_due: Monotonic::default(),
            check_at: Monotonic::default(),
            repeats_join: false,
            must_rejoin: false,
            as_leader: None,
            protocol: None,
            topics: BTreeSet::new(),
            metadata_refresh_due: Monotonic::default(),
            last_assignment: (BTreeSet::new(), -1),
            last: None,
        }
    }

    /// The member's identity, while it is in a generation and may commit.
    pub(super) fn identity(&self) -> Option<&Identity> {
        (self.phase == Phase::Member).then_some(&self.identity)
    }

    /// Whether the member must revoke partitions and rejoin.
    pub(super) fn must_rejoin(&self) -> bool {
        self.phase == Phase::Member && self.must_rejoin && !self.identity.joins
    }

    pub(super) fn has_left(&self) -> bool {
        self.phase == Phase::Left
    }

    /// Why the last request failed, for error messages.
    pub(super) fn last_failure(&self) -> Option<&str> {
        self.last.as_deref()
    }

    /// Starts a rebalance as soon as the member may join.
    pub(super) fn join_again(&mut self) {
        self.must_rejoin = true;
    }

    /// Begins to leave the group. A static member sends no LeaveGroup, so that it can return within its session.
    pub(super) fn leave(&mut self) {
        if matches!(self.phase, Phase::Leaving | Phase::Left) {
            return;
        }
        let is_known = !self.identity.member_id.is_empty() && self.identity.instance_id.is_none();
        self.phase = if is_known { Phase::Leaving } else { Phase::Left };
        self.abandon();
        self.as_leader = None;
    }

    /// Undoes `leave`. The member keeps its id unless LeaveGroup has completed.
    pub(super) fn resume_membership(&mut self) {
        if matches!(self.phase, Phase::Leaving | Phase::Left) {
            self.reset();
        }
    }

    /// Stops waiting for the JoinGroup response. The coordinator still holds the request.
    pub(super) fn stop_joining(&mut self) {
        self.repeats_join = false;
        if self.identity.joins {
            self.call = None;
        }
    }

    /// Whether a newer generation than the one in `identity` may have begun.
    pub(super) fn is_joining(&self) -> bool {
        self.repeats_join || self.call.as_ref().is_some_and(|call| call.step == Step::Join)
    }

    /// Ignores the response to the call in flight.
    fn abandon(&mut self) {
        self.repeats_join = false;
        self.call = None;
        self.identity.joins = false;
    }

    fn reset(&mut self) {
        self.phase = Phase::Unjoined;
        self.identity.generation = -1;
        self.must_rejoin = false;
        self.as_leader = None;
        self.abandon();
    }

    /// Sends the next request that is due. `owned` lists the member's partitions; `None` forbids joining.
    pub(super) fn advance(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        config: &GroupConfig,
        owned: Option<&dyn Fn() -> BTreeSet<TopicPartition>>,
    ) -> Result<(), GroupError> {
        if let Some(call) = &self.call {
            if now.monotonic < self.check_at {
                return Ok(());
            }
            if coordinator.node() == call.node {
                coordinator.look_up(now, cluster);
                self.check_at = now.monotonic + SILENCE_CHECK;
                return Ok(());
            }
            // The coordinator has moved, so this call will get no response.
            if call.step == Step::Join {
                self.join_failed();
            }
            self.call = None;
        }
        if self.not_before > now.monotonic {
            return Ok(());
        }
        let step = match self.phase {
            Phase::Leaving => Step::Leave,
            Phase::Joined => Step::Sync,
            Phase::Unjoined if owned.is_some() => Step::Join,
            Phase::Member if self.must_rejoin && owned.is_some() => Step::Join,
            Phase::Member if self.heartbeat_due <= now.monotonic => Step::Heartbeat,
            Phase::Unjoined | Phase::Member | Phase::Left => return Ok(()),
        };
        // A pending JoinGroup may block the coordinator connection. In that case use the shared connection.
        let ready_target = if step == Step::Leave || self.identity.joins {
            Coordinator::target_on_shared_connection
        } else {
            Coordinator::ready_target
        };
        let Some(target) = ready_target(coordinator, now, cluster) else { return Ok(()) };
        let wait_max = cluster.config().request_timeout;
        let (request, timeout) = match step {
            Step::Join => {
                let request = self
                    .join(config, owned.expect("JoinGroup is sent only when the owned partitions are known")())
                    .map_err(inexpressible)?;
                self.topics.clone_from(&config.topics);
                (self.identity.joins, self.repeats_join) = (true, false);
                // Time out and rejoin before a long rebalance ends, or a dead connection would go unnoticed.
                (request, wait_max.max(JOIN_TIMEOUT_MIN))
            }
            Step::Sync => match self.sync(now, cluster)? {
                Some(request) => (request, wait_max),
                None => return Ok(()),
            },
            Step::Heartbeat => (self.heartbeat(), wait_max.min(config.session_timeout)),
            Step::Leave => (self.leaving(), wait_max.min(config.session_timeout)),
        };
        self.check_at = now.monotonic + SILENCE_CHECK;
        let id = cluster.call_within(now, target, request, timeout);
        self.call = Some(Call { id, step, node: coordinator.node() });
        Ok(())
    }

    /// The earliest deadline after `polled`.
    pub(super) fn next_deadline(&self, polled: Monotonic) -> Option<Monotonic> {
        // A leader that waits for metadata must wake at its deadline.
        let metadata_deadline =
            self.as_leader.as_ref().filter(|_| self.phase == Phase::Joined).map(|leader| leader.until);
        let next = match (&self.call, self.phase) {
            (Some(_), _) => Some(self.check_at),
            (None, Phase::Left) => None,
            (None, Phase::Member) => Some(self.not_before.max(self.heartbeat_due)),
            (None, Phase::Unjoined | Phase::Joined | Phase::Leaving) => Some(self.not_before),
        };
        [metadata_deadline, next].into_iter().flatten().filter(|at| *at > polled).min()
    }

    /// As the group's leader, starts a rebalance when a subscribed topic is created, deleted or grown.
    pub(super) fn watch_topics(&mut self, now: Now, cluster: &mut Cluster) {
        let (Phase::Member, Some(leader)) = (self.phase, &mut self.as_leader) else { return };
        let generation = cluster.metadata_generation();
        if leader.compared != generation {
            leader.compared = generation;
            self.must_rejoin |= leader.count_partitions(cluster) != leader.partitions;
        }
        if self.metadata_refresh_due <= now.monotonic {
            self.metadata_refresh_due = now.monotonic + MISSING_PAUSE;
            if leader.topics().any(|topic| !leader.partitions.contains_key(topic)) {
                cluster.refresh_metadata();
            }
        }
    }

    fn join(&self, config: &GroupConfig, owned: BTreeSet<TopicPartition>) -> Result<Request, EncodeError> {
        let protocol = |name, user_data| {
            let (topics, generation) = (config.topics.clone(), self.identity.generation);
            let subscription = Subscription { topics, user_data, owned: owned.clone(), generation };
            Ok(JoinGroupRequestProtocol { name, metadata: subscription.encode()? })
        };
        let built_in = |assignor: &Assignor| {
            let (last, generation) = &self.last_assignment;
            let sends_last_assignment = *assignor == Assignor::Sticky && *generation >= 0;
            protocol(assignor.name(), sends_last_assignment.then(|| encode_sticky(last, *generation)).transpose()?)
        };
        let protocols = match &config.custom_assignor {
            Some(custom) => vec![protocol(custom.name(), Some(custom.user_data()))?],
            None => config.assignors.iter().map(built_in).collect::<Result<_, EncodeError>>()?,
        };
        let request = JoinGroupRequest {
            group_id: self.identity.group.clone(),
            session_timeout_ms: milliseconds(config.session_timeout),
            rebalance_timeout_ms: milliseconds(config.processing_time_max),
            member_id: self.identity.member_id.clone(),
            group_instance_id: self.identity.instance_id.clone(),
            protocol_type: PROTOCOL_TYPE,
            protocols,
            reason: None,
        };
        Ok(request.into())
    }

    /// Builds the SyncGroup request. `None` if this member leads the group and still waits for metadata.
    fn sync(&mut self, now: Now, cluster: &mut Cluster) -> Result<Option<Request>, GroupError> {
        let assignments = match &mut self.as_leader {
            None => Vec::new(),
            Some(LeaderState { sent: Some(sent), .. }) => sent.clone(),
            Some(leader) => {
                let is_known = leader.topics().all(|topic| is_settled(cluster, topic));
                let is_new = cluster.metadata_generation() > leader.metadata_after;
                if !is_known {
                    cluster.refresh_metadata();
                }
                if !(is_known && is_new) && now.monotonic < leader.until {
                    return Ok(None);
                }
                let assignments = leader.assign(cluster).map_err(inexpressible)?;
                leader.sent.insert(assignments).clone()
            }
        };
        let request = SyncGroupRequest {
            group_id: self.identity.group.clone(),
            generation_id: self.identity.generation,
            member_id: self.identity.member_id.clone(),
            group_instance_id: self.identity.instance_id.clone(),
            protocol_type: Some(PROTOCOL_TYPE),
            protocol_name: self.protocol.clone(),
            assignments,
        };
        Ok(Some(request.into()))
    }

    fn heartbeat(&self) -> Request {
        HeartbeatRequest {
            group_id: self.identity.group.clone(),
            generation_id: self.identity.generation,
            member_id: self.identity.member_id.clone(),
            group_instance_id: self.identity.instance_id.clone(),
        }
        .into()
    }

    fn leaving(&self) -> Request {
        let Identity { group, member_id, .. } = self.identity.clone();
        let members = vec![MemberIdentity { member_id, ..Default::default() }];
        LeaveGroupRequest { group_id: group, members, ..Default::default() }.into()
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        self.call.as_ref().is_some_and(|in_flight| in_flight.id == call)
    }

    /// Handles the outcome of the call in flight. A returned error is fatal.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        config: &GroupConfig,
        outcome: Result<Response, CallError>,
    ) -> Result<Option<Change>, GroupError> {
        let Call { step, .. } = self.call.take().expect("a response is handled only while its request is in flight");
        self.identity.joins = false;
        self.heartbeat_due = now.monotonic + config.heartbeat_interval;
        let error = match outcome {
            Ok(Response::JoinGroup(response)) if response.error_code.is_ok() => {
                self.joined(now, cluster, config, response)?;
                return Ok(None);
            }
            Ok(Response::JoinGroup(response)) => {
                if response.error_code == ErrorCode::MemberIdRequired {
                    self.identity.member_id = response.member_id.detached();
                    return Ok(None);
                }
                response.error_code
            }
            Ok(Response::SyncGroup(response)) if response.error_code.is_ok() => {
                let assignment = decode_assignment(response.assignment.clone()).map_err(|error| {
                    GroupError::Incompatible(format!("the leader's assignment is malformed: {error}"))
                })?;
                if let Some(custom) = &config.custom_assignor {
                    custom.on_assignment(decode_assignment_data(response.assignment));
                }
                self.last_assignment = (assignment.clone(), self.identity.generation);
                self.phase = Phase::Member;
                self.last = None;
                return Ok(Some(Change::Assigned(assignment)));
            }
            Ok(Response::SyncGroup(response)) => response.error_code,
            Ok(Response::Heartbeat(response)) => response.error_code,
            Ok(Response::LeaveGroup(response)) => response.error_code,
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Err(error.into()),
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                coordinator.forget(error.to_string());
                self.last = Some(error.to_string());
                self.not_before = now.monotonic + RETRY_PAUSE;
                // A new coordinator needs a heartbeat soon.
                self.heartbeat_due = self.not_before;
                match (step, error) {
                    // The rebalance probably waits for another member, so this one may keep committing.
                    (Step::Join, CallError::TimedOut) => self.repeats_join = true,
                    (Step::Join, _) => self.join_failed(),
                    _ => {}
                }
                return Ok(None);
            }
        };
        if step == Step::Leave && !error.is_retriable() {
            // LeaveGroup ends the membership, whether it succeeds or fails with a non-retriable error.
            self.phase = Phase::Left;
            self.identity.member_id = Str::default();
            return Ok(None);
        }
        if error.is_ok() {
            self.last = None;
            return Ok(None);
        }
        self.last = Some(error.to_string());
        if step == Step::Join {
            self.join_failed();
        }
        self.refused(now, coordinator, step, error)
    }

    /// Leaves the generation, because the group may have rebalanced without this member.
    fn join_failed(&mut self) {
        self.abandon();
        self.phase = Phase::Unjoined;
    }

    fn joined(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        config: &GroupConfig,
        response: JoinGroupResponse,
    ) -> Result<(), GroupError> {
        self.phase = Phase::Joined;
        // The subscription may have changed during the join.
        self.must_rejoin = self.topics != config.topics;
        self.identity.member_id = response.member_id.detached();
        self.identity.generation = response.generation_id;
        self.as_leader = None;
        self.protocol = response.protocol_name.as_ref().map(Str::detached);
        if response.leader != self.identity.member_id {
            return Ok(());
        }
        let name = self.protocol.clone().unwrap_or_default();
        let assignor = match &config.custom_assignor {
            Some(custom) => (custom.name() == name).then_some(Assignor::CooperativeSticky),
            None => config.assignors.iter().copied().find(|assignor| assignor.name() == name),
        };
        let assignor =
            assignor.ok_or_else(|| GroupError::Incompatible(format!("this consumer has no assignor {name}")))?;
        let member = |member: JoinGroupResponseMember| {
            // A member with a malformed subscription gets no partitions.
            let subscription = Subscription::decode(member.metadata).unwrap_or_default();
            let instance_id = member.group_instance_id.as_ref().map(Str::detached);
            Member::new(assignor, member.member_id.detached(), instance_id, subscription)
        };
        let members: Vec<Member> = response.members.into_iter().map(member).collect();
        members.iter().flat_map(|member| &member.topics).for_each(|topic| cluster.want_topic(topic));
        cluster.refresh_metadata();
        self.as_leader = Some(LeaderState {
            assignor,
            custom: config.custom_assignor.clone(),
            members,
            skip: response.skip_assignment,
            until: now.monotonic + TOPICS_MAX,
            metadata_after: cluster.metadata_generation(),
            partitions: BTreeMap::new(),
            compared: 0,
            sent: None,
        });
        Ok(())
    }

    fn refused(
        &mut self,
        now: Now,
        coordinator: &mut Coordinator,
        step: Step,
        error: ErrorCode,
    ) -> Result<Option<Change>, GroupError> {
        match error {
            ErrorCode::RebalanceInProgress if step == Step::Heartbeat => self.must_rejoin = true,
            // Another rebalance has begun already.
            ErrorCode::RebalanceInProgress => {
                self.phase = Phase::Unjoined;
                self.not_before = now.monotonic + if step == Step::Join { RETRY_PAUSE } else { Duration::ZERO };
            }
            ErrorCode::UnknownMemberId | ErrorCode::IllegalGeneration => return Ok(Some(self.lose(error))),
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => {
                coordinator.forget(error.to_string());
                self.not_before = now.monotonic + RETRY_PAUSE;
                self.heartbeat_due = self.not_before;
            }
            error if error.is_retriable() => {
                self.not_before = now.monotonic + RETRY_PAUSE;
                self.heartbeat_due = self.not_before;
            }
            ErrorCode::FencedInstanceId => return Err(GroupError::Fenced),
            error => return Err(GroupError::Refused(error)),
        }
        Ok(None)
    }

    /// Handles an error which says that the coordinator no longer knows this member in its generation.
    pub(super) fn lose(&mut self, error: ErrorCode) -> Change {
        if error == ErrorCode::UnknownMemberId {
            self.identity.member_id = Str::default();
        }
        self.reset();
        Change::Lost
    }
}

/// Whether the metadata has a definite result for the topic, as opposed to none or a transient error.
fn is_settled(cluster: &Cluster, topic: &Str) -> bool {
    let error = cluster.metadata().topics.get(topic).map(|topic| topic.error);
    error.is_some_and(|error| !error.is_retriable() || error == ErrorCode::UnknownTopicOrPartition)
}

impl LeaderState {
    /// The topics of all members, with duplicates.
    fn topics(&self) -> impl Iterator<Item = &Str> {
        self.members.iter().flat_map(|member| &member.topics)
    }

    fn assign(&mut self, cluster: &Cluster) -> Result<Vec<SyncGroupRequestAssignment>, EncodeError> {
        self.partitions = self.count_partitions(cluster);
        self.compared = cluster.metadata_generation();
        if self.skip {
            return Ok(Vec::new());
        }
        let shares = match &self.custom {
            Some(custom) => assignor::assign_custom(&**custom, self.members.clone(), &self.partitions),
            None => assignor::assign(self.assignor, self.members.clone(), &self.partitions),
        };
        let assign = |(member_id, share)| {
            let data = self.custom.as_ref().map(|custom| custom.assignment_data(&member_id));
            Ok(SyncGroupRequestAssignment { member_id, assignment: encode_assignment(&share, data.as_ref())? })
        };
        shares.into_iter().map(assign).collect()
    }

    /// The partition count of each subscribed topic that exists.
    fn count_partitions(&self, cluster: &Cluster) -> BTreeMap<Str, i32> {
        let topics: BTreeSet<&Str> = self.topics().collect();
        let count = |topic: &Str| {
            if !is_settled(cluster, topic) {
                // Keep the old count while the topic's metadata has a retriable error.
                return self.partitions.get_key_value(topic).map(|(topic, count)| (topic.clone(), *count));
            }
            let partitions = cluster.metadata().topics.get(topic)?.partitions.len();
            (partitions > 0).then(|| (topic.clone(), i32::try_from(partitions).unwrap_or(i32::MAX)))
        };
        topics.into_iter().filter_map(count).collect()
    }
}

fn inexpressible(error: EncodeError) -> GroupError {
    RequestError::Inexpressible(error.to_string()).into()
}
