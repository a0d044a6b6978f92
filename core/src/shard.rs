//! The core's interface to a driver. Routes inputs and makes no decisions.
//!
//! Contract with the driver: call [`Shard::handle`] any number of times, then [`Shard::poll`] once, unless no input was
//! urgent, and carry out the effects. Then wait for inputs, but not past [`Shard::next_deadline`]. After
//! [`crate::io::Effects::exit`] the shard must not be used.

use std::collections::BTreeMap;

use kauri_protocol::api::{ApiKey, CarriesRecords};
use slog::Logger;

use crate::{
    api::{self, Pending, Progress, table::AfterDisconnect},
    broker::Broker,
    config::NodeConfig,
    ids::{ConnectionId, GroupId, LinkId, OperationId, RequestId},
    io::{DiskResult, Effects, Exit, Input, Issuer, Urgency},
    limits,
    metadata::{Leaders, MetadataImage},
    metrics::{
        Family,
        Kind::{Counter, Gauge},
        Requests,
    },
    session::{CloseReason, Reply, RequestContext, Sessions},
    startup::Startup,
    status::{self, AwaitedMarker, Depth, Inspection, MachineState, NotReady, PlacementCounts, Readiness},
    time::{Monotonic, Now, earliest},
    waits::Event,
};

/// The state machine of one node, from start-up to exit.
pub struct Shard {
    phase: Phase,
    sessions: Sessions,
    requests: BTreeMap<RequestId, Started>,
    measured: Requests,
    /// Peer links accepted during start-up. They are closed, and the peers redial.
    early_links: Vec<LinkId>,
    grace: StartupGrace,
    readiness: Readiness,
    /// Calls of [`Shard::assert_invariants`] that were skipped since the last real check.
    unchecked_turns: usize,
}

/// A started request that has no response yet.
struct Started {
    context: RequestContext,
    pending: Pending,
    /// Its [`Event::MetadataConfirmed`] is held back until the response budget has room.
    is_deferred: bool,
}

/// The grace period at start-up, during which clients are kept waiting rather than disconnected.
#[derive(Clone, Copy, Debug)]
enum StartupGrace {
    /// The grace period has not started yet. The first poll starts it.
    New,
    Until(Monotonic),
    /// Clients are disconnected, so that they try another node.
    Over,
}

enum Phase {
    Starting(Box<Startup>),
    Running(Box<Broker>),
    Over(Exit),
}

impl Shard {
    /// Creates a node. The first polls recover it from its data directory.
    pub fn new(config: NodeConfig, logger: Logger) -> Self {
        let sessions = Sessions::new(&config, |key| api::table::row(key).budget);
        Self {
            phase: Phase::Starting(Box::new(Startup::new(config, logger))),
            sessions,
            requests: BTreeMap::new(),
            measured: Requests::default(),
            early_links: Vec::new(),
            grace: StartupGrace::New,
            readiness: Readiness::default(),
            unchecked_turns: 0,
        }
    }

