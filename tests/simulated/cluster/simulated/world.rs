//! Runs the simulator with a toy core that stores an increasing number in a file.
//!
//! This tests the simulator itself: runs repeat, crashes lose only unsynced data, and every fault kind has an effect.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use bytes::{BufMut, Bytes, BytesMut};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, FileSequence, GroupId, LinkId, NodeId, OperationId},
    io::{
        ClientSend, Directory, DiskAction, DiskOperation, DiskOutput, Effects, Exit, FileName, Input, Issuer, Notice,
        PeerDial, PeerSend, Urgency,
    },
    time::{Monotonic, Now},
};
use kauri_sim::{
    client::{Client, ClientEffects, ClientInput, ClientSocket, host},
    failure::Failure,
    fault::effect::{FaultEffect, FaultEffects},
    history::{History, Partition, Value},
    plan::Plan,
    report::trace::Trace,
    time::{Instant, Span},
    world::{
        World,
        core::{Core, Depth, Members, NodeView},
    },
};
use slog::{Logger, o};

const FILE: FileName = FileName::Wal(FileSequence(1));
/// Number of slots in the file, each in its own sector. Writes rotate, so a recent value is never overwritten.
const SLOTS: u64 = 16;
const SLOT_BYTES: u64 = 4_096;
/// The disk faults that can affect a core with a single file.
const DAMAGE: &str = "full-disk,sector-error,bit-rot,late-sync-error,misdirected-write,misdirected-read,phantom-write,\
                      stale-read,wipe,rollback+over";
const PING: std::time::Duration = std::time::Duration::from_millis(100);

thread_local! {
    /// The largest number that each node has acknowledged with its present disk.
    static ACKNOWLEDGED: RefCell<BTreeMap<NodeId, u64>> = RefCell::default();
    /// How often a node has recovered a smaller number than that.
    static LOSSES: Cell<usize> = Cell::default();
}

/// Stores the largest number received. Responds after the sync, or before it (a planted bug) if `SYNCS` is false.
struct Toy<const SYNCS: bool> {
    config: NodeConfig,
    next_operation: u64,
    kept: Option<u64>,
    next_slot: u64,
    recovering: Vec<OperationId>,
    writes: BTreeMap<OperationId, (ConnectionId, u64)>,
    syncs: BTreeMap<OperationId, (ConnectionId, u64)>,
    dials: BTreeMap<LinkId, NodeId>,
    up: Vec<LinkId>,
    next_link: u64,
    next_ping: Monotonic,
    started: bool,
    out: Effects,
}

fn frame(number: u64) -> Vec<Bytes> {
    // The first two bytes stand in for the API key; zero is Produce.
    let mut bytes = BytesMut::new();
    bytes.put_u32(18);
    bytes.put_slice(&[0; 10]);
    bytes.put_u64(number);
    vec![bytes.freeze()]
}

fn number(frame: &[u8]) -> u64 {
    u64::from_be_bytes(frame[10..18].try_into().expect("the slice has 8 bytes"))
}

/// Returns the largest number in the file, and its slot.
fn largest(file: &[u8]) -> (u64, u64) {
    let slot = |(slot, bytes): (u64, &[u8])| {
        let number = u64::from_be_bytes(bytes.get(..8)?.try_into().ok()?);
        let check = u64::from_be_bytes(bytes.get(8..16)?.try_into().ok()?);
        (number == !check).then_some((number, slot))
    };
    (0..).zip(file.chunks(SLOT_BYTES as usize)).filter_map(slot).max().unwrap_or_default()
}

impl<const SYNCS: bool> Toy<SYNCS> {
    fn operation(&mut self, action: DiskAction) -> DiskOperation {
        self.next_operation += 1;
        DiskOperation { id: OperationId { number: self.next_operation, issuer: Issuer::Wal }, action }
    }

    fn respond(&mut self, connection: ConnectionId, number: u64) {
        ACKNOWLEDGED.with_borrow_mut(|all| {
            let largest = all.entry(self.config.node).or_default();
            *largest = number.max(*largest);
        });
        self.out.client_sends.push(ClientSend { connection, slices: frame(number) });
    }

