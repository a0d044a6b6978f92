//! State transfer on this node: which replicas fetch what they missed, and which are fetched from.
//!
//! Connects the machines of [`crate::replication::transfer`] with groups, logs, peers and the WAL. Invariant: a group
//! that is about to be replaced stands still from the moment the record of the switch is appended until it is durable;
//! nothing of the new state is shown, and nothing of it acknowledged, before that.

mod queue;
mod receive;
mod send;
mod switch;

use std::collections::BTreeMap;

use self::{
    queue::{Purpose, TransferQueue},
    switch::Switching,
};
use super::Repair;
use crate::{
    ids::{GroupId, LogIndex, NodeId},
    replication::transfer::{message::PeerResponse, receiver::Receiver, sender::Sender},
    storage::MoveBudgets,
    time::{Monotonic, earliest},
};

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
    /// A receiver waits for the budget of moves.
    is_throttled: bool,
}

impl Transfers {
    /// Of a group that is being switched nothing is due: what comes next is the record on the disk.
    pub(super) fn next_deadline(&self, moves: &MoveBudgets) -> Option<Monotonic> {
        let tended = self.receivers.iter().filter(|(group, _)| !self.switching.contains_key(group));
        let budget = self.is_throttled.then(|| moves.fetching.ready_at());
        tended.map(|(_, receiver)| receiver.next_deadline()).fold(budget, earliest)
    }

    /// The group is gone from this node.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.receivers.remove(&group);
        self.waiting.remove(group);
        self.switching.remove(&group);
        self.senders.remove(&group);
    }
}

impl Repair {
    /// Whether the record that replaces the group by another state is on its way to the disk.
    pub fn is_switching(&self, id: GroupId) -> bool {
        self.transfers.switching.contains_key(&id)
    }

    /// Replicas of this node that fetch what they missed.
    pub fn receiving(&self) -> usize {
        self.transfers.receivers.len() + self.transfers.switching.len()
    }

    /// Whether the group's replica on this node needs a snapshot.
    pub(crate) fn is_receiving(&self, group: GroupId) -> bool {
        self.transfers.receivers.contains_key(&group) || self.transfers.waiting.contains(group, Purpose::Redundancy)
    }

    /// This node does not lead the group any more: a later leadership announces anew.
    pub(crate) fn stop_sending(&mut self, group: GroupId) {
        self.transfers.senders.remove(&group);
    }

    /// For each group, the index of the oldest snapshot that a member is fetching from this node.
    pub(crate) fn sent_snapshots(&self) -> BTreeMap<GroupId, LogIndex> {
        self.transfers.senders.iter().filter_map(|(id, sender)| Some((*id, sender.pinned()?))).collect()
    }

    pub(crate) fn states_received(&self) -> u64 {
        self.transfers.received
    }
}
