//! Incoming links: validates their senders and delivers their messages.
//!
//! Invariant: a link must begin with a valid hello, and every later frame must name the same sender. The first invalid
//! frame closes the link. Messages are accepted only from a process that has echoed a ping sent to its address, so a
//! copy of a data directory that runs elsewhere has no effect.

use std::time::Duration;

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, LinkId, NodeId, WriteNumber},
    limits,
    time::{Monotonic, Now, Wall},
};
use raft::prelude::{Message, MessageType};

use crate::peer::{
    PeerEvent, Peers,
    clock::ClockSample,
    detector::ReceivedPing,
    frame::{Frame, FrameError, Header, Lane, Sections},
    guests::PeerRole,
    links::{Incoming, LinkIds, OpenLink},
    section::{ControlKind, Hello, Section, WalPosition},
};

/// How often the wall time that a majority agrees on is recorded.
const AGREED_TIME_INTERVAL: Duration = Duration::from_secs(1);

/// Why a link was closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error(
        "it was meant for node {0}, which the sender knows at this peer address: start that node at another one, or remove it"
    )]
    WrongReceiver(NodeId),
    #[error("node {0} is no member, and cannot be admitted as a guest")]
    UnknownNode(NodeId),
    #[error("it belongs to cluster {0}")]
    WrongCluster(ClusterId),
    /// The cluster's feature level is too new for this build, so this node can no longer be a member.
    #[error("it has feature level {0}, which this build does not know")]
    Level(FeatureLevel),
    #[error("it comes from boot {theirs} of a node that runs as boot {known}")]
    StaleBoot { theirs: BootNumber, known: BootNumber },
    #[error("it comes from data directory {0}, which was replaced or removed")]
    ReplacedDirectory(DirectoryId),
    #[error("it comes from data directory {theirs}, while the node runs with {known}")]
    OtherDirectory { theirs: DirectoryId, known: DirectoryId },
    #[error("it comes from a node at {theirs} that wants to join with the id of the member at {known}")]
    IdInUse { theirs: String, known: String },
    #[error(
        "it comes from a second process with the data directory of a running node, at {0}: stop it if it runs on a copy"
    )]
    SecondProcess(String),
    #[error("a newer link of the same node and lane exists")]
    StaleLink,
    #[error("the first frame did not start with a hello")]
    NoHello,
    #[error("a hello came in the middle of a link")]
    SecondHello,
    #[error("a frame names another sender, boot or lane than the hello of its link")]
    Changed,
    #[error("no hello came in time")]
    HelloTimeout,
    #[error("peers have opened too many links")]
    TooManyLinks,
    #[error("a peer sent on a link that it was only to receive from")]
    WrongDirection,
    /// This node must stop: its WAL ends before a position that it reported as durable, after damage or a rollback.
    #[error("node {witness} saw this node's WAL durable up to write {seen}, but it ends at write {durable}")]
    PositionLost { witness: NodeId, seen: WriteNumber, durable: WriteNumber },
}

impl Peers {
    pub(super) fn link_accepted(&mut self, now: Now, link: LinkId) {
        assert!(!LinkIds::is_dialled(link), "the id of an accepted link has its top bit clear");
        let deadline = now.monotonic + limits::PEER_HELLO_TIMEOUT;
        let before = self.incoming.insert(link, Incoming::Fresh { deadline });
        assert!(before.is_none(), "link ids are unique");
        // A peer that dials again has two links on each lane until its new hello arrives.
        if self.incoming.len() > 2 * Lane::ALL.len() * self.peers.len() + limits::PEER_SPARE_LINKS {
            self.reject(now.monotonic, link, None, Rejection::TooManyLinks);
        }
    }

