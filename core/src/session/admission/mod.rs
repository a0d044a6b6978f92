//! The memory of requests: how many bytes the driver may read from each connection.
//!
//! Credit has three sources. Every connection has a small *allowance*. A busy one gets a *window* for a short time, so
//! that it is read without a round trip to the core. No connection waits for either. A frame that needs more *borrows*
//! from the shared budget, in pieces no larger than the bytes already received.
//!
//! Invariant: a frame gets a piece only if all its remaining bytes fit beside the pieces of all incomplete frames. So
//! the frame that got the last piece can always complete, and then the one before it: incomplete frames never deadlock.
//! Complete frames need no more of this memory. docs/design/requests.md covers reclaiming it from slow clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::api::ApiKey;

use crate::{
    ids::{ConnectionId, UserId},
    io::{CreditReport, Effects},
    limits::CLIENT_ALLOWANCE_BYTES,
    time::Monotonic,
};

/// The largest read credit window. A connection with this many bytes of pending requests cannot borrow more memory.
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// A credit window is revoked after this time, so that idle and throttled connections keep none.
const WINDOW_LEASE: Duration = Duration::from_secs(2);
const PIECE_BYTES_MAX: usize = 1 << 20;
/// A client counts as overdue when it leaves borrowed read credit unused, or keeps a request waiting, for this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
/// A frame that has waited this long gets precedence, and overdue clients are closed to make room for it.
const STARVED_AFTER: Duration = Duration::from_secs(1);
/// A large frame leaves room for an older one for this long at most.
const YIELD_MAX: Duration = Duration::from_secs(5);
/// How often to look for memory to reclaim while frames wait.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Above this many deferred frames, they are retried only once per `REVIEW_INTERVAL`, which bounds the cost of a turn.
const DEFERRED_RETRIES_MAX: usize = 256;

/// A set of connections that share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Node,
    /// Connections that have not logged in yet.
    Unauthenticated,
    User(UserId),
}

/// Whether the next request of a connection could start if it were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    Open,
    /// Earlier requests block the next one. [`Admission::wake`] is called when they make progress.
    Closed,
    /// The client is over a quota until this time.
    Until(Monotonic),
}

/// Distributes the request memory among connections as read credit.
#[derive(Debug, Default)]
pub(super) struct Admission {
    budget: usize,
    accounts: BTreeMap<ConnectionId, Account>,
    borrowed: BTreeMap<Scope, Borrowed>,
    borrowers: BTreeSet<ConnectionId>,
    /// The sum of all credit windows. It is limited to a quarter of `budget`, and is not counted against `budget`.
    window_bytes: usize,
    /// When the credit windows of connections expire.
    leases: Timeline,
    /// Frames that want credit, by their age.
    queue: Timeline,
    /// Frames that must wait for other frames to complete, by age.
    deferred: Timeline,
    /// Throttled frames, by the time at which their quota allows reading.
    gated: Timeline,
    /// The connection whose frame has precedence over later ones, and since when.
    priority: Option<(Monotonic, ConnectionId)>,
    review_at: Monotonic,
    /// Credits that the next [`Admission::admit`] passes to the driver.
    credits: Vec<(ConnectionId, usize)>,
}

type Timeline = BTreeSet<(Monotonic, ConnectionId)>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Borrowed {
    incomplete: usize,
    complete: usize,
}

/// One connection's memory. `credit + unanswered` equals the allowance plus `window` plus what is `borrowed`.
#[derive(Debug, Default)]
struct Account {
    /// The scope that limits the connection in addition to [`Scope::Node`].
    scope: Option<Scope>,
    /// The driver's credit, including the bytes already read of the next frame.
    credit: usize,
    in_flight: usize,
    window: usize,
    /// Whether the credit window is unexpired. After expiry, credit freed by responses shrinks the window instead.
    has_lease: bool,
    borrowed: Borrowed,
    last_frame_bytes: usize,
    /// When the connection last got credit or completed a frame.
    progressed: Monotonic,
    frame: Option<Frame>,
}

