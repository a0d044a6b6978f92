//! A rollout can rely on the readiness of nodes.
//!
//! - `ready_keeps_majority`: as soon as all members are ready after a start, all voters of every group exist and are
//!   running. A rollout can then stop or wipe any node.
//! - `ready_after_heal`: all members become ready after the chaos, however many of them were stopped at once.

use kauri_core::{
    ids::{GroupId, ReplicaId},
    metadata::MetadataImage,
    status::Inspection,
};

use crate::{
    failure::Failure,
    world::{World, core::Core, node::node_id},
};

impl<C: Core> World<C> {
    pub(super) fn newest_image(&self) -> Option<&MetadataImage> {
        let images = self.nodes.iter().filter_map(|node| node.process.as_ref()?.core.image());
        images.max_by_key(|image| image.version())
    }

    /// Probes the members of the cluster.
    pub(crate) fn are_all_ready(&self) -> Result<(), Failure> {
        let Some(image) = self.newest_image() else { return Ok(()) };
        let members = || self.nodes.iter().filter(|node| image.node(node_id(node.index)).is_some());
        let down = members().find(|node| node.process.is_none()).map(|node| (node.index, "it is down".to_owned()));
        let probe = || {
            members().find_map(|node| Some((node.index, node.process.as_ref()?.core.readiness().err()?.to_string())))
        };
        match down.or_else(probe) {
            None => Ok(()),
            Some((node, why)) => {
                Err(Failure::new("ready_after_heal", format!("node {} is not ready: {why}", node_id(node))))
            }
        }
    }

    /// Call at each inspection of a node. Only the most recently started node triggers readiness probes.
    pub(crate) fn check_rollout(&mut self, node: usize) -> Result<(), Failure> {
        if self.inside.last_started != Some(node) || self.is_over_budget() {
            return Ok(());
        }
        let is_ready = self.nodes[node].process.as_ref().is_some_and(|process| process.core.readiness().is_ok());
        if !is_ready || self.are_all_ready().is_err() {
            return Ok(());
        }
        self.inside.last_started = None;
        let nodes: Vec<Inspection> =
            self.nodes.iter().filter_map(|node| node.process.as_ref()?.core.placement()).collect();
        let Some(image) = self.newest_image() else { return Ok(()) };
        let mut groups = image.partitions().map(|partition| partition.group).chain([GroupId::METADATA]);
        groups.try_for_each(|group| has_all_voters(image, &nodes, group))
    }
}

fn has_all_voters(image: &MetadataImage, nodes: &[Inspection], group: GroupId) -> Result<(), Failure> {
    let replicas = || nodes.iter().flat_map(|node| &node.groups).filter(|replica| replica.group == group);
    let newest = replicas().max_by_key(|replica| replica.applied).and_then(|replica| replica.membership.as_ref());
    let Some(membership) = newest else { return Ok(()) };
    let partition = image.partition_of_group(group);
    // An initial voter of a new partition counts as running, because its node may not have created the replica yet.
    let is_joining = |voter: ReplicaId| {
        let named = partition.and_then(|partition| partition.created_with().iter().find(|it| it.id == voter));
        named.is_some_and(|named| nodes.iter().any(|node| node.directory == named.directory))
    };
    let runs = |voter: ReplicaId| replicas().any(|replica| replica.replica == voter) || is_joining(voter);
    let factor = partition.filter(|partition| partition.moving.is_none()).map_or(1, |it| it.replicas.len());
    let missing: Vec<_> = membership.voters.union(&membership.voters_outgoing).filter(|voter| !runs(**voter)).collect();
    if missing.is_empty() && membership.voters.len() >= factor {
        return Ok(());
    }
    let explanation = format!("all nodes are ready, but group {group} has {membership:?}, and {missing:?} do not run");
    Err(Failure::new("ready_keeps_majority", explanation))
}
