//! Replicas that applied the same entries are in the same state (Raft section 5.3, state machine safety).
//!
//! Different entries at one index lead to different states, so this also checks agreement on committed entries.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, LogIndex};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// State hashes kept per group. Replicas that are further apart are compared once they have caught up.
const REMEMBERED: usize = 256;

#[derive(Debug, Default)]
pub struct EqualStateHash {
    states: BTreeMap<GroupId, BTreeMap<LogIndex, (u64, usize)>>,
}

impl EqualStateHash {
    pub fn observe(&mut self, node: usize, view: &NodeView) -> Result<(), Failure> {
        for group in &view.groups {
            let Some(hash) = group.state_hash else { continue };
            let states = self.states.entry(group.group).or_default();
            let (first, at) = *states.entry(group.applied).or_insert((hash, node));
            if first != hash {
                let explanation = format!(
                    "at index {} of group {} the state is {first:016x} on node {at} and {hash:016x} on node {node}",
                    group.applied,
                    group.group,
                    at = node_id(at),
                    node = node_id(node)
                );
                return Err(Failure::new("equal_state_hash", explanation));
            }
            if states.len() > REMEMBERED {
                states.pop_first();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};
    use crate::world::core::GroupView;

    #[test]
    fn different_states_at_one_index_are_caught() {
        let mut check = EqualStateHash::default();
        assert_eq!(check.observe(0, &node(GroupView { state_hash: Some(5), ..group() })), Ok(()));
        let failure = check.observe(1, &node(GroupView { state_hash: Some(6), ..group() })).unwrap_err();
        assert!(failure.explanation.contains("index 10 of group 7"), "{failure}");
    }

    #[test]
    fn other_indexes_groups_and_equal_states_pass() {
        let mut check = EqualStateHash::default();
        let first = GroupView { state_hash: Some(5), ..group() };
        let later = GroupView { state_hash: Some(6), applied: LogIndex(11), ..group() };
        let elsewhere = GroupView { state_hash: Some(6), group: GroupId(8), ..group() };
        for (at, view) in [(0, first), (1, first), (1, later), (2, elsewhere), (0, later)] {
            assert_eq!(check.observe(at, &node(view)), Ok(()));
        }
    }
}
