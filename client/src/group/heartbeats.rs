//! Membership by heartbeats alone, in a consumer group (KIP-848) or a share group (KIP-932). The coordinator assigns.
//!
//! One heartbeat is in flight at a time. Invariant: a heartbeat reports a partition as owned from the response that
//! assigned it until the caller has released it, so the coordinator never gives away a partition that is in use. A
//! consumer that has lost its membership never uses that member id again, so its late commits are refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ConsumerGroupHeartbeatRequest, MetadataRequest, Request, Response, ShareGroupHeartbeatRequest,
        consumer_group_heartbeat::{Assignment, JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH, TopicPartitions},
        metadata::MetadataRequestTopic,
    },
    wire::{Str, Uuid},
};

use super::{
    GroupError,
    coordinator::Coordinator,
    membership::{Change, Identity},
    protocol::TopicPartition,
};
use crate::{
    cluster::{CallError, CallId, Cluster, SILENCE_CHECK, Target},
    io::{Monotonic, Now, milliseconds},
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pause between attempts to get the name of a topic, or an instance id that is in use.
const WAIT_PAUSE: Duration = Duration::from_millis(250);
/// The timeout of a heartbeat, well within the default session of 45 s.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a static member waits for the session of a crashed predecessor to end. Brokers allow sessions of 60 s, and
/// a new coordinator restarts them.
const PREDECESSOR_MAX: Duration = Duration::from_secs(120);

/// What only members of consumer groups tell their coordinator.
#[derive(Debug)]
pub(crate) struct ConsumerSettings {
    pub(super) instance_id: Option<Str>,
    pub(super) regex: Option<Str>,
    pub(super) assignor: Option<Str>,
    pub(super) rebalance_timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Joining,
    Member,
    Leaving { rejoins: bool },
    Left,
}

#[derive(Debug)]
struct Call {
    id: CallId,
    node: Option<i32>,
    /// When to look the coordinator up again if the call is still in flight.
    check_at: Monotonic,
}

#[derive(Debug)]
pub(crate) struct Heartbeats {
    identity: Identity,
    topics: BTreeSet<Str>,
    rack: Option<Str>,
    /// `None` in a share group.
    consumer: Option<ConsumerSettings>,
    phase: Phase,
    call: Option<Call>,
    not_before: Monotonic,
    heartbeat_due: Monotonic,
    /// The coordinator may lack the member's topics or partitions, so a heartbeat with all fields is due at once.
    needs_full_heartbeat: bool,
    partitions: Partitions,
    /// Since when another member has held this member's instance id.
    blocked_since: Option<Monotonic>,
    last: Option<String>,
}

/// The member's partitions. The coordinator names topics by id, and the caller by name.
#[derive(Debug, Default)]
struct Partitions {
    /// The coordinator's latest assignment.
    assigned: BTreeSet<(Uuid, i32)>,
    /// `assigned`, and the partitions of earlier assignments that the caller may still use.
    owned: BTreeSet<(Uuid, i32)>,
    /// The last assignment that the caller has taken.
    taken: BTreeSet<TopicPartition>,
    /// `taken` or `owned` may differ from `assigned`.
    is_changing: bool,
    /// The topics of `assigned`; `None` while the name is unknown.
    names: BTreeMap<Uuid, Option<Str>>,
    lookup: Option<CallId>,
    metadata_refresh_due: Monotonic,
}

impl Heartbeats {
    pub(crate) fn new(
        group: Str,
        topics: BTreeSet<Str>,
        rack: Option<&str>,
        consumer: Option<ConsumerSettings>,
    ) -> Self {
        Self {
            identity: Identity::new(group, consumer.as_ref().and_then(|settings| settings.instance_id.clone())),
            topics,
            rack: rack.map(Str::from),
            consumer,
            phase: Phase::Joining,
            call: None,
            not_before: Monotonic::default(),
            heartbeat_due: Monotonic::default(),
            needs_full_heartbeat: true,
            partitions: Partitions::default(),
            blocked_since: None,
            last: None,
        }
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        (self.phase == Phase::Member).then_some(&self.identity)
    }

    /// Empty until the first heartbeat. A member of a share group keeps its id, because its locks belong to it.
    pub(crate) fn member_id(&self) -> &Str {
        &self.identity.member_id
    }

    pub(crate) fn has_left(&self) -> bool {
        self.phase == Phase::Left
    }

    /// Why the last request failed, for error messages.
    pub(crate) fn last_failure(&self) -> Option<&str> {
        self.last.as_deref()
    }

    pub(super) fn subscribe(&mut self, topics: BTreeSet<Str>) {
        (self.topics, self.needs_full_heartbeat) = (topics, true);
    }

    /// The member's full assignment, if it has changed. By asking, the caller confirms that it uses no partition outside
    /// of the last one.
    pub(crate) fn next_assignment(&mut self) -> Option<BTreeSet<TopicPartition>> {
        let Partitions { assigned, owned, taken, is_changing: is_changing @ true, names, .. } = &mut self.partitions
        else {
            return None;
        };
        let named: BTreeSet<_> =
            assigned.iter().filter_map(|(topic, partition)| Some((names[topic].clone()?, *partition))).collect();
        if named != *taken {
            taken.clone_from(&named);
            return Some(named);
        }
        *is_changing = false;
        self.needs_full_heartbeat |= owned != assigned && self.consumer.is_some();
        owned.clone_from(assigned);
        None
    }

    /// Begins to leave the group. A static member's partitions wait for its successor until its session ends.
    pub(crate) fn leave(&mut self) {
        match &mut self.phase {
            Phase::Leaving { rejoins } => *rejoins = false,
            Phase::Left => {}
            Phase::Joining if self.identity.member_id.is_empty() => self.enter(Phase::Left),
            Phase::Joining | Phase::Member => self.enter(Phase::Leaving { rejoins: false }),
        }
    }

    /// Joins again once `leave` has completed.
    pub(crate) fn resume_membership(&mut self) {
        match &mut self.phase {
            Phase::Leaving { rejoins } => *rejoins = true,
            Phase::Left => self.enter(Phase::Joining),
            Phase::Joining | Phase::Member => {}
        }
    }

    /// Handles an error which says that the coordinator no longer accepts this member in its epoch.
    pub(super) fn lose(&mut self, error: ErrorCode) -> Change {
        // A fenced consumer is still in the group. Unless it leaves, its partitions wait until its session ends.
        let is_still_member = self.consumer.is_some() && error == ErrorCode::FencedMemberEpoch;
        self.enter(if is_still_member { Phase::Leaving { rejoins: true } } else { Phase::Joining });
        Change::Lost
    }

    /// Enters a phase outside of the group.
    fn enter(&mut self, phase: Phase) {
        if phase == Phase::Joining && self.consumer.is_some() {
            self.identity.member_id = Str::default();
        }
        (self.phase, self.identity.generation, self.call, self.needs_full_heartbeat) = (phase, -1, None, true);
        self.partitions = Partitions::default();
    }

    /// Sends the requests that are due.
    pub(crate) fn advance(&mut self, now: Now, cluster: &mut Cluster, coordinator: &mut Coordinator) {
        self.partitions.look_up_names(now, cluster);
        if let Some(call) = &mut self.call {
            if now.monotonic < call.check_at {
                return;
            }
            if coordinator.node() == call.node {
                coordinator.look_up(now, cluster);
                call.check_at = now.monotonic + SILENCE_CHECK;
                return;
            }
            // The coordinator has moved, so this call will get no response.
            (self.call, self.needs_full_heartbeat) = (None, true);
        }
        if self.due_at().is_none_or(|at| at > now.monotonic) {
            return;
        }
        let Some(target) = coordinator.ready_target(now, cluster) else { return };
        if self.identity.member_id.is_empty() {
            self.identity.member_id = cluster.unique_id(now).to_string().into();
        }
        let id = cluster.call_within(now, target, self.request(), TIMEOUT.min(cluster.config().request_timeout));
        self.call = Some(Call { id, node: coordinator.node(), check_at: now.monotonic + SILENCE_CHECK });
        self.needs_full_heartbeat = false;
    }

    /// When to send the next heartbeat, unless one is in flight.
    fn due_at(&self) -> Option<Monotonic> {
        match self.phase {
            Phase::Left => None,
            Phase::Member if !self.needs_full_heartbeat => Some(self.heartbeat_due),
            Phase::Joining | Phase::Member | Phase::Leaving { .. } => Some(self.not_before),
        }
    }

    /// The earliest deadline after `polled`.
    pub(crate) fn next_deadline(&self, polled: Monotonic) -> Option<Monotonic> {
        let heartbeat = self.call.as_ref().map(|call| call.check_at).or_else(|| self.due_at());
        [heartbeat, Some(self.partitions.metadata_refresh_due)].into_iter().flatten().filter(|at| *at > polled).min()
    }

    fn request(&self) -> Request {
        let Identity { group: group_id, instance_id, member_id, generation, .. } = self.identity.clone();
        let (member_epoch, is_full) = match self.phase {
            Phase::Joining => (JOIN_EPOCH, true),
            Phase::Member => (generation, self.needs_full_heartbeat || generation == JOIN_EPOCH),
            Phase::Leaving { .. } | Phase::Left if instance_id.is_some() => (STATIC_LEAVE_EPOCH, false),
            Phase::Leaving { .. } | Phase::Left => (LEAVE_EPOCH, false),
        };
        let rack_id = self.rack.clone().filter(|_| is_full);
        let subscribed_topic_names = is_full.then(|| self.topics.iter().cloned().collect());
        let Some(settings) = &self.consumer else {
            return ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id, subscribed_topic_names }
                .into();
        };
        let mut request =
            ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, instance_id, ..Default::default() };
        if is_full {
            (request.rack_id, request.subscribed_topic_names) = (rack_id, subscribed_topic_names);
            request.rebalance_timeout_ms = milliseconds(settings.rebalance_timeout);
            request.subscribed_topic_regex.clone_from(&settings.regex);
            request.server_assignor.clone_from(&settings.assignor);
            request.topic_partitions = Some(self.partitions.report());
        }
        request.into()
    }

    pub(crate) fn awaits(&self, call: CallId) -> bool {
        self.call.as_ref().is_some_and(|sent| sent.id == call) || self.partitions.lookup == Some(call)
    }

    /// Handles the outcome of a call that it awaits. A returned error is fatal.
    pub(crate) fn handle_response(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        call: CallId,
        outcome: Result<Response, CallError>,
    ) -> Result<Option<Change>, GroupError> {
        if self.partitions.lookup == Some(call) {
            self.partitions.process_names(now, cluster, call, outcome);
            return Ok(None);
        }
        self.call = None;
        let (error, message, epoch, interval_ms, assignment) = match outcome {
            Ok(Response::ConsumerGroupHeartbeat(it)) => {
                (it.error_code, it.error_message, it.member_epoch, it.heartbeat_interval_ms, it.assignment)
            }
            Ok(Response::ShareGroupHeartbeat(it)) => {
                (it.error_code, it.error_message, it.member_epoch, it.heartbeat_interval_ms, it.assignment)
            }
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Err(self.fail(error.into())),
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                coordinator.forget(error.to_string());
                self.retry(now, error.to_string());
                return Ok(None);
            }
        };
        if let Phase::Leaving { rejoins } = self.phase
            && !error.is_retriable()
        {
            // The membership has ended, whether the request succeeded or was refused.
            self.enter(if rejoins { Phase::Joining } else { Phase::Left });
            return Ok(None);
        }
        if error.is_error() {
            return self.refused(now, coordinator, error, message);
        }
        (self.phase, self.identity.generation, self.blocked_since, self.last) = (Phase::Member, epoch, None, None);
        self.heartbeat_due =
            now.monotonic + Duration::from_millis(interval_ms.try_into().unwrap_or(0)).max(RETRY_PAUSE);
        if let Some(assignment) = assignment {
            self.needs_full_heartbeat |= self.partitions.assign(cluster, assignment) && self.consumer.is_some();
        }
        Ok(None)
    }

    fn refused(
        &mut self,
        now: Now,
        coordinator: &mut Coordinator,
        error: ErrorCode,
        message: Option<Str>,
    ) -> Result<Option<Change>, GroupError> {
        self.retry(now, error.to_string());
        match error {
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch => return Ok(Some(self.lose(error))),
            // The group has expired or become classic. For a join, this error means a group of another type.
            ErrorCode::GroupIdNotFound if self.phase == Phase::Member => return Ok(Some(self.lose(error))),
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => coordinator.forget(error.to_string()),
            ErrorCode::UnreleasedInstanceId
                if now.monotonic.since(*self.blocked_since.get_or_insert(now.monotonic)) < PREDECESSOR_MAX =>
            {
                self.not_before = now.monotonic + WAIT_PAUSE;
            }
            ErrorCode::UnreleasedInstanceId | ErrorCode::FencedInstanceId => return Err(self.fail(GroupError::Fenced)),
            error if error.is_retriable() => {}
            error => return Err(self.fail(GroupError::refused(error, message.as_ref()))),
        }
        Ok(None)
    }

    fn fail(&mut self, error: GroupError) -> GroupError {
        self.enter(Phase::Left);
        error
    }

    fn retry(&mut self, now: Now, why: String) {
        (self.not_before, self.needs_full_heartbeat, self.last) = (now.monotonic + RETRY_PAUSE, true, Some(why));
    }
}

