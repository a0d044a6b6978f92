//! Messages to other nodes that nobody sends again.
//!
//! Invariant: a message that was given to [`Outbox::send`] waits for room on the way, or for a link that is made anew,
//! until the node counts as down. What was under way when a link broke is lost; the broker hears of that.
//! Messages to one node keep their order, but that large ones, which go another way, keep no small ones waiting.
//!
//! Bounded by what other nodes asked, and by the groups that this node leads.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::{
    ids::NodeId,
    limits::RAFT_LANE_PAYLOAD_BYTES_MAX,
    replication::peer::{ControlKind, NotSent, Peers},
    time::Now,
};

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// By node, and whether they are large. No list is empty.
    pub(super) waiting: BTreeMap<(NodeId, bool), VecDeque<(ControlKind, Bytes)>>,
}

impl Outbox {
    pub(super) fn send(&mut self, now: Now, peers: &mut Peers, to: NodeId, kind: ControlKind, bytes: Bytes) {
        let way = (to, bytes.len() > RAFT_LANE_PAYLOAD_BYTES_MAX);
        if self.waiting.contains_key(&way) || must_wait(now, peers, to, kind, &bytes) {
            self.waiting.entry(way).or_default().push_back((kind, bytes));
        }
    }

    /// Tries again what had to wait.
    pub(super) fn poll(&mut self, now: Now, peers: &mut Peers) {
        self.waiting.retain(|&(to, _), waiting| {
            while let Some((kind, bytes)) = waiting.front() {
                if must_wait(now, peers, to, *kind, bytes) {
                    return true;
                }
                waiting.pop_front();
            }
            false
        });
    }

    /// Large messages are gossip, and all of it is about to be told anew.
    pub(super) fn forget_large(&mut self, node: NodeId) {
        self.waiting.remove(&(node, true));
    }
}

fn must_wait(now: Now, peers: &mut Peers, to: NodeId, kind: ControlKind, bytes: &Bytes) -> bool {
    match peers.send_control(now, to, kind, bytes.clone()) {
        Err(NotSent::WindowFull) => true,
        // A node that is down is told everything when it is there again.
        Err(NotSent::NoLink) => peers.is_up(to),
        Ok(()) | Err(NotSent::UnknownNode | NotSent::TooLarge) => false,
    }
}
