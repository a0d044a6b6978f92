//! The connections between clients and nodes that have a fault: holds requests, and drops, delays or replaces responses.
//!
//! Invariant: as with TCP, a connection has no gaps. After a delayed frame all later ones wait, and after a dropped
//! response no other arrives. A node learns of exactly as many written bytes as it has sent.

use std::{collections::BTreeMap, mem, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use kauri_core::{
    ids::ConnectionId,
    io::{ClientSend, Effects, Input},
};
use kauri_protocol::{ApiKey, ErrorCode, RequestHeader, messages::Request};
use tokio::time::Instant;

use super::failed;

/// The bytes of the length that begins each frame.
const PREFIX_BYTES: usize = 4;

/// One connection of a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) node: i32,
    pub(crate) connection: ConnectionId,
}

/// What happens to a response, and so to those after it.
#[derive(Clone, Copy)]
pub(crate) enum Fate {
    /// The connection breaks.
    Break,
    /// The connection stays open, and is silent.
    Silence,
    Delay(Duration),
}

#[derive(Default)]
pub(crate) struct Wire(BTreeMap<Route, Connection>);

#[derive(Default)]
struct Connection {
    /// The inputs that the node has not got yet.
    held: Vec<Input>,
    holds_requests: bool,
    /// For responses that are still to come, by their correlation ids.
    fates: BTreeMap<i32, Fate>,
    replacements: BTreeMap<i32, Bytes>,
    flow: Flow,
    /// The responses that the client has not got yet.
    queued: Vec<Bytes>,
    /// Bytes that were taken from the node. It is told that they are written, or it would close a slow connection.
    taken_bytes: usize,
    /// Bytes that were sent in their place. The node is not told when those are written.
    own_bytes: usize,
}

/// What becomes of the queued responses of a connection.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Flow {
    #[default]
    Open,
    DelayedUntil(Instant),
    /// They are dropped, and the connection is still to be closed.
    Breaking,
    Dropped,
}

/// A response of a node.
pub(crate) struct Frame {
    pub(crate) correlation_id: i32,
    /// With its length.
    whole: Bytes,
}

impl Frame {
    /// Its header and its body.
    pub(crate) fn content(&self) -> Bytes {
        self.whole.slice(PREFIX_BYTES..)
    }
}

pub(crate) fn frames(send: &ClientSend) -> impl Iterator<Item = Frame> + use<> {
    let mut rest = Bytes::from(send.slices.concat());
    std::iter::from_fn(move || {
        let length = rest.clone().try_get_u32().ok()?;
        let whole = rest.split_to(PREFIX_BYTES + length as usize);
        // The frames of an old login have no header.
        let correlation_id = whole.slice(PREFIX_BYTES..).try_get_i32().unwrap_or(-1);
        Some(Frame { correlation_id, whole })
    })
}

impl Wire {
    /// The request that is passing, and all after it, wait until [`Wire::release`].
    pub(crate) fn hold_requests(&mut self, route: Route) {
        self.0.entry(route).or_default().holds_requests = true;
    }

    /// Lets all that is held or delayed go on in its node's next turn.
    pub(crate) fn release(&mut self) {
        for connection in self.0.values_mut() {
            connection.holds_requests = false;
            connection.fates.clear();
            if let Flow::DelayedUntil(_) = connection.flow {
                connection.flow = Flow::Open;
            }
        }
    }

    /// The responses of this turn and all later ones meet the fate.
    pub(crate) fn strike_now(&mut self, route: Route, fate: Fate) {
        self.0.entry(route).or_default().meet(fate);
    }

    /// The response to this request will meet the fate.
    pub(crate) fn strike_response(&mut self, route: Route, header: &RequestHeader, fate: Fate) {
        self.0.entry(route).or_default().fates.insert(header.correlation_id, fate);
    }

    /// Lets a request that [can fail](super::can_fail) get this error instead of being executed.
    ///
    /// The node must count the frame's bytes, and keep the response's place among the others. So the frame becomes an
    /// ApiVersions of an unknown version, which does nothing and always gets a response. That response is replaced.
    pub(crate) fn fail(
        &mut self,
        route: Route,
        frame: &mut Bytes,
        header: &RequestHeader,
        request: &Request,
        error: ErrorCode,
    ) {
        let response = failed::response_frame(header, request, error);
        self.0.entry(route).or_default().replacements.insert(header.correlation_id, response);
        let mut harmless = Vec::new();
        harmless.put_i16(ApiKey::ApiVersions as i16);
        harmless.put_i16(i16::MAX);
        harmless.put_i32(header.correlation_id);
        harmless.resize(frame.len(), 0);
        *frame = harmless.into();
    }

