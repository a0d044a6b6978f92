//! A few [`Peers`] connected in memory: virtual time, streams with latency that can be cut per direction, reset in
//! the middle of a frame, or lose and repeat frames; processes that are paused, killed and started again.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::Duration,
};

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, GroupId, LinkId, NodeId, ReplicaId, Uuid, WriteNumber},
    io::{Effects, Input},
    rng::Rng,
    time::{Monotonic, Now, Wall},
};
use raft::prelude::{Entry, Message, MessageType};

use crate::peer::{Envelope, Identity, NotSent, PeerEvent, Peers, frame::PREFIX_BYTES};

pub(super) const A: NodeId = NodeId(1);
pub(super) const B: NodeId = NodeId(2);
pub(super) const C: NodeId = NodeId(3);
pub(super) const CLUSTER: ClusterId = ClusterId(Uuid([7; 16]));

/// How connections to a dead process behave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KillMode {
    /// The host is up: it resets existing connections and refuses new ones.
    Refused,
    /// Existing connections are reset, and new ones time out.
    Reset,
    /// The host is down: all connections time out.
    Silent,
}

pub(super) struct Node {
    pub(super) peers: Peers,
    pub(super) identity: Identity,
    pub(super) durable: WriteNumber,
    /// Bytes that wait for its WAL.
    pub(super) backlog: usize,
    wall_offset: i64,
    inbox: Vec<Input>,
    asleep_until: Monotonic,
    /// Everything the node's peers reported, with the time.
    pub(super) events: Vec<(Monotonic, PeerEvent)>,
    pub(super) dials: usize,
    /// Frames sent, of both lanes.
    pub(super) frames: usize,
}

#[derive(Clone, Copy)]
struct Connection {
    from: NodeId,
    /// The dialler's boot number. Events for an earlier process are dropped.
    from_boot: BootNumber,
    to: NodeId,
    link: LinkId,
    /// The link's id at the receiving node, once that node has accepted the connection.
    accepted: Option<LinkId>,
    open: bool,
}

#[derive(Debug)]
enum NetworkEvent {
    Dial,
    /// The dialler learns that it was accepted.
    Accepted,
    Frame(Bytes),
    /// The dialler's socket took bytes.
    Written(usize),
    /// One end learns that the connection is gone.
    Gone {
        at_dialler: bool,
    },
}

pub(super) struct World {
    pub(super) now: Monotonic,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    dead: BTreeMap<NodeId, (Node, KillMode)>,
    connections: BTreeMap<u64, Connection>,
    heap: BinaryHeap<Reverse<(Monotonic, u64)>>,
    scheduled: BTreeMap<u64, (u64, NetworkEvent)>,
    counter: u64,
    /// Blocked directions. Frames in flight are delivered after healing.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    pub(super) latency: Duration,
    /// The percentages of frames that are lost, repeated, or followed by a reset.
    pub(super) lost: u64,
    pub(super) repeated: u64,
    pub(super) reset: u64,
    rng: Rng,
}

pub(super) fn at(milliseconds: u64) -> Monotonic {
    Monotonic(milliseconds * 1_000_000)
}

pub(super) fn identity(node: NodeId, boot: u64) -> Identity {
    Identity {
        address: format!("node-{node}:9192"),
        node,
        boot: BootNumber(boot),
        directory: DirectoryId(Uuid([node.0 as u8; 16])),
        cluster: Some(CLUSTER),
        newest_level: kauri_base::ids::FeatureLevel::ARTIFICIAL,
        configuration: 42,
        advertised: 0xad,
        rack: None,
    }
}

pub(super) fn addresses(nodes: &[NodeId]) -> BTreeMap<NodeId, String> {
    nodes.iter().map(|&node| (node, format!("node-{node}:9192"))).collect()
}

impl World {
    pub(super) fn new(nodes: &[NodeId]) -> Self {
        let mut world = Self::empty(1);
        for &node in nodes {
            world.start(identity(node, 1), nodes);
        }
        world
    }

    /// A world whose nodes are already connected.
    pub(super) fn connected(nodes: &[NodeId]) -> Self {
        let mut world = Self::new(nodes);
        world.run_for(1000);
        for &node in nodes {
            world.take_events(node);
        }
        world
    }

    pub(super) fn empty(seed: u64) -> Self {
        Self {
            now: at(1000),
            nodes: BTreeMap::new(),
            dead: BTreeMap::new(),
            connections: BTreeMap::new(),
            heap: BinaryHeap::new(),
            scheduled: BTreeMap::new(),
            counter: 0,
            cut: BTreeSet::new(),
            latency: Duration::from_micros(300),
            lost: 0,
            repeated: 0,
            reset: 0,
            rng: Rng::new(seed, NodeId(0), "world", 0),
        }
    }

