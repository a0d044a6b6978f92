//! What requests see of partitions and nodes.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{leader::NodeEndpoint, produce::BatchIndexAndErrorMessage},
    wire::Str,
};

use super::Cluster;
use crate::{
    config::{Endpoint, NodeConfig},
    ids::{GroupId, LeaderEpoch, NodeId, Offset, PartitionIndex},
    metadata::{Node, Topic},
    network::Network,
    replicas::{Partition, Replica, Replicas, is_electable},
};

/// Who leads a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: NodeId,
    pub(crate) epoch: LeaderEpoch,
}

/// Who leads a partition, and which replicas keep up with it.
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
    /// Of the record at the log start; the current epoch if there is none.
    pub(crate) log_start_epoch: LeaderEpoch,
    pub(crate) leader_epoch: LeaderEpoch,
}

impl View {
    /// What a replica has applied.
    pub(crate) fn of(group: GroupId, partition: &Partition, leader_epoch: LeaderEpoch) -> Self {
        let log_start = partition.state.log_start();
        Self {
            group,
            high_watermark: partition.state.next_offset(),
            last_stable_offset: partition.state.last_stable_offset(),
            compacted: partition.log.compacted_until(),
            log_start,
            log_start_epoch: partition.state.epochs().epoch_at(log_start).unwrap_or(leader_epoch),
            leader_epoch,
        }
    }
}

/// Why a request about a partition is refused, for its client.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Refusal {
    pub(crate) error: ErrorCode,
    pub(crate) message: Option<String>,
    /// Whom to ask instead, if that is known (KIP-951).
    pub(crate) leader: Option<Leader>,
    /// The records of a batch that are to blame (KIP-467).
    pub(crate) records: Vec<BatchIndexAndErrorMessage>,
}

impl From<ErrorCode> for Refusal {
    fn from(error: ErrorCode) -> Self {
        Self { error, message: None, leader: None, records: Vec::new() }
    }
}

impl Cluster {
    /// The group of a partition, if this node leads it, serves it, and `epoch` (what the client believes) fits.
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
            // Consumer groups: readers find no records there.
            let (high_watermark, last_stable_offset, compacted, log_start) = Default::default();
            return Ok(View {
                group,
                high_watermark,
                last_stable_offset,
                compacted,
                log_start,
                log_start_epoch: leader_epoch,
                leader_epoch,
            });
        };
        Ok(View::of(group, partition, leader_epoch))
    }

    /// How many partitions of a topic clients are told of, from the first on; none: they are not told of the topic yet.
    pub fn shown_partitions(&self, topic: &Topic) -> usize {
        self.new_partitions.shown_of(topic)
    }

    /// Whether clients are told of the partition: it has had a leader that takes records.
    pub(crate) fn is_shown(&self, group: GroupId) -> bool {
        self.new_partitions.is_shown(group)
    }

    /// The leader that clients are sent to.
    pub(crate) fn reachable_leader(&self, network: &Network, replicas: &Replicas, group: GroupId) -> Option<NodeId> {
        self.leader_of(replicas, group)
            .map(|known| known.node)
            .filter(|node| self.is_live(*node) && network.can_lead(*node))
    }

    /// The newest leader heard of, this node's own replica included.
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
                Some(_) | None => replica.places.nodes().collect(),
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
        self.image.is_live(node) && !self.lost_majority.is_missed(node)
    }

    /// Registered nodes that are up or went down a short while ago, in the order of their ids. librdkafka gives up the
    /// connections of a node that disappears in the same answer that moves its leaders, and then pauses. Without a majority
    /// nobody can tell the metadata who went down: see [`super::lost_majority`].
    pub fn listed_nodes(&self) -> impl Iterator<Item = (NodeId, &Endpoint, Option<&str>)> {
        let listed = |node: &&Node| {
            (node.is_live() || self.liveness.is_lately_down(node.id))
                && !self.lost_majority.is_gone(node.id)
                && self.joining.addresses.is_confirmed(node)
        };
        self.image.nodes().filter(listed).filter_map(|node| {
            let registration = node.registration.as_ref()?;
            Some((node.id, registration.advertised(NodeConfig::LISTENER)?, registration.rack.as_deref()))
        })
    }

    pub(crate) fn node_endpoint(&self, node: NodeId) -> Option<NodeEndpoint> {
        let (node, endpoint, rack) = self.listed_nodes().find(|(id, ..)| *id == node)?;
        Some(NodeEndpoint {
            node_id: node.0,
            host: Str::from(endpoint.host.as_str()),
            port: i32::from(endpoint.port),
            rack: rack.map(Str::from),
        })
    }

    /// The node that leads the metadata group, if it can be reached. One that does not serve yet will in a moment.
    pub(crate) fn metadata_leader(&self, network: &Network, replicas: &Replicas) -> Option<NodeId> {
        let leader = self.leader_of(replicas, GroupId::METADATA)?.node;
        let is_there = if leader == self.node { replicas.leads_metadata() } else { network.is_up(leader) };
        is_there.then_some(leader)
    }

    /// Nodes that are not handed a leadership: their disks are full, or they are in maintenance.
    pub(crate) fn unfit_leaders(&self, replicas: &Replicas) -> BTreeSet<NodeId> {
        let resting = self.image.nodes().filter(|node| node.is_in_maintenance());
        resting.map(|node| node.id).chain(replicas.full_nodes()).collect()
    }

    /// Whether somebody serves the group, as far as can be seen from here. What nodes told of their leaderships outlives
    /// them, so the leader has to be up, too.
    pub(crate) fn is_served(&self, network: &Network, replicas: &Replicas, id: GroupId) -> bool {
        match self.leader_of(replicas, id) {
            Some(leader) if leader.node == self.node => replicas.get(&id).is_some_and(Replica::is_serving),
            Some(leader) => {
                // Its node may have come back without its disk, or without the majority that had elected it.
                let runs = self.image.node(leader.node).is_some_and(|node| network.is_up_with(node.id, node.directory));
                let filled = replicas.get(&id).filter(|replica| !replica.group.membership().voters.is_empty());
                runs && filled.is_none_or(|replica| replica.leader_node().is_some() || is_electable(network, replica))
            }
            None => false,
        }
    }
}