    fn disk(&mut self, operation: OperationId, output: DiskOutput) {
        if let Some((connection, number)) = self.writes.remove(&operation) {
            let sync = self.operation(DiskAction::Sync { file: FILE });
            self.syncs.insert(sync.id, (connection, number));
            self.out.wal.push(sync);
            if !SYNCS {
                self.respond(connection, number);
            }
        } else if let Some((connection, number)) = self.syncs.remove(&operation) {
            if SYNCS {
                self.respond(connection, number);
            }
        } else if self.recovering.contains(&operation) {
            match output {
                DiskOutput::List(files) if files.is_empty() => {
                    // The plan has given this node a new disk.
                    ACKNOWLEDGED.with_borrow_mut(|all| all.remove(&self.config.node));
                    let create = self.operation(DiskAction::Create { file: FILE, size: SLOTS * SLOT_BYTES });
                    let sync = self.operation(DiskAction::Sync { file: FILE });
                    let directory = self.operation(DiskAction::SyncDirectory { directory: Directory::Wal });
                    self.recovering = vec![directory.id];
                    self.out.wal.extend([create, sync, directory]);
                }
                DiskOutput::List(_) => {
                    let read = self.operation(DiskAction::Read {
                        file: FILE,
                        offset: 0,
                        length: (SLOTS * SLOT_BYTES) as usize,
                    });
                    self.recovering = vec![read.id];
                    self.out.disk.push(read);
                }
                DiskOutput::Read(bytes) => {
                    let (kept, slot) = largest(&bytes);
                    let acknowledged = ACKNOWLEDGED.with_borrow(|all| all.get(&self.config.node).copied());
                    LOSSES.set(LOSSES.get() + usize::from(Some(kept) < acknowledged));
                    self.kept = Some(kept);
                    self.next_slot = slot + 1;
                    self.out.notices.push(Notice::Recovered);
                }
                DiskOutput::Done => {
                    self.kept = Some(0);
                    self.out.notices.push(Notice::Recovered);
                }
            }
        }
    }
}

impl<const SYNCS: bool> Core for Toy<SYNCS> {
    fn start(config: NodeConfig, _logger: Logger) -> Self {
        Self {
            config,
            next_operation: 0,
            kept: None,
            next_slot: 0,
            recovering: Vec::new(),
            writes: BTreeMap::new(),
            syncs: BTreeMap::new(),
            dials: BTreeMap::new(),
            up: Vec::new(),
            next_link: 1,
            next_ping: Monotonic(0),
            started: false,
            out: Effects::default(),
        }
    }

    fn handle(&mut self, _now: Now, input: Input) -> Urgency {
        match input {
            Input::ClientFrame { connection, frame } => {
                self.out.client_credits.push((connection, frame.len()));
                let Some(kept) = self.kept else { return Urgency::Now };
                let kept = kept.max(number(&frame));
                self.kept = Some(kept);
                let slices = vec![Bytes::copy_from_slice(&[kept.to_be_bytes(), (!kept).to_be_bytes()].concat())];
                let offset = self.next_slot % SLOTS * SLOT_BYTES;
                self.next_slot += 1;
                let write = self.operation(DiskAction::Write { file: FILE, offset, slices });
                self.writes.insert(write.id, (connection, number(&frame)));
                self.out.wal.push(write);
            }
            Input::Disk { operation, result: Ok(output) } => self.disk(operation, output),
            Input::Disk { result: Err(error), .. } => {
                let (operation, file) = ("operation", FILE.path());
                self.out.exit = Some(Exit::DiskFailed { operation, file, error });
            }
            Input::LinkUp { link } => self.up.push(link),
            Input::LinkDown { link } => {
                self.dials.remove(&link);
                self.up.retain(|up| *up != link);
            }
            Input::ClientConnected { .. }
            | Input::Verified { .. }
            | Input::ClientCredit { .. }
            | Input::ClientWritten { .. }
            | Input::ClientClosed { .. }
            | Input::LinkAccepted { .. }
            | Input::LinkFrame { .. }
            | Input::LinkWritten { .. } => {}
            Input::Shutdown => self.out.exit = Some(Exit::Stopped),
            Input::DiskSpace(_) | Input::ShardLoad(_) | Input::JobDone { .. } | Input::Store { .. } => {}
        }
        Urgency::Now
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        if !self.started {
            self.started = true;
            let list = self.operation(DiskAction::List { directory: Directory::Wal });
            self.recovering = vec![list.id];
            self.out.disk.push(list);
        }
        if now.monotonic >= self.next_ping {
            self.next_ping = now.monotonic + PING;
            for peer in self.config.peers.clone() {
                if peer.node != self.config.node && !self.dials.values().any(|node| *node == peer.node) {
                    let link = LinkId(self.next_link);
                    self.next_link += 1;
                    self.dials.insert(link, peer.node);
                    self.out.peer_dials.push(PeerDial { link, node: Some(peer.node), address: peer.address });
                }
            }
            self.out.peer_sends.extend(self.up.iter().map(|link| PeerSend {
                link: *link,
                slices: frame(now.wall.0 as u64),
                keeps_alive: false,
            }));
        }
        std::mem::swap(effects, &mut self.out);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        Some(self.next_ping)
    }

