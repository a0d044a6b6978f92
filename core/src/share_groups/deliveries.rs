//! The record locks of the partitions that this node leads, with their timers.
//!
//! Invariant: every change that locks report is proposed, with the epoch of the state that they were built from.

use kauri_protocol::ErrorCode;
use slog::warn;

use super::{Caller, Host, Key, Member, ShareGroups};
use crate::{
    ids::{GroupId, RequestId, Waiter},
    metadata::MetadataImage,
    partition::share::{Acknowledgement, Changes, Locks, Room, Settings, ShareAction, ShareCommand, ShareState, Span},
    time::{Monotonic, Now},
    waits::Waits,
};

/// The assumed size of a record before the first read.
const RECORD_BYTES_GUESS: usize = 1024;

/// What a leader knows about one share group in one partition.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) locks: Locks,
    timer: Option<Monotonic>,
    /// A fetch waits for the disk. Others would read the same records, so they wait for it.
    is_read: bool,
    is_awaited: bool,
    /// The average size of a record in the last read.
    record_bytes: usize,
}

impl Delivery {
    /// About how large this many records are. Reads stop there, whatever the client allows.
    pub(crate) fn bytes_of(&self, records: u64) -> usize {
        self.record_bytes.saturating_mul(usize::try_from(records).unwrap_or(usize::MAX))
    }

    /// Takes the size of batches whose offsets are `span`.
    pub(crate) fn measure(&mut self, bytes: usize, span: Span) {
        self.record_bytes = bytes.div_ceil(usize::try_from(span.len().max(1)).unwrap_or(usize::MAX));
    }

    /// Whether a fetch may read now. If not, the partition's watchers are woken when it may.
    pub(crate) fn may_read(&mut self) -> bool {
        self.is_awaited |= self.is_read;
        !self.is_read
    }
}

impl ShareGroups {
    /// Lends the locks of a group, and proposes the changes that `work` adds. `None` if this node does not serve the
    /// partition, or the group has no state in it.
    pub(crate) fn change<T>(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        (key, settings): (&Key, &Settings),
        work: impl FnOnce(&mut Delivery, Room, &mut Changes) -> T,
    ) -> Option<T> {
        let (state, states) = (host.state(key)?, host.replicas.partition_state(key.0)?.shares());
        let all = self.deliveries.get(&key.0).map_or(0, |groups| groups.values().map(|it| it.locks.charge()).sum());
        let (result, is_stopped) = self.with_delivery(host, now, key, Caller::Nobody, |delivery, _, changes| {
            let lockable = states.lockable(state, delivery.locks.charge(), all);
            let is_stopped = lockable.is_full() && delivery.locks.in_flight() == 0;
            let room = delivery.locks.room(settings, lockable);
            (work(delivery, room, changes), is_stopped)
        })?;
        if is_stopped && self.warnings.is_due(now.monotonic, key, "full") {
            warn!(host.logger_of(key), "the state of a share group is full: new records wait for failed ones";
                "pending_dead_letters" => state.letters().offsets());
        }
        Some(result)
    }

    /// Returns whether the waiter gets an `Event::Settled`. If not, the acknowledgements have taken effect.
    pub(crate) fn acknowledge(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        (key, member): (&Key, &Member),
        acknowledgements: &[(Span, Acknowledgement)],
        waiter: Waiter,
    ) -> Result<bool, ErrorCode> {
        let session = self.sessions.get(member).ok_or(ErrorCode::ShareSessionNotFound)?;
        let holder = session.holder();
        self.claims.set_timer(session.hash, now.monotonic);
        let result = self.change_as(host, now, key, Caller::Client(waiter), |delivery, state, settings, changes| {
            delivery.locks.acknowledge(
                (holder, state.start()),
                acknowledgements,
                (settings, now.monotonic),
                changes,
            )?;
            Ok(!changes.is_empty())
        });
        result.unwrap_or(Err(ErrorCode::NotLeaderOrFollower))
    }

    /// Keeps other fetches from reading for the group until [`Self::end_read`].
    pub(crate) fn begin_read(&mut self, request: RequestId, key: &Key) {
        if let Some(delivery) = self.delivery(key) {
            delivery.is_read = true;
            self.readers.insert(request, key.clone());
        }
    }

