//! The order in which partitions get their turn at one kind of background work.
//!
//! Invariant: first come, first served. A partition whose work failed backs off exponentially, without delaying others.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use crate::{ids::GroupId, time::Monotonic};

/// When a partition may start, and the number of its arrival.
type QueueKey = (Monotonic, u64);

#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    order: BTreeMap<QueueKey, GroupId>,
    keys: BTreeMap<GroupId, QueueKey>,
    /// The last pause of the partitions whose last attempt failed.
    pauses: BTreeMap<GroupId, Duration>,
    /// The time of the last [`WorkQueue::pop`].
    now: Monotonic,
    arrivals: u64,
}

impl WorkQueue {
    /// Queues a partition. One that is already queued keeps its position.
    pub(super) fn push(&mut self, group: GroupId) {
        if !self.keys.contains_key(&group) {
            self.push_at(group, self.now);
        }
    }

    /// Queues a partition to start no earlier than `at`.
    pub(super) fn push_at(&mut self, group: GroupId, at: Monotonic) {
        self.arrivals += 1;
        self.order.insert((at, self.arrivals), group);
        if let Some(before) = self.keys.insert(group, (at, self.arrivals)) {
            self.order.remove(&before);
        }
    }

    pub(super) fn push_failed(&mut self, group: GroupId, now: Monotonic, pauses: RangeInclusive<Duration>) {
        let pause = self.pauses.get(&group).map_or(*pauses.start(), |last| (2 * *last).min(*pauses.end()));
        self.pauses.insert(group, pause);
        self.push_at(group, now + pause);
    }

    pub(super) fn has_failed(&self, group: GroupId) -> bool {
        self.pauses.contains_key(&group)
    }

    pub(super) fn pop(&mut self, now: Monotonic) -> Option<GroupId> {
        self.now = now;
        let group = self.order.first_entry().filter(|first| first.key().0 <= now)?.remove();
        self.keys.remove(&group);
        Some(group)
    }

    /// Forgets the partition's place and its failures.
    pub(super) fn remove(&mut self, group: GroupId) {
        self.pauses.remove(&group);
        if let Some(key) = self.keys.remove(&group) {
            self.order.remove(&key);
        }
    }

    /// The earliest time at which [`WorkQueue::pop`] returns a partition.
    pub(super) fn next_at(&self) -> Option<Monotonic> {
        self.order.first_key_value().map(|((at, _), _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_partitions_take_turns_and_a_failing_one_pauses_alone() {
        let mut queue = WorkQueue::default();
        let turns = (0..13).map(|now| {
            (1..=3).for_each(|group| queue.push(GroupId(group)));
            let group = queue.pop(Monotonic(now)).expect("some partition is always due");
            if group == GroupId(1) {
                queue.push_failed(group, Monotonic(now), Duration::from_nanos(3)..=Duration::MAX);
            }
            group.0
        });
        assert_eq!(turns.collect::<Vec<_>>(), [1, 2, 3, 2, 3, 1, 2, 3, 2, 3, 2, 3, 2]);
    }
}
