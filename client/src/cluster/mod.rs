//! Routes requests to brokers and reports their outcomes. A *call* is one request with its response.
//!
//! Owns the connections (one per broker, opened on demand and reopened with backoff), the metadata and its refreshes,
//! and the deadlines of calls. Invariant: every call has exactly one outcome. A call that was sent and got no response
//! ends as [`CallError::Disconnected`] or [`CallError::TimedOut`], and the broker may have executed it. Calls are never
//! retried here: only the caller knows whether that is safe.

mod access;
mod probe;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    api::ApiKey,
    messages::{
        MetadataRequest, Request, Response,
        leader::{LeaderIdAndEpoch, NodeEndpoint},
        metadata::MetadataRequestTopic,
    },
    wire::{Str, Uuid},
};

use self::silence::{Roles, Silence};
pub(crate) use self::{
    access::throttle,
    probe::{Probe, ProbeError},
    silence::SILENCE_CHECK,
};
use crate::{
    connection::{Connection, Received, RequestError},
    io::{ConnectionId, Dial, Effects, Input, Monotonic, Now, Send},
    login::{Authenticator, Exchange},
    metadata::Metadata,
    security::{AccessError, Login, Secret, Tls},
};

/// A call in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// The broker that a call goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// Any reachable broker.
    Any,
    /// The broker with this node id.
    Node(i32),
    /// A broker, over a separate connection, so that coordinator requests do not queue behind long-polling fetches.
    Coordinator(i32),
}

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The connection broke after the request was sent: it may or may not have been carried out.
    #[error("the connection to the broker was lost before it answered")]
    Disconnected,
    /// The request was sent and timed out. The broker may have executed it.
    #[error("the broker did not answer in time")]
    TimedOut,
    /// Nothing was sent.
    #[error("no broker could be reached: {0}")]
    Unreachable(String),
    /// Nothing was sent, unless it is [`RequestError::ResponseTooLong`].
    #[error(transparent)]
    Send(#[from] RequestError),
}

/// The settings of connections. Change them with [`Builder::cluster_config`](crate::Builder::cluster_config).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The bootstrap addresses, as host and port.
    pub bootstrap: Vec<(String, u16)>,
    /// The name of the application in the brokers' logs and quotas.
    pub client_id: Str,
    /// How long a call may take, including finding a connection.
    pub request_timeout: Duration,
    /// How long one attempt to connect may take.
    pub connect_timeout: Duration,
    /// Pause after a failed attempt to connect; doubles up to `reconnect_pause_max`.
    pub reconnect_pause: Duration,
    /// The longest pause between attempts to connect to one broker. Default: 1 s.
    pub reconnect_pause_max: Duration,
    /// Age at which metadata is refreshed even without an error.
    pub metadata_age_max: Duration,
    /// The minimum interval between metadata refreshes for the same topics.
    pub metadata_pause: Duration,
    /// A longer response is not read, and fails its call. The first batch of a fetch may exceed the requested size.
    pub response_bytes_max: usize,
    /// The driver must apply these TLS settings: the client relies on that when it sends passwords and tokens.
    pub tls: Option<Tls>,
    /// The SASL credentials of all connections; `None` skips SASL.
    pub login: Option<Login>,
    /// Lets [`Login::Plain`] send its password without TLS, where anybody on the network can read it.
    pub allows_plain_without_tls: bool,
    /// How long brokers may keep closing all connections before calls fail with [the likely
    /// cause](AccessError::is_guess), missing TLS or login. A stopping broker closes connections too, hence the wait.
    /// With `None`, calls run into their timeouts, whose errors name that cause.
    pub hang_up_timeout: Option<Duration>,
}