/// An incomplete frame for which the credit did not suffice.
#[derive(Clone, Copy, Debug)]
struct Frame {
    length: usize,
    api: ApiKey,
    /// When the frame began to wait, which determines its queue position.
    began: Monotonic,
    /// The frame has no credit left.
    waits: bool,
    /// The frame is queued only while its gate is open.
    gate: Gate,
}

impl Borrowed {
    fn total(self) -> usize {
        self.incomplete + self.complete
    }
}

impl Account {
    fn scopes(&self) -> impl Iterator<Item = Scope> + use<> {
        [Scope::Node].into_iter().chain(self.scope)
    }

    fn waiting_frame(&self) -> Option<Frame> {
        self.frame.filter(|frame| frame.waits)
    }
}

impl Admission {
    /// `budget`: the bytes that all connections may borrow.
    pub(super) fn new(budget: usize) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(super) fn open(&mut self, id: ConnectionId, scope: Option<Scope>) {
        self.accounts.insert(id, Account { scope, credit: CLIENT_ALLOWANCE_BYTES, ..Account::default() });
    }

    pub(super) fn close(&mut self, id: ConnectionId) {
        self.update(id, |account| *account = Account::default());
        self.accounts.remove(&id);
    }

    pub(super) fn log_in(&mut self, id: ConnectionId, user: UserId) {
        self.update(id, |account| account.scope = Some(Scope::User(user)));
    }

    /// Records a complete frame. Bytes delivered without credit count as borrowed.
    pub(super) fn received(&mut self, now: Monotonic, id: ConnectionId, length: usize) {
        self.update(id, |account| {
            let complete = account.borrowed.total() + length.saturating_sub(account.credit);
            account.borrowed = Borrowed { incomplete: 0, complete };
            account.credit = account.credit.saturating_sub(length);
            account.in_flight += length;
            (account.frame, account.last_frame_bytes, account.progressed) = (None, length, now);
        });
    }

    /// Releases `bytes` of request frames whose responses were sent.
    pub(super) fn on_response(&mut self, now: Monotonic, id: ConnectionId, bytes: usize) {
        self.give(now, id, |account| {
            account.in_flight -= bytes;
            let left = repay(&mut account.borrowed.complete, bytes);
            if account.has_lease { left } else { repay(&mut account.window, left) }
        });
        self.wake(now, id);
    }

    pub(super) fn report(&mut self, now: Monotonic, id: ConnectionId, report: CreditReport) {
        match report {
            CreditReport::Exhausted { length, received, api_key } => self.update(id, |account| {
                // If these differ, more credit is on its way to the driver, which reports again if that runs out too.
                if received == account.credit {
                    let api = api_key.and_then(|key| ApiKey::try_from(key).ok()).unwrap_or(ApiKey::Produce);
                    let began = account.frame.filter(|frame| frame.gate == Gate::Open).map_or(now, |frame| frame.began);
                    account.frame = Some(Frame { length, api, began, waits: true, gate: Gate::Open });
                }
            }),
            // The window may have shrunk since the recall, so give back any returned credit that exceeds it.
            CreditReport::Returned { bytes } => self.give(now, id, |account| {
                account.credit -= bytes;
                repay(&mut account.window, bytes)
            }),
        }
    }

    /// Queues the connection's frame again, because its [`Gate`] may have opened.
    pub(super) fn wake(&mut self, now: Monotonic, id: ConnectionId) {
        if let Some(frame) =
            self.accounts.get(&id).and_then(Account::waiting_frame).filter(|frame| frame.gate != Gate::Open)
        {
            let frame = Frame { began: now, gate: Gate::Open, ..frame };
            self.update(id, |account| account.frame = Some(frame));
        }
    }

    /// Makes all throttled frames due, after quotas have changed.
    pub(super) fn end_throttles(&mut self) {
        self.gated = self.gated.iter().map(|(_, id)| (Monotonic(0), *id)).collect();
    }

