//! The decisions that nodes derive from the metadata follow their documented rules.
//!
//! A run asks for few placements and plans, and nobody knows from which image a node made them. So each audit asks the
//! same functions a random question about the newest image, and judges the answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_core::{
    ids::{GroupId, NodeId},
    limits::REPLICAS_MAX,
    metadata::{
        MetadataDelta, MetadataImage, Node, NodeIntent,
        outage::{self, Outage},
        placement::{PlacementRequest, place},
        voters::choose_voters,
    },
};

use super::balancer_rules;
use crate::{failure::Failure, rng::Rng};

type Rule = fn(&MetadataImage, &mut Rng) -> Result<(), String>;

const RULES: [(&str, Rule); 4] = [
    ("placement_is_even", placement_is_even),
    ("outage_is_explained", outage_is_explained),
    ("voters_are_the_fittest", voters_are_the_fittest),
    ("voters_are_spread", voters_are_spread),
];

/// The balancer has many more inputs than the other functions.
const BALANCER_PLANS: usize = 16;

/// The image of the last audit.
#[derive(Debug, Default)]
pub struct MetadataRules(MetadataImage);

impl MetadataRules {
    pub fn check(&mut self, image: &MetadataImage, rng: &mut Rng) -> Result<(), Failure> {
        let earlier = std::mem::replace(&mut self.0, image.clone());
        let (reported, real) = (image.changes_since(&earlier), changes(&earlier, image));
        if reported != real {
            return Err(Failure::new(
                "changes_are_complete",
                format!("the changes are {real:?}, and not {reported:?}"),
            ));
        }
        if image.cluster().is_none() {
            return Ok(());
        }
        (0..BALANCER_PLANS).try_for_each(|_| balancer_rules::check(image, rng))?;
        RULES.iter().try_for_each(|(name, rule)| rule(image, rng).map_err(|why| Failure::new(name, why)))
    }
}

fn changes(old: &MetadataImage, new: &MetadataImage) -> MetadataDelta {
    let mut delta = MetadataDelta::default();
    for id in old.topics().chain(new.topics()).map(|topic| topic.id).collect::<BTreeSet<_>>() {
        match (old.topic(id), new.topic(id)) {
            (None, Some(topic)) => delta.created.push(Arc::clone(topic)),
            (Some(topic), None) => delta.deleted.push(Arc::clone(topic)),
            (before, after) => delta.changed.extend(after.filter(|_| before != after).cloned()),
        }
    }
    let nodes: BTreeSet<NodeId> = old.nodes().chain(new.nodes()).map(|node| node.id).collect();
    delta.nodes = nodes.into_iter().filter(|id| old.node(*id) != new.node(*id)).collect();
    delta
}

/// The nodes that may get replicas.
pub(super) fn open_nodes(image: &MetadataImage) -> Vec<NodeId> {
    image.nodes().filter(|node| node.is_live() && node.intent == NodeIntent::Active).map(|node| node.id).collect()
}

/// The number of racks of these nodes. A node without a rack is its own.
pub(super) fn racks(image: &MetadataImage, nodes: &[NodeId]) -> usize {
    nodes.iter().map(|id| image.node(*id).and_then(Node::rack).ok_or(*id)).collect::<BTreeSet<_>>().len()
}

/// The number of hosts of these nodes. A node that has registered none is its own.
pub(crate) fn hosts(image: &MetadataImage, nodes: &[NodeId]) -> usize {
    let host = |id: &NodeId| image.node(*id).and_then(|node| node.registration.as_ref()?.host.as_ref()).ok_or(*id);
    nodes.iter().map(host).collect::<BTreeSet<_>>().len()
}

/// The numbers of ordered pairs of these nodes that share a host, and that share a rack.
fn crowding(image: &MetadataImage, nodes: &[NodeId]) -> [usize; 2] {
    let pairs = || nodes.iter().flat_map(|one| nodes.iter().map(|other| [*one, *other]));
    [hosts, racks].map(|count| pairs().filter(|pair| count(image, pair) == 1).count())
}

/// Whether all of `nodes` occur equally often in `uses`, to within one.
pub(super) fn is_even(nodes: &[NodeId], uses: &[NodeId]) -> bool {
    let counts = || nodes.iter().map(|node| uses.iter().filter(|used| *used == node).count());
    counts().max().unwrap_or(0) <= counts().min().unwrap_or(0) + 1
}

fn placement_is_even(image: &MetadataImage, rng: &mut Rng) -> Result<(), String> {
    let open = open_nodes(image);
    if open.is_empty() {
        return Ok(());
    }
    let (partitions, factor) = (1 + rng.index(16), 1 + rng.index(hosts(image, &open).min(REPLICAS_MAX)));
    let placed = place(image, &PlacementRequest::numbers(partitions as i32, factor as i16), rng.next_u64());
    let placed = placed.map_err(|refusal| format!("{factor} replicas do not fit on the nodes {open:?}: {refusal}"))?;
    let is_spread = |nodes: &Vec<NodeId>| {
        open.iter().filter(|node| nodes.contains(node)).count() == factor
            && hosts(image, nodes) == factor
            && racks(image, nodes) == racks(image, &open).min(factor)
    };
    let leaders: Vec<NodeId> = placed.iter().map(|nodes| nodes[0]).collect();
    // Hosts and racks come before even counts.
    let is_fair = racks(image, &open).min(hosts(image, &open)) < open.len()
        || is_even(&open, &placed.concat()) && is_even(&open, &leaders);
    if placed.len() == partitions && placed.iter().all(is_spread) && is_fair {
        return Ok(());
    }
    Err(format!("{partitions} partitions with {factor} replicas are placed on the nodes {open:?} as {placed:?}"))
}

