//! Background work of local leaders: leadership transfers and membership changes.
//!
//! A leader hands over to the preferred replica, and away from a node that stops, is in maintenance, has a full disk
//! or does not reach remote storage.
//! Invariant: no handover affects safety. A node acts on its own observation of its peers only.

mod membership;
mod preferred_leader;
mod shutdown;
mod tier_access;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use slog::{Logger, info};

use self::membership::has_changes_pending;
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    ids::{CheckpointNumber, GroupId, LogIndex, NodeId, ReplicaId},
    limits::PREFERRED_LEADER_AFTER_MAX,
    metadata::MetadataImage,
    network::Network,
    process::Process,
    replicas::{Replica, Replicas, TRANSFERS_MAX, can_take_over, is_quorum},
    replication::{group::ReplicaProgress, peer::Peers},
    storage::Storage,
    time::{Monotonic, Now},
};

/// A node with a full disk keeps its leaderships for this long, in case space is freed soon.
const FULL_LEADER_MAX: Duration = Duration::from_secs(3);
/// Simulated leader transfers spare a coordinator until it has led for this long.
#[cfg(feature = "simulation")]
const COORDINATES_MIN: Duration = Duration::from_secs(30);

/// A leader yields when full disks have blocked its commits for this long.
const STUCK_MAX: Duration = Duration::from_secs(2);

/// A leader that yielded does not campaign for this long.
const CAMPAIGN_PAUSE: Duration = Duration::from_secs(2);

/// A leader's commit index that has stopped advancing, and since when.
#[derive(Clone, Copy, Debug)]
struct Stuck {
    committed: LogIndex,
    since: Monotonic,
}

/// Attempts to transfer one leadership to the preferred replica.
#[derive(Debug, Default)]
struct TransferAttempts {
    /// When the preferred replica became ready to take over.
    ready_since: Option<Monotonic>,
    /// The number of failed attempts.
    count: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Leadership {
    preferred: BTreeMap<GroupId, TransferAttempts>,
    /// Groups that were offered to another node because this one should not lead.
    handing_over: BTreeSet<GroupId>,
    /// Groups led here that cannot commit their last batches, because the followers' disks are full.
    stuck: BTreeMap<GroupId, Stuck>,
    /// The checkpoint to exit after, set once all leaderships are transferred. Leaderships received later are kept.
    last_checkpoint: Option<CheckpointNumber>,
    /// Set while other nodes reach remote storage and this one does not.
    tiered_handover_at: Option<Monotonic>,
    /// The nodes that reached remote storage at the last review.
    nodes_with_tier: BTreeSet<NodeId>,
}

/// The parts of the node that [`Leadership`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) network: &'a mut Network,
    pub(crate) process: &'a mut Process,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) storage: &'a mut Storage,
    pub(crate) cluster: &'a mut Cluster,
}

impl Leadership {
    /// Moves leaderships that another node should have. Called periodically.
    pub(crate) fn review_leaders(&mut self, host: &mut Host<'_>, now: Now) {
        let before = now.monotonic - FULL_LEADER_MAX;
        if host.replicas.has_full_disk() && host.replicas.backpressure().full_since() <= before {
            // Producers are blocked, so move leadership to nodes with disk space.
            self.hand_over_partitions(host, before);
        }
        self.wake_for_regained_access(host);
        self.hand_over_tiered(host, now);
        self.yield_stuck_leaders(host, now);
        self.prefer_leaders(host, now);
    }

    /// Forgets the leader transfer attempts of a replica that changed its role or was removed.
    pub(crate) fn reset_transfer_attempts(&mut self, id: GroupId) {
        self.preferred.remove(&id);
        self.handing_over.remove(&id);
    }

    /// Whether the periodic tasks have to visit a group although it hibernates.
    pub(crate) fn has_tasks(&self, image: &MetadataImage, id: GroupId, replica: &Replica) -> bool {
        self.preferred.get(&id).is_some_and(|attempts| attempts.ready_since.is_some())
            || has_changes_pending(image, id, replica)
    }

    /// Hands leadership to the preferred replica once it is up and in sync.
    fn prefer_leaders(&mut self, host: &mut Host<'_>, now: Now) {
        let mut transfers = Vec::new();
        let ineligible = host.cluster.ineligible_leaders(host.replicas);
        for (id, replica) in host.replicas.active() {
            let ready = ready_successor(host, &ineligible, *id, replica);
            let Some(preferred) = ready.filter(|_| !host.process.is_stopping()) else {
                self.preferred.entry(*id).and_modify(|attempts| attempts.ready_since = None);
                continue;
            };
            let attempts = self.preferred.entry(*id).or_default();
            let since = *attempts.ready_since.get_or_insert(now.monotonic);
            // A transfer blocks proposals, so back off exponentially if the target fails, as with a hung disk.
            let doubled = host.config.preferred_leader_after * (1 << attempts.count.min(16));
            let pause = doubled.min(PREFERRED_LEADER_AFTER_MAX);
            // Skip a target that has not responded recently, such as a quarantined replica.
            let is_responsive = replica.group.progress_of(preferred).is_some_and(|progress| progress.recently_active);
            if now.monotonic.since(since) >= pause && transfers.len() < TRANSFERS_MAX && is_responsive {
                *attempts = TransferAttempts { ready_since: None, count: attempts.count + 1 };
                transfers.push((*id, preferred));
            }
        }
        for (id, preferred) in transfers {
            host.replicas.transfer_leader(id, preferred);
        }
    }

