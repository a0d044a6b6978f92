//! Read-only views of partitions and nodes, for request handlers.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{leader::NodeEndpoint, produce::BatchIndexAndErrorMessage},
    wire::Str,
};

use super::Cluster;
use crate::{
    ids::{GroupId, LeaderEpoch, NodeId, Offset, PartitionIndex},
    metadata::{Node, Topic},
    network::Network,
    partition::Invalid,
    replicas::{Partition, Replica, Replicas, is_electable},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: NodeId,
    pub(crate) epoch: LeaderEpoch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    pub(crate) node: NodeId,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) in_sync: Vec<NodeId>,
}

/// A partition that this node serves, ready to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) group: GroupId,
    pub(crate) high_watermark: Offset,
    /// Where read_committed consumers stop.
    pub(crate) last_stable_offset: Offset,
    /// This replica's log has no markers or aborted batches before this offset.
    pub(crate) compacted: Offset,
    pub(crate) log_start: Offset,
    /// Earlier records are read from the tier.
    pub(crate) local_start: Offset,
    /// The epoch of the record at the log start; the current epoch if there is none.
    pub(crate) log_start_epoch: LeaderEpoch,
    pub(crate) leader_epoch: LeaderEpoch,
}

impl View {
    /// The view of a replica's applied state.
    pub(crate) fn of(group: GroupId, partition: &Partition, leader_epoch: LeaderEpoch) -> Self {
        let log_start = partition.state.log_start();
        Self {
            group,
            high_watermark: partition.state.next_offset(),
            last_stable_offset: partition.state.last_stable_offset(),
            compacted: partition.log.compacted_until(),
            log_start,
            local_start: partition.state.local_start(),
            log_start_epoch: partition.state.epochs().epoch_at(log_start).unwrap_or(leader_epoch),
            leader_epoch,
        }
    }
}

/// The error that a client gets for one partition of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Refusal {
    pub(crate) error: ErrorCode,
    pub(crate) message: Option<String>,
    /// The current leader, if known (KIP-951).
    pub(crate) leader: Option<Leader>,
    /// The invalid records of the batch (KIP-467).
    pub(crate) records: Vec<BatchIndexAndErrorMessage>,
}

impl Refusal {
    pub(crate) fn explained(error: ErrorCode, message: &str) -> Self {
        Self { message: Some(message.to_owned()), ..error.into() }
    }
}

impl From<Invalid> for Refusal {
    fn from(Invalid { code, message, records }: Invalid) -> Self {
        Self { message: Some(message), records, ..code.into() }
    }
}

impl From<ErrorCode> for Refusal {
    fn from(error: ErrorCode) -> Self {
        Self { error, message: None, leader: None, records: Vec::new() }
    }
}

impl Cluster {
    /// The group of a partition, if this node is its serving leader and the client's `epoch` matches.
    pub(crate) fn led_group(
        &self,
        network: &Network,
        replicas: &Replicas,
        topic: &str,
        index: i32,
        epoch: LeaderEpoch,
    ) -> Result<GroupId, Refusal> {
        let partition = self
            .image
            .topic_by_name(topic)
            .and_then(|topic| topic.partition(PartitionIndex(index)))
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        self.check_led(network, replicas, partition.group, epoch)?;
        Ok(partition.group)
    }

