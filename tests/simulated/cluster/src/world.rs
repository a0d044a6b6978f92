//! The test harness: complete nodes with a virtual clock, in-memory disks and zero-latency links.
//!
//! Invariant: only test actions and node deadlines cause events, always in the same order. An idle node must have no
//! work left: the harness polls it once more and fails the test if that has any effect.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_sim::world::store::Objects;
use slog::{Discard, Logger, o};

use super::disk::Disk;
use kauri_core::{
    config::{Endpoint, NodeConfig, PeerConfig},
    ids::{ConnectionId, GroupId, LinkId, NodeId},
    io::{DiskOperation, Effects, Exit, Input, PeerSend, StoreAction, StoreError, Urgency},
    limits,
    log::segment::Content,
    replication::group::Role,
    security::{Transport, Verification},
    shard::Shard,
    status::{Depth, GroupInspection, Inspection},
    time::{Monotonic, Now, Wall},
};

/// After this many rounds at a single instant, the nodes are assumed to be in a livelock.
const ROUNDS_MAX: usize = 100_000;

pub(super) struct World {
    pub(super) now: Monotonic,
    /// Wall-clock time at monotonic time zero, in Unix milliseconds.
    pub(super) epoch: i64,
    /// How far the wall clocks of some nodes are ahead, in milliseconds.
    pub(super) ahead: BTreeMap<NodeId, i64>,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    links: BTreeMap<(NodeId, LinkId), (NodeId, LinkId)>,
    /// Directed pairs (from, to) whose messages are dropped.
    pub(super) cuts: BTreeSet<(NodeId, NodeId)>,
    pub(super) clients: BTreeMap<ConnectionId, Client>,
    /// Every (from, to) pair for which a dial was attempted.
    pub(super) dialled: BTreeSet<(NodeId, NodeId)>,
    next_link: u64,
    next_connection: u64,
    /// If set, captures every slice that this node writes to its WAL, peers and clients.
    pub(super) seen: Option<(NodeId, CapturedOutput)>,
    /// Nodes that joined the cluster instead of founding it.
    pub(super) joined: BTreeSet<NodeId>,
    /// Machines that no other machine's configuration lists; see [`World::add_machine`].
    unlisted: BTreeSet<NodeId>,
    pub(super) change_config: fn(&mut NodeConfig),
    /// Set while the test fakes full send windows on peer links. An idle node may then still have messages to send.
    pub(super) fakes_full_windows: bool,
    /// Virtual time that a turn takes per byte written to the WAL or sent to peers. No other node runs meanwhile.
    pub(super) time_per_byte: Duration,
    /// The transport of new client connections.
    pub(super) transport: Transport,
    /// The position of the listener of new client connections.
    pub(super) listener: usize,
    /// If set, jobs wait here until [`World::end_jobs`].
    pub(super) held_jobs: Option<Vec<(NodeId, kauri_core::io::Job)>>,
    /// The stores of tiered storage, by the nodes' `remote_storage`.
    pub(super) stores: BTreeMap<String, Objects>,
    /// What these nodes find at their location instead.
    pub(super) stale_stores: BTreeMap<NodeId, Objects>,
    pub(super) is_store_down: bool,
    pub(super) store_fault: Option<Box<StoreFault>>,
}

#[derive(Default)]
pub(super) struct Node {
    pub(super) shard: Option<Shard>,
    pub(super) disk: Disk,
    inbox: VecDeque<Input>,
    operations: VecDeque<DiskOperation>,
    /// While set, disk operations are queued but not executed.
    pub(super) disk_stalled: bool,
    pub(super) exit: Option<Exit>,
    /// Starts the node as a build that supports only the first feature level.
    pub(super) has_old_build: bool,
    pub(super) addresses: Option<AddressOverride>,
    starts: u64,
    pub(super) polls: u64,
}

