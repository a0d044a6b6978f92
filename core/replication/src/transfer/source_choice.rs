//! Chooses a follower or the leader as the source of a move's next batches. Applied batches are equal on all replicas.
//!
//! Invariants: the leader gets a request often enough to keep the transfer open, and serves everything that the
//! follower does not. Does not choose the follower.

use std::time::Duration;

use kauri_base::{
    limits::{TRANSFER_IDLE_TIMEOUT, TRANSFER_RESPONSE_TIMEOUT},
    time::Monotonic,
};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// After the follower fails to serve a request, requests go to the leader for this long.
const FALLBACK: Duration = Duration::from_secs(20);
const _: () = assert!(
    KEEPALIVE_INTERVAL.as_nanos() + 2 * TRANSFER_RESPONSE_TIMEOUT.as_nanos() < TRANSFER_IDLE_TIMEOUT.as_nanos()
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Follower,
    Leader,
    /// A minimal request to the leader, sent only so that the leader does not time the transfer out.
    Keepalive,
}

#[derive(Debug)]
pub(super) struct SourceChoice {
    keepalive_at: Monotonic,
    fallback_until: Monotonic,
    is_leader_next: bool,
    /// The time of the first of the follower's consecutive refusals.
    busy_since: Option<Monotonic>,
}

impl SourceChoice {
    pub(super) fn new(now: Monotonic) -> Self {
        Self { keepalive_at: now + KEEPALIVE_INTERVAL, fallback_until: now, is_leader_next: false, busy_since: None }
    }

    /// Chooses the source of the next request.
    pub(super) fn next(&mut self, now: Monotonic) -> Source {
        let source = if std::mem::take(&mut self.is_leader_next) || now < self.fallback_until {
            Source::Leader
        } else if now >= self.keepalive_at {
            Source::Keepalive
        } else {
            return Source::Follower;
        };
        self.keepalive_at = now + KEEPALIVE_INTERVAL;
        source
    }

    pub(super) fn follower_served(&mut self) {
        self.busy_since = None;
    }

    /// Falls back to the leader only if the follower stays busy, as with a stalled disk. A follower that has only hit
    /// its rate limit soon serves again.
    pub(super) fn follower_busy(&mut self, now: Monotonic) {
        if now.since(*self.busy_since.get_or_insert(now)) >= KEEPALIVE_INTERVAL {
            self.fall_back(now);
        }
    }

    pub(super) fn use_leader_once(&mut self) {
        self.is_leader_next = true;
    }

    pub(super) fn fall_back(&mut self, now: Monotonic) {
        (self.fallback_until, self.busy_since) = (now + FALLBACK, None);
    }
}
