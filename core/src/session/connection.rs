//! One client connection.

use core::net::IpAddr;
use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use kauri_protocol::{
    api::ApiKey,
    header::{RequestHeader, request_frame},
    messages::SaslAuthenticateRequest,
    wire::{DecodeError, Reader},
};

use super::{Budget, Client, Login, Request, RequestContext, Session, unsent::Unsent};
use crate::{
    ids::{ConnectionId, RequestId, UserId},
    io::JobOutput,
    limits::CLIENT_UNSENT_BYTES_MAX,
    time::Monotonic,
};

/// The memory limit for the arrays of one decoded request. Enough for a Produce to every partition of a cluster.
const REQUEST_ARRAYS_BYTES_MAX: usize = 17 << 20;
/// Requests of one connection in flight.
const CLIENT_REQUESTS_MAX: usize = 1024;
/// The size of API key, version and correlation id.
const HEADER_BYTES_MIN: usize = 8;

/// The result of a request.
#[derive(Debug)]
pub enum Reply {
    /// A complete response frame with its length prefix, and the additional memory that its slices keep alive.
    Frame {
        slices: Vec<Bytes>,
        extra_held_bytes: usize,
        /// The distinct error codes in the response, for metrics.
        errors: Vec<kauri_protocol::ErrorCode>,
    },
    /// Nothing is sent (Produce with acks=0).
    Silent,
    /// The connection is closed, after the responses to earlier requests.
    Close(CloseReason),
}

/// Why this node closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// An unknown API key or version. As in Kafka, only ApiVersions gets a response instead.
    #[error("API {key} is not supported in version {version}")]
    UnsupportedRequest { key: i16, version: i16, from: IpAddr },
    #[error("the request cannot be decoded")]
    Malformed,
    #[error("the request or its response is too large")]
    TooLarge,
    /// A Produce with acks=0 failed, and has no response to carry the error.
    #[error("a produce request without acknowledgement failed")]
    SilentFailure,
    #[error("it does not take its answers")]
    Stalled,
    #[error("others wait for the memory of its request, which arrives too slowly or waits too long")]
    HoldsMemory,
    #[error("cluster metadata is not loaded yet: another one may serve the client")]
    NotServing,
    /// The client has no valid login. The audit log has the details.
    #[error("it has not logged in, or its session is over")]
    NotLoggedIn,
    #[error("its user was removed")]
    UserRemoved,
}

impl Reply {
    /// The size of the response on the wire.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Frame { slices, .. } => slices.iter().map(Bytes::len).sum(),
            Self::Silent | Self::Close(_) => 0,
        }
    }

    /// The memory that the response holds until it is sent.
    fn held_bytes(&self) -> usize {
        match self {
            Self::Frame { slices, extra_held_bytes, .. } => {
                slices.iter().map(Bytes::len).sum::<usize>() + extra_held_bytes
            }
            Self::Silent | Self::Close(_) => 0,
        }
    }
}

/// One client connection, with its requests and responses in order.
#[derive(Debug)]
pub(super) struct Connection {
    id: ConnectionId,
    client: Arc<Client>,
    budget_of: fn(ApiKey) -> Budget,
    /// When the connection was opened or last sent a request.
    last_active: Monotonic,
    /// Frames that were received and not started yet. Bounded by the credit given to the driver.
    waiting: VecDeque<Bytes>,
    /// Started requests in order, the first being `first_sequence`.
    started: VecDeque<Slot>,
    first_sequence: u64,
    unsent: Unsent,
    /// A request that must finish before any later one starts. So a connection holds the records of one fetch at most,
    /// as in Kafka, and no request overtakes a login.
    exclusive: Option<u64>,
    /// The newest request waits for a quota.
    pub(super) is_throttled: bool,
    /// The newest request, if it was paused before its handler ran. No later request starts before it.
    paused: Option<Request>,
    /// A frame was too short for a header. Later frames are dropped: read credit would not limit a flood of empty ones.
    ended: bool,
    /// Set by the first request that closes the connection; nothing is started any more.
    closing: bool,
    closed: bool,
    /// The sequence number after the last Produce request with acks=0.
    unacknowledged_end: u64,
    /// The client has gone, and responses are discarded. See [`Self::begin_draining`].
    is_draining: bool,
}

