//! Node liveness: the controller records the results of its failure detector in the metadata.
//!
//! Invariant: nothing here affects safety, and at most one command about a node is under way. A controller that reaches
//! no majority reports nothing; [`super::lost_majority`] takes over then.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Cluster, Host};
use crate::{
    ids::{GroupId, NodeId},
    metadata::{MetadataCommand, commands::SetNodeLiveness},
    replicas::{ProposalOrigin, is_electable},
    time::{Monotonic, Now},
};

/// The controller marks a node as down only after it has been unreachable for this long, since a controller that has
/// just started may not have connected to it yet.
pub(super) const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A node that went down is still listed to clients for this long, like Kafka's broker session timeout.
pub(super) const LISTED_AFTER_DOWN: Duration = Duration::from_secs(30);

/// This node's observations of liveness, and its pending liveness commands as the controller.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// Nodes with a pending liveness command. A refused command, as during a leader transfer, is proposed again.
    proposed: BTreeSet<NodeId>,
    /// Unreachable nodes, and since when. Every node tracks this, so the timer survives a controller change.
    unreachable: BTreeMap<NodeId, Monotonic>,
    /// Nodes that the metadata marks as down, and when this node first saw that.
    went_down: BTreeMap<NodeId, Monotonic>,
    /// Nodes that are down but still listed to clients.
    recently_down: BTreeSet<NodeId>,
}

impl Liveness {
    /// Whether the node is down, and clients are still told about it.
    pub(super) fn is_recently_down(&self, node: NodeId) -> bool {
        self.recently_down.contains(&node)
    }

    /// How long the node has been down, counted from this process's start at the earliest. Zero if it is up.
    pub(crate) fn down_for(&self, now: Monotonic, node: NodeId) -> Duration {
        self.went_down.get(&node).map(|since| now.since(*since)).unwrap_or_default()
    }
}

impl Cluster {
    /// Updates the liveness observations and, on the controller, proposes changes to the metadata.
    pub(crate) fn watch_nodes(&mut self, host: &mut Host<'_>, now: Now) {
        self.liveness.went_down.retain(|node, _| self.image.node(*node).is_some());
        self.liveness.unreachable.retain(|node, _| self.image.node(*node).is_some());
        for node in self.image.nodes() {
            if node.is_live() {
                self.liveness.went_down.remove(&node.id);
            } else {
                self.liveness.went_down.entry(node.id).or_insert(now.monotonic);
            }
            // A peer with a different data directory does not count as that node yet.
            if host.network.is_up_with(node.id, node.directory) {
                self.liveness.unreachable.remove(&node.id);
            } else {
                self.liveness.unreachable.entry(node.id).or_insert(now.monotonic);
            }
        }
        let is_alone = !self.reaches_metadata_voters(host);
        if is_alone {
            // This node is the isolated one, so its observations say nothing about the others.
            self.liveness.unreachable.clear();
        }
        self.lost_majority.watch(now.monotonic, is_alone, host.network);
        let lately = |since: &Monotonic| now.monotonic.since(*since) < LISTED_AFTER_DOWN;
        self.liveness.recently_down =
            self.liveness.went_down.iter().filter(|(_, since)| lately(since)).map(|(node, _)| *node).collect();
        let Some(replica) = host.replicas.get(&GroupId::METADATA) else { return };
        if is_alone || !replica.is_serving() {
            return;
        }
        let mut changes = Vec::new();
        for node in self.image.nodes() {
            let Some(registration) = &node.registration else { continue };
            let unreachable = self.liveness.unreachable.get(&node.id);
            let up = unreachable.is_none();
            let is_proposed = self.liveness.proposed.contains(&node.id);
            if up != node.up
                && !is_proposed
                && match unreachable {
                    None => host.network.boot_of(node.id) == Some(registration.boot),
                    Some(since) => now.monotonic.since(*since) >= CONNECT_MAX,
                }
            {
                changes.push(SetNodeLiveness { node: node.id, boot: registration.boot, up });
            }
        }
        for change in changes {
            let node = change.node;
            self.liveness.proposed.insert(node);
            host.replicas.propose_metadata(MetadataCommand::SetNodeLiveness(change), ProposalOrigin::Liveness(node));
        }
    }

    /// Whether this node reaches a majority of the metadata group's target voters, or of its current voters.
    fn reaches_metadata_voters(&self, host: &Host<'_>) -> bool {
        let voters: Vec<NodeId> = match self.joining.members() {
            [] => host.config.peers.iter().filter(|peer| peer.voter).map(|peer| peer.node).collect(),
            members => members.iter().filter(|member| member.voter).map(|member| member.node).collect(),
        };
        2 * voters.iter().filter(|node| host.network.is_up(**node)).count() > voters.len()
            || host.replicas.get(&GroupId::METADATA).is_some_and(|replica| is_electable(host.network, replica))
    }

    /// Records that the liveness command for a node was applied or has failed.
    pub(crate) fn liveness_settled(&mut self, node: NodeId) {
        self.liveness.proposed.remove(&node);
    }
}
