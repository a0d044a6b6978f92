//! Paces background writes, so that they do not delay the WAL.
//!
//! A WAL sync waits for everything that the device is writing. So while the WAL is in use, other files reach the
//! device in slices. The slice size follows the size of WAL writes, which grows with load and sync latency. That lets
//! segments keep up with the WAL on any device, with no rate to configure.
//!
//! Invariant: pacing only adds syncs and pauses, and the core never relies on them for durability.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// A slow SSD writes this much in about a millisecond.
pub(super) const SLICE_BYTES_MIN: u64 = 256 << 10;
/// The slice size while the WAL is idle.
const SLICE_BYTES_MAX: u64 = 8 << 20;
/// Very large writes get larger slices, because they indicate a backlog, as when a replica catches up.
const SLICES_PER_WRITE_MAX: u64 = 12;
const PAUSE_MAX: Duration = Duration::from_millis(5);
const WAL_IDLE_AFTER: Duration = Duration::from_secs(1);

/// The time of the last WAL write, and a moving average of their sizes.
#[derive(Debug, Default)]
pub(super) struct Pacing(Mutex<Option<(Instant, u64)>>);

impl Pacing {
    pub(super) fn wal_wrote(&self, now: Instant, bytes: u64) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Some((now, (last.map_or(0, |(_, average)| average) * 7 + bytes) / 8));
    }

    /// The size of the next slice of a write of `write_bytes`.
    pub(super) fn slice_bytes(&self, now: Instant, write_bytes: u64) -> u64 {
        match *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((at, average)) if now.duration_since(at) < WAL_IDLE_AFTER => {
                (3 * average).max(write_bytes / SLICES_PER_WRITE_MAX).clamp(SLICE_BYTES_MIN, SLICE_BYTES_MAX)
            }
            Some(_) | None => SLICE_BYTES_MAX,
        }
    }
}

/// How long to leave the disk to the WAL after a slice's sync. Zero for larger slices, which indicate a backlog.
pub(super) fn pause(slice_bytes: u64, took: Duration) -> Duration {
    if slice_bytes == SLICE_BYTES_MIN { took.min(PAUSE_MAX) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "pacing takes real instants")]
    fn slices_are_small_only_while_wal_writes_are_small() {
        let (pacing, now) = (Pacing::default(), Instant::now());
        assert_eq!(pacing.slice_bytes(now, 0), SLICE_BYTES_MAX);
        pacing.wal_wrote(now, 4096);
        assert_eq!(pacing.slice_bytes(now, 0), SLICE_BYTES_MIN);
        assert_eq!(pacing.slice_bytes(now + WAL_IDLE_AFTER, 0), SLICE_BYTES_MAX);
        (0..20).for_each(|_| pacing.wal_wrote(now, 2 << 20));
        assert!(pacing.slice_bytes(now, 0) > 2 << 20, "segments keep up with the WAL");
    }
}