    /// Gives credit to the frames that may have some, oldest first, and ends the windows that are due.
    pub(super) fn admit(&mut self, now: Monotonic, effects: &mut Effects, gate: impl Fn(ConnectionId, ApiKey) -> Gate) {
        while let Some(id) = pop_due(&mut self.leases, now) {
            let Some(account) = self.accounts.get_mut(&id) else { continue };
            account.has_lease = false;
            effects.client_recalls.push((id, account.window));
        }
        while let Some(id) = pop_due(&mut self.gated, now) {
            self.wake(now, id);
        }
        self.choose_priority(now);
        if self.deferred.len() <= DEFERRED_RETRIES_MAX || self.review_at <= now {
            self.queue.extend(std::mem::take(&mut self.deferred));
        }
        let mut next = self.queue.first().copied();
        while let Some(key @ (_, id)) = next {
            next = self.queue.range(key..).nth(1).copied();
            let account = &self.accounts[&id];
            let frame = account.frame.expect("a queued connection has a pending frame");
            let gate = match account.borrowed.incomplete {
                0 if account.in_flight >= WINDOW_BYTES_MAX => Gate::Closed,
                0 => gate(id, frame.api),
                // A frame that already holds memory must be allowed to complete.
                _ => Gate::Open,
            };
            if gate != Gate::Open {
                self.update(id, |account| account.frame = Some(Frame { gate, ..frame }));
            } else if let Some(bytes) = self.window_growth(account, frame) {
                if !account.has_lease {
                    self.leases.insert((now + WINDOW_LEASE, id));
                }
                self.give(now, id, |account| {
                    (account.window, account.has_lease) = (account.window + bytes, true);
                    bytes
                });
            } else if account.scope.is_some_and(|scope| self.shortage(scope, account, frame, 0) > 0)
                || self.shortage(Scope::Node, account, frame, self.reserved(now, frame)) > 0
            {
                self.queue.remove(&key);
                self.deferred.insert(key);
            } else if self.free(Scope::Node) == 0 {
                break;
            } else {
                let bytes = self.piece(account, frame);
                self.give(now, id, |account| {
                    account.borrowed.incomplete += bytes;
                    bytes
                });
            }
        }
        effects.client_credits.append(&mut self.credits);
    }

    /// The bytes to add to the credit window; `None` if too few to complete the frame. Earlier requests set the amount.
    fn window_growth(&self, account: &Account, frame: Frame) -> Option<usize> {
        let free = self.budget / 4 - self.window_bytes;
        let grant = (8 * account.last_frame_bytes).max(account.in_flight);
        let bytes = grant.min(free / 4).min(WINDOW_BYTES_MAX - account.window);
        (account.scope != Some(Scope::Unauthenticated) && account.credit + bytes >= frame.length).then_some(bytes)
    }

    /// The next piece of credit for a frame. Zero if complete requests hold all the memory.
    fn piece(&self, account: &Account, frame: Frame) -> usize {
        let grant = account.credit.max(account.last_frame_bytes).clamp(CLIENT_ALLOWANCE_BYTES, PIECE_BYTES_MAX);
        account.scopes().map(|scope| self.free(scope)).fold(grant.min(frame.length - account.credit), usize::min)
    }

    /// How far the frame's remaining bytes, the scope's incomplete frames and `kept` exceed the scope's limit.
    fn shortage(&self, scope: Scope, account: &Account, frame: Frame, kept: usize) -> usize {
        // Large frames leave room for normal-sized ones.
        let limit = self.limit(scope).min(if self.is_large(frame) { self.budget / 8 * 7 } else { self.budget });
        (self.borrowed_in(scope).incomplete + kept + frame.length - account.credit).saturating_sub(limit)
    }

    /// Gives precedence to the oldest frame that does not fit, until it is complete or its client pauses.
    fn choose_priority(&mut self, now: Monotonic) {
        let is_progressing = |(since, id): &(Monotonic, ConnectionId)| {
            self.accounts.get(id).is_some_and(|account| {
                account.frame.is_some_and(|frame| {
                    frame.began < *since
                        && frame.gate == Gate::Open
                        && (frame.waits || now < account.progressed + STARVED_AFTER)
                })
            })
        };
        let oldest = self.deferred.first().filter(|(began, _)| *began + STARVED_AFTER <= now);
        self.priority = self.priority.filter(is_progressing).or(oldest.map(|(_, id)| (now, *id)));
    }

