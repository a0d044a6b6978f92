//! A leader that serves clients has applied all entries committed before its term (Raft section 8, Raft thesis 6.4).
//!
//! Otherwise clients would see the log's end move backwards.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, LogIndex, Term};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// The highest commit indexes of a group seen on any node.
#[derive(Clone, Copy, Debug, Default)]
struct HighestCommits {
    /// The newest term seen. `committed` is the highest commit index in it.
    term: Term,
    committed: LogIndex,
    /// The highest commit index in earlier terms.
    before: LogIndex,
}

#[derive(Debug, Default)]
pub struct ServingHasApplied {
    groups: BTreeMap<GroupId, HighestCommits>,
}

impl ServingHasApplied {
    pub fn observe(&mut self, node: usize, view: &NodeView) -> Result<(), Failure> {
        for group in &view.groups {
            let known = self.groups.entry(group.group).or_default();
            if group.term > known.term {
                let before = known.before.max(known.committed);
                *known = HighestCommits { term: group.term, committed: group.commit, before };
            } else if group.term == known.term {
                known.committed = known.committed.max(group.commit);
            } else {
                known.before = known.before.max(group.commit);
            }
            if group.serves && group.term == known.term && group.applied < known.before {
                let explanation = format!(
                    "node {node} serves group {} in term {}, and has applied {} of {} entries that were committed before",
                    group.group,
                    group.term,
                    group.applied,
                    known.before,
                    node = node_id(node)
                );
                return Err(Failure::new("serving_has_applied", explanation));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};
    use crate::world::core::GroupView;

    /// Checks a leader of term 3 at index `applied`, after ten entries were committed in term 2.
    fn leader(applied: u64, serves: bool) -> Result<(), Failure> {
        let mut check = ServingHasApplied::default();
        assert_eq!(check.observe(0, &node(group())), Ok(()));
        let applied = LogIndex(applied);
        let leader = GroupView { is_leader: true, serves, term: Term(3), commit: applied, applied, ..group() };
        check.observe(1, &node(leader))
    }

    #[test]
    fn a_leader_that_serves_too_early_is_caught() {
        assert!(leader(9, true).is_err());
    }

    #[test]
    fn a_leader_that_waits_or_has_applied_everything_passes() {
        assert_eq!(leader(9, false), Ok(()));
        assert_eq!(leader(10, true), Ok(()));
    }

    #[test]
    fn a_stale_leader_passes() {
        let mut check = ServingHasApplied::default();
        let newer = GroupView { term: Term(3), commit: LogIndex(12), applied: LogIndex(12), ..group() };
        assert_eq!(check.observe(0, &node(newer)), Ok(()));
        assert_eq!(check.observe(1, &node(GroupView { is_leader: true, serves: true, ..group() })), Ok(()));
    }
}