#[derive(Debug)]
struct Slot {
    frame_bytes: usize,
    /// The client controls how long this request waits.
    is_long_poll: bool,
    reply: Option<Reply>,
}

/// A connection's output at the end of a turn.
#[derive(Debug, Default)]
pub(super) struct Flushed {
    pub(super) slices: Vec<Bytes>,
    /// The frame bytes of finished requests, which are returned as read credit.
    pub(super) credit: usize,
    pub(super) close: Option<CloseReason>,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, client: Client, budget_of: fn(ApiKey) -> Budget) -> Self {
        Self {
            id,
            last_active: client.connected,
            client: Arc::new(client),
            budget_of,
            waiting: VecDeque::new(),
            started: VecDeque::new(),
            first_sequence: 0,
            unsent: Unsent::default(),
            exclusive: None,
            is_throttled: false,
            paused: None,
            ended: false,
            closing: false,
            closed: false,
            unacknowledged_end: 0,
            is_draining: false,
        }
    }

    pub(super) fn address(&self) -> IpAddr {
        self.client.address
    }

    pub(super) fn session(&self) -> Option<&Session> {
        self.client.login.session.as_ref()
    }

    pub(super) fn user(&self) -> Option<UserId> {
        self.client.user_id()
    }

    /// Sets the login for the requests that start from now on.
    pub(super) fn set_login(&mut self, login: Login) {
        Arc::make_mut(&mut self.client).login = login;
    }

    /// Closes the connection after the responses to the requests that have started.
    pub(super) fn close_after_responses(&mut self, frame_bytes: usize, reason: CloseReason) {
        self.started.push_back(Slot { frame_bytes, is_long_poll: false, reply: Some(Reply::Close(reason)) });
        self.closing = true;
        self.waiting.clear();
    }

    /// The eviction order: whether the connection has pending requests or responses, then when it was last active.
    pub(super) fn idle_since(&self) -> (bool, Monotonic) {
        (!(self.waiting.is_empty() && self.started.is_empty() && self.unsent.is_taken()), self.last_active)
    }

    pub(super) fn touch(&mut self, now: Monotonic) {
        self.last_active = now;
    }

    pub(super) fn receive(&mut self, frame: Bytes) {
        if !self.closing && !self.ended {
            let is_sasl_message = self.client.login.is_headerless && self.waiting.is_empty();
            self.ended = frame.len() < HEADER_BYTES_MIN && !is_sasl_message;
            if acks(&frame) == Some(0) {
                self.unacknowledged_end = self.first_sequence + (self.started.len() + self.waiting.len()) as u64 + 1;
            }
            self.waiting.push_back(frame);
        }
    }

    /// Whether a Produce request with acks=0 can still be stored. Its client regards it as sent.
    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.closed && self.first_sequence < self.unacknowledged_end
    }

    /// Goes on without the client, under the same limits as before.
    pub(super) fn begin_draining(&mut self) {
        self.is_draining = true;
        self.unsent.discard_queued();
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Whether a further request would wait for an earlier one to start, or for a long poll to end.
    pub(super) fn is_backed_up(&self) -> bool {
        !self.waiting.is_empty() || self.is_throttled || self.exclusive.is_some() || self.is_parked()
    }

    /// Whether the client controls how long its requests wait, through a long poll or by not reading responses.
    pub(super) fn is_parked(&self) -> bool {
        self.closing
            || self.started.front().is_some_and(|slot| slot.is_long_poll)
            || !self.waiting.is_empty() && !self.unsent.is_taken()
    }

    pub(super) fn written(&mut self, bytes: usize) {
        if !self.is_draining {
            self.unsent.take(bytes);
        }
    }

    /// Stores a request's reply. Ignored if the connection is closed.
    pub(super) fn reply(&mut self, sequence: u64, reply: Reply) {
        if self.closed {
            return;
        }
        let position = sequence.checked_sub(self.first_sequence).and_then(|position| usize::try_from(position).ok());
        let slot = position
            .and_then(|position| self.started.get_mut(position))
            .expect("a reply belongs to a request in flight");
        assert!(slot.reply.is_none(), "a request gets only one reply");
        self.unsent.on_response(reply.held_bytes());
        match &reply {
            Reply::Frame { .. } | Reply::Silent => {}
            Reply::Close(_) => {
                self.closing = true;
                self.waiting.clear();
            }
        }
        slot.reply = Some(reply);
        if self.exclusive == Some(sequence) {
            self.exclusive = None;
        }
    }

    /// The memory of responses that wait for earlier ones or for the socket.
    pub(super) fn held_bytes(&self) -> usize {
        self.unsent.held_bytes()
    }

    /// Whether the driver has written all its responses to the socket.
    pub(super) fn is_taken(&self) -> bool {
        self.unsent.is_taken()
    }

    /// The budget that the next request needs; `None` if none may start.
    pub(super) fn next_budget(&self) -> Option<Budget> {
        if let Some(request) = &self.paused {
            return self.can_start().then(|| (self.budget_of)(request.context.api));
        }
        let frame = self.waiting.front().filter(|_| self.can_start())?;
        if self.client.login.is_headerless {
            return Some(Budget::Login);
        }
        let api = frame.first_chunk().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
        Some(api.map_or(Budget::Responses, self.budget_of))
    }

    pub(super) fn pause(&mut self, request: Request) {
        self.paused = Some(request);
    }

    /// Lets the paused request start with the output of its job.
    pub(super) fn resume(&mut self, output: JobOutput) {
        self.paused.as_mut().expect("a request is paused until its job ends").prepared = Some(output);
    }

    /// The next request of a connection that its client has closed. A paused one starts without its job.
    pub(super) fn start_remaining(&mut self, now: Monotonic) -> Option<Request> {
        self.paused.take_if(|_| !self.closing).or_else(|| self.start_next(now))
    }

    pub(super) fn can_start(&self) -> bool {
        if let Some(request) = &self.paused {
            return request.prepared.is_some() && !self.closing;
        }
        !self.waiting.is_empty()
            && !self.closing
            && self.exclusive.is_none()
            && !self.is_throttled
            && self.started.len() < CLIENT_REQUESTS_MAX
            && self.unsent.held_bytes() < CLIENT_UNSENT_BYTES_MAX
    }

    pub(super) fn start_next(&mut self, now: Monotonic) -> Option<Request> {
        if !self.can_start() {
            return None;
        }
        if self.paused.is_some() {
            return self.paused.take();
        }
        let frame = self.waiting.pop_front()?;
        let id = RequestId { connection: self.id, sequence: self.first_sequence + self.started.len() as u64 };
        let frame_bytes = frame.len();
        match parse(now, id, &mut self.client, frame) {
            Ok(request) => {
                let is_long_poll = matches!(
                    request.context.api,
                    ApiKey::Fetch | ApiKey::ShareFetch | ApiKey::JoinGroup | ApiKey::SyncGroup
                );
                self.started.push_back(Slot { frame_bytes, is_long_poll, reply: None });
                if matches!((self.budget_of)(request.context.api), Budget::Records | Budget::Login) {
                    self.exclusive = Some(id.sequence);
                }
                Some(request)
            }
            Err(reason) => {
                self.close_after_responses(frame_bytes, reason);
                None
            }
        }
    }

    pub(super) fn flush(&mut self) -> Flushed {
        let mut out = Flushed::default();
        while !self.closed && self.started.front().is_some_and(|slot| slot.reply.is_some()) {
            let slot = self.started.pop_front().expect("the oldest request has a reply");
            self.first_sequence += 1;
            out.credit += slot.frame_bytes;
            let reply = slot.reply.expect("the oldest request has a reply");
            let held_bytes = reply.held_bytes();
            match reply {
                Reply::Frame { .. } if self.is_draining => self.unsent.dropped(held_bytes),
                Reply::Frame { slices, .. } => {
                    self.unsent.give(slices.iter().map(Bytes::len).sum(), held_bytes);
                    out.slices.extend(slices);
                }
                Reply::Silent => {}
                Reply::Close(reason) => {
                    self.close();
                    out.close = Some(reason);
                }
            }
        }
        out
    }

    /// Stops receiving and sending. Responses already given to the driver count until they are written.
    fn close(&mut self) {
        self.closed = true;
        for slot in self.started.drain(..) {
            self.unsent.dropped(slot.reply.map_or(0, |reply| reply.held_bytes()));
        }
    }
}

