//! Which Raft groups the broker visits, and when.
//!
//! A *marked* group may have work, and is advanced in this turn. An *active* group is visited by ticks and periodic
//! tasks. Each group decides itself when to hibernate.
//!
//! Invariant: an inactive group hibernates and has no periodic task pending. It becomes active when its hibernation
//! expires, or when it is advanced for any reason. Groups are visited in id order.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Replicas, replica::Replica};
use crate::{
    ids::{GroupId, NodeId, WriteNumber},
    time::Monotonic,
};

/// A follower may have a backlog of 100 MB after a pause. Applying it at once would overrun the memory of tails, in a
/// turn so long that peers would miss this node's echoes.
const RESUMED_BYTES_PER_TURN: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Schedule {
    marked: BTreeSet<GroupId>,
    active: BTreeSet<GroupId>,
    /// When hibernations expire. A stale entry costs only one needless visit.
    expiries: BTreeSet<(Monotonic, GroupId)>,
    /// Groups that wait for a write of the WAL to be durable.
    writing: BTreeMap<WriteNumber, BTreeSet<GroupId>>,
    /// Groups whose apply is paused until segments are flushed.
    paused: BTreeSet<GroupId>,
    /// The paused groups from this id on are resumed first.
    resume_from: GroupId,
    tick: Duration,
    tick_at: Monotonic,
    ticks: u64,
}

impl Schedule {
    /// Starts with all `groups` marked.
    pub(super) fn new(now: Monotonic, tick: Duration, groups: impl Iterator<Item = GroupId>) -> Self {
        let (active, expiries, writing, paused) = Default::default();
        Self {
            marked: groups.collect(),
            active,
            expiries,
            writing,
            paused,
            resume_from: GroupId(0),
            tick,
            tick_at: now + tick,
            ticks: 0,
        }
    }

    pub(super) fn mark(&mut self, group: GroupId) {
        self.marked.insert(group);
    }

    pub(super) fn unmark(&mut self, group: GroupId) {
        self.marked.remove(&group);
    }

    pub(crate) fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Takes out the marked group with the lowest id.
    pub(super) fn next_marked(&mut self) -> Option<GroupId> {
        self.marked.pop_first()
    }

    pub(super) fn await_write(&mut self, write: WriteNumber, group: GroupId) {
        self.writing.entry(write).or_default().insert(group);
    }

    /// Takes out the groups that wait for `durable` or an earlier write.
    pub(super) fn take_durable(&mut self, durable: WriteNumber) -> impl Iterator<Item = GroupId> + use<> {
        let later = self.writing.split_off(&WriteNumber(durable.0 + 1));
        std::mem::replace(&mut self.writing, later).into_values().flatten()
    }

    /// Records that a group may not apply its committed entries until [`Self::resume_apply`].
    pub(super) fn pause_apply(&mut self, group: GroupId) {
        self.paused.insert(group);
    }

    pub(super) fn is_apply_paused(&self, group: GroupId) -> bool {
        self.paused.contains(&group)
    }

    /// Resumes paused groups in rotation, until they have [`RESUMED_BYTES_PER_TURN`] to apply.
    pub(super) fn resume_apply(&mut self, unapplied_bytes: impl Fn(GroupId) -> usize) {
        let mut bytes = 0;
        while bytes < RESUMED_BYTES_PER_TURN
            && let Some(&group) = self.paused.range(self.resume_from..).next().or(self.paused.first())
        {
            self.paused.remove(&group);
            self.marked.insert(group);
            self.resume_from = GroupId(group.0 + 1);
            bytes += unapplied_bytes(group);
        }
    }

    /// Whether a tick is due. If so, groups whose hibernation has expired become active.
    pub(super) fn tick(&mut self, now: Monotonic) -> bool {
        if now < self.tick_at {
            return false;
        }
        // After a process pause, tick only once rather than making up for the missed ticks.
        self.tick_at = now + self.tick;
        self.ticks += 1;
        while let Some(&(_, group)) = self.expiries.first().filter(|(at, _)| *at <= now) {
            self.expiries.pop_first();
            self.active.insert(group);
        }
        true
    }

    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    pub(crate) fn has_ticked_at(&self, now: Monotonic) -> bool {
        self.tick_at == now + self.tick
    }

    /// The next tick, or a time in the past if a group is marked.
    pub(crate) fn next_deadline(&self) -> Monotonic {
        if self.has_marked() { Monotonic(0) } else { self.tick_at }
    }

    pub(super) fn activate(&mut self, group: GroupId) {
        self.active.insert(group);
    }