/// Compares CheckStop with a model, for clusters in which nothing moves.
fn outage_is_explained(image: &MetadataImage, rng: &mut Rng) -> Result<(), String> {
    if image.partitions().any(|it| it.moving.is_some()) || image.staying_nodes().count() < image.nodes().len() {
        return Ok(());
    }
    let mut some = || image.nodes().map(|node| node.id).filter(|_| rng.below(4) == 0).collect::<BTreeSet<_>>();
    let (mut stopping, unreachable, behind) = (some(), some(), some());
    stopping.retain(|node| image.is_live(*node));
    let voters: Vec<NodeId> = image.nodes().filter(|node| node.voter).map(|node| node.id).collect();
    let partitions = image.partitions().map(|partition| (partition.group, partition.nodes()));
    let groups: BTreeMap<GroupId, Vec<NodeId>> = partitions.chain([(GroupId::METADATA, voters.clone())]).collect();
    let in_sync = |group| -> Vec<NodeId> { groups[&group].iter().copied().filter(|it| !behind.contains(it)).collect() };
    let is_unavailable = |id: &NodeId| {
        unreachable.contains(id) || image.node(*id).is_none_or(|node| !node.is_live() || node.is_in_maintenance())
    };
    let mut expected = Outage::default();
    for (group, nodes) in &groups {
        let (stopped, others): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().partition(|node| stopping.contains(node));
        let missing: Vec<NodeId> =
            others.into_iter().filter(|node| is_unavailable(node) || behind.contains(node)).collect();
        if !stopped.is_empty() && 2 * (stopped.len() + missing.len()) >= nodes.len() {
            expected.groups.insert(*group);
            // Without a leader, nobody knows who is behind.
            expected
                .missing
                .extend(missing.into_iter().filter(|node| is_unavailable(node) || !in_sync(*group).is_empty()));
            expected.has_too_few_replicas |= 2 * stopped.len() >= nodes.len();
        }
    }
    let is_connected = |node| !unreachable.contains(&node);
    let facts = outage::Facts { in_sync: &in_sync, is_connected: &is_connected, metadata_voters: voters };
    let found = Outage::of(image, &facts, &stopping);
    if found == expected { Ok(()) } else { Err(format!("stopping {stopping:?} means {expected:?}, and not {found:?}")) }
}

/// With one node dead and one in maintenance, no chosen voter is less fit than a live node that is passed over.
fn voters_are_the_fittest(image: &MetadataImage, rng: &mut Rng) -> Result<(), String> {
    let nodes: Vec<NodeId> = image.nodes().map(|node| node.id).collect();
    let (dead, in_maintenance) = (*rng.pick(&nodes), *rng.pick(&nodes));
    let image = image.with_intent(&[in_maintenance], NodeIntent::Maintenance);
    let chosen = choose_voters(&image, |node| node == dead);
    let voters: Vec<NodeId> = image.nodes().filter(|node| node.voter).map(|node| node.id).collect();
    let is_for_racks = chosen.len() == voters.len() && crowding(&image, &chosen) < crowding(&image, &voters);
    let is_new = |node: &&NodeId| !voters.contains(node);
    let is_beside = |node: NodeId| chosen.iter().any(|it| *it != node && hosts(&image, &[*it, node]) == 1);
    if let Some(node) = chosen.iter().filter(is_new).find(|node| is_beside(**node)) {
        return Err(format!("{chosen:?} vote, and the new node {node} shares its host with another one"));
    }
    // The flaws of a node, the gravest first.
    let defects = |node: &Node| {
        let is_unavailable = !node.is_live() || node.is_in_maintenance();
        [node.intent == NodeIntent::Leaving, node.id == dead, !node.voter, is_unavailable]
    };
    // A node whose only flaw is that it does not vote yet may replace any voter, if that improves the spread.
    let is_exempt = |defects: &[bool; 4]| is_for_racks && *defects == [false, false, true, false];
    let worst = image.nodes().filter(|node| chosen.contains(&node.id)).map(defects).max();
    let is_better =
        |node: &&Node| worst.is_none_or(|worst| defects(node) < worst && !(node.voter && is_exempt(&worst)));
    let mut not_chosen =
        image.staying_nodes().filter(|node| node.is_live() && !chosen.contains(&node.id) && !is_beside(node.id));
    match not_chosen.find(is_better) {
        None => Ok(()),
        Some(Node { id, .. }) => Err(format!(
            "with {dead} dead and {in_maintenance} in maintenance, {chosen:?} vote, and node {id} does not"
        )),
    }
}

/// While all nodes are fit, the voters change if one vote could move to another host or a rack with fewer.
fn voters_are_spread(image: &MetadataImage, _: &mut Rng) -> Result<(), String> {
    let (open, voters) = (open_nodes(image), choose_voters(image, |_| false));
    if open.len() < image.nodes().len() || !image.nodes().all(|node| node.voter == voters.contains(&node.id)) {
        return Ok(());
    }
    let moves = open.iter().filter(|to| !voters.contains(to)).flat_map(|to| (0..voters.len()).map(move |at| (at, *to)));
    let mut others = moves.map(|(at, to)| [&voters[..at], &[to], &voters[at + 1..]].concat());
    let has_own_host = |other: &[NodeId]| {
        other
            .iter()
            .all(|new| voters.contains(new) || hosts(image, &[&voters[..], &[*new]].concat()) > hosts(image, &voters))
    };
    match others.find(|other| has_own_host(other) && crowding(image, other) < crowding(image, &voters)) {
        None => Ok(()),
        Some(better) => Err(format!("{voters:?} stay the voters, and {better:?} are spread better")),
    }
}
