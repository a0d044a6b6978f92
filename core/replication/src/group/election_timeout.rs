//! The randomized election timeout.
//!
//! raft-rs draws it from the operating system's randomness whenever its term, role or leader changes. That value is
//! overwritten after every call with one from our seeded generator, drawn anew under the same condition, so that a run
//! is reproducible. raft-rs reads the value only at the start of a tick, before it could draw again.

use kauri_base::{limits::ELECTION_TICKS, rng::Rng};
use raft::StateRole;

#[derive(Debug)]
pub(super) struct ElectionTimeout {
    stream: Rng,
    seen: Option<(u64, StateRole, u64)>,
    ticks: usize,
}

impl ElectionTimeout {
    pub(super) fn new(stream: Rng) -> Self {
        Self { stream, seen: None, ticks: ELECTION_TICKS }
    }

    /// The randomized timeout for this term, role and leader: between one and two times the base election timeout.
    pub(super) fn ticks(&mut self, term: u64, role: StateRole, leader: u64) -> usize {
        if self.seen != Some((term, role, leader)) {
            self.seen = Some((term, role, leader));
            let extra = self.stream.below(ELECTION_TICKS as u64);
            self.ticks = ELECTION_TICKS + usize::try_from(extra).expect("the jitter is below ELECTION_TICKS");
        }
        self.ticks
    }
}
