//! The leader's record locks for one share group in one partition.
//!
//! A *suspect* is a record that has one attempt left, and whose last delivery ended without an acknowledgement. It may
//! have crashed its consumer, so it goes only to a fetch with [`Selection::Suspect`].
//!
//! Invariant: each unfinished record before `fresh` is in exactly one state: available, suspect, locked, settling or
//! delayed. A record leaves the settling state only when its [`Change`] is applied. Nothing here is replicated: the
//! next leader starts from the [`ShareState`], so it delivers locked records again and counts no attempt for them.

use std::time::Duration;

use kauri_base::{
    ids::Offset,
    time::{Monotonic, earliest},
};
use kauri_protocol::ErrorCode;

use super::{
    Cause, Change, Changes, Letter, Lockable, Ranges, ShareState, Span, StateEpoch,
    delays::Delays,
    state::{LOCK_RANGES, Progress},
};
use crate::metadata::group_config::GroupConfig;

/// The share session that holds a lock. Unique within one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder(pub u64);

/// What a consumer says about records that it has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledgement {
    /// Also for offsets without a record.
    Accept,
    Release,
    Reject,
    Renew,
}

/// The part of a group's configuration that locks depend on.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub lock_duration: Duration,
    pub deliveries_max: u16,
    pub locks_max: u64,
    pub allows_renew: bool,
    pub has_dead_letters: bool,
}

/// What one fetch still wants, over all of its partitions.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    pub holder: Holder,
    pub records: u64,
    /// Whether `records` is a limit. Otherwise it is rounded up to the end of a batch (KIP-1206).
    pub is_exact: bool,
    /// Whether the fetch has acquired anything yet.
    pub has_records: bool,
    pub selection: Selection,
}

/// The records that a fetch may acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    None,
    /// All but suspects.
    Ordinary,
    /// One suspect.
    Suspect,
}

/// How many records may be locked.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// By the group's limit of locks. The rest of a batch may exceed it, so that the batch is not sent twice.
    soft: u64,
    /// By the size of the replicated state.
    hard: Lockable,
}

/// The earlier deliveries of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Failures {
    count: u16,
    is_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lock {
    holder: Holder,
    until: Monotonic,
    deliveries: u16,
}

/// What the leader knows about a settling record beyond its [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settling {
    Ordinary,
    /// Clients release what they have not begun in the request that closes their session.
    Released(Holder),
    /// Its lock has expired, or its session has ended.
    Abandoned {
        is_suspect: bool,
        pause: Pause,
    },
    /// It was not accepted, and gets no dead letter.
    GivenUp(Cause),
}

/// Whether a record waits before its next delivery, also without a backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    None,
    /// Members that stop together would hand it from one to the next, and use up its attempts in a moment.
    AfterSession,
}

impl Pause {
    fn duration(self, failures: u16) -> Duration {
        match (self, failures) {
            (Self::None, _) | (Self::AfterSession, 0 | 1) => Duration::ZERO,
            (Self::AfterSession, 2) => Duration::from_secs(1),
            (Self::AfterSession, 3..) => Duration::from_secs(2),
        }
    }
}

#[derive(Debug, Default)]
pub struct Locks {
    epoch: StateEpoch,
    /// No record from here on was handed out or settled.
    fresh: Offset,
    /// With the number of earlier deliveries.
    available: Ranges<u16>,
    suspects: Ranges<u16>,
    locked: Ranges<Lock>,
    settling: Ranges<Settling>,
    delayed: Delays<Failures>,
    /// No lock ends before this time.
    next_expiry: Option<Monotonic>,
    /// Isolated deliveries take a fetch each, so they alternate with those of fresh records.
    prefers_fresh: bool,
}

impl Room {
    fn fresh_for(&self, selection: Selection) -> u64 {
        if selection == Selection::Ordinary { self.hard.fresh } else { 0 }
    }

    fn take(&mut self, records: u64) {
        for left in [&mut self.soft, &mut self.hard.fresh, &mut self.hard.again] {
            *left = left.saturating_sub(records);
        }
    }
}

impl Settings {
    pub fn of(config: GroupConfig<'_>) -> Self {
        Self {
            lock_duration: config.lock_duration(),
            deliveries_max: config.delivery_count_limit(),
            locks_max: config.record_locks_max() as u64,
            allows_renew: config.allows_renew(),
            has_dead_letters: config.dead_letter_topic().is_some(),
        }
    }

