//! A whole cluster with its clients, network and disks, driven by one heap of events.
//!
//! Invariant: only scheduled events change the world, and every event goes into the digest. The checks are in
//! [`crate::check`], and the fault schedule in [`crate::plan`].

mod client_site;
mod clients;
pub mod clock;
pub mod core;
pub mod digest;
pub mod disk;
pub(crate) mod elastic;
pub mod network;
pub(crate) mod node;
mod operations;
mod process;
pub mod schedule;
pub(crate) mod security;
pub mod store;
pub(crate) mod upgrades;

use std::collections::BTreeSet;

use kauri_core::{
    coverage,
    ids::{GroupId, Offset, ReplicaId, RequestId},
    io::{Effects, Input},
};
use slog::Logger;

use crate::{
    check::inside::InternalChecks,
    client::{Client, ClientEffects, ClientInput},
    failure::Failure,
    fault::{
        budget::DamageBudget, disaster::DisasterRecovery, effect::FaultEffects, message::MessageFaults,
        restore::Restore, role::ResolvedRoles,
    },
    history::History,
    plan::{Fault, Plan, TimedFault},
    report::{
        names::Names,
        observer::TraceState,
        trace::{self, Kind, Trace},
    },
    time::{Instant, Span},
    world::{
        client_site::ClientSite,
        core::{Core, Depth},
        digest::Digest,
        disk::{Disk, queue::Slot},
        elastic::{DISK_REPORT, Elasticity},
        network::{Arrival, Network, Port, Socket, Wake},
        node::{Node, SocketOwner},
        schedule::{Alarm, Schedule},
        store::Store,
        upgrades::Builds,
    },
};

pub use node::node_id;

/// The interval between checks that committed entries are durable.
const AUDIT: Span = Span::seconds(10);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Network(Wake),
    /// One event loop turn of a node's process.
    Turn {
        node: usize,
    },
    Disk {
        node: usize,
        start: u32,
        slot: Slot,
    },
    /// The verification of a password ends.
    Verified {
        node: usize,
        start: u32,
        request: RequestId,
    },
    /// A node is in a long turn, so its driver sends keepalives.
    Keepalive {
        node: usize,
        start: u32,
    },
    JobDone {
        node: usize,
        start: u32,
        job: kauri_core::ids::OperationId,
    },
    /// A request reaches the store of tiered storage.
    Store {
        request: u64,
    },
    /// A node starts again.
    Boot {
        node: usize,
    },
    Client {
        client: usize,
    },
    /// The plan's fault at index `entry` begins.
    FaultBegins {
        entry: usize,
    },
    FaultEnds {
        entry: usize,
    },
    /// One of the network paths that a clog fault has stalled delivers data again.
    Unclog {
        entry: usize,
        way: usize,
    },
    /// The message that the fault at index `entry` delayed or duplicated arrives.
    HeldMessage {
        entry: usize,
    },
    /// Tries to inject the plan's fault at index `entry`, a disaster that may lose acknowledged records.
    Disaster {
        entry: usize,
    },
    /// The next step of a restore from backup.
    Restore {
        entry: usize,
    },
    /// Runs the next recovery step after a disaster.
    DisasterRecovery,
    /// The chaos is over.
    Heal,
    /// Checks that committed entries are durable.
    Audit,
    /// Reports disk space to the nodes of an elastic cluster.
    DiskReport,
}

impl From<Wake> for Event {
    fn from(wake: Wake) -> Self {
        Self::Network(wake)
    }
}

