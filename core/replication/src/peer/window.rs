//! Flow control: the send window for each peer, and the backlog of received appends.
//!
//! Invariants: unacknowledged bytes are at most [`limits::PEER_WINDOW_BYTES`] per peer and
//! [`limits::PEER_GROUP_WINDOW_BYTES`] per group, and received bytes that wait for the WAL at most
//! [`limits::PEER_BACKLOG_BYTES_MAX`]. One message may cross each limit. Further messages are dropped, and Raft
//! retransmits them. Peer sockets are always read, so a heartbeat is never blocked.

use std::collections::{BTreeMap, VecDeque};

use kauri_base::{ids::GroupId, limits};

use crate::peer::frame::Lane;

/// Messages in flight to one peer, on both lanes.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    /// The unacknowledged messages of each lane, in send order.
    charges: [VecDeque<Charge>; 2],
    /// Unacknowledged bytes per group and lane.
    groups: BTreeMap<GroupId, [usize; 2]>,
    total: usize,
}

#[derive(Debug)]
struct Charge {
    /// Number of the frame on its link, counted from 1.
    frame: u64,
    group: Option<GroupId>,
    bytes: usize,
}

impl SendWindow {
    pub(super) fn assert_invariants(&self) {
        let mut groups = BTreeMap::<GroupId, [usize; 2]>::new();
        for (lane, charges) in self.charges.iter().enumerate() {
            for (group, bytes) in charges.iter().filter_map(|charge| Some((charge.group?, charge.bytes))) {
                groups.entry(group).or_default()[lane] += bytes;
            }
        }
        let total: usize = self.charges.iter().flatten().map(|charge| charge.bytes).sum();
        assert_eq!((self.total, &self.groups), (total, &groups), "the bytes in flight are those of the messages");
    }

    /// Whether the window has room for another message. `group` is `None` if the message belongs to no group.
    pub(super) fn admits(&self, group: Option<GroupId>) -> bool {
        let of_group = group.and_then(|group| self.groups.get(&group)).map_or(0, |lanes| lanes.iter().sum());
        self.total < limits::PEER_WINDOW_BYTES && of_group < limits::PEER_GROUP_WINDOW_BYTES
    }

    /// Whether the group has messages in flight on this lane, which a message on the other lane could overtake.
    pub(super) fn holds(&self, lane: Lane, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|lanes| lanes[lane.index()] > 0)
    }

    pub(super) fn is_idle(&self, lane: Lane) -> bool {
        self.charges[lane.index()].is_empty()
    }

    pub(super) fn charge(&mut self, lane: Lane, frame: u64, group: Option<GroupId>, bytes: usize) {
        self.charges[lane.index()].push_back(Charge { frame, group, bytes });
        self.total += bytes;
        if let Some(group) = group {
            self.groups.entry(group).or_default()[lane.index()] += bytes;
        }
    }

    /// Releases the messages of a lane's frames up to this number. Returns whether there were any.
    pub(super) fn acknowledged(&mut self, lane: Lane, frame: u64) -> bool {
        let mut has_advanced = false;
        while self.charges[lane.index()].front().is_some_and(|charge| charge.frame <= frame) {
            let charge = self.charges[lane.index()].pop_front().expect("the lane has an unacknowledged frame");
            self.release(lane, &charge);
            has_advanced = true;
        }
        has_advanced
    }

    /// Releases all messages of a lane whose link was lost.
    pub(super) fn link_lost(&mut self, lane: Lane) {
        for charge in std::mem::take(&mut self.charges[lane.index()]) {
            self.release(lane, &charge);
        }
    }

    fn release(&mut self, lane: Lane, charge: &Charge) {
        self.total -= charge.bytes;
        if let Some(group) = charge.group {
            let lanes = self.groups.get_mut(&group).expect("a group with bytes in flight has a counter");
            lanes[lane.index()] -= charge.bytes;
            if lanes.iter().all(|&bytes| bytes == 0) {
                self.groups.remove(&group);
            }
        }
    }
}