impl ClusterConfig {
    /// No TLS and no login; 30 s for a request, and 5 s for an attempt to connect.
    pub fn new(bootstrap: Vec<(String, u16)>, client_id: &str) -> Self {
        Self {
            bootstrap,
            client_id: Str::from(client_id),
            request_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(5),
            reconnect_pause: Duration::from_millis(20),
            reconnect_pause_max: Duration::from_secs(1),
            metadata_age_max: Duration::from_secs(300),
            metadata_pause: Duration::from_millis(50),
            response_bytes_max: 256 << 20,
            tls: None,
            login: None,
            allows_plain_without_tls: false,
            hang_up_timeout: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Endpoint {
    Bootstrap(usize),
    Node(i32),
    Coordinator(i32),
}

impl Endpoint {
    /// The node id; `None` for a bootstrap address.
    const fn node(self) -> Option<i32> {
        match self {
            Self::Bootstrap(_) => None,
            Self::Node(id) | Self::Coordinator(id) => Some(id),
        }
    }
}

#[derive(Debug)]
struct BrokerConnection {
    endpoint: Endpoint,
    host: String,
    port: u16,
    connection: Connection,
    /// The broker has moved or left. The connection takes no new calls and closes after its last response.
    retired: bool,
    /// The deadline for connecting, including handshake and login; `None` once the connection is ready.
    connect_deadline: Option<Monotonic>,
    /// The login in progress.
    exchange: Option<Exchange>,
    login_deadline: Option<Monotonic>,
    /// When the connection must re-authenticate before its next call.
    login_due: Option<Monotonic>,
    last_completed: Option<CallId>,
    /// See [`Cluster::avoid_broker_of`].
    is_avoided: bool,
    silence: Silence,
    /// The `max_wait_ms` of the last fetch.
    fetch_wait: Duration,
}

impl BrokerConnection {
    /// Whether calls to [`Target::Any`] may use this connection.
    fn serves_any_target(&self) -> bool {
        !self.retired && !matches!(self.endpoint, Endpoint::Coordinator(_))
    }
}

#[derive(Debug, Default)]
struct Retry {
    pause: Duration,
    not_before: Monotonic,
    /// The last connection was lost before it was established.
    is_unreachable: bool,
    /// The cached access error, valid until `not_before`.
    rejection: Option<AccessError>,
    /// The address and the reason of the last failure.
    failure: String,
    /// A broker has responded at this address, so the address is right.
    was_reached: bool,
}

#[derive(Debug)]
struct Call {
    deadline: Monotonic,
    state: CallState,
}

#[derive(Debug)]
enum CallState {
    Queued { route: Route, request: Box<Request>, expects_response: bool },
    Sent(ConnectionId),
}

#[derive(Clone, Copy, Debug)]
enum Route {
    Any,
    To(Endpoint),
}

impl From<Target> for Route {
    fn from(target: Target) -> Self {
        match target {
            Target::Any => Self::Any,
            Target::Node(node) => Self::To(Endpoint::Node(node)),
            Target::Coordinator(node) => Self::To(Endpoint::Coordinator(node)),
        }
    }
}

/// The connections, metadata and calls of one client state machine.
#[derive(Debug)]
pub struct Cluster {
    config: ClusterConfig,
    metadata: Metadata,
    links: BTreeMap<ConnectionId, BrokerConnection>,
    by_endpoint: BTreeMap<Endpoint, ConnectionId>,
    retries: BTreeMap<Endpoint, Retry>,
    /// Brokers to connect to in the next poll; see [`Cluster::prepare`].
    wanted: BTreeSet<Endpoint>,
    /// Whether `wanted` had any brokers at the last poll.
    wants_connections: bool,
    /// The round-robin position for metadata refreshes and for connections to any broker.
    round_robin_index: usize,
    next_connection: u64,
    calls: BTreeMap<CallId, Call>,
    /// Calls that wait for a connection, in the order in which they were made.
    queued: VecDeque<CallId>,
    deadlines: BTreeSet<(Monotonic, CallId)>,
    next_call: u64,
    outcomes: VecDeque<(CallId, Result<Response, CallError>)>,
    /// The tracked topics, and whether each has ever existed.
    topics: BTreeMap<Str, bool>,
    /// Whether metadata requests allow automatic topic creation.
    creates_topics: bool,
    refresh: Refresh,
    closes: Vec<ConnectionId>,
    control_frames: Vec<(ConnectionId, Vec<bytes::Bytes>)>,
    last_failure: String,
    authenticator: Option<Authenticator>,
    /// See [`Input::Random`].
    seed: Option<Secret>,
    /// Whether any call ever had a response.
    has_had_response: bool,
    first_hang_up: Option<Monotonic>,
    /// When each broker's throttle of Produce and Fetch ends.
    throttles: BTreeMap<i32, Monotonic>,
    /// The time of the last poll. Earlier deadlines are handled already or blocked on another event.
    polled: Monotonic,
}

#[derive(Debug, Default)]
struct Refresh {
    wanted: bool,
    /// A topic was added since the last request, so the next refresh does not wait for `not_before`.
    has_new_topic: bool,
    /// The last request named all topics.
    named_all: bool,
    call: Option<CallId>,
    not_before: Monotonic,
    done_at: Option<Monotonic>,
    /// Counts metadata responses, so that callers can detect a refresh.
    generation: u64,
}

impl Cluster {
    /// Starts without connections or metadata. Nothing is sent before the first `poll`.
    pub fn new(config: ClusterConfig) -> Self {
        Self {
            authenticator: config.login.clone().map(Authenticator::new),
            seed: None,
            has_had_response: false,
            first_hang_up: None,
            throttles: BTreeMap::new(),
            config,
            metadata: Metadata::default(),
            links: BTreeMap::new(),
            by_endpoint: BTreeMap::new(),
            retries: BTreeMap::new(),
            wanted: BTreeSet::new(),
            wants_connections: false,
            round_robin_index: 0,
            next_connection: 1,
            calls: BTreeMap::new(),
            queued: VecDeque::new(),
            deadlines: BTreeSet::new(),
            next_call: 1,
            outcomes: VecDeque::new(),
            topics: BTreeMap::new(),
            creates_topics: false,
            refresh: Refresh { wanted: true, ..Refresh::default() },
            closes: Vec::new(),
            control_frames: Vec::new(),
            last_failure: "nothing was tried yet".to_owned(),
            polled: Monotonic::default(),
        }
    }

    /// Enables automatic creation of tracked topics that were never seen. A deleted topic is not created again.
    pub(crate) fn create_topics(&mut self) {
        self.creates_topics = true;
    }

    /// The settings that are in effect.
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// What brokers have reported so far. It may be stale.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// The number of metadata responses so far.
    pub fn metadata_generation(&self) -> u64 {
        self.refresh.generation
    }

    /// Keeps metadata of the topic from now on.
    pub fn want_topic(&mut self, topic: &Str) {
        if !self.topics.contains_key(topic) {
            self.topics.insert(topic.clone(), false);
            self.refresh.wanted = true;
            self.refresh.has_new_topic = true;
        }
    }

    /// Schedules a metadata refresh.
    pub fn refresh_metadata(&mut self) {
        self.refresh.wanted = true;
    }

    /// After a retriable error for `call`, refreshes metadata and routes [`Target::Any`] to other brokers. An isolated
    /// broker keeps its connections, and would otherwise get every retry.
    pub(crate) fn avoid_broker_of(&mut self, call: CallId) {
        // Refreshes go round-robin, so this also opens connections to other brokers.
        self.refresh.wanted = true;
        let has_completed = |link: &BrokerConnection| link.last_completed == Some(call);
        let has_other =
            self.links.values().any(|link| link.serves_any_target() && !link.is_avoided && !has_completed(link));
        for link in self.links.values_mut() {
            link.is_avoided = has_completed(link) || link.is_avoided && has_other;
        }
    }

    /// Applies the leader and endpoints from an error response (KIP-951). Returns whether the leader epoch was newer.
    pub fn learn_leader(
        &mut self,
        topic: &str,
        partition: i32,
        leader: &LeaderIdAndEpoch,
        endpoints: &[NodeEndpoint],
    ) -> bool {
        self.metadata.learn_nodes(endpoints);
        self.metadata.learn_leader(topic, partition, leader.leader_id, leader.leader_epoch)
    }

    /// Whether a call to the broker would be sent (or fail with a cached rejection) in the next `poll`, without
    /// waiting. If not, the next `poll` starts to connect or to log in.
    pub fn prepare(&mut self, node: i32) -> bool {
        self.prepare_endpoint(Endpoint::Node(node))
    }

    /// Why the last attempt to connect to the broker failed, until the next attempt is due.
    pub(crate) fn unreachable(&self, now: Now, node: i32) -> Option<&str> {
        let retry = self.retries.get(&Endpoint::Node(node))?;
        (retry.is_unreachable && retry.not_before > now.monotonic).then_some(&retry.failure)
    }

    /// As [`Cluster::prepare`], for [`Target::Coordinator`].
    pub fn prepare_coordinator(&mut self, node: i32) -> bool {
        self.prepare_endpoint(Endpoint::Coordinator(node))
    }

    fn prepare_endpoint(&mut self, endpoint: Endpoint) -> bool {
        let ready = self.by_endpoint.get(&endpoint).is_some_and(|id| self.links[id].accepts_calls(self.polled))
            || self.rejection_at(endpoint).is_some();
        if !ready {
            self.wanted.insert(endpoint);
        }
        ready
    }

    /// The current connection for calls to [`Target::Node`], which may not be ready yet.
    pub(crate) fn connection_to(&self, node: i32) -> Option<ConnectionId> {
        self.by_endpoint.get(&Endpoint::Node(node)).copied()
    }

    /// An id for the next call that no other client chooses. Without a seed, it relies on the client id and the clocks.
    pub(crate) fn unique_id(&self, now: Now) -> Uuid {
        let seed = self.seed.clone().unwrap_or_else(|| Secret::new(self.config.client_id.as_bytes().to_vec()));
        let moment = [self.next_call.to_be_bytes(), now.monotonic.0.to_be_bytes(), now.wall_ms.to_be_bytes()];
        Uuid(*seed.derive("id", moment.as_flattened()).expose().first_chunk().expect("a digest exceeds 16 bytes"))
    }

    /// Whether the broker is connected, and would store a record without looking at its condition.
    pub(crate) fn ignores_conditions(&self, node: i32) -> bool {
        self.connection_to(node).is_some_and(|id| self.links[&id].connection.ignores_conditions())
    }

    /// The API version negotiated with a connected broker.
    pub(crate) fn version_at(&self, target: Target, api: ApiKey) -> Option<i16> {
        let Route::To(endpoint) = target.into() else { return None };
        self.links[self.by_endpoint.get(&endpoint)?].connection.version(api)
    }

    /// Adds a broker's address that the metadata may lack.
    pub(crate) fn learn_node(&mut self, endpoint: NodeEndpoint) {
        self.metadata.learn_nodes(&[endpoint]);
    }

    /// Whether [`Cluster::next_response`] would return an outcome.
    pub(crate) fn has_responses(&self) -> bool {
        !self.outcomes.is_empty()
    }

    /// The address and reason of the last connection failure, for error messages.
    pub fn last_failure(&self) -> &str {
        &self.last_failure
    }

    /// Why there is no connection to this broker, with its address, for error messages.
    pub(crate) fn failure_of(&self, target: Target) -> String {
        self.failure_on(target.into())
    }

    fn failure_on(&self, route: Route) -> String {
        let Route::To(endpoint) = route else { return self.last_failure.clone() };
        let Some(node) = endpoint.node().and_then(|id| self.metadata.nodes.get(&id)) else {
            return self.last_failure.clone();
        };
        let retry = self.retries.get(&endpoint).filter(|retry| !retry.failure.is_empty());
        let pending = || format!("{}: it has not responded yet", address(&node.host, node.port));
        let failure = retry.map_or_else(pending, |retry| retry.failure.clone());
        let is_bootstrap = self.config.bootstrap.iter().any(|(host, port)| (host, *port) == (&node.host, node.port));
        let is_ready = self.by_endpoint.get(&endpoint).is_some_and(|id| self.links[id].connection.is_ready());
        if is_bootstrap || is_ready || retry.is_some_and(|retry| retry.was_reached) {
            return failure;
        }
        format!(
            "{failure}; node {} advertises that address: if it is up, set its `advertised` (advertised.listeners in \
             Kafka) to one that this client can reach",
            node.id
        )
    }

    /// Why the partition's leader cannot be reached, if it is known and not connected.
    pub(crate) fn unreachable_leader(&self, topic: &str, partition: i32) -> Option<String> {
        let leader = self.metadata.leader(topic, partition)?;
        let link = self.by_endpoint.get(&Endpoint::Node(leader)).map(|id| &self.links[id]);
        let is_connected = link.is_some_and(|link| link.accepts_calls(self.polled));
        (!is_connected)
            .then(|| format!("its leader, node {leader}, is unreachable: {}", self.failure_of(Target::Node(leader))))
    }

    /// Makes a call with the configured timeout.
    pub fn call(&mut self, now: Now, target: Target, request: impl Into<Request>) -> CallId {
        self.call_within(now, target, request, self.config.request_timeout)
    }

    /// As [`Cluster::call`], with this timeout instead of [`ClusterConfig::request_timeout`].
    pub fn call_within(&mut self, now: Now, target: Target, request: impl Into<Request>, timeout: Duration) -> CallId {
        self.enqueue(now, target.into(), request.into(), timeout)
    }

    fn enqueue(&mut self, now: Now, route: Route, request: Request, timeout: Duration) -> CallId {
        let expects_response = !matches!(&request, Request::Produce(produce) if produce.acks == 0);
        let id = CallId(self.next_call);
        self.next_call += 1;
        let deadline = now.monotonic + timeout;
        let request = Box::new(request);
        self.calls.insert(id, Call { deadline, state: CallState::Queued { route, request, expects_response } });
        self.deadlines.insert((deadline, id));
        self.queued.push_back(id);
        id
    }

    /// The next finished call, in completion order. Omits Produce requests that were sent with `acks=0`.
    pub fn next_response(&mut self) -> Option<(CallId, Result<Response, CallError>)> {
        self.outcomes.pop_front()
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        match input {
            Input::Connected(id) => {
                if let Some(link) = self.links.get_mut(&id) {
                    let versions_frame = link.connection.versions_frame();
                    self.control_frames.push((id, versions_frame));
                }
            }
            Input::Frame(id, frame) => self.receive(now, id, frame),
            Input::Closed(id) => self.handle_broker_close(now, id),
            Input::Oversized(id) => self.refuse_response(now, id),
            Input::Rejected(id, error) => self.reject(now, id, error),
            Input::Random(seed) => {
                if let Some(authenticator) = &mut self.authenticator {
                    authenticator.seed(seed.clone());
                }
                self.seed = Some(seed);
            }
            Input::Unreachable(id, reason) => self.lose(now, id, &reason),
        }
    }

    /// Must be called after every mutating method, and at [`Cluster::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        let is_again = self.polled == now.monotonic;
        self.polled = now.monotonic;
        self.expire(now);
        self.check_silent_links(now);
        self.refresh_if_due(now);
        self.send_control_frames(effects);
        self.send_queued(now, effects);
        let wanted = std::mem::take(&mut self.wanted);
        // Several polls at the same instant may want different brokers, so keep the flag from the earlier polls.
        self.wants_connections = !wanted.is_empty() || is_again && self.wants_connections;
        for endpoint in wanted {
            if endpoint.node().is_none_or(|node| self.metadata.nodes.contains_key(&node)) {
                self.connect_to(now, endpoint, effects);
            } else {
                self.refresh.wanted = true;
            }
        }
        // Send the logins that became due in this turn.
        self.send_control_frames(effects);
        effects.closes.append(&mut self.closes);
    }

    /// When to call `poll` again if no input arrives; `None` if no timer is set.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let calls = self.deadlines.first().map(|&(at, _)| at);
        let links = self
            .links
            .values()
            .flat_map(|link| [link.connect_deadline, link.login_deadline, link.silence_deadline()])
            .flatten()
            .min();
        let throttles = self.throttles.values().copied().filter(|until| *until > self.polled).min();
        let waiting = !self.queued.is_empty() || self.wants_connections || self.refresh.wanted;
        // An expired backoff needs no timer: the broker was dialled again, or no call needs it.
        let retries =
            self.retries.values().map(|retry| retry.not_before).filter(|at| waiting && *at > self.polled).min();
        let refresh = match (self.refresh.call, self.refresh.wanted) {
            (Some(_), _) => None,
            // After `not_before`, only a reconnect backoff can delay the refresh.
            (None, true) => Some(self.refresh.not_before).filter(|at| *at > self.polled),
            (None, false) => self.refresh.done_at.map(|at| at + self.config.metadata_age_max),
        };
        [calls, links, retries, refresh, throttles].into_iter().flatten().min()
    }

    fn receive(&mut self, now: Now, id: ConnectionId, frame: bytes::Bytes) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.silence = Silence::starting(now.monotonic);
        match link.connection.receive(frame) {
            Ok(Received::Ready) => self.log_in(now, id),
            Ok(Received::Login(response)) => self.continue_login(now, id, response),
            Ok(Received::RetryVersions(versions_frame)) => self.control_frames.push((id, versions_frame)),
            Ok(Received::Response(call, response)) => {
                link.start_login_timeout(now.monotonic + self.config.connect_timeout);
                if self.refresh.call != Some(call) && self.calls.contains_key(&call) {
                    link.last_completed = Some(call);
                }
                let is_finished = link.retired && link.connection.in_flight() == 0;
                self.has_had_response = true;
                self.note_throttle(now, id, &response);
                if is_finished {
                    self.links.remove(&id);
                    self.closes.push(id);
                }
                self.complete_call(now, call, Ok(response));
            }
            Err(error) => {
                let reason = error.to_string();
                self.closes.push(id);
                self.lose(now, id, &reason);
            }
        }
    }

