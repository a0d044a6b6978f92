//! Limits the time that the leaders of all coordinator partitions of a node spend on work that no request pays for.
//!
//! Invariant: such work takes at most half of the core's thread, and none starts while more than [`TURN_NANOS`] of it
//! is not yet made up for by a pause.

use std::{cell::Cell, time::Duration};

use kauri_base::time::Monotonic;

/// The estimated processor time after which a kind of work lets the node serve requests.
pub(super) const TURN_NANOS: usize = 2_000_000;

#[derive(Debug, Default)]
pub struct Pace {
    busy_until: Cell<Monotonic>,
    total: Cell<Duration>,
}

impl Pace {
    /// The estimated processor time since the start.
    pub fn total(&self) -> Duration {
        self.total.get()
    }

    pub(super) fn spend(&self, now: Monotonic, nanos: usize) {
        if nanos > 0 {
            let time = Duration::from_nanos(nanos as u64);
            self.total.set(self.total.get() + time);
            self.busy_until.set(now.max(self.busy_until.get()) + 2 * time);
        }
    }

    /// From when on more work may start.
    pub(super) fn resumes_at(&self) -> Monotonic {
        Monotonic(self.busy_until.get().0.saturating_sub(TURN_NANOS as u64))
    }
}
