//! The two clocks of a node, read here and nowhere else in the driver.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kauri_core::time::{Monotonic, Now, Wall};

/// Monotonic time counts from when the clock was made.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock {
    /// A clock whose monotonic time is zero now.
    #[expect(clippy::disallowed_methods, reason = "this is where a node's time comes from")]
    pub fn new() -> Self {
        Self { start: Instant::now() }
    }

    /// Reads the monotonic clock and the wall clock.
    #[expect(clippy::disallowed_methods, reason = "this is where a node's time comes from")]
    pub fn now(self) -> Now {
        let wall = match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(after) => i64::try_from(after.as_millis()).unwrap_or(i64::MAX),
            Err(before) => i64::try_from(before.duration().as_millis()).map_or(i64::MIN, |millis| -millis),
        };
        Now { monotonic: self.monotonic(), wall: Wall(wall) }
    }

    pub(crate) fn monotonic(self) -> Monotonic {
        Monotonic(u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }
}

/// The wall-clock time until `at`, or zero if it has passed.
#[expect(clippy::disallowed_methods, reason = "certificates are judged by this machine's clock")]
pub(super) fn time_until(at: SystemTime) -> std::time::Duration {
    at.duration_since(SystemTime::now()).unwrap_or_default()
}