    /// Fails the call whose response is too long, because a retry would get the same response.
    fn refuse_response(&mut self, now: Now, id: ConnectionId) {
        let awaited = self.links.get(&id).and_then(|link| link.connection.oldest().zip(link.connection.awaited_api()));
        // A producer would conclude that its batch was not written.
        if let Some((call, api)) = awaited.filter(|(_, api)| *api != ApiKey::Produce) {
            let error = RequestError::ResponseTooLong { api, bytes_max: self.config.response_bytes_max };
            self.complete_call(now, call, Err(error.into()));
        }
        self.handle_broker_close(now, id);
    }

    fn complete_call(&mut self, now: Now, id: CallId, outcome: Result<Response, CallError>) {
        // Ignore a late response to a call that has timed out.
        let Some(call) = self.calls.remove(&id) else { return };
        self.deadlines.remove(&(call.deadline, id));
        if self.refresh.call == Some(id) {
            self.refresh.call = None;
            self.refresh.not_before = now.monotonic + self.config.metadata_pause;
            match outcome {
                Ok(Response::Metadata(response)) => {
                    let roles = Roles::of(&self.metadata);
                    self.metadata.update(response);
                    self.note_lost_roles(&roles);
                    for (name, was_seen) in &mut self.topics {
                        *was_seen |= self.metadata.topics.get(name).is_some_and(|topic| !topic.partitions.is_empty());
                    }
                    self.refresh.generation += 1;
                    self.refresh.done_at = Some(now.monotonic);
                    self.forget_moved_nodes();
                }
                Ok(_) => unreachable!("a response is decoded as its request's API"),
                Err(_) => self.refresh.wanted = true,
            }
            return;
        }
        self.outcomes.push_back((id, outcome));
    }

