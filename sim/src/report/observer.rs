//! Tells the trace what goes on inside nodes and between them: messages, entries on disk, replicas that get on.
//!
//! Invariant: nothing here is done unless the trace wants it, and nothing changes by it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::{
    ids::GroupId,
    io::PeerSend,
    replication::peer::frame::{Frame, Header},
};

use crate::{
    check::sent_frames::frames,
    fault::budget::Follower,
    report::trace::{Event, Kind, Replica},
    time::Instant,
    world::{
        World,
        core::{Core, GroupView},
        node::node_id,
    },
};

/// What names a frame: sender, receiver, the sender's process, lane and number.
type FrameName = (i32, i32, u64, usize, u64);

#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// When frames that did not arrive yet were sent.
    sent: BTreeMap<FrameName, Instant>,
    /// Up to where the log of each node was read.
    logs: BTreeMap<usize, Follower>,
    /// What was told last of each replica.
    replicas: BTreeMap<(usize, GroupId), Replica>,
}

fn name(header: &Header) -> FrameName {
    let lane = header.lane as usize;
    (header.from.0, header.to.0, header.boot.0, lane, header.number)
}

impl From<&GroupView> for Replica {
    fn from(view: &GroupView) -> Self {
        let GroupView { group, replica, term, is_leader, commit, applied, .. } = *view;
        Self { group, replica, term, is_leader, commit, applied }
    }
}

impl<C: Core> World<C> {
    /// A node gives these to its sockets.
    pub(crate) fn watch_sends(&mut self, sends: &[PeerSend]) {
        if !self.trace.wants(Kind::Message) {
            return;
        }
        let now = self.schedule.now();
        for frame in sends.iter().flat_map(frames) {
            self.watch.sent.insert(name(&frame.header), now);
        }
    }

    /// A frame of a peer arrives at a node.
    pub(crate) fn watch_frame(&mut self, node: usize, frame: &Bytes) {
        if !self.trace.wants(Kind::Message) {
            return;
        }
        let Ok(frame) = Frame::decode(frame.clone()) else { return };
        let now = self.schedule.now();
        let sent = self.watch.sent.remove(&name(&frame.header));
        let from = (0..self.nodes.len()).find(|from| node_id(*from) == frame.header.from);
        let from = from.expect("only configured nodes speak to each other");
        for spoken in frame.sections().map_while(Result::ok).filter_map(|section| section.spoken()) {
            self.trace.event(now, Kind::Message, || Event::Message { from, to: node, sent, spoken });
        }
    }

    /// A sync of a node's log is done.
    pub(crate) fn watch_log(&mut self, node: usize) {
        if self.trace.wants(Kind::Disk) {
            let entries = self.watch.logs.entry(node).or_default().follow(self.nodes[node].queue.disk());
            if !entries.is_empty() {
                self.trace.event(self.schedule.now(), Kind::Disk, || Event::Durable { node, entries });
            }
        }
    }

    /// A node has taken a turn.
    pub(crate) fn watch_replicas(&mut self, node: usize) {
        if !self.trace.wants(Kind::Replica) {
            return;
        }
        let Some(view) = self.view(node) else { return };
        for group in &view.groups {
            let replica = Replica::from(group);
            if self.watch.replicas.insert((node, replica.group), replica) != Some(replica) {
                self.trace.event(self.schedule.now(), Kind::Replica, || Event::Replica { node, replica });
            }
        }
    }
}