/// Received appends that are not yet durable, of all peers together.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The bytes of appends that were not yet durable at the last poll, including the appends that it delivered.
    waiting: usize,
    /// The bytes admitted since the last poll.
    added: usize,
}

impl Backlog {
    /// Called when a poll delivers the admitted appends. `waiting` is the bytes of earlier appends not yet durable.
    pub(super) fn on_delivered(&mut self, waiting: usize) {
        *self = Self { waiting: waiting.saturating_add(self.added), added: 0 };
    }

    /// Whether an append of this size is admitted; counts it if so.
    pub(super) fn admit(&mut self, bytes: usize) -> bool {
        let room = self.waiting.saturating_add(self.added) < limits::PEER_BACKLOG_BYTES_MAX;
        if room {
            self.added += bytes;
        }
        room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn group(number: u64) -> Option<GroupId> {
        Some(GroupId(number))
    }

    #[test]
    fn a_group_that_fills_its_window_does_not_stop_the_others() {
        let mut window = SendWindow::default();
        let mut frame = 0;
        while window.admits(group(1)) {
            frame += 1;
            window.charge(Lane::Bulk, frame, group(1), MIB);
        }
        assert_eq!(frame as usize * MIB, limits::PEER_GROUP_WINDOW_BYTES);
        assert!(window.admits(group(2)) && window.admits(None));
        assert!(window.acknowledged(Lane::Bulk, 1));
        assert!(window.admits(group(1)));
        assert!(!window.acknowledged(Lane::Bulk, 1), "a repeated acknowledgement frees nothing");
    }

    #[test]
    fn the_window_of_the_peer_bounds_all_groups_together() {
        let mut window = SendWindow::default();
        for number in 1.. {
            if !window.admits(group(number)) {
                break;
            }
            window.charge(Lane::Bulk, number, group(number), 3 * MIB);
        }
        assert!(window.total >= limits::PEER_WINDOW_BYTES && window.total < limits::PEER_WINDOW_BYTES + 3 * MIB);
        assert!(!window.admits(None));
        window.link_lost(Lane::Bulk);
        assert!(window.admits(None) && window.is_idle(Lane::Bulk));
        assert_eq!((window.total, window.groups.len()), (0, 0), "the window is empty again");
    }

    #[test]
    fn a_batch_larger_than_any_window_is_admitted_beside_others() {
        let mut window = SendWindow::default();
        window.charge(Lane::Bulk, 1, group(1), MIB);
        assert!(window.admits(group(2)));
        window.charge(Lane::Bulk, 2, group(2), limits::BATCH_BYTES_MAX);
        assert!(!window.admits(group(3)));
    }

    #[test]
    fn lanes_are_acknowledged_separately() {
        let mut window = SendWindow::default();
        window.charge(Lane::Raft, 1, group(1), 10);
        window.charge(Lane::Bulk, 1, group(1), 20);
        assert!(window.acknowledged(Lane::Raft, 5));
        assert!(!window.holds(Lane::Raft, GroupId(1)));
        assert!(window.holds(Lane::Bulk, GroupId(1)));
    }

    #[test]
    fn appends_are_dropped_while_the_wal_is_behind_and_not_after() {
        let mut backlog = Backlog::default();
        let mut delivered = 0;
        while backlog.admit(MIB) {
            delivered += MIB;
        }
        assert_eq!(delivered, limits::PEER_BACKLOG_BYTES_MAX);
        backlog.on_delivered(0);
        assert!(!backlog.admit(1), "delivered appends count until the WAL has them");
        backlog.on_delivered(limits::PEER_BACKLOG_BYTES_MAX);
        assert!(!backlog.admit(1), "appends count until they are durable");
        backlog.on_delivered(0);
        assert!(backlog.admit(1));
    }
}
