//! One simulated node: a machine with a disk and clocks, and its process, if one is running.
//!
//! Invariant: only the disk survives a process's exit, crash or panic. The world owns the network and the schedule.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kauri_core::{
    config::{BalanceMode, Endpoint, Listener, NodeConfig, PeerConfig},
    ids::{ConnectionId, LinkId, NodeId, OperationId, RequestId},
    io::Input,
    security::Verified,
    time::Monotonic,
};

use crate::{
    check::inside::tier_keeps_records::DELETED_TOPIC_RETENTION,
    client,
    fault::budget::WalCache,
    plan::{Aim, Configuration, CrashKind, NodePlan, Plan, TurnCost},
    rng::Rng,
    time::{Instant, Span},
    world::{
        clock::Clock,
        core::NodeView,
        disk::{Disk, PowerMode, queue::Queue},
        network::Socket,
        security,
    },
};

/// The ports that all nodes listen at.
const CLIENT_PORT: u16 = 9092;
const PEER_PORT: u16 = 9192;

/// The start of a machine that is switched off.
pub(crate) const NEVER: Instant = Instant(u64::MAX);

/// The first id for accepted peer links. Outgoing links have the top bit set in their ids, so ids never collide.
const FIRST_ACCEPTED_LINK: u64 = 1;

/// The core's id for one of the node's sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketOwner {
    Client(ConnectionId),
    Link(LinkId),
}

/// A crash that is waiting for its trigger.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArmedCrash {
    pub(crate) moment: Aim,
    pub(crate) left: u32,
    pub(crate) kind: CrashKind,
    /// The node is cut off from the others instead.
    pub(crate) cuts: bool,
    pub(crate) down: Span,
    pub(crate) until: Instant,
    /// The sum of the node's Raft terms when the crash was armed. Once it grows, the next WAL write counts as a vote.
    pub(crate) terms: u64,
    pub(crate) vote_in_flight: bool,
}

#[derive(Debug)]
pub(crate) struct Node<C> {
    pub(crate) index: usize,
    seed: u64,
    /// The configuration of the next start, except for its seed.
    pub(crate) configuration: NodeConfig,
    pub(crate) clock: Clock,
    pub(crate) queue: Queue,
    wal_cache: WalCache,
    pub(crate) power: PowerMode,
    turns: TurnCost,
    pub(crate) slow_factor: u64,
    pub(crate) paused_until: Instant,
    /// The earliest time of the next start. Code that sets it must also schedule that start.
    pub(crate) off_until: Instant,
    pub(crate) armed_crash: Option<ArmedCrash>,
    /// Copies of the disk, by the index of the fault that took them.
    pub(crate) copies: BTreeMap<usize, Disk>,
    /// The message of the last process exit that the disk caused. Cleared when the node serves again.
    pub(crate) disk_exit: Option<String>,
    /// Whether a fault has tried to change or lose synced data of this machine.
    pub(crate) has_disk_fault: bool,
    /// See [`Disk::has_torn_segment`]. It stays set when the disk is replaced.
    pub(crate) has_torn_segment: bool,
    /// The downtime that follows a requested shutdown.
    pub(crate) stopping: Option<Span>,
    rng: Rng,
    crashes: Rng,
    verifications: Rng,
    jobs: Rng,
    pub(crate) process: Option<Process<C>>,
    /// Processes started so far.
    pub(crate) starts: u32,
    pub(crate) view: NodeView,
    pub(crate) viewed_at: Instant,
    /// Snapshots that the process had installed at its last turn.
    pub(crate) switches: u64,
}

/// A running process.
#[derive(Debug)]
pub(crate) struct Process<C> {
    pub(crate) core: C,
    pub(crate) inbox: VecDeque<Input>,
    pub(crate) busy_until: Instant,
    /// When the core must be polled even without input. A new process is due at once.
    pub(crate) deadline: Option<Monotonic>,
    pub(crate) owners: BTreeMap<Socket, SocketOwner>,
    pub(crate) links: BTreeMap<LinkId, Socket>,
    pub(crate) keepalive_links: BTreeSet<LinkId>,
    /// The open links of the intruder, which have no socket, each with the polls that it has survived.
    pub(crate) forged_links: BTreeMap<LinkId, u32>,
    pub(crate) connections: BTreeMap<ConnectionId, Socket>,
    /// The results of password verifications that are still in progress.
    pub(crate) verified: BTreeMap<RequestId, Verified>,
    pub(crate) jobs: BTreeMap<OperationId, kauri_core::io::Job>,
    pub(crate) seen_errors: SeenDiskErrors,
    /// The failed disk operation that must make the process exit.
    pub(crate) fatal: Option<OperationId>,
    next_accepted_link: u64,
    next_connection: u64,
}