    pub(super) fn start(&mut self, identity: Identity, peers: &[NodeId]) {
        self.start_with(identity, peers, WriteNumber(10));
    }

    pub(super) fn start_with(&mut self, identity: Identity, peers: &[NodeId], durable: WriteNumber) {
        let id = identity.node;
        let jitter = Rng::new(1, id, "dial", identity.boot.0);
        let mut node = Node {
            peers: Peers::new(identity.clone(), durable, jitter),
            identity,
            durable,
            backlog: 0,
            wall_offset: 0,
            inbox: Vec::new(),
            asleep_until: self.now,
            events: Vec::new(),
            dials: 0,
            frames: 0,
        };
        node.peers.set_peers(self.now_of(0), &addresses(peers));
        self.dead.remove(&id);
        self.nodes.insert(id, node);
        self.turn(id);
    }

    /// Starts a killed process again, with the next boot number.
    pub(super) fn restart(&mut self, node: NodeId, peers: &[NodeId]) {
        let (dead, _) = self.dead.remove(&node).expect("only a killed node restarts");
        let boot = BootNumber(dead.identity.boot.0 + 1);
        self.start_with(Identity { boot, ..dead.identity }, peers, dead.durable);
    }

    pub(super) fn kill(&mut self, node: NodeId, mode: KillMode) {
        let killed = self.nodes.remove(&node).expect("the node runs");
        self.dead.insert(node, (killed, mode));
        let of_node = |connection: &Connection| connection.open && (connection.from == node || connection.to == node);
        let mut links: Vec<u64> =
            self.connections.iter().filter(|(_, connection)| of_node(connection)).map(|(&id, _)| id).collect();
        for id in links.drain(..) {
            if mode != KillMode::Silent {
                self.reset_connection(id);
            }
        }
    }

    /// Resets one connection in both directions: frames in flight are lost.
    fn reset_connection(&mut self, id: u64) {
        self.connections.get_mut(&id).expect("the connection exists").open = false;
        self.scheduled.retain(|_, (of, network_event)| *of != id || matches!(network_event, NetworkEvent::Gone { .. }));
        self.schedule(id, NetworkEvent::Gone { at_dialler: true });
        self.schedule(id, NetworkEvent::Gone { at_dialler: false });
    }

    /// Resets the connections that one node dialled to another.
    pub(super) fn reset_dialled(&mut self, from: NodeId, to: NodeId) {
        let dialled = |connection: &Connection| connection.open && (connection.from, connection.to) == (from, to);
        let ids: Vec<u64> =
            self.connections.iter().filter(|(_, connection)| dialled(connection)).map(|(&id, _)| id).collect();
        for id in ids {
            self.reset_connection(id);
        }
    }

    /// Resets every connection between two nodes.
    pub(super) fn reset_between(&mut self, a: NodeId, b: NodeId) {
        self.reset_dialled(a, b);
        self.reset_dialled(b, a);
    }

    pub(super) fn pause(&mut self, node: NodeId, milliseconds: u64) {
        self.node(node).asleep_until = self.now + Duration::from_millis(milliseconds);
    }

    pub(super) fn set_wall(&mut self, node: NodeId, offset_ms: i64) {
        self.node(node).wall_offset = offset_ms;
    }

    pub(super) fn cut_both(&mut self, a: NodeId, b: NodeId) {
        self.cut.extend([(a, b), (b, a)]);
    }

    pub(super) fn node(&mut self, node: NodeId) -> &mut Node {
        self.nodes.get_mut(&node).expect("the node runs")
    }

    pub(super) fn now_of(&self, wall_offset: i64) -> Now {
        let wall = Wall(1_700_000_000_000 + (self.now.0 / 1_000_000) as i64 + wall_offset);
        Now { monotonic: self.now, wall }
    }

    pub(super) fn now_at(&self, node: NodeId) -> Now {
        self.now_of(self.nodes[&node].wall_offset)
    }

    pub(super) fn is_up(&self, from: NodeId, to: NodeId) -> bool {
        self.nodes[&from].peers.is_up(to)
    }

    pub(super) fn take_events(&mut self, node: NodeId) -> Vec<(Monotonic, PeerEvent)> {
        std::mem::take(&mut self.node(node).events)
    }