    /// If full disks keep a leader from committing its last batches, makes it yield to a replica that lacks them.
    fn yield_stuck_leaders(&mut self, host: &mut Host<'_>, now: Now) {
        let stuck: BTreeSet<GroupId> = host
            .replicas
            .active()
            .filter(|(id, replica)| {
                **id != GroupId::METADATA
                    && replica.group.is_leader()
                    && replica.group.commit_index() < replica.group.last_index()
                    && !host.replicas.majority_has_room(host.network, replica)
            })
            .map(|(id, _)| *id)
            .collect();
        let before = std::mem::take(&mut self.stuck);
        for id in stuck {
            let replica = &host.replicas[&id];
            let committed = replica.group.commit_index();
            let stuck = before.get(&id).copied().filter(|stuck| stuck.committed == committed);
            let stuck = stuck.unwrap_or(Stuck { committed, since: now.monotonic });
            if now.monotonic.since(stuck.since) >= STUCK_MAX
                && let Some(successor) = successor(host.network, replica)
            {
                info!(host.logger, "followers have no room for the last batches: transferring leadership";
                    "group" => id.0, "successor" => successor.0);
                host.replicas.yield_to(id, successor, now.monotonic + CAMPAIGN_PAUSE);
            } else {
                self.stuck.insert(id, stuck);
            }
            // Release the stuck groups' share of the proposal budget, so that other partitions can proceed.
            host.replicas.report_proposed(host.network, id);
        }
    }

    /// Transfers leadership at random, so that simulations cover transfers at any time.
    #[cfg(feature = "simulation")]
    pub(crate) fn move_leaders(&mut self, replicas: &mut Replicas, now: Now) {
        for id in replicas.iter().filter(|(_, replica)| replica.is_serving()).map(|(id, _)| *id).collect::<Vec<_>>() {
            let replica = &replicas[&id];
            // A coordinator must lead for longer than a session timeout, or it could never expire a member.
            let is_needed = replica.machine.coordinator().is_some()
                && replica.led_since.is_none_or(|since| now.monotonic.since(since) < COORDINATES_MIN);
            if !is_needed && rare!(LeadershipMoves) {
                let progress = replica.group.progress();
                let own = replica.group.replica();
                let ready = progress
                    .iter()
                    .filter(|member| member.replica != own && crate::replicas::is_within_lag(replica, member.matched));
                if let Some(to) = ready.map(|member| member.replica).next_back() {
                    // The transfer is refused if the target is a learner or this leader was just deposed.
                    replicas.transfer_leader(id, to);
                }
            }
        }
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        for id in self.preferred.keys().chain(&self.handing_over) {
            assert!(replicas.may_lead(*id), "group {id} has a leader transfer, so it must be led here");
        }
    }
}

/// The preferred replica, if it is on another node and could take over now. `ineligible`: see
/// [`Cluster::ineligible_leaders`].
fn ready_successor(
    host: &Host<'_>,
    ineligible: &BTreeSet<NodeId>,
    id: GroupId,
    replica: &Replica,
) -> Option<ReplicaId> {
    let voters = &replica.group.membership().voters;
    let preferred = replica.assignment.ranked().find(|(member, _)| voters.contains(member));
    let (preferred, node) =
        preferred.filter(|(_, node)| *node != host.config.node && !host.cluster.lacks_tier_for(id, *node))?;
    let progress = replica.group.progress_of(preferred)?;
    can_take_over(host.network, ineligible, replica, node, &progress).then_some(preferred)
}

/// The other voter with the longest log that can win an election without this node's vote.
fn successor(peers: &Peers, replica: &Replica) -> Option<ReplicaId> {
    let membership = replica.group.membership();
    let mut others = replica.group.progress();
    others.retain(|member| {
        let node = replica.node_of(member.replica);
        member.replica != replica.group.replica()
            && membership.is_voter(member.replica)
            && node.is_some_and(|node| peers.is_up(node))
    });
    others.sort_by_key(|member| std::cmp::Reverse(member.matched));
    let is_electable = |candidate: &ReplicaProgress| {
        let votes = |voter| others.iter().any(|other| other.replica == voter && other.matched <= candidate.matched);
        is_quorum(membership, votes)
    };
    others.iter().find(|member| is_electable(member)).map(|member| member.replica)
}
