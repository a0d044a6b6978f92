//! A one-way network path between two machines. It has delay, packet loss and bandwidth, and can be cut or stalled.
//!
//! Invariant: the two directions are independent; cutting one does not affect the other.

use super::Delay;
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::{
        limits::{SPEED_MAX, USUAL_LOSS_MAX},
        line::plan_line,
    },
    rng::{Chance, Rng},
    time::{Instant, Span},
};

/// The initial retransmission timeout. It doubles with each further loss.
const RETRANSMISSION: Span = Span::milliseconds(200);
/// The maximum number of consecutive random losses of one TCP segment.
const LOSSES_MAX: u32 = 5;

plan_line! {
    /// The delay, loss and bandwidth of a path.
    pub struct PathQuality {
        pub delay: Delay = Default(Delay::Exponential { least: Span::microseconds(100), mean: Span::microseconds(500) }),
        /// The probability of packet loss.
        pub loss: Chance [Chance::NEVER..=USUAL_LOSS_MAX] = Default(Chance::NEVER),
        /// The chance that a TCP segment arrives in two parts.
        pub fragment: Chance = Default(Chance::NEVER),
        pub bytes_per_microsecond: u64 [1..=SPEED_MAX] = Default(125),
    }
}

#[derive(Debug)]
pub(crate) struct Path {
    quality: PathQuality,
    delays: Rng,
    losses: Rng,
    fragments: Rng,
    /// When all bytes sent so far will have been transmitted.
    free_at: Instant,
    cuts: u32,
    clogs: u32,
}

impl Path {
    pub(crate) fn new(seed: u64, from: usize, to: usize, quality: PathQuality) -> Self {
        assert!(quality.bytes_per_microsecond > 0, "a path's bandwidth is positive");
        Self {
            quality,
            delays: Rng::new(seed, "network delay", from, to),
            losses: Rng::new(seed, "network loss", from, to),
            fragments: Rng::new(seed, "network fragment", from, to),
            free_at: Instant::default(),
            cuts: 0,
            clogs: 0,
        }
    }

    pub(crate) fn delay(&mut self) -> Span {
        self.quality.delay.draw(&mut self.delays)
    }

    /// When a TCP segment of `bytes` sent now arrives, unless the path is cut.
    pub(crate) fn arrival(&mut self, now: Instant, bytes: usize, fault_effects: &mut FaultEffects) -> Instant {
        let sent = self.free_at.max(now) + Span(bytes as u64 * 1_000 / self.quality.bytes_per_microsecond);
        self.free_at = sent;
        let mut arrival = sent + self.delay();
        let mut wait = RETRANSMISSION;
        for _ in 0..LOSSES_MAX {
            if !self.losses.chance(self.quality.loss) {
                break;
            }
            fault_effects.add(FaultEffect::Loss);
            arrival = arrival + wait;
            wait = wait * 2;
        }
        arrival
    }

    /// Randomly decides whether to split a TCP segment of `bytes` bytes, and returns the split position.
    pub(crate) fn fragment(&mut self, bytes: usize) -> Option<usize> {
        (bytes > 1 && self.fragments.chance(self.quality.fragment)).then(|| 1 + self.fragments.index(bytes - 1))
    }

    pub(crate) fn lose(&mut self, loss: Chance) {
        self.quality.loss = loss;
    }

    pub(crate) fn loses(&self, loss: Chance) -> bool {
        self.quality.loss == loss
    }

    pub(crate) fn cut(&mut self) {
        self.cuts += 1;
    }

    pub(crate) fn heal(&mut self) {
        self.cuts = self.cuts.checked_sub(1).expect("each cut is healed once");
    }

    pub(crate) fn clog(&mut self) {
        self.clogs += 1;
    }

    pub(crate) fn unclog(&mut self) {
        self.clogs = self.clogs.checked_sub(1).expect("each clog is undone once");
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.cuts > 0
    }

    pub(crate) fn is_open(&self) -> bool {
        self.cuts == 0 && self.clogs == 0
    }
}
