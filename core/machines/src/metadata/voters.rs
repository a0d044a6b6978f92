//! Which nodes vote in the metadata group.
//!
//! A pure function of the image. Invariant: the number of voters falls only when too few nodes remain, and the leaving
//! nodes have no replicas or are dead. The group's leader, not this module, changes the Raft membership.

use kauri_base::ids::NodeId;

use super::{MetadataImage, Node, NodeIntent};

/// The target voters of the metadata group, sorted by id. `is_dead` tells whether a node has long been down.
///
/// A cluster that has changed its size gets one voter for up to two nodes, three for up to six, and five beyond. Until
/// then it keeps the configured number.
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
    let mut voters: Vec<&Node> = Vec::new();
    while voters.len() < wanted {
        let rank = |node: &Node| {
            let in_rack = voters.iter().filter(|voter| voter.rack().is_some() && voter.rack() == node.rack()).count();
            let is_away = !node.is_live() || node.is_in_maintenance();
            (node.intent == NodeIntent::Leaving, is_dead(node.id), !node.voter, is_away, in_rack, node.id)
        };
        let best = (0..left.len()).min_by_key(|position| rank(left[*position]));
        voters.push(left.swap_remove(best.expect("no more are wanted than there are")));
    }
    let mut voters: Vec<NodeId> = voters.iter().map(|node| node.id).collect();
    voters.sort_unstable();
    voters
}
