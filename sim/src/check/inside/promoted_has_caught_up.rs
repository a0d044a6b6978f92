//! A replica that becomes a voter holds all entries that its group had applied before the change was proposed.
//!
//! Promoting too early loses no data, but once the old replica is removed, the group has fewer copies than reported.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::{GroupId, LogIndex, ReplicaId, Term};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// The state of a group's newest leader when no membership change was in progress.
#[derive(Debug)]
struct Settled {
    term: Term,
    voters: BTreeSet<ReplicaId>,
    applied: LogIndex,
}

#[derive(Debug, Default)]
pub struct PromotedHasCaughtUp {
    settled: BTreeMap<GroupId, Settled>,
    /// Promoted replicas that are not checked yet, and the index that each must have reached.
    promoted: BTreeMap<(GroupId, ReplicaId), LogIndex>,
}

impl PromotedHasCaughtUp {
    /// `is_damaged`: the node's disk has lost or hidden data, so its replicas may hold less than they acknowledged.
    pub fn observe(&mut self, node: usize, view: &NodeView, is_damaged: bool) -> Result<(), Failure> {
        for group in &view.groups {
            let Some(needed) = self.promoted.remove(&(group.group, group.replica)) else { continue };
            if group.last < needed && !is_damaged {
                let explanation = format!(
                    "replica {} of group {} on node {node} votes and its log ends at {}; {needed} was applied before",
                    group.replica,
                    group.group,
                    group.last,
                    node = node_id(node)
                );
                return Err(Failure::new("promoted_has_caught_up", explanation));
            }
        }
        for led in &view.led {
            let Some(group) = view.groups.iter().find(|group| group.group == led.group) else { continue };
            let Some(settled) = self.settled.get_mut(&led.group) else {
                if !led.is_changing {
                    let (term, applied) = (group.term, group.applied);
                    self.settled.insert(led.group, Settled { term, voters: led.voters.clone(), applied });
                }
                continue;
            };
            // A leader that has restarted applies its log again, and shows earlier voters meanwhile.
            if group.term < settled.term || group.applied < settled.applied {
                continue;
            }
            if led.voters != settled.voters {
                // Earlier voters were already checked, under this leader or a previous one.
                for replica in led.voters.difference(&settled.voters) {
                    self.promoted.insert((led.group, *replica), settled.applied);
                }
                if !led.is_changing {
                    settled.voters.clone_from(&led.voters);
                }
            }
            if !led.is_changing {
                (settled.term, settled.applied) = (group.term, group.applied);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};
    use crate::world::core::{GroupView, LeaderView};

    fn leader(voters: &[u64], applied: u64, is_changing: bool) -> NodeView {
        let applied = LogIndex(applied);
        let group = GroupView { is_leader: true, applied, commit: applied, last: applied, ..group() };
        let voters = voters.iter().map(|id| ReplicaId(*id)).collect();
        NodeView { led: vec![LeaderView { group: group.group, voters, is_changing }], ..node(group) }
    }

    fn promoted(last: u64) -> NodeView {
        node(GroupView { replica: ReplicaId(9), last: LogIndex(last), ..group() })
    }

    #[test]
    fn an_empty_voter_is_caught() {
        let mut check = PromotedHasCaughtUp::default();
        assert_eq!(check.observe(0, &leader(&[1, 2, 3], 10, false), false), Ok(()));
        assert_eq!(check.observe(0, &leader(&[1, 2, 3], 12, true), false), Ok(()));
        assert_eq!(check.observe(0, &leader(&[1, 2, 9], 13, true), false), Ok(()));
        let failure = check.observe(2, &promoted(5), false).unwrap_err();
        assert_eq!(
            failure.explanation,
            "replica 9 of group 7 on node 3 votes and its log ends at 5; 10 was applied before"
        );
    }

    #[test]
    fn a_voter_that_caught_up_or_has_a_damaged_disk_passes() {
        for (last, is_damaged) in [(10, false), (5, true)] {
            let mut check = PromotedHasCaughtUp::default();
            assert_eq!(check.observe(0, &leader(&[1, 2, 3], 10, false), false), Ok(()));
            assert_eq!(check.observe(0, &leader(&[1, 2, 9], 20, false), false), Ok(()));
            assert_eq!(check.observe(2, &promoted(last), is_damaged), Ok(()));
        }
    }

    #[test]
    fn old_voter_replayed_by_a_restarted_leader_is_not_a_promotion() {
        let mut check = PromotedHasCaughtUp::default();
        assert_eq!(check.observe(0, &leader(&[1, 2], 10, false), false), Ok(()));
        assert_eq!(check.observe(0, &leader(&[1, 2, 9], 8, true), false), Ok(()));
        assert_eq!(check.observe(2, &promoted(9), false), Ok(()));
    }

    #[test]
    fn initial_voters_may_be_behind() {
        let mut check = PromotedHasCaughtUp::default();
        assert_eq!(check.observe(0, &leader(&[1, 2, 9], 10, false), false), Ok(()));
        assert_eq!(check.observe(2, &promoted(0), false), Ok(()));
    }
}