    fn view(&self, _depth: Depth, view: &mut NodeView) {
        view.groups.clear();
    }

    fn states_received(&self) -> u64 {
        0
    }

    fn partitions(&self) -> Vec<(String, i32, GroupId)> {
        Vec::new()
    }

    fn members(&self) -> Vec<Members> {
        Vec::new()
    }
}

/// Sends increasing numbers to one node, one at a time, and records the acknowledgements.
struct Counter {
    node: usize,
    producer: u32,
    next_socket: u64,
    socket: Option<ClientSocket>,
    is_up: bool,
    waiting: bool,
    next: u32,
    send_at: Instant,
}

impl Client for Counter {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        match input {
            ClientInput::Connected { .. } => self.is_up = true,
            ClientInput::Down { .. } => {
                self.socket = None;
                self.is_up = false;
                self.waiting = false;
                self.send_at = now + Span::milliseconds(50);
            }
            ClientInput::Frame { frame, .. } => {
                self.waiting = false;
                let value = Value { producer: self.producer, number: number(&frame) as u32 };
                let send = history.send(Partition(self.node as u32), value, now);
                history.acknowledge(send, kauri_core::ids::Offset(0), now);
            }
            ClientInput::Heal => {}
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, _history: &mut History) {
        if now < self.send_at {
            return;
        }
        self.send_at = now + Span::milliseconds(20);
        match self.socket {
            None => {
                let socket = ClientSocket(self.next_socket);
                self.next_socket += 1;
                self.socket = Some(socket);
                effects.dials.push((socket, host(self.node)));
            }
            Some(socket) if self.is_up && !self.waiting => {
                self.waiting = true;
                self.next += 1;
                effects.sends.push((socket, frame(u64::from(self.next))));
            }
            Some(_) => {}
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        Some(self.send_at)
    }

    fn has_healed(&self, _history: &History) -> bool {
        true
    }

    fn stuck(&self, _history: &History) -> Vec<Partition> {
        Vec::new()
    }

    fn waits_for(&self, _history: &History) -> String {
        String::new()
    }
}

fn run<const SYNCS: bool>(seed: u64) -> Result<(u64, FaultEffects, History, World<Toy<SYNCS>>), Failure> {
    run_with::<SYNCS>(seed, "none")
}

/// `disk_faults` lists the enabled disk faults.
fn run_with<const SYNCS: bool>(
    seed: u64,
    disk_faults: &str,
) -> Result<(u64, FaultEffects, History, World<Toy<SYNCS>>), Failure> {
    let plan = Plan::draw_with(seed, &disk_faults.parse().expect("the swarm name is valid"));
    let nodes = plan.nodes.len();
    let counters = (0..plan.clients()).map(|client| {
        let counter = Counter {
            node: client % nodes,
            producer: client as u32,
            next_socket: 0,
            socket: None,
            is_up: false,
            waiting: false,
            next: 0,
            send_at: Instant::default(),
        };
        Box::new(counter) as Box<dyn Client>
    });
    let mut world =
        World::<Toy<SYNCS>>::new(plan.clone(), counters.collect(), Logger::root(slog::Discard, o!()), Trace::default());
    world.run_until(Instant::default() + plan.chaos + Span::seconds(20))?;
    Ok((world.digest(), world.fault_effects().clone(), world.history().clone(), world))
}

/// Counts how often a disk has a smaller number than its node acknowledged, at a start or at the end.
fn losses<const SYNCS: bool>(seed: u64) -> usize {
    ACKNOWLEDGED.take();
    let (_, _, history, world) = run::<SYNCS>(seed).expect("the run with the toy node succeeds");
    let mut acked: BTreeMap<u32, u32> = BTreeMap::new();
    for (send, _) in history.acknowledged() {
        let largest = acked.entry(send.partition.0).or_default();
        *largest = send.value.number.max(*largest);
    }
    let lost = acked.iter().filter(|(node, acked)| {
        let content = world.disk(**node as usize).content(FILE).expect("the file exists");
        largest(&content).0 < u64::from(**acked)
    });
    lost.count() + LOSSES.take()
}

#[test]
fn a_seed_repeats_exactly_and_others_differ() {
    for seed in 0..6 {
        let (first, fault_effects, history, _) = run::<true>(seed).unwrap();
        let (second, again, history_again, _) = run::<true>(seed).unwrap();
        assert_eq!(first, second, "seed {seed}");
        assert_eq!(fault_effects, again);
        assert_eq!(history, history_again);
        let (other, ..) = run::<true>(seed + 1000).unwrap();
        assert_ne!(first, other);
    }
}

#[test]
fn synced_writes_are_never_lost() {
    for seed in 0..30 {
        assert_eq!(losses::<true>(seed), 0, "seed {seed}");
    }
}

#[test]
fn acknowledging_before_sync_is_caught_within_a_few_seeds() {
    let found = (0..30).find(|seed| losses::<false>(*seed) > 0);
    assert!(found.is_some());
}

#[test]
fn every_fault_kind_has_an_effect_in_some_seed() {
    let mut fault_effects = FaultEffects::default();
    let mut acknowledged = 0;
    for seed in 0..40 {
        let (_, counted, history, _) = run::<true>(seed).unwrap();
        fault_effects.merge(&counted);
        acknowledged += history.acknowledged().count();
    }
    assert!(acknowledged > 40 * 500, "{acknowledged}");
    // Corruption, silent I/O faults and disk rollbacks must be enabled explicitly.
    for seed in 0..60 {
        let (_, counted, ..) = run_with::<true>(seed, DAMAGE).unwrap();
        fault_effects.merge(&counted);
    }
    // These faults cannot affect the toy core. `regressions.rs` covers the frequent ones with the real core.
    let unreachable = [
        // The toy core sends too little to fill a buffer or a window.
        FaultEffect::BufferFull,
        FaultEffect::CreditExhausted,
        // Only hand-written plans aim at messages.
        FaultEffect::Message,
        // The toy core writes single sectors to a preallocated file.
        FaultEffect::Reordered,
        FaultEffect::TornWrite,
        FaultEffect::SizeWithoutData,
        FaultEffect::DataWithoutSize,
        // The toy core creates one file, which never grows.
        FaultEffect::FullDisk,
        FaultEffect::DirectoryEntryLost,
        FaultEffect::NamesReordered,
        // The toy core has no Raft log, segments, replicas, snapshots or commands.
        FaultEffect::TwinRot,
        FaultEffect::HeadRot,
        FaultEffect::StateTransfer,
        FaultEffect::EntryRepaired,
        FaultEffect::Held,
        FaultEffect::Disaster,
        FaultEffect::Restore,
        FaultEffect::Diverged,
        FaultEffect::IncarnationBegan,
        // It has no tiered storage.
        FaultEffect::Store,
        // The toy cluster never changes its nodes or moves replicas.
        FaultEffect::LowDisk,
        FaultEffect::Reassigned,
        FaultEffect::Cancelled,
        FaultEffect::Unpinned,
        FaultEffect::Balanced,
        FaultEffect::TrafficBalanced,
        FaultEffect::FactorRestored,
        FaultEffect::Cordoned,
        FaultEffect::Maintenance,
        FaultEffect::Leaving,
        FaultEffect::Replaced,
        FaultEffect::BuildChanged,
        FaultEffect::LevelFinalized,
        FaultEffect::NodeJoined,
        FaultEffect::NodeRemoved,
    ];
    let idle: Vec<&str> = FaultEffect::ALL
        .iter()
        .filter(|effect| !unreachable.contains(effect) && fault_effects.of(**effect) == 0)
        .map(|effect| effect.name())
        .collect();
    assert!(idle.is_empty(), "these faults never had an effect: {idle:?}");
}
