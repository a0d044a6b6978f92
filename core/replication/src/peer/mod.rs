//! Everything between two nodes below Raft: links, frames, lanes, windows, failure detection.
//!
//! A shard uses [`Peers`]: it passes link events and outgoing messages in, and gets effects and [`PeerEvent`]s.
//! Invariants: a message is delivered only if its checksum is valid, it is addressed to this node, and it comes from
//! the newest process of a member or guest. Messages beyond a limit are dropped, because Raft retransmits.
//!
//! Does not know Raft groups beyond their ids, nor what control messages mean.

pub mod campaign;
mod clock;
pub mod detector;
mod duplicates;
pub mod frame;
mod guests;
mod links;
mod receive;
pub mod section;
mod window;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, GroupId, LinkId, NodeId, WriteNumber},
    io::{Effects, Input, PeerDial, PeerSend, Urgency},
    limits,
    rng::Rng,
    time::{Monotonic, Now, Timeouts, Wall, earliest},
};
use raft::prelude::{Message, MessageType};

use self::{
    clock::ClockSample,
    detector::{Detector, LinkChange, LivenessChange},
    frame::{Header, Lane, Received},
    guests::PeerRole,
    links::{Incoming, LinkIds, LinkTimeout, Outgoing},
    section::RaftSection,
    window::{Backlog, SendWindow},
};
pub use self::{
    receive::Rejection,
    section::{ControlKind, Envelope, Hello, MessageSummary, WalPosition},
};

#[cfg(test)]
mod tests;

/// After this many received bytes an acknowledgement is sent at once, and not with the next ping.
const ACKNOWLEDGE_BYTES: usize = limits::PEER_GROUP_WINDOW_BYTES / 4;

/// The identity that this node presents to its peers.
#[derive(Clone, Debug)]
pub struct Identity {
    pub node: NodeId,
    /// The boot number of this process. It is durable before any peer learns it.
    pub boot: BootNumber,
    /// The id of the data directory. It is durable before any peer learns it.
    pub directory: DirectoryId,
    /// None until the cluster is formed.
    pub cluster: Option<ClusterId>,
    /// The highest feature level that this build supports. Frames of a higher level are refused.
    pub newest_level: FeatureLevel,
    /// See [`Hello::configuration`].
    pub configuration: u64,
    /// `host:port` where peers reach this node.
    pub address: String,
    /// See [`Hello::advertised`].
    pub advertised: u64,
    pub rack: Option<String>,
}

/// An event that [`Peers`] reports to the shard.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are Raft messages, and a box would allocate for each")]
pub enum PeerEvent {
    /// The peer is reachable in both directions.
    Up(NodeId),
    /// The peer is unreachable, or has restarted.
    Down(NodeId),
    /// A link to the peer was lost with its messages, so leaders must probe its replicas (`report_unreachable`).
    Unreachable(NodeId),
    /// A peer opened its Raft lane. `boot` and `cluster` are the peer's; its hello may differ from an earlier one.
    Hello {
        from: NodeId,
        boot: BootNumber,
        cluster: Option<ClusterId>,
        hello: Hello,
    },
    /// A message of another node's replica. Sender and cluster are checked; group, replicas and contents are not.
    Raft {
        from: NodeId,
        envelope: Envelope,
        message: Message,
    },
    Control {
        from: NodeId,
        kind: ControlKind,
        bytes: Bytes,
    },
    /// A peer sent a frame at a higher feature level than this node uses, so the cluster has finalized that level. This
    /// event precedes the frame's other events.
    Level(FeatureLevel),
    /// A seed says that a member has this node's id, at this peer address.
    IdInUse {
        address: String,
    },
    /// A link was closed because of a received frame. With [`Rejection::PositionLost`], the local disk is at fault.
    Rejected {
        link: LinkId,
        from: Option<NodeId>,
        reason: Rejection,
    },
}

