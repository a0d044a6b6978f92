//! After the chaos, an elastic cluster converges to a placement that matches the metadata and the placement rules.
//!
//! Nothing is marked as moving, and every node is active. Each group has exactly the replicas of its target, and all of
//! them know that membership. No node has a replica or a file of a partition that is not on it. The voters of the
//! metadata group are the chosen ones, and at least three if the cluster has grown that far. A partition has regained
//! the replicas that it lost to node removals, if there are enough nodes. The metadata voters are spread evenly over
//! the hosts and racks. With `balance = auto` so is each partition that no operator placed.

use std::collections::BTreeSet;

use kauri_core::{
    ids::{GroupId, NodeId, ReplicaId},
    io::Directory,
    metadata::{MetadataImage, Node, NodeIntent, Partition, voters::choose_voters},
    status::Inspection,
};

use crate::{check::inside::metadata_rules::hosts, failure::Failure, world::disk::Disk};

/// A node that is switched on.
pub struct Machine<'a> {
    pub id: NodeId,
    /// `None` if the process is down or still starting.
    pub inspection: Option<Inspection>,
    pub disk: &'a Disk,
}

/// `image`: the newest metadata image. `is_balanced`: the balancer is on.
pub fn check(image: &MetadataImage, machines: &[Machine<'_>], is_balanced: bool) -> Result<(), Failure> {
    check_targets(image, is_balanced)
        .and_then(|()| machines.iter().try_for_each(|machine| check_machine(image, machine)))
        .and_then(|()| match image.nodes().find(|node| machines.iter().all(|machine| machine.id != node.id)) {
            Some(node) => Err(format!("node {} has ended for good, and is a member", node.id)),
            None => Ok(()),
        })
        .map_err(|explanation| Failure::new("placement_converges", explanation))
}

fn check_targets(image: &MetadataImage, is_balanced: bool) -> Result<(), String> {
    if let Some(partition) = image.partitions().find(|partition| partition.moving.is_some()) {
        let Partition { group, replicas, moving, .. } = partition;
        let target: Vec<_> = replicas.iter().map(|replica| (replica.id.0, replica.node.0)).collect();
        return Err(format!("group {group} still moves to {target:?} (replica, node id): {moving:?}"));
    }
    if let Some(Node { id, intent, .. }) = image.nodes().find(|node| node.intent != NodeIntent::Active) {
        let replicas = image.replicas_on(*id);
        return Err(format!("node {id} is still {}, and has {replicas} replicas", intent.name()));
    }
    if let Some(node) = image.nodes().find(|node| !node.is_live()) {
        return Err(format!("node {} counts as down", node.id));
    }
    let voters: Vec<NodeId> = image.nodes().filter(|node| node.voter).map(|node| node.id).collect();
    let chosen = choose_voters(image, |_| false);
    if voters != chosen {
        return Err(format!("the voters of the metadata group are {voters:?}, and should be {chosen:?}"));
    }
    let all = hosts(image, &Vec::from_iter(image.nodes().map(|node| node.id)));
    if image.has_resized() && voters.len() < 3 && all >= 3 {
        return Err(format!("the cluster has {all} hosts, and only {voters:?} vote"));
    }
    if let Some(it) = image.partitions().find(|it| it.is_lowered() && it.replicas.len() < all) {
        return Err(format!(
            "group {} still lacks a replica that a removal took, and is on {:?}",
            it.group,
            it.nodes()
        ));
    }
    let checked = image.partitions().filter(|_| is_balanced).map(|it| (it.group, it.nodes()));
    for (group, nodes) in checked.chain([(GroupId::METADATA, voters.clone())]) {
        if hosts(image, &nodes) < nodes.len().min(all) {
            return Err(format!("group {group} has several of its voters {nodes:?} on one host, and others are free"));
        }
    }
    let balanced = image.partitions().filter(|partition| is_balanced && !partition.is_pinned);
    for (group, nodes) in balanced.map(|it| (it.group, it.nodes())).chain([(GroupId::METADATA, voters)]) {
        let (used, unused): (Vec<&Node>, Vec<&Node>) = image.nodes().partition(|node| nodes.contains(&node.id));
        let in_rack = |node: &&Node| used.iter().filter(|it| it.rack().is_some() && it.rack() == node.rack()).count();
        let most = used.iter().map(in_rack).max().unwrap_or(0);
        let is_free = |node: &Node| nodes.iter().all(|it| hosts(image, &[*it, node.id]) == 2);
        if let Some(Node { id, .. }) = unused.iter().find(|node| is_free(node) && in_rack(node) + 1 < most) {
            return Err(format!("group {group} has {most} voters in one rack, and could move one to node {id}"));
        }
    }
    Ok(())
}

fn check_machine(image: &MetadataImage, Machine { id, inspection, disk }: &Machine<'_>) -> Result<(), String> {
    let inspection = inspection.as_ref().ok_or_else(|| format!("node {id} does not run"))?;
    let node = image.node(*id).filter(|node| node.directory == inspection.directory);
    let node = node.ok_or_else(|| format!("node {id} runs, and its directory is no member"))?;
    let placed = image.partitions().filter_map(|it| Some((it.group, it.replica_in(*id, node.directory)?)));
    let placed: BTreeSet<(GroupId, ReplicaId)> = placed.chain([(GroupId::METADATA, node.metadata_replica)]).collect();
    let running = inspection.groups.iter().map(|replica| (replica.group, replica.replica)).collect();
    if let Some(found @ (group, replica)) = placed.symmetric_difference(&running).next() {
        let what = if placed.contains(found) { "lacks" } else { "still has" };
        return Err(format!("node {id} {what} replica {replica} of group {group}"));
    }
    for replica in &inspection.groups {
        let (voters, learners): (BTreeSet<ReplicaId>, _) = match image.partition_of_group(replica.group) {
            Some(partition) => (partition.replicas.iter().map(|replica| replica.id).collect(), BTreeSet::new()),
            None => {
                let of = |voter| image.nodes().filter(|it| it.voter == voter).map(|it| it.metadata_replica).collect();
                (of(true), of(false))
            }
        };
        let (group, known) = (replica.group, replica.membership.as_ref());
        if known.is_none_or(|known| known.is_joint() || known.voters != voters || known.learners != learners) {
            return Err(format!("group {group} is to have the voters {voters:?}, and on node {id} it has {known:?}"));
        }
    }
    let is_placed = |group| placed.iter().any(|(of, _)| *of == group);
    match disk.names().find(|file| matches!(file.directory(), Directory::Group(group) if !is_placed(group))) {
        Some(file) => Err(format!("node {id} still has {}", file.path())),
        None => Ok(()),
    }
}