    /// Takes an input, and says whether [`Shard::poll`] has to follow.
    pub fn handle(&mut self, now: Now, input: Input) -> Urgency {
        match input {
            Input::ClientConnected { connection, listener, address, transport } => {
                let is_surplus = self.sessions.connected(now, connection, listener, address, transport);
                return if is_surplus { Urgency::Now } else { Urgency::CanWait };
            }
            Input::ClientFrame { connection, frame } => {
                if let Phase::Running(broker) = &mut self.phase {
                    broker.storage.watch_frame(&frame);
                }
                self.sessions.frame(now, connection, frame);
            }
            Input::ClientCredit { connection, report } => self.sessions.credit(now, connection, report),
            Input::ClientWritten { connection, bytes } => {
                let waits = self.sessions.may_wait_for_sockets()
                    || matches!(&self.phase, Phase::Running(broker) if broker.response_budget.has_starved());
                self.sessions.written(now, connection, bytes);
                return if waits { Urgency::Now } else { Urgency::CanWait };
            }
            Input::ClientClosed { connection } => self.client_closed(now, connection),
            Input::Disk { operation, result } => return self.disk(now, operation, result),
            Input::JobDone { job, output } => {
                if let Phase::Running(broker) = &mut self.phase {
                    if job.issuer != Issuer::ValidationJob {
                        return broker.handle(now, Input::JobDone { job, output });
                    }
                    if let Some((connection, output)) = broker.decompression.job_done(&mut broker.ids, job, output) {
                        self.sessions.resume(connection, output);
                    }
                }
            }
            Input::LinkUp { .. }
            | Input::LinkAccepted { .. }
            | Input::LinkFrame { .. }
            | Input::LinkWritten { .. }
            | Input::LinkDown { .. }
            | Input::Verified { .. }
            | Input::Store { .. }
            | Input::DiskSpace(_)
            | Input::ShardLoad(_)
            | Input::Shutdown => match &mut self.phase {
                Phase::Running(broker) => return broker.handle(now, input),
                Phase::Starting(_) => {
                    if let Input::Shutdown = input {
                        self.phase = Phase::Over(Exit::Stopped);
                    } else if let Input::LinkAccepted { link } = input {
                        self.early_links.push(link);
                    }
                }
                Phase::Over(_) => {}
            },
        }
        Urgency::Now
    }

    fn disk(&mut self, now: Now, operation: OperationId, result: DiskResult) -> Urgency {
        match &mut self.phase {
            Phase::Running(broker) => return broker.handle(now, Input::Disk { operation, result }),
            Phase::Starting(startup) => {
                if let Err(exit) = startup.handle(now, operation, result) {
                    self.phase = Phase::Over(exit);
                }
            }
            Phase::Over(_) => {}
        }
        Urgency::Now
    }

    fn client_closed(&mut self, now: Now, connection: ConnectionId) {
        let Phase::Running(broker) = &mut self.phase else { return self.sessions.closed(connection) };
        if !self.sessions.begin_draining(connection) {
            return end_connection(&mut self.sessions, &mut self.requests, broker, now, connection);
        }
        // A long poll would hold up the records behind it.
        let started = self.requests.range(RequestId { connection, sequence: 0 }..);
        let started = started.take_while(|(id, _)| id.connection == connection);
        for id in Vec::from_iter(started.filter(|(_, it)| !outlives_client(&it.context)).map(|(id, _)| *id)) {
            self.requests.remove(&id);
            broker.abandon(id);
            self.sessions.reply(id, Reply::Silent);
        }
    }

