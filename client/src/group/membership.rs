//! A consumer's membership in its group, by either of Kafka's two protocols.
//!
//! Invariant: a partition is offered to other members only after the caller has stopped using it.

use std::collections::BTreeSet;

use kauri_protocol::{error::ErrorCode, messages::Response, wire::Str};

use super::{
    GroupError,
    classic::ClassicMember,
    config::{GroupConfig, GroupProtocol},
    coordinator::Coordinator,
    heartbeats::{ConsumerSettings, Heartbeats},
    protocol::TopicPartition,
};
use crate::{
    cluster::{CallError, CallId, Cluster},
    io::{Monotonic, Now},
};

/// The fields that identify this member in requests to the coordinator.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) group: Str,
    pub(super) instance_id: Option<Str>,
    /// Empty until the member has an id.
    pub(super) member_id: Str,
    /// The group's generation or the member's epoch; -1 outside of the group.
    pub(super) generation: i32,
    /// Whether a JoinGroup blocks the coordinator connection. The member may still commit in the old generation.
    pub(super) joins: bool,
}

impl Identity {
    pub(super) fn new(group: Str, instance_id: Option<Str>) -> Self {
        Self { group, instance_id, member_id: Str::default(), generation: -1, joins: false }
    }
}

/// A change of the member's assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// The member's full assignment in the new generation.
    Assigned(BTreeSet<TopicPartition>),
    /// The coordinator has removed the member.
    Lost,
}

#[derive(Debug)]
pub(super) enum Membership {
    Classic(Box<ClassicMember>),
    Consumer(Box<Heartbeats>),
}

/// Calls a method that both protocols have.
macro_rules! either {
    ($self:ident.$method:ident($($argument:expr),*)) => {
        match $self {
            Self::Classic(member) => member.$method($($argument),*),
            Self::Consumer(member) => member.$method($($argument),*),
        }
    };
}

impl Membership {
    pub(super) fn new(config: &GroupConfig, rack: Option<&str>) -> Self {
        if config.protocol == GroupProtocol::Classic {
            return Self::Classic(Box::new(ClassicMember::new(config)));
        }
        let settings = ConsumerSettings {
            instance_id: config.instance_id.clone(),
            regex: config.regex.clone(),
            assignor: config.server_assignor.clone(),
            rebalance_timeout: config.processing_time_max,
        };
        Self::Consumer(Box::new(Heartbeats::new(config.group.clone(), config.topics.clone(), rack, Some(settings))))
    }

    /// The member's identity, while it is in the group and may commit.
    pub(super) fn identity(&self) -> Option<&Identity> {
        either!(self.identity())
    }

    /// Whether the member must revoke partitions and rejoin.
    pub(super) fn must_rejoin(&self) -> bool {
        matches!(self, Self::Classic(member) if member.must_rejoin())
    }

    /// Whether a newer generation than the one in `identity` may have begun.
    pub(super) fn is_joining(&self) -> bool {
        matches!(self, Self::Classic(member) if member.is_joining())
    }

    pub(super) fn has_left(&self) -> bool {
        either!(self.has_left())
    }

    /// Why the last request failed, for error messages.
    pub(super) fn last_failure(&self) -> Option<&str> {
        either!(self.last_failure())
    }

    pub(super) fn subscribe(&mut self, topics: &BTreeSet<Str>) {
        match self {
            Self::Classic(member) => member.join_again(),
            Self::Consumer(member) => member.subscribe(topics.clone()),
        }
    }

    /// Notes that partitions were released. A classic member must rejoin before others get them.
    pub(super) fn note_release(&mut self) {
        if let Self::Classic(member) = self {
            member.join_again();
        }
    }

    /// An assignment that came by heartbeat. The caller asks only while it is not revoking partitions.
    pub(super) fn next_assignment(&mut self) -> Option<BTreeSet<TopicPartition>> {
        match self {
            Self::Classic(_) => None,
            Self::Consumer(member) => member.next_assignment(),
        }
    }

    /// Begins to leave the group.
    pub(super) fn leave(&mut self) {
        either!(self.leave());
    }

    /// Undoes `leave`.
    pub(super) fn resume_membership(&mut self) {
        either!(self.resume_membership());
    }

    /// Stops waiting for a JoinGroup response.
    pub(super) fn stop_joining(&mut self) {
        if let Self::Classic(member) = self {
            member.stop_joining();
        }
    }

    /// Starts a rebalance if this member leads a classic group whose topics have changed.
    pub(super) fn watch_topics(&mut self, now: Now, cluster: &mut Cluster) {
        if let Self::Classic(member) = self {
            member.watch_topics(now, cluster);
        }
    }

    /// Sends the next request that is due. `owned` lists a classic member's partitions; `None` forbids it to join.
    pub(super) fn advance(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        config: &GroupConfig,
        owned: Option<&dyn Fn() -> BTreeSet<TopicPartition>>,
    ) -> Result<(), GroupError> {
        match self {
            Self::Classic(member) => member.advance(now, cluster, coordinator, config, owned)?,
            Self::Consumer(member) => member.advance(now, cluster, coordinator),
        }
        Ok(())
    }

    /// The earliest deadline after `polled`.
    pub(super) fn next_deadline(&self, polled: Monotonic) -> Option<Monotonic> {
        either!(self.next_deadline(polled))
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        either!(self.awaits(call))
    }

    /// Handles the outcome of a call that it awaits. A returned error is fatal.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        config: &GroupConfig,
        (call, outcome): (CallId, Result<Response, CallError>),
    ) -> Result<Option<Change>, GroupError> {
        match self {
            Self::Classic(member) => member.handle_response(now, cluster, coordinator, config, outcome),
            Self::Consumer(member) => member.handle_response(now, cluster, coordinator, call, outcome),
        }
    }

    /// Handles an error which says that the coordinator no longer knows this member in its generation.
    pub(super) fn lose(&mut self, error: ErrorCode) -> Change {
        either!(self.lose(error))
    }
}