/// Overrides the node id and the addresses in a machine's configuration.
#[derive(Clone)]
pub(super) struct AddressOverride {
    pub(super) node: NodeId,
    pub(super) advertised: Endpoint,
    pub(super) peers: Vec<PeerConfig>,
    pub(super) join: Vec<String>,
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) node: NodeId,
    /// Response bytes that the test has not consumed yet.
    pub(super) received: Vec<u8>,
    /// Simulates a client that stops reading: the node gets no write completions.
    pub(super) stuck: bool,
    pub(super) closed: bool,
    pub(super) next_correlation: i32,
    /// Correlation id and API version of each in-flight request, in order.
    pub(super) in_flight: VecDeque<(i32, i16)>,
    pub(super) credit: usize,
}

#[derive(Default)]
pub(super) struct CapturedOutput {
    pub(super) wal: Vec<Bytes>,
    pub(super) peers: Vec<Bytes>,
    pub(super) clients: Vec<Bytes>,
}

/// Chooses the requests of a node to the store that fail.
type StoreFault = dyn Fn(NodeId, &StoreAction) -> Option<StoreError>;

impl World {
    /// Nodes 1 to `nodes`, started from empty disks.
    pub(super) fn new(nodes: i32) -> Self {
        Self::with_config(nodes, |_| {})
    }

    pub(super) fn with_config(nodes: i32, change_config: fn(&mut NodeConfig)) -> Self {
        let mut world = Self {
            now: Monotonic(1_000_000_000),
            epoch: 1_700_000_000_000,
            ahead: BTreeMap::new(),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            cuts: BTreeSet::new(),
            clients: BTreeMap::new(),
            dialled: BTreeSet::new(),
            next_link: 1,
            next_connection: 1,
            seen: None,
            held_jobs: None,
            stores: BTreeMap::new(),
            stale_stores: BTreeMap::new(),
            is_store_down: false,
            store_fault: None,
            joined: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            change_config,
            fakes_full_windows: false,
            time_per_byte: Duration::ZERO,
            transport: Transport::Plaintext,
            listener: 0,
        };
        for node in 1..=nodes {
            world.nodes.insert(NodeId(node), Node::default());
        }
        for node in 1..=nodes {
            world.start(NodeId(node));
        }
        world
    }

    /// Starts a new node with an empty disk, configured to join the cluster.
    pub(super) fn join(&mut self, node: NodeId) {
        self.nodes.insert(node, Node::default());
        self.joined.insert(node);
        self.start(node);
    }

    /// Adds a machine that does not run yet. No other machine's configuration names it.
    pub(super) fn add_machine(&mut self, id: NodeId) -> &mut Node {
        self.unlisted.insert(id);
        // A high start count gives this machine different random seeds from others with the same node id.
        self.nodes.entry(id).or_insert_with(|| Node { starts: 1000, ..Node::default() })
    }

    /// A cluster that serves clients on every node.
    pub(super) fn formed(nodes: i32) -> Self {
        Self::formed_with(nodes, |_| {})
    }

    pub(super) fn formed_with(nodes: i32, change_config: fn(&mut NodeConfig)) -> Self {
        let mut world = Self::with_config(nodes, change_config);
        world.run_until_formed();
        world
    }

    pub(super) fn run_until_formed(&mut self) {
        let all = self.nodes.len();
        self.run_until("all nodes are registered and up", |world| {
            world.nodes.keys().all(|node| {
                world.nodes[node].shard.as_ref().and_then(Shard::broker).is_some_and(|broker| {
                    broker.cluster.listed_nodes().count() == all
                        && broker.cluster.leader_of(&broker.replicas, GroupId::METADATA).is_some()
                })
            })
        });
    }

    fn config(&self, node: NodeId) -> NodeConfig {
        let joins = self.joined.contains(&node);
        let address = |node: &NodeId| format!("n{node}:1");
        let listed = || self.nodes.keys().filter(|other| !self.unlisted.contains(other));
        let named = listed().filter(|other| if joins { **other == node } else { !self.joined.contains(other) });
        let peers = named.map(|node| PeerConfig { node: *node, address: address(node), voter: !joins });
        let advertised = format!("host{node}:9092").parse().unwrap();
        let seed = 7 + self.nodes[&node].starts;
        let mut config = NodeConfig::new(node, peers.collect(), advertised, seed);
        config.join = listed().filter(|_| joins).map(address).collect();
        if let Some(AddressOverride { node, advertised, peers, join }) = self.nodes[&node].addresses.clone() {
            config = NodeConfig::new(node, peers, advertised, seed);
            config.join = join;
        }
        config.preferred_leader_after = Duration::from_secs(2);
        config.wal_file_bytes = NodeConfig::WAL_FILE_BYTES_MIN;
        if self.nodes[&node].has_old_build {
            config.newest_level = kauri_core::ids::FeatureLevel::FIRST;
        } else {
            config.newest_level = kauri_core::ids::FeatureLevel::ARTIFICIAL;
        }
        (self.change_config)(&mut config);
        config
    }