/// Why a message was dropped. Raft retransmits; the caller may report the replica unreachable, so the leader probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSent {
    #[error("no such peer is configured")]
    UnknownNode,
    #[error("the lane has no established link")]
    NoLink,
    #[error("too much is under way to the peer")]
    WindowFull,
    #[error("the message is larger than any frame")]
    TooLarge,
}

/// Links to all other nodes.
#[derive(Debug)]
pub struct Peers {
    own: Identity,
    /// See [`Hello::process`].
    process: u64,
    durable: WriteNumber,
    level: FeatureLevel,
    detector: Detector,
    peers: BTreeMap<NodeId, Peer>,
    /// Addresses that override those in registrations and hellos. `None`: no guests are admitted.
    configured: Option<BTreeMap<NodeId, String>>,
    /// See [`Peers::set_hosts`].
    hosts: BTreeMap<NodeId, NodeId>,
    /// The data directories of removed nodes.
    removed: BTreeSet<DirectoryId>,
    /// The metadata lists this node with its current data directory.
    is_registered: bool,
    refusals: Vec<duplicates::Refusal>,
    /// Links that peers dialled.
    incoming: BTreeMap<LinkId, Incoming>,
    ids: LinkIds,
    jitter: Rng,
    backlog: Backlog,
    closes: Vec<LinkId>,
    /// The last wall time that a majority agreed on, with the local monotonic time then.
    agreed: Option<(Monotonic, Wall)>,
    /// Collected since the last poll.
    events: Vec<PeerEvent>,
    /// Set when a poll leaves no work, and cleared by any later event.
    idle: Option<Idle>,
}

/// Nothing is to be done before `until`, unless something happens.
#[derive(Clone, Copy, Debug)]
struct Idle {
    until: Option<Monotonic>,
}

#[derive(Debug)]
struct Peer {
    address: String,
    /// The address comes from the peer's own hello.
    has_hello_address: bool,
    /// The address of a member in the metadata. The configuration or a hello may override it in `address`.
    registered_address: String,
    role: PeerRole,
    outgoing: [Outgoing; 2],
    window: SendWindow,
    /// Per lane the newest link that the peer dialled.
    incoming: [Option<LinkId>; 2],
    /// Bytes received since the last acknowledgement to the peer.
    unacknowledged: usize,
    /// The next poll sends a ping, even if none is due.
    ping_now: bool,
    clock: Option<ClockSample>,
    /// Since when connections to the peer's address have been refused.
    refuses_since: Option<Monotonic>,
    /// The data directory in the peer's last hello, and the highest durable WAL position reported for that directory.
    seen: Option<WalPosition>,
    /// The process id in the peer's last hello.
    process: Option<u64>,
    /// The peer's process has echoed a ping, so it runs at the dialled address and is not a clone running elsewhere.
    has_echoed: bool,
    /// The peer's directory in the metadata. `replaced` holds its earlier ones.
    registered: Option<DirectoryId>,
    replaced: BTreeSet<DirectoryId>,
}

impl Peer {
    fn new(now: Monotonic, address: String, role: PeerRole) -> Self {
        Self {
            address,
            has_hello_address: false,
            registered_address: String::new(),
            role,
            outgoing: [Outgoing::new(now), Outgoing::new(now)],
            window: SendWindow::default(),
            incoming: [None; 2],
            unacknowledged: 0,
            ping_now: false,
            clock: None,
            refuses_since: None,
            seen: None,
            process: None,
            has_echoed: false,
            registered: None,
            replaced: BTreeSet::new(),
        }
    }

    fn lane_of(&self, link: LinkId) -> Option<Lane> {
        Lane::ALL.into_iter().find(|lane| self.outgoing[lane.index()].link() == Some(link))
    }
}

