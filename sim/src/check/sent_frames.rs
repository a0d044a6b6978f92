//! Decodes a node's outgoing peer frames for the checks.
//!
//! Invariant: frames are decoded only when a check needs them, and decoding has no side effects.

use bytes::Bytes;
use kauri_core::{
    io::PeerSend,
    replication::peer::{
        Envelope,
        frame::{Frame, PREFIX_BYTES},
    },
};

use crate::{
    check::inside::acknowledged_is_intact::Acknowledged,
    failure::Failure,
    world::{World, core::Core},
};

impl<C: Core> World<C> {
    /// Checks the acknowledgements that a node sends at the end of a turn.
    pub(crate) fn check_acknowledged(&self, index: usize, sends: &[PeerSend]) -> Result<(), Failure> {
        let check = &self.inside.acknowledged_is_intact;
        if !check.is_watched(index) {
            return Ok(());
        }
        let acknowledged = sends.iter().flat_map(acknowledged).collect::<Vec<_>>();
        if acknowledged.is_empty() {
            return Ok(());
        }
        let Some(view) = self.view(index) else { return Ok(()) };
        check.check(index, &acknowledged, &view).map_err(|failure| failure.at(self.schedule.now()))
    }
}

/// The acknowledgements in one send to a peer.
fn acknowledged(send: &PeerSend) -> Vec<Acknowledged> {
    let frames = frames(send);
    let sections = frames.iter().flat_map(Frame::sections).map(|section| section.expect("a node sends whole sections"));
    let acknowledged = sections.filter_map(|section| {
        let (Envelope { group, from, .. }, index) = section.acknowledges()?;
        Some(Acknowledged { group, replica: from, index })
    });
    acknowledged.collect()
}

/// Decodes the frames of one send.
pub(crate) fn frames(send: &PeerSend) -> Vec<Frame> {
    let mut rest = Bytes::from(send.slices.concat());
    let mut frames = Vec::new();
    while let Some(prefix) = rest.first_chunk::<PREFIX_BYTES>() {
        let length = u32::from_be_bytes(*prefix) as usize;
        frames.push(Frame::decode(rest.slice(PREFIX_BYTES..PREFIX_BYTES + length)).expect("a node sends whole frames"));
        rest = rest.slice(PREFIX_BYTES + length..);
    }
    frames
}
