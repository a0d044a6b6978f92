//! What a node does that has lost its connections to a majority.
//!
//! Others may elect new leaders meanwhile. So its own leaders step down as soon as that is possible, which is long before
//! Raft's CheckQuorum ends, and their clients look for the new ones. Nor can anybody tell the metadata then which nodes are
//! up, so clients are told what this node sees itself.
//!
//! Invariant: nothing here affects safety. A leader that steps down in vain costs an election.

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
    limits::LEADER_WITHOUT_MAJORITY_MAX,
    replicas::{Replica, Replicas, is_quorum},
    replication::peer::Peers,
    time::{Monotonic, Now, earliest},
};

/// See the module head.
#[derive(Debug, Default)]
pub(super) struct LostMajority {
    /// Nodes that this node cannot reach.
    down_since: BTreeMap<NodeId, Monotonic>,
    /// When one of them has been down for long enough to look at the leaders that need it.
    check_at: Option<Monotonic>,
    /// Nodes that are down as far as this node knows, while nobody can tell the metadata.
    missed: BTreeSet<NodeId>,
    /// Those of them that clients are not told of any more.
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

    /// `is_alone`: this node reaches no majority of the voters of the metadata group.
    pub(super) fn watch(&mut self, now: Monotonic, is_alone: bool, peers: &Peers) {
        let is_for = |since: Monotonic, least: Duration| is_alone && now.since(since) >= least;
        let missed = self.down_since.iter().filter(|(_, since)| is_for(**since, CONNECT_MAX));
        self.missed = missed.map(|(node, _)| *node).collect();
        // A node that is silent may serve others, and this one be cut off: clients that knew no other node any more would
        // never find them.
        let refuses = |node: &NodeId| peers.refuses_since(*node).is_some_and(|since| is_for(since, LISTED_AFTER_DOWN));
        self.gone = self.missed.iter().copied().filter(refuses).collect();
    }

    pub(super) fn is_missed(&self, node: NodeId) -> bool {
        self.missed.contains(&node)
    }

    pub(super) fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains(&node)
    }
}

impl Cluster {
    /// Looks at the leaders of this node once for each node that went down. Who is elected later has heard of a majority
    /// since, whatever the failure detector says.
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

/// Whether a majority of the voters, in a joint configuration of both halves, may hear this leader. Where a voter runs may be
/// newer than the metadata of this node; CheckQuorum counts those.
fn has_majority(replica: &Replica, is_lost: impl Fn(NodeId) -> bool) -> bool {
    let membership = replica.group.membership();
    let may_hear = |member| !replica.node_of(member).is_some_and(&is_lost);
    is_quorum(membership, may_hear)
}