/// Reads the header of a request: everything that is needed to route it.
fn parse(now: Monotonic, id: RequestId, client: &mut Arc<Client>, frame: Bytes) -> Result<Request, CloseReason> {
    let (api, frame_bytes) = (frame.first_chunk().copied(), frame.len());
    let frame = if client.login.is_headerless { as_sasl_authenticate(client, frame)? } else { frame };
    let mut reader = Reader::with_budget_max(frame, REQUEST_ARRAYS_BYTES_MAX);
    let header = RequestHeader::decode(&mut reader).map_err(|error| match (error, api) {
        (DecodeError::UnknownApiKey { .. } | DecodeError::UnsupportedVersion { .. }, Some([k0, k1, v0, v1])) => {
            let (key, version) = (i16::from_be_bytes([k0, k1]), i16::from_be_bytes([v0, v1]));
            CloseReason::UnsupportedRequest { key, version, from: client.address }
        }
        _ => CloseReason::Malformed,
    })?;
    let client_id = header.client_id.as_deref().unwrap_or_default();
    if client.id != client_id {
        Arc::make_mut(client).id = client_id.to_owned();
    }
    let context = RequestContext {
        id,
        api: header.api_key,
        version: header.api_version,
        correlation: header.correlation_id,
        frame_bytes,
        started: now,
        client: Arc::clone(client),
    };
    let unknown_version = !header.version_is_supported();
    Ok(Request { context, skips_quota: false, prepared: None, unknown_version, body: reader })
}

