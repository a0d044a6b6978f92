//! After the faults, every node names the real leader of each partition, with all its replicas in sync.
//!
//! Clients retry until they find a leader, so a wrong table only makes them slow. `announces_only_led` holds at all
//! times: no node announces a group that its replica does not lead.

use std::collections::BTreeMap;

use kauri_core::{
    ids::{NodeId, Term},
    metadata::{Leader, Leaders},
};

use crate::{
    failure::Failure,
    world::{
        World,
        core::{Core, Depth, NodeView},
        node::node_id,
    },
};

impl<C: Core> World<C> {
    pub(crate) fn are_leaders_known(&self) -> Result<(), Failure> {
        let Some(image) = self.newest_image() else { return Ok(()) };
        let members = self.nodes.iter().filter(|node| image.node(node_id(node.index)).is_some());
        let cores = Vec::from_iter(members.filter_map(|node| Some((node.index, &node.process.as_ref()?.core))));
        let mut real = BTreeMap::new();
        for (node, core) in &cores {
            let mut view = NodeView::default();
            core.view(Depth::Shallow, &mut view);
            real.extend(view.groups.iter().filter(|it| it.serves).map(|it| (it.group, (node_id(*node), it.term))));
        }
        for (node, leaders) in cores.iter().filter_map(|(node, core)| Some((node, core.leaders()?))) {
            for partition in image.partitions() {
                let group = partition.group;
                let replicas = partition.replicas.iter().map(|it| it.node).filter(|_| partition.moving.is_none());
                if let Some(why) = mistake(leaders.leader(group), real.get(&group).copied(), replicas) {
                    return Err(Failure::new(
                        "leaders_are_known",
                        format!("for group {group}, node {} {why}", node_id(*node)),
                    ));
                }
            }
        }
        Ok(())
    }
}

fn mistake(
    named: Option<&Leader>,
    real: Option<(NodeId, Term)>,
    mut replicas: impl Iterator<Item = NodeId>,
) -> Option<String> {
    match (named, real) {
        (_, None) => Some("has no leader to name".to_owned()),
        (None, Some(_)) => Some("names no leader".to_owned()),
        (Some(named), Some((id, term))) if (named.node, named.term) != (id, term) => {
            Some(format!("names node {} in term {}, but node {id} leads in term {term}", named.node, named.term))
        }
        (Some(named), Some(_)) => {
            replicas.find(|id| !named.in_sync.contains(id)).map(|id| format!("says that node {id} is out of sync"))
        }
    }
}

/// Call between two turns of a node.
pub(crate) fn announces_only_led(node: usize, view: &NodeView, leaders: &Leaders) -> Result<(), Failure> {
    let is_announced = |group| leaders.leader(group).is_some_and(|it| it.node == node_id(node));
    let Some(replica) = view.groups.iter().find(|it| !it.is_leader && is_announced(it.group)) else { return Ok(()) };
    let explanation =
        format!("node {node} announces that it leads group {}, but it does not", replica.group, node = node_id(node));
    Err(Failure::new("announces_only_led", explanation))
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::ReplicaId;

    use super::*;
    use crate::check::inside::fixtures::{group, node};

    fn announced() -> Leaders {
        let mut leaders = Leaders::new(node_id(0));
        leaders.announce(group().group, ReplicaId(1), group().term, vec![node_id(0)], Vec::new());
        leaders
    }

    #[test]
    fn a_stale_leader_and_a_replica_that_stays_out_of_sync_are_caught() {
        let leaders = announced();
        let (named, term) = (leaders.leader(group().group), group().term);
        let verdict = |real, replicas| mistake(named, real, (0..replicas).map(node_id));
        assert_eq!(verdict(Some((node_id(0), term)), 1), None);
        assert!(verdict(Some((node_id(0), term)), 2).unwrap().contains("out of sync"));
        assert!(verdict(Some((node_id(1), term)), 1).unwrap().contains("leads in term"));
        assert!(verdict(None, 1).is_some());
    }

    #[test]
    fn a_follower_that_has_not_withdrawn_is_caught() {
        let mut leaders = announced();
        assert!(announces_only_led(0, &node(group()), &leaders).is_err());
        leaders.withdraw(group().group, group().term);
        assert_eq!(announces_only_led(0, &node(group()), &leaders), Ok(()));
    }
}
