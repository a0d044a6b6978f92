//! The handshake: forged, stale and misdirected links are closed with the right reason and change nothing.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, LinkId, NodeId, Uuid, WriteNumber},
    io::{Effects, Input},
    limits,
    rng::Rng,
    time::{Monotonic, Now, Wall},
};

use super::world::*;
use crate::peer::{
    ControlKind, Hello, Identity, PeerEvent, Peers, Rejection, WalPosition,
    detector::{Echo, Ping},
    frame::{FrameBuilder, FrameError, Header, Lane, PREFIX_BYTES, Received},
    section,
    section::RaftSection,
};

/// A single node, to which a test sends arbitrary frames.
struct Listener {
    peers: Peers,
    now: Now,
    events: Vec<PeerEvent>,
    closes: Vec<LinkId>,
}

const LINK: LinkId = LinkId(1);

impl Listener {
    fn new() -> Self {
        Self::of(identity(A, 1))
    }

    fn of(identity: Identity) -> Self {
        let now = Now { monotonic: at(1000), wall: Wall(0) };
        let mut peers = Peers::new(identity, WriteNumber(10), Rng::new(1, A, "dial", 0));
        peers.set_peers(now, &addresses(&[A, B, C]));
        let mut listener = Self { peers, now, events: Vec::new(), closes: Vec::new() };
        listener.input(Input::LinkAccepted { link: LINK });
        listener
    }

    fn input(&mut self, input: Input) {
        self.peers.handle(self.now, &input);
        let mut effects = Effects::default();
        self.peers.poll(self.now, 0, &mut effects, &mut self.events);
        self.closes.extend(effects.peer_closes);
    }

    fn frame(&mut self, link: LinkId, frame: FrameBuilder, header: &Header) {
        let frame: Bytes = frame.finish(header).concat().into();
        self.input(Input::LinkFrame { link, frame: frame.slice(PREFIX_BYTES..) });
    }

    /// Sends frames on the first link; the reason for which it was closed.
    fn refused(mut self, frames: Vec<(FrameBuilder, Header)>) -> Rejection {
        for (frame, header) in frames {
            self.frame(LINK, frame, &header);
        }
        assert_eq!(self.closes, [LINK]);
        match self.events.pop() {
            Some(PeerEvent::Rejected { link: LINK, reason, .. }) => reason,
            other => panic!("expected a rejected link: {other:?}"),
        }
    }

    fn raft_messages(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, PeerEvent::Raft { .. })).count()
    }
}

fn header(number: u64) -> Header {
    Header {
        level: Default::default(),
        lane: Lane::Raft,
        cluster: Some(CLUSTER),
        from: B,
        to: A,
        boot: BootNumber(5),
        number,
        wall: Wall(0),
        durable: WriteNumber(3),
        ping: Ping(number),
        echo: Some(Echo { boot: BootNumber(1), ping: Ping(0), hold: Duration::ZERO }),
        received: [Received::default(); 2],
    }
}

fn hello(link: u64) -> Hello {
    let identity = identity(B, 5);
    Hello {
        address: "p:1".to_owned(),
        directory: identity.directory,
        process: 1,
        link: LinkId(link),
        configuration: identity.configuration,
        advertised: identity.advertised,
        rack: None,
        empty: false,
        seen: None,
    }
}

fn hello_frame(hello: &Hello) -> FrameBuilder {
    let mut frame = FrameBuilder::new();
    hello.encode(&mut frame);
    frame
}

fn with_raft(mut frame: FrameBuilder) -> FrameBuilder {
    RaftSection::new(envelope(1), heartbeat(1)).unwrap().encode(&mut frame);
    frame
}

#[test]
fn a_valid_hello_opens_the_link() {
    let mut listener = Listener::new();
    listener.frame(LINK, with_raft(hello_frame(&hello(1))), &header(1));
    listener.frame(LINK, with_raft(FrameBuilder::new()), &header(2));
    assert_eq!(listener.raft_messages(), 2);
    let reported = listener.events.iter().find_map(|event| match event {
        PeerEvent::Hello { from, boot, cluster, hello } => Some((*from, *boot, *cluster, hello.clone())),
        _ => None,
    });
    assert_eq!(reported, Some((B, BootNumber(5), Some(CLUSTER), hello(1))));
    let seen = listener.peers.position_of(B).unwrap();
    assert_eq!(seen, WalPosition { directory: hello(1).directory, durable: WriteNumber(3) });
}