    /// Marks the groups for which `visit` returns `true`.
    pub(super) fn visit_active(
        &mut self,
        replicas: &mut BTreeMap<GroupId, Replica>,
        mut visit: impl FnMut(&GroupId, &mut Replica) -> bool,
    ) {
        for id in &self.active {
            if replicas.get_mut(id).is_some_and(|replica| visit(id, replica)) {
                self.marked.insert(*id);
            }
        }
    }
}

impl Replicas {
    /// Stops visiting hibernating groups. Runs after the periodic tasks, so that they see each group's last state.
    pub(crate) fn deactivate_hibernating(&mut self, has_tasks: impl Fn(GroupId, &Replica) -> bool) {
        let Schedule { active, expiries, .. } = &mut self.schedule;
        active.retain(|id| {
            let Some(replica) = self.replicas.get(id) else { return false };
            let Some(until) = replica.group.hibernates_until() else { return true };
            let has_tasks = replica.is_paused()
                || !replica.queue.is_empty()
                || replica.group.is_leader() != replica.is_serving()
                || has_tasks(*id, replica);
            if !has_tasks {
                expiries.insert((until, *id));
            }
            has_tasks
        });
        #[cfg(feature = "simulation")]
        for (id, replica) in self.replicas.iter().take(100) {
            let is_visited =
                self.schedule.active.contains(id) || self.schedule.marked.contains(id) || replica.is_paused();
            assert!(is_visited || replica.group.hibernates_until().is_some(), "awake group {id} is scheduled to tick");
        }
    }

    /// Wakes the groups that depend on a node that went down or came up: a restarted node does not know they hibernate.
    pub(crate) fn wake_groups_of(&mut self, node: NodeId) {
        for (id, replica) in &mut self.replicas {
            let is_follower = || replica.group.is_leader() && replica.assignment.ranked().any(|(_, at)| at == node);
            if replica.leader_node() == Some(node) || is_follower() {
                replica.group.wake();
                self.schedule.activate(*id);
            }
        }
    }

    /// The replicas that do not hibernate.
    pub(crate) fn active(&self) -> impl Iterator<Item = (&GroupId, &Replica)> {
        self.schedule.active.iter().filter_map(|id| self.replicas.get_key_value(id))
    }

    pub(crate) fn next_marked(&mut self) -> Option<GroupId> {
        self.schedule.next_marked()
    }

    pub(crate) fn resume_apply(&mut self) {
        self.schedule.resume_apply(|id| self.replicas.get(&id).map_or(0, |replica| replica.group.unapplied_bytes()));
    }

    /// Whether the replica leads, or may have stepped down without other components noticing yet. For assertions.
    pub(crate) fn may_lead(&self, id: GroupId) -> bool {
        self.replicas
            .get(&id)
            .is_some_and(|it| it.group.is_leader() || it.suspended || self.schedule.marked.contains(&id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TICK;

    #[test]
    fn paused_groups_resume_a_few_at_a_time_and_none_starves() {
        let mut schedule = Schedule::new(Monotonic(0), TICK, std::iter::empty());
        for expected in [[1, 2], [3, 4], [1, 5]] {
            (1..=5).for_each(|group| schedule.pause_apply(GroupId(group)));
            schedule.resume_apply(|_| RESUMED_BYTES_PER_TURN / 2);
            assert!(std::iter::from_fn(|| schedule.next_marked()).eq(expected.map(GroupId)));
        }
    }

    #[test]
    fn a_node_that_was_paused_ticks_once() {
        let mut schedule = Schedule::new(Monotonic(0), TICK, std::iter::empty());
        let late = Monotonic(0) + 100 * TICK;
        assert!(schedule.tick(late) && !schedule.tick(late));
        assert_eq!((schedule.ticks(), schedule.next_deadline()), (1, late + TICK));
    }

    #[test]
    fn a_group_is_notified_only_when_its_write_is_durable() {
        let mut schedule = Schedule::new(Monotonic(0), TICK, std::iter::empty());
        (1..=3).for_each(|number| schedule.await_write(WriteNumber(number), GroupId(number)));
        assert!(schedule.take_durable(WriteNumber(2)).eq([GroupId(1), GroupId(2)]));
        assert_eq!(schedule.take_durable(WriteNumber(2)).next(), None);
        assert!(schedule.take_durable(WriteNumber(9)).eq([GroupId(3)]));
    }

    #[test]
    fn a_paused_group_is_not_scheduled_until_apply_resumes() {
        let mut schedule = Schedule::new(Monotonic(0), TICK, std::iter::empty());
        schedule.pause_apply(GroupId(4));
        assert_eq!(schedule.next_deadline(), Monotonic(0) + TICK);
        schedule.resume_apply(|_| 0);
        assert_eq!((schedule.next_deadline(), schedule.next_marked()), (Monotonic(0), Some(GroupId(4))));
    }
}