    /// The most records of a batch that are delivered together after `failures`, if that is limited. Halving the number
    /// separates a record that crashes its consumers from its neighbours, before they run out of attempts too.
    fn isolation(&self, failures: u16, batch_records: u64) -> Option<u64> {
        if self.has_one_attempt_left(failures) {
            return Some(1);
        }
        let halvings = failures.checked_sub(self.deliveries_max.div_ceil(2))? + 1;
        Some((batch_records >> halvings.min(63)).max(1))
    }

    fn has_one_attempt_left(&self, failures: u16) -> bool {
        failures.saturating_add(1) >= self.deliveries_max
    }
}

impl Locks {
    pub fn new(state: &ShareState, now: Monotonic, config: GroupConfig<'_>) -> Self {
        let settings = Settings::of(config);
        let mut locks = Self { epoch: state.epoch(), fresh: state.start(), ..Self::default() };
        for (span, progress) in state.progress().iter() {
            // An earlier leader had locked the records between two ranges.
            locks.available.set(Span::new(locks.fresh, span.start), 0);
            if let Progress::Failed(count) = progress {
                // Only that leader knew how the delivery ended.
                let failures = Failures { count, is_suspect: settings.has_one_attempt_left(count) };
                locks.offer(span, failures, now, config.backoff(count));
            }
            locks.fresh = span.end;
        }
        locks
    }

    pub fn epoch(&self) -> StateEpoch {
        self.epoch
    }

    /// The records that are locked, or whose acknowledgement is not applied yet.
    pub fn in_flight(&self) -> u64 {
        self.locked.offsets() + self.settling.offsets()
    }

    /// What counts against the limit of the partition's state, in locks. It includes the memory of delays.
    pub fn charge(&self) -> u64 {
        self.in_flight() + (self.delayed.ranges() / LOCK_RANGES) as u64
    }

    pub fn has_locks_of(&self, holder: Holder) -> bool {
        self.locked.iter().any(|(_, lock)| lock.holder == holder)
    }

    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// When to call [`Self::expire`].
    pub fn next_due(&self) -> Option<Monotonic> {
        earliest(self.next_expiry, self.delayed.next_due())
    }

    /// Stops offering deleted records. Their locks stay, so that rejecting one still makes a dead letter.
    pub fn follow_start(&mut self, start: Offset) {
        self.fresh = self.fresh.max(start);
        self.available.remove(Span::ALL.before(start));
        self.suspects.remove(Span::ALL.before(start));
        self.delayed.remove_before(start);
    }

    pub fn room(&self, settings: &Settings, lockable: Lockable) -> Room {
        Room { soft: settings.locks_max.saturating_sub(self.in_flight()), hard: lockable }
    }

    /// The offset in `span` that is acquired next, and about how many can be from there on.
    pub fn next(&self, span: Span, selection: Selection, room: Room) -> Option<(Offset, u64)> {
        let fresh = self.fresh_part(span).take(room.fresh_for(selection));
        let again = self.next_redelivery(span, selection, room).filter(|_| fresh.is_empty() || !self.prefers_fresh);
        let (first, records) = match again {
            Some((part, failures)) if failures.is_suspect => (part.start, 1),
            Some((part, _)) => (part.start, self.available.offsets() + fresh.len()),
            None => (fresh.start, fresh.len()),
        };
        Some((first, records.min(room.soft))).filter(|(_, records)| *records > 0)
    }

    /// The records before `end` that wait for delivery, regardless of limits.
    pub fn backlog(&self, end: Offset) -> u64 {
        self.available.offsets() + self.suspects.offsets() + Span::new(self.fresh, end).len()
    }