    pub(crate) fn end_read(&mut self, waits: &mut Waits, request: RequestId) {
        if let Some(key) = self.readers.remove(&request)
            && let Some(delivery) = self.delivery(&key)
        {
            delivery.is_read = false;
            if std::mem::take(&mut delivery.is_awaited) {
                waits.wake(key.0);
            }
        }
    }

    /// The records of a group that are locked, or whose acknowledgements are not applied yet.
    pub(crate) fn locked(&self, (partition, group): &Key) -> u64 {
        self.deliveries.get(partition).and_then(|groups| groups.get(group)).map_or(0, |it| it.locks.in_flight())
    }

    pub(super) fn has_suspects(&mut self, key: &Key) -> bool {
        self.delivery(key).is_some_and(|delivery| delivery.locks.has_suspects())
    }

    /// As [`Self::locked`], for all groups of a partition.
    pub(super) fn in_flight(&self, partition: GroupId) -> u64 {
        self.deliveries.get(&partition).map_or(0, |groups| groups.values().map(|it| it.locks.in_flight()).sum())
    }

    /// As [`Self::change`], for work that acquires nothing. The caller gets a result only if there are changes.
    pub(super) fn change_as<T>(
        &mut self,
        host: &Host<'_>,
        now: Now,
        key: &Key,
        caller: Caller,
        work: impl FnOnce(&mut Delivery, &ShareState, &Settings, &mut Changes) -> T,
    ) -> Option<T> {
        let settings = Settings::of(host.cluster.image().group_config(key.1.as_str()));
        self.with_delivery(host, now, key, caller, |delivery, state, changes| work(delivery, state, &settings, changes))
    }

    pub(super) fn expire_locks(&mut self, host: &mut Host<'_>, now: Now) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now.monotonic) {
            let (at, key) = self.timers.pop_first().expect("the queue of lock timers is not empty");
            if self.delivery(&key).and_then(|delivery| delivery.timer.take_if(|timer| *timer == at)).is_none() {
                continue;
            }
            let has_records = self.change_as(host, now, &key, Caller::Nobody, |delivery, _, settings, changes| {
                delivery.locks.expire((settings, now.monotonic), changes)
            });
            if has_records == Some(true) {
                host.waits.wake(key.0);
            }
        }
    }

    /// Takes applied changes. Applying them has woken the partition's fetches.
    pub(super) fn settled(&mut self, image: &MetadataImage, now: Now, key: &Key, changes: &Changes) {
        if let Some(delivery) = self.delivery(key) {
            let given_up = delivery.locks.applied(changes, now.monotonic, image.group_config(key.1.as_str()));
            for (span, cause) in given_up.iter() {
                self.given_up.add(key, span, cause);
            }
            self.set_timer(key);
        }
    }

    fn with_delivery<T>(
        &mut self,
        host: &Host<'_>,
        now: Now,
        key: &Key,
        caller: Caller,
        work: impl FnOnce(&mut Delivery, &ShareState, &mut Changes) -> T,
    ) -> Option<T> {
        let (state, image) = (host.state(key)?, host.cluster.image());
        let delivery = self.deliveries.entry(key.0).or_default().entry(key.1.clone()).or_insert_with(|| {
            let locks = Locks::new(state, now.monotonic, image.group_config(key.1.as_str()));
            Delivery { locks, timer: None, is_read: false, is_awaited: false, record_bytes: RECORD_BYTES_GUESS }
        });
        assert_eq!(delivery.locks.epoch(), state.epoch(), "record locks have the share partition's state epoch");
        delivery.locks.follow_start(state.start());
        let mut changes = Changes::new();
        let result = work(delivery, state, &mut changes);
        self.set_timer(key);
        if !changes.is_empty() {
            let action = ShareAction::Settle { changes, seen: image.version() };
            self.submit(key.0, ShareCommand { group: key.1.clone(), epoch: state.epoch(), action }, caller);
        }
        Some(result)
    }

    fn delivery(&mut self, (partition, group): &Key) -> Option<&mut Delivery> {
        self.deliveries.get_mut(partition)?.get_mut(group)
    }

    fn set_timer(&mut self, key: &Key) {
        let Some(Delivery { locks, timer, .. }) = self.delivery(key) else { return };
        let Some(due) = locks.next_due().filter(|due| timer.is_none_or(|at| *due < at)) else { return };
        if let Some(later) = timer.replace(due) {
            self.timers.remove(&(later, key.clone()));
        }
        self.timers.insert((due, key.clone()));
    }
}
