//! State transfer on this node: which replicas fetch what they missed, and which are fetched from.
//!
//! Connects the machines of [`crate::replication::transfer`] with groups, logs, peers and the WAL. Invariant: a group
//! that is about to be replaced stands still from the moment the record of the switch is appended until it is durable;
//! nothing of the new state is shown, and nothing of it acknowledged, before that.

mod move_budget;
mod queue;
mod receive;
mod send;
mod switch;

use std::collections::BTreeMap;

pub(super) use self::{move_budget::MoveBudgets, receive::is_moving, send::PendingResponse};
use self::{
    queue::{Purpose, TransferQueue},
    switch::Switching,
};
use super::Broker;
use crate::{
    ids::{GroupId, LogIndex, NodeId},
    replication::{
        peer::ControlKind,
        transfer::{message::PeerResponse, receiver::Receiver, sender::Sender},
    },
    time::{Monotonic, Now, earliest},
};

pub(super) const REQUEST: ControlKind = ControlKind(32);
pub(super) const RESPONSE: ControlKind = ControlKind(33);

#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// To this node, at most [`TRANSFERS_MAX`](crate::limits::TRANSFERS_MAX).
    receivers: BTreeMap<GroupId, Receiver>,
    waiting: TransferQueue,
    /// Groups whose new state is on its way into the WAL.
    switching: BTreeMap<GroupId, Switching>,
    /// From this node.
    senders: BTreeMap<GroupId, Sender>,
    /// Answers to be sent.
    answers: Vec<(NodeId, PeerResponse)>,
    /// Reads from the disk for answers.
    reads: usize,
    last_question: u64,
    /// Switches since the start.
    pub(super) received: u64,
    last_snapshot: u64,
    pub(super) moves: MoveBudgets,
    /// A receiver waits for the budget of moves.
    is_throttled: bool,
}

impl Transfers {
    /// Of a group that is being switched nothing is due: what comes next is the record on the disk.
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let tended = self.receivers.iter().filter(|(group, _)| !self.switching.contains_key(group));
        let budget = self.is_throttled.then(|| self.moves.fetching.ready_at());
        tended.map(|(_, receiver)| receiver.next_deadline()).fold(budget, earliest)
    }

    /// Entries of the group behind this index are wanted by a replica that is about to switch to a state of this one.
    pub(super) fn pinned(&self, group: GroupId) -> Option<LogIndex> {
        self.senders.get(&group)?.pinned()
    }

    /// Replicas of this node that fetch what they missed.
    pub(super) fn receiving(&self) -> usize {
        self.receivers.len() + self.switching.len()
    }

    /// Whether the group's replica on this node needs a snapshot.
    pub(super) fn is_receiving(&self, group: GroupId) -> bool {
        self.receivers.contains_key(&group) || self.waiting.contains(group, Purpose::Redundancy)
    }

    /// This node has applied an entry that a client waits for, here or on the leader.
    pub(super) fn note_client_write(&mut self) {
        self.moves.fetching.note_client_write();
        self.moves.serving.note_client_write();
    }

    /// The group is gone from this node.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.receivers.remove(&group);
        self.waiting.remove(group);
        self.switching.remove(&group);
        self.senders.remove(&group);
    }

    /// This node does not lead the group any more: a later leadership announces anew.
    pub(super) fn stop_sending(&mut self, group: GroupId) {
        self.senders.remove(&group);
    }
}

impl Broker {
    /// Called in every turn: questions and answers go out, complete transfers are switched to.
    pub(super) fn advance_transfers(&mut self, now: Now) {
        self.advance_receivers(now);
        self.send_answers(now);
    }
}

/// For tests/cluster.
#[cfg(feature = "simulation")]
impl Broker {
    /// Whether the record that replaces the group by another state is on its way to the disk.
    pub fn is_switching(&self, id: GroupId) -> bool {
        self.transfers.switching.contains_key(&id)
    }

    /// Replicas of this node that fetch what they missed.
    pub fn receiving(&self) -> usize {
        self.transfers.receiving()
    }

    /// Forgets all of the group's log that is applied, as if a checkpoint had been taken and nobody needed it.
    pub fn compact_group(&mut self, id: GroupId) {
        let replica = self.replicas.get_mut(&id).expect("the group is on this node");
        let applied = replica.group.applied();
        replica.group.compact(applied);
    }
}