/// The kinds of disk errors that a process has received.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SeenDiskErrors {
    pub(crate) io: bool,
    pub(crate) full: bool,
}

impl<C> Node<C> {
    pub(crate) fn new(plan: &Plan, index: usize) -> Self {
        let NodePlan { disk, power, wall_offset_milliseconds, wall_drift_ppm, monotonic_rate_ppm, turns, .. } =
            &plan.nodes[index];
        Self {
            index,
            seed: plan.seed,
            configuration: configuration(plan, index),
            clock: Clock::new(*wall_offset_milliseconds, *wall_drift_ppm, *monotonic_rate_ppm),
            queue: Queue::new(disk.clone(), Rng::new(plan.seed, "disk latency", index, 0)),
            wal_cache: WalCache::default(),
            power: *power,
            turns: turns.clone(),
            slow_factor: 1,
            paused_until: Instant::default(),
            off_until: Instant::default() + plan.nodes[index].joins.unwrap_or_default(),
            armed_crash: None,
            copies: BTreeMap::new(),
            disk_exit: None,
            has_disk_fault: false,
            has_torn_segment: false,
            stopping: None,
            rng: Rng::new(plan.seed, "turns", index, 0),
            crashes: Rng::new(plan.seed, "crashes", index, 0),
            verifications: Rng::new(plan.seed, "verifications", index, 0),
            jobs: Rng::new(plan.seed, "jobs", index, 0),
            process: None,
            starts: 0,
            view: NodeView::default(),
            viewed_at: Instant::default(),
            switches: 0,
        }
    }

    /// The disk queue and WAL cache, as [`DurableBytes::of`](crate::fault::budget::DurableBytes::of) needs them.
    pub(crate) fn durable_content(&self) -> (&Queue, &WalCache) {
        (&self.queue, &self.wal_cache)
    }

    /// The configuration of the next process. Each start has its own seed.
    pub(crate) fn configure(&mut self, now: Instant) -> NodeConfig {
        let mut starts = Rng::new(self.seed, "start", self.index, self.starts as usize);
        self.starts += 1;
        // After a reboot, the monotonic clock starts at an arbitrary value.
        self.clock.restart(now, if starts.coin() { 0 } else { starts.below(1 << 50) });
        NodeConfig { seed: starts.next_u64(), ..self.configuration.clone() }
    }

    pub(crate) fn start(&mut self, core: C, now: Instant) {
        assert!(self.process.is_none(), "a node runs one process");
        self.process = Some(Process {
            core,
            inbox: VecDeque::new(),
            busy_until: now,
            keepalive_links: BTreeSet::new(),
            deadline: Some(Monotonic::default()),
            owners: BTreeMap::new(),
            links: BTreeMap::new(),
            forged_links: BTreeMap::new(),
            connections: BTreeMap::new(),
            verified: BTreeMap::new(),
            jobs: BTreeMap::new(),
            seen_errors: SeenDiskErrors::default(),
            fatal: None,
            next_accepted_link: FIRST_ACCEPTED_LINK,
            next_connection: 1,
        });
    }

    /// Ends the process. A power loss also discards the page cache.
    pub(crate) fn end(&mut self, kind: CrashKind, fault_effects: &mut crate::fault::effect::FaultEffects) {
        self.process = None;
        self.armed_crash = None;
        self.stopping = None;
        self.paused_until = Instant::default();
        self.queue.kill(&mut self.crashes, fault_effects);
        match kind {
            CrashKind::Process => {}
            CrashKind::Power => self.queue.lose_power(&mut self.crashes, self.power, fault_effects),
        }
        self.has_torn_segment |= self.queue.disk().has_torn_segment();
    }

