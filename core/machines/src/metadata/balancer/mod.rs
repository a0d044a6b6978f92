//! Plans partition moves: off nodes that leave or are dead, and towards an even cluster.
//!
//! A pure function of the image and of what nodes report, so a new controller needs no saved state. Invariants: moves
//! under way count as done; no move puts two replicas on one host; balancing never puts a partition in fewer racks;
//! every move for replica or leader counts lowers the sum of the squared per-node counts, so balancing terminates; a
//! partition without a leader is left alone.
//!
//! Does not move anything, and does not place new topics ([`super::placement`]).

mod counts;
mod draft;
mod goals;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_base::{
    config::BalanceMode,
    ids::{GroupId, NodeId},
    io::DiskSpace,
    limits::REASSIGNMENTS_MAX,
    time::Wall,
};

use self::draft::Draft;
pub use self::traffic::{Rates, Traffic};
use super::{
    MetadataImage, MoveCause, Partition,
    commands::{Change, Reassignment},
};

/// Moves that may copy to or from one node at a time.
const MOVES_MAX: usize = 32;
/// The limits per node on concurrent moves of at least [`LARGE_BYTES`]: for balance, and for repairs and removals.
const LARGE_MOVES_MAX: usize = 2;
const LARGE_URGENT_MOVES_MAX: usize = 8;
const LARGE_BYTES: u64 = 16 << 20;
/// More large moves than the per-node limit may run if their total size is at most this. A move needs seconds to start
/// and to end, so two moves of a few dozen MiB would leave most of the node's bandwidth unused.
const LARGE_TOGETHER_BYTES: u64 = MOVES_MAX as u64 * LARGE_BYTES;

/// The balancer's inputs besides the metadata image.
pub struct Facts<'a> {
    pub now: Wall,
    pub mode: BalanceMode,
    /// See [`NodeConfig::replace_down_after`](kauri_base::config::NodeConfig::replace_down_after).
    pub replace_down_after: Duration,
    pub default_factor: usize,
    pub traffic: &'a Traffic,
    /// See [`NodeConfig::traffic_floor`](kauri_base::config::NodeConfig::traffic_floor).
    pub traffic_floor: u64,
    pub nodes: BTreeMap<NodeId, NodeInputs<'a>>,
    pub has_leader: &'a dyn Fn(GroupId) -> bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct NodeInputs<'a> {
    /// Zero while the node is up.
    pub down_for: Duration,
    /// Zero while its disk has room.
    pub full_for: Duration,
    /// Whether the node's disk is full, or was recently.
    pub was_full: bool,
    pub disk: Option<DiskSpace>,
    /// The size of each replica on the node, sorted by group.
    pub replicas: &'a [(GroupId, u64)],
}

/// Everything that should move, the most urgent first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub moves: Vec<PlannedMove>,
    /// Replicas that should leave their node and cannot.
    pub blocked: Vec<(GroupId, NodeId, Obstacle)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    pub group: GroupId,
    pub to: Vec<NodeId>,
    pub cause: MoveCause,
}

/// Why a move cannot begin or continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the partition has no leader: start the nodes of its replicas")]
    NoLeader,
    #[error(
        "every other node has a replica on its host already, is down or is not active: add, start or activate a node"
    )]
    NoNode,
    #[error("no other node has enough free space: add a node or free some space")]
    NoRoom,
    #[error("node {0} is down: start it, or cancel the move")]
    NodeDown(NodeId),
    #[error("the disk of node {0} is full: free some space, or cancel the move")]
    DiskFull(NodeId),
}

impl Facts<'_> {
    pub fn node(&self, node: NodeId) -> NodeInputs<'_> {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// The size of the partition's largest replica.
    pub fn bytes_of(&self, partition: &Partition) -> u64 {
        partition.all_replicas().map(|replica| self.node(replica.node).bytes_of(partition.group)).max().unwrap_or(0)
    }

    /// The bytes that the move under way has yet to copy to this node.
    pub fn bytes_left(&self, partition: &Partition, node: NodeId) -> u64 {
        self.bytes_of(partition).saturating_sub(self.node(node).bytes_of(partition.group))
    }

    /// Why the move under way does not advance, if the controller can tell.
    pub fn obstacle(&self, image: &MetadataImage, partition: &Partition) -> Option<Obstacle> {
        // With all its nodes up, a partition lacks a leader only for the moment of a leadership transfer.
        if !(self.has_leader)(partition.group) && !partition.all_replicas().all(|replica| image.is_live(replica.node)) {
            return Some(Obstacle::NoLeader);
        }
        let live = partition.replicas.iter().filter(|replica| image.is_live(replica.node)).count();
        let needed =
            partition.adding().chain(partition.nodes().into_iter().filter(|_| 2 * live <= partition.replicas.len()));
        let down = needed.into_iter().find(|node| !image.is_live(*node)).map(Obstacle::NodeDown);
        down.or_else(|| partition.adding().find(|node| !self.node(*node).full_for.is_zero()).map(Obstacle::DiskFull))
    }
}