    /// Ups (true) and downs (false) that `node` reported about `other`, and when.
    pub(super) fn changes(&mut self, node: NodeId, other: NodeId) -> Vec<(Monotonic, bool)> {
        let liveness = |(when, event): (Monotonic, PeerEvent)| match event {
            PeerEvent::Up(up) if up == other => Some((when, true)),
            PeerEvent::Down(down) if down == other => Some((when, false)),
            PeerEvent::Up(_)
            | PeerEvent::Down(_)
            | PeerEvent::Unreachable(_)
            | PeerEvent::Hello { .. }
            | PeerEvent::Raft { .. }
            | PeerEvent::Control { .. }
            | PeerEvent::Level(_)
            | PeerEvent::IdInUse { .. }
            | PeerEvent::Rejected { .. } => None,
        };
        self.take_events(node).into_iter().filter_map(liveness).collect()
    }

    /// Indexes of the Raft messages that arrived at a node.
    pub(super) fn messages(&mut self, node: NodeId) -> Vec<u64> {
        let message = |(_, event)| match event {
            PeerEvent::Raft { message, .. } => Some(message.index),
            PeerEvent::Up(_)
            | PeerEvent::Down(_)
            | PeerEvent::Unreachable(_)
            | PeerEvent::Hello { .. }
            | PeerEvent::Control { .. }
            | PeerEvent::Level(_)
            | PeerEvent::IdInUse { .. }
            | PeerEvent::Rejected { .. } => None,
        };
        self.take_events(node).into_iter().filter_map(message).collect()
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, group: u64, message: Message) -> Result<(), NotSent> {
        let now = self.now_at(from);
        self.node(from).peers.send_raft(now, to, envelope(group), message)
    }

    /// One turn of a node: everything in its inbox, then its effects.
    pub(super) fn turn(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.asleep_until > self.now {
            return;
        }
        let wall = Wall(1_700_000_000_000 + (self.now.0 / 1_000_000) as i64 + node.wall_offset);
        let now = Now { monotonic: self.now, wall };
        for input in std::mem::take(&mut node.inbox) {
            assert!(node.peers.handle(now, &input).is_some(), "Peers handles every link input");
        }
        let (mut effects, mut events) = (Effects::default(), Vec::new());
        node.peers.poll(now, node.backlog, &mut effects, &mut events);
        assert!(node.peers.next_deadline().is_none_or(|next| next > self.now), "a poll leaves nothing that is due");
        node.events.extend(events.into_iter().map(|event| (self.now, event)));
        self.run_effects(id, effects);
    }

    fn run_effects(&mut self, id: NodeId, effects: Effects) {
        let boot = self.nodes[&id].identity.boot;
        for dial in effects.peer_dials {
            let to = dial.node.expect("no node of this world has seeds");
            assert_eq!(dial.address, format!("node-{to}:9192"));
            self.counter += 1;
            let connection = Connection { from: id, from_boot: boot, to, link: dial.link, accepted: None, open: true };
            self.connections.insert(self.counter, connection);
            self.node(id).dials += 1;
            self.schedule(self.counter, NetworkEvent::Dial);
        }
        for send in effects.peer_sends {
            let connection = self.connection_of(id, send.link).expect("frames are sent on existing links");
            let mut bytes: Bytes = send.slices.concat().into();
            let total = bytes.len();
            while !bytes.is_empty() {
                let prefix = bytes.split_to(PREFIX_BYTES);
                let frame = bytes.split_to(u32::from_be_bytes(prefix[..].try_into().unwrap()) as usize);
                self.node(id).frames += 1;
                self.launch(connection, frame);
            }
            self.schedule(connection, NetworkEvent::Written(total));
        }
        for link in effects.peer_closes {
            let Some(connection) = self.connection_of(id, link) else { continue };
            let at_dialler = self.connections[&connection].from != id;
            self.connections.get_mut(&connection).expect("the connection exists").open = false;
            self.schedule(connection, NetworkEvent::Gone { at_dialler });
        }
    }

    fn launch(&mut self, connection: u64, frame: Bytes) {
        if !self.connections[&connection].open {
            return;
        }
        let fate = self.rng.below(100);
        if fate < self.lost {
            return;
        }
        if fate < self.lost + self.repeated {
            self.schedule(connection, NetworkEvent::Frame(frame.clone()));
        }
        self.schedule(connection, NetworkEvent::Frame(frame));
        if (100 - self.reset..100).contains(&fate) {
            self.reset_connection(connection);
        }
    }

    /// Finds a connection by its link id at `node`.
    fn connection_of(&self, node: NodeId, link: LinkId) -> Option<u64> {
        let named = |connection: &Connection| {
            (connection.from == node && connection.link == link)
                || (connection.to == node && connection.accepted == Some(link))
        };
        // Link ids start again with each process, so take the newest connection.
        self.connections.iter().rev().find(|(_, connection)| named(connection)).map(|(&id, _)| id)
    }

    fn schedule(&mut self, connection: u64, network_event: NetworkEvent) {
        self.counter += 1;
        self.scheduled.insert(self.counter, (connection, network_event));
        self.heap.push(Reverse((self.now + self.latency, self.counter)));
    }