    /// Retires the connections to brokers that have moved or left. Their calls in flight can still complete.
    fn forget_moved_nodes(&mut self) {
        let nodes = &self.metadata.nodes;
        let has_moved = |endpoint: &Endpoint, link: &BrokerConnection| {
            let is_elsewhere = |id| nodes.get(&id).is_none_or(|node| node.host != link.host || node.port != link.port);
            endpoint.node().is_some_and(is_elsewhere)
        };
        let moved: Vec<(Endpoint, ConnectionId)> = self
            .by_endpoint
            .iter()
            .filter(|(endpoint, id)| has_moved(endpoint, &self.links[id]))
            .map(|(p, id)| (*p, *id))
            .collect();
        for (endpoint, id) in moved {
            self.by_endpoint.remove(&endpoint);
            self.retries.remove(&endpoint);
            let link = self.links.get_mut(&id).expect("by_endpoint names only existing connections");
            link.retired = true;
            if link.connection.in_flight() == 0 {
                self.links.remove(&id);
                self.closes.push(id);
            }
        }
        self.retries.retain(|endpoint, _| endpoint.node().is_none_or(|id| nodes.contains_key(&id)));
    }

    fn lose(&mut self, now: Now, id: ConnectionId, reason: &str) {
        let Some(mut link) = self.links.remove(&id) else { return };
        if self.by_endpoint.get(&link.endpoint) == Some(&id) {
            self.by_endpoint.remove(&link.endpoint);
        }
        self.last_failure = format!("{}: {reason}", address(&link.host, link.port));
        let established = link.connect_deadline.is_none();
        let retry = self.retries.entry(link.endpoint).or_default();
        retry.pause = if established || retry.pause.is_zero() {
            self.config.reconnect_pause
        } else {
            (retry.pause * 2).min(self.config.reconnect_pause_max)
        };
        retry.not_before = now.monotonic + retry.pause;
        (retry.rejection, retry.is_unreachable) = (None, !established);
        retry.failure.clone_from(&self.last_failure);
        retry.was_reached |= link.connection.is_ready();
        let calls: Vec<CallId> = link.connection.abandon().collect();
        for call in calls {
            self.complete_call(now, call, Err(CallError::Disconnected));
        }
        if let Some(call) = self.refresh.call
            && let CallState::Queued { route: Route::To(endpoint), .. } = self.calls[&call].state
            && endpoint == link.endpoint
        {
            // Refresh from another broker instead of waiting for this one.
            self.queued.retain(|queued| *queued != call);
            self.complete_call(now, call, Err(CallError::Unreachable(self.last_failure.clone())));
        }
        // The lost broker's partitions probably have new leaders.
        self.refresh.wanted = true;
    }

