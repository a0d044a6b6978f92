//! Queues peer messages whose senders do not retry.
//!
//! Invariant: a message given to [`Outbox::send`] waits for send window or for a new link, until the node counts as
//! down. Messages in flight are lost when a link breaks, and the broker is notified. Messages to one node keep their
//! order, except that large ones use another lane and never delay small ones.
//!
//! The queues are bounded by the requests of other nodes and by the groups that this node leads.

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
    /// One queue per node and size class (`true`: large). No queue is empty.
    pub(super) waiting: BTreeMap<(NodeId, bool), VecDeque<(ControlKind, Bytes)>>,
}

impl Outbox {
    pub(super) fn send(&mut self, now: Now, peers: &mut Peers, to: NodeId, kind: ControlKind, bytes: Bytes) {
        let key = (to, bytes.len() > RAFT_LANE_PAYLOAD_BYTES_MAX);
        if self.waiting.contains_key(&key) || must_wait(now, peers, to, kind, &bytes) {
            self.waiting.entry(key).or_default().push_back((kind, bytes));
        }
    }

    /// Retries the queued messages.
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

    /// Drops the large messages queued for a node. They are gossip, which is about to be resent in full.
    pub(super) fn drop_large(&mut self, node: NodeId) {
        self.waiting.remove(&(node, true));
    }
}

fn must_wait(now: Now, peers: &mut Peers, to: NodeId, kind: ControlKind, bytes: &Bytes) -> bool {
    match peers.send_control(now, to, kind, bytes.clone()) {
        Err(NotSent::WindowFull) => true,
        // Drop messages for a node that is down: it gets the full state when it reconnects.
        Err(NotSent::NoLink) => peers.is_up(to),
        Ok(()) | Err(NotSent::UnknownNode | NotSent::TooLarge) => false,
    }
}