    /// Handles a received frame. Returns whether it freed room in a send window.
    pub(super) fn link_frame(&mut self, now: Now, link: LinkId, frame: Bytes) -> bool {
        let result = match self.incoming.get(&link) {
            Some(Incoming::Open(open)) if frame.is_empty() && open.lane == Lane::Raft => {
                self.detector.handle_keepalive(now.monotonic, open.node);
                Ok(false)
            }
            Some(&incoming) => self.handle_frame(now, link, incoming, frame),
            None => match self.dialled(link) {
                Some((node, lane)) => {
                    self.closes.push(link);
                    let is_seed = self.peers[&node].role == PeerRole::Seed;
                    let refusal = if is_seed { self.decode_refusal(frame) } else { None };
                    self.events.push(refusal.unwrap_or(PeerEvent::Rejected {
                        link,
                        from: Some(node),
                        reason: Rejection::WrongDirection,
                    }));
                    self.dialled_link_lost(now.monotonic, node, lane);
                    return true;
                }
                // This node has closed the link, and ignores frames that were still in flight.
                None => return false,
            },
        };
        match result {
            Ok(made_room) => made_room,
            Err((from, reason)) => {
                self.reject(now.monotonic, link, from, reason);
                true
            }
        }
    }

    pub(super) fn reject(&mut self, now: Monotonic, link: LinkId, from: Option<NodeId>, reason: Rejection) {
        self.closes.push(link);
        self.events.push(PeerEvent::Rejected { link, from, reason });
        let incoming = self.incoming.remove(&link).expect("an accepted link is rejected once");
        self.incoming_link_lost(now, link, &incoming);
    }

    fn handle_frame(
        &mut self,
        now: Now,
        link: LinkId,
        incoming: Incoming,
        bytes: Bytes,
    ) -> Result<bool, (Option<NodeId>, Rejection)> {
        let length = bytes.len();
        let frame = Frame::decode(bytes).map_err(|error| (None, error.into()))?;
        let header = frame.header;
        let from = header.from;
        let with_sender = |reason| (Some(from), reason);
        self.check_header(&header, !matches!(incoming, Incoming::Open(_))).map_err(with_sender)?;
        let mut sections = frame.sections();
        let hello = match incoming {
            Incoming::Fresh { .. } => {
                let hello = first_hello(&mut sections).map_err(with_sender)?;
                if header.to.0 < 0 {
                    return self
                        .handle_seed_dial(now.monotonic, link, from, &hello)
                        .map(|()| true)
                        .map_err(with_sender);
                }
                self.admit(now.monotonic, from, &hello).map_err(with_sender)?;
                self.open(now.monotonic, link, &header, &hello).map_err(with_sender)?;
                self.learn_address(now.monotonic, from, &hello);
                Some(hello)
            }
            Incoming::Refused { .. } => return Ok(false),
            Incoming::Open(open) => {
                self.check_boot(&header).map_err(with_sender)?;
                if (open.node, open.lane, open.boot) != (from, header.lane, header.boot) {
                    return Err(with_sender(Rejection::Changed));
                }
                None
            }
        };
        let made_room = self.on_header(now, link, &header, length);
        let has_echoed = self.peers[&from].has_echoed;
        if has_echoed && header.level > self.level && self.own.cluster.is_some() && self.own.cluster == header.cluster {
            self.events.push(PeerEvent::Level(header.level));
        }
        if let Some(hello) = hello.filter(|_| header.lane == Lane::Raft) {
            self.events.push(PeerEvent::Hello { from, boot: header.boot, cluster: header.cluster, hello });
        }
        for section in sections {
            match section.map_err(|error| with_sender(error.into()))? {
                Section::Hello(_) => return Err(with_sender(Rejection::SecondHello)),
                Section::Raft(envelope, message) => {
                    // Deliver Raft messages only if both nodes have the same cluster id.
                    let same = self.own.cluster.is_some() && self.own.cluster == header.cluster;
                    if same && has_echoed && self.admits(&message) {
                        self.events.push(PeerEvent::Raft { from, envelope, message });
                    }
                }
                Section::Control(kind, _) if !has_echoed && kind != ControlKind::REPLACED => {}
                Section::Control(kind, bytes) => self.events.push(PeerEvent::Control { from, kind, bytes }),
            }
        }
        Ok(made_room)
    }