impl NodeInputs<'_> {
    fn bytes_of(&self, group: GroupId) -> u64 {
        self.replicas.binary_search_by_key(&group, |(group, _)| *group).map_or(0, |found| self.replicas[found].1)
    }
}

/// Plans all moves. Takes O(replicas) time, plus O(nodes) for each partition of an unbalanced topic.
pub fn plan(image: &MetadataImage, facts: &Facts<'_>) -> Plan {
    let mut draft = Draft::new(image, facts);
    goals::apply_goals(&mut draft);
    draft.finish()
}

/// Each node's record bytes in and out per second, once running moves have ended and the preferred leaders lead.
pub fn traffic_of_nodes(image: &MetadataImage, facts: &Facts<'_>) -> BTreeMap<NodeId, u64> {
    Draft::new(image, facts).nodes.iter().map(|known| (known.node.id, known.traffic)).collect()
}

/// The running moves to and from one node. Repairs and removals have their own count, so other moves never delay them.
#[derive(Default)]
struct Running {
    any: Tally,
    urgent: Tally,
}

#[derive(Default)]
struct Tally {
    all: usize,
    large: usize,
    bytes: u64,
}

impl Running {
    fn add(&mut self, bytes: u64, cause: MoveCause) {
        self.any.add(bytes);
        if cause.is_urgent() {
            self.urgent.add(bytes);
        }
    }

    fn admits(&self, bytes: u64, cause: MoveCause) -> bool {
        if cause.is_urgent() {
            self.urgent.admits(bytes, LARGE_URGENT_MOVES_MAX)
        } else {
            self.any.admits(bytes, LARGE_MOVES_MAX)
        }
    }
}

impl Tally {
    fn add(&mut self, bytes: u64) {
        self.all += 1;
        self.large += usize::from(bytes >= LARGE_BYTES);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    fn admits(&self, bytes: u64, large_max: usize) -> bool {
        self.all < MOVES_MAX
            && (bytes < LARGE_BYTES
                || self.large < large_max
                || self.bytes.saturating_add(bytes) <= LARGE_TOGETHER_BYTES)
    }
}

impl Plan {
    /// The planned moves that may start now, given the running ones.
    pub fn next(&self, image: &MetadataImage, facts: &Facts<'_>) -> Vec<Reassignment> {
        let mut running: BTreeMap<NodeId, Running> = BTreeMap::new();
        // A move that is stuck takes no bandwidth, and must not hold up the others.
        let moving = image.partitions().filter_map(|partition| Some((partition, partition.moving.as_ref()?.cause)));
        for (partition, cause) in moving.filter(|(partition, _)| facts.obstacle(image, partition).is_none()) {
            let bytes = facts.bytes_of(partition);
            let leaving = partition.leaving().iter().map(|replica| replica.node);
            partition.adding().chain(leaving).for_each(|node| running.entry(node).or_default().add(bytes, cause));
        }
        // Later moves assume that earlier ones happen, so a move must not overtake a waiting move that shares a node.
        let mut waiting = BTreeSet::new();
        let mut next = Vec::new();
        for planned in &self.moves {
            let PlannedMove { group, ref to, cause } = *planned;
            let is_required = matches!(cause, MoveCause::Removal | MoveCause::Restore | MoveCause::Cancellation);
            if facts.mode != BalanceMode::Auto && !is_required || next.len() == REASSIGNMENTS_MAX {
                continue;
            }
            let partition = image.partition_of_group(group).expect("a planned partition is in the image");
            let from = partition.nodes();
            let change = if cause == MoveCause::Cancellation {
                Change::Cancel
            } else {
                let bytes = facts.bytes_of(partition);
                let nodes = || to.iter().chain(&from).copied().filter(|node| to.contains(node) != from.contains(node));
                let is_busy = |node: NodeId| {
                    waiting.contains(&node) || running.get(&node).is_some_and(|running| !running.admits(bytes, cause))
                };
                if nodes().any(is_busy) {
                    waiting.extend(nodes());
                    continue;
                }
                nodes().for_each(|node| running.entry(node).or_default().add(bytes, cause));
                Change::To(to.clone(), cause)
            };
            next.push(Reassignment { group, change, planned_from: Some(partition.assignment) });
        }
        next
    }
}

#[cfg(test)]
mod tests;
