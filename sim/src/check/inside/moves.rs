//! Invariants of replica moves and of the balancer's plans.
//!
//! The checks follow the newest metadata image and memberships that any node has applied:
//!
//! - `keeps_voters`: a group never has fewer voters than the smaller of its old and new replication factors.
//! - `one_voter_per_host`: only a registration puts two voters of a group on one host, in its target or in either half
//!   of its configuration. A single voter that moves within its host is the exception.
//! - `deleted_only_if_retired`: a node deletes no replica that the image names or that votes in its group.
//! - `safe_stop_keeps_majority`: if CheckStop allows stopping one or two nodes, the real voters keep a majority.
//! - `moves_to_active_nodes`: only an active node gets a further replica of a partition.
//! - `intents_last`: no single command puts a cordoned or leaving node into maintenance, or cordons a leaving node.
//! - `planned_within_disk`: the balancer moves no more data to a node than its reported free space.
//! - `balance_evens`: moves that balance replica counts never make a topic less evenly spread.
//! - `traffic_moves_once`: a partition is moved to balance traffic at most once in six hours.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::{
    ids::{AssignmentNumber, GroupId, ImageVersion, LogIndex, NodeId, ReplicaId},
    metadata::{
        MetadataImage, MoveCause, Node, NodeIntent, Partition, Topic,
        outage::{Facts, Outage},
    },
    replication::group::Membership,
    status::{Inspection, LoadInspection},
};

use super::metadata_rules::hosts;
use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// Checks replica moves against the newest metadata image and memberships.
#[derive(Debug, Default)]
pub struct Moves {
    image: MetadataImage,
    /// A node has registered with another host, perhaps while a change of membership was under way.
    has_host_changed: bool,
    /// Each group's newest membership, with the applied index of the replica that reported it.
    memberships: BTreeMap<GroupId, (LogIndex, Membership)>,
    /// Per group, the voter count of each target assignment that it may still be moving to.
    factors: BTreeMap<GroupId, BTreeMap<AssignmentNumber, usize>>,
    /// The image version and load reports from which each node's balancer last planned.
    plans: BTreeMap<NodeId, (ImageVersion, Vec<LoadInspection>)>,
    /// Each node's replicas at the last inspection of its current process.
    replicas: BTreeMap<usize, Vec<(GroupId, ReplicaId)>>,
}

impl Moves {
    /// The newest image that any node has applied.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// A group's newest membership, and an index at which it is in effect.
    pub fn membership(&self, group: GroupId) -> Option<&(LogIndex, Membership)> {
        self.memberships.get(&group)
    }

    pub fn node_started(&mut self, node: usize) {
        self.replicas.remove(&node);
    }

    /// Records the inputs of a balancer that has just proposed moves.
    pub fn planned(&mut self, version: ImageVersion, inspection: Inspection) {
        self.plans.insert(inspection.node, (version, inspection.loads));
    }

    /// Checks and adopts an image newer than [`Moves::image`]. Returns the previous image.
    pub fn follow_image(&mut self, new: &MetadataImage) -> Result<MetadataImage, Failure> {
        let old = std::mem::replace(&mut self.image, new.clone());
        let voters = new.nodes().filter(|node| node.voter).count();
        self.factors.entry(GroupId::METADATA).or_default().insert(new.metadata_assignment(), voters);
        let host = |node: &Node| node.registration.as_ref().map(|it| it.host.clone());
        let has_moved = |node: &Node| old.node(node.id).and_then(host).is_some_and(|before| host(node) != Some(before));
        let has_host_changed = new.nodes().any(has_moved);
        self.has_host_changed |= has_host_changed;
        for partition in new.partitions() {
            let before = old.partition_of_group(partition.group).into_iter();
            let before =
                before.flat_map(|it| it.nodes().into_iter().chain(it.moving.iter().flat_map(|it| it.from.clone())));
            if !has_host_changed {
                one_voter_per_host(new, partition.group, &Vec::from_iter(before), &partition.nodes())?;
            }
            self.factors.entry(partition.group).or_default().insert(partition.assignment, partition.replicas.len());
            moves_to_active_nodes(&old, new, partition)?;
            traffic_moves_once(&old, partition)?;
        }
        intents_last(&old, new)?;
        self.factors.retain(|group, _| !new.is_deleted(*group));
        self.memberships.retain(|group, _| !new.is_deleted(*group));
        new.topics().try_for_each(|topic| balance_evens(&old, topic))?;
        // Skip the check if two controllers planned from this image, because it is unknown whose plan was applied.
        let mut plans = self.plans.values().filter(|(version, _)| *version == old.version());
        if let (Some((_, loads)), None) = (plans.next(), plans.next()) {
            loads.iter().try_for_each(|load| planned_within_disk(&old, new, loads, load))?;
        }
        Ok(old)
    }

