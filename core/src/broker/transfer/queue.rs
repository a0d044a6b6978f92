//! The replicas of this node that wait for a snapshot transfer, and which of them starts next.
//!
//! Invariants: moves leave transfers free for replicas that restore redundancy, and other moves never keep all repairs and
//! removals waiting. Does not start or pace a transfer.

use std::collections::BTreeMap;

use crate::{
    ids::{GroupId, LogIndex},
    limits::{MOVE_TRANSFERS_MAX, TRANSFERS_MAX},
};

/// Why a replica needs a snapshot, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// A voter has fallen behind, or a new disk is filled.
    Redundancy,
    /// A repair or a removal.
    UrgentMove,
    Move,
}

#[derive(Debug, Default)]
pub(super) struct TransferQueue {
    /// The index of the announced snapshot.
    waiting: BTreeMap<(Purpose, GroupId), LogIndex>,
}

impl TransferQueue {
    /// Replaces what the group has waited for.
    pub(super) fn push(&mut self, group: GroupId, purpose: Purpose, target: LogIndex) {
        self.remove(group);
        self.waiting.insert((purpose, group), target);
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        for purpose in [Purpose::Redundancy, Purpose::UrgentMove, Purpose::Move] {
            self.waiting.remove(&(purpose, group));
        }
    }

    pub(super) fn contains(&self, group: GroupId, purpose: Purpose) -> bool {
        self.waiting.contains_key(&(purpose, group))
    }

    /// The next transfer, if it may start beside the `running` ones.
    pub(super) fn pop(&mut self, running: &[Purpose]) -> Option<(GroupId, LogIndex)> {
        let first = self.waiting.first_entry().filter(|_| running.len() < TRANSFERS_MAX)?;
        let (purpose, group) = *first.key();
        let has_room = running.iter().filter(|it| **it != Purpose::Redundancy).count() < MOVE_TRANSFERS_MAX;
        let may_start = match purpose {
            Purpose::Redundancy => true,
            // The other moves may be an operator's, and take hours.
            Purpose::UrgentMove => has_room || !running.contains(&Purpose::UrgentMove),
            Purpose::Move => has_room,
        };
        may_start.then(|| (group, first.remove()))
    }
}

const _: () = assert!(MOVE_TRANSFERS_MAX + 1 < TRANSFERS_MAX);

#[cfg(test)]
mod tests {
    use super::{Purpose::*, *};

    /// What starts of `waiting`, in its order.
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
    fn other_moves_leave_room_for_a_repair_and_for_a_voter() {
        let moves = started(vec![], &[Move; 20]);
        assert_eq!(moves.len(), MOVE_TRANSFERS_MAX);
        assert_eq!(started(moves.clone(), &[Move, UrgentMove, UrgentMove]), [UrgentMove]);
        assert_eq!(started([moves, vec![UrgentMove]].concat(), &[Redundancy; 2]), [Redundancy]);
    }
}
