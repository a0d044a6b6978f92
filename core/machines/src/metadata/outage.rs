//! Which groups would have no majority if some nodes stopped.
//!
//! A pure function of the image and of the leaders' announcements. Only a group's own replicas know its voters during a
//! move, so every replica that may be a voter counts as one. Invariant: a group that is not reported keeps a majority
//! of its current voters, and of its voters after a pending move or node removal. Does not check the two halves of a
//! joint configuration separately, and does not prevent a node from stopping.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::ids::{GroupId, NodeId};

use super::{MetadataImage, Node};

/// The inputs of the check besides the metadata image.
pub struct Facts<'a> {
    /// The nodes of the voters that a group's leader reports as in sync. Empty without a leader.
    pub in_sync: &'a dyn Fn(GroupId) -> Vec<NodeId>,
    /// Whether this node is connected to a node. Shows a failure seconds before the metadata image does.
    pub is_connected: &'a dyn Fn(NodeId) -> bool,
    /// The metadata group's voters in its applied Raft membership. The image has only the target voters.
    pub metadata_voters: Vec<NodeId>,
}

/// The groups that would lose their majority if some nodes stopped. Nodes in maintenance count as stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outage {
    pub groups: BTreeSet<GroupId>,
    /// Other nodes of these groups that are down, behind or in maintenance.
    pub missing: BTreeSet<NodeId>,
    /// Some group would lack a majority even if all of its replicas on other nodes were healthy.
    pub has_too_few_replicas: bool,
}

struct Group {
    id: GroupId,
    /// The nodes of all replicas that may be voters.
    members: BTreeSet<NodeId>,
    /// The number of voters before the move under way.
    settled: usize,
    target: Vec<NodeId>,
}

struct Stop<'a> {
    facts: &'a Facts<'a>,
    stopping: BTreeSet<NodeId>,
    /// The nodes that are up, are not about to be stopped, and are not in maintenance.
    available: BTreeSet<NodeId>,
    /// For each host, its nodes that are not being removed from the cluster.
    staying: Vec<Vec<NodeId>>,
}

impl Outage {
    /// Computes the outage from stopping the nodes in `stopping`. Ignores nodes that are already down or not members.
    pub fn of(image: &MetadataImage, facts: &Facts<'_>, stopping: &BTreeSet<NodeId>) -> Self {
        let may_run = |node: &&Node| node.is_live() || (facts.is_connected)(node.id);
        let is_available = |node: &&Node| {
            node.is_live() && (facts.is_connected)(node.id) && !node.is_in_maintenance() && !stopping.contains(&node.id)
        };
        let mut hosts: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        image.staying_nodes().for_each(|node| hosts.entry(node.host()).or_default().push(node.id));
        let stop = Stop {
            facts,
            stopping: image.nodes().filter(may_run).map(|node| node.id).filter(|id| stopping.contains(id)).collect(),
            available: image.nodes().filter(is_available).map(|node| node.id).collect(),
            staying: hosts.into_values().collect(),
        };
        let voters: Vec<NodeId> = image.nodes().filter(|node| node.voter).map(|node| node.id).collect();
        let metadata = Group {
            id: GroupId::METADATA,
            members: facts.metadata_voters.iter().chain(&voters).copied().collect(),
            settled: facts.metadata_voters.len(),
            target: voters,
        };
        let partitions = image.partitions().map(|partition| Group {
            id: partition.group,
            members: partition.all_replicas().map(|replica| replica.node).collect(),
            settled: partition.moving.as_ref().map_or(partition.replicas.len(), |moving| moving.from.len()),
            target: partition.nodes(),
        });
        let mut outage = Self::default();
        std::iter::once(metadata).chain(partitions).for_each(|group| stop.check(&group, &mut outage));
        outage
    }
}