#[test]
fn a_wrong_receiver_sender_or_cluster_is_refused() {
    let greet = || hello_frame(&hello(1));
    let one = |header| Listener::new().refused(vec![(greet(), header)]);
    assert_eq!(one(Header { to: C, ..header(1) }), Rejection::WrongReceiver(C));
    assert_eq!(one(Header { from: NodeId(9), ..header(1) }), Rejection::UnknownNode(NodeId(9)));
    assert_eq!(one(Header { from: A, ..header(1) }), Rejection::UnknownNode(A));
    let other = ClusterId(Uuid([8; 16]));
    assert_eq!(one(Header { cluster: Some(other), ..header(1) }), Rejection::WrongCluster(other));
}

#[test]
fn a_link_starts_with_exactly_one_hello() {
    let without = vec![(with_raft(FrameBuilder::new()), header(1))];
    assert_eq!(Listener::new().refused(without), Rejection::NoHello);
    assert_eq!(Listener::new().refused(vec![(FrameBuilder::new(), header(1))]), Rejection::NoHello);
    let twice = vec![(hello_frame(&hello(1)), header(1)), (hello_frame(&hello(1)), header(2))];
    assert_eq!(Listener::new().refused(twice), Rejection::SecondHello);
}

#[test]
fn a_link_cannot_change_its_sender_boot_or_lane() {
    let then = |header| {
        Listener::new().refused(vec![(hello_frame(&hello(1)), self::header(1)), (FrameBuilder::new(), header)])
    };
    assert_eq!(then(Header { from: C, ..header(2) }), Rejection::Changed);
    assert_eq!(then(Header { boot: BootNumber(6), ..header(2) }), Rejection::Changed);
    assert_eq!(then(Header { lane: Lane::Bulk, ..header(2) }), Rejection::Changed);
    let stale = then(Header { boot: BootNumber(4), ..header(2) });
    assert_eq!(stale, Rejection::StaleBoot { theirs: BootNumber(4), known: BootNumber(5) });
}

#[test]
fn late_bytes_of_an_earlier_process_or_link_are_not_used() {
    let mut listener = Listener::new();
    let (second, third, fourth) = (LinkId(2), LinkId(3), LinkId(4));
    for link in [second, third, fourth] {
        listener.input(Input::LinkAccepted { link });
    }
    listener.frame(LINK, hello_frame(&hello(7)), &header(1));
    // The same process dials a new link, while frames may still arrive on its old link.
    listener.frame(second, hello_frame(&hello(8)), &header(1));
    assert_eq!(listener.closes, [LINK]);
    listener.frame(LINK, with_raft(FrameBuilder::new()), &header(2));
    assert_eq!(listener.raft_messages(), 0);
    // A link that was dialled before the current link, but arrives after it, is closed.
    listener.frame(third, with_raft(hello_frame(&hello(6))), &header(1));
    assert_eq!(listener.closes, [LINK, third]);
    // A new process of the peer starts its link numbers again.
    let boot = BootNumber(6);
    listener.frame(fourth, with_raft(hello_frame(&hello(1))), &Header { boot, ..header(1) });
    assert_eq!(listener.closes, [LINK, third, second]);
    listener.frame(second, with_raft(FrameBuilder::new()), &header(2));
    assert_eq!(listener.raft_messages(), 1);
    assert_eq!(listener.peers.boot_of(B), Some(boot));
}

#[test]
fn a_process_that_echoes_no_ping_has_no_effect() {
    let mut listener = Listener::new();
    let mut frame = with_raft(hello_frame(&Hello { process: 2, ..hello(9) }));
    section::encode_control(ControlKind(3), [Bytes::from_static(b"members")], &mut frame);
    listener.frame(LINK, frame, &Header { echo: None, boot: BootNumber(9), durable: WriteNumber(900), ..header(1) });
    assert!(matches!(listener.events[..], [PeerEvent::Hello { .. }]), "{:?}", listener.events);

    listener.input(Input::LinkAccepted { link: LinkId(2) });
    listener.frame(LinkId(2), with_raft(hello_frame(&hello(1))), &header(1));
    assert_eq!((listener.raft_messages(), listener.peers.boot_of(B)), (1, Some(BootNumber(5))));
    assert_eq!(listener.peers.position_of(B).unwrap().durable, WriteNumber(3));
}

#[test]
fn garbage_closes_the_link_and_says_why() {
    let mut listener = Listener::new();
    listener.input(Input::LinkFrame { link: LINK, frame: Bytes::from_static(b"GET / HTTP/1.1\r\n") });
    assert_eq!(listener.closes, [LINK]);
    let Some(PeerEvent::Rejected { from: None, reason, .. }) = listener.events.pop() else {
        panic!("no link rejected")
    };
    assert_eq!(reason, Rejection::Frame(FrameError::Magic(0x4745_5420)));
    assert_eq!(reason.to_string(), "it does not start like a frame of a Kauri node but with 0x47455420");
    listener.input(Input::LinkDown { link: LINK });
}