impl Peers {
    /// `durable` is the end of this node's recovered WAL. `jitter` is a random stream that nothing else uses.
    pub fn new(own: Identity, durable: WriteNumber, mut jitter: Rng) -> Self {
        Self {
            detector: Detector::new(own.boot),
            own,
            process: jitter.next_u64(),
            durable,
            level: FeatureLevel::FIRST,
            peers: BTreeMap::new(),
            configured: None,
            hosts: BTreeMap::new(),
            removed: BTreeSet::new(),
            is_registered: false,
            refusals: Vec::new(),
            incoming: BTreeMap::new(),
            ids: LinkIds::default(),
            jitter,
            backlog: Backlog::default(),
            closes: Vec::new(),
            agreed: None,
            events: Vec::new(),
            idle: None,
        }
    }

    /// Replaces the failure detector's default timeouts. Call before any peer is added.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) {
        self.detector.set_timeouts(timeouts);
    }

    /// The members of the cluster and their addresses (`host:port`) from now on; this node itself may be among them.
    /// Links to a member that is no longer named or has moved are closed.
    pub fn set_peers(&mut self, now: Now, addresses: &BTreeMap<NodeId, String>) {
        let now = now.monotonic;
        self.remove_peers(now, |node, peer| peer.role == PeerRole::Member && !addresses.contains_key(&node));
        let own = self.own.node;
        for (&node, registered) in addresses.iter().filter(|&(&node, _)| node != own) {
            let address = self.configured_address(node).unwrap_or(registered).clone();
            let peer = self.peers.entry(node).or_insert_with(|| Peer::new(now, address.clone(), PeerRole::Member));
            peer.role = PeerRole::Member;
            peer.registered_address.clone_from(registered);
            if !peer.has_hello_address {
                self.set_address(now, node, address);
            }
        }
        self.peers_changed(now);
    }

    fn set_address(&mut self, now: Monotonic, node: NodeId, address: String) {
        let peer = self.peers.get_mut(&node).expect("addresses are set only for known peers");
        if peer.address != address {
            peer.address = address;
            for lane in Lane::ALL {
                self.renew_lane(now, node, lane);
            }
        }
    }

    fn remove_peers(&mut self, now: Monotonic, is_gone: impl Fn(NodeId, &Peer) -> bool) {
        let gone: Vec<NodeId> =
            self.peers.iter().filter(|(node, peer)| is_gone(**node, peer)).map(|(node, _)| *node).collect();
        for node in &gone {
            let peer = self.peers.remove(node).expect("the node to remove is a peer");
            self.closes.extend(peer.outgoing.iter().filter_map(Outgoing::link));
            self.closes.extend(peer.incoming.iter().flatten());
            for link in peer.incoming.iter().flatten() {
                self.incoming.remove(link);
            }
            if self.detector.is_up(*node) {
                self.events.push(PeerEvent::Down(*node));
            }
        }
        if !gone.is_empty() {
            self.peers_changed(now);
        }
    }

    fn peers_changed(&mut self, now: Monotonic) {
        self.idle = None;
        let nodes = self.peers.iter().filter(|(_, peer)| peer.role != PeerRole::Seed);
        self.detector.set_peers(now, nodes.map(|(node, _)| *node));
    }

    /// The other members, and the guests that are up.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + Clone {
        let others =
            self.peers.iter().filter(|(node, peer)| peer.role == PeerRole::Member || self.detector.is_up(**node));
        others.map(|(node, _)| *node)
    }

    /// Sets the data directories of removed nodes. Links from a node that runs on one of them are refused.
    pub fn set_removed(&mut self, directories: impl IntoIterator<Item = DirectoryId>) {
        self.removed = directories.into_iter().collect();
    }

    /// Sets each node's current and replaced data directories from the metadata. Links from the latter are rejected.
    pub fn set_directories(
        &mut self,
        now: Now,
        directories: impl IntoIterator<Item = (NodeId, DirectoryId, BTreeSet<DirectoryId>)>,
    ) {
        self.idle = None;
        for (node, registered, replaced) in directories {
            self.is_registered |= (node, registered) == (self.own.node, self.own.directory);
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            peer.registered = Some(registered);
            peer.replaced = replaced;
            let Some(seen) = peer.seen.filter(|seen| peer.replaced.contains(&seen.directory)) else { continue };
            for link in peer.incoming.into_iter().flatten() {
                self.reject(now.monotonic, link, Some(node), Rejection::ReplacedDirectory(seen.directory));
            }
        }
    }

    /// Panics unless the counters equal what they count, and every link that a peer has is known.
    pub fn assert_invariants(&self) {
        for peer in self.peers.values() {
            peer.window.assert_invariants();
            let is_open = |link: &LinkId| self.incoming.contains_key(link);
            assert!(peer.incoming.iter().flatten().all(is_open), "a peer's incoming links are open");
        }
    }

    /// The cluster is formed or joined: frames carry its id from now on.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        assert!(self.own.cluster.is_none_or(|known| known == cluster), "a node's cluster id never changes");
        self.own.cluster = Some(cluster);
    }

    /// Raises the feature level of outgoing frames to at least `level`.
    pub fn raise_level(&mut self, level: FeatureLevel) {
        self.level = self.level.max(level);
    }

    /// This node's WAL is durable up to here.
    pub fn set_durable(&mut self, durable: WriteNumber) {
        self.durable = self.durable.max(durable);
    }

    /// Handles a link input, and returns whether a poll must follow. `None` for other inputs.
    pub fn handle(&mut self, now: Now, input: &Input) -> Option<Urgency> {
        match input {
            Input::LinkUp { link } => self.link_up(now, *link),
            Input::LinkAccepted { link } => self.link_accepted(now, *link),
            Input::LinkFrame { link, frame } => {
                let made_room = self.link_frame(now, *link, frame.clone());
                return Some(self.settle(now.monotonic, *link, made_room));
            }
            Input::LinkWritten { link, bytes } => return Some(self.link_written(*link, *bytes)),
            Input::LinkDown { link } => self.link_down(now, *link),
            Input::ClientConnected { .. }
            | Input::Verified { .. }
            | Input::ClientFrame { .. }
            | Input::ClientCredit { .. }
            | Input::ClientWritten { .. }
            | Input::ClientClosed { .. }
            | Input::Disk { .. }
            | Input::JobDone { .. }
            | Input::Store { .. }
            | Input::DiskSpace(_)
            | Input::ShardLoad(_)
            | Input::Shutdown => return None,
        }
        self.idle = None;
        Some(Urgency::Now)
    }

    /// Whether a frame that was received on `link` needs a poll. A plain ping only postpones deadlines, so the known
    /// one can stay. Looking at all peers here would make the cost of an idle node grow with the square of their
    /// number.
    fn settle(&mut self, now: Monotonic, link: LinkId, made_room: bool) -> Urgency {
        let sender = match self.incoming.get(&link) {
            Some(Incoming::Open(open)) => self.peers.get(&open.node),
            Some(Incoming::Fresh { .. } | Incoming::Refused { .. }) | None => None,
        };
        let is_plain = !made_room
            && self.events.is_empty()
            && self.closes.is_empty()
            && !self.detector.has_changes()
            && self.idle.is_some_and(|Idle { until }| until.is_some_and(|until| until > now))
            && sender.is_some_and(|peer| !peer.ping_now && peer.unacknowledged < ACKNOWLEDGE_BYTES);
        self.idle = self.idle.filter(|_| is_plain);
        if is_plain { Urgency::CanWait } else { Urgency::Now }
    }

    /// Sends pings that are almost due on this tick, so that they need no timer wake-up of their own.
    pub fn tick(&mut self, now: Now) {
        self.expire_guests(now.monotonic);
        for peer in self.peers.values_mut() {
            if peer.outgoing[Lane::Raft.index()].ping_due_soon(now.monotonic) {
                peer.ping_now = true;
                self.idle = None;
            }
        }
    }

    /// Queues a Raft message for a replica on another node; it leaves with the next poll.
    ///
    /// # Panics
    /// If `to` is this node, or message and envelope name different replicas.
    pub fn send_raft(&mut self, now: Now, to: NodeId, envelope: Envelope, message: Message) -> Result<(), NotSent> {
        assert!(to != self.own.node, "a node sends no peer messages to itself");
        let peer = self.peers.get_mut(&to).ok_or(NotSent::UnknownNode)?;
        self.idle = None;
        let append = message.msg_type == MessageType::MsgAppend as i32;
        let section = RaftSection::new(envelope, message).ok_or(NotSent::TooLarge)?;
        // Stay behind the group's appends on the bulk lane: the follower would reject an append that overtakes them.
        let large = section.payload_bytes() > limit!(RaftLane, limits::RAFT_LANE_PAYLOAD_BYTES_MAX);
        let follows = append && peer.window.holds(Lane::Bulk, envelope.group);
        let lane = if large || follows { Lane::Bulk } else { Lane::Raft };
        let group = append.then_some(envelope.group);
        peer.queue(now.monotonic, lane, group, section.bytes(), |frame| section.encode(frame))
    }

    /// Queues a control message for the next poll. Large ones take the bulk lane, so smaller ones may overtake them.
    ///
    /// # Panics
    /// If `to` is this node.
    pub fn send_control(&mut self, now: Now, to: NodeId, kind: ControlKind, bytes: Bytes) -> Result<(), NotSent> {
        self.send_control_parts(now, to, kind, vec![bytes])
    }

    /// Like [`Peers::send_control`], with the message in parts that are not copied.
    ///
    /// # Panics
    /// If `to` is this node.
    pub fn send_control_parts(
        &mut self,
        now: Now,
        to: NodeId,
        kind: ControlKind,
        parts: Vec<Bytes>,
    ) -> Result<(), NotSent> {
        assert!(to != self.own.node, "a node sends no peer messages to itself");
        let peer = self.peers.get_mut(&to).ok_or(NotSent::UnknownNode)?;
        self.idle = None;
        let bytes = parts.iter().map(Bytes::len).sum();
        let length = section::control_bytes(bytes);
        if length > section::SECTION_BYTES_MAX {
            return Err(NotSent::TooLarge);
        }
        let lane = if bytes > limits::RAFT_LANE_PAYLOAD_BYTES_MAX { Lane::Bulk } else { Lane::Raft };
        peer.queue(now.monotonic, lane, None, length, |frame| section::encode_control(kind, parts, frame))
    }

    /// Does [`Peers::poll_events`], and moves queued frames to `effects`. Call it once, at the end of a turn, so that
    /// each link is written once.
    pub fn poll(&mut self, now: Now, backlog: usize, effects: &mut Effects, events: &mut Vec<PeerEvent>) {
        self.poll_events(now, backlog, events);
        if self.idle.is_none() {
            self.flush(now, effects);
            self.idle = Some(Idle { until: self.find_deadline() });
        }
    }

    /// Moves pending events to `events`, liveness changes first. May be called several times in a turn. `backlog` is
    /// the bytes that wait for the WAL: above [`limits::PEER_BACKLOG_BYTES_MAX`], incoming appends are dropped.
    pub fn poll_events(&mut self, now: Now, backlog: usize, events: &mut Vec<PeerEvent>) {
        self.backlog.on_delivered(backlog);
        // Fast path: most turns have no work for the peers.
        let moved = self.detector.pass(now.monotonic);
        if let Some(Idle { until }) = self.idle
            && !moved
            && until.is_none_or(|until| until > now.monotonic)
        {
            return;
        }
        self.idle = None;
        self.close_timed_out_links(now.monotonic);
        let changes: Vec<LivenessChange> = self.detector.poll(now.monotonic).collect();
        for liveness in changes {
            match liveness {
                LivenessChange::Up(node) => events.push(PeerEvent::Up(node)),
                LivenessChange::Down(node) => {
                    events.push(PeerEvent::Down(node));
                    // Redial, because an old connection may stay silent long after a network partition has healed.
                    for lane in Lane::ALL {
                        if self.peers[&node].outgoing[lane.index()].established().is_some() {
                            self.renew_lane(now.monotonic, node, lane);
                        }
                    }
                }
            }
        }
        events.append(&mut self.events);
    }

    /// When [`Peers::poll`] has to be called if nothing else happens.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        match self.idle {
            Some(Idle { until }) => until,
            None => self.find_deadline(),
        }
    }

    fn find_deadline(&self) -> Option<Monotonic> {
        let mut next = self.detector.next_deadline();
        for (&node, peer) in &self.peers {
            let down = !self.detector.is_up(node);
            for lane in Lane::ALL {
                next = earliest(next, peer.outgoing[lane.index()].deadline(lane, down));
            }
        }
        for incoming in self.incoming.values() {
            match incoming {
                Incoming::Fresh { deadline } | Incoming::Refused { deadline } => next = earliest(next, Some(*deadline)),
                Incoming::Open(_) => {}
            }
        }
        next
    }

    /// Whether the node is reachable in both directions. True for the local node.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.own.node || self.detector.is_up(node)
    }

    /// Whether the node is up and runs with this data directory.
    pub fn is_up_with(&self, node: NodeId, directory: DirectoryId) -> bool {
        let runs_with = if node == self.own.node {
            Some(self.own.directory)
        } else {
            self.position_of(node).map(|seen| seen.directory)
        };
        self.is_up(node) && runs_with == Some(directory)
    }

    /// Whether the node is up and the Raft lane to it is established. This notices a dead process before the failure
    /// detector does. True for the local node.
    pub fn is_connected(&self, node: NodeId) -> bool {
        node == self.own.node
            || self.is_up(node)
                && self.peers.get(&node).is_some_and(|peer| peer.outgoing[Lane::Raft.index()].is_established())
    }

    /// Since when every connection to the node was refused, so nothing runs at its address. Timeouts do not count,
    /// because the local node may be cut off.
    pub fn refuses_since(&self, node: NodeId) -> Option<Monotonic> {
        self.peers.get(&node).and_then(|peer| peer.refuses_since)
    }

    /// Where this node dials the peer.
    pub fn address_of(&self, node: NodeId) -> Option<&str> {
        self.peers.get(&node).map(|peer| peer.address.as_str())
    }

    /// The newest known boot number of a node, which may be the local one.
    pub fn boot_of(&self, node: NodeId) -> Option<BootNumber> {
        if node == self.own.node { Some(self.own.boot) } else { self.detector.boot_of(node) }
    }

    /// A peer's current directory, and the highest durable WAL position that it has reported.
    pub fn position_of(&self, node: NodeId) -> Option<WalPosition> {
        self.peers.get(&node).and_then(|peer| peer.seen)
    }

    fn link_up(&mut self, now: Now, link: LinkId) {
        let Some((node, lane)) = self.dialled(link) else { return };
        let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
        let outgoing = &mut peer.outgoing[lane.index()];
        if !outgoing.is_dialling(link) {
            return;
        }
        outgoing.up(now.monotonic, link);
        peer.refuses_since = None;
        let hello = Hello {
            directory: self.own.directory,
            process: self.process,
            link,
            configuration: self.own.configuration,
            address: self.own.address.clone(),
            advertised: self.own.advertised,
            rack: self.own.rack.clone(),
            empty: self.own.cluster.is_none(),
            seen: peer.seen,
        };
        // The hello gets its own frame, because a receiver limits the size of a link's first frame.
        let (frame, _) = outgoing.frame_for(0);
        hello.encode(frame);
        assert!(frame.bytes() <= limits::PEER_HELLO_BYTES_MAX, "a hello fits into PEER_HELLO_BYTES_MAX");
        outgoing.complete();
    }

    /// Records bytes that the socket accepted. A poll is needed only if the link's queue was full.
    fn link_written(&mut self, link: LinkId, bytes: usize) -> Urgency {
        let Some((node, lane)) = self.dialled(link) else { return Urgency::CanWait };
        let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
        let outgoing = &mut peer.outgoing[lane.index()];
        let was_full = outgoing.queued_bytes() >= limits::RAFT_LANE_UNSENT_BYTES_MAX;
        outgoing.written(bytes);
        if was_full { Urgency::Now } else { Urgency::CanWait }
    }

    fn link_down(&mut self, now: Now, link: LinkId) {
        if LinkIds::is_dialled(link) {
            if let Some((node, lane)) = self.dialled(link) {
                let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
                if peer.outgoing[lane.index()].is_dialling(link) {
                    peer.refuses_since.get_or_insert(now.monotonic);
                }
                self.dialled_link_lost(now.monotonic, node, lane);
            }
        } else if let Some(incoming) = self.incoming.remove(&link) {
            self.incoming_link_lost(now.monotonic, link, &incoming);
        }
    }

    fn dialled(&self, link: LinkId) -> Option<(NodeId, Lane)> {
        self.peers.iter().find_map(|(&node, peer)| peer.lane_of(link).map(|lane| (node, lane)))
    }

    /// The link of a lane is gone, or the attempt to dial it failed.
    fn dialled_link_lost(&mut self, now: Monotonic, node: NodeId, lane: Lane) {
        let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
        let outgoing = &mut peer.outgoing[lane.index()];
        let established = outgoing.established().is_some();
        outgoing.lost(now, &mut self.jitter);
        peer.window.link_lost(lane);
        if peer.role == PeerRole::Seed {
            return;
        }
        let change = if established { LinkChange::Lost } else { LinkChange::DialFailed };
        if established {
            self.events.push(PeerEvent::Unreachable(node));
        }
        match lane {
            Lane::Raft => self.detector.handle_link(now, node, change),
            // Failure detection uses only the Raft lane: a stuck transfer does not mean that the node is dead.
            Lane::Bulk => {}
        }
    }

    /// A link that a peer dialled is gone; it was taken out of the table already.
    fn incoming_link_lost(&mut self, now: Monotonic, link: LinkId, incoming: &Incoming) {
        let Incoming::Open(open) = incoming else { return };
        let Some(peer) = self.peers.get_mut(&open.node) else { return };
        let newest = &mut peer.incoming[open.lane.index()];
        // The loss of a link that was already replaced is ignored.
        if *newest == Some(link) {
            *newest = None;
            if open.lane == Lane::Raft {
                self.detector.handle_link(now, open.node, LinkChange::Lost);
                peer.ping_now = true;
            }
        }
    }

    /// Closes the link that we dialled to a node for a lane, and dials again at once.
    fn renew_lane(&mut self, now: Monotonic, node: NodeId, lane: Lane) {
        let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
        let outgoing = &mut peer.outgoing[lane.index()];
        if outgoing.established().is_some() {
            self.events.push(PeerEvent::Unreachable(node));
        }
        self.closes.extend(outgoing.renew(now));
        peer.window.link_lost(lane);
    }

    /// Closes links that have timed out.
    fn close_timed_out_links(&mut self, now: Monotonic) {
        let mut timed_out = Vec::new();
        for (&node, peer) in &self.peers {
            let down = !self.detector.is_up(node);
            for lane in Lane::ALL {
                match peer.outgoing[lane.index()].timeout_kind(now, lane, down) {
                    LinkTimeout::No => {}
                    reason @ (LinkTimeout::DialTimeout | LinkTimeout::Silent) => timed_out.push((node, lane, reason)),
                }
            }
        }
        for (node, lane, reason) in timed_out {
            match reason {
                LinkTimeout::No => {}
                LinkTimeout::DialTimeout => {
                    let peer = self.peers.get_mut(&node).expect("the node of a link is a peer");
                    peer.refuses_since = None;
                    self.closes.extend(peer.outgoing[lane.index()].link());
                    self.dialled_link_lost(now, node, lane);
                }
                LinkTimeout::Silent => self.renew_lane(now, node, lane),
            }
        }
        let late: Vec<LinkId> = self
            .incoming
            .iter()
            .filter(|(_, incoming)| matches!(incoming, Incoming::Fresh { deadline } | Incoming::Refused { deadline } if *deadline <= now))
            .map(|(&link, _)| link)
            .collect();
        for link in late {
            self.reject(now, link, None, Rejection::HelloTimeout);
        }
    }

    fn flush(&mut self, now: Now, effects: &mut Effects) {
        for (&node, peer) in &mut self.peers {
            let received =
                Lane::ALL.map(|lane| match peer.incoming[lane.index()].and_then(|link| self.incoming.get(&link)) {
                    Some(Incoming::Open(open)) => Received { link: open.number, frame: open.frame },
                    Some(Incoming::Fresh { .. } | Incoming::Refused { .. }) | None => Received::default(),
                });
            let raft = &mut peer.outgoing[Lane::Raft.index()];
            let due = raft.ping_due(now.monotonic) || peer.ping_now || peer.unacknowledged >= ACKNOWLEDGE_BYTES;
            if due && raft.established().is_some() {
                // An empty frame is a ping.
                raft.frame_for(0);
            }
            for lane in Lane::ALL {
                let Some((link, first, frames)) = peer.outgoing[lane.index()].take_frames(now.monotonic) else {
                    continue;
                };
                if lane == Lane::Raft {
                    peer.ping_now = false;
                    peer.unacknowledged = 0;
                }
                let stamp = self.detector.stamp(now.monotonic, node);
                let header = Header {
                    level: self.level,
                    lane,
                    cluster: self.own.cluster,
                    from: self.own.node,
                    to: node,
                    boot: self.own.boot,
                    number: first,
                    wall: now.wall,
                    durable: self.durable,
                    ping: stamp.ping,
                    echo: stamp.echo,
                    received,
                };
                let slices = (first..)
                    .zip(frames)
                    .flat_map(|(number, frame)| frame.finish(&Header { number, ..header }))
                    .collect();
                // Version 0.1 would close a link that carries a keepalive.
                let keeps_alive = lane == Lane::Raft && self.level >= FeatureLevel::SECOND;
                effects.peer_sends.push(PeerSend { link, slices, keeps_alive });
            }
            for lane in Lane::ALL {
                if let Some(link) = peer.outgoing[lane.index()].dial(now.monotonic, &mut self.ids) {
                    let node = (peer.role != PeerRole::Seed).then_some(node);
                    effects.peer_dials.push(PeerDial { link, node, address: peer.address.clone() });
                }
            }
        }
        self.send_refusals(now, effects);
        effects.peer_closes.append(&mut self.closes);
    }
}

impl Peer {
    /// Puts a section into the frame of a lane if the bounds allow it.
    fn queue(
        &mut self,
        now: Monotonic,
        lane: Lane,
        group: Option<GroupId>,
        bytes: usize,
        encode: impl FnOnce(&mut frame::FrameBuilder),
    ) -> Result<(), NotSent> {
        let outgoing = &mut self.outgoing[lane.index()];
        if outgoing.established().is_none() {
            return Err(NotSent::NoLink);
        }
        // Small messages that are exempt from flow control windows are limited only by the lane's unsent bytes.
        let windowed = group.is_some() || lane == Lane::Bulk;
        if (windowed && !self.window.admits(group))
            || (lane == Lane::Raft && outgoing.queued_bytes() >= limits::RAFT_LANE_UNSENT_BYTES_MAX)
            || rare!(WindowFull)
        {
            return Err(NotSent::WindowFull);
        }
        let (frame, number) = outgoing.frame_for(bytes);
        encode(frame);
        if windowed {
            self.window.charge(lane, number, group, bytes);
            outgoing.charged(now);
        }
        Ok(())
    }
}
