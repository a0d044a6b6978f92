//! Calls to the leaders of other groups, repeated until one of them gives a final response.
//!
//! Invariant: a call ends once, by a response or because its owner cancels it. The owner looks up the leader.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::ErrorCode;

use super::messages::{Message, Request, VERSION};
use crate::{
    coordinator::transaction::{Reply, TransactionalId},
    ids::{GroupId, NodeId, Term, Waiter},
    limits::RAFT_LANE_PAYLOAD_BYTES_MAX,
    participant::OpenTransaction,
    time::Monotonic,
};

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The first backoff after a retriable error. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Why a call was made, which determines how its result is handled.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Join(super::joining::Key),
    Marker { coordinator: GroupId, term: Term, id: TransactionalId, number: u64, participant: GroupId },
    Resolve { participant: GroupId, transaction: OpenTransaction<()>, caller: Option<Waiter>, until: Monotonic },
}

#[derive(Debug)]
struct Call {
    group: GroupId,
    request: Request,
    purpose: Purpose,
    started: Monotonic,
    due: Monotonic,
    pause: Duration,
}

#[derive(Debug)]
pub(super) struct Calls {
    node: NodeId,
    last: u64,
    open: BTreeMap<u64, Call>,
    due: BTreeSet<(Monotonic, u64)>,
    received: VecDeque<(NodeId, Message)>,
    frames: BTreeMap<NodeId, Vec<Vec<u8>>>,
}

impl Calls {
    /// Numbers start at `incarnation`, so that a response to an earlier process matches no call.
    pub(super) fn new(node: NodeId, incarnation: u64) -> Self {
        let (open, due, received, frames) = Default::default();
        Self { node, last: incarnation, open, due, received, frames }
    }

    pub(super) fn start(&mut self, now: Monotonic, group: GroupId, request: Request, purpose: Purpose) -> u64 {
        self.last = self.last.wrapping_add(1);
        self.open.insert(self.last, Call { group, request, purpose, started: now, due: now, pause: PAUSE_MIN });
        self.due.insert((now, self.last));
        self.last
    }

    /// A call that needs [`Calls::attempt`] or [`Calls::cancel`].
    pub(super) fn next_due(&self, now: Monotonic) -> Option<(u64, GroupId, Purpose)> {
        let (_, id) = self.due.first().filter(|(due, _)| *due <= now)?;
        Some((*id, self.open[id].group, self.open[id].purpose.clone()))
    }

    pub(super) fn started(&self, id: u64) -> Monotonic {
        self.open[&id].started
    }

    pub(super) fn attempt(&mut self, now: Monotonic, id: u64, leader: Option<NodeId>) {
        let Some(leader) = leader else { return self.pause(now, id) };
        let Call { group, request, .. } = &self.open[&id];
        self.send(leader, Message::Request { call: id, group: *group, request: request.clone() });
        self.set_due(id, now + RESPONSE_TIMEOUT);
    }

    /// Takes a response. Returns the call's purpose if the response ends it.
    pub(super) fn finish(&mut self, now: Monotonic, id: u64, result: Result<Reply, ErrorCode>) -> Option<Purpose> {
        let is_marker = matches!(self.open.get(&id)?.request, Request::Marker(_));
        if result.is_err_and(|error| is_marker || error.is_retriable()) {
            self.pause(now, id);
            return None;
        }
        self.cancel(id)
    }

    pub(super) fn cancel(&mut self, id: u64) -> Option<Purpose> {
        let call = self.open.remove(&id)?;
        self.due.remove(&(call.due, id));
        Some(call.purpose)
    }

    fn pause(&mut self, now: Monotonic, id: u64) {
        let call = self.open.get_mut(&id).expect("the caller looked it up");
        let due = now + call.pause;
        call.pause = (2 * call.pause).min(PAUSE_MAX);
        self.set_due(id, due);
    }

    fn set_due(&mut self, id: u64, due: Monotonic) {
        let call = self.open.get_mut(&id).expect("the caller looked it up");
        self.due.remove(&(std::mem::replace(&mut call.due, due), id));
        self.due.insert((due, id));
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(due, _)| *due)
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        if to == self.node {
            return self.receive(to, message);
        }
        let frames = self.frames.entry(to).or_default();
        // Larger frames would wait behind record batches.
        if frames.last().is_none_or(|frame| frame.len() >= RAFT_LANE_PAYLOAD_BYTES_MAX / 2) {
            frames.push(vec![VERSION]);
        }
        message.encode(frames.last_mut().expect("there is one now"));
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.frames.is_empty()
    }

    pub(super) fn take_frames(&mut self) -> impl Iterator<Item = (NodeId, Bytes)> + use<> {
        let frames = std::mem::take(&mut self.frames).into_iter();
        frames.flat_map(|(node, frames)| frames.into_iter().map(move |frame| (node, frame.into())))
    }

    pub(super) fn receive(&mut self, from: NodeId, message: Message) {
        self.received.push_back((from, message));
    }

    pub(super) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    pub(super) fn next_received(&mut self) -> Option<(NodeId, Message)> {
        self.received.pop_front()
    }
}
