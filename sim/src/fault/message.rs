//! Faults that are aimed at one Raft message. They act between the network and the receiving process.
//!
//! The message is cut out of its frame, following docs/reference/peer-protocol.md, so the link and the other messages
//! are not disturbed. Invariant: frames are decoded only while such a fault waits, and each fault acts once at most.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use kauri_core::{
    ids::LinkId,
    io::Input,
    replication::peer::{
        MessageSummary,
        frame::{Frame, HEADER_BYTES},
    },
};

use crate::{
    fault::effect::FaultEffect,
    plan::{CrashKind, Fault, MessageAction},
    time::Instant,
    world::{Event, World, core::Core, node::node_id},
};

const CHECKSUM: Range<usize> = 8..12;
/// A section begins with its kind and its length.
const SECTION_HEADER_BYTES: usize = 5;

/// The state of message faults, each by its index in the plan.
#[derive(Debug, Default)]
pub(crate) struct MessageFaults {
    armed: BTreeMap<usize, Armed>,
    held: BTreeMap<usize, Held>,
}

#[derive(Debug)]
struct Armed {
    /// The matching messages up to and including the one to act on.
    left: u32,
    until: Instant,
}

/// A frame with one message that arrives later, if its process and its link still exist.
#[derive(Debug)]
struct Held {
    node: usize,
    start: u32,
    link: LinkId,
    frame: Bytes,
}

impl MessageFaults {
    pub(crate) fn arm(&mut self, entry: usize, count: u32, until: Instant) {
        self.armed.insert(entry, Armed { left: count, until });
    }

    pub(crate) fn are_armed(&self) -> bool {
        !self.armed.is_empty()
    }
}

/// A frame with the header of `frame` and these sections.
fn with_sections(frame: &[u8], sections: &[&[u8]]) -> Bytes {
    let mut frame = [&frame[..HEADER_BYTES], &sections.concat()].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&frame[..CHECKSUM.start]), &frame[CHECKSUM.end..]);
    frame[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    frame.into()
}

impl<C: Core> World<C> {
    /// Applies the waiting faults to a frame that reaches `node`. Returns what is left of the frame.
    pub(crate) fn intercept(&mut self, node: usize, link: LinkId, frame: Bytes) -> Bytes {
        let now = self.now();
        self.messages.armed.retain(|_, armed| now <= armed.until);
        let Ok(decoded) = Frame::decode(frame.clone()) else { return frame };
        let sender = (0..self.nodes.len()).find(|sender| node_id(*sender) == decoded.header.from);
        let sender = sender.expect("the sender is a node of the plan");
        let (mut rest, mut kept) = (&frame[HEADER_BYTES..], Vec::new());
        for section in decoded.sections() {
            let section = section.expect("a node sends whole sections");
            let length = u32::from_be_bytes(rest[1..SECTION_HEADER_BYTES].try_into().expect("the slice has 4 bytes"));
            let bytes;
            (bytes, rest) = rest.split_at(SECTION_HEADER_BYTES + length as usize);
            let hit = section.summary().and_then(|spoken| Some((self.count_message(sender, node, &spoken)?, spoken)));
            let Some((entry, spoken)) = hit else {
                kept.push(bytes);
                continue;
            };
            let Fault::Message { action, lasting, .. } = self.plan.faults[entry].fault else {
                unreachable!("only message faults are armed")
            };
            self.fault_effects.add(FaultEffect::Message);
            self.note(Some(node), || {
                format!("{}: {spoken}, from node {sender}", action.name(), sender = node_id(sender))
            });
            match action {
                MessageAction::Drop => {}
                MessageAction::Delay | MessageAction::Duplicate => {
                    let held =
                        Held { node, start: self.nodes[node].starts, link, frame: with_sections(&frame, &[bytes]) };
                    self.messages.held.insert(entry, held);
                    self.schedule.after(lasting, Event::HeldMessage { entry });
                }
                MessageAction::CrashSender => self.crash(sender, CrashKind::Power, lasting),
                MessageAction::CrashReceiver => self.crash(node, CrashKind::Power, lasting),
            }
            if matches!(action, MessageAction::Duplicate | MessageAction::CrashSender) {
                kept.push(bytes);
            }
        }
        with_sections(&frame, &kept)
    }

    /// Counts a message for each fault that it matches. Returns the fault that acts on it; if several are due, the
    /// others wait for the next message.
    fn count_message(&mut self, sender: usize, receiver: usize, spoken: &MessageSummary) -> Option<usize> {
        let kind = format!("{:?}", spoken.message);
        let matches = |entry: &usize| {
            matches!(&self.plan.faults[*entry].fault, Fault::Message { message, group, from, to, .. }
                if message.name() == kind
                    && from.is_none_or(|from| from == sender)
                    && to.is_none_or(|to| to == receiver)
                    && group.as_ref().is_none_or(|group| self.group(group) == Some(spoken.envelope.group)))
        };
        let mut due = None;
        for entry in self.messages.armed.keys().copied().filter(matches).collect::<Vec<_>>() {
            let armed = self.messages.armed.get_mut(&entry).expect("the message fault is armed");
            armed.left = armed.left.saturating_sub(1);
            due = due.or((armed.left == 0).then_some(entry));
        }
        self.messages.armed.remove(&due?);
        due
    }

    pub(crate) fn deliver_held_message(&mut self, entry: usize) {
        let Held { node, start, link, frame } = self.messages.held.remove(&entry).expect("a held message is sent once");
        let has_link = self.nodes[node].process.as_ref().is_some_and(|process| process.links.contains_key(&link));
        if has_link && self.nodes[node].starts == start {
            self.watch_frame(node, &frame);
            self.input(node, Input::LinkFrame { link, frame });
        } else {
            self.note(Some(node), || "the held message is lost with its link".to_owned());
        }
    }
}