#[test]
fn a_link_without_a_hello_times_out() {
    let mut listener = Listener::new();
    let deadline = listener.now.monotonic + limits::PEER_HELLO_TIMEOUT;
    while listener.closes.is_empty() {
        let next = listener.peers.next_deadline().expect("a link without a hello has a deadline");
        assert!(next > listener.now.monotonic && next <= deadline);
        listener.now.monotonic = next;
        let mut effects = Effects::default();
        listener.peers.poll(listener.now, 0, &mut effects, &mut listener.events);
        // Ignore the node's own dials, which time out every second.
        listener.closes.extend(effects.peer_closes.into_iter().filter(|&link| link == LINK));
    }
    assert_eq!(listener.now.monotonic, deadline);
}

#[test]
fn accepted_links_are_bounded() {
    let mut listener = Listener::new();
    for link in 2..=1000 {
        listener.input(Input::LinkAccepted { link: LinkId(link) });
    }
    assert_eq!(listener.closes.len(), 1000 - limits::PEER_SPARE_LINKS - 4 * listener.peers.others().count());
    listener.frame(LINK, with_raft(hello_frame(&hello(1))), &header(1));
    assert_eq!(listener.raft_messages(), 1, "the established link still works");
}

#[test]
fn a_rolled_back_disk_is_detected_before_any_message() {
    let seen = Some(WalPosition { directory: identity(A, 1).directory, durable: WriteNumber(11) });
    let frames = vec![(with_raft(hello_frame(&Hello { seen, ..hello(1) })), header(1))];
    let reason = Listener::new().refused(frames);
    let expected = Rejection::PositionLost { witness: B, seen: WriteNumber(11), durable: WriteNumber(10) };
    assert_eq!(reason, expected);

    for (directory, durable) in [(identity(A, 1).directory, 10), (DirectoryId(Uuid([9; 16])), 11)] {
        let seen = Some(WalPosition { directory, durable: WriteNumber(durable) });
        let mut listener = Listener::new();
        listener.frame(LINK, with_raft(hello_frame(&Hello { seen, ..hello(1) })), &header(1));
        assert_eq!(listener.raft_messages(), 1, "an equal position or another directory shows no rollback");
    }
}

#[test]
fn a_restarted_node_learns_its_last_reported_wal_position() {
    let mut world = World::connected(&[A, B]);
    world.node(B).peers.set_durable(WriteNumber(500));
    world.run_for(300);
    world.kill(B, KillMode::Refused);
    world.run_for(1000);
    // Restart B with a disk that has lost a write that B had reported as durable.
    world.start_with(identity(B, 2), &[A, B], WriteNumber(499));
    world.run_for(3000);
    let lost = world.take_events(B).into_iter().find_map(|(_, event)| match event {
        PeerEvent::Rejected { from, reason: Rejection::PositionLost { witness, seen, durable }, .. } => {
            Some((from, witness, seen, durable))
        }
        _ => None,
    });
    assert_eq!(lost, Some((Some(A), A, WriteNumber(500), WriteNumber(499))));
    assert!(!world.is_up(B, A));
}

fn wiped(node: NodeId, boot: u64) -> Identity {
    Identity { directory: DirectoryId(Uuid([0xee; 16])), ..identity(node, boot) }
}

#[test]
fn a_node_with_a_new_disk_is_let_in_although_its_boot_numbers_begin_again() {
    let mut world = World::empty(3);
    world.start(identity(A, 1), &[A, B]);
    world.start(identity(B, 7), &[A, B]);
    world.run_for(3000);
    world.node(B).peers.set_durable(WriteNumber(500));
    world.run_for(300);
    assert!(world.is_up(A, B));
    world.kill(B, KillMode::Refused);
    world.start_with(wiped(B, 1), &[A, B], WriteNumber(2));
    world.run_for(3000);
    assert!(world.is_up(A, B) && world.is_up(B, A));
    let directory = wiped(B, 1).directory;
    let seen = Some(WalPosition { directory, durable: WriteNumber(2) });
    assert_eq!(world.node(A).peers.position_of(B), seen, "WAL positions are tracked per directory");
    assert!(world.node(A).peers.is_up_with(B, directory));
    assert!(!world.node(A).peers.is_up_with(B, identity(B, 7).directory));
}