    /// How many of the waiting inputs the next turn takes.
    pub(crate) fn turn_inputs(&mut self, waiting: usize) -> usize {
        let most = if self.rng.below(8) == 0 { 1 + self.rng.below(16) } else { self.turns.inputs_max };
        waiting.min(usize::try_from(most).unwrap_or(usize::MAX))
    }

    /// How long the next verification of a password takes.
    pub(crate) fn verification_time(&mut self) -> Span {
        self.verifications.heavy_tail(Span::milliseconds(1), Span::seconds(1)) * self.slow_factor
    }

    /// How long the next job of the core takes.
    pub(crate) fn job_time(&mut self) -> Span {
        self.jobs.heavy_tail(Span::microseconds(100), Span::milliseconds(500)) * self.slow_factor
    }

    /// The duration of a turn with `inputs` inputs.
    pub(crate) fn turn_cost(&self, inputs: usize) -> Span {
        (self.turns.turn + self.turns.input * inputs as u64) * self.slow_factor
    }
}

impl<C> Process<C> {
    pub(crate) fn accept_link(&mut self, socket: Socket) -> LinkId {
        let link = LinkId(self.next_accepted_link);
        self.next_accepted_link += 1;
        self.add_link(link, socket);
        link
    }

    pub(crate) fn accept_forged_link(&mut self) -> LinkId {
        let link = LinkId(self.next_accepted_link);
        self.next_accepted_link += 1;
        self.forged_links.insert(link, 0);
        link
    }

    pub(crate) fn add_link(&mut self, link: LinkId, socket: Socket) {
        self.links.insert(link, socket);
        self.owners.insert(socket, SocketOwner::Link(link));
    }

    pub(crate) fn accept_client(&mut self, socket: Socket) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.connections.insert(connection, socket);
        self.owners.insert(socket, SocketOwner::Client(connection));
        connection
    }

    /// Removes a closed socket. Returns the input that notifies the core, or `None` if it was already removed.
    pub(crate) fn forget(&mut self, socket: Socket) -> Option<Input> {
        match self.owners.remove(&socket)? {
            SocketOwner::Client(connection) => {
                self.connections.remove(&connection);
                Some(Input::ClientClosed { connection })
            }
            SocketOwner::Link(link) => {
                self.links.remove(&link);
                self.keepalive_links.remove(&link);
                Some(Input::LinkDown { link })
            }
        }
    }
}

/// Short enough that damage is found and repaired within a run.
const SCRUB_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// The number of partitions of each coordinator topic.
pub(crate) const COORDINATOR_PARTITIONS: i32 = 2;

/// The id of the node at `index`. Every text that a user reads names a node by its id.
///
/// Ids start at 1, to expose an id that was left at its default of zero.
pub fn node_id(index: usize) -> NodeId {
    NodeId(i32::try_from(index + 1).expect("the node count fits into u32"))
}

fn peer_address(node: usize) -> String {
    format!("{}:{PEER_PORT}", client::host(node))
}

/// Configures the node to join an existing cluster at its next start, through any of the plan's machines.
pub(crate) fn configure_join(configuration: &mut NodeConfig, machines: usize) {
    let own = configuration.node;
    configuration.peers.retain(|peer| peer.node == own);
    configuration.peers[0].voter = false;
    configuration.cluster_hosts = 1;
    configuration.join = (0..machines).map(peer_address).collect();
}

pub(crate) fn host_name(number: usize) -> String {
    format!("host-{number}")
}