    /// Locks what can be acquired in `span`, a part of a batch of `batch_records`. Adds it to `acquired` with its
    /// delivery count. Returns false if the fetch must take no later record from this partition.
    pub fn acquire(
        &mut self,
        (span, batch_records): (Span, u64),
        (settings, now): (&Settings, Monotonic),
        (demand, room): (&mut Demand, &mut Room),
        acquired: &mut Ranges<u16>,
    ) -> bool {
        let ends_batch = !demand.is_exact && room.soft > 0;
        let limit = |demand: &Demand, room: &Room| if ends_batch { u64::MAX } else { demand.records.min(room.soft) };
        let until = now + settings.lock_duration;
        let mut lock = |locks: &mut Self, demand: &mut Demand, room: &mut Room, part: Span, failures: u16| {
            let deliveries = failures.saturating_add(1);
            locks.locked.set(part, Lock { holder: demand.holder, until, deliveries });
            locks.next_expiry = earliest(locks.next_expiry, Some(until));
            acquired.set(part, deliveries);
            room.take(part.len());
            (demand.records, demand.has_records) = (demand.records.saturating_sub(part.len()), true);
        };
        while limit(demand, room) > 0 {
            let Some((part, failures)) = self.next_redelivery(span, demand.selection, *room) else { break };
            let isolation =
                if failures.is_suspect { Some(1) } else { settings.isolation(failures.count, batch_records) };
            if isolation.is_some() && demand.has_records {
                return false;
            }
            let part = part.take(limit(demand, room).min(isolation.unwrap_or(u64::MAX)));
            if failures.is_suspect {
                self.suspects.remove(part);
            } else {
                self.available.remove(part);
            }
            lock(self, demand, room, part, failures.count);
            if isolation.is_some() {
                (demand.records, self.prefers_fresh) = (0, true);
                return false;
            }
        }
        let fresh = self.fresh_part(span);
        let part = fresh.take(limit(demand, room).min(room.fresh_for(demand.selection)));
        if !part.is_empty() {
            (self.fresh, self.prefers_fresh) = (part.end, false);
            lock(self, demand, room, part, 0);
        }
        demand.records > 0 && part.len() == fresh.len()
    }

    /// Settles the offsets in `span` that wait for delivery, because they hold nothing for consumers.
    pub fn skip(&mut self, span: Span, changes: &mut Changes) {
        let fresh = self.fresh_part(span);
        for part in self.available.within(span).chain(self.suspects.within(span)).map(|(part, _)| part).chain([fresh]) {
            push(changes, part, Change::Done);
        }
        self.available.remove(span);
        self.suspects.remove(span);
        self.fresh = if fresh.is_empty() { self.fresh } else { fresh.end };
    }

    /// Takes all acknowledgements or none. They are in ascending order and do not overlap. `start` is the group's start
    /// offset: records before it need no lock.
    pub fn acknowledge(
        &mut self,
        (holder, start): (Holder, Offset),
        acknowledgements: &[(Span, Acknowledgement)],
        (settings, now): (&Settings, Monotonic),
        changes: &mut Changes,
    ) -> Result<(), ErrorCode> {
        let mut held = Vec::with_capacity(acknowledgements.len());
        for &(span, acknowledgement) in acknowledgements {
            let mut missing = span.since(start).len();
            for (part, lock) in self.locked.within(span).filter(|(_, lock)| lock.holder == holder) {
                missing -= part.since(start).len();
                held.push((part, lock, acknowledgement));
            }
            if missing > 0 || acknowledgement == Acknowledgement::Renew && !settings.allows_renew {
                return Err(ErrorCode::InvalidRecordState);
            }
        }
        for (part, lock, acknowledgement) in held {
            match acknowledgement {
                Acknowledgement::Accept => self.settle(part, Change::Done, Settling::Ordinary, changes),
                Acknowledgement::Release => {
                    self.fail(part, lock.deliveries, Settling::Released(holder), settings, changes);
                }
                Acknowledgement::Reject => {
                    let letter = Letter { cause: Cause::Rejected, deliveries: lock.deliveries };
                    self.give_up(part, letter, settings, changes);
                }
                Acknowledgement::Renew => {
                    let until = now + settings.lock_duration;
                    self.locked.set(part, Lock { until, ..lock });
                    self.next_expiry = earliest(self.next_expiry, Some(until));
                }
            }
        }
        Ok(())
    }

    /// Fails the deliveries to a session that has ended.
    pub fn release(&mut self, holder: Holder, settings: &Settings, changes: &mut Changes) {
        for (span, _) in self.settling.extract(|settling| settling == Settling::Released(holder)) {
            self.settling.set(span, Settling::Abandoned { is_suspect: false, pause: Pause::AfterSession });
        }
        self.fail_where(|lock| lock.holder == holder, Pause::AfterSession, settings, changes);
    }

