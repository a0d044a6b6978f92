//! The leader's record locks for one share group in one partition.
//!
//! Invariant: each unfinished record before `fresh` is in exactly one of four states: available, locked, settling or
//! delayed. A record leaves the settling state only when its [`Change`] is applied. Nothing here is replicated: the
//! next leader starts from the [`ShareState`], so it delivers locked records again and counts no attempt for them.

use std::time::Duration;

use kauri_base::{
    ids::Offset,
    time::{Monotonic, earliest},
};
use kauri_protocol::ErrorCode;

use super::{Cause, Change, Changes, Letter, Ranges, ShareState, Span, StateEpoch, state::Progress};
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
    pub unfinished_max: u64,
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
}

/// How many records may be delivered for the first time.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// By the group's limit of locks. The rest of a batch may exceed it, so that the batch is not sent twice.
    soft: u64,
    /// By the size of the replicated state.
    hard: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lock {
    holder: Holder,
    until: Monotonic,
    deliveries: u16,
}

#[derive(Debug)]
pub struct Locks {
    epoch: StateEpoch,
    /// No record from here on was handed out or settled.
    fresh: Offset,
    /// With the number of earlier deliveries.
    available: Ranges<u16>,
    locked: Ranges<Lock>,
    settling: Ranges<()>,
    delayed: Ranges<(u16, Monotonic)>,
    /// No lock or delay ends before this time.
    next_due: Option<Monotonic>,
}

impl Settings {
    pub fn of(config: GroupConfig<'_>) -> Self {
        Self {
            lock_duration: config.lock_duration(),
            deliveries_max: config.delivery_count_limit(),
            unfinished_max: config.record_locks_max() as u64,
            allows_renew: config.allows_renew(),
            has_dead_letters: config.dead_letter_topic().is_some(),
        }
    }

    fn give_up(&self, cause: Cause, deliveries: u16) -> Change {
        if self.has_dead_letters { Change::LetterDue(Letter { cause, deliveries }) } else { Change::Done }
    }

    fn fail(&self, deliveries: u16) -> Change {
        if deliveries < self.deliveries_max {
            Change::Failed(deliveries)
        } else {
            self.give_up(Cause::Exhausted, deliveries)
        }
    }

    /// The most records of a batch that are delivered together after `failures`, if that is limited. Halving the number
    /// separates a record that crashes its consumers from its neighbours, before they run out of attempts too.
    fn isolation(&self, failures: u16, batch_records: u64) -> Option<u64> {
        let halvings = failures.checked_sub(self.deliveries_max.div_ceil(2).max(2))? + 1;
        let is_last = failures.saturating_add(1) >= self.deliveries_max;
        Some(if is_last { 1 } else { (batch_records >> halvings.min(63)).max(1) })
    }
}