#[test]
fn a_replaced_directory_is_refused() {
    let mut world = World::connected(&[A, B]);
    let old = identity(B, 1).directory;
    let now = world.now_at(A);
    world.node(A).peers.set_directories(now, [(B, wiped(B, 1).directory, BTreeSet::from([old]))]);
    world.run_for(3000);
    assert!(!world.is_up(A, B), "a connected process of a replaced directory is down");
    let is_reported = world.take_events(A).into_iter().any(|(_, event)| match event {
        PeerEvent::Rejected { from: Some(B), reason, .. } => reason == Rejection::ReplacedDirectory(old),
        _ => false,
    });
    assert!(is_reported);
    world.kill(B, KillMode::Refused);
    world.start(wiped(B, 1), &[A, B]);
    world.run_for(3000);
    assert!(world.is_up(A, B));
}

#[test]
fn a_second_directory_for_a_running_node_is_refused_until_registered() {
    let mut world = World::connected(&[A, B]);
    let known = identity(B, 1).directory;
    let theirs = wiped(B, 1).directory;
    let mut knock = |registered: DirectoryId, link: u64| {
        let link = LinkId(link);
        let now = world.now_at(A);
        let peers = &mut world.node(A).peers;
        peers.set_directories(now, [(B, registered, BTreeSet::new())]);
        peers.handle(now, &Input::LinkAccepted { link });
        let header = Header { boot: BootNumber(1), ..header(1) };
        let frame: Bytes = hello_frame(&Hello { directory: theirs, ..hello(1) }).finish(&header).concat().into();
        peers.handle(now, &Input::LinkFrame { link, frame: frame.slice(PREFIX_BYTES..) });
        let (mut effects, mut events) = (Effects::default(), Vec::new());
        peers.poll(now, 0, &mut effects, &mut events);
        events.into_iter().find_map(|event| match event {
            PeerEvent::Rejected { reason, .. } => Some(reason),
            _ => None,
        })
    };
    assert_eq!(knock(known, 900), Some(Rejection::OtherDirectory { theirs, known }));
    assert_eq!(knock(theirs, 901), None);
}

#[test]
fn before_a_cluster_is_formed_only_control_messages_pass() {
    for cluster in [None, Some(CLUSTER)] {
        let mut listener = Listener::of(Identity { cluster, ..identity(A, 1) });
        let theirs = if cluster.is_none() { Some(CLUSTER) } else { None };
        let mut frame = with_raft(hello_frame(&hello(1)));
        section::encode_control(ControlKind(3), [Bytes::from_static(b"empty?")], &mut frame);
        listener.frame(LINK, frame, &Header { cluster: theirs, ..header(1) });
        assert_eq!(listener.raft_messages(), 0);
        assert!(listener.events.iter().any(|event| matches!(event, PeerEvent::Control { kind: ControlKind(3), .. })));
        listener.peers.set_cluster(CLUSTER);
        listener.frame(LINK, with_raft(FrameBuilder::new()), &header(2));
        assert_eq!(listener.raft_messages(), 1, "Raft messages pass once both know the cluster");
    }
}

#[test]
fn nodes_of_different_clusters_back_off() {
    let mut world = World::empty(1);
    world.start(identity(A, 1), &[A, B]);
    world.start(Identity { cluster: Some(ClusterId(Uuid([8; 16]))), ..identity(B, 1) }, &[A, B]);
    world.run_for(60_000);
    assert!(!world.is_up(A, B) && !world.is_up(B, A));
    assert!(world.node(A).dials < 250, "{} dials in a minute", world.node(A).dials);
}

#[test]
fn the_first_frame_holds_only_the_hello() {
    let mut listener = Listener::new();
    let mut effects = Effects::default();
    let mut peers = Peers::new(identity(A, 1), WriteNumber(1), Rng::new(1, A, "dial", 0));
    peers.set_peers(listener.now, &addresses(&[A, B]));
    peers.poll(listener.now, 0, &mut effects, &mut listener.events);
    let links: Vec<LinkId> = effects.peer_dials.drain(..).map(|dial| dial.link).collect();
    links.iter().for_each(|&link| assert!(peers.handle(listener.now, &Input::LinkUp { link }).is_some()));
    // One message for each lane, in the same turn.
    for bytes in [limits::RAFT_LANE_PAYLOAD_BYTES_MAX, 1 << 20] {
        peers.send_control(listener.now, B, ControlKind(1), Bytes::from(vec![1; bytes])).unwrap();
    }
    peers.poll(listener.now, 0, &mut effects, &mut listener.events);
    for link in links {
        let sends = effects.peer_sends.iter().filter(|send| send.link == link);
        let bytes = sends.flat_map(|send| &send.slices).fold(Vec::new(), |sent, slice| [&sent, &slice[..]].concat());
        let first = u32::from_be_bytes(*bytes.first_chunk().unwrap()) as usize;
        assert!(first <= 1024, "the first frame of a link has {first} bytes");
        assert!(bytes.len() > PREFIX_BYTES + first + limits::RAFT_LANE_PAYLOAD_BYTES_MAX, "the message follows");
    }
}

