//! Client connections: request scheduling, response order, and limits on outstanding work.
//!
//! Invariant: a connection's responses are sent in request order, and its pending requests and unsent responses stay
//! within their limits. A client that reads nothing for too long is disconnected, so it holds memory for a bounded
//! time. At `max.connections`, connections without a required login are evicted first, then those from the address with
//! the most connections. Requests are opaque here: the API layer responds to each by its [`RequestId`].

mod admission;
mod connection;
mod connection_quotas;
pub(crate) mod login;
mod read_credit;
mod request;
mod stalls;
mod unknown_users;
mod unsent;
mod users;

use core::net::IpAddr;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use admission::{Admission, Gate, Scope};
use bytes::Bytes;
use connection::Connection;
pub use connection::{CloseReason, Reply};
use connection_quotas::ConnectionQuotas;
pub use connection_quotas::SurplusReport;
use kauri_protocol::api::{ApiKey, CarriesRecords};
pub use login::{Login, Session, is_user_name};
pub use read_credit::ReadCredit;
pub use request::{Budget, Client, Request, RequestContext};
use stalls::Stalls;
pub use users::UnsentBytes;
use users::{Queues, Work};

use crate::{
    config::{NodeConfig, SecurityProtocol},
    ids::{ConnectionId, RequestId},
    io::{ClientSend, CreditReport, Effects, JobOutput},
    limits::{
        CLIENT_IDLE_LOADED_MAX, CLIENT_STALL_LOADED_MAX, CLIENT_STALL_MAX, CLIENT_UNSENT_BYTES_MAX, LOGIN_TIMEOUT,
    },
    metadata::security::SecurityState,
    security::{ANONYMOUS, Transport},
    time::{Monotonic, Now},
};

/// Extra processor time per user for requests left on closed connections, which cannot wait for a later turn.
const USER_LAST_TURN: Duration = Duration::from_millis(100);
/// The delay before searching again for an idle connection, or retrying a throttled request that has no room.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Eviction examines only this many of an address's oldest connections, so that accepting a connection stays cheap.
const CANDIDATES_MAX: usize = 4096;

/// All client connections of a shard.
#[derive(Debug)]
pub struct Sessions {
    budget_of: fn(ApiKey) -> Budget,
    connections: BTreeMap<ConnectionId, Connection>,
    quotas: ConnectionQuotas,
    /// Connections that are closed in this turn, because there are too many.
    surplus: BTreeSet<ConnectionId>,
    /// The next search for an idle connection to evict is not before this time.
    none_idle_until: Monotonic,
    unsent: UnsentBytes,
    work: Work,
    /// Connections whose user has used up its work budget for the turn.
    await_turn: Queues,
    /// When the last turn was.
    turn: Monotonic,
    /// Connections that may have requests to start.
    ready: BTreeSet<ConnectionId>,
    /// The connection whose request started last. Round-robin keeps one connection from taking all of a scarce budget.
    last: ConnectionId,
    /// Connections whose next request waits for the proposal budget.
    await_proposal_room: BTreeSet<ConnectionId>,
    /// Connections whose next request waits for the response budget.
    await_response_room: Queues,
    /// Connections that may have responses to send or credit to return.
    touched: BTreeSet<ConnectionId>,
    /// Draining connections whose last request with acks=0 has finished.
    drained: BTreeSet<ConnectionId>,
    stalls: Stalls,
    admission: Admission,
    /// The name and the protocol of each listener, in the order of the configuration.
    listeners: Vec<(Arc<str>, SecurityProtocol)>,
    has_cluster_key: bool,
    requires_login: bool,
    /// The login deadline of each connection that has not logged in. Connection ids increase, so the oldest is first.
    unauthenticated: BTreeMap<ConnectionId, Monotonic>,
    /// Connections that have logged in during this turn.
    logins: Vec<ConnectionId>,
    /// Requests that wait for a quota, ordered by when their throttling ends and then by age, oldest first.
    throttled: BTreeMap<(Monotonic, Monotonic, ConnectionId), Request>,
}