/// The `acks` of a Produce request, without decoding its topics.
fn acks(frame: &Bytes) -> Option<i16> {
    if !frame.starts_with(&i16::from(ApiKey::Produce).to_be_bytes()) {
        return None;
    }
    let mut reader = Reader::new(frame.clone());
    let version = RequestHeader::decode(&mut reader).ok()?.api_version;
    if version >= 3 {
        let transactional_id_bytes = reader.string_length(ApiKey::Produce.api().is_flexible(version)).ok()?;
        reader.bytes(transactional_id_bytes.unwrap_or(0)).ok()?;
    }
    reader.i16().ok()
}

/// Wraps a SASL message that came without a header, so that one handler serves both kinds of exchange.
fn as_sasl_authenticate(client: &Client, auth_bytes: Bytes) -> Result<Bytes, CloseReason> {
    let frame = request_frame(&SaslAuthenticateRequest { auth_bytes }, 0, 0, Some(client.id.as_str().into()));
    Ok(Bytes::from(frame.map_err(|_| CloseReason::TooLarge)?.concat()).slice(size_of::<i32>()..))
}

#[cfg(test)]
mod tests {
    use kauri_protocol::{api::ApiKey, wire::Writer};

    use super::*;

    fn connection() -> Connection {
        let client = Client {
            id: String::new(),
            address: core::net::Ipv4Addr::LOCALHOST.into(),
            connected: Monotonic(0),
            listener: "".into(),
            protocol: crate::config::SecurityProtocol::Plaintext,
            is_tls: false,
            login: Login::default(),
        };
        Connection::new(ConnectionId(1), client, |_| Budget::Responses)
    }

    fn metadata_frame(correlation: i32) -> Bytes {
        let mut writer = Writer::new();
        let header =
            RequestHeader { api_key: ApiKey::Metadata, api_version: 1, correlation_id: correlation, client_id: None };
        header.encode(&mut writer).unwrap();
        writer.put_i32(0);
        writer.into_bytes()
    }

    fn frame(bytes: &'static [u8]) -> Reply {
        Reply::Frame { slices: vec![Bytes::from_static(bytes)], extra_held_bytes: 0, errors: Vec::new() }
    }

