//! A term of a group has at most one leader (Raft section 5.2).

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, ReplicaId, Term};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

#[derive(Debug, Default)]
pub struct ElectionSafety {
    /// Each leader, and its node.
    leaders: BTreeMap<(GroupId, Term), (ReplicaId, usize)>,
}

impl ElectionSafety {
    /// The group that has had a leader in the most terms, with their number.
    pub fn most_elected(&self) -> Option<(GroupId, usize)> {
        let groups = Vec::from_iter(self.leaders.keys().map(|(group, _)| *group));
        groups.chunk_by(PartialEq::eq).map(|terms| (terms[0], terms.len())).max_by_key(|(_, terms)| *terms)
    }

    pub fn observe(&mut self, node: usize, view: &NodeView) -> Result<(), Failure> {
        for group in view.groups.iter().filter(|group| group.is_leader) {
            let (leader, leader_node) = *self.leaders.entry((group.group, group.term)).or_insert((group.replica, node));
            if leader != group.replica {
                let explanation = format!(
                    "group {} has leaders on node {} and on node {} in term {}",
                    group.group,
                    node_id(leader_node),
                    node_id(node),
                    group.term
                );
                return Err(Failure::new("election_safety", explanation));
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
    fn two_leaders_of_one_term_are_caught() {
        let mut check = ElectionSafety::default();
        let leader = GroupView { is_leader: true, ..group() };
        assert_eq!(check.observe(0, &node(leader)), Ok(()));
        assert_eq!(check.observe(0, &node(leader)), Ok(()));
        let other = GroupView { replica: ReplicaId(2), ..leader };
        let failure = check.observe(2, &node(other)).unwrap_err();
        assert!(failure.explanation.contains("leaders on node 1 and on node 3"), "{failure}");
    }

    #[test]
    fn a_stale_leader_of_an_old_term_passes() {
        let mut check = ElectionSafety::default();
        let old = GroupView { is_leader: true, ..group() };
        let new = GroupView { is_leader: true, replica: ReplicaId(2), term: Term(3), ..group() };
        assert_eq!(check.observe(0, &node(old)), Ok(()));
        assert_eq!(check.observe(1, &node(new)), Ok(()));
        assert_eq!(check.observe(0, &node(old)), Ok(()));
    }
}
