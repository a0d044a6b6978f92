//! Lets an idle group stop its ticks and heartbeats.
//!
//! An idle leader flags its heartbeats. A follower with the same log then stops its election timer, and the leader
//! stops ticking once every reachable member has echoed the flag. Hibernation ends after a timeout, or if term, leader
//! or last index change. A follower that wakes up alone requests heartbeats before it campaigns.
//!
//! Invariant: hibernation only skips ticks, and Raft's safety does not depend on time. Reads still ask a majority.
//! Does not detect failures: the caller watches nodes and calls [`Group::wake`].

use std::time::Duration;

use bytes::Bytes;
use kauri_base::{
    ids::{LogIndex, ReplicaId, Term},
    limits::{FOLLOWER_HIBERNATION, HEARTBEAT_TICKS},
    time::Monotonic,
};
use raft::prelude::{Message, MessageType};

use super::Group;
use crate::peer::campaign::majority_up;

/// A hibernating leader renews the hibernation with one round of heartbeats after this time.
const LEADER_HIBERNATION: Duration = Duration::from_secs(20);
/// Context values that tag heartbeats and their responses. A read index context has eight bytes, so cannot clash.
const HIBERNATE: &[u8] = b"h";
const WAKE: &[u8] = b"w";

#[derive(Debug, Default)]
pub(super) struct Hibernation {
    /// The term, leader and last index for which the other fields are valid.
    position: Option<Position>,
    idle_ticks: usize,
    /// The replicas that agreed to hibernate. If this replica leads, its followers; otherwise the leader.
    agreed: Vec<ReplicaId>,
    until: Option<Monotonic>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    term: Term,
    leader: Option<ReplicaId>,
    last: LogIndex,
}

impl Group {
    /// [`Group::tick`] for a group that may hibernate. `is_up` says whether a member's node can be reached.
    pub fn tick_or_hibernate(&mut self, now: Monotonic, is_up: impl Fn(ReplicaId) -> bool) {
        self.wake_if_moved();
        if self.hibernation.until.is_some_and(|until| until <= now) {
            self.hibernation.until = None;
            self.hibernation.agreed.clear();
            self.send_heartbeats();
        }
        if self.is_idle() {
            self.hibernation.idle_ticks = self.hibernation.idle_ticks.saturating_add(1);
            if self.has_agreement(is_up) {
                sometimes!(GroupHibernated);
                let period = if self.is_leader() { LEADER_HIBERNATION } else { FOLLOWER_HIBERNATION };
                self.hibernation.until.get_or_insert(now + period);
                return;
            }
        }
        if self.is_leader() && !self.reads.has_waiting() {
            self.hibernation.until = None;
        }
        self.tick();
        self.request_heartbeats();
    }

    /// When hibernation expires. The group needs no tick before then, unless a call wakes it. `None` if awake.
    pub fn hibernates_until(&self) -> Option<Monotonic> {
        self.hibernation.until.filter(|_| self.hibernation.position == Some(self.position()) && self.is_idle())
    }

    /// Ends hibernation.
    pub fn wake(&mut self) {
        self.hibernation = Hibernation { position: Some(self.position()), ..Hibernation::default() };
    }

    /// Updates hibernation for a validated message. Returns `false` if the message must not be passed to raft-rs.
    pub(super) fn step_hibernation(&mut self, message: &Message, message_type: MessageType) -> bool {
        self.wake_if_moved();
        let is_heartbeat = matches!(message_type, MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse);
        let from = ReplicaId(message.from);
        if is_heartbeat && message.context == HIBERNATE {
            self.hibernation.until = None;
            self.hibernation.agreed.retain(|member| *member != from);
            if message.term == self.term().0 && message.commit == self.last_index().0 {
                self.hibernation.agreed.push(from);
            }
        } else if !is_heartbeat || message.context.is_empty() || message.context == WAKE {
            // Read index heartbeats are exempt, or lag monitors that poll every partition would keep all groups awake.
            self.hibernation.until = None;
            self.hibernation.agreed.clear();
        }
        // A wake-up is not a response to a heartbeat, so CheckQuorum must not count it.
        !(is_heartbeat && message.context == WAKE)
    }

    /// Marks the outgoing heartbeats of an idle leader.
    pub(super) fn offer_hibernation(&mut self) {
        self.wake_if_moved();
        if self.hibernation.idle_ticks >= HEARTBEAT_TICKS && self.is_idle() {
            for message in &mut self.outbox {
                if message.msg_type == MessageType::MsgHeartbeat as i32 && message.context.is_empty() {
                    message.context = Bytes::from_static(HIBERNATE);
                }
            }
        }
    }

    fn request_heartbeats(&mut self) {
        let silence = self.node.raft.election_elapsed;
        if silence > HEARTBEAT_TICKS
            && silence.is_multiple_of(HEARTBEAT_TICKS)
            // No message may be sent until the current term is durable.
            && self.queue.is_empty()
            && let Some(leader) = self.leader().filter(|leader| *leader != self.replica)
        {
            self.outbox.push(Message {
                msg_type: MessageType::MsgHeartbeatResponse as i32,
                from: self.replica.0,
                to: leader.0,
                term: self.term().0,
                context: Bytes::from_static(WAKE),
                ..Message::default()
            });
        }
    }

    fn has_agreement(&self, is_up: impl Fn(ReplicaId) -> bool) -> bool {
        let agrees = |member| member == self.replica || (self.hibernation.agreed.contains(&member) && is_up(member));
        if !self.is_leader() {
            return self.leader().is_some_and(agrees);
        }
        let mut others = self.node.raft.prs().iter().filter(|(member, _)| **member != self.replica.0);
        majority_up(self.membership.voters.iter().copied(), agrees)
            && others.all(|(member, progress)| {
                let is_current = progress.recent_active && progress.matched == self.last_index().0;
                !is_up(ReplicaId(*member)) || (is_current && agrees(ReplicaId(*member)))
            })
    }

    fn is_idle(&self) -> bool {
        self.applied == self.last_index()
            && self.queue.is_empty()
            && !self.reads.has_waiting()
            && !self.membership.is_joint()
            && !self.is_faulty()
            && self.node.raft.lead_transferee.is_none()
    }

    fn position(&self) -> Position {
        Position { term: self.term(), leader: self.leader(), last: self.last_index() }
    }

    fn wake_if_moved(&mut self) {
        if self.hibernation.position != Some(self.position()) {
            self.wake();
        }
    }
}