pub struct World<C> {
    pub(crate) plan: Plan,
    pub(crate) schedule: Schedule<Event>,
    /// The next turn of each node's process, and the next poll of each client.
    turn_alarms: Vec<Alarm>,
    client_alarms: Vec<Alarm>,
    pub(crate) network: Network,
    pub(crate) nodes: Vec<Node<C>>,
    clients: Vec<ClientSite>,
    pub(crate) store: Store,
    pub(crate) history: History,
    pub(crate) fault_effects: FaultEffects,
    pub(crate) digest: Digest,
    pub(crate) inside: InternalChecks,
    pub(crate) copies: DamageBudget,
    /// The replicas that were on wiped disks.
    pub(crate) lost: BTreeSet<(GroupId, ReplicaId)>,
    pub(crate) disaster_recovery: DisasterRecovery,
    pub(crate) restore: Restore,
    /// The random stream of forged peer frames.
    pub(crate) intruder: crate::rng::Rng,
    pub(crate) elasticity: Elasticity,
    pub(crate) builds: Builds,
    /// The indexes of the active faults that must be ended explicitly.
    pub(crate) active_faults: BTreeSet<usize>,
    pub(crate) resolved_roles: ResolvedRoles,
    pub(crate) messages: MessageFaults,
    pub(crate) trace: Trace,
    pub(crate) watch: TraceState,
    pub(crate) logger: Logger,
    /// Buffers reused by every event.
    effects: Effects,
    client_effects: ClientEffects,
    arrivals: Vec<Arrival>,
    /// Turns of all cores so far.
    pub(crate) turns: u64,
}

impl<C: Core> World<C> {
    /// Creates a plan's cluster, ready to start. The length of `clients` must equal [`Plan::clients`].
    pub fn new(plan: Plan, clients: Vec<Box<dyn Client>>, logger: Logger, trace: Trace) -> Self {
        assert_eq!(plan.check(), Ok(()), "the caller validates the plan");
        assert_eq!(clients.len(), plan.clients(), "the plan says how many clients there are");
        Self::assemble(plan, clients, logger, trace)
    }

    /// Creates a cluster for [testing applications](Plan::draw_for_services), with any number of clients. Its nodes
    /// create missing topics, as a server does by default.
    pub fn for_services(plan: Plan, clients: Vec<Box<dyn Client>>, trace: Trace) -> Self {
        let mut world = Self::assemble(plan, clients, Logger::root(slog::Discard, slog::o!()), trace);
        for node in &mut world.nodes {
            node.configuration.auto_create_topics = true;
        }
        world
    }

    fn assemble(plan: Plan, clients: Vec<Box<dyn Client>>, logger: Logger, mut trace: Trace) -> Self {
        coverage::begin(plan.rare, plan.small);
        trace.names = Names::of(&plan);
        let sites = plan.nodes.len() + clients.len();
        let mut schedule = Schedule::default();
        for (entry, fault) in plan.faults.iter().enumerate() {
            schedule.at(Instant::default() + fault.at, Event::FaultBegins { entry });
        }
        let mut boots = crate::rng::Rng::new(plan.seed, "first start", 0, 0);
        for node in 0..plan.nodes.len() {
            let at = plan.nodes[node].joins.unwrap_or_else(|| boots.span(Span::ZERO, Span::milliseconds(500)));
            schedule.after(at, Event::Boot { node });
        }
        if plan.elastic.is_some() {
            schedule.after(DISK_REPORT, Event::DiskReport);
        }
        let client_alarms: Vec<Alarm> =
            (0..clients.len()).map(|client| schedule.alarm(Event::Client { client })).collect();
        for alarm in &client_alarms {
            schedule.set(*alarm, Instant::default());
        }
        schedule.at(Instant::default() + plan.chaos, Event::Heal);
        schedule.after(AUDIT, Event::Audit);
        let network =
            Network::new(plan.seed, sites, plan.network.sockets.clone(), |from, to| plan.quality(from.0, to.0));
        let turn_alarms = (0..plan.nodes.len()).map(|node| schedule.alarm(Event::Turn { node })).collect();
        let nodes = (0..plan.nodes.len()).map(|index| Node::new(&plan, index)).collect();
        let clients = clients.into_iter().map(ClientSite::new).collect();
        let mut history = History::with_expiry(plan.configuration.producers_expire);
        if trace.wants(Kind::Client) {
            history.listen();
        }
        let mut inside = InternalChecks::new(plan.nodes.len());
        inside.no_false_alarm.begin(&plan);
        Self {
            inside,
            copies: DamageBudget::of(&plan),
            lost: BTreeSet::new(),
            disaster_recovery: DisasterRecovery::default(),
            restore: Restore::default(),
            intruder: crate::rng::Rng::new(plan.seed, "intruder", 0, 0),
            elasticity: Elasticity::new(plan.nodes.len()),
            builds: Builds::new(plan.nodes.len()),
            active_faults: BTreeSet::new(),
            resolved_roles: ResolvedRoles::default(),
            messages: MessageFaults::default(),
            store: Store::new(plan.seed),
            plan,
            schedule,
            turn_alarms,
            client_alarms,
            network,
            nodes,
            clients,
            history,
            fault_effects: FaultEffects::default(),
            digest: Digest::default(),
            trace,
            watch: TraceState::default(),
            logger,
            effects: Effects::default(),
            client_effects: ClientEffects::default(),
            arrivals: Vec::new(),
            turns: 0,
        }
    }

