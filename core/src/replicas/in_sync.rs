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

/// The most leader transfers per periodic run, so that a returning node is not flooded.
pub(crate) const TRANSFERS_MAX: usize = 50;

/// The most entries that an in-sync replica may lag by.
const IN_SYNC_LAG_ENTRIES_MAX: u64 = 1000;

/// The most bytes that an in-sync replica may lag by: twice a group's send window.
const IN_SYNC_LAG_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;

/// For this long, a new leader assumes that followers on live nodes are in sync until they respond.
const IN_SYNC_SILENCE_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// The live nodes whose replicas are in sync, including the leader's. Liveness comes from the peer connections, because
/// an idle group sends heartbeats too rarely.
pub(crate) fn in_sync(peers: &Peers, replica: &Replica, now: Now) -> Vec<NodeId> {
    let is_new = replica.led_since.is_some_and(|since| now.monotonic.since(since) < IN_SYNC_SILENCE_MAX);
    let progress = replica.group.progress();
    let voters = progress.iter().filter(|member| replica.group.membership().is_voter(member.replica));
    let keeps_up = voters.filter_map(|member| {
        let node = replica.node_of(member.replica).filter(|_| !replica.group.differs(member.replica))?;
        let keeps_up = if member.matched.0 == 0 { is_new } else { is_within_lag(replica, member.matched) };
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
        && is_replicating(replica, progress)
        && is_within_lag(replica, progress.matched)
}

/// Whether a member is replicating or fully caught up. After a reconnect, an idle member stays in Raft's probe state.
pub(crate) fn is_replicating(replica: &Replica, progress: &ReplicaProgress) -> bool {
    progress.state == ReplicationState::Replicate || progress.matched >= replica.group.last_index()
}

/// Whether a member with this match index is within the in-sync lag limits.
pub(crate) fn is_within_lag(replica: &Replica, matched: LogIndex) -> bool {
    replica.group.lags_at_most(matched, IN_SYNC_LAG_ENTRIES_MAX, IN_SYNC_LAG_BYTES_MAX)
}

/// Whether a move is adding `member` to the replica's group.
pub(crate) fn is_moving(image: &MetadataImage, replica: &Replica, member: ReplicaId) -> bool {
    !replica.group.membership().is_voter(member)
        && image.partition_of_group(replica.creation.group).is_some_and(|partition| partition.moving.is_some())
}

/// Whether the voters that `counts` accepts are a majority, in both halves of a joint configuration.
pub(crate) fn is_quorum(membership: &Membership, counts: impl Fn(ReplicaId) -> bool) -> bool {
    [&membership.voters, &membership.voters_outgoing].iter().all(|voters| majority_up(voters.iter().copied(), &counts))
}