impl Sessions {
    pub fn new(config: &NodeConfig, budget_of: fn(ApiKey) -> Budget) -> Self {
        Self {
            connections: BTreeMap::new(),
            budget_of,
            quotas: ConnectionQuotas::new(config.resources.connections, config.connections_per_address.get() as usize),
            surplus: BTreeSet::new(),
            none_idle_until: Monotonic::default(),
            unsent: UnsentBytes::new(config.resources.response_bytes),
            work: Work::default(),
            await_turn: Queues::default(),
            turn: Monotonic::default(),
            ready: BTreeSet::new(),
            last: ConnectionId::default(),
            await_proposal_room: BTreeSet::new(),
            await_response_room: Queues::default(),
            touched: BTreeSet::new(),
            drained: BTreeSet::new(),
            stalls: Stalls::default(),
            admission: Admission::new(config.resources.request_bytes),
            listeners: config
                .protocols()
                .map(|(listener, protocol)| (listener.name.as_str().into(), protocol))
                .collect(),
            has_cluster_key: config.security.is_some(),
            requires_login: config.requires_login(),
            unauthenticated: BTreeMap::new(),
            logins: Vec::new(),
            throttled: BTreeMap::new(),
        }
    }

    /// Updates the limits for connections that are opened from now on.
    pub fn limit_connections(&mut self, config: &NodeConfig) {
        self.quotas.per_address = config.connections_per_address.get() as usize;
        self.quotas.total_max = config.resources.connections;
    }

    /// Registers a connection. Returns whether a limit is exceeded, so that [`Sessions::close_surplus`] must run.
    pub fn connected(
        &mut self,
        now: Now,
        id: ConnectionId,
        listener: usize,
        address: IpAddr,
        transport: Transport,
    ) -> bool {
        let (listener, protocol) = self.listeners[listener].clone();
        let (is_tls, user) = match transport {
            Transport::Plaintext => (false, None),
            Transport::Tls { user } => (true, user),
        };
        // As in Kafka, a listener without SASL has anonymous clients. They are one user, to whom ACLs and shares apply.
        let is_anonymous = self.has_cluster_key && !protocol.has_sasl() && is_tls == protocol.has_tls();
        let session = user.as_deref().or(is_anonymous.then_some(ANONYMOUS)).map(Session::without_sasl);
        let login = Login { session, ..Login::default() };
        let client = Client { id: String::new(), address, connected: now.monotonic, listener, protocol, is_tls, login };
        let connection = Connection::new(id, client, self.budget_of);
        if self.requires_login && connection.session().is_none() {
            self.unauthenticated.insert(id, now.monotonic + LOGIN_TIMEOUT);
        }
        self.admission
            .open(id, connection.user().map(Scope::User).or(self.requires_login.then_some(Scope::Unauthenticated)));
        let previous = self.connections.insert(id, connection);
        assert!(previous.is_none(), "the driver gives each connection an id of its own");
        self.quotas.opened(address);
        let surplus = if self.quotas.is_exceeded_by(address) {
            id
        } else if self.quotas.is_exceeded() {
            let stranger = self.unauthenticated.keys().find(|other| **other != id).copied();
            stranger.or_else(|| self.choose_eviction(now.monotonic, address)).unwrap_or(id)
        } else {
            return false;
        };
        self.quotas.closed(self.connections[&surplus].address());
        self.surplus.insert(surplus);
        self.unauthenticated.remove(&surplus);
        true
    }

    /// Chooses a connection to evict for a new one: the longest idle from the address with the most connections. This
    /// keeps leaked connections and floods from locking other clients out.
    fn choose_eviction(&mut self, now: Monotonic, newcomer: IpAddr) -> Option<ConnectionId> {
        let (largest, count) = self.quotas.largest()?;
        let has_fewer = self.quotas.of(newcomer) < count;
        if !has_fewer && now < self.none_idle_until {
            return None;
        }
        let open = self.connections.iter().filter(|(id, _)| !self.surplus.contains(id));
        let of_largest = open.filter(|(_, connection)| connection.address() == largest);
        let (is_busy, since, id) = of_largest
            .take(if has_fewer { CANDIDATES_MAX } else { usize::MAX })
            .map(|(id, connection)| {
                let (is_busy, since) = connection.idle_since();
                (is_busy, since, *id)
            })
            .min()?;
        let idle_at = since + CLIENT_IDLE_LOADED_MAX;
        if has_fewer || !is_busy && idle_at <= now {
            return Some(id);
        }
        // Busy connections may soon be idle, so search again after a pause rather than on every new connection.
        self.none_idle_until = if is_busy { now + RECHECK_INTERVAL } else { idle_at.min(now + RECHECK_INTERVAL) };
        None
    }