    #[test]
    fn responses_are_sent_in_request_order() {
        let mut connection = connection();
        let length = metadata_frame(0).len();
        for correlation in 0..3 {
            connection.receive(metadata_frame(correlation));
        }
        let ids: Vec<u64> = std::iter::from_fn(|| connection.start_next(Monotonic(0)))
            .map(|request| request.context.id.sequence)
            .collect();
        assert_eq!(ids, [0, 1, 2]);
        connection.reply(2, frame(b"third"));
        assert!(connection.flush().slices.is_empty(), "earlier requests are still open");
        connection.reply(0, frame(b"first"));
        let out = connection.flush();
        assert_eq!(out.slices, [Bytes::from_static(b"first")]);
        assert_eq!(out.credit, length);
        connection.reply(1, Reply::Silent);
        let out = connection.flush();
        assert_eq!(out.slices, [Bytes::from_static(b"third")]);
        assert_eq!(out.credit, 2 * length);
    }

    #[test]
    fn a_client_that_does_not_read_starts_no_more_requests() {
        let mut connection = connection();
        connection.receive(metadata_frame(0));
        connection.receive(metadata_frame(1));
        let first = connection.start_next(Monotonic(0)).unwrap();
        // Six bytes that keep much more memory alive, like a small batch within a large read.
        let reply = Reply::Frame {
            slices: vec![Bytes::from_static(b"answer")],
            extra_held_bytes: CLIENT_UNSENT_BYTES_MAX,
            errors: Vec::new(),
        };
        connection.reply(first.context.id.sequence, reply);
        assert!(connection.start_next(Monotonic(0)).is_none());
        connection.flush();
        connection.written(5);
        assert!(connection.start_next(Monotonic(0)).is_none());
        connection.written(1);
        assert!(connection.start_next(Monotonic(0)).is_some());
    }

    #[test]
    fn silent_replies_make_room_for_requests() {
        let mut connection = connection();
        (0..=CLIENT_REQUESTS_MAX).for_each(|at| connection.receive(metadata_frame(at as i32)));
        let started = std::iter::from_fn(|| connection.start_next(Monotonic(0))).count();
        assert_eq!(started, CLIENT_REQUESTS_MAX);
        connection.reply(0, Reply::Silent);
        assert!(!connection.can_start());
        connection.flush();
        assert!(connection.can_start(), "a silent reply frees its slot without a write");
    }

    #[test]
    fn frames_after_one_without_a_header_are_dropped() {
        let mut connection = connection();
        (0..1000).for_each(|_| connection.receive(Bytes::new()));
        assert_eq!(connection.waiting.len(), 1);
        assert!(connection.start_next(Monotonic(0)).is_none());
        assert_eq!(connection.flush().close, Some(CloseReason::Malformed));
    }

    #[test]
    fn a_closed_connection_counts_only_unwritten_bytes() {
        let mut connection = connection();
        (0..3).for_each(|correlation| connection.receive(metadata_frame(correlation)));
        while connection.start_next(Monotonic(0)).is_some() {}
        connection.reply(0, frame(b"first"));
        connection.reply(2, frame(b"never sent"));
        connection.reply(1, Reply::Close(CloseReason::SilentFailure));
        assert_eq!(connection.flush().close, Some(CloseReason::SilentFailure));
        assert_eq!(connection.held_bytes(), b"first".len());
        connection.written(b"first".len());
        assert!(connection.held_bytes() == 0 && connection.is_taken());
    }

    #[test]
    fn an_unknown_request_closes_after_earlier_responses() {
        let mut connection = connection();
        connection.receive(metadata_frame(0));
        connection.receive(Bytes::from_static(&[0x7f, 0xff, 0, 3, 0, 0, 0, 1, 0xff, 0xff]));
        connection.receive(metadata_frame(2));
        let first = connection.start_next(Monotonic(0)).unwrap();
        assert!(connection.start_next(Monotonic(0)).is_none());
        assert_eq!(connection.flush().close, None, "the first request has no response yet");
        connection.reply(first.context.id.sequence, frame(b"first"));
        let out = connection.flush();
        assert_eq!(out.slices, [Bytes::from_static(b"first")]);
        let from = core::net::Ipv4Addr::LOCALHOST.into();
        assert_eq!(out.close, Some(CloseReason::UnsupportedRequest { key: 0x7fff, version: 3, from }));
    }
}
