//! The two kinds of time that the driver passes to the core. Nothing here reads a clock.
//!
//! Invariant: [`Monotonic`] only drives timers. [`Wall`] goes into record timestamps and time-based commands, and
//! safety never depends on it.

use std::{
    ops::{Add, Sub},
    time::Duration,
};

use crate::limits;

/// Time since an arbitrary start, in nanoseconds; never goes backwards within a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(pub u64);

crate::record! {
    /// Milliseconds since 1970 (UTC), by the node's clock. May be wrong by years and may jump.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct Wall(pub i64);
}

/// Both clocks, read once per turn by the driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    pub monotonic: Monotonic,
    pub wall: Wall,
}

impl Monotonic {
    /// How long ago `earlier` was; zero if it is in the future.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Monotonic {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Monotonic {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

#[inline]
pub fn earliest(a: Option<Monotonic>, b: Option<Monotonic>) -> Option<Monotonic> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, None) => a,
        (None, b) => b,
    }
}

/// How long a node waits before it suspects a leader or a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Raft's election timeout, after which followers campaign regardless of the failure detector.
    pub election: Duration,
    /// A peer counts as down after this long without a frame. At most `election`.
    pub peer_down: Duration,
}

impl Timeouts {
    pub const DEFAULT: Self = Self {
        election: limits::TICK.saturating_mul(limits::ELECTION_TICKS as u32),
        peer_down: limits::PEER_DOWN_AFTER,
    };

    /// One Raft tick. Heartbeats and everything else that counts ticks keep their ratio to the election timeout.
    pub fn tick(self) -> Duration {
        self.election / limits::ELECTION_TICKS as u32
    }
}