    /// Closes the connections that exceed a limit.
    pub fn close_surplus(&mut self, effects: &mut Effects) -> Vec<ConnectionId> {
        let surplus: Vec<ConnectionId> = std::mem::take(&mut self.surplus).into_iter().collect();
        for id in &surplus {
            effects.client_aborts.push(*id);
            self.forget(*id);
        }
        surplus
    }

    /// Takes the report of connections closed because of a limit, if one is due.
    pub fn take_surplus_report(&mut self, now: Now) -> Option<SurplusReport> {
        self.quotas.take_report(now.monotonic)
    }

    /// Connections that were closed because there are too many, since the start.
    pub fn surplus_total(&self) -> u64 {
        self.quotas.closed_total()
    }

    /// Keeps a connection whose client has gone, if it has unfinished Produce requests with acks=0. Returns whether it
    /// does. [`Self::next_drained`] returns the connection when they have finished.
    pub fn begin_draining(&mut self, id: ConnectionId) -> bool {
        let Some(connection) = self.connections.get_mut(&id).filter(|it| it.has_unacknowledged()) else { return false };
        let before = connection.held_bytes();
        connection.begin_draining();
        self.unsent.resize(connection.user(), before, connection.held_bytes());
        self.stalls.remove(id);
        self.ready.insert(id);
        true
    }

    pub fn is_draining(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(Connection::is_draining)
    }

    pub fn next_drained(&mut self) -> Option<ConnectionId> {
        self.drained.pop_first()
    }

    /// The next request of a closed connection, ignoring the shared budgets.
    pub fn next_request_of(&mut self, now: Now, id: ConnectionId) -> Option<Request> {
        let connection = self.connections.get_mut(&id)?;
        let is_spent = self.work.waits_until(now.monotonic + USER_LAST_TURN, connection.user()).is_some();
        if is_spent { None } else { connection.start_remaining(now.monotonic) }
    }

    /// Forgets the connection. Replies to its pending requests are discarded.
    pub fn closed(&mut self, id: ConnectionId) {
        self.remove(id);
    }

    fn remove(&mut self, id: ConnectionId) {
        let is_counted = !self.surplus.remove(&id);
        if let Some(connection) = self.forget(id).filter(|_| is_counted) {
            self.quotas.ended(connection.address());
        }
    }

    fn forget(&mut self, id: ConnectionId) -> Option<Connection> {
        let connection = self.connections.remove(&id)?;
        self.unsent.resize(connection.user(), connection.held_bytes(), 0);
        self.stalls.remove(id);
        self.admission.close(id);
        self.unauthenticated.remove(&id);
        if connection.is_throttled {
            self.throttled.retain(|(.., of), _| *of != id);
        }
        Some(connection)
    }

    /// Takes the result of a SASL request, before its reply. An error closes the connection after that reply.
    pub fn set_login(&mut self, id: ConnectionId, login: Result<Login, CloseReason>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        match login {
            Ok(login) => {
                self.unsent.resize(connection.user(), connection.held_bytes(), 0);
                connection.set_login(login);
                self.unsent.resize(connection.user(), 0, connection.held_bytes());
                if let Some(user) = connection.user() {
                    self.admission.log_in(id, user);
                    self.logins.extend(self.unauthenticated.remove(&id).map(|_| id));
                }
            }
            Err(reason) => connection.close_after_responses(0, reason),
        }
    }

    /// Closes the connections whose credential was removed, and drops their unsent responses.
    pub fn close_revoked(&mut self, state: &SecurityState, effects: &mut Effects) -> Vec<(ConnectionId, CloseReason)> {
        let revoked =
            self.connections.iter().filter(|(_, it)| it.session().is_some_and(|session| session.is_revoked(state)));
        let revoked: Vec<ConnectionId> = revoked.map(|(id, _)| *id).collect();
        revoked.into_iter().map(|id| self.abort(id, CloseReason::UserRemoved, effects)).collect()
    }

