//! Which nodes vote in the metadata group.
//!
//! A pure function of the image. Invariants: the number of voters falls only when too few nodes remain and the leaving
//! nodes have no replicas or are dead, or so that the group survives the loss of a rack. A fit voter is replaced only
//! to improve the spread over racks. The group's leader, not this module, changes the Raft membership.

use std::collections::BTreeMap;

use kauri_base::ids::NodeId;

use super::{MetadataImage, Node, NodeIntent};

/// The target voters of the metadata group, sorted by id. `is_dead` tells whether a node has long been down.
///
/// A cluster that has changed its size gets one voter for up to two nodes, three for up to six, and five beyond. Until
/// then it keeps the configured number. Either gives way to three if only three survive the loss of any rack.
///
/// One call moves at most one vote for racks, so call it again with the resulting image.
pub fn choose_voters(image: &MetadataImage, is_dead: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let staying = image.staying_nodes().count();
    let current = image.nodes().filter(|node| node.voter).count();
    // Leaving nodes with replicas still count: a removal can take hours, and the group must stay fault tolerant.
    let leaving = image.nodes().filter(|node| node.intent == NodeIntent::Leaving);
    let draining = leaving.filter(|node| !is_dead(node.id) && image.replicas_on(node.id) > 0).count();
    let mut left: Vec<&Node> =
        image.nodes().filter(|node| node.voter || node.is_live() && node.intent != NodeIntent::Leaving).collect();
    let wanted = if image.has_resized() {
        let by_size = match staying {
            0..=2 => 1,
            3..=6 => 3,
            _ => 5,
        };
        let possible = by_size.max(current.min(staying + draining)).min(left.len());
        possible - usize::from(possible.is_multiple_of(2))
    } else {
        current
    };
    let needs_three = wanted > 3 && !can_lose_any_rack(image, wanted) && can_lose_any_rack(image, 3);
    let wanted = if needs_three { 3 } else { wanted };
    let mut voters: Vec<&Node> = Vec::new();
    while voters.len() < wanted {
        let rank = |node: &Node| {
            (
                node.intent == NodeIntent::Leaving,
                is_dead(node.id),
                !node.voter,
                is_away(node),
                in_rack(&voters, node),
                node.id,
            )
        };
        let best = (0..left.len()).min_by_key(|position| rank(left[*position]));
        voters.push(left.swap_remove(best.expect("there are at least as many candidates as voters")));
    }
    // The rack of a voter that has not registered yet is unknown.
    if wanted == current && voters.iter().all(|node| node.voter && node.registration.is_some()) {
        left.retain(|node| !is_away(node) && !is_dead(node.id));
        move_one_vote(&mut voters, &left);
    }
    let mut voters: Vec<NodeId> = voters.iter().map(|node| node.id).collect();
    voters.sort_unstable();
    voters
}

/// Moves a vote from the rack with the most voters to one with at least two fewer, so votes never move in a circle.
fn move_one_vote<'a>(voters: &mut [&'a Node], candidates: &[&'a Node]) {
    let from = (0..voters.len()).max_by_key(|at| (in_rack(voters, voters[*at]), is_away(voters[*at]), voters[*at].id));
    let to = candidates.iter().min_by_key(|node| (in_rack(voters, node), node.rack().is_none(), node.id));
    if let (Some(from), Some(to)) = (from, to)
        && in_rack(voters, to) + 1 < in_rack(voters, voters[from])
    {
        voters[from] = to;
    }
}

/// Whether this many voters can be placed so that each rack has less than half. False unless all nodes name a rack.
fn can_lose_any_rack(image: &MetadataImage, voters: usize) -> bool {
    let mut racks: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    image.nodes().for_each(|node| *racks.entry(node.rack()).or_default() += 1);
    !racks.contains_key(&None) && racks.into_values().map(|nodes| nodes.min((voters - 1) / 2)).sum::<usize>() >= voters
}

/// The voters in the rack of `node`; zero if it has no rack.
fn in_rack(voters: &[&Node], node: &Node) -> usize {
    voters.iter().filter(|voter| voter.rack().is_some() && voter.rack() == node.rack()).count()
}

fn is_away(node: &Node) -> bool {
    !node.is_live() || node.is_in_maintenance()
}