    /// Fails the deliveries whose locks have expired, and ends delays. Returns whether records became available.
    pub fn expire(&mut self, (settings, now): (&Settings, Monotonic), changes: &mut Changes) -> bool {
        if self.next_expiry.is_some_and(|expiry| expiry <= now) {
            sometimes!(LockExpired);
            self.fail_where(|lock| lock.until <= now, Pause::None, settings, changes);
            self.next_expiry = self.locked.iter().map(|(_, lock)| lock.until).min();
        }
        let delayed = self.delayed.ranges();
        while let Some(due) = self.delayed.pop_due(now) {
            due.iter().for_each(|(span, failures)| self.offer(span, failures, now, Duration::ZERO));
        }
        self.delayed.ranges() < delayed
    }

    /// Takes changes of these locks that the partition has applied. Returns the records that they give up without a
    /// dead letter.
    pub fn applied(&mut self, changes: &Changes, now: Monotonic, config: GroupConfig<'_>) -> Ranges<Cause> {
        let mut given_up = Ranges::default();
        for &(span, change) in changes.iter().filter(|(_, change)| *change != Change::LetterStored) {
            if let Change::Failed(count) = change {
                let mut failures = Failures { count, is_suspect: false };
                let mut delay = config.backoff(count);
                for (_, settling) in self.settling.within(span) {
                    if let Settling::Abandoned { is_suspect, pause } = settling {
                        failures.is_suspect |= is_suspect;
                        delay = delay.max(pause.duration(count));
                    }
                }
                self.offer(span, failures, now, delay);
            }
            for (part, settling) in self.settling.within(span) {
                if let Settling::GivenUp(cause) = settling {
                    given_up.set(part, cause);
                }
            }
            self.settling.remove(span);
        }
        given_up
    }

    /// The first records in `span` that were handed out before, and that the state has room for.
    fn next_redelivery(&self, span: Span, selection: Selection, room: Room) -> Option<(Span, Failures)> {
        let (ranges, is_suspect) = match selection {
            Selection::None => return None,
            Selection::Ordinary => (&self.available, false),
            Selection::Suspect => (&self.suspects, true),
        };
        let (part, count) = ranges.within(span).next()?;
        let part = part.take(room.hard.again.max(part.before(room.hard.granted).len()));
        (!part.is_empty()).then_some((part, Failures { count, is_suspect }))
    }

    /// The part of `span` from `fresh` on. Empty if that would leave records out.
    fn fresh_part(&self, span: Span) -> Span {
        Span::new(self.fresh, if span.start <= self.fresh { span.end } else { self.fresh })
    }

    fn fail_where(&mut self, matches: impl Fn(Lock) -> bool, pause: Pause, settings: &Settings, changes: &mut Changes) {
        for (span, lock) in self.locked.extract(matches) {
            let is_suspect = settings.has_one_attempt_left(lock.deliveries);
            self.fail(span, lock.deliveries, Settling::Abandoned { is_suspect, pause }, settings, changes);
        }
    }

    /// Ends a delivery that has failed. `retry` is for the records that are delivered again.
    fn fail(&mut self, span: Span, deliveries: u16, retry: Settling, settings: &Settings, changes: &mut Changes) {
        if deliveries < settings.deliveries_max {
            return self.settle(span, Change::Failed(deliveries), retry, changes);
        }
        let letter = Letter { cause: Cause::Exhausted, deliveries };
        self.give_up(span, letter, settings, changes);
    }

    fn give_up(&mut self, span: Span, letter: Letter, settings: &Settings, changes: &mut Changes) {
        if settings.has_dead_letters {
            self.settle(span, Change::LetterDue(letter), Settling::Ordinary, changes);
        } else {
            self.settle(span, Change::Done, Settling::GivenUp(letter.cause), changes);
        }
    }

    fn settle(&mut self, span: Span, change: Change, settling: Settling, changes: &mut Changes) {
        self.locked.remove(span);
        self.settling.set(span, settling);
        push(changes, span, change);
    }

    fn offer(&mut self, span: Span, failures: Failures, now: Monotonic, delay: Duration) {
        if !delay.is_zero() {
            self.delayed.add(span, failures, now, delay);
        } else if failures.is_suspect {
            self.suspects.set(span, failures.count);
        } else {
            self.available.set(span, failures.count);
        }
    }
}

fn push(changes: &mut Changes, span: Span, change: Change) {
    match changes.last_mut() {
        _ if span.is_empty() => {}
        Some((last, same)) if (last.end, *same) == (span.start, change) => last.end = span.end,
        _ => changes.push((span, change)),
    }
}