    fn abort(&mut self, id: ConnectionId, reason: CloseReason, effects: &mut Effects) -> (ConnectionId, CloseReason) {
        effects.client_aborts.push(id);
        // An abort drops the unsent responses, so release their memory now.
        self.remove(id);
        (id, reason)
    }

    /// Delays an unstarted request and later ones of its connection. [`Self::next_request`] returns it at `until`.
    pub fn throttle(&mut self, request: Request, until: Monotonic) {
        let id = request.context.id.connection;
        self.connections.get_mut(&id).expect("a starting request's connection exists").is_throttled = true;
        self.throttled.insert((until, request.context.started, id), request);
    }

    /// Delays an unstarted request and later ones of its connection until [`Self::resume`], which keeps their order.
    pub fn pause(&mut self, request: Request) {
        let connection = self.connections.get_mut(&request.context.id.connection);
        connection.expect("a starting request's connection exists").pause(request);
    }

    /// [`Self::next_request`] returns the paused request again, with `output`. Ignored if the connection is closed.
    pub fn resume(&mut self, id: ConnectionId, output: JobOutput) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.resume(output);
            self.ready.insert(id);
        }
    }

    /// Makes all throttled requests due, after quotas have changed.
    pub fn end_throttles(&mut self) {
        self.admission.end_throttles();
        let all = std::mem::take(&mut self.throttled).into_iter();
        self.throttled = all.map(|((_, since, id), request)| ((Monotonic(0), since, id), request)).collect();
    }

    fn next_unthrottled(&mut self, now: Monotonic, has_proposal_room: bool) -> Option<Request> {
        loop {
            let ((_, since, id), request) = self.throttled.first_entry().filter(|it| it.key().0 <= now)?.remove_entry();
            let user = request.context.client.user_id();
            if has_proposal_room && self.unsent.has_room(user) && self.work.waits_until(now, user).is_none() {
                self.connections.get_mut(&id).expect("a throttled request's connection exists").is_throttled = false;
                self.admission.wake(now, id);
                self.ready.insert(id);
                return Some(request);
            }
            self.throttled.insert((now + RECHECK_INTERVAL, since, id), request);
        }
    }

    pub fn unsent(&self) -> &UnsentBytes {
        &self.unsent
    }

    /// Charges a request's estimated processor time to the client's user.
    pub fn add_work(&mut self, now: Now, client: &Client, time: Duration) {
        self.work.add(now.monotonic, client.user_id(), time);
    }

    /// The estimated processor time of all requests since the start.
    pub fn work_total(&self) -> Duration {
        self.work.total()
    }

    /// Whether unsent responses total enough bytes that a response memory limit may be blocking a request.
    pub fn may_wait_for_sockets(&self) -> bool {
        self.unsent.total() >= CLIENT_UNSENT_BYTES_MAX
    }

    pub fn frame(&mut self, now: Now, id: ConnectionId, frame: Bytes) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.touch(now.monotonic);
            self.admission.received(now.monotonic, id, frame.len());
            connection.receive(frame);
            self.ready.insert(id);
        }
    }

    pub fn credit(&mut self, now: Now, id: ConnectionId, report: CreditReport) {
        self.admission.report(now.monotonic, id, report);
    }

    /// Grants read credit for requests that could start. `throttled_until`: when a client's quota allows an API again.
    pub fn admit(
        &mut self,
        now: Now,
        effects: &mut Effects,
        throttled_until: impl Fn(&Client, ApiKey) -> Option<Monotonic>,
    ) {
        self.admission.admit(now.monotonic, effects, |id, api| match &self.connections[&id] {
            connection if connection.is_backed_up() => Gate::Closed,
            connection => throttled_until(connection.client(), api).map_or(Gate::Open, Gate::Until),
        });
    }

    /// Frees memory that frames wait for: throttled requests become due, and overdue connections are closed. Returns
    /// the closed connections, or `None` if no check was due. To be called after [`Sessions::admit`].
    pub fn reclaim_memory(&mut self, now: Now, effects: &mut Effects) -> Option<Vec<(ConnectionId, CloseReason)>> {
        if !self.admission.begin_review(now.monotonic) {
            return None;
        }
        // Only requests with records may start before their throttle ends: their quota also limits socket reads.
        // For any other API, a client could evade its quota by sending large requests.
        let has_records = |request: &Request| request.context.api.api().records != CarriesRecords::No;
        let throttled = |gated| {
            self.throttled.iter().filter(move |(_, request)| has_records(request) == gated).map(|(key, _)| *key)
        };
        let parked: BTreeSet<ConnectionId> = throttled(false).map(|(.., id)| id).collect();
        let early = self.admission.blocking_holders(throttled(true).map(|(.., id)| id));
        let early: Vec<_> = throttled(true).filter(|(.., id)| early.contains(id)).collect();
        for key @ (_, since, id) in early {
            let request = self.throttled.remove(&key).expect("the key comes from the throttled requests");
            self.throttled.insert((now.monotonic, since, id), Request { skips_quota: true, ..request });
        }
        let overdue =
            self.admission.overdue(now.monotonic, |id| parked.contains(&id) || self.connections[&id].is_parked());
        Some(overdue.into_iter().map(|id| self.abort(id, CloseReason::HoldsMemory, effects)).collect())
    }

    /// The bytes of `queued.max.request.bytes` that are in use.
    pub fn request_bytes(&self) -> usize {
        self.admission.borrowed_bytes()
    }

    /// The number of connections that wait for request memory.
    pub fn waiting_for_memory(&self) -> usize {
        self.admission.waiting_frames()
    }

    pub fn written(&mut self, now: Now, id: ConnectionId, bytes: usize) {
        if let Some(connection) = self.connections.get_mut(&id) {
            let before = connection.held_bytes();
            connection.written(bytes);
            self.unsent.resize(connection.user(), before, connection.held_bytes());
            if connection.is_taken() {
                self.stalls.remove(id);
            } else if self.await_response_room.users().next().is_none() || !self.unsent.is_limited(connection.user()) {
                // Reset the stall timer only if no request needs the memory, or a slow reader could hold it
                // indefinitely.
                self.stalls.reset(id, now.monotonic);
            }
            self.ready.insert(id);
        }
    }

    pub fn reply(&mut self, id: RequestId, reply: Reply) {
        if let Some(connection) = self.connections.get_mut(&id.connection) {
            let before = connection.held_bytes();
            connection.reply(id.sequence, reply);
            self.unsent.resize(connection.user(), before, connection.held_bytes());
            self.ready.insert(id.connection);
            self.touched.insert(id.connection);
        }
    }

    pub fn is_open(&self, id: ConnectionId) -> bool {
        self.connections.contains_key(&id)
    }

    pub fn len(&self) -> usize {
        self.connections.len()
    }

    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    /// The next request that may start; one that proposes needs `has_proposal_room`. Call it until it returns `None`.
    /// Replies in between may make room for more.
    pub fn next_request(&mut self, now: Now, has_proposal_room: bool) -> Option<Request> {
        if has_proposal_room {
            self.ready.append(&mut self.await_proposal_room);
        }
        if let Some(request) = self.next_unthrottled(now.monotonic, has_proposal_room) {
            return Some(request);
        }
        while let Some(id) = self.next_waiting(now.monotonic).or_else(|| self.next_ready()) {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            let user = connection.user();
            if connection.held_bytes() > 0 && self.unsent.is_limited(user) {
                continue;
            }
            match connection.next_budget() {
                None => {}
                Some(_) if self.work.waits_until(now.monotonic, user).is_some() => self.await_turn.push(user, id),
                Some(Budget::Proposals) if self.unsent.holds_whole_budget(user) => {
                    self.await_response_room.push(user, id);
                }
                Some(Budget::Proposals) if !has_proposal_room => {
                    self.await_proposal_room.insert(id);
                }
                Some(Budget::Responses | Budget::Records | Budget::Login) if !self.unsent.has_room(user) => {
                    self.await_response_room.push(user, id);
                }
                Some(_) => match connection.start_next(now.monotonic) {
                    Some(request) => {
                        self.last = id;
                        self.admission.wake(now.monotonic, id);
                        self.ready.insert(id);
                        return Some(request);
                    }
                    // The request is malformed, so the connection closes at the next flush.
                    None => {
                        self.touched.insert(id);
                    }
                },
            }
        }
        None
    }

    fn next_waiting(&mut self, now: Monotonic) -> Option<ConnectionId> {
        let has_room = self.await_response_room.pop(|user| self.unsent.has_room(user));
        has_room.or_else(|| self.await_turn.pop(|user| self.work.waits_until(now, user).is_none()))
    }

    fn next_ready(&mut self) -> Option<ConnectionId> {
        let behind = self.ready.range((Bound::Excluded(self.last), Bound::Unbounded)).next();
        let id = *behind.or_else(|| self.ready.first())?;
        self.ready.remove(&id);
        Some(id)
    }

    /// Sends the ready responses; [`Self::admit`] later returns their read credit. Returns the connections closed by a
    /// reply, whose later requests get no response. These stay tracked until the driver reports them closed.
    pub fn flush(&mut self, now: Now, effects: &mut Effects) -> Vec<(ConnectionId, CloseReason)> {
        self.turn = now.monotonic;
        effects.client_logins.append(&mut self.logins);
        let mut closed = Vec::new();
        for id in std::mem::take(&mut self.touched) {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            let before = connection.held_bytes();
            let out = connection.flush();
            self.unsent.resize(connection.user(), before, connection.held_bytes());
            if !out.slices.is_empty() {
                self.stalls.start(id, now.monotonic);
                effects.client_sends.push(ClientSend { connection: id, slices: out.slices });
            }
            if out.credit > 0 {
                self.admission.on_response(now.monotonic, id, out.credit);
            }
            if connection.is_draining() && !connection.has_unacknowledged() {
                self.drained.insert(id);
            }
            if let Some(reason) = out.close {
                effects.client_closes.push(id);
                closed.push((id, reason));
            } else if connection.can_start()
                && (connection.held_bytes() == 0 || !self.unsent.is_limited(connection.user()))
            {
                // The sent responses made room for another request.
                self.ready.insert(id);
            }
        }
        closed
    }

    /// Closes clients that have read nothing for [`CLIENT_STALL_MAX`], or for [`CLIENT_STALL_LOADED_MAX`] while memory
    /// is short, slowest first. Also closes clients that have not logged in within [`LOGIN_TIMEOUT`].
    pub fn close_stalled(&mut self, now: Now, effects: &mut Effects) -> Vec<(ConnectionId, CloseReason)> {
        let mut closed = Vec::new();
        while let Some((_, id)) = self.next_stalled().filter(|(at, _)| *at <= now.monotonic) {
            closed.push(self.abort(id, CloseReason::Stalled, effects));
        }
        while let Some((&id, _)) = self.unauthenticated.first_key_value().filter(|(_, until)| **until <= now.monotonic)
        {
            closed.push(self.abort(id, CloseReason::NotLoggedIn, effects));
        }
        closed
    }

    /// The connection that is closed next if it reads nothing, and when.
    fn next_stalled(&self) -> Option<(Monotonic, ConnectionId)> {
        let is_limited = |(_, id): &(Monotonic, ConnectionId)| self.unsent.is_limited(self.connections[id].user());
        let crowded = if self.unsent.is_under_pressure() { self.stalls.iter().find(is_limited) } else { None };
        let any = self.stalls.first().map(|(since, id)| (since + CLIENT_STALL_MAX, id));
        crowded.map(|(since, id)| (since + CLIENT_STALL_LOADED_MAX, id)).into_iter().chain(any).min()
    }

    /// When [`Self::close_stalled`] has work, or a request that waits for a quota or its user's turn is due.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let login = self.unauthenticated.values().next().copied();
        let throttled = self.throttled.keys().next().map(|(until, ..)| *until);
        let turn = self.await_turn.users().filter_map(|user| self.work.waits_until(self.turn, user)).min();
        [self.next_stalled().map(|(at, _)| at), login, throttled, turn, self.admission.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether [`Sessions::next_request`] may return a request.
    pub fn may_start(&self, has_proposal_room: bool) -> bool {
        !self.ready.is_empty()
            || has_proposal_room && !self.await_proposal_room.is_empty()
            || self.await_response_room.users().any(|user| self.unsent.has_room(user))
    }
}
