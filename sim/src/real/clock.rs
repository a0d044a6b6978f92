//! Real time, expressed in the simulator's time types.
//!
//! It counts from 1970, not from the start of the run: clients use it for record timestamps, and other brokers may
//! delete records that look old.

use std::time::{Duration, Instant as Real, SystemTime, UNIX_EPOCH};

use crate::time::{Instant, Span};

#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    real: Real,
    began: Instant,
}

impl Clock {
    #[expect(clippy::disallowed_methods, reason = "this is where real time comes in")]
    pub(super) fn start() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            real: Real::now(),
            began: Instant(u64::try_from(since.as_nanos()).expect("Unix nanoseconds fit into u64")),
        }
    }

    pub(super) fn began(self) -> Instant {
        self.began
    }

    pub(super) fn elapsed(self) -> Span {
        Span(u64::try_from(self.real.elapsed().as_nanos()).expect("milliseconds fit into i64"))
    }

    pub(super) fn now(self) -> Instant {
        self.began + self.elapsed()
    }

    /// The time remaining until `at`.
    pub(super) fn until(self, at: Instant) -> Duration {
        Duration::from_nanos(at.since(self.now()).0)
    }
}