    pub(super) fn start(&mut self, id: NodeId) {
        let config = self.config(id);
        let node = self.nodes.get_mut(&id).unwrap();
        assert!(node.shard.is_none(), "only a stopped node is started");
        node.starts += 1;
        node.exit = None;
        node.shard = Some(Shard::new(config, Logger::root(Discard, o!())));
    }

    /// Runs recovery on `disk` outside the cluster, and returns the recovered state.
    pub(super) fn recovered(&self, id: NodeId, mut disk: Disk) -> Result<Inspection, Exit> {
        let mut shard = Shard::new(self.config(id), Logger::root(Discard, o!()));
        loop {
            let mut effects = Effects::default();
            shard.poll(self.clocks(), &mut effects);
            shard.assert_invariants();
            if let Some(exit) = effects.exit {
                return Err(exit);
            }
            if let Some(inspection) = shard.inspect(Depth::Deep) {
                return Ok(inspection);
            }
            assert!(!effects.is_empty(), "start-up waits only for its disk");
            for operation in effects.wal.into_iter().chain(effects.disk) {
                let result = disk.run(operation.action);
                shard.handle(self.clocks(), Input::Disk { operation: operation.id, result });
            }
        }
    }

    /// Returns the number of queued disk operations.
    pub(super) fn pending(&self, node: NodeId) -> usize {
        self.nodes[&node].operations.len()
    }

    /// Kills the process. Its links and connections close, and the writes that it issued persist.
    pub(super) fn kill(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.shard = None;
        node.inbox.clear();
        node.disk_stalled = false;
        for operation in std::mem::take(&mut node.operations) {
            let _ = node.disk.run(operation.action);
        }
        let gone: Vec<_> = self.links.keys().filter(|(node, _)| *node == id).copied().collect();
        for link in gone {
            self.drop_link(link.0, link.1);
        }
        for client in self.clients.values_mut().filter(|client| client.node == id) {
            client.closed = true;
        }
    }

    fn drop_link(&mut self, node: NodeId, link: LinkId) {
        let Some((peer, peer_link)) = self.links.remove(&(node, link)) else { return };
        self.links.remove(&(peer, peer_link));
        self.input(peer, Input::LinkDown { link: peer_link });
    }

    /// Silently drops all messages between the two nodes.
    pub(super) fn cut(&mut self, a: NodeId, b: NodeId) {
        self.cuts.insert((a, b));
        self.cuts.insert((b, a));
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        others.into_iter().for_each(|other| self.cut(node, other));
    }

    pub(super) fn input(&mut self, node: NodeId, input: Input) {
        let node = self.nodes.get_mut(&node).unwrap();
        if node.shard.is_some() {
            node.inbox.push_back(input);
        }
    }

    /// Runs the held jobs, newest first, and holds no more. Returns how many there were.
    pub(super) fn end_jobs(&mut self) -> usize {
        let held = self.held_jobs.take().unwrap();
        held.into_iter().rev().map(|(node, job)| self.input(node, job.run())).count()
    }

    pub(super) fn connect(&mut self, node: NodeId) -> ConnectionId {
        self.connect_from(node, core::net::Ipv4Addr::LOCALHOST.into())
    }

    pub(super) fn connect_from(&mut self, node: NodeId, address: core::net::IpAddr) -> ConnectionId {
        let (transport, listener) = (self.transport.clone(), self.listener);
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.clients.insert(connection, Client { node, credit: limits::CLIENT_ALLOWANCE_BYTES, ..Client::default() });
        self.input(node, Input::ClientConnected { connection, listener, address, transport });
        connection
    }

