//! What the driver drives.
//!
//! The product's only core is the shard of `kauri_core`; the trait exists so that the driver's own tests can script
//! what a core asks for.

use kauri_core::{
    io::{Effects, Input, Urgency},
    metrics::Family,
    shard::Shard,
    status::NotReady,
    time::{Monotonic, Now},
};

/// A state machine behind the surface of [`kauri_core::io`]. Lives on one thread from its first to its last moment,
/// so it need not be `Send`.
pub trait Core {
    /// Takes in one thing that happened, and says whether [`Core::poll`] has to follow. Called any number of times before.
    fn handle(&mut self, now: Now, input: Input) -> Urgency;

    /// Says what to do about everything handled so far, and about time that has passed. `effects` is empty before.
    fn poll(&mut self, now: Now, effects: &mut Effects);

    /// When [`Core::poll`] wants to be called again even if nothing happens. Asked after each poll.
    fn next_deadline(&self) -> Option<Monotonic>;

    /// Whether a rollout may stop the next node. May be asked at any time.
    fn readiness(&self) -> Result<(), NotReady> {
        Ok(())
    }

    /// What it can be watched by. May be asked at any time.
    fn measure(&self, _now: Now) -> Vec<Family> {
        Vec::new()
    }
}

impl Core for Shard {
    fn handle(&mut self, now: Now, input: Input) -> Urgency {
        Self::handle(self, now, input)
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        Self::poll(self, now, effects);
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        Self::next_deadline(self)
    }

    fn readiness(&self) -> Result<(), NotReady> {
        Self::readiness(self)
    }

    fn measure(&self, now: Now) -> Vec<Family> {
        Self::measure(self, now)
    }
}