    /// Does the work that inputs made possible. Call it after [`Self::handle`] calls, and at [`Self::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        match self.grace {
            StartupGrace::New => self.grace = StartupGrace::Until(now.monotonic + limits::START_WAIT_MAX),
            StartupGrace::Until(until) if now.monotonic >= until => self.grace = StartupGrace::Over,
            StartupGrace::Until(_) | StartupGrace::Over => {}
        }
        let surplus = self.sessions.close_surplus(effects);
        if let Phase::Running(broker) = &mut self.phase {
            for connection in surplus {
                forget(&mut self.requests, broker, connection);
            }
            if let Some(crowd) = self.sessions.take_surplus_report(now) {
                broker.clients.warn_connection_limit(&broker.config, &broker.logger, &crowd);
            }
        }
        if let Phase::Starting(startup) = &mut self.phase {
            match startup.poll(now, effects) {
                Ok(None) => {
                    effects.peer_closes.append(&mut self.early_links);
                    self.refuse_during_startup(now, effects);
                    return;
                }
                Ok(Some(start)) => {
                    effects.peer_closes.append(&mut self.early_links);
                    self.phase = match Broker::new(now, start) {
                        Ok(broker) => Phase::Running(Box::new(broker)),
                        Err(exit) => Phase::Over(exit),
                    };
                }
                Err(exit) => self.phase = Phase::Over(exit),
            }
        }
        match &mut self.phase {
            Phase::Over(exit) => effects.exit = Some(exit.clone()),
            Phase::Starting(_) => unreachable!("poll returns early during start-up"),
            Phase::Running(_) => self.run(now, effects),
        }
    }

    /// Alternates between requests and the broker until neither makes progress, then ends the turn.
    fn run(&mut self, now: Now, effects: &mut Effects) {
        let Phase::Running(broker) = &mut self.phase else { unreachable!("requests run only in the Running phase") };
        for (connection, reason) in self.sessions.close_stalled(now, effects) {
            broker.clients.client_closed(&broker.logger, connection, reason);
            forget(&mut self.requests, broker, connection);
        }
        broker.advance(now, effects);
        // Grant read credit first: starting a request could throttle a client again whose throttle has just ended.
        self.sessions.admit(now, effects, |client, key| api::over_byte_rate_until(broker, now, client, key));
        loop {
            let mut moved = false;
            if broker.security.take_change() {
                self.sessions.end_throttles();
                for (connection, reason) in self.sessions.close_revoked(broker.image().security(), effects) {
                    broker.clients.client_closed(&broker.logger, connection, reason);
                    forget(&mut self.requests, broker, connection);
                }
            }
            broker.response_budget.wake_starved(&mut broker.waits, &broker.storage, self.sessions.unsent());
            while let Some((request, event)) = broker.waits.next_event() {
                moved = true;
                broker.response_budget.wake_starved(&mut broker.waits, &broker.storage, self.sessions.unsent());
                // The request has finished meanwhile, or its connection is closed.
                let Some(Started { context, pending, is_deferred }) = self.requests.remove(&request) else { continue };
                broker.response_budget.serve_client(&context.client, self.sessions.unsent());
                // One read of the metadata ends the waits of any number of requests, whose responses may be large.
                let is_confirmed =
                    matches!(event, Event::MetadataConfirmed) || is_deferred && matches!(event, Event::Woken);
                if is_confirmed && broker.response_budget.is_exhausted() {
                    broker.response_budget.starve(request);
                    self.requests.insert(request, Started { context, pending, is_deferred: true });
                    continue;
                }
                if is_deferred && !is_confirmed {
                    // The handler does not expect the event that ends the wait for room.
                    broker.response_budget.remove(request);
                    broker.waits.discard_events(request);
                }
                // Many requests may also time out together. Those with records keep to the budget themselves.
                let is_late = matches!(event, Event::Deadline) && context.api.api().records == CarriesRecords::No;
                let progress = if is_late && broker.response_budget.is_exhausted() {
                    Progress::Done(Reply::Close(CloseReason::TooLarge))
                } else {
                    pending(broker, now, &context, if is_confirmed { Event::MetadataConfirmed } else { event })
                };
                self.requests.extend(settle(&mut self.sessions, &mut self.measured, broker, now, context, progress));
            }
            while broker.accepts_requests()
                && let Some(mut request) = self.sessions.next_request(now, broker.has_proposal_room())
            {
                moved = true;
                if !outlives_client(&request.context) && self.sessions.is_draining(request.context.id.connection) {
                    self.sessions.reply(request.context.id, Reply::Silent);
                    continue;
                }
                if !request.skips_quota
                    && let Some(until) = api::throttled_until(broker, now, &request.context)
                {
                    broker.decompression.discard_output(&mut request);
                    self.sessions.throttle(request, until);
                    continue;
                }
                if api::offload(broker, now, &request) {
                    self.sessions.pause(request);
                    continue;
                }
                broker.response_budget.wake_starved(&mut broker.waits, &broker.storage, self.sessions.unsent());
                // Timeouts exclude the time spent throttled.
                request.context.started = now.monotonic;
                broker.response_budget.serve_client(&request.context.client, self.sessions.unsent());
                let progress = api::start(broker, now, &mut request);
                self.requests.extend(settle(
                    &mut self.sessions,
                    &mut self.measured,
                    broker,
                    now,
                    request.context,
                    progress,
                ));
            }
            for (connection, reason) in self.sessions.flush(now, effects) {
                broker.clients.client_closed(&broker.logger, connection, reason);
                forget(&mut self.requests, broker, connection);
            }
            while let Some(connection) = self.sessions.next_drained() {
                moved = true;
                end_connection(&mut self.sessions, &mut self.requests, broker, now, connection);
            }
            self.sessions.admit(now, effects, |client, key| api::over_byte_rate_until(broker, now, client, key));
            if let Some(closed) = self.sessions.reclaim_memory(now, effects) {
                moved = true;
                for (connection, reason) in closed {
                    broker.clients.client_closed(&broker.logger, connection, reason);
                    forget(&mut self.requests, broker, connection);
                }
            }
            let may_start = broker.accepts_requests() && self.sessions.may_start(broker.has_proposal_room());
            if !moved && !may_start {
                break;
            }
            broker.advance(now, effects);
        }
        broker.finish(now, effects);
        self.sessions.limit_connections(&broker.config);
        if !broker.accepts_requests() {
            self.refuse_during_startup(now, effects);
        }
    }

    /// Disconnects clients once the start-up grace period is over, so that they try another node.
    fn refuse_during_startup(&mut self, now: Now, effects: &mut Effects) {
        let StartupGrace::Over = self.grace else { return };
        while let Some(request) = self.sessions.next_request(now, true) {
            self.sessions.reply(request.context.id, api::refuse_during_startup(request));
        }
        for (connection, reason) in self.sessions.flush(now, effects) {
            if let Phase::Running(broker) = &mut self.phase {
                broker.clients.client_closed(&broker.logger, connection, reason);
                forget(&mut self.requests, broker, connection);
            }
        }
        while let Some(connection) = self.sessions.next_drained() {
            self.client_closed(now, connection);
        }
        self.sessions.admit(now, effects, |_, _| None);
    }

    /// When [`Shard::poll`] has to be called if no input comes before.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let grace = match self.grace {
            StartupGrace::Until(until) => Some(until),
            StartupGrace::New | StartupGrace::Over => None,
        };
        match &self.phase {
            Phase::Starting(startup) => earliest(startup.next_deadline(), grace),
            Phase::Running(broker) => earliest(earliest(broker.next_deadline(), self.sessions.next_deadline()), grace),
            Phase::Over(_) => None,
        }
    }

    /// Panics if a counter of a log or of a peer differs from what it counts. Visits all entries and segments, so
    /// simulations call it only now and then.
    pub fn assert_sums(&self) {
        let Phase::Running(broker) = &self.phase else { return };
        broker.network.assert_sums();
        for replica in broker.replicas.values() {
            replica.group.assert_invariants();
            replica.partition().into_iter().for_each(|partition| partition.log.assert_invariants());
        }
    }

    /// Panics if a component's state is inconsistent. Simulations call it after every [`Shard::poll`]. A check visits
    /// all replicas, so a node with n replicas is checked once in n turns.
    pub fn assert_invariants(&mut self) {
        self.unchecked_turns += 1;
        if let Phase::Running(broker) = &self.phase
            && self.unchecked_turns >= broker.replicas.len()
            && !broker.process.is_ending()
        {
            self.unchecked_turns = 0;
            broker.assert_invariants(self.requests.len());
        }
    }

    /// The node's internal state, for checks and tools; `None` unless it runs.
    pub fn inspect(&self, depth: Depth) -> Option<Inspection> {
        match &self.phase {
            Phase::Running(broker) => Some(status::inspect(broker, depth, self.requests.len())),
            Phase::Starting(_) | Phase::Over(_) => None,
        }
    }

    /// Whether this node serves clients and its replicas are in sync, so that a rollout may stop the next node.
    /// Takes time in proportion to the partitions of the cluster.
    pub fn readiness(&self) -> Result<(), NotReady> {
        match &self.phase {
            Phase::Running(broker) => self.readiness.check(broker),
            Phase::Starting(_) => Err(NotReady::Starting),
            Phase::Over(_) => Err(NotReady::Stopping),
        }
    }

    /// The node's metrics. Empty until it runs.
    pub fn measure(&self, now: Now) -> Vec<Family> {
        let mut families = Vec::new();
        if let Phase::Running(broker) = &self.phase {
            status::measure(broker, now, &mut families);
            self.measured.measure(&mut families);
            families.extend([
                Family::single(Gauge, "kauri_connections", "Connections of clients.", self.sessions.len() as f64),
                Family::single(
                    Counter,
                    "kauri_surplus_connections_total",
                    "Connections of clients that were closed because there were too many.",
                    self.sessions.surplus_total() as f64,
                ),
                Family::single(
                    Counter,
                    "kauri_request_work_seconds_total",
                    "The estimated processor time that requests were charged, by which users take turns.",
                    self.sessions.work_total().as_secs_f64(),
                ),
                Family::single(
                    Gauge,
                    "kauri_waiting_requests",
                    "Requests that are started and not answered, such as fetches that wait for records.",
                    self.requests.len() as f64,
                ),
                Family::single(
                    Gauge,
                    "kauri_request_memory_bytes",
                    "What requests hold of queued.max.request.bytes.",
                    self.sessions.request_bytes() as f64,
                ),
                Family::single(
                    Gauge,
                    "kauri_connections_waiting_for_memory",
                    "Connections that are not read for want of request memory.",
                    self.sessions.waiting_for_memory() as f64,
                ),
                Family::single(
                    Gauge,
                    "kauri_unsent_bytes",
                    "Memory of answers that clients have yet to take.",
                    self.sessions.unsent().total() as f64,
                ),
            ]);
        }
        families
    }

    /// The number of snapshots installed since the start, for the simulator's checks.
    pub fn states_received(&self) -> u64 {
        match &self.phase {
            Phase::Running(broker) => broker.repair.states_received(),
            Phase::Starting(_) | Phase::Over(_) => 0,
        }
    }

    /// Pending transaction markers that only this node can delay, for the simulator's checks.
    pub fn awaited_markers(&self) -> Vec<AwaitedMarker> {
        match &self.phase {
            Phase::Running(broker) => status::awaited_markers(broker),
            Phase::Starting(_) | Phase::Over(_) => Vec::new(),
        }
    }

    /// Placement counters that are cheap enough to check after every turn.
    pub fn placement_counts(&self) -> PlacementCounts {
        match &self.phase {
            Phase::Running(broker) => status::placement_counts(broker),
            Phase::Starting(_) | Phase::Over(_) => PlacementCounts::default(),
        }
    }

    /// The metadata that this node serves, for checks and tools; `None` unless it runs.
    pub fn image(&self) -> Option<&MetadataImage> {
        match &self.phase {
            Phase::Running(broker) => Some(broker.image()),
            Phase::Starting(_) | Phase::Over(_) => None,
        }
    }

    /// The leaders that this node names to clients, for the simulator's checks; `None` unless it runs.
    pub fn leaders(&self) -> Option<&Leaders> {
        match &self.phase {
            Phase::Running(broker) => Some(broker.cluster.leaders()),
            Phase::Starting(_) | Phase::Over(_) => None,
        }
    }

    /// The state machines of the replicas that are not quarantined, for the simulator's checks.
    pub fn states(&self) -> Vec<(GroupId, MachineState<'_>)> {
        match &self.phase {
            Phase::Running(broker) => status::states(broker),
            Phase::Starting(_) | Phase::Over(_) => Vec::new(),
        }
    }

    /// The logs of the node's partitions, for the simulator's checks.
    pub fn logs(&self) -> Vec<&crate::log::segment::PartitionLog> {
        match &self.phase {
            Phase::Running(broker) => broker.replicas.values().filter_map(|it| Some(&it.partition()?.log)).collect(),
            Phase::Starting(_) | Phase::Over(_) => Vec::new(),
        }
    }

    /// The running broker, for tests/simulated/cluster.
    #[cfg(feature = "simulation")]
    pub fn broker_mut(&mut self) -> Option<&mut Broker> {
        match &mut self.phase {
            Phase::Running(broker) => Some(broker),
            Phase::Starting(_) | Phase::Over(_) => None,
        }
    }

    /// The running broker, for tests/simulated/cluster.
    #[cfg(feature = "simulation")]
    pub fn broker(&self) -> Option<&Broker> {
        match &self.phase {
            Phase::Running(broker) => Some(broker),
            Phase::Starting(_) | Phase::Over(_) => None,
        }
    }
}

