//! One-way links. This node sends on the connections that it dials, one per peer and lane, and receives on those that
//! peers dial. [`super::duplicates`] has the one exception.
//!
//! Owns when to dial, the frames under construction, and each link's progress. Invariants: nothing is queued without an
//! established link, the first frame starts with a hello, and frame numbers count from 1 without gaps. Does not route
//! messages or validate senders.

use std::time::Duration;

use kauri_base::{
    ids::{BootNumber, LinkId, NodeId},
    limits,
    rng::Rng,
    time::{Monotonic, earliest},
};

use crate::peer::frame::{FrameBuilder, HEADER_BYTES, Lane, PREFIX_BYTES};

/// A dial that takes longer counts as failed.
const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after the first failed dial; doubles up to the longest.
const PEER_DIAL_PAUSE_MIN: Duration = Duration::from_millis(50);
const PEER_DIAL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Allocates the ids of outgoing links. The top bit distinguishes them from the ids that a driver gives accepted links.
#[derive(Debug, Default)]
pub(super) struct LinkIds {
    dialled: u64,
}

impl LinkIds {
    const DIALLED: u64 = 1 << 63;

    pub(super) fn next(&mut self) -> LinkId {
        self.dialled += 1;
        LinkId(Self::DIALLED | self.dialled)
    }

    pub(super) fn is_dialled(link: LinkId) -> bool {
        link.0 & Self::DIALLED != 0
    }
}

/// The link that we keep to one peer for one lane.
#[derive(Debug)]
pub(super) struct Outgoing {
    state: OutgoingState,
    /// Links lost and dials failed since a frame was last acknowledged: sets the pause before the next dial.
    failures: u32,
    /// Complete frames that wait for the end of the turn, and the one being filled.
    full: Vec<FrameBuilder>,
    open: Option<FrameBuilder>,
    /// The bytes in `full`. `unsent_bytes` counts those that the socket has not accepted yet.
    full_bytes: usize,
    unsent_bytes: usize,
    /// The count of frames completed on the current link, which is also the newest frame's number.
    frames: u64,
    last_sent: Monotonic,
    /// Since when unacknowledged frames have waited without progress.
    waiting_since: Option<Monotonic>,
    /// The size of the largest section since the link was last idle.
    largest_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutgoingState {
    Idle { dial_at: Monotonic },
    Dialling { link: LinkId, deadline: Monotonic },
    Established { link: LinkId, since: Monotonic },
}

impl Outgoing {
    pub(super) fn new(now: Monotonic) -> Self {
        Self {
            state: OutgoingState::Idle { dial_at: now },
            failures: 0,
            full: Vec::new(),
            open: None,
            full_bytes: 0,
            unsent_bytes: 0,
            frames: 0,
            last_sent: now,
            waiting_since: None,
            largest_bytes: 0,
        }
    }

    /// The established link.
    pub(super) fn established(&self) -> Option<LinkId> {
        match self.state {
            OutgoingState::Established { link, .. } => Some(link),
            OutgoingState::Idle { .. } | OutgoingState::Dialling { .. } => None,
        }
    }

    pub(super) fn is_dialling(&self, link: LinkId) -> bool {
        matches!(self.state, OutgoingState::Dialling { link: dialled, .. } if dialled == link)
    }

    /// The link to dial now, if it is time to.
    pub(super) fn dial(&mut self, now: Monotonic, ids: &mut LinkIds) -> Option<LinkId> {
        match self.state {
            OutgoingState::Idle { dial_at } if dial_at <= now => {
                let link = ids.next();
                self.state = OutgoingState::Dialling { link, deadline: now + PEER_DIAL_TIMEOUT };
                Some(link)
            }
            OutgoingState::Idle { .. } | OutgoingState::Dialling { .. } | OutgoingState::Established { .. } => None,
        }
    }

    /// The dial succeeded. The caller puts the hello into the first frame.
    pub(super) fn up(&mut self, now: Monotonic, link: LinkId) {
        assert!(self.is_dialling(link), "a link comes up once, after it was dialled");
        self.state = OutgoingState::Established { link, since: now };
        self.last_sent = now;
    }

    /// Handles a lost link or a failed dial. Redials at once if the link had worked, else with exponential backoff.
    pub(super) fn lost(&mut self, now: Monotonic, jitter: &mut Rng) {
        let pause = match self.failures {
            0 => Duration::ZERO,
            failures => {
                let pause = PEER_DIAL_PAUSE_MIN.saturating_mul(1 << (failures - 1).min(16));
                let pause = pause.min(PEER_DIAL_PAUSE_MAX);
                // Jitter, so that nodes do not redial in lockstep.
                pause / 2 + Duration::from_nanos(jitter.below(pause.as_nanos() as u64 / 2))
            }
        };
        self.failures = self.failures.saturating_add(1);
        self.forget(now + pause);
    }

    /// Gives the present link up and dials another one at once. Returns the link to close.
    pub(super) fn renew(&mut self, now: Monotonic) -> Option<LinkId> {
        let link = self.link();
        if link.is_some() {
            self.forget(now);
        }
        link
    }

    pub(super) fn is_established(&self) -> bool {
        matches!(self.state, OutgoingState::Established { .. })
    }

    pub(super) fn link(&self) -> Option<LinkId> {
        match self.state {
            OutgoingState::Idle { .. } => None,
            OutgoingState::Dialling { link, .. } | OutgoingState::Established { link, .. } => Some(link),
        }
    }

    fn forget(&mut self, dial_at: Monotonic) {
        self.state = OutgoingState::Idle { dial_at };
        self.full.clear();
        self.open = None;
        self.full_bytes = 0;
        self.unsent_bytes = 0;
        self.frames = 0;
        self.waiting_since = None;
        self.largest_bytes = 0;
    }

