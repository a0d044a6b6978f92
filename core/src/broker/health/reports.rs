//! Describes the replicas on this node and the voters of their groups.
//!
//! Invariant: voters come from the group's own log. The metadata has only the target of a move or a refill.

use kauri_protocol::messages::{
    DescribeReplicasResponse,
    describe_replicas::{METADATA_TOPIC, ReplicaReport, VoterReport},
};

use super::Assignment;
use crate::{
    broker::{Broker, leadership::in_sync},
    ids::{LeaderEpoch, ReplicaId},
    time::Now,
};

/// `only`: the name of a topic.
pub(crate) fn describe_replicas(broker: &Broker, now: Now, only: Option<&str>) -> DescribeReplicasResponse {
    let mut replicas =
        Vec::from_iter(report(broker, now, (METADATA_TOPIC, 0), &Assignment::of_metadata(&broker.image)));
    for topic in broker.image.topics().filter(|topic| only.is_none_or(|name| name == topic.name.as_str())) {
        for (partition, index) in
            topic.partitions.iter().zip(0..).filter(|(it, _)| broker.replicas.contains_key(&it.group))
        {
            replicas.extend(report(broker, now, (topic.name.as_str(), index), &Assignment::of_partition(partition)));
        }
    }
    DescribeReplicasResponse { is_disk_full: broker.has_full_disk(), replicas, ..Default::default() }
}

fn report(broker: &Broker, now: Now, (topic, index): (&str, i32), assignment: &Assignment) -> Option<ReplicaReport> {
    let replica = broker.replicas.get(&assignment.group)?;
    let (group, peers) = (&replica.group, &broker.peers);
    let in_sync = in_sync(peers, replica, now);
    let voter = |id: &ReplicaId| {
        let Some(named) = assignment.replica(*id) else {
            return VoterReport { node_id: -1, is_lost: assignment.is_lost(*id), ..Default::default() };
        };
        let is_up = peers.is_up_with(named.node, named.directory);
        VoterReport {
            node_id: named.node.0,
            is_up,
            is_in_sync: is_up && in_sync.contains(&named.node),
            // Without a controller, the metadata never learns of the new directory.
            is_lost: !is_up && peers.is_up(named.node),
        }
    };
    Some(ReplicaReport {
        topic: topic.into(),
        partition_index: index,
        leader_id: replica.leader_node().filter(|node| peers.is_up(*node)).map_or(-1, |node| node.0),
        leader_epoch: LeaderEpoch::from_term(group.term()).0,
        applied_index: i64::try_from(group.applied().0).unwrap_or(i64::MAX),
        has_unapplied: group.applied() < group.last_index(),
        is_leader: replica.is_serving(),
        is_held: replica.hold.is_some(),
        has_lost_entry: group.is_faulty() && broker.repairs.lost().any(|lost| lost == assignment.group),
        required_node_ids: assignment.required.iter().map(|node| node.0).collect(),
        voters: group.membership().voters.iter().map(voter).collect(),
        outgoing_voters: group.membership().voters_outgoing.iter().map(voter).collect(),
    })
}