    pub(super) fn metric(&self, node: NodeId, name: &str) -> u64 {
        let families = self.nodes[&node].shard.as_ref().unwrap().measure(self.clocks());
        let value = &families.iter().find(|family| family.name == name).unwrap().samples[0].value;
        let kauri_core::metrics::Value::Number(number) = value else { panic!("{name} is a histogram") };
        *number as u64
    }

    pub(super) fn clocks(&self) -> Now {
        let wall = Wall(self.epoch + i64::try_from(self.now.0 / 1_000_000).unwrap());
        Now { monotonic: self.now, wall }
    }

    fn clocks_of(&self, node: NodeId) -> Now {
        let Now { monotonic, wall } = self.clocks();
        Now { monotonic, wall: Wall(wall.0 + self.ahead.get(&node).copied().unwrap_or_default()) }
    }

    /// Runs all nodes until they are idle, without advancing to the next deadline.
    pub(super) fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let mut moved = false;
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for id in &ids {
                moved |= self.turn(*id);
            }
            if !moved {
                for id in ids {
                    self.assert_idle(id);
                }
                return;
            }
        }
        panic!("the nodes never become idle");
    }

    fn turn(&mut self, id: NodeId) -> bool {
        let now = self.clocks_of(id);
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.disk_stalled {
            while let Some(operation) = node.operations.pop_front() {
                let result = node.disk.run(operation.action);
                node.inbox.push_back(Input::Disk { operation: operation.id, result });
            }
        }
        let Some(shard) = &mut node.shard else { return false };
        let due = shard.next_deadline().is_some_and(|at| at <= now.monotonic);
        let is_new = shard.broker().is_none() && node.exit.is_none();
        if node.inbox.is_empty() && !due && !is_new {
            return false;
        }
        let had_input = !node.inbox.is_empty();
        let mut urgency = if due || is_new { Urgency::Now } else { Urgency::CanWait };
        for input in node.inbox.drain(..) {
            urgency = urgency.max(shard.handle(now, input));
        }
        let mut effects = Effects::default();
        if urgency == Urgency::Now {
            shard.poll(now, &mut effects);
            shard.assert_invariants();
            node.polls += 1;
        }
        let acted = had_input || due || !effects.is_empty();
        self.run_effects(id, effects);
        acted
    }

    /// A node that has no input and no deadline must have nothing to do.
    fn assert_idle(&mut self, id: NodeId) {
        let now = self.clocks_of(id);
        let Some(shard) = &mut self.nodes.get_mut(&id).unwrap().shard else { return };
        let mut effects = Effects::default();
        shard.poll(now, &mut effects);
        shard.assert_invariants();
        if self.fakes_full_windows {
            return self.run_effects(id, effects);
        }
        let left = [
            ("WAL", effects.wal.len()),
            ("disk", effects.disk.len()),
            ("peers", effects.peer_sends.len()),
            ("clients", effects.client_sends.len()),
        ];
        assert!(effects.is_empty(), "node {id} left work behind: {left:?} {:?}", effects.disk);
    }

    fn run_effects(&mut self, id: NodeId, effects: Effects) {
        if let Some(exit) = effects.exit {
            self.kill(id);
            if let Exit::Restart(_) = exit {
                return self.start(id);
            }
            self.nodes.get_mut(&id).unwrap().exit = Some(exit);
            return;
        }
        if let Some((_, seen)) = self.seen.as_mut().filter(|(node, _)| *node == id) {
            for operation in &effects.wal {
                if let kauri_core::io::DiskAction::Write { slices, .. } = &operation.action {
                    seen.wal.extend(slices.iter().cloned());
                }
            }
            seen.peers.extend(effects.peer_sends.iter().flat_map(|send| send.slices.iter().cloned()));
            seen.clients.extend(effects.client_sends.iter().flat_map(|send| send.slices.iter().cloned()));
        }
        if !self.time_per_byte.is_zero() {
            let mut bytes: usize = effects.peer_sends.iter().flat_map(|send| &send.slices).map(Bytes::len).sum();
            for operation in &effects.wal {
                if let kauri_core::io::DiskAction::Write { slices, .. } = &operation.action {
                    bytes += slices.iter().map(Bytes::len).sum::<usize>();
                }
            }
            self.now = self.now + self.time_per_byte * u32::try_from(bytes).unwrap();
        }
        let node = self.nodes.get_mut(&id).unwrap();
        node.operations.extend(effects.wal);
        node.operations.extend(effects.disk);
        for dial in effects.peer_dials {
            let to = NodeId(dial.address[1..].split(':').next().unwrap().parse().unwrap());
            self.dialled.insert((id, to));
            let reachable = self.nodes[&to].shard.is_some() && !self.cuts.contains(&(id, to));
            if reachable {
                let link = LinkId(self.next_link);
                self.next_link += 1;
                self.links.insert((id, dial.link), (to, link));
                self.links.insert((to, link), (id, dial.link));
                self.input(to, Input::LinkAccepted { link });
                self.input(id, Input::LinkUp { link: dial.link });
            } else if self.nodes[&to].shard.is_none() {
                self.input(id, Input::LinkDown { link: dial.link });
            }
        }
        for PeerSend { link, slices, .. } in effects.peer_sends {
            let Some(&(to, to_link)) = self.links.get(&(id, link)) else { continue };
            let bytes = Bytes::from(slices.concat());
            self.input(id, Input::LinkWritten { link, bytes: bytes.len() });
            if !self.cuts.contains(&(id, to)) {
                for frame in frames(bytes) {
                    self.input(to, Input::LinkFrame { link: to_link, frame });
                }
            }
        }
        for link in effects.peer_closes {
            self.drop_link(id, link);
        }
        for send in effects.client_sends {
            let Some(client) = self.clients.get_mut(&send.connection) else { continue };
            let bytes = send.slices.concat();
            client.received.extend_from_slice(&bytes);
            if !client.stuck {
                self.input(id, Input::ClientWritten { connection: send.connection, bytes: bytes.len() });
            }
        }
        for job in effects.jobs {
            match &mut self.held_jobs {
                Some(held) => held.push((id, job)),
                None => self.input(id, job.run()),
            }
        }
        for operation in effects.store {
            let shared = self.stores.entry(self.config(id).remote_storage.unwrap()).or_default();
            let store = self.stale_stores.get_mut(&id).unwrap_or(shared);
            let result = if self.is_store_down {
                Err(StoreError::Unavailable("down".into()))
            } else if let Some(error) = self.store_fault.as_ref().and_then(|fault| fault(id, &operation.action)) {
                Err(error)
            } else {
                store.perform(&operation.action)
            };
            self.input(id, Input::Store { operation: operation.id, result });
        }
        for Verification { request, proof } in effects.verifications {
            self.input(id, Input::Verified { request, result: super::logins::verify(proof) });
        }
        for (connection, credit) in effects.client_credits {
            if let Some(client) = self.clients.get_mut(&connection) {
                client.credit += credit;
            }
        }
        for connection in effects.client_closes.into_iter().chain(effects.client_aborts) {
            if let Some(client) = self.clients.get_mut(&connection) {
                client.closed = true;
            }
            self.input(id, Input::ClientClosed { connection });
        }
    }

    /// Moves the clock to the next deadline of any node, but not past `end`.
    fn advance(&mut self, end: Monotonic) {
        self.pass_time(end);
        self.settle();
    }

    fn pass_time(&mut self, end: Monotonic) {
        let deadlines =
            self.nodes.values().filter_map(|node| node.shard.as_ref()?.next_deadline()).filter(|at| *at > self.now);
        self.now = deadlines.min().unwrap_or(end).min(end);
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.settle();
        while self.now < end {
            self.advance(end);
        }
    }

    /// Runs until `condition` holds, and returns the elapsed virtual time.
    pub(super) fn run_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        let end = start + Duration::from_secs(60);
        self.settle();
        while !condition(self) {
            let exits =
                || self.nodes.iter().filter_map(|(id, node)| Some((id, node.exit.as_ref()?))).collect::<Vec<_>>();
            assert!(self.now < end, "timed out after a minute: {what}; exits: {:?}", exits());
            self.advance(end);
        }
        self.now.since(start)
    }

    /// Like `run_until`, but checks `condition` after every turn of every node, to catch transient states.
    pub(super) fn step_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let end = self.now + Duration::from_secs(60);
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        while self.now < end {
            let mut moved = true;
            while moved {
                moved = false;
                for id in &ids {
                    moved |= self.turn(*id);
                    if condition(self) {
                        return;
                    }
                }
            }
            self.pass_time(end);
        }
        panic!("timed out after a minute: {what}");
    }

    pub(super) fn inspect(&self, node: NodeId) -> Inspection {
        self.nodes[&node].shard.as_ref().and_then(|shard| shard.inspect(Depth::Deep)).expect("the node runs")
    }

    pub(super) fn groups(&self, node: NodeId) -> BTreeMap<GroupId, GroupInspection> {
        let Some(inspection) = self.nodes[&node].shard.as_ref().and_then(|shard| shard.inspect(Depth::Deep)) else {
            return BTreeMap::new();
        };
        inspection.groups.into_iter().map(|group| (group.group, group)).collect()
    }

    /// The node that leads and serves a group, in the highest term if there are two.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leads = |node: &NodeId| {
            let group = self.groups(*node).remove(&group)?;
            (group.role == Role::Leader && group.serving).then_some((group.term, *node))
        };
        self.nodes.keys().filter_map(leads).max().map(|(_, node)| node)
    }

    pub(super) fn run_until_led(&mut self, group: GroupId) -> NodeId {
        self.run_until("the group has a leader that serves", |world| world.leader(group).is_some());
        self.leader(group).unwrap()
    }

    /// Runs until all running replicas of the group have applied the log and have equal state.
    pub(super) fn run_until_equal(&mut self, group: GroupId) {
        self.run_until("replicas are equal", |world| {
            let mut replicas = world.nodes.keys().filter_map(|node| world.groups(*node).remove(&group));
            let Some(first) = replicas.next() else { return false };
            // Checksums are comparable only if they start at the same offset.
            let is_equal = |a: &Content, b: &Content| {
                (a.next_offset, a.bytes) == (b.next_offset, b.bytes)
                    && (a.counted_from != b.counted_from || a.crc == b.crc)
            };
            first.applied == first.last
                && replicas.all(|other| {
                    (other.applied, other.state_hash) == (first.applied, first.state_hash)
                        && match (&other.content, &first.content) {
                            (Some(other), Some(first)) => is_equal(other, first),
                            (other, first) => other.is_none() && first.is_none(),
                        }
                })
        });
    }

    /// Asserts that no node has outstanding requests, watches or deadlines.
    pub(super) fn assert_nothing_waits(&mut self) {
        self.run_for(Duration::from_secs(1));
        for node in self.nodes.values() {
            let Some(inspection) = node.shard.as_ref().and_then(|shard| shard.inspect(Depth::Deep)) else { continue };
            assert_eq!(inspection.outstanding, Default::default(), "node {} has outstanding work", inspection.node);
        }
    }
}

fn frames(mut bytes: Bytes) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let length = u32::from_be_bytes(bytes.split_to(4)[..].try_into().unwrap());
        frames.push(bytes.split_to(length as usize));
    }
    frames
}

impl World {
    /// Runs one turn per node. `victim` goes first and does at most one disk operation, so a test can crash it
    /// anywhere.
    pub(super) fn step(&mut self, victim: NodeId) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().filter(|id| *id != victim).collect();
        let node = self.nodes.get_mut(&victim).unwrap();
        if let Some(operation) = node.operations.pop_front() {
            let result = node.disk.run(operation.action);
            node.inbox.push_back(Input::Disk { operation: operation.id, result });
        }
        node.disk_stalled = true;
        let mut moved = self.turn(victim);
        self.nodes.get_mut(&victim).unwrap().disk_stalled = false;
        for id in ids {
            moved |= self.turn(id);
        }
        if !moved {
            let deadlines = self.nodes.values().filter_map(|node| node.shard.as_ref()?.next_deadline());
            self.now = deadlines.min().unwrap_or(self.now).max(self.now);
        }
    }
}