    fn expire(&mut self, now: Now) {
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now.monotonic
        {
            match self.calls[&id].state {
                CallState::Queued { route, .. } => {
                    self.queued.retain(|queued| *queued != id);
                    self.complete_call(now, id, Err(CallError::Unreachable(self.failure_on(route))));
                }
                CallState::Sent(connection) => {
                    // A metadata refresh may time out behind a slow request. That does not mean that the connection is
                    // stuck.
                    let link = &self.links[&connection];
                    let stuck = self.refresh.call != Some(id) || link.connection.oldest() == Some(id);
                    self.complete_call(now, id, Err(CallError::TimedOut));
                    if stuck {
                        self.closes.push(connection);
                        self.lose(now, connection, "the broker did not answer a request in time");
                    }
                }
            }
        }
        let late: Vec<ConnectionId> = self
            .links
            .iter()
            .filter(|(_, link)| {
                [link.connect_deadline, link.login_deadline].into_iter().flatten().any(|at| at <= now.monotonic)
            })
            .map(|(id, _)| *id)
            .collect();
        for id in late {
            self.closes.push(id);
            self.lose(now, id, "the broker did not answer the connection attempt in time");
        }
    }

    fn refresh_if_due(&mut self, now: Now) {
        if let Some(id) = self.refresh.call {
            if self.refresh.has_new_topic && self.queued.contains(&id) {
                // The queued request is not sent yet, so add the new topic to it.
                let request = self.metadata_request();
                let call = self.calls.get_mut(&id).expect("a queued call has not completed");
                if let CallState::Queued { request: queued, .. } = &mut call.state {
                    **queued = request.into();
                }
            }
            return;
        }
        let old = self.refresh.done_at.is_some_and(|at| now.monotonic.since(at) >= self.config.metadata_age_max);
        let has_paused = now.monotonic >= self.refresh.not_before || self.refresh.has_new_topic;
        if !(self.refresh.wanted || old) || !has_paused {
            return;
        }
        let Some(endpoint) = self.next_endpoint(now) else { return };
        let request = self.metadata_request();
        // An unresponsive broker must not delay a refresh from another one.
        let timeout = self.config.request_timeout.min(self.config.connect_timeout);
        self.refresh.call = Some(self.enqueue(now, Route::To(endpoint), request.into(), timeout));
    }