impl Stop<'_> {
    fn check(&self, group: &Group, outage: &mut Outage) {
        // If too few hosts stay, the controller lowers the replication factor and uses exactly the remaining hosts.
        let is_leaving = |node: &NodeId| self.staying.iter().all(|host| !host.contains(node));
        let lowered = (self.staying.len() < group.target.len() && group.target.iter().any(is_leaving)).then(|| {
            let kept = |host: &Vec<NodeId>| *host.iter().find(|node| group.target.contains(node)).unwrap_or(&host[0]);
            self.staying.iter().map(kept).collect()
        });
        let last: &Vec<NodeId> = lowered.as_ref().unwrap_or(&group.target);
        if !group.members.iter().chain(last).any(|node| self.stopping.contains(node)) {
            return;
        }
        let in_sync = (self.facts.in_sync)(group.id);
        let (available, away): (Vec<NodeId>, Vec<NodeId>) =
            group.members.iter().partition(|node| self.available.contains(node));
        let (present, behind): (Vec<NodeId>, Vec<NodeId>) = available.iter().partition(|node| in_sync.contains(node));
        // The group has at most `largest` voters. Out-of-sync replicas beyond that are learners or already removed.
        let largest = group.settled.max(group.target.len());
        let voters_behind = behind.len().min(largest.saturating_sub(in_sync.len()));
        let absent = away.len() + voters_behind;
        let absent_later = last.iter().filter(|node| !self.available.contains(node));
        if keeps_majority((present.len() + absent).min(largest), absent)
            && keeps_majority(last.len(), absent_later.clone().count())
        {
            return;
        }
        outage.groups.insert(group.id);
        // Without a leader, no replica is known to be behind.
        let behind = behind.iter().filter(|_| voters_behind > 0 && !in_sync.is_empty());
        let missing = away.iter().chain(absent_later).chain(behind);
        outage.missing.extend(missing.filter(|node| !self.stopping.contains(node)));
        let stopped = last.iter().filter(|node| self.stopping.contains(node)).count();
        outage.has_too_few_replicas |= !keeps_majority(last.len(), stopped);
    }
}

fn keeps_majority(voters: usize, absent: usize) -> bool {
    2 * absent < voters
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(nodes: &[i32]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// The outage of a partition that moves in a cluster of seven nodes.
    fn outage(from: &[i32], to: &[i32], in_sync: &[i32], down: &[i32], stopping: &[i32]) -> Outage {
        let facts = Facts { in_sync: &|_| ids(in_sync), is_connected: &|_| true, metadata_voters: Vec::new() };
        let available = (1..=7).filter(|node| !down.contains(node) && !stopping.contains(node)).map(NodeId).collect();
        let (stopping, staying) = (ids(stopping).into_iter().collect(), (1..=7).map(|node| ids(&[node])).collect());
        let members = from.iter().chain(to).copied().map(NodeId).collect();
        let (group, mut outage) =
            (Group { id: GroupId(1), members, settled: from.len(), target: ids(to) }, Outage::default());
        Stop { facts: &facts, stopping, available, staying }.check(&group, &mut outage);
        outage
    }

    #[test]
    fn a_learner_that_is_being_filled_prevents_no_stop() {
        for stopping in 1..=5 {
            assert_eq!(outage(&[1, 2, 3], &[1, 2, 4], &[1, 2, 3], &[], &[stopping]), Outage::default());
        }
    }

    #[test]
    fn a_voter_that_is_behind_prevents_the_stop_of_another() {
        let outage = outage(&[1, 2, 3], &[1, 2, 3], &[1, 2], &[], &[1]);
        assert_eq!((outage.groups.len(), Vec::from_iter(outage.missing)), (1, ids(&[3])));
        assert!(!outage.has_too_few_replicas);
    }

    #[test]
    fn a_group_without_a_leader_prevents_a_stop_and_names_only_nodes_that_are_down() {
        let outage = outage(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[], &[5], &[1]);
        assert_eq!((outage.groups.len(), Vec::from_iter(outage.missing)), (1, ids(&[5])));
    }

    #[test]
    fn old_replicas_count_until_a_move_in_several_steps_has_dropped_them() {
        // The voters are 2, 3 and 4.
        assert_eq!(outage(&[1, 2, 3], &[4, 5, 6], &[2, 4], &[3], &[2]).groups.len(), 1);
    }

    #[test]
    fn the_target_of_a_move_must_keep_a_majority_too() {
        assert!(outage(&[1, 2, 3], &[1, 2], &[1, 2, 3], &[], &[2]).has_too_few_replicas);
        assert_eq!(outage(&[1, 2, 3], &[1, 2], &[1, 2, 3], &[], &[3]), Outage::default());
    }

    proptest! {
        #[test]
        fn an_allowed_stop_keeps_a_majority_of_every_possible_voter_set(
            [from, to, voters] in [nodes(1..6), nodes(1..6), nodes(1..8)],
            [down, stopping] in [nodes(0..2), nodes(1..3)],
        ) {
            let voters: Vec<i32> = voters.into_iter().filter(|node| from.contains(node) || to.contains(node)).collect();
            let in_sync: Vec<i32> = voters.iter().copied().filter(|node| !down.contains(node)).collect();
            let is_allowed = outage(&from, &to, &in_sync, &down, &stopping).groups.is_empty();
            for voters in [voters, to].iter().filter(|voters| voters.iter().any(|node| stopping.contains(node))) {
                let left = voters.iter().filter(|node| !down.contains(node) && !stopping.contains(node)).count();
                prop_assert!(!is_allowed || 2 * left > voters.len(), "{voters:?}");
            }
        }
    }

    fn nodes(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<i32>> {
        proptest::sample::subsequence(Vec::from_iter(1..=7), count)
    }
}