    pub(super) fn run_for(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        loop {
            let due = |node: &Node| node.peers.next_deadline().map(|next| next.max(node.asleep_until));
            let wake = self.nodes.iter().filter_map(|(&id, node)| due(node).map(|next| (next, id))).min();
            let next = self.heap.peek().map(|&Reverse((when, _))| when);
            match (wake, next) {
                (Some((when, id)), next) if next.is_none_or(|next| when < next) && when <= end => {
                    self.now = self.now.max(when);
                    self.turn(id);
                }
                (_, Some(when)) if when <= end => {
                    self.now = self.now.max(when);
                    let Reverse((_, number)) = self.heap.pop().expect("the event queue is not empty");
                    if let Some((connection, network_event)) = self.scheduled.remove(&number) {
                        self.dispatch(connection, network_event);
                    }
                }
                _ => break,
            }
        }
        self.now = end;
    }

    /// Gives an input to a process, now or when it wakes.
    fn deliver(&mut self, node: NodeId, input: Input) {
        self.node(node).inbox.push(input);
        self.turn(node);
    }

    fn dispatch(&mut self, id: u64, network_event: NetworkEvent) {
        let connection = self.connections[&id];
        let Connection { from, to, link, accepted, open, .. } = connection;
        let dialler_lives = self.nodes.get(&from).is_some_and(|node| node.identity.boot == connection.from_boot);
        let towards_dialler = matches!(
            network_event,
            NetworkEvent::Accepted | NetworkEvent::Written(_) | NetworkEvent::Gone { at_dialler: true }
        );
        let path = if towards_dialler { (to, from) } else { (from, to) };
        let held =
            self.cut.contains(&path) || (matches!(network_event, NetworkEvent::Dial) && self.cut.contains(&(to, from)));
        if held && !matches!(network_event, NetworkEvent::Written(_)) {
            // The transport retransmits until the path heals.
            self.counter += 1;
            self.scheduled.insert(self.counter, (id, network_event));
            self.heap.push(Reverse((self.now + Duration::from_millis(50), self.counter)));
            return;
        }
        match network_event {
            NetworkEvent::Dial if !open => {}
            NetworkEvent::Dial if self.nodes.contains_key(&to) => {
                self.counter += 1;
                let accepted = LinkId(self.counter);
                self.connections.get_mut(&id).expect("the connection exists").accepted = Some(accepted);
                self.deliver(to, Input::LinkAccepted { link: accepted });
                self.schedule(id, NetworkEvent::Accepted);
            }
            NetworkEvent::Accepted if open && dialler_lives => self.deliver(from, Input::LinkUp { link }),
            NetworkEvent::Accepted => {}
            NetworkEvent::Dial => {
                let refused = self.dead.get(&to).is_none_or(|(_, mode)| *mode == KillMode::Refused);
                if refused && dialler_lives {
                    self.connections.get_mut(&id).expect("the connection exists").open = false;
                    self.deliver(from, Input::LinkDown { link });
                }
            }
            NetworkEvent::Frame(frame) => {
                if let Some(link) = accepted.filter(|_| self.nodes.contains_key(&to)) {
                    self.deliver(to, Input::LinkFrame { link, frame });
                }
            }
            NetworkEvent::Written(bytes) if open && dialler_lives => {
                self.deliver(from, Input::LinkWritten { link, bytes });
            }
            NetworkEvent::Written(_) => {}
            NetworkEvent::Gone { at_dialler: true } if dialler_lives => self.deliver(from, Input::LinkDown { link }),
            NetworkEvent::Gone { at_dialler: true } => {}
            NetworkEvent::Gone { at_dialler: false } => {
                if let Some(link) = accepted.filter(|_| self.nodes.contains_key(&to)) {
                    self.deliver(to, Input::LinkDown { link });
                }
            }
        }
    }
}

pub(super) fn envelope(group: u64) -> Envelope {
    Envelope { group: GroupId(group), from: ReplicaId(1), to: ReplicaId(2) }
}

pub(super) fn heartbeat(index: u64) -> Message {
    Message { msg_type: MessageType::MsgHeartbeat as i32, from: 1, to: 2, index, ..Message::default() }
}

pub(super) fn append(index: u64, payload_bytes: usize) -> Message {
    let data = Bytes::from(vec![index as u8; payload_bytes]);
    let entry = Entry { term: 1, index: index + 1, data, ..Entry::default() };
    Message {
        msg_type: MessageType::MsgAppend as i32,
        from: 1,
        to: 2,
        index,
        entries: vec![entry],
        ..Message::default()
    }
}