    pub(crate) fn check_led<'a>(
        &self,
        network: &Network,
        replicas: &'a Replicas,
        group: GroupId,
        epoch: LeaderEpoch,
    ) -> Result<&'a Replica, Refusal> {
        let replica = replicas.get(&group).filter(|replica| replica.group.is_leader());
        let Some(replica) = replica else {
            let leader = self.leader_of(replicas, group).map(|known| Leader { node: known.node, epoch: known.epoch });
            let leader = leader.filter(|leader| leader.node != self.node && network.can_lead(leader.node));
            return Err(Refusal { leader, ..ErrorCode::NotLeaderOrFollower.into() });
        };
        let current = LeaderEpoch::from_term(replica.group.term());
        if epoch != LeaderEpoch::UNKNOWN && epoch < current {
            return Err(ErrorCode::FencedLeaderEpoch.into());
        }
        if epoch != LeaderEpoch::UNKNOWN && epoch > current {
            return Err(ErrorCode::UnknownLeaderEpoch.into());
        }
        if !replica.is_serving() {
            return Err(ErrorCode::OffsetNotAvailable.into());
        }
        Ok(replica)
    }

    pub(crate) fn fetch_view_of(
        &self,
        network: &Network,
        replicas: &Replicas,
        group: GroupId,
        epoch: LeaderEpoch,
    ) -> Result<View, Refusal> {
        let replica = self.check_led(network, replicas, group, epoch)?;
        let leader_epoch = LeaderEpoch::from_term(replica.group.term());
        let Some(partition) = replica.partition() else {
            // A coordinator's partition appears empty to consumers.
            let (high_watermark, last_stable_offset, compacted, log_start) = Default::default();
            return Ok(View {
                group,
                high_watermark,
                last_stable_offset,
                compacted,
                log_start,
                local_start: log_start,
                log_start_epoch: leader_epoch,
                leader_epoch,
            });
        };
        Ok(View::of(group, partition, leader_epoch))
    }

    /// The number of the topic's partitions that are visible to clients. Zero hides the topic.
    pub fn shown_partitions(&self, topic: &Topic) -> usize {
        self.new_partitions.shown_of(topic)
    }

    /// Whether the partition is visible to clients, which it is once it has had a serving leader.
    pub(crate) fn is_shown(&self, group: GroupId) -> bool {
        self.new_partitions.is_shown(group)
    }

    /// The leader that clients are sent to.
    pub(crate) fn reachable_leader(&self, network: &Network, replicas: &Replicas, group: GroupId) -> Option<NodeId> {
        self.leader_of(replicas, group)
            .map(|known| known.node)
            .filter(|node| self.is_live(*node) && network.can_lead(*node))
    }

    /// The node to which a call for the group's leader goes now. It may be this one.
    pub(crate) fn callee(&self, network: &Network, replicas: &Replicas, group: GroupId) -> Option<NodeId> {
        self.leader_of(replicas, group)
            .map(|known| known.node)
            .filter(|node| *node == self.node || network.is_up(*node))
    }

    /// The newest known leader, from gossip or from this node's own replica.
    pub fn leader_of(&self, replicas: &Replicas, group: GroupId) -> Option<KnownLeader> {
        let gossip = self.leaders.leader(group).map(|known| KnownLeader {
            node: known.node,
            epoch: LeaderEpoch::from_term(known.term),
            in_sync: known.in_sync.clone(),
        });
        let own = replicas.get(&group).and_then(|replica| {
            let node = replica.leader_node()?;
            let epoch = LeaderEpoch::from_term(replica.group.term());
            let in_sync = match &gossip {
                Some(gossip) if gossip.epoch == epoch => gossip.in_sync.clone(),
                Some(_) | None => replica.assignment.nodes().collect(),
            };
            Some(KnownLeader { node, epoch, in_sync })
        });
        match (own, gossip) {
            (Some(own), Some(gossip)) if gossip.epoch > own.epoch => Some(gossip),
            (Some(own), _) => Some(own),
            (None, gossip) => gossip,
        }
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        self.image.is_live(node) && !self.lost_majority.is_unreachable(node)
    }

    /// Registered nodes that are up or recently down, in id order. Recently down nodes stay because librdkafka pauses
    /// if one response both drops a node and moves its leaders. If this node reaches no majority, it also omits nodes
    /// that it sees as down.
    pub fn listed_nodes(&self) -> impl Iterator<Item = &Node> {
        let listed = |node: &&Node| {
            (node.is_live() || self.liveness.is_recently_down(node.id))
                && !self.lost_majority.is_gone(node.id)
                && self.joining.addresses.is_confirmed(node)
        };
        self.image.nodes().filter(listed).filter(|node| node.registration.is_some())
    }

    /// The addresses that a client of `listener` is told. As in Kafka, nodes without that listener are left out.
    pub(crate) fn endpoints(&self, listener: &str) -> impl Iterator<Item = NodeEndpoint> {
        self.listed_nodes().filter_map(move |node| endpoint(node, listener))
    }

    pub(crate) fn node_endpoint(&self, node: NodeId, listener: &str) -> Option<NodeEndpoint> {
        endpoint(self.listed_nodes().find(|listed| listed.id == node)?, listener)
    }

    /// Whether the node's latest registration has this listener.
    pub(crate) fn has_listener(&self, node: NodeId, listener: &str) -> bool {
        self.image.node(node).is_some_and(|node| node.advertised(listener).is_some())
    }

    /// The controller's node, if it is reachable. A remote controller may not be serving yet.
    pub(crate) fn metadata_leader(&self, network: &Network, replicas: &Replicas) -> Option<NodeId> {
        let leader = self.leader_of(replicas, GroupId::METADATA)?.node;
        let is_reachable = if leader == self.node { replicas.leads_metadata() } else { network.is_up(leader) };
        is_reachable.then_some(leader)
    }

    /// Nodes that must not receive leadership: their disks are full, or they are in maintenance.
    pub(crate) fn ineligible_leaders(&self, replicas: &Replicas) -> BTreeSet<NodeId> {
        let in_maintenance = self.image.nodes().filter(|node| node.is_in_maintenance());
        in_maintenance.map(|node| node.id).chain(replicas.full_nodes()).collect()
    }

    /// Whether the group is a tiered partition, and the node should not lead it because it does not reach the store.
    pub(crate) fn lacks_tier_for(&self, id: GroupId, node: NodeId) -> bool {
        self.image.tier().is_some()
            && !self.image.reaches_tier(node)
            && self.image.topic_of_group(id).is_some_and(|(topic, _)| topic.configs.is_tiered())
    }

    /// Whether the group has a known serving leader. That leader must be up, since gossip may still name a dead one.
    pub(crate) fn is_served(&self, network: &Network, replicas: &Replicas, id: GroupId) -> bool {
        match self.leader_of(replicas, id) {
            Some(leader) if leader.node == self.node => replicas.get(&id).is_some_and(Replica::is_serving),
            Some(leader) => {
                // The leader's node may have come back without its disk, or without the majority that had elected it.
                let runs = self.image.node(leader.node).is_some_and(|node| network.is_up_with(node.id, node.directory));
                let filled = replicas.get(&id).filter(|replica| !replica.group.membership().voters.is_empty());
                runs && filled.is_none_or(|replica| replica.leader_node().is_some() || is_electable(network, replica))
            }
            None => false,
        }
    }
}

fn endpoint(node: &Node, listener: &str) -> Option<NodeEndpoint> {
    let endpoint = node.advertised(listener)?;
    Some(NodeEndpoint {
        node_id: node.id.0,
        host: Str::from(endpoint.host.as_str()),
        port: i32::from(endpoint.port),
        rack: node.rack().map(Str::from),
    })
}
