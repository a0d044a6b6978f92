//! A simulated TCP connection: two endpoints, and an ordered byte stream in each direction.
//!
//! Invariant: bytes arrive in order and without gaps until the stream ends, and none arrive afterwards. Routing and
//! delays belong to the network.

use std::collections::VecDeque;

use bytes::Bytes;
use kauri_core::session::ReadCredit;
use kauri_protocol::frame::{FrameError, FrameSplitter};

use super::Site;
use crate::time::Instant;

/// The state of one end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The handshake has not completed at this end.
    Connecting,
    Open,
    /// The process closed the socket or exited. Its machine responds to further bytes with a reset.
    Closed,
    /// The machine is off and does not respond.
    Silent,
}

#[derive(Debug)]
pub(super) struct Connection {
    /// The dialling site, then the accepting site.
    pub(super) sites: [Site; 2],
    pub(super) ends: [End; 2],
    /// The dialling end's outgoing stream comes first.
    pub(super) streams: [Stream; 2],
}

/// A TCP segment in flight.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) arrives: Instant,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    /// Completes the handshake at the dialling end. Precedes all data.
    Open,
    Bytes(Bytes),
    /// The end of the stream, orderly or not: receivers treat both alike.
    End,
}

#[derive(Debug)]
pub(super) struct Stream {
    /// Bytes that did not fit into the send buffer.
    pub(super) unsent: VecDeque<Bytes>,
    pub(super) segments: VecDeque<Segment>,
    /// Bytes in the buffers of both ends: sent, and not known by the sender to have arrived.
    pub(super) buffered: usize,
    /// Bytes that arrived, but are not acknowledged because the return path is cut.
    pub(super) acknowledgements_held: usize,
    pub(super) last_arrival: Instant,
    /// Nothing arrives before this time. Models the retransmission delay after a network partition heals.
    pub(super) held_until: Instant,
    pub(super) send_timeout_armed: bool,
    pub(super) splitter: FrameSplitter,
    /// Bytes that the receiver has read but not yet split into frames.
    pub(super) read: Bytes,
    /// The receiver's remaining read credit. `None` if it always reads.
    pub(super) credit: Option<ReadCredit>,
}

impl Stream {
    pub(super) fn new(splitter: FrameSplitter, credit: Option<ReadCredit>) -> Self {
        Self {
            unsent: VecDeque::new(),
            segments: VecDeque::new(),
            buffered: 0,
            acknowledgements_held: 0,
            last_arrival: Instant::default(),
            held_until: Instant::default(),
            send_timeout_armed: false,
            splitter,
            read: Bytes::new(),
            credit,
        }
    }

    /// Whether the sender has unacknowledged bytes.
    pub(super) fn is_waiting(&self) -> bool {
        self.acknowledgements_held > 0 || !self.segments.is_empty()
    }

    /// The next complete frame, or `None` if the receiver must read more.
    pub(super) fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(frame) = self.splitter.next_frame()? {
                if let Some(credit) = &mut self.credit {
                    credit.deliver(frame.len());
                }
                return Ok(Some(frame));
            }
            let room = self.room();
            if self.read.is_empty() || room == 0 {
                return Ok(None);
            }
            let spare = self.splitter.spare_up_to(room);
            let taken = self.read.split_to(self.read.len().min(spare.len()));
            spare[..taken.len()].copy_from_slice(&taken);
            self.splitter.commit(taken.len());
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.segments.front().is_some_and(|segment| segment.arrives <= now)
    }

    pub(super) fn may_read(&self) -> bool {
        self.room() > 0
    }

    fn room(&self) -> usize {
        self.credit.as_ref().map_or(usize::MAX, |credit| credit.room(&self.splitter))
    }

    /// Keeps the first `kept` bytes in flight, and drops the rest and all unsent bytes.
    pub(super) fn cut_after(&mut self, mut kept: usize) {
        self.unsent.clear();
        let mut remaining = VecDeque::new();
        for Segment { arrives, content } in self.segments.drain(..) {
            match content {
                Content::Open => remaining.push_back(Segment { arrives, content }),
                Content::Bytes(bytes) if kept > 0 => {
                    let taken = kept.min(bytes.len());
                    kept -= taken;
                    remaining.push_back(Segment { arrives, content: Content::Bytes(bytes.slice(..taken)) });
                }
                Content::Bytes(_) => {}
                Content::End => {}
            }
        }
        self.segments = remaining;
    }

    pub(super) fn bytes_in_flight(&self) -> usize {
        self.segments
            .iter()
            .map(|segment| match &segment.content {
                Content::Bytes(bytes) => bytes.len(),
                Content::Open | Content::End => 0,
            })
            .sum()
    }
}

impl Connection {
    pub(super) fn is_over(&self) -> bool {
        self.ends.iter().all(|end| matches!(end, End::Closed | End::Silent))
    }
}
