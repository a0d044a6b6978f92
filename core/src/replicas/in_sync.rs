//! Which followers keep up with their leader, and which of them could take over.

use std::collections::BTreeSet;

use super::replica::Replica;
use crate::{
    ids::{LogIndex, NodeId, ReplicaId},
    limits::PEER_GROUP_WINDOW_BYTES,
    metadata::MetadataImage,
    replication::{
        group::{Membership, ReplicaProgress, ReplicationState},
        peer::{Peers, campaign::majority_up},
    },
    time::Now,
};

/// Leaderships handed over per round of duties, so that a node that comes back is not flooded.
pub(crate) const TRANSFERS_MAX: usize = 50;

/// Entries that an in-sync replica may be behind.
const IN_SYNC_LAG_ENTRIES_MAX: u64 = 1000;

/// And bytes: what a group may have on its way to a node, and as much again.
const IN_SYNC_LAG_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;

/// A new leader has heard of nobody. It takes the replicas of nodes that are up to be in sync until it has, for so long.
const IN_SYNC_UNHEARD_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// Nodes that are up and whose replicas have nearly everything, the leader's own included. Whether a node is up is asked
/// of its connections: an idle group beats too rarely to know.
pub(crate) fn in_sync(peers: &Peers, replica: &Replica, now: Now) -> Vec<NodeId> {
    let is_new = replica.led_since.is_some_and(|since| now.monotonic.since(since) < IN_SYNC_UNHEARD_MAX);
    let progress = replica.group.progress();
    let voters = progress.iter().filter(|member| replica.group.membership().is_voter(member.replica));
    let keeps_up = voters.filter_map(|member| {
        let node = replica.node_of(member.replica).filter(|_| !replica.group.differs(member.replica))?;
        let keeps_up = if member.matched.0 == 0 { is_new } else { has_most(replica, member.matched) };
        (member.replica == replica.group.replica() || keeps_up && peers.is_up(node)).then_some(node)
    });
    keeps_up.collect()
}

/// Whether the voter on `node` could take over from this leader now.
pub(crate) fn can_take_over(
    peers: &Peers,
    unfit: &BTreeSet<NodeId>,
    replica: &Replica,
    node: NodeId,
    progress: &ReplicaProgress,
) -> bool {
    replica.is_serving()
        && peers.is_up(node)
        && !unfit.contains(&node)
        && takes_over(replica, progress)
        && has_most(replica, progress.matched)
}

/// Whether a member is sent what it lacks. One that lacks nothing is sent nothing either, and then Raft does not know yet
/// that it could, because its link was made anew.
pub(crate) fn takes_over(replica: &Replica, progress: &ReplicaProgress) -> bool {
    progress.state == ReplicationState::Replicate || progress.matched >= replica.group.last_index()
}

/// Whether a member that has the leader's log up to here has nearly everything.
pub(crate) fn has_most(replica: &Replica, matched: LogIndex) -> bool {
    replica.group.lacks_at_most(matched, IN_SYNC_LAG_ENTRIES_MAX, IN_SYNC_LAG_BYTES_MAX)
}

/// The same for any member of the replica's group.
pub(crate) fn is_moving(image: &MetadataImage, replica: &Replica, member: ReplicaId) -> bool {
    !replica.group.membership().is_voter(member)
        && image.partition_of_group(replica.creation.group).is_some_and(|partition| partition.moving.is_some())
}

/// Whether the voters that `counts` accepts are a majority, in a joint configuration of both halves.
pub(crate) fn is_quorum(membership: &Membership, counts: impl Fn(ReplicaId) -> bool) -> bool {
    [&membership.voters, &membership.voters_outgoing].iter().all(|voters| majority_up(voters.iter().copied(), &counts))
}