    /// Handles a joining node that dialled this node as a seed. A node's seeds may include itself.
    fn handle_seed_dial(&mut self, now: Monotonic, link: LinkId, from: NodeId, hello: &Hello) -> Result<(), Rejection> {
        if self.refuse_duplicate(now, link, from, hello) {
            return Ok(());
        }
        if from != self.own.node {
            self.admit(now, from, hello)?;
            // Keep the known address while a process runs there: the sender may be a clone with a copied data
            // directory.
            let peer = &self.peers[&from];
            let has_left = self.detector.is_down(from) && !peer.outgoing[Lane::Raft.index()].is_established();
            if has_left || peer.address == hello.address {
                self.learn_address(now, from, hello);
            }
        }
        self.incoming.remove(&link);
        self.closes.push(link);
        Ok(())
    }

    fn check_header(&self, header: &Header, is_first: bool) -> Result<(), Rejection> {
        let is_introduction = is_first && header.to.0 < 0;
        if header.to != self.own.node && !is_introduction {
            return Err(Rejection::WrongReceiver(header.to));
        }
        if header.from == self.own.node && !is_introduction {
            return Err(Rejection::UnknownNode(header.from));
        }
        if let (Some(ours), Some(theirs)) = (self.own.cluster, header.cluster)
            && ours != theirs
        {
            return Err(Rejection::WrongCluster(theirs));
        }
        if header.level > self.own.newest_level {
            return Err(Rejection::Level(header.level));
        }
        Ok(())
    }

    /// Boot numbers are compared only with those of the same data directory.
    fn check_boot(&self, header: &Header) -> Result<(), Rejection> {
        match self.detector.boot_of(header.from) {
            Some(known) if header.boot < known => Err(Rejection::StaleBoot { theirs: header.boot, known }),
            Some(_) | None => Ok(()),
        }
    }

    /// Opens a link after a valid hello. It replaces the previous link of the same node and lane.
    fn open(&mut self, now: Monotonic, link: LinkId, header: &Header, hello: &Hello) -> Result<(), Rejection> {
        if let Some(seen) = hello.seen
            && seen.directory == self.own.directory
            && seen.durable > self.durable
        {
            let (seen, durable) = (seen.durable, self.durable);
            return Err(Rejection::PositionLost { witness: header.from, seen, durable });
        }
        let is_up = self.detector.is_up(header.from);
        let peer = self.peers.get_mut(&header.from).expect("the sender of a validated frame is a peer");
        let theirs = hello.directory;
        if peer.replaced.contains(&theirs) || self.removed.contains(&theirs) {
            return Err(Rejection::ReplacedDirectory(theirs));
        }
        let known = peer.seen.map(|seen| seen.directory);
        let is_other = known.is_some_and(|known| known != theirs);
        let is_new_process = is_other || peer.process != Some(hello.process);
        let is_connected = is_up && peer.incoming[Lane::Raft.index()].is_some();
        match known {
            // Two data directories claim this node id. Keep the one that is up, unless the metadata lists the new one.
            Some(known) if is_other && is_up && peer.registered != Some(theirs) => {
                return Err(Rejection::OtherDirectory { theirs, known });
            }
            Some(_) if is_other => {}
            Some(_) if is_new_process && is_connected => {
                return Err(Rejection::SecondProcess(hello.address.escape_debug().to_string()));
            }
            // Skip the boot number check: the known process never echoed a ping, so it may have been a clone of the
            // node.
            Some(_) if !peer.has_echoed => {}
            Some(_) | None => self.check_boot(header)?,
        }
        let peer = self.peers.get_mut(&header.from).expect("the sender of a validated frame is a peer");
        // Links of an earlier process are no longer of use on either lane.
        for before in &mut peer.incoming {
            let Some(&Incoming::Open(open)) = before.and_then(|before| self.incoming.get(&before)) else { continue };
            let same_process = open.boot == header.boot && !is_new_process;
            if same_process && open.lane == header.lane && hello.link <= open.number {
                return Err(Rejection::StaleLink);
            }
            if !same_process || open.lane == header.lane {
                let before = before.take().expect("the link to replace exists");
                self.incoming.remove(&before);
                self.closes.push(before);
            }
        }
        peer.incoming[header.lane.index()] = Some(link);
        if known != Some(theirs) {
            // Reset the peer's WAL position, which applied only to its previous data directory.
            peer.seen = Some(WalPosition { directory: theirs, durable: WriteNumber(0) });
            peer.clock = None;
        }
        // The peer is new or has lost a link, and needs an echo at once.
        peer.ping_now = true;
        let open = OpenLink { node: header.from, lane: header.lane, boot: header.boot, number: hello.link, frame: 0 };
        self.incoming.insert(link, Incoming::Open(open));
        peer.process = Some(hello.process);
        if is_new_process && known.is_some() {
            peer.has_echoed = false;
            self.detector.handle_replacement(now, header.from, header.boot);
        } else {
            self.detector.handle_boot(now, header.from, header.boot);
        }
        Ok(())
    }

