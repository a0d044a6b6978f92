//! Snapshot transfers to and from this node.
//!
//! Connects [`crate::replication::transfer`] with groups, logs, peers and the WAL. Invariant: a group is paused until
//! the *switch record*, which installs its snapshot, is durable. The new state is not served or acknowledged earlier.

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
    /// Incoming transfers, at most [`TRANSFERS_MAX`](crate::limits::TRANSFERS_MAX).
    receivers: BTreeMap<GroupId, Receiver>,
    waiting: TransferQueue,
    /// Groups whose switch record is not durable yet.
    switching: BTreeMap<GroupId, Switching>,
    /// Outgoing transfers.
    senders: BTreeMap<GroupId, Sender>,
    responses: Vec<(NodeId, PeerResponse)>,
    /// The number of pending disk reads for responses.
    reads: usize,
    last_request: u64,
    /// The number of snapshots installed since the start.
    pub(super) received: u64,
    last_snapshot: u64,
    /// A receiver waits for the rate limit on moves.
    is_throttled: bool,
}

impl Transfers {
    /// The next deadline of any receiver. A group that is switching has none, because it waits for the WAL.
    pub(super) fn next_deadline(&self, moves: &MoveBudgets) -> Option<Monotonic> {
        let active = self.receivers.iter().filter(|(group, _)| !self.switching.contains_key(group));
        let budget = self.is_throttled.then(|| moves.fetching.ready_at());
        active.map(|(_, receiver)| receiver.next_deadline()).fold(budget, earliest)
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.receivers.remove(&group);
        self.waiting.remove(group);
        self.switching.remove(&group);
        self.senders.remove(&group);
    }
}

impl Repair {
    /// Whether the group's switch record is appended but not yet durable.
    pub fn is_switching(&self, id: GroupId) -> bool {
        self.transfers.switching.contains_key(&id)
    }

    /// The number of snapshots being received or installed.
    pub fn receiving(&self) -> usize {
        self.transfers.receivers.len() + self.transfers.switching.len()
    }

    /// Whether the group's replica on this node needs a snapshot.
    pub(crate) fn is_receiving(&self, group: GroupId) -> bool {
        self.transfers.receivers.contains_key(&group) || self.transfers.waiting.contains(group, Purpose::Redundancy)
    }

    /// Drops the outgoing transfers of a group that this node no longer leads.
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