    /// Checks and records the memberships of a node's replicas.
    pub fn follow_memberships(&mut self, inspection: &Inspection) -> Result<(), Failure> {
        for replica in &inspection.groups {
            let Some(new) = replica.membership.as_ref().filter(|new| !new.voters.is_empty()) else { continue };
            let (group, known) = (replica.group, self.memberships.get(&replica.group));
            if known.is_some_and(|(applied, _)| *applied >= replica.applied) {
                continue;
            }
            let created = || Some(self.image.partition_of_group(group)?.created_with().len());
            let before = known.map(|(_, old)| old.voters.len()).or_else(created);
            let is_single = self.factors.get(&group).is_some_and(|factors| factors.values().any(|factor| *factor == 1));
            if let Some((_, old)) = known.filter(|_| !self.has_host_changed && !is_single) {
                let nodes = |voters: &BTreeSet<ReplicaId>| {
                    Vec::from_iter(voters.iter().filter_map(|it| self.node_of(group, *it)))
                };
                one_voter_per_host(&self.image, group, &nodes(&old.voters), &nodes(&new.voters))?;
            }
            let factors = self.factors.entry(group).or_default();
            *factors = factors.split_off(&new.assignment);
            if let (Some(before), Some(target)) = (before, factors.get(&new.assignment))
                && new.voters.len() < before.min(*target)
            {
                let voters = &new.voters;
                let explanation =
                    format!("group {group} goes from {before} to {target} voters, and has only {voters:?}");
                return Err(Failure::new("keeps_voters", explanation));
            }
            let has_changed = known.is_none_or(|(_, old)| old != new);
            self.memberships.insert(group, (replica.applied, new.clone()));
            if has_changed {
                self.safe_stop_keeps_majority(group)?;
            }
        }
        Ok(())
    }

    /// The node that hosts `replica`, according to the newest metadata image.
    pub fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        match self.image.partition_of_group(group) {
            Some(partition) => partition.all_replicas().find(|it| it.id == replica).map(|it| it.node),
            None => self.image.nodes().find(|node| node.metadata_replica == replica).map(|node| node.id),
        }
    }

    /// Checks that CheckStop preserves the group's majority, given accurate in-sync sets and node liveness.
    fn safe_stop_keeps_majority(&self, group: GroupId) -> Result<(), Failure> {
        // `None` in a joint configuration or if a voter's disk is lost. The next membership change resolves either.
        let voters_of = |group| -> Option<Vec<NodeId>> {
            let (_, membership) = self.membership(group).filter(|(_, membership)| !membership.is_joint())?;
            membership.voters.iter().map(|voter| self.node_of(group, *voter)).collect()
        };
        let (image, Some(voters)) = (&self.image, voters_of(group)) else { return Ok(()) };
        let running: Vec<NodeId> = voters.iter().copied().filter(|node| image.is_live(*node)).collect();
        let facts = Facts {
            in_sync: &|queried| if queried == group { running.clone() } else { Vec::new() },
            is_connected: &|node| image.is_live(node),
            metadata_voters: voters_of(GroupId::METADATA).unwrap_or_default(),
        };
        let pairs = running.iter().flat_map(|one| running.iter().map(|other| BTreeSet::from([*one, *other])));
        let mut unsafe_stops = pairs.filter(|stopping| 2 * (running.len() - stopping.len()) <= voters.len());
        match unsafe_stops.find(|stopping| !Outage::of(image, &facts, stopping).groups.contains(&group)) {
            None => Ok(()),
            Some(stopping) => {
                let explanation =
                    format!("group {group} has the voters {voters:?}, {running:?} run, and {stopping:?} may stop");
                Err(Failure::new("safe_stop_keeps_majority", explanation))
            }
        }
    }

    pub fn observe(&mut self, node: usize, view: &NodeView) -> Result<(), Failure> {
        let now: Vec<(GroupId, ReplicaId)> = view.groups.iter().map(|group| (group.group, group.replica)).collect();
        let before = self.replicas.remove(&node).unwrap_or_default();
        for (group, replica) in before.into_iter().filter(|replica| now.binary_search(replica).is_err()) {
            let Some(partition) = self.image.partition_of_group(group) else { continue };
            let votes = self.membership(group).is_some_and(|(_, membership)| membership.is_voter(replica));
            if votes || partition.all_replicas().any(|named| named.id == replica) {
                let why = if votes { "votes" } else { "the metadata still names" };
                let explanation =
                    format!("node {} has deleted replica {replica} of group {group}, which {why}", node_id(node));
                return Err(Failure::new("deleted_only_if_retired", explanation));
            }
        }
        self.replicas.insert(node, now);
        Ok(())
    }
}

fn one_voter_per_host(image: &MetadataImage, group: GroupId, old: &[NodeId], new: &[NodeId]) -> Result<(), Failure> {
    let is_beside = |node: &&NodeId| new.iter().any(|other| other != *node && hosts(image, &[**node, *other]) == 1);
    match new.iter().filter(|node| !old.contains(node)).find(is_beside) {
        None => Ok(()),
        Some(node) => {
            let explanation = format!("group {group} goes from {old:?} to {new:?}, and node {node} shares its host");
            Err(Failure::new("one_voter_per_host", explanation))
        }
    }
}