    /// Bytes that wait for the end of the turn or for the socket.
    pub(super) fn queued_bytes(&self) -> usize {
        self.unsent_bytes + self.full_bytes + self.open.as_ref().map_or(0, FrameBuilder::bytes)
    }

    /// The frame into which a section of this size goes, and its number.
    pub(super) fn frame_for(&mut self, section_bytes: usize) -> (&mut FrameBuilder, u64) {
        assert!(self.established().is_some(), "nothing is queued without a link");
        self.largest_bytes = self.largest_bytes.max(section_bytes);
        let full = self.open.as_ref().is_some_and(|open| {
            open.bytes() > PREFIX_BYTES + HEADER_BYTES
                && open.bytes() + section_bytes > limit!(PeerFrame, limits::PEER_FRAME_BYTES_TARGET)
        });
        if full {
            self.complete();
        }
        (self.open.get_or_insert_default(), self.frames + 1)
    }

    /// Closes the current frame. Later sections go into a new one.
    pub(super) fn complete(&mut self) {
        if let Some(frame) = self.open.take() {
            self.frames += 1;
            self.full_bytes += frame.bytes();
            self.full.push(frame);
        }
    }

    /// Whether a frame is due although nothing is queued.
    pub(super) fn ping_due(&self, now: Monotonic) -> bool {
        self.established().is_some() && now.since(self.last_sent) >= limits::PING_INTERVAL
    }

    /// Whether a ping will be due before the next tick.
    pub(super) fn ping_due_soon(&self, now: Monotonic) -> bool {
        self.established().is_some() && now.since(self.last_sent) >= limits::PING_INTERVAL / 4
    }

    /// Everything queued, to be sent now on the established link, and the number of the first frame.
    pub(super) fn take_frames(&mut self, now: Monotonic) -> Option<(LinkId, u64, Vec<FrameBuilder>)> {
        self.complete();
        let link = self.established().filter(|_| !self.full.is_empty())?;
        self.last_sent = now;
        self.unsent_bytes += self.full_bytes;
        self.full_bytes = 0;
        let first = self.frames - self.full.len() as u64 + 1;
        Some((link, first, std::mem::take(&mut self.full)))
    }

    pub(super) fn written(&mut self, bytes: usize) {
        // The driver also reports its keepalives, which were never counted.
        self.unsent_bytes = self.unsent_bytes.saturating_sub(bytes);
    }

    /// Starts the stall timer when bytes are charged to this link's window.
    pub(super) fn charged(&mut self, now: Monotonic) {
        self.waiting_since.get_or_insert(now);
    }

    /// Handles an acknowledgement. `progress`: it covers new frames. `idle`: no frames remain in flight.
    pub(super) fn acknowledged(&mut self, now: Monotonic, progress: bool, idle: bool) {
        self.failures = 0;
        if idle {
            self.waiting_since = None;
            self.largest_bytes = 0;
        } else if progress {
            self.waiting_since = Some(now);
        }
    }

    /// When the link counts as stalled. Only whole frames are acknowledged, so a large batch gets extra time.
    fn stalled_at(&self) -> Option<Monotonic> {
        const SLOW_BYTES_PER_SECOND: usize = 4 << 20;
        let sending = Duration::from_secs((self.largest_bytes / SLOW_BYTES_PER_SECOND) as u64);
        self.waiting_since.map(|since| since + limits::PEER_BULK_STALL + sending)
    }

    /// The next timer of this link. `down`: the peer is not up.
    pub(super) fn deadline(&self, lane: Lane, down: bool) -> Option<Monotonic> {
        match self.state {
            OutgoingState::Idle { dial_at } => Some(dial_at),
            OutgoingState::Dialling { deadline, .. } => Some(deadline),
            OutgoingState::Established { since, .. } => {
                let renew = down.then(|| since + limits::PEER_REDIAL_WHILE_DOWN);
                let other = match lane {
                    Lane::Raft => Some(self.last_sent + limits::PING_INTERVAL),
                    Lane::Bulk => self.stalled_at(),
                };
                earliest(renew, other)
            }
        }
    }

    /// Whether the link has timed out and must be closed.
    pub(super) fn timeout_kind(&self, now: Monotonic, lane: Lane, down: bool) -> LinkTimeout {
        match self.state {
            OutgoingState::Idle { .. } => LinkTimeout::No,
            OutgoingState::Dialling { deadline, .. } if deadline <= now => LinkTimeout::DialTimeout,
            OutgoingState::Dialling { .. } => LinkTimeout::No,
            OutgoingState::Established { since, .. } => {
                let silent = down && now.since(since) >= limits::PEER_REDIAL_WHILE_DOWN;
                let stalled = lane == Lane::Bulk && self.stalled_at().is_some_and(|at| at <= now);
                if silent || stalled { LinkTimeout::Silent } else { LinkTimeout::No }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkTimeout {
    No,
    DialTimeout,
    Silent,
}

/// A link that a peer dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incoming {
    /// No hello yet.
    Fresh {
        deadline: Monotonic,
    },
    /// The joining node that dialled this link was refused. Its frames are ignored until it closes the link.
    Refused {
        deadline: Monotonic,
    },
    Open(OpenLink),
}

/// The sender on a link, from its hello. Every later frame must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpenLink {
    pub(super) node: NodeId,
    pub(super) lane: Lane,
    pub(super) boot: BootNumber,
    /// The id that the dialling node gave this link.
    pub(super) number: LinkId,
    /// The highest number of a frame received.
    pub(super) frame: u64,
}