/// Replies to a finished request, or returns the request if it must wait.
fn settle(
    sessions: &mut Sessions,
    measured: &mut Requests,
    broker: &mut Broker,
    now: Now,
    context: RequestContext,
    progress: Progress,
) -> Option<(RequestId, Started)> {
    sessions.add_work(now, &context.client, broker.clients.take_work());
    let reply = match progress {
        Progress::Waiting(pending) => return Some((context.id, Started { context, pending, is_deferred: false })),
        Progress::Done(reply) => reply,
        Progress::Login(reply, login) => {
            sessions.set_login(context.id.connection, login);
            reply
        }
    };
    broker.forget(context.id);
    match &reply {
        Reply::Frame { errors, .. } => errors.iter().for_each(|error| measured.failed(context.api, error.name())),
        Reply::Close(_) => measured.failed(context.api, "CONNECTION_CLOSED"),
        Reply::Silent => {}
    }
    let time = now.monotonic.since(context.started);
    measured.record_request(context.api, time, context.frame_bytes, reply.bytes());
    broker.traffic.record_request(now, context.api, time, context.frame_bytes, reply.bytes());
    sessions.add_work(now, &context.client, api::work::of_response(context.api, reply.bytes()));
    sessions.reply(context.id, reply);
    None
}

fn outlives_client(context: &RequestContext) -> bool {
    api::table::row(context.api).after_disconnect == AfterDisconnect::Run
}