    /// Processes the header of a valid frame. Returns whether it acknowledged frames in flight.
    fn on_header(&mut self, now: Now, link: LinkId, header: &Header, length: usize) -> bool {
        let Some(Incoming::Open(open)) = self.incoming.get_mut(&link) else {
            panic!("frames are processed only on open links");
        };
        open.frame = open.frame.max(header.number);
        let peer = self.peers.get_mut(&header.from).expect("the sender of a validated frame is a peer");
        peer.unacknowledged += length;
        let seen = peer.seen.as_mut().expect("a peer's hello has recorded its data directory");
        peer.has_echoed |= header.echo.is_some_and(|echo| echo.boot == self.own.boot);
        if peer.has_echoed {
            seen.durable = seen.durable.max(header.durable);
        }
        let mut made_room = false;
        for lane in Lane::ALL {
            let received = header.received[lane.index()];
            let outgoing = &mut peer.outgoing[lane.index()];
            if received.frame > 0 && outgoing.established() == Some(received.link) {
                let progress = peer.window.acknowledged(lane, received.frame);
                made_room |= progress;
                outgoing.acknowledged(now.monotonic, progress, peer.window.is_idle(lane));
            }
        }
        if header.lane == Lane::Raft {
            if let Some(echo) = header.echo.filter(|echo| echo.boot == self.own.boot) {
                let round_trip = now.monotonic.since(Monotonic(echo.ping.0)).saturating_sub(echo.hold);
                peer.clock = Some(ClockSample::new(now, header.wall, round_trip));
            }
            let heard = ReceivedPing { boot: header.boot, ping: header.ping, echo: header.echo };
            self.detector.handle_frame(now.monotonic, header.from, &heard);
            // The monotonic clock extrapolates between these samples.
            let is_old = self.agreed.is_none_or(|(then, _)| now.monotonic.since(then) >= AGREED_TIME_INTERVAL);
            if is_old && let Some(offset) = self.median_clock_offset(now) {
                self.agreed = Some((now.monotonic, Wall(now.wall.0.saturating_add(offset))));
            }
        }
        made_room
    }

    /// Whether the WAL backlog has room for this message. Only appends with entries can be refused.
    fn admits(&mut self, message: &Message) -> bool {
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum();
        let append = message.msg_type == MessageType::MsgAppend as i32 && !message.entries.is_empty();
        !append || self.backlog.admit(bytes)
    }
}

fn first_hello(sections: &mut Sections) -> Result<Hello, Rejection> {
    match sections.next() {
        Some(Ok(Section::Hello(hello))) => Ok(hello),
        Some(Ok(Section::Raft(..) | Section::Control(..))) | None => Err(Rejection::NoHello),
        Some(Err(error)) => Err(error.into()),
    }
}