fn moves_to_active_nodes(old: &MetadataImage, new: &MetadataImage, partition: &Partition) -> Result<(), Failure> {
    let Some(before) = old.partition_of_group(partition.group) else { return Ok(()) };
    let had_replica = |node| before.is_on(node) || before.moving.as_ref().is_some_and(|it| it.from.contains(&node));
    let is_active = |image: &MetadataImage, node| image.node(node).is_some_and(|it| it.intent == NodeIntent::Active);
    let mut nodes = partition.replicas.iter().map(|replica| replica.node);
    match nodes.find(|node| !had_replica(*node) && !is_active(old, *node) && !is_active(new, *node)) {
        None => Ok(()),
        Some(node) => {
            let explanation = format!("group {} moves to node {node}, which is not active", partition.group);
            Err(Failure::new("moves_to_active_nodes", explanation))
        }
    }
}

fn intents_last(old: &MetadataImage, new: &MetadataImage) -> Result<(), Failure> {
    use NodeIntent::{Cordoned, Leaving, Maintenance};
    if new.version().0 != old.version().0 + 1 {
        return Ok(());
    }
    let mut changes = new.nodes().filter_map(|node| Some((node.id, old.node(node.id)?.intent, node.intent)));
    match changes.find(|(_, from, to)| matches!((from, to), (Cordoned | Leaving, Maintenance) | (Leaving, Cordoned))) {
        None => Ok(()),
        Some((node, from, to)) => {
            let explanation = format!("the intent of node {node} goes from {from:?} to {to:?}");
            Err(Failure::new("intents_last", explanation))
        }
    }
}

fn traffic_moves_once(old: &MetadataImage, partition: &Partition) -> Result<(), Failure> {
    const PAUSE_MS: i64 = 6 * 60 * 60 * 1000;
    let Some((at, _)) = partition.moved_for_traffic else { return Ok(()) };
    let when = match old.partition_of_group(partition.group).and_then(|before| before.moved_for_traffic) {
        Some((last, _)) if last != at && at.0 - last.0 < PAUSE_MS => format!("again after {} ms", at.0 - last.0),
        _ => return Ok(()),
    };
    Err(Failure::new("traffic_moves_once", format!("group {} moves for traffic {when}", partition.group)))
}

fn balance_evens(old: &MetadataImage, topic: &Topic) -> Result<(), Failure> {
    let before = old.topic_by_name(topic.name.as_str());
    let Some(before) = before.filter(|it| it.id == topic.id && it.partitions.len() == topic.partitions.len()) else {
        return Ok(());
    };
    let mut changed = before.partitions.iter().zip(&topic.partitions).filter(|(old, new)| old.nodes() != new.nodes());
    if !changed.all(|(_, new)| new.moving.as_ref().is_some_and(|moving| moving.cause == MoveCause::Replicas)) {
        return Ok(());
    }
    let counts = |topic: &Topic| {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        topic.partitions.iter().flat_map(Partition::nodes).for_each(|node| *counts.entry(node).or_default() += 1);
        counts
    };
    let squares = |counts: &BTreeMap<NodeId, usize>| counts.values().map(|count| count * count).sum::<usize>();
    let (before, after) = (counts(before), counts(topic));
    if squares(&after) <= squares(&before) {
        return Ok(());
    }
    let explanation = format!("the balancer takes the replicas of {} from {before:?} to {after:?}", topic.name);
    Err(Failure::new("balance_evens", explanation))
}

/// Checks that the balancer's new moves fit on the node of `load`, which is one of `loads`.
fn planned_within_disk(
    old: &MetadataImage,
    new: &MetadataImage,
    loads: &[LoadInspection],
    load: &LoadInspection,
) -> Result<(), Failure> {
    let (node, Some(free)) = (load.node, load.free_bytes) else { return Ok(()) };
    let bytes_on = |node: NodeId, group: GroupId| {
        let replicas = loads.iter().filter(|load| load.node == node).flat_map(|load| &load.replicas);
        replicas.filter(|(of, _)| *of == group).map(|(_, bytes)| *bytes).sum::<u64>()
    };
    let (mut incoming, mut planned) = (0, 0);
    for partition in new.partitions().filter(|partition| partition.adding().any(|added| added == node)) {
        let (group, Some(before)) = (partition.group, old.partition_of_group(partition.group)) else { continue };
        let bytes = before.all_replicas().map(|replica| bytes_on(replica.node, group)).max().unwrap_or_default();
        let left = bytes.saturating_sub(bytes_on(node, group));
        let is_by_operator = |cause| matches!(cause, MoveCause::Operator | MoveCause::Cancellation);
        if before.is_on(node) {
            incoming += left;
        } else if partition.moving.as_ref().is_some_and(|moving| !is_by_operator(moving.cause)) {
            planned += left;
        }
    }
    if planned == 0 || incoming + planned <= free {
        return Ok(());
    }
    let explanation = format!("node {node} has {free} bytes free and {incoming} on their way, and gets {planned} more");
    Err(Failure::new("planned_within_disk", explanation))
}