    /// Requests all tracked topics or, with auto-creation, only those never seen, so that none is recreated.
    fn metadata_request(&mut self) -> MetadataRequest {
        let is_turn = self.refresh.has_new_topic || self.refresh.named_all;
        let creates = self.creates_topics && is_turn && self.topics.values().any(|was_seen| !was_seen);
        let topics = self.topics.iter().filter(|(_, was_seen)| !creates || !**was_seen);
        let topics = topics.map(|(name, _)| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
        let topics: Vec<_> = topics.collect();
        self.refresh.named_all = topics.len() == self.topics.len();
        self.refresh.wanted = !self.refresh.named_all;
        self.refresh.has_new_topic = false;
        MetadataRequest { topics: Some(topics), allow_auto_topic_creation: creates, ..Default::default() }
    }

    fn send_control_frames(&mut self, effects: &mut Effects) {
        effects.sends.extend(self.control_frames.drain(..).map(|(connection, slices)| Send { connection, slices }));
    }

    fn send_queued(&mut self, now: Now, effects: &mut Effects) {
        for _ in 0..self.queued.len() {
            let id = self.queued.pop_front().expect("the loop takes no more calls than were queued");
            let call = self.calls.get_mut(&id).expect("a queued call has not completed");
            let CallState::Queued { route, .. } = call.state else { unreachable!("a sent call is not queued") };
            let Some(connection) = self.connection_for(now, route, effects) else {
                match self.rejection_of(route).cloned() {
                    Some(error) => self.complete_call(now, id, Err(CallError::Send(error.into()))),
                    None => self.queued.push_back(id),
                }
                continue;
            };
            let call = self.calls.get_mut(&id).expect("a queued call has not completed");
            let CallState::Queued { request, expects_response, .. } =
                std::mem::replace(&mut call.state, CallState::Sent(connection))
            else {
                unreachable!("a sent call is not queued")
            };
            let link = self.links.get_mut(&connection).expect("the connection that was chosen for a call exists");
            link.before_request(now.monotonic);
            link.note_wait(&request);
            match link.connection.send(id, &request, expects_response) {
                Ok(slices) => {
                    effects.sends.push(Send { connection, slices });
                    if !expects_response {
                        let call = self.calls.remove(&id).expect("a call stays registered until it completes");
                        self.deadlines.remove(&(call.deadline, id));
                    }
                }
                Err(error) => self.complete_call(now, id, Err(error.into())),
            }
        }
    }

    /// A ready connection for the route. Dials if there is none and the backoff has expired.
    fn connection_for(&mut self, now: Now, route: Route, effects: &mut Effects) -> Option<ConnectionId> {
        match route {
            Route::To(endpoint) if endpoint.node().is_some_and(|id| !self.metadata.nodes.contains_key(&id)) => {
                self.refresh.wanted = true;
                None
            }
            Route::To(endpoint) => self.connect_to(now, endpoint, effects),
            Route::Any => {
                let ready =
                    self.links.iter().filter(|(_, link)| link.connect_deadline.is_none() && link.serves_any_target());
                // Prefer the least busy connection, then the oldest.
                let cost =
                    |link: &BrokerConnection| (link.silence.is_long(), link.is_avoided, link.connection.in_flight());
                let best = ready.min_by_key(|(_, link)| cost(link)).map(|(id, link)| (*id, link.silence.is_long()));
                // A request behind a silent one would wait as long, so try a broker without a connection first.
                let is_untried = |node: &i32| {
                    !self.by_endpoint.contains_key(&Endpoint::Node(*node))
                        && self
                            .retries
                            .get(&Endpoint::Node(*node))
                            .is_none_or(|retry| retry.not_before <= now.monotonic)
                };
                if let Some((id, _)) =
                    best.filter(|(_, is_silent)| !is_silent || !self.metadata.nodes.keys().any(is_untried))
                {
                    return self.is_logged_in(now, id).then_some(id);
                }
                // Dial one broker at a time.
                if self.links.values().any(|link| link.serves_any_target() && !link.silence.is_long()) {
                    return None;
                }
                let endpoint = self.next_endpoint(now)?;
                self.connect_to(now, endpoint, effects)
            }
        }
    }

    /// The next broker that is not in backoff, round-robin. Bootstrap addresses are the last resort.
    fn next_endpoint(&mut self, now: Now) -> Option<Endpoint> {
        let may_be_tried = |endpoint: &Endpoint| {
            self.by_endpoint.contains_key(endpoint)
                || self.retries.get(endpoint).is_none_or(|retry| retry.not_before <= now.monotonic)
        };
        let mut known: Vec<Endpoint> =
            self.metadata.nodes.keys().map(|id| Endpoint::Node(*id)).filter(may_be_tried).collect();
        let is_silent =
            |endpoint: &Endpoint| self.by_endpoint.get(endpoint).is_some_and(|id| self.links[id].silence.is_long());
        if !known.iter().all(is_silent) {
            known.retain(|endpoint| !is_silent(endpoint));
        }
        let bootstrap = (0..self.config.bootstrap.len()).map(Endpoint::Bootstrap);
        let endpoints = if known.is_empty() { bootstrap.filter(may_be_tried).collect() } else { known };
        let endpoint = *endpoints.get(self.round_robin_index % endpoints.len().max(1))?;
        self.round_robin_index = self.round_robin_index.wrapping_add(1);
        Some(endpoint)
    }

    fn connect_to(&mut self, now: Now, endpoint: Endpoint, effects: &mut Effects) -> Option<ConnectionId> {
        if let Some(&id) = self.by_endpoint.get(&endpoint) {
            return self.is_logged_in(now, id).then_some(id);
        }
        if self.retries.get(&endpoint).is_some_and(|retry| retry.not_before > now.monotonic) {
            return None;
        }
        let is_allowed = self.config.allows_plain_without_tls && matches!(self.config.login, Some(Login::Plain { .. }));
        if self.config.tls.is_none()
            && !is_allowed
            && let Some(error) = self.authenticator.as_ref().and_then(Authenticator::needs_tls)
        {
            self.hold_rejection(now, endpoint, error);
            return None;
        }
        let (host, port) = match endpoint {
            Endpoint::Bootstrap(at) => self.config.bootstrap[at].clone(),
            Endpoint::Node(id) | Endpoint::Coordinator(id) => {
                let node = &self.metadata.nodes[&id];
                (node.host.clone(), node.port)
            }
        };
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.links.insert(
            connection,
            BrokerConnection {
                endpoint,
                host: host.clone(),
                port,
                retired: false,
                connection: Connection::new(self.config.client_id.clone()),
                connect_deadline: Some(now.monotonic + self.config.connect_timeout),
                exchange: None,
                login_deadline: None,
                login_due: None,
                last_completed: None,
                is_avoided: false,
                silence: Silence::default(),
                fetch_wait: Duration::ZERO,
            },
        );
        self.by_endpoint.insert(endpoint, connection);
        effects.dials.push(Dial { connection, host, port, frame_bytes_max: self.config.response_bytes_max });
        None
    }
}

fn address(host: &str, port: u16) -> String {
    // An IPv6 address has colons of its own.
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
