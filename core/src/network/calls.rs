//! Calls to the leaders of other groups, repeated until one of them gives a final response.
//!
//! Invariant: a call ends once, by a response or because its owner cancels it. The owner looks up the leader. The
//! layout of the messages is in docs/reference/peer-protocol.md.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::ErrorCode;

use super::Decoded;
use crate::{
    codec::{Codec, Decoder, Tagged},
    ids::{GroupId, NodeId},
    limits::RAFT_LANE_PAYLOAD_BYTES_MAX,
    time::Monotonic,
};

const VERSION: u8 = 1;
/// The tags of responses. No request may use them.
const REPLY: u8 = 3;
const ERROR: u8 = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The first backoff after a retriable error. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message<Request, Reply> {
    /// A request to the leader of `group`.
    Request {
        call: u64,
        group: GroupId,
        request: Request,
    },
    Response {
        call: u64,
        result: Result<Reply, ErrorCode>,
    },
}

#[derive(Debug)]
struct Call<Request, Purpose> {
    group: GroupId,
    request: Request,
    purpose: Purpose,
    started: Monotonic,
    due: Monotonic,
    pause: Duration,
}

/// The calls of one component, and the requests that it has received. `Purpose` says why a call was made.
#[derive(Debug)]
pub(crate) struct Calls<Request, Reply, Purpose> {
    node: NodeId,
    last: u64,
    open: BTreeMap<u64, Call<Request, Purpose>>,
    due: BTreeSet<(Monotonic, u64)>,
    received: VecDeque<(NodeId, Message<Request, Reply>)>,
    frames: BTreeMap<NodeId, Vec<Vec<u8>>>,
}

impl<Request: Tagged + Clone, Reply: Codec, Purpose: Clone> Calls<Request, Reply, Purpose> {
    /// Numbers start at `incarnation`, so that a response to an earlier process matches no call.
    pub(crate) fn new(node: NodeId, incarnation: u64) -> Self {
        let (open, due, received, frames) = Default::default();
        Self { node, last: incarnation, open, due, received, frames }
    }

    pub(crate) fn start(&mut self, now: Monotonic, group: GroupId, request: Request, purpose: Purpose) -> u64 {
        self.last = self.last.wrapping_add(1);
        self.open.insert(self.last, Call { group, request, purpose, started: now, due: now, pause: PAUSE_MIN });
        self.due.insert((now, self.last));
        self.last
    }

    /// A call that needs [`Calls::attempt`] or [`Calls::cancel`].
    pub(crate) fn next_due(&self, now: Monotonic) -> Option<(u64, GroupId, Purpose)> {
        let (_, id) = self.due.first().filter(|(due, _)| *due <= now)?;
        Some((*id, self.open[id].group, self.open[id].purpose.clone()))
    }

    pub(crate) fn started(&self, id: u64) -> Monotonic {
        self.open[&id].started
    }

    pub(crate) fn attempt(&mut self, now: Monotonic, id: u64, leader: Option<NodeId>) {
        let Some(leader) = leader else { return self.pause(now, id) };
        let Call { group, request, .. } = &self.open[&id];
        self.send(leader, Message::Request { call: id, group: *group, request: request.clone() });
        self.set_due(id, now + RESPONSE_TIMEOUT);
    }

    /// Takes a response. Returns the call's purpose, unless `retries` has its request repeated.
    pub(crate) fn finish(
        &mut self,
        now: Monotonic,
        id: u64,
        retries: impl FnOnce(&Request) -> bool,
    ) -> Option<Purpose> {
        if retries(&self.open.get(&id)?.request) {
            self.pause(now, id);
            return None;
        }
        self.cancel(id)
    }

    pub(crate) fn cancel(&mut self, id: u64) -> Option<Purpose> {
        let call = self.open.remove(&id)?;
        self.due.remove(&(call.due, id));
        Some(call.purpose)
    }

    fn pause(&mut self, now: Monotonic, id: u64) {
        let call = self.open.get_mut(&id).expect("the call to reschedule is open");
        let due = now + call.pause;
        call.pause = (2 * call.pause).min(PAUSE_MAX);
        self.set_due(id, due);
    }

    fn set_due(&mut self, id: u64, due: Monotonic) {
        let call = self.open.get_mut(&id).expect("the call to reschedule is open");
        self.due.remove(&(std::mem::replace(&mut call.due, due), id));
        self.due.insert((due, id));
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(due, _)| *due)
    }

    pub(crate) fn send(&mut self, to: NodeId, message: Message<Request, Reply>) {
        if to == self.node {
            return self.receive(to, message);
        }
        let frames = self.frames.entry(to).or_default();
        // Larger frames would wait behind record batches.
        if frames.last().is_none_or(|frame| frame.len() >= RAFT_LANE_PAYLOAD_BYTES_MAX / 2) {
            frames.push(vec![VERSION]);
        }
        let out = frames.last_mut().expect("an open frame exists or was just pushed");
        match message {
            Message::Request { call, group, request } => {
                (call, (request.tag(), group)).encode(out);
                request.encode_fields(out);
            }
            Message::Response { call, result: Ok(reply) } => (call, (REPLY, reply)).encode(out),
            Message::Response { call, result: Err(error) } => (call, (ERROR, i16::from(error))).encode(out),
        }
    }

    /// Decodes a frame: the version, followed by any number of messages.
    pub(crate) fn receive_frame(&mut self, node: NodeId, frame: &[u8]) -> Decoded {
        let mut from = Decoder::new(frame);
        from.version("a frame of calls", VERSION)?;
        while from.remaining() > 0 {
            let message = match (from.u64()?, from.u8()?) {
                (call, REPLY) => Message::Response { call, result: Ok(from.read()?) },
                (call, ERROR) => Message::Response { call, result: Err(from.i16()?.into()) },
                (call, tag) => {
                    Message::Request { call, group: from.read()?, request: Request::decode_fields(tag, &mut from)? }
                }
            };
            self.receive(node, message);
        }
        Ok(())
    }

    /// The number of open calls.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.frames.is_empty()
    }

    pub(crate) fn take_frames(&mut self) -> impl Iterator<Item = (NodeId, Bytes)> + use<Request, Reply, Purpose> {
        let frames = std::mem::take(&mut self.frames).into_iter();
        frames.flat_map(|(node, frames)| frames.into_iter().map(move |frame| (node, frame.into())))
    }

    fn receive(&mut self, from: NodeId, message: Message<Request, Reply>) {
        self.received.push_back((from, message));
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    pub(crate) fn next_received(&mut self) -> Option<(NodeId, Message<Request, Reply>)> {
        self.received.pop_front()
    }
}
