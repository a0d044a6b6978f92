//! Which nodes vote in the metadata group.
//!
//! A pure function of the image. Invariants: the number of voters falls only when too few hosts remain and the leaving
//! nodes have no replicas or are dead, or so that the group survives the loss of a host or a rack. No new voter shares
//! its host with another voter. A fit voter is replaced only to improve the spread over hosts or racks. The group's
//! leader, not this module, changes the Raft membership.

use std::collections::{BTreeMap, BTreeSet};

use kauri_base::ids::NodeId;

use super::{MetadataImage, Node, NodeIntent, count_hosts};

/// The target voters of the metadata group, sorted by id. `is_dead` tells whether a node has long been down.
///
/// A cluster that has changed its size gets one voter for up to two hosts, three for up to six, and five beyond. Until
/// then it keeps the configured number. Either gives way to three if there are only three or four hosts, or if only
/// three survive the loss of any rack.
///
/// One call moves at most one vote for hosts or racks, so call it again with the resulting image.
pub fn choose_voters(image: &MetadataImage, is_dead: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let current = image.nodes().filter(|node| node.voter).count();
    let mut left: Vec<&Node> =
        image.nodes().filter(|node| node.voter || node.is_live() && node.intent != NodeIntent::Leaving).collect();
    let wanted = if image.has_resized() {
        let by_size = match count_hosts(image.staying_nodes()) {
            0..=2 => 1,
            3..=6 => 3,
            _ => 5,
        };
        // Leaving nodes with replicas still count: a removal can take hours, and the group must stay fault tolerant.
        let counts =
            |node: &&Node| node.intent != NodeIntent::Leaving || !is_dead(node.id) && image.replicas_on(node.id) > 0;
        let kept = current.min(room(image.nodes().filter(counts)));
        let possible = by_size.max(kept).min(room(left.iter().copied()));
        possible - usize::from(possible.is_multiple_of(2))
    } else {
        current
    };
    let lacks_hosts = (3..wanted).contains(&count_hosts(image.nodes()));
    let needs_three = lacks_hosts || wanted > 3 && !can_lose_any_rack(image, wanted) && can_lose_any_rack(image, 3);
    let wanted = if needs_three { 3 } else { wanted };
    let mut voters: Vec<&Node> = Vec::new();
    while voters.len() < wanted {
        let rank = |node: &Node| {
            (
                node.intent == NodeIntent::Leaving,
                is_dead(node.id),
                !node.voter,
                on_host(&voters, node),
                is_away(node),
                in_rack(&voters, node),
                node.id,
            )
        };
        let fits = |node: &Node| voters.iter().all(|other| other.host() != node.host() || other.voter && node.voter);
        // A new voter may have taken the host of several dead ones. Changing nothing is then safest.
        let Some(best) = (0..left.len()).filter(|at| fits(left[*at])).min_by_key(|at| rank(left[*at])) else {
            return image.nodes().filter(|node| node.voter).map(|node| node.id).collect();
        };
        voters.push(left.swap_remove(best));
    }
    // The host and the rack of a voter that has not registered yet are unknown.
    if wanted == current && voters.iter().all(|node| node.voter && node.registration.is_some()) {
        left.retain(|node| !is_away(node) && !is_dead(node.id));
        if let Some((from, to)) = better_spread(&voters, &left) {
            voters[from] = to;
        }
    }
    let mut voters: Vec<NodeId> = voters.iter().map(|node| node.id).collect();
    voters.sort_unstable();
    voters
}

/// How many of these nodes can vote. Voters that are on one host already keep their votes until another host can take
/// one, because fewer voters would survive fewer lost disks.
fn room<'a>(nodes: impl Iterator<Item = &'a Node> + Clone) -> usize {
    let staying_voters = nodes.clone().filter(|node| node.voter && node.intent != NodeIntent::Leaving);
    count_hosts(nodes) + staying_voters.clone().count() - count_hosts(staying_voters)
}

/// A voter's position and the node that should get its vote: off a host with several voters, or else from a rack to one
/// with at least two fewer, so votes never move in a circle.
fn better_spread<'a>(voters: &[&Node], candidates: &[&'a Node]) -> Option<(usize, &'a Node)> {
    let crowding = |node: &Node| (on_host(voters, node), in_rack(voters, node), is_away(node), node.id);
    let from = (0..voters.len()).max_by_key(|at| crowding(voters[*at]))?;
    let free = candidates.iter().copied().filter(|node| on_host(voters, node) == 0);
    let to = free.min_by_key(|node| (in_rack(voters, node), node.rack().is_none(), node.id))?;
    let improves = on_host(voters, voters[from]) > 1 || in_rack(voters, to) + 1 < in_rack(voters, voters[from]);
    improves.then_some((from, to))
}

/// Whether this many voters can be placed so that each rack has less than half. False unless all nodes name a rack.
fn can_lose_any_rack(image: &MetadataImage, voters: usize) -> bool {
    let mut racks: BTreeMap<Option<&str>, BTreeSet<_>> = BTreeMap::new();
    for node in image.nodes() {
        racks.entry(node.rack()).or_default().insert(node.host());
    }
    let places = racks.values().map(|hosts| hosts.len().min((voters - 1) / 2));
    !racks.contains_key(&None) && places.sum::<usize>() >= voters
}

fn on_host(voters: &[&Node], node: &Node) -> usize {
    voters.iter().filter(|voter| voter.host() == node.host()).count()
}

/// The voters in the rack of `node`; zero if it has no rack.
fn in_rack(voters: &[&Node], node: &Node) -> usize {
    voters.iter().filter(|voter| voter.rack().is_some() && voter.rack() == node.rack()).count()
}

fn is_away(node: &Node) -> bool {
    !node.is_live() || node.is_in_maintenance()
}