    /// The bytes that this frame must leave for the frame with precedence, which smaller frames could otherwise starve.
    fn reserved(&self, now: Monotonic, frame: Frame) -> usize {
        let yields = |since| since < frame.began && now < frame.began + YIELD_MAX && self.is_large(frame);
        let Some((_, id)) = self.priority.filter(|(since, _)| yields(*since)) else { return 0 };
        let priority = &self.accounts[&id];
        priority.frame.map_or(0, |frame| frame.length.saturating_sub(priority.credit))
    }

    fn is_large(&self, frame: Frame) -> bool {
        frame.length > self.budget / 64
    }

    fn limit(&self, scope: Scope) -> usize {
        match scope {
            Scope::Node => self.budget,
            Scope::Unauthenticated => self.budget / 16,
            Scope::User(_) => self.budget / 8 * 7,
        }
    }

    fn borrowed_in(&self, scope: Scope) -> Borrowed {
        self.borrowed.get(&scope).copied().unwrap_or_default()
    }

    fn free(&self, scope: Scope) -> usize {
        self.limit(scope).saturating_sub(self.borrowed_in(scope).total())
    }

    /// Whether [`Self::overdue`] and [`Self::blocking_holders`] are due. Call it after [`Self::admit`].
    pub(super) fn begin_review(&mut self, now: Monotonic) -> bool {
        let is_due = self.waiting_frames() > 0 && self.review_at <= now;
        if is_due {
            self.review_at = now + REVIEW_INTERVAL;
        }
        is_due
    }

    /// The shortest prefix of `holders` whose complete requests hold the memory that waiting frames need.
    pub(super) fn blocking_holders(&self, holders: impl Iterator<Item = ConnectionId>) -> BTreeSet<ConnectionId> {
        let wanted = self.queue.iter().flat_map(|(_, id)| self.accounts[id].scopes());
        let full: BTreeSet<Scope> = wanted.filter(|scope| self.free(*scope) == 0).collect();
        let holders = holders.filter(|id| self.accounts[id].scopes().any(|scope| full.contains(&scope)));
        // Count only frames that already hold borrowed memory; the others may turn out to be blocked anyway.
        let begun =
            self.queue.iter().map(|(_, id)| &self.accounts[id]).filter(|account| account.borrowed.incomplete > 0);
        let remaining: usize = begun.filter_map(|account| Some(account.frame?.length - account.credit)).sum();
        covering(holders.map(|id| (self.accounts[&id].borrowed.complete, id)), remaining + self.budget / 32).collect()
    }

    /// The overdue connections to close because a frame needs their memory. `is_parked`: whether a connection's client
    /// controls how long its requests wait.
    pub(super) fn overdue(&self, now: Monotonic, is_parked: impl Fn(ConnectionId) -> bool) -> BTreeSet<ConnectionId> {
        #[derive(Default)]
        struct Overdue {
            holders: BTreeSet<(usize, ConnectionId)>,
            sum: Borrowed,
            needed: usize,
        }
        let mut by_scope: BTreeMap<Scope, Overdue> = BTreeMap::new();
        let borrowers = self.borrowers.iter().map(|id| (*id, &self.accounts[id]));
        for (id, account) in borrowers.filter(|(_, account)| account.progressed + OVERDUE_AFTER <= now) {
            let incomplete = if account.waiting_frame().is_none() { account.borrowed.incomplete } else { 0 };
            let complete = if is_parked(id) { account.borrowed.complete } else { 0 };
            for scope in account.scopes() {
                let overdue = by_scope.entry(scope).or_default();
                overdue.holders.insert((incomplete + complete, id));
                overdue.sum.incomplete += incomplete;
                overdue.sum.complete += complete;
            }
        }
        for account in self.queue.iter().chain(&self.deferred).map(|(_, id)| &self.accounts[id]) {
            let frame = account.frame.expect("a queued connection has a pending frame");
            for scope in account.scopes().filter(|_| frame.began + STARVED_AFTER <= now) {
                let Some(Overdue { sum, needed, .. }) = by_scope.get_mut(&scope) else { continue };
                // Close overdue clients only if that unblocks the frame, or if they hold over half the scope's memory.
                let shortage =
                    Some(self.shortage(scope, account, frame, sum.complete)).filter(|bytes| *bytes <= sum.total());
                *needed = shortage.unwrap_or(0).max(sum.total().saturating_sub(self.limit(scope) / 2)).max(*needed);
            }
        }
        by_scope.into_values().flat_map(|overdue| covering(overdue.holders.into_iter().rev(), overdue.needed)).collect()
    }