fn configuration(plan: &Plan, index: usize) -> NodeConfig {
    let peers = plan
        .nodes
        .iter()
        .enumerate()
        .filter(|(node, NodePlan { joins, .. })| joins.is_none() || *node == index)
        .map(|(node, NodePlan { voter, .. })| PeerConfig {
            node: node_id(node),
            address: peer_address(node),
            voter: *voter,
        })
        .collect();
    let listeners = client::LISTENERS
        .map(|name| Listener::new(name, Endpoint { host: client::advertised_host(index, name), port: CLIENT_PORT }));
    let Configuration {
        request_bytes,
        wal_file_bytes,
        wal_budget_bytes,
        checkpoint_interval,
        checkpoint_tail_bytes,
        segment_bytes,
        preferred_leader_after,
        producers_expire,
        offsets_expire,
        security,
        racks: _,
        intruder: _,
        calm: _,
        default_timeouts,
        election_timeout,
        peer_down_after,
    } = plan.configuration;
    let mut configuration = NodeConfig::new(node_id(index), peers, listeners[0].advertised.clone(), 0);
    configuration.listeners = listeners.into();
    configuration.newest_level = kauri_core::ids::FeatureLevel::ARTIFICIAL;
    configuration.rack = plan.rack_of(index);
    configuration.host = plan.nodes[index].host.map(host_name);
    configuration.auto_create_topics = false;
    configuration.security = security.then(security::configuration);
    configuration.resources.request_bytes = request_bytes.unwrap_or(configuration.resources.request_bytes);
    configuration.wal_file_bytes = wal_file_bytes;
    configuration.wal_budget_bytes = wal_budget_bytes;
    configuration.checkpoint_interval = std::time::Duration::from_nanos(checkpoint_interval.0);
    configuration.checkpoint_tail_bytes = checkpoint_tail_bytes;
    configuration.segment_bytes = segment_bytes;
    configuration.preferred_leader_after = std::time::Duration::from_nanos(preferred_leader_after.0);
    configuration.timeouts.election = std::time::Duration::from_nanos(election_timeout.0);
    configuration.timeouts.peer_down = std::time::Duration::from_nanos(peer_down_after.0);
    configuration.scrub_interval = SCRUB_INTERVAL;
    configuration.balance = plan.elastic.map_or(BalanceMode::Off, |elastic| elastic.balance);
    if let Some(elastic) = plan.elastic {
        configuration.replace_down_after = std::time::Duration::from_nanos(elastic.replace_down_after.0);
        if elastic.traffic_window.0 > 0 {
            configuration.traffic_window = std::time::Duration::from_nanos(elastic.traffic_window.0);
            configuration.traffic_floor = 1000;
            configuration.capacity = std::num::NonZeroU32::new(50).filter(|_| index % 3 == 2);
        }
    }
    if plan.nodes[index].joins.is_some() {
        configure_join(&mut configuration, plan.nodes.len());
    }
    // Use few coordinator partitions: idle Raft groups slow the simulation down and expose no bugs.
    configuration.coordinator_partitions = COORDINATOR_PARTITIONS;
    if let Some(after) = offsets_expire {
        configuration.offsets_retention = std::time::Duration::from_nanos(after.0);
    }
    if !default_timeouts {
        configuration.group_initial_delay = std::time::Duration::from_millis(500);
        configuration.producer_id_expiration_check = std::time::Duration::from_secs(1);
        // Check for expired offsets often even if none should expire, to test that clock jumps do not expire them.
        configuration.offsets_retention_check = std::time::Duration::from_secs(2);
    }
    configuration.remote_storage = plan.workload.tiering.first().map(|_| "store".to_owned());
    configuration.deleted_topic_retention = std::time::Duration::from_nanos(DELETED_TOPIC_RETENTION.0);
    configuration.tier_sweep_interval = std::time::Duration::from_secs(5);
    configuration.retention_check = std::time::Duration::from_secs(1);
    configuration.compaction_check = std::time::Duration::from_secs(1);
    // Vary the nodes, to check that compaction gives the same bytes with and without a scratch file.
    let mut rng = Rng::new(plan.seed, "background", index, 0);
    configuration.resources.compaction_threads = 1 + rng.below(2) as usize;
    if rng.below(3) == 0 {
        configuration.resources.compaction_key_bytes = 512 << rng.below(3);
    }
    if rng.below(2) == 0 {
        configuration.resources.segment_index_bytes = 0;
    }
    configuration.resources.validation_threads = 1 + rng.below(3) as usize;
    if let Some(after) = producers_expire {
        configuration.producer_id_expiration = std::time::Duration::from_nanos(after.0);
    } else if plan.agreed_time().may_leap(configuration.producer_id_expiration) {
        // Disable producer id expiry: most clocks may jump far enough to trigger it, which would permit duplicates.
        configuration.producer_id_expiration = std::time::Duration::MAX;
    }
    configuration
}