    /// A killed node reports no closed connections, and uses their ids again after its restart.
    pub(crate) fn node_killed(&mut self, node: i32) {
        self.0.retain(|route, _| route.node != node);
    }

    /// See [`Interceptor::input`](kauri::testing::Interceptor::input).
    pub(crate) fn input(&mut self, node: i32, mut input: Input) -> Option<Input> {
        match input {
            Input::ClientFrame { connection, .. } | Input::ClientCredit { connection, .. } => {
                if let Some(connection) = self.0.get_mut(&Route { node, connection })
                    && (connection.holds_requests || !connection.held.is_empty())
                {
                    connection.held.push(input);
                    return None;
                }
            }
            Input::ClientWritten { connection, ref mut bytes } => {
                if let Some(connection) = self.0.get_mut(&Route { node, connection }) {
                    let own = connection.own_bytes.min(*bytes);
                    connection.own_bytes -= own;
                    *bytes -= own;
                    return (*bytes > 0).then_some(input);
                }
            }
            Input::ClientClosed { connection } => _ = self.0.remove(&Route { node, connection }),
            _ => {}
        }
        Some(input)
    }

    /// See [`Interceptor::released`](kauri::testing::Interceptor::released).
    pub(crate) fn released(&mut self, node: i32) -> Vec<Input> {
        let mut inputs = Vec::new();
        for (route, connection) in self.0.iter_mut().filter(|(route, _)| route.node == node) {
            if connection.taken_bytes > 0 {
                let bytes = mem::take(&mut connection.taken_bytes);
                inputs.push(Input::ClientWritten { connection: route.connection, bytes });
            }
            if !connection.holds_requests {
                inputs.append(&mut connection.held);
            }
        }
        inputs
    }

    /// See [`Interceptor::effects`](kauri::testing::Interceptor::effects).
    pub(crate) fn effects(&mut self, node: i32, effects: &mut Effects) {
        for (route, connection) in self.0.iter_mut().filter(|(route, it)| route.node == node && it.touches_responses())
        {
            let mut slices = connection.take_due();
            for send in effects.client_sends.extract_if(.., |send| send.connection == route.connection) {
                for frame in frames(&send) {
                    connection.queue(frame);
                    slices.extend(connection.take_due());
                }
            }
            if !slices.is_empty() {
                connection.own_bytes += slices.iter().map(Bytes::len).sum::<usize>();
                effects.client_sends.push(ClientSend { connection: route.connection, slices });
            }
            if connection.flow == Flow::Breaking {
                connection.flow = Flow::Dropped;
                effects.client_aborts.push(route.connection);
            }
        }
    }
}

impl Connection {
    fn touches_responses(&self) -> bool {
        self.flow != Flow::Open || !self.fates.is_empty() || !self.replacements.is_empty() || !self.queued.is_empty()
    }

    fn queue(&mut self, Frame { correlation_id, whole }: Frame) {
        self.taken_bytes += whole.len();
        self.queued.push(self.replacements.remove(&correlation_id).unwrap_or(whole));
        if let Some(fate) = self.fates.remove(&correlation_id) {
            self.meet(fate);
        }
    }

    fn meet(&mut self, fate: Fate) {
        self.flow = match (self.flow, fate) {
            (Flow::Breaking | Flow::Dropped, _) => return,
            (_, Fate::Break) => Flow::Breaking,
            (_, Fate::Silence) => Flow::Dropped,
            (Flow::Open, Fate::Delay(time)) => Flow::DelayedUntil(Instant::now() + time),
            (Flow::DelayedUntil(end), Fate::Delay(time)) => Flow::DelayedUntil(end.max(Instant::now() + time)),
        };
    }

    fn take_due(&mut self) -> Vec<Bytes> {
        match self.flow {
            Flow::DelayedUntil(end) if end > Instant::now() => return Vec::new(),
            Flow::DelayedUntil(_) | Flow::Open => self.flow = Flow::Open,
            Flow::Breaking | Flow::Dropped => self.queued.clear(),
        }
        mem::take(&mut self.queued)
    }
}
