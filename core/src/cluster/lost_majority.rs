//! Handles the loss of this node's connections to a majority.
//!
//! Other nodes may elect new leaders, so local leaders step down long before Raft's CheckQuorum, and their clients look
//! for the new ones. Liveness in the metadata cannot be updated, so clients get this node's own observations.
//!
//! Invariant: nothing here affects safety. A leader that steps down needlessly costs an election.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use slog::info;

use super::{
    Cluster,
    liveness::{CONNECT_MAX, LISTED_AFTER_DOWN},
};
use crate::{
    ids::{GroupId, NodeId},
    replicas::{Replica, Replicas, is_quorum},
    replication::peer::Peers,
    time::{Monotonic, Now, earliest},
};

/// A leader steps down this long after the failure detector reports that it lacks a majority, because the other voters
/// may have elected a new leader by then. Raft's CheckQuorum would take an election timeout.
const LEADER_WITHOUT_MAJORITY_MAX: Duration = Duration::from_millis(500);

/// The unreachable nodes, and when to check for a lost majority.
#[derive(Debug, Default)]
pub(super) struct LostMajority {
    /// Nodes that this node cannot reach.
    down_since: BTreeMap<NodeId, Monotonic>,
    /// When a node will have been down for long enough to check the leaders that depend on it.
    check_at: Option<Monotonic>,
    /// Nodes that this node considers down while it cannot reach a majority of the metadata voters.
    unreachable: BTreeSet<NodeId>,
    /// The nodes in `unreachable` that are no longer listed to clients.
    gone: BTreeSet<NodeId>,
}

impl LostMajority {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.check_at
    }

    pub(super) fn node_down(&mut self, now: Monotonic, node: NodeId) {
        self.down_since.insert(node, now);
        self.check_at = earliest(self.check_at, Some(now + LEADER_WITHOUT_MAJORITY_MAX));
    }

    pub(super) fn node_up(&mut self, node: NodeId) {
        self.down_since.remove(&node);
    }

    /// Updates `unreachable` and `gone`. `is_alone`: this node reaches no majority of the voters of the metadata group.
    pub(super) fn watch(&mut self, now: Monotonic, is_alone: bool, peers: &Peers) {
        let is_for = |since: Monotonic, least: Duration| is_alone && now.since(since) >= least;
        let unreachable = self.down_since.iter().filter(|(_, since)| is_for(**since, CONNECT_MAX));
        self.unreachable = unreachable.map(|(node, _)| *node).collect();
        // Hide a node from clients only if it refuses connections. A timeout may mean that this node is cut off.
        let refuses = |node: &NodeId| peers.refuses_since(*node).is_some_and(|since| is_for(since, LISTED_AFTER_DOWN));
        self.gone = self.unreachable.iter().copied().filter(refuses).collect();
    }

    pub(super) fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node)
    }

    pub(super) fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains(&node)
    }
}

impl Cluster {
    /// Makes leaders without a reachable majority step down. The check runs only once after each node goes down: a
    /// leader that is elected later must have reached a majority, whatever the failure detector says.
    pub(crate) fn step_down_without_majority(&mut self, replicas: &mut Replicas, now: Now) {
        if self.lost_majority.check_at.is_none_or(|at| at > now.monotonic) {
            return;
        }
        let down_since = &self.lost_majority.down_since;
        let due = |since: &Monotonic| *since + LEADER_WITHOUT_MAJORITY_MAX;
        self.lost_majority.check_at = down_since.values().map(due).filter(|at| *at > now.monotonic).min();
        let is_lost = |node: NodeId| down_since.get(&node).is_some_and(|since| due(since) <= now.monotonic);
        let must_step_down = |it: &Replica| it.group.is_leader() && !it.is_paused() && !has_majority(it, is_lost);
        let groups: Vec<GroupId> = replicas.iter().filter(|(_, it)| must_step_down(it)).map(|(id, _)| *id).collect();
        groups.iter().for_each(|id| replicas.step_down(*id));
        if !groups.is_empty() {
            info!(self.logger, "leaders stepped down: this node does not reach a majority of their replicas";
                "partitions" => groups.len());
        }
    }
}

/// Whether this leader may still reach a majority, in both halves of a joint configuration. Voters on unknown nodes
/// count as reachable; CheckQuorum covers them.
fn has_majority(replica: &Replica, is_lost: impl Fn(NodeId) -> bool) -> bool {
    let membership = replica.group.membership();
    let is_reachable = |member| !replica.node_of(member).is_some_and(&is_lost);
    is_quorum(membership, is_reachable)
}
