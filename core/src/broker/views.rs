//! What requests see of partitions and nodes.

use std::collections::BTreeSet;

use kauri_protocol::{error::ErrorCode, messages::leader::NodeEndpoint, wire::Str};

use super::{Broker, Partition, Refusal, Replica};
use crate::{
    config::{Endpoint, NodeConfig},
    ids::{GroupId, LeaderEpoch, NodeId, Offset, PartitionIndex, RequestId, TopicId},
    metadata::{
        Node, NodeIntent, Topic,
        outage::{Facts, Outage},
    },
    partition::PartitionState,
};

/// Who leads a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub epoch: LeaderEpoch,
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
pub struct View {
    pub group: GroupId,
    pub high_watermark: Offset,
    /// Where read_committed consumers stop.
    pub last_stable_offset: Offset,
    /// This replica's log has no markers or aborted batches before this offset.
    pub compacted: Offset,
    pub log_start: Offset,
    /// Of the record at the log start; the current epoch if there is none.
    pub log_start_epoch: LeaderEpoch,
    pub leader_epoch: LeaderEpoch,
}

impl View {
    /// What a replica has applied.
    pub(super) fn of(group: GroupId, partition: &Partition, leader_epoch: LeaderEpoch) -> Self {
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

impl Broker {
    /// The group of a partition, if this node leads it, serves it, and `epoch` (what the client believes) fits.
    pub(super) fn led_group(&self, topic: &str, index: i32, epoch: LeaderEpoch) -> Result<GroupId, Refusal> {
        let partition = self
            .image
            .topic_by_name(topic)
            .and_then(|topic| topic.partition(PartitionIndex(index)))
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        self.check_led(partition.group, epoch)?;
        Ok(partition.group)
    }

    /// The group of a partition that has a replica here, in any role.
    pub(crate) fn local_group(&self, topic: &str, index: i32) -> Result<GroupId, ErrorCode> {
        let partition = self.image.topic_by_name(topic).and_then(|topic| topic.partition(PartitionIndex(index)));
        let group = partition.ok_or(ErrorCode::UnknownTopicOrPartition)?.group;
        if self.replicas.contains_key(&group) { Ok(group) } else { Err(ErrorCode::NotLeaderOrFollower) }
    }

    /// The group of a partition whose leader is this node and too new to say where its log ends.
    pub(crate) fn unserved(&self, topic: &str, index: i32, epoch: LeaderEpoch) -> Option<GroupId> {
        let group = self.image.topic_by_name(topic)?.partition(PartitionIndex(index))?.group;
        let refusal = self.check_led(group, epoch).err()?;
        (refusal.error == ErrorCode::OffsetNotAvailable).then_some(group)
    }

    /// The applied state of a partition of records that has a replica here.
    pub(crate) fn partition_state(&self, group: GroupId) -> Option<&PartitionState> {
        Some(&self.replicas.get(&group)?.partition()?.state)
    }

    pub(super) fn check_led(&self, group: GroupId, epoch: LeaderEpoch) -> Result<&Replica, Refusal> {
        let replica = self.replicas.get(&group).filter(|replica| replica.group.is_leader());
        let Some(replica) = replica else {
            let leader = self.leader_of(group).map(|known| Leader { node: known.node, epoch: known.epoch });
            let leader = leader.filter(|leader| leader.node != self.config.node && self.can_lead(leader.node));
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

    pub(crate) fn fetch_view(&self, topic: &str, index: i32, epoch: LeaderEpoch) -> Result<View, Refusal> {
        let group = self.led_group(topic, index, epoch)?;
        self.fetch_view_of(group, epoch)
    }

    pub(crate) fn fetch_view_of(&self, group: GroupId, epoch: LeaderEpoch) -> Result<View, Refusal> {
        let replica = self.check_led(group, epoch)?;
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

    /// The state that belongs to records which were read with `view`; `None` if term or compaction have moved on.
    pub(crate) fn state_of_view(&self, view: View) -> Option<&PartitionState> {
        let replica = self.replicas.get(&view.group).filter(|replica| !replica.is_rebuilding())?;
        let partition = replica.partition()?;
        let is_same = LeaderEpoch::from_term(replica.group.term()) == view.leader_epoch
            && partition.log.compacted_until() == view.compacted;
        is_same.then_some(&partition.state)
    }

    /// Where the records of `asked`, or of an older epoch, ended; `None` if there was no such epoch. See
    /// [`LeaderEpochs::end_of`](crate::partition::LeaderEpochs::end_of).
    pub(crate) fn epoch_end(
        &self,
        group: GroupId,
        epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<Option<(LeaderEpoch, Offset)>, Refusal> {
        let replica = self.check_led(group, epoch)?;
        if asked < LeaderEpoch(0) || asked > LeaderEpoch::from_term(replica.group.term()) {
            return Ok(None);
        }
        // Consumer groups: readers find no records there.
        let Some(partition) = replica.partition() else { return Ok(Some((asked, Offset(0)))) };
        Ok(Some(partition.state.epochs().end_of(asked, partition.state.next_offset())))
    }

    /// Wakes the request when the partition moves.
    pub(crate) fn watch(&mut self, partition: GroupId, request: RequestId) {
        self.waits.watch(partition, request);
    }

    /// Wakes the request when a partition of the topic moves or gets a leader; the topic's groups.
    pub(crate) fn watch_topic(&mut self, topic: TopicId, request: RequestId) -> Vec<GroupId> {
        let partitions = self.image.topic(topic).map(|topic| topic.partitions.as_slice()).unwrap_or_default();
        let groups: Vec<GroupId> = partitions.iter().map(|partition| partition.group).collect();
        for group in &groups {
            self.waits.watch(*group, request);
        }
        groups
    }

    /// Whether a client that asks now is told who leads the group, and finds it serving if that is this node.
    pub(crate) fn is_led(&self, group: GroupId) -> bool {
        match self.replicas.get(&group) {
            Some(replica) if replica.group.is_leader() => replica.is_serving(),
            Some(_) | None => self.leader_of(group).is_some(),
        }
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
    pub(crate) fn reachable_leader(&self, group: GroupId) -> Option<NodeId> {
        self.leader_of(group).map(|known| known.node).filter(|node| self.is_live(*node) && self.can_lead(*node))
    }

    /// The newest leader heard of, this node's own replica included.
    pub fn leader_of(&self, group: GroupId) -> Option<KnownLeader> {
        let gossip = self.leaders.leader(group).map(|known| KnownLeader {
            node: known.node,
            epoch: LeaderEpoch::from_term(known.term),
            in_sync: known.in_sync.clone(),
        });
        let own = self.replicas.get(&group).and_then(|replica| {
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

    /// The groups that would have no majority if these nodes stopped now.
    pub(crate) fn outage_after_stop(&self, stopping: &BTreeSet<NodeId>) -> Outage {
        let metadata_voters = self.replicas.get(&GroupId::METADATA).map(|replica| {
            replica.group.membership().voters.iter().filter_map(|voter| replica.node_of(*voter)).collect()
        });
        let facts = Facts {
            // `leader_of` calls all replicas in sync, learners included, until it has heard from a new leader.
            in_sync: &|group| self.leaders.leader(group).map(|leader| leader.in_sync.clone()).unwrap_or_default(),
            is_connected: &|node| self.peers.is_connected(node),
            metadata_voters: metadata_voters.unwrap_or_default(),
        };
        Outage::of(&self.image, &facts, stopping)
    }

    /// Nodes that can take replicas.
    pub(crate) fn live_nodes(&self) -> usize {
        self.image.nodes().filter(|node| node.is_live() && node.intent != NodeIntent::Leaving).count()
    }

    /// Nodes that never registered as far as this node knows. They will when they start.
    pub(crate) fn expected_nodes(&self) -> usize {
        let registered = |node: NodeId| self.image.node(node).is_some_and(|node| node.registration.is_some());
        self.other_nodes().chain([self.config.node]).filter(|node| !registered(*node)).count()
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        self.image.is_live(node) && !self.lost_majority.is_missed(node)
    }

    /// Whether clients shall be sent to the node as a leader: not if this node has just lost it, although it is not
    /// known to be down yet. Clients then ask again soon, where an outdated leader would cost them a timeout.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        self.peers.is_connected(node)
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
}
