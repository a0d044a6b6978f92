//! Tells a joining node that its node id already belongs to a member.
//!
//! While that member runs or is listed in `[[nodes]]`, peers dial the member's address and cannot reach the joining
//! node. So the refusal goes back on the link that the joining node dialled; all other links are one-way. Invariant: a
//! node is refused only if both its data directory and its peer address differ from the member's. A duplicate that
//! peers can dial is refused by the metadata group instead.

use bytes::Bytes;
use kauri_base::{
    ids::{LinkId, NodeId},
    io::{Effects, PeerSend},
    limits,
    time::{Monotonic, Now},
};

use super::{
    ControlKind, Hello, PeerEvent, Peers, Rejection,
    frame::{Frame, FrameBuilder, Header, Lane},
    links::Incoming,
    section::{self, Section},
};

/// The control message that refuses a duplicate id. Its payload is the member's peer address.
const ID_IN_USE: ControlKind = ControlKind(9);

/// A response that leaves with the next poll.
#[derive(Debug)]
pub(super) struct Refusal {
    link: LinkId,
    to: NodeId,
    address: String,
}

impl Peers {
    /// Refuses a joining node that uses a member's id, and returns whether it did. A node at the member's own address
    /// is not refused: it is that member with a new disk.
    pub(super) fn refuse_duplicate(&mut self, now: Monotonic, link: LinkId, from: NodeId, hello: &Hello) -> bool {
        let member = if from == self.own.node {
            self.is_registered.then_some((self.own.directory, &self.own.address))
        } else {
            self.peers.get(&from).and_then(|peer| Some((peer.registered?, &peer.registered_address)))
        };
        let Some((directory, address)) = member else { return false };
        let is_dialled_elsewhere =
            self.is_up_with(from, directory) || self.configured_address(from).is_some_and(|it| *it != hello.address);
        if directory == hello.directory || *address == hello.address || !is_dialled_elsewhere {
            return false;
        }
        let address = address.clone();
        // Closing the link here could discard the refusal before it is sent, so let the joining node close it.
        self.incoming.insert(link, Incoming::Refused { deadline: now + limits::PEER_HELLO_TIMEOUT });
        let reason = Rejection::IdInUse { theirs: hello.address.clone(), known: address.clone() };
        self.events.push(PeerEvent::Rejected { link, from: Some(from), reason });
        self.refusals.push(Refusal { link, to: from, address });
        true
    }

    pub(super) fn send_refusals(&mut self, now: Now, effects: &mut Effects) {
        for Refusal { link, to, address } in self.refusals.drain(..) {
            let mut frame = FrameBuilder::new();
            section::encode_control(ID_IN_USE, [address.into()], &mut frame);
            let header = Header {
                level: self.level,
                lane: Lane::Raft,
                cluster: self.own.cluster,
                from: self.own.node,
                to,
                boot: self.own.boot,
                number: 1,
                wall: now.wall,
                durable: self.durable,
                ping: Default::default(),
                echo: None,
                received: Default::default(),
            };
            effects.peer_sends.push(PeerSend {
                link,
                slices: frame.finish(&header).into_iter().collect(),
                keeps_alive: false,
            });
        }
    }

    /// Decodes a seed's response that this node's id is in use.
    pub(super) fn decode_refusal(&self, bytes: Bytes) -> Option<PeerEvent> {
        let frame = Frame::decode(bytes).ok().filter(|frame| frame.header.to == self.own.node)?;
        let Section::Control(ID_IN_USE, address) = frame.sections().next()?.ok()? else { return None };
        Some(PeerEvent::IdInUse { address: String::from_utf8(address.into()).ok()? })
    }
}
