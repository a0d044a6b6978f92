//! Which nodes are up: the controller records in the metadata what its failure detector sees.
//!
//! Invariant: nothing here affects safety, and at most one command about a node is under way. A controller that reaches no
//! majority reports nothing; [`super::lost_majority`] takes over then.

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

/// The leader of the metadata group calls a node down that it missed for so long: it may just have started itself, and not
/// be connected yet.
pub(super) const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A node that went down is still named to clients for so long: Kafka's is the session of a broker.
pub(super) const LISTED_AFTER_DOWN: Duration = Duration::from_secs(30);

/// What the leader of the metadata group proposed about nodes.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// Nodes about which a command is under way. One that is refused, as while leadership is handed over, is proposed
    /// again.
    proposed: BTreeSet<NodeId>,
    /// Nodes that are not up as this node sees it, and since when. It is seen by all: whoever begins to lead the metadata
    /// group knows it, however soon the next one does.
    missed: BTreeMap<NodeId, Monotonic>,
    /// Nodes that went down, as the metadata have it, and when this node saw that.
    went_down: BTreeMap<NodeId, Monotonic>,
    /// Those of them that clients are still told about.
    lately_down: BTreeSet<NodeId>,
}

impl Liveness {
    /// Whether the node is down, and clients are still told about it.
    pub(super) fn is_lately_down(&self, node: NodeId) -> bool {
        self.lately_down.contains(&node)
    }

    /// Zero for a node that is up. It counts from this node's start at the earliest.
    pub(crate) fn down_for(&self, now: Monotonic, node: NodeId) -> Duration {
        self.went_down.get(&node).map(|since| now.since(*since)).unwrap_or_default()
    }
}

impl Cluster {
    /// The leader of the metadata group tells it which nodes are up.
    pub(crate) fn watch_nodes(&mut self, host: &mut Host<'_>, now: Now) {
        self.liveness.went_down.retain(|node, _| self.image.node(*node).is_some());
        self.liveness.missed.retain(|node, _| self.image.node(*node).is_some());
        for node in self.image.nodes() {
            if node.is_live() {
                self.liveness.went_down.remove(&node.id);
            } else {
                self.liveness.went_down.entry(node.id).or_insert(now.monotonic);
            }
            // A process with another directory is not this node yet.
            if host.network.is_up_with(node.id, node.directory) {
                self.liveness.missed.remove(&node.id);
            } else {
                self.liveness.missed.entry(node.id).or_insert(now.monotonic);
            }
        }
        let is_alone = !self.reaches_metadata_voters(host);
        if is_alone {
            // It is this node that is missed by the others, and it can say nothing of them.
            self.liveness.missed.clear();
        }
        self.lost_majority.watch(now.monotonic, is_alone, host.network);
        let lately = |since: &Monotonic| now.monotonic.since(*since) < LISTED_AFTER_DOWN;
        self.liveness.lately_down =
            self.liveness.went_down.iter().filter(|(_, since)| lately(since)).map(|(node, _)| *node).collect();
        let Some(replica) = host.replicas.get(&GroupId::METADATA) else { return };
        if planted!(AbsenceForgotten) && !replica.is_serving() {
            self.liveness.missed.clear();
        }
        if is_alone || !replica.is_serving() {
            return;
        }
        let mut changes = Vec::new();
        for node in self.image.nodes() {
            let Some(registration) = &node.registration else { continue };
            let missed = self.liveness.missed.get(&node.id);
            let up = missed.is_none();
            let is_asked = self.liveness.proposed.contains(&node.id);
            if up != node.up
                && !is_asked
                && match missed {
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

    /// Whether this node reaches a majority of the voters that the metadata group should have, or of those that it has.
    fn reaches_metadata_voters(&self, host: &Host<'_>) -> bool {
        let voters: Vec<NodeId> = match self.joining.members() {
            [] => host.config.peers.iter().filter(|peer| peer.voter).map(|peer| peer.node).collect(),
            members => members.iter().filter(|member| member.voter).map(|member| member.node).collect(),
        };
        2 * voters.iter().filter(|node| host.network.is_up(**node)).count() > voters.len()
            || host.replicas.get(&GroupId::METADATA).is_some_and(|replica| is_electable(host.network, replica))
    }

    /// What was proposed about a node is applied, or will not be by this leader.
    pub(crate) fn liveness_settled(&mut self, node: NodeId) {
        self.liveness.proposed.remove(&node);
    }
}
