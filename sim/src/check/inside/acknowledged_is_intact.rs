//! A replica acknowledges only entries that it holds intact: a damaged entry must not count until it is repaired.
//!
//! The check inspects a node's outgoing frames while one of its replicas knows of a damaged entry. The damage must be
//! known both at the previous inspection and now; otherwise the entry may have been intact when the frame was sent.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, LogIndex, ReplicaId};

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// A replica's acknowledgement of its log up to and including `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledged {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub index: LogIndex,
}

#[derive(Debug)]
pub struct AcknowledgedIsIntact {
    /// Per node, each damaged replica and its first damaged index, as of the last inspection.
    faulty: Vec<BTreeMap<GroupId, (ReplicaId, LogIndex)>>,
}

impl AcknowledgedIsIntact {
    pub fn new(nodes: usize) -> Self {
        Self { faulty: vec![BTreeMap::new(); nodes] }
    }

    pub fn node_started(&mut self, node: usize) {
        self.faulty[node].clear();
    }

    pub fn observe(&mut self, node: usize, view: &NodeView) {
        let faulty = view.groups.iter().filter_map(|group| Some((group.group, (group.replica, group.faulty?))));
        self.faulty[node].clear();
        self.faulty[node].extend(faulty);
    }

    /// Whether this node's outgoing frames must be passed to [`AcknowledgedIsIntact::check`].
    pub fn is_watched(&self, node: usize) -> bool {
        !self.faulty[node].is_empty()
    }

    /// `now` is the node's state at the end of the turn in which it sent `acknowledged`.
    pub fn check(&self, node: usize, acknowledged: &[Acknowledged], now: &NodeView) -> Result<(), Failure> {
        for Acknowledged { group, replica, index } in acknowledged {
            let Some((lost_by, lost)) = self.faulty[node].get(group) else { continue };
            let is_still_lost = now
                .groups
                .iter()
                .any(|view| (view.group, view.replica, view.faulty) == (*group, *replica, Some(*lost)));
            if lost_by == replica && is_still_lost && index >= lost {
                let explanation = format!(
                    "replica {replica} of group {group} on node {} acknowledges entry {index}, and has lost {lost}",
                    node_id(node)
                );
                return Err(Failure::new("acknowledged_is_intact", explanation));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};
    use crate::world::core::GroupView;

    fn acknowledged(index: u64) -> [Acknowledged; 1] {
        [Acknowledged { group: GroupId(7), replica: ReplicaId(1), index: LogIndex(index) }]
    }

    #[test]
    fn acknowledging_a_damaged_entry_is_caught() {
        let lost = node(GroupView { faulty: Some(LogIndex(11)), ..group() });
        let mut check = AcknowledgedIsIntact::new(1);
        check.observe(0, &lost);
        assert_eq!(check.check(0, &acknowledged(10), &lost), Ok(()));
        for index in [11, 12] {
            let failure = check.check(0, &acknowledged(index), &lost).unwrap_err();
            let expected = format!("replica 1 of group 7 on node 1 acknowledges entry {index}, and has lost 11");
            assert_eq!(failure.explanation, expected);
        }
    }

    #[test]
    fn damage_that_is_repaired_newly_found_or_in_another_replica_passes() {
        let lost = node(GroupView { faulty: Some(LogIndex(11)), ..group() });
        let whole = node(group());
        let mut check = AcknowledgedIsIntact::new(1);
        check.observe(0, &whole);
        assert!(!check.is_watched(0));
        assert_eq!(check.check(0, &acknowledged(12), &lost), Ok(()));
        check.observe(0, &lost);
        assert!(check.is_watched(0));
        assert_eq!(check.check(0, &acknowledged(12), &whole), Ok(()));
        let other = [Acknowledged { replica: ReplicaId(2), ..acknowledged(12)[0] }];
        assert_eq!(check.check(0, &other, &lost), Ok(()));
        check.node_started(0);
        assert_eq!(check.check(0, &acknowledged(12), &lost), Ok(()));
    }
}