/// Forgets a connection whose client has gone, after its last requests, which often arrive together with the close.
fn end_connection(
    sessions: &mut Sessions,
    requests: &mut BTreeMap<RequestId, Started>,
    broker: &mut Broker,
    now: Now,
    connection: ConnectionId,
) {
    while let Some(mut request) = sessions.next_request_of(now, connection) {
        let id = request.context.id;
        let is_taken = outlives_client(&request.context)
            && (request.context.api != ApiKey::Produce || broker.decompression.has_room_for_last());
        // Stop at a throttled request: closing must not bypass a quota or reorder requests.
        if is_taken && api::throttled_until(broker, now, &request.context).is_some() {
            break;
        }
        if is_taken {
            // The client is gone, so discard the result.
            drop(api::start(broker, now, &mut request));
            sessions.add_work(now, &request.context.client, broker.clients.take_work());
            broker.abandon(id);
        }
        sessions.reply(id, Reply::Silent);
    }
    sessions.closed(connection);
    forget(requests, broker, connection);
}

/// Drops the pending requests of a closed connection.
fn forget(requests: &mut BTreeMap<RequestId, Started>, broker: &mut Broker, connection: ConnectionId) {
    broker.coordinators.producer_connection_closed(connection);
    broker.decompression.connection_closed(connection);
    broker.share_groups.sessions_mut().connection_closed(connection);
    let first = RequestId { connection, sequence: 0 };
    let last = RequestId { connection, sequence: u64::MAX };
    let gone: Vec<RequestId> = requests.range(first..=last).map(|(id, _)| *id).collect();
    for request in gone {
        requests.remove(&request);
        broker.abandon(request);
    }
}