    pub fn now(&self) -> Instant {
        self.schedule.now()
    }

    /// The names of groups, partitions and clients so far.
    pub fn names(&self) -> &Names {
        &self.trace.names
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// The disk of a node, as its page cache shows it.
    pub fn disk(&self, node: usize) -> &Disk {
        self.nodes[node].queue.disk()
    }

    /// Whether a node has deleted or compacted a partition's segments up to `before` (`None`: up to the log's end).
    pub(crate) fn has_deleted(&self, node: usize, group: GroupId, before: Option<Offset>) -> bool {
        let mut groups = self.nodes[node].view.groups.iter();
        let view = groups.find(|view| view.group == group).and_then(|view| view.partition);
        view.is_some_and(|view| view.log_start.max(view.compacted_until) >= before.unwrap_or(view.next_offset))
    }

    /// The highest log start offset among the replicas of a partition.
    pub(crate) fn log_start(&self, group: GroupId) -> Offset {
        let views = self.nodes.iter().flat_map(|node| &node.view.groups).filter(|view| view.group == group);
        views.filter_map(|view| Some(view.partition?.log_start)).max().unwrap_or_default()
    }

    pub fn fault_effects(&self) -> &FaultEffects {
        &self.fault_effects
    }

    pub fn digest(&self) -> u64 {
        self.digest.value()
    }

    /// The number of events so far, and how many of them were event loop turns of nodes.
    pub fn events(&self) -> (u64, u64) {
        (self.schedule.scheduled(), self.turns)
    }

    /// Lets the world run until a time, or to the first failure.
    pub fn run_until(&mut self, until: Instant) -> Result<(), Failure> {
        while let Some(event) = self.schedule.next(until) {
            self.handle_event(event)?;
        }
        Ok(())
    }

    /// Injects a fault now, as if the plan had scheduled it.
    pub fn inject(&mut self, fault: Fault) {
        let at = self.now().since(Instant::default());
        self.plan.faults.push(TimedFault { at, fault });
        self.fault_begins(self.plan.faults.len() - 1);
    }

    /// Checks the internal state of every running node, including state hashes.
    pub fn check_all_nodes(&mut self) -> Result<(), Failure> {
        for node in 0..self.nodes.len() {
            self.observe(node, Depth::Deep)?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Failure> {
        self.digest.number(self.schedule.now().0);
        trace::set_now(self.schedule.now());
        match event {
            Event::Network(wake) => {
                self.network.wake(wake, &mut self.schedule, &mut self.fault_effects);
                self.deliver();
            }
            Event::Turn { node } => self.turn(node)?,
            Event::Disk { node, start, slot } => {
                if self.nodes[node].starts == start && self.nodes[node].process.is_some() {
                    self.disk_done(node, slot);
                }
            }
            Event::Verified { node, start, request } => self.verified(node, start, request),
            Event::Keepalive { node, start } => self.send_keepalives(node, start),
            Event::JobDone { node, start, job } => self.job_done(node, start, job)?,
            Event::Store { request } => self.end_store_request(request),
            Event::Boot { node } => self.boot(node),
            Event::Client { client } => {
                self.poll_client(client);
                self.deliver();
            }
            Event::FaultBegins { entry } => self.fault_begins(entry),
            Event::FaultEnds { entry } => self.fault_ends(entry),
            Event::Unclog { entry, way } => self.unclog(entry, way),
            Event::HeldMessage { entry } => self.deliver_held_message(entry),
            Event::Disaster { entry } => self.disaster(entry)?,
            Event::DisasterRecovery => self.disaster_recovery(),
            Event::Restore { entry } => self.advance_restore(entry)?,
            Event::DiskReport => {
                self.report_disks();
                self.plan.checks.inside(self.check_followers()).map_err(|failure| failure.at(self.schedule.now()))?;
            }
            Event::Heal => self.heal(),
            Event::Audit => {
                self.plan.checks.inside(self.audit())?;
                self.schedule.after(AUDIT, Event::Audit);
            }
        }
        Ok(())
    }

    fn heal(&mut self) {
        self.trace.event(self.schedule.now(), Kind::Fault, || trace::Event::Healed);
        for client in 0..self.clients.len() {
            self.clients[client].client.handle(self.schedule.now(), ClientInput::Heal, &mut self.history);
            self.poll_client(client);
        }
        self.deliver();
    }

    /// Delivers pending network events to their nodes and clients.
    pub(crate) fn deliver(&mut self) {
        let mut arrivals = std::mem::take(&mut self.arrivals);
        loop {
            self.network.take_arrivals(&mut arrivals);
            if arrivals.is_empty() {
                self.arrivals = arrivals;
                return;
            }
            for arrival in arrivals.drain(..) {
                let site = match &arrival {
                    Arrival::Connected { site, .. }
                    | Arrival::Accepted { site, .. }
                    | Arrival::Frame { site, .. }
                    | Arrival::Credit { site, .. }
                    | Arrival::Written { site, .. }
                    | Arrival::Down { site, .. } => *site,
                };
                if site.0 < self.nodes.len() {
                    self.deliver_to_node(site.0, arrival);
                } else {
                    self.deliver_to_client(site.0 - self.nodes.len(), arrival);
                }
            }
        }
    }

    fn deliver_to_node(&mut self, index: usize, arrival: Arrival) {
        let first_client = self.nodes.len();
        let Some(process) = &mut self.nodes[index].process else { return };
        let owner = |socket: &Socket| process.owners.get(socket).copied();
        let input = match arrival {
            Arrival::Accepted { socket, port: Port::Peers, .. } => {
                Some(Input::LinkAccepted { link: process.accept_link(socket) })
            }
            Arrival::Accepted { socket, from, port: Port::Clients, .. } => {
                let connection = process.accept_client(socket);
                let logs_in = self.clients[from.0 - first_client].client.logs_in();
                let (address, transport) = security::identity(self.plan.configuration.security, logs_in);
                let listener = crate::client::listener_of(from.0 - first_client);
                Some(Input::ClientConnected { connection, listener, address, transport })
            }
            Arrival::Connected { socket, .. } => match owner(&socket) {
                Some(SocketOwner::Link(link)) => Some(Input::LinkUp { link }),
                Some(SocketOwner::Client(_)) => unreachable!("clients dial nodes, never the other way"),
                None => None,
            },
            Arrival::Frame { socket, frame, .. } => match owner(&socket) {
                Some(SocketOwner::Link(link)) => Some(Input::LinkFrame { link, frame }),
                Some(SocketOwner::Client(connection)) => Some(Input::ClientFrame { connection, frame }),
                None => None,
            },
            Arrival::Credit { socket, report, .. } => match owner(&socket) {
                Some(SocketOwner::Client(connection)) => Some(Input::ClientCredit { connection, report }),
                Some(SocketOwner::Link(_)) | None => None,
            },
            Arrival::Written { socket, bytes, .. } => match owner(&socket) {
                Some(SocketOwner::Link(link)) => Some(Input::LinkWritten { link, bytes }),
                Some(SocketOwner::Client(connection)) => Some(Input::ClientWritten { connection, bytes }),
                None => None,
            },
            Arrival::Down { socket, .. } => process.forget(socket),
        };
        if let Some(mut input) = input {
            if let Input::LinkFrame { link, frame } = &mut input
                && self.messages.are_armed()
            {
                *frame = self.intercept(index, *link, frame.clone());
            }
            let mut captured = None;
            // A keepalive has no header.
            if let Input::LinkFrame { link, frame } = &input
                && !frame.is_empty()
            {
                self.watch_frame(index, frame);
                captured = self.plan.configuration.intruder.then(|| (*link, frame.clone()));
            }
            self.input(index, input);
            if let Some((link, frame)) = captured {
                self.intrude(index, link, frame);
            }
        }
    }

    /// Traces the effect of a fault, or why it was skipped.
    pub(crate) fn note(&mut self, node: Option<usize>, text: impl FnOnce() -> String) {
        self.trace.event(self.schedule.now(), Kind::Fault, || trace::Event::Note { node, text: text() });
    }
}