    /// When [`Admission::admit`] or a review is due.
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let timers = self.leases.first().into_iter().chain(self.gated.first()).map(|(at, _)| *at);
        timers.chain((self.waiting_frames() > 0).then_some(self.review_at)).min()
    }

    pub(super) fn waiting_frames(&self) -> usize {
        self.queue.len() + self.deferred.len()
    }

    pub(super) fn borrowed_bytes(&self) -> usize {
        self.borrowed_in(Scope::Node).total()
    }

    /// Gives the driver the credit that `change` returns.
    fn give(&mut self, now: Monotonic, id: ConnectionId, change: impl FnOnce(&mut Account) -> usize) {
        let mut bytes = 0;
        self.update(id, |account| {
            bytes = change(account);
            if bytes > 0 {
                (account.credit, account.progressed) = (account.credit + bytes, now);
                account.frame = account.frame.map(|frame| Frame { waits: false, ..frame });
            }
        });
        self.credits.extend((bytes > 0).then_some((id, bytes)));
    }

    /// Changes the account of an open connection, and keeps the sums and queues in step with it.
    fn update(&mut self, id: ConnectionId, change: impl FnOnce(&mut Account)) {
        let Some(account) = self.accounts.get_mut(&id) else { return };
        let key = |account: &Account| {
            account.waiting_frame().filter(|frame| frame.gate == Gate::Open).map(|frame| (frame.began, id))
        };
        let (scopes, borrowed, window, queued) = (account.scopes(), account.borrowed, account.window, key(account));
        let timer = |account: &Account| match account.waiting_frame()?.gate {
            Gate::Until(at) => Some((at, id)),
            Gate::Open | Gate::Closed => None,
        };
        if let Some(timer) = timer(account) {
            self.gated.remove(&timer);
        }
        change(account);
        self.gated.extend(timer(account));
        self.window_bytes = self.window_bytes - window + account.window;
        if queued != key(account) {
            if let Some(queued) = queued {
                self.queue.remove(&queued);
                self.deferred.remove(&queued);
            }
            self.queue.extend(key(account));
        }
        if borrowed.total() > 0 {
            self.borrowers.remove(&id);
            for scope in scopes {
                let sum = self.borrowed.get_mut(&scope).expect("a scope that borrowed memory has a total");
                sum.incomplete -= borrowed.incomplete;
                sum.complete -= borrowed.complete;
                if sum.total() == 0 {
                    self.borrowed.remove(&scope);
                }
            }
        }
        if account.borrowed.total() > 0 {
            self.borrowers.insert(id);
            for scope in account.scopes() {
                let sum = self.borrowed.entry(scope).or_default();
                sum.incomplete += account.borrowed.incomplete;
                sum.complete += account.borrowed.complete;
            }
        }
    }
}

/// Pays as much of `debt` as possible, and returns the rest of `bytes`.
fn repay(debt: &mut usize, bytes: usize) -> usize {
    let paid = bytes.min(*debt);
    *debt -= paid;
    bytes - paid
}

fn pop_due(timeline: &mut Timeline, now: Monotonic) -> Option<ConnectionId> {
    timeline.first().filter(|(at, _)| *at <= now)?;
    timeline.pop_first().map(|(_, id)| id)
}

/// The shortest prefix of `holders` that holds `needed` bytes.
fn covering(
    holders: impl Iterator<Item = (usize, ConnectionId)>,
    mut needed: usize,
) -> impl Iterator<Item = ConnectionId> {
    holders
        .filter(|(bytes, _)| *bytes > 0)
        .map_while(move |(bytes, id)| (repay(&mut needed, bytes) < bytes).then_some(id))
}

#[cfg(test)]
mod tests;
