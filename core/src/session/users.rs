//! Limits each user's share of the core's thread and of the response memory.
//!
//! Invariant: a turn starts about [`USER_TURN`] of work for one user, and one request more. A user's unsent responses
//! leave room for those of others. A user's waiting connections resume in arrival order.
//!
//! Processor time is estimated by each request, not measured. Clients without a login have only node-wide limits.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    fair_limits::FairLimits,
    ids::{ConnectionId, UserId},
    limits::{RESPONSE_RESERVE_BYTES, USER_TURN},
    time::Monotonic,
};

/// The memory of responses not yet written to sockets, by user.
#[derive(Debug)]
pub struct UnsentBytes {
    limits: FairLimits,
    budget: usize,
}

impl UnsentBytes {
    pub(super) fn new(budget: usize) -> Self {
        Self { limits: FairLimits::default(), budget }
    }

    pub fn total(&self) -> usize {
        self.limits.total()
    }

    /// The response memory in use, as counted against this user. The user's own bytes count twice, which limits it to
    /// half the budget. If the heaviest user overshoots its half, the excess is not counted against other users.
    pub fn counted_for(&self, user: Option<UserId>) -> usize {
        let half = self.budget / 2;
        let own = self.limits.of(user);
        let largest = if self.total() - own > half { self.limits.largest() } else { 0 };
        self.total() + own - if largest > own { largest.saturating_sub(half) } else { 0 }
    }

    /// Whether there is room for one more response.
    pub(super) fn has_room(&self, user: Option<UserId>) -> bool {
        self.counted_for(user) < self.budget + RESPONSE_RESERVE_BYTES
    }

    /// Whether the user alone holds all the memory. Then even its Produce requests wait: their responses can be large.
    pub(super) fn holds_whole_budget(&self, user: Option<UserId>) -> bool {
        self.limits.of(user) >= self.budget
    }

    /// Whether the user gets only small responses.
    pub(super) fn is_limited(&self, user: Option<UserId>) -> bool {
        self.counted_for(user) >= self.budget
    }

    /// Whether any user may be limited to small responses.
    pub(super) fn is_under_pressure(&self) -> bool {
        2 * self.total() >= self.budget && self.total() + self.limits.largest() >= self.budget
    }

    pub(super) fn resize(&mut self, user: Option<UserId>, before: usize, after: usize) {
        self.limits.resize(user, before, after);
    }
}

/// The time at which each user's estimated work ends.
#[derive(Debug, Default)]
pub(super) struct Work {
    busy_until: BTreeMap<UserId, Monotonic>,
    sweep_at: Monotonic,
    total: Duration,
}

impl Work {
    pub(super) fn total(&self) -> Duration {
        self.total
    }

    pub(super) fn add(&mut self, now: Monotonic, user: Option<UserId>, time: Duration) {
        self.total += time;
        let Some(user) = user else { return };
        if self.sweep_at <= now {
            self.sweep_at = now + Duration::from_secs(10);
            self.busy_until.retain(|_, until| *until > now);
        }
        let until = self.busy_until.entry(user).or_default();
        *until = now.max(*until) + time;
    }

    /// When the user's next request may start; `None` if it may start now.
    pub(super) fn waits_until(&self, now: Monotonic, user: Option<UserId>) -> Option<Monotonic> {
        self.busy_until.get(&user?).filter(|until| **until > now + USER_TURN).map(|until| *until - USER_TURN)
    }
}

/// Per-user queues of connections that wait for their user's share, in arrival order.
#[derive(Debug, Default)]
pub(super) struct Queues {
    by_user: BTreeMap<Option<UserId>, VecDeque<ConnectionId>>,
    queued: BTreeSet<ConnectionId>,
}

impl Queues {
    pub(super) fn push(&mut self, user: Option<UserId>, id: ConnectionId) {
        if self.queued.insert(id) {
            self.by_user.entry(user).or_default().push_back(id);
        }
    }

    /// Takes the first connection of a user that may continue.
    pub(super) fn pop(&mut self, may_proceed: impl Fn(Option<UserId>) -> bool) -> Option<ConnectionId> {
        let user = self.users().find(|user| may_proceed(*user))?;
        let queue = self.by_user.get_mut(&user).expect("the chosen user has a queue");
        let id = queue.pop_front().expect("a user's queue is removed when it empties");
        if queue.is_empty() {
            self.by_user.remove(&user);
        }
        self.queued.remove(&id);
        Some(id)
    }

    pub(super) fn users(&self) -> impl Iterator<Item = Option<UserId>> {
        self.by_user.keys().copied()
    }
}