#[test]
fn frames_on_a_link_that_we_dialled_close_it() {
    let mut listener = Listener::new();
    let mut effects = Effects::default();
    let mut peers = Peers::new(identity(A, 1), WriteNumber(1), Rng::new(1, A, "dial", 0));
    peers.set_peers(listener.now, &addresses(&[A, B]));
    peers.poll(listener.now, 0, &mut effects, &mut listener.events);
    let link = effects.peer_dials[0].link;
    peers.handle(listener.now, &Input::LinkUp { link });
    peers.handle(listener.now, &Input::LinkFrame { link, frame: Bytes::from_static(b"hello") });
    peers.poll(listener.now, 0, &mut effects, &mut listener.events);
    assert_eq!(effects.peer_closes, [link]);
    let refused = listener
        .events
        .iter()
        .any(|event| matches!(event, PeerEvent::Rejected { from: Some(B), reason: Rejection::WrongDirection, .. }));
    assert!(refused);
}

#[test]
fn inputs_for_links_that_are_gone_change_nothing() {
    let mut listener = Listener::new();
    listener.input(Input::LinkDown { link: LINK });
    for link in [LINK, LinkId(77), LinkId(1 << 63 | 999)] {
        listener.input(Input::LinkUp { link });
        listener.input(Input::LinkWritten { link, bytes: 10 });
        listener.input(Input::LinkFrame { link, frame: Bytes::from_static(b"late") });
        listener.input(Input::LinkDown { link });
    }
    assert!(listener.events.is_empty() && listener.closes.is_empty());
    assert_eq!(listener.peers.handle(listener.now, &Input::Shutdown), None);
}

#[test]
fn extreme_header_values_do_not_panic() {
    let mut listener = Listener::new();
    let echo = Some(Echo { boot: BootNumber(1), ping: Ping(u64::MAX), hold: Duration::MAX });
    let absurd = Header {
        boot: BootNumber(u64::MAX),
        number: u64::MAX,
        wall: Wall(i64::MIN),
        durable: WriteNumber(u64::MAX),
        ping: Ping(u64::MAX),
        echo,
        received: [Received { link: LinkId(u64::MAX), frame: u64::MAX }; 2],
        ..header(1)
    };
    listener.frame(LINK, hello_frame(&hello(u64::MAX)), &absurd);
    listener.now.monotonic = Monotonic(u64::MAX);
    listener.frame(LINK, FrameBuilder::new(), &absurd);
    assert!(!listener.peers.is_up(B), "the echo of an unsent ping is ignored");
    assert_eq!(listener.peers.median_clock_offset(listener.now), None);
}

#[test]
fn guests_are_dialled_at_their_hello_address_and_are_bounded_and_expire() {
    let mut listener = Listener::new();
    listener.peers.admit_guests(addresses(&[A, B, C]));
    let guests = 100..100 + limits::PEER_GUESTS_MAX as i32;
    let mut dialled = BTreeSet::new();
    let mut introduce = |listener: &mut Listener, node: i32| {
        let link = LinkId(node as u64);
        listener.input(Input::LinkAccepted { link });
        let header = Header { from: NodeId(node), to: NodeId(-1), cluster: None, ..header(1) };
        let frame: Bytes =
            hello_frame(&Hello { address: format!("guest{node}:1"), ..hello(1) }).finish(&header).concat().into();
        listener.peers.handle(listener.now, &Input::LinkFrame { link, frame: frame.slice(PREFIX_BYTES..) });
        let mut effects = Effects::default();
        listener.peers.poll(listener.now, 0, &mut effects, &mut listener.events);
        assert!(effects.peer_closes.contains(&link));
        dialled.extend(
            effects.peer_dials.into_iter().map(|dial| dial.address).filter(|address| address.starts_with("guest")),
        );
        dialled.contains(&format!("guest{node}:1"))
    };
    assert!(guests.clone().all(|node| introduce(&mut listener, node)));
    assert!(!introduce(&mut listener, guests.end));
    assert_eq!(listener.peers.others().collect::<Vec<_>>(), [B, C]);
    listener.now.monotonic = listener.now.monotonic + Duration::from_secs(11);
    listener.peers.tick(listener.now);
    assert!(introduce(&mut listener, guests.end + 1));
}
