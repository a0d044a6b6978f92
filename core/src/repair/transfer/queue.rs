//! The replicas of this node that wait for a snapshot transfer, and which of them starts next.
//!
//! Invariants: partition moves leave transfer slots free for replicas that restore redundancy, and ordinary moves
//! always leave room for one urgent move. Transfers of one purpose start in arrival order. Does not start or pace a
//! transfer.

use std::collections::BTreeMap;

use crate::{
    ids::{GroupId, LogIndex},
    limits::TRANSFERS_MAX,
};

/// How many of the [`TRANSFERS_MAX`] transfer slots partition moves may use. One urgent move may exceed this.
const MOVE_TRANSFERS_MAX: usize = 6;

/// Why a replica needs a snapshot, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// A voter has fallen behind, or a new disk is filled.
    Redundancy,
    /// A move that replaces a failed node's replica or drains a leaving node.
    UrgentMove,
    Move,
}

#[derive(Debug, Default)]
pub(super) struct TransferQueue {
    /// By purpose and number of arrival: the group, and the index of the announced snapshot.
    waiting: BTreeMap<(Purpose, u64), (GroupId, LogIndex)>,
    priorities: BTreeMap<GroupId, (Purpose, u64)>,
    arrivals: u64,
}

impl TransferQueue {
    /// Queues a transfer, or updates the group's queued one, which keeps its arrival number.
    pub(super) fn push(&mut self, group: GroupId, purpose: Purpose, target: LogIndex) {
        self.arrivals += 1;
        // The metadata group goes first, because everything else on this node depends on it.
        let new = if group == GroupId::METADATA { 0 } else { self.arrivals };
        let priority = (purpose, self.priorities.get(&group).map_or(new, |(_, arrival)| *arrival));
        self.remove(group);
        self.priorities.insert(group, priority);
        self.waiting.insert(priority, (group, target));
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some(priority) = self.priorities.remove(&group) {
            self.waiting.remove(&priority);
        }
    }

    pub(super) fn contains(&self, group: GroupId, purpose: Purpose) -> bool {
        self.priorities.get(&group).is_some_and(|priority| priority.0 == purpose)
    }

    /// The next transfer, if it may start beside the `running` ones.
    pub(super) fn pop(&mut self, running: &[Purpose]) -> Option<(GroupId, LogIndex)> {
        let (&(purpose, _), &(group, target)) =
            self.waiting.first_key_value().filter(|_| running.len() < TRANSFERS_MAX)?;
        let has_room = running.iter().filter(|it| **it != Purpose::Redundancy).count() < MOVE_TRANSFERS_MAX;
        let may_start = match purpose {
            Purpose::Redundancy => true,
            // Always allow one urgent move: moves that an operator started may occupy the slots for hours.
            Purpose::UrgentMove => has_room || !running.contains(&Purpose::UrgentMove),
            Purpose::Move => has_room,
        };
        may_start.then(|| {
            self.remove(group);
            (group, target)
        })
    }
}

const _: () = assert!(MOVE_TRANSFERS_MAX + 1 < TRANSFERS_MAX);

#[cfg(test)]
mod tests {
    use super::{Purpose::*, *};

    /// The transfers from `waiting` that start, in start order.
    fn started(mut running: Vec<Purpose>, waiting: &[Purpose]) -> Vec<Purpose> {
        let (mut queue, before) = (TransferQueue::default(), running.len());
        (0..).zip(waiting).for_each(|(group, purpose)| queue.push(GroupId(group), *purpose, LogIndex(1)));
        while let Some((group, _)) = queue.pop(&running) {
            running.push(waiting[group.0 as usize]);
        }
        running.split_off(before)
    }

    #[test]
    fn the_most_urgent_transfer_starts_first() {
        assert_eq!(started(vec![], &[Move, UrgentMove, Redundancy]), [Redundancy, UrgentMove, Move]);
    }

    #[test]
    fn an_older_partition_does_not_overtake_one_that_waits() {
        let mut queue = TransferQueue::default();
        for group in [9, 5, 9] {
            queue.push(GroupId(group), Redundancy, LogIndex(1));
        }
        assert_eq!(std::iter::from_fn(|| queue.pop(&[])).map(|(group, _)| group.0).collect::<Vec<_>>(), [9, 5]);
    }

    #[test]
    fn other_moves_leave_room_for_a_repair_and_for_a_voter() {
        let moves = started(vec![], &[Move; 20]);
        assert_eq!(moves.len(), MOVE_TRANSFERS_MAX);
        assert_eq!(started(moves.clone(), &[Move, UrgentMove, UrgentMove]), [UrgentMove]);
        assert_eq!(started([moves, vec![UrgentMove]].concat(), &[Redundancy; 2]), [Redundancy]);
    }
}
