//! Emits trace events for peer messages, durable entries and replica progress.
//!
//! Invariant: this does work only for enabled kinds of events, and never affects the run.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::{
    ids::GroupId,
    io::PeerSend,
    replication::peer::frame::{Frame, Header},
};

use crate::{
    check::sent_frames::frames,
    fault::budget::WalTail,
    report::trace::{Event, Kind, Replica},
    time::Instant,
    world::{
        World,
        core::{Core, GroupView},
        node::node_id,
    },
};

/// Identifies a frame: sender, receiver, the sender's process, lane and number.
type FrameName = (i32, i32, u64, usize, u64);

#[derive(Debug, Default)]
pub(crate) struct TraceState {
    /// The send times of frames in flight.
    sent: BTreeMap<FrameName, Instant>,
    /// The read position in each node's WAL.
    logs: BTreeMap<usize, WalTail>,
    /// The last traced state of each replica.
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
    /// Records the send times of a node's outgoing frames.
    pub(crate) fn watch_sends(&mut self, sends: &[PeerSend]) {
        if !self.trace.wants(Kind::Message) {
            return;
        }
        let now = self.schedule.now();
        for frame in sends.iter().flat_map(frames) {
            self.watch.sent.insert(name(&frame.header), now);
        }
    }

    /// Traces the messages in a frame that arrived from a peer.
    pub(crate) fn watch_frame(&mut self, node: usize, frame: &Bytes) {
        if !self.trace.wants(Kind::Message) {
            return;
        }
        let Ok(frame) = Frame::decode(frame.clone()) else { return };
        let now = self.schedule.now();
        let sent = self.watch.sent.remove(&name(&frame.header));
        let from = (0..self.nodes.len()).find(|from| node_id(*from) == frame.header.from);
        let from = from.expect("the sender is a node of the plan");
        for spoken in frame.sections().map_while(Result::ok).filter_map(|section| section.summary()) {
            self.trace.event(now, Kind::Message, || Event::Message { from, to: node, sent, spoken });
        }
    }

    /// Traces the entries that a WAL sync made durable.
    pub(crate) fn watch_log(&mut self, node: usize) {
        if self.trace.wants(Kind::Disk) {
            let entries = self.watch.logs.entry(node).or_default().follow(self.nodes[node].queue.disk());
            if !entries.is_empty() {
                self.trace.event(self.schedule.now(), Kind::Disk, || Event::Durable { node, entries });
            }
        }
    }

    /// Traces the replicas that changed in a node's turn.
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