impl Locks {
    /// `backoff` gives the delay after a number of failed deliveries.
    pub fn new(state: &ShareState, now: Monotonic, backoff: impl Fn(u16) -> Duration) -> Self {
        let (available, locked, settling, delayed, next_due) = Default::default();
        let mut locks =
            Self { epoch: state.epoch(), fresh: state.start(), available, locked, settling, delayed, next_due };
        for (span, progress) in state.progress().iter() {
            // An earlier leader had locked the records between two ranges.
            locks.available.set(Span::new(locks.fresh, span.start), 0);
            if let Progress::Failed(deliveries) = progress {
                locks.offer(span, deliveries, now, backoff(deliveries));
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

    /// When to call [`Self::expire`].
    pub fn next_due(&self) -> Option<Monotonic> {
        self.next_due
    }

    /// Stops offering deleted records. Their locks stay, so that rejecting one still makes a dead letter.
    pub fn follow_start(&mut self, start: Offset) {
        self.fresh = self.fresh.max(start);
        self.available.remove(Span::ALL.before(start));
        self.delayed.remove(Span::ALL.before(start));
    }

    /// `lockable` is from [`ShareStates::lockable`](super::ShareStates::lockable).
    pub fn room(&self, settings: &Settings, lockable: u64) -> Room {
        let unfinished = self.in_flight() + self.available.offsets() + self.delayed.offsets();
        Room { soft: settings.unfinished_max.saturating_sub(unfinished).min(lockable), hard: lockable }
    }

    /// The first offset in `span` that can be acquired, and about how many can be from there on.
    pub fn next(&self, span: Span, room: Room) -> Option<(Offset, u64)> {
        let fresh = self.fresh_part(span).take(room.soft);
        let first = self.available.within(span).next().map_or(fresh, |(available, _)| available);
        (!first.is_empty()).then(|| (first.start, self.available.offsets() + fresh.len()))
    }

    /// The records before `end` that wait for delivery, regardless of limits.
    pub fn backlog(&self, end: Offset) -> u64 {
        self.available.offsets() + Span::new(self.fresh, end).len()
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
        let limit = |demand: &Demand| if demand.is_exact { demand.records } else { u64::MAX };
        let until = now + settings.lock_duration;
        let mut lock = |locks: &mut Self, demand: &mut Demand, part: Span, failures: u16| {
            let deliveries = failures.saturating_add(1);
            locks.locked.set(part, Lock { holder: demand.holder, until, deliveries });
            locks.next_due = earliest(locks.next_due, Some(until));
            acquired.set(part, deliveries);
            (demand.records, demand.has_records) = (demand.records.saturating_sub(part.len()), true);
        };
        while limit(demand) > 0 {
            let Some((part, failures)) = self.available.within(span).next() else { break };
            let isolation = settings.isolation(failures, batch_records);
            if isolation.is_some() && demand.has_records {
                return false;
            }
            let part = part.take(limit(demand).min(isolation.unwrap_or(u64::MAX)));
            self.available.remove(part);
            lock(self, demand, part, failures);
            if isolation.is_some() {
                demand.records = 0;
                return false;
            }
        }
        let fresh = self.fresh_part(span);
        let allowed = if demand.is_exact || room.soft == 0 { room.soft } else { room.hard };
        let part = fresh.take(limit(demand).min(allowed));
        if !part.is_empty() {
            self.fresh = part.end;
            *room = Room { soft: room.soft.saturating_sub(part.len()), hard: room.hard - part.len() };
            lock(self, demand, part, 0);
        }
        demand.records > 0 && part.len() == fresh.len()
    }

    /// Settles the offsets in `span` that wait for delivery, because they hold nothing for consumers.
    pub fn skip(&mut self, span: Span, changes: &mut Changes) {
        let fresh = self.fresh_part(span);
        for part in self.available.within(span).map(|(part, _)| part).chain([fresh]) {
            push(changes, part, Change::Done);
        }
        self.available.remove(span);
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
            let change = match acknowledgement {
                Acknowledgement::Accept => Change::Done,
                Acknowledgement::Release => settings.fail(lock.deliveries),
                Acknowledgement::Reject => settings.give_up(Cause::Rejected, lock.deliveries),
                Acknowledgement::Renew => {
                    let until = now + settings.lock_duration;
                    self.locked.set(part, Lock { until, ..lock });
                    self.next_due = earliest(self.next_due, Some(until));
                    continue;
                }
            };
            self.locked.remove(part);
            self.settling.set(part, ());
            push(changes, part, change);
        }
        Ok(())
    }

    /// Fails the deliveries to a session that has ended.
    pub fn release(&mut self, holder: Holder, settings: &Settings, changes: &mut Changes) {
        self.fail_where(|lock| lock.holder == holder, settings, changes);
    }

    /// Fails the deliveries whose locks have expired, and ends delays. Returns whether records became available.
    pub fn expire(&mut self, (settings, now): (&Settings, Monotonic), changes: &mut Changes) -> bool {
        self.fail_where(|lock| lock.until <= now, settings, changes);
        let ready = self.delayed.extract(|(_, until)| until <= now);
        ready.iter().for_each(|&(span, (failures, _))| self.available.set(span, failures));
        let locks = self.locked.iter().map(|(_, lock)| lock.until);
        self.next_due = locks.chain(self.delayed.iter().map(|(_, (_, until))| until)).min();
        !ready.is_empty()
    }

    /// Takes changes of these locks that the partition has applied.
    pub fn applied(&mut self, changes: &Changes, now: Monotonic, backoff: impl Fn(u16) -> Duration) {
        for &(span, change) in changes.iter().filter(|(_, change)| *change != Change::LetterStored) {
            self.settling.remove(span);
            if let Change::Failed(deliveries) = change {
                self.offer(span, deliveries, now, backoff(deliveries));
            }
        }
    }

    /// The part of `span` from `fresh` on. Empty if that would leave records out.
    fn fresh_part(&self, span: Span) -> Span {
        Span::new(self.fresh, if span.start <= self.fresh { span.end } else { self.fresh })
    }

    fn fail_where(&mut self, matches: impl Fn(Lock) -> bool, settings: &Settings, changes: &mut Changes) {
        for (span, lock) in self.locked.extract(matches) {
            self.settling.set(span, ());
            push(changes, span, settings.fail(lock.deliveries));
        }
    }

    fn offer(&mut self, span: Span, failures: u16, now: Monotonic, delay: Duration) {
        if delay.is_zero() {
            self.available.set(span, failures);
        } else {
            self.delayed.set(span, (failures, now + delay));
            self.next_due = earliest(self.next_due, Some(now + delay));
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
