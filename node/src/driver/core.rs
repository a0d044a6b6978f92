//! The interface that the driver needs from a core.
//!
//! Production uses only the shard of `kauri_core`. The trait lets the driver's tests script a core's effects.

use kauri_core::{
    io::{Effects, Input, Urgency},
    metrics::Family,
    shard::Shard,
    status::NotReady,
    time::{Monotonic, Now},
};

/// A state machine with the inputs and effects of [`kauri_core::io`]. It stays on one thread, so it need not be `Send`.
pub trait Core {
    /// Handles one input, and returns whether [`Core::poll`] must follow. May be called many times before a poll.
    fn handle(&mut self, now: Now, input: Input) -> Urgency;

    /// Fills the empty `effects` with the results of all handled inputs and expired timers.
    fn poll(&mut self, now: Now, effects: &mut Effects);

    /// When [`Core::poll`] must be called even without input. The driver reads it after each poll.
    fn next_deadline(&self) -> Option<Monotonic>;

    /// Whether a rollout may stop the next node. May be called at any time.
    fn readiness(&self) -> Result<(), NotReady> {
        Ok(())
    }

    /// The metrics of the core. May be called at any time.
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
