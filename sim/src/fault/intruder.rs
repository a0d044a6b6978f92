//! Forges peer traffic that nodes must refuse, from the real frames that they receive during the chaos.
//!
//! Each forgery has one defect and is otherwise valid, so it takes effect if a node overlooks that defect. The check
//! `forgeries_refused` then sees a link that stays open, or a term that no election has reached.

use bytes::Bytes;
use kauri_core::{
    ids::{ClusterId, LinkId, NodeId, Term, Uuid},
    io::Input,
    limits::NODE_TEXT_BYTES_MAX,
    replication::{
        RaftEntry, RaftMessage, announces_state, is_from_leader,
        peer::{
            Envelope, Hello,
            frame::{Frame, FrameBuilder, HEADER_BYTES, Header, PREFIX_BYTES},
            section::{RaftSection, Section},
        },
    },
};

use crate::{
    failure::Failure,
    rng::Rng,
    time::Instant,
    world::{World, core::Core, node::node_id},
};

/// The term of forged Raft messages: legal, and beyond all real ones.
const TERM: u64 = (1 << 31) - 1000;
/// One in this many frames on an established link is followed by a forgery.
const FRAMES_PER_FORGERY: u64 = 64;
/// A node must close a forged link within this many polls.
const POLLS_MAX: u32 = 10;
/// The kind of section that begins a link.
const HELLO: u8 = 1;
const UNKNOWN_NODE: NodeId = NodeId(99);

/// Numbers of raft-rs: message types, and the type of an entry that changes the membership.
const PROPOSE: i32 = 2;
const APPEND: i32 = 3;
const HEARTBEAT: i32 = 8;
const READ_INDEX_RESPONSE: i32 = 16;
const MEMBERSHIP_CHANGE: i32 = 2;

/// Defects of an append with one entry.
const DEFECTS: [fn(&mut RaftMessage); 20] = [
    |message| message.msg_type = 99,
    |message| message.msg_type = PROPOSE,
    |message| (message.msg_type, message.entries) = (READ_INDEX_RESPONSE, Vec::new()),
    |message| message.msg_type = HEARTBEAT,
    |message| message.term = 1 << 31,
    |message| (message.term, message.entries) = (0, Vec::new()),
    |message| message.log_term = 0,
    |message| message.commit_term = 1 << 31,
    |message| message.commit = u64::MAX,
    |message| message.reject_hint = u64::MAX,
    |message| message.snapshot = Some(Default::default()),
    |message| message.context = vec![0; 65].into(),
    |message| message.request_snapshot = 1,
    |message| message.priority = 1,
    |message| message.deprecated_priority = 1,
    |message| message.entries[0].index += 1,
    |message| message.entries[0].term += 1,
    |message| message.entries[0].term = message.log_term - 1,
    |message| message.entries[0].entry_type = 99,
    |message| {
        (message.entries[0].entry_type, message.entries[0].data) = (MEMBERSHIP_CHANGE, Bytes::from_static(b"\xff"));
    },
];

impl<C: Core> World<C> {
    /// Call after a node was given a real frame.
    pub(crate) fn intrude(&mut self, node: usize, link: LinkId, real: Bytes) {
        let Some(process) = &mut self.nodes[node].process else { return };
        let is_new = real.get(HEADER_BYTES) == Some(&HELLO);
        let rng = &mut self.intruder;
        if self.schedule.now() >= Instant::default() + self.plan.chaos || !is_new && rng.below(FRAMES_PER_FORGERY) > 0 {
            return;
        }
        // Only a member can tell a frame of another cluster.
        let cluster = process.core.image().and_then(|image| image.cluster());
        let is_ours = |header: &Header| cluster.is_some() && header.cluster == cluster && header.to.0 >= 0;
        let Some(real) = Frame::decode(real).ok().filter(|frame| is_ours(&frame.header)) else { return };
        match real.sections().next() {
            Some(Ok(Section::Hello(hello))) => {
                let (link, frame) = (process.accept_forged_link(), forge_hello(real.header, hello, rng));
                self.input(node, Input::LinkAccepted { link });
                self.input(node, Input::LinkFrame { link, frame });
            }
            Some(Ok(Section::Raft(envelope, message))) if is_from_leader(&message) && !announces_state(&message) => {
                let frame = forge_append(&real.header, envelope, message, rng);
                self.input(node, Input::LinkFrame { link, frame });
            }
            _ => {}
        }
    }

    /// Call after each poll, with the links that it closes.
    pub(crate) fn check_forgeries(&mut self, index: usize, closed: &[LinkId]) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        let process = node.process.as_mut().expect("the node is running");
        let has_seen_all = process.inbox.is_empty();
        let closed: Vec<LinkId> =
            closed.iter().copied().filter(|it| process.forged_links.remove(it).is_some()).collect();
        process.forged_links.values_mut().for_each(|polls| *polls += u32::from(has_seen_all));
        let what = if process.forged_links.values().any(|polls| *polls > POLLS_MAX) && process.core.image().is_some() {
            "keeps a forged link open"
        } else if node.view.groups.iter().any(|group| group.term >= Term(TERM)) {
            "has taken the term of an invalid Raft message"
        } else {
            closed.into_iter().for_each(|link| self.input(index, Input::LinkDown { link }));
            return Ok(());
        };
        Err(Failure::new("forgeries_refused", format!("node {} {what}", node_id(index))).at(self.schedule.now()))
    }
}

fn forge_append(header: &Header, envelope: Envelope, real: RaftMessage, rng: &mut Rng) -> Bytes {
    let entry = RaftEntry { term: TERM, index: real.index + 1, ..RaftEntry::default() };
    let log_term = real.log_term.max(1);
    let mut message = RaftMessage { msg_type: APPEND, term: TERM, log_term, entries: vec![entry], ..real };
    rng.pick(&DEFECTS)(&mut message);
    let mut frame = FrameBuilder::new();
    RaftSection::new(envelope, message).expect("a forged message fits into a section").encode(&mut frame);
    Bytes::from(frame.finish(header).concat()).slice(PREFIX_BYTES..)
}

/// The first frame of a link that would replace the real one. See docs/reference/peer-protocol.md for the positions.
fn forge_hello(mut header: Header, mut hello: Hello, rng: &mut Rng) -> Bytes {
    hello.link.0 += 1;
    let defect = rng.below(14);
    match defect {
        0 => header.to = UNKNOWN_NODE,
        1 => header.from = header.to,
        2 => header.from = NodeId(-1),
        3 => header.cluster = Some(ClusterId(Uuid([7; 16]))),
        4 => (header.from, hello.address) = (UNKNOWN_NODE, String::new()),
        5 => (header.from, hello.address) = (UNKNOWN_NODE, "x".repeat(2 * NODE_TEXT_BYTES_MAX)),
        _ => {}
    }
    let mut frame = FrameBuilder::new();
    hello.encode(&mut frame);
    let mut bytes = frame.finish(&header).concat().split_off(PREFIX_BYTES);
    match defect {
        // The magic number, the level, the lane, the flags and the kind of the section.
        6 => bytes[0] ^= 1,
        7 => bytes[4..6].fill(0),
        8 => bytes[6] = 2,
        9 => bytes[7] |= 4,
        10 => bytes[HEADER_BYTES] = 9,
        11 => bytes.truncate(HEADER_BYTES),
        12 => bytes.truncate(12 + rng.index(bytes.len() - 12)),
        _ => {}
    }
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..8]), &bytes[12..]) ^ u32::from(defect == 13);
    bytes[8..12].copy_from_slice(&checksum.to_be_bytes());
    bytes.into()
}
