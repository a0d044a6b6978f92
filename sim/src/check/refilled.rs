//! A node that lost its disk regains all its replicas, under new replica ids.
//!
//! Once the cluster has settled, all nodes agree that each group's members are exactly its running replicas, and no
//! replica of a lost disk is among them. Within the damage budget this must happen in bounded time.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::ids::{GroupId, ReplicaId};

use crate::{
    failure::Failure,
    world::{core::Members, node::node_id},
};

/// `nodes`: each running node's memberships. `lost`: the replicas of wiped disks. `wanted`: replication factors.
pub fn check(
    nodes: &[Vec<Members>],
    lost: &BTreeSet<(GroupId, ReplicaId)>,
    wanted: &BTreeMap<GroupId, usize>,
) -> Result<(), Failure> {
    let mut running: BTreeMap<GroupId, BTreeSet<ReplicaId>> = BTreeMap::new();
    for members in nodes.iter().flatten() {
        running.entry(members.group).or_default().insert(members.replica);
    }
    let failure = |explanation| Err(Failure::new("refilled", explanation));
    for (group, wanted) in wanted {
        let running = running.get(group).map_or(0, BTreeSet::len);
        if running != *wanted {
            return failure(format!("group {group} is to have {wanted} replicas, and {running} run"));
        }
    }
    for (node, members) in nodes.iter().enumerate().flat_map(|(node, all)| all.iter().map(move |one| (node, one))) {
        let Members { group, replica, .. } = members;
        if lost.contains(&(*group, *replica)) {
            return failure(format!(
                "replica {replica} of group {group} runs on node {} and was lost with a disk",
                node_id(node)
            ));
        }
        if members.is_joint
            || members.voters.union(&members.learners).copied().collect::<BTreeSet<_>>() != running[group]
        {
            return failure(format!(
                "node {node} says that the voters of group {group} are {:?} and its learners {:?}, but those that run are {:?}",
                members.voters,
                members.learners,
                running[group],
                node = node_id(node)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(replica: u64, voters: &[u64]) -> Vec<Members> {
        vec![Members {
            group: GroupId(3),
            replica: ReplicaId(replica),
            voters: voters.iter().map(|id| ReplicaId(*id)).collect(),
            learners: BTreeSet::new(),
            is_joint: false,
        }]
    }

    fn check(nodes: &[Vec<Members>], lost: &BTreeSet<(GroupId, ReplicaId)>) -> Result<(), Failure> {
        super::check(nodes, lost, &BTreeMap::new())
    }

    #[test]
    fn a_missing_replica_is_caught() {
        let nodes = [members(1, &[1, 2]), members(2, &[1, 2])];
        let verdict = |wanted| super::check(&nodes, &BTreeSet::new(), &BTreeMap::from([(GroupId(3), wanted)]));
        assert_eq!(verdict(2), Ok(()));
        assert_eq!(verdict(3).unwrap_err().explanation, "group 3 is to have 3 replicas, and 2 run");
    }

    #[test]
    fn members_that_run_and_agree_pass() {
        let nodes = [members(1, &[1, 2]), members(2, &[1, 2]), Vec::new()];
        assert_eq!(check(&nodes, &BTreeSet::from([(GroupId(3), ReplicaId(9)), (GroupId(4), ReplicaId(1))])), Ok(()));
    }

    #[test]
    fn an_incomplete_replacement_of_a_lost_replica_is_caught() {
        let lost = BTreeSet::from([(GroupId(3), ReplicaId(2))]);
        let again = [members(1, &[1, 2]), members(2, &[1, 2])];
        assert!(check(&again, &lost).unwrap_err().explanation.contains("was lost with a disk"));
        let not_removed = [members(1, &[1, 2, 5]), members(5, &[1, 2, 5])];
        assert!(check(&not_removed, &lost).is_err());
        let not_added = [members(1, &[1]), members(5, &[1])];
        assert!(check(&not_added, &lost).is_err());
    }

    #[test]
    fn an_unfinished_joint_configuration_is_caught() {
        let mut nodes = [members(1, &[1, 2]), members(2, &[1, 2])];
        nodes[0][0].is_joint = true;
        assert!(check(&nodes, &BTreeSet::new()).is_err());
    }
}