impl Partitions {
    /// Returns whether the member owns more partitions now.
    fn assign(&mut self, cluster: &Cluster, assignment: Assignment) -> bool {
        let topics = assignment.topic_partitions.iter();
        let assigned = topics.flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic_id, *partition)));
        let assigned: BTreeSet<_> = assigned.collect();
        if assigned == self.assigned {
            return false;
        }
        let known: BTreeMap<Uuid, &Str> = cluster.metadata().topics.iter().map(|(name, it)| (it.id, name)).collect();
        let name = |id| self.names.get(id).cloned().flatten().or_else(|| known.get(id).copied().cloned());
        self.names = assigned.iter().map(|(id, _)| (*id, name(id))).collect();
        let has_grown = !assigned.is_subset(&self.owned);
        self.owned.extend(&assigned);
        (self.assigned, self.is_changing) = (assigned, true);
        has_grown
    }

    fn report(&self) -> Vec<TopicPartitions> {
        let mut topics: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
        for (topic, partition) in &self.owned {
            topics.entry(*topic).or_default().push(*partition);
        }
        topics.into_iter().map(|(topic_id, partitions)| TopicPartitions { topic_id, partitions }).collect()
    }

    /// Requests the names of topics that matched a regular expression, or that are newer than the cached metadata.
    fn look_up_names(&mut self, now: Now, cluster: &mut Cluster) {
        if self.lookup.is_some() || self.metadata_refresh_due > now.monotonic {
            return;
        }
        let unnamed = self.names.iter().filter(|(_, name)| name.is_none());
        let topics: Vec<_> = unnamed.map(|(id, _)| MetadataRequestTopic { topic_id: *id, name: None }).collect();
        if !topics.is_empty() {
            let request =
                MetadataRequest { topics: Some(topics), allow_auto_topic_creation: false, ..Default::default() };
            self.lookup = Some(cluster.call(now, Target::Any, request));
        }
    }

    fn process_names(&mut self, now: Now, cluster: &mut Cluster, call: CallId, outcome: Result<Response, CallError>) {
        self.lookup = None;
        if let Ok(Response::Metadata(response)) = outcome {
            for topic in response.topics {
                let name = topic.name.filter(|name| !name.is_empty());
                if let (Some(known @ None), Some(name)) = (self.names.get_mut(&topic.topic_id), name) {
                    (*known, self.is_changing) = (Some(name.detached()), true);
                }
            }
        }
        if self.names.values().any(Option::is_none) {
            self.metadata_refresh_due = now.monotonic + WAIT_PAUSE;
            cluster.avoid_broker_of(call);
        }
    }
}
