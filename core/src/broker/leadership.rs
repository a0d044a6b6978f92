//! What leaders do: they prepare to serve, announce themselves and their in-sync replicas, and hand over to the preferred replica.
//!
//! Invariant: nothing here affects safety. A node acts on its own observation of its peers only.

use std::collections::BTreeSet;

use super::{Broker, Machine, Replica};
use crate::{
    command::StateMachine,
    coordinator::batch,
    ids::{GroupId, LogIndex, NodeId, ReplicaId},
    limits::{self, PEER_GROUP_WINDOW_BYTES, PREFERRED_LEADER_AFTER_MAX},
    metadata::{MetadataCommand, commands::FormCluster, state::MetadataIntent},
    partition::PartitionCommand,
    replication::{
        group::{ReplicaProgress, ReplicationState},
        peer::Peers,
    },
    time::{Now, Wall},
};

/// A node whose disk is full leads its partitions for so long, should there soon be room again.
const FULL_LEADER_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// A simulation leaves a coordinator of groups alone for so long.
#[cfg(feature = "simulation")]
const COORDINATES_MIN: std::time::Duration = std::time::Duration::from_secs(30);
/// Leaderships handed over per round of duties, so that a node that comes back is not flooded.
pub(super) const TRANSFERS_MAX: usize = 50;
/// Duties are looked at once in so many ticks.
const DUTY_TICKS: u64 = 5;
/// Entries that an in-sync replica may be behind.
const IN_SYNC_LAG_ENTRIES_MAX: u64 = 1000;
/// And bytes: what a group may have on its way to a node, and as much again.
const IN_SYNC_LAG_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;
/// A new leader has heard of nobody. It takes the replicas of nodes that are up to be in sync until it has, for so long.
const IN_SYNC_UNHEARD_MAX: std::time::Duration = std::time::Duration::from_secs(2);

impl Broker {
    /// What is looked after now and then.
    pub(super) fn run_periodic_tasks(&mut self, now: Now) {
        if !self.schedule.ticks().is_multiple_of(DUTY_TICKS) {
            return;
        }
        self.announce_in_sync(now);
        self.reveal_partitions(now);
        let before = now.monotonic - FULL_LEADER_MAX;
        if self.has_full_disk() && self.backpressure.full_since() <= before {
            // Others have room, and producers wait.
            self.hand_over_partitions(before);
        }
        self.give_way(now);
        self.prefer_leaders(now);
        self.recall_stranded_consumers(now);
        #[cfg(feature = "simulation")]
        self.move_leaders(now);
        self.watch_histories(now);
        self.reconcile_memberships(now);
        self.creations.retry_deferred(self.wal.durable());
        self.hand_over_for_maintenance();
        self.remove_leftovers_if_refilled();
        self.know_if_needed();
        self.follow_confirmed_addresses(now);
        self.watch_nodes(now);
        self.measure_traffic(now);
        self.balance(now);
        let small = self.replicas.values().filter_map(|replica| Some(replica.partition()?.log.extra_small_segments()));
        self.logs.small_segments.count(now.monotonic, small, &self.logger);
        self.schedule.visit_active(&mut self.replicas, |_, replica| {
            if !replica.is_paused()
                && let Some(record) = replica.group.commit_record()
            {
                self.wal.append([record]);
            }
            false
        });
        self.deactivate_hibernating_groups();
    }

    fn announce_in_sync(&mut self, now: Now) {
        for (id, replica) in self.schedule.active(&self.replicas) {
            if replica.is_serving() {
                self.leaders.announce(
                    *id,
                    replica.creation.origin(),
                    replica.group.term(),
                    in_sync(&self.peers, replica, now),
                    voters(replica),
                );
            }
        }
    }

    /// A leader of this node serves: everybody may send clients to it.
    pub(super) fn announce_leader(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        self.leaders.announce(
            id,
            replica.creation.origin(),
            replica.group.term(),
            in_sync(&self.peers, replica, now),
            voters(replica),
        );
        self.reveal_partition(now, id);
    }

    /// Nodes that are not handed a leadership: their disks are full, or they are in maintenance.
    pub(super) fn unfit_leaders(&self) -> BTreeSet<NodeId> {
        let resting = self.image.nodes().filter(|node| node.is_in_maintenance());
        resting.map(|node| node.id).chain(self.full_nodes()).collect()
    }

    /// Hands leadership to the preferred replica once it is up and has everything.
    fn prefer_leaders(&mut self, now: Now) {
        let mut transfers = 0;
        let unfit = self.unfit_leaders();
        self.schedule.visit_active(&mut self.replicas, |_, replica| {
            let able = able_successor(&self.peers, &unfit, self.config.node, replica);
            let Some(preferred) = able.filter(|_| !self.shutdown.has_begun()) else {
                replica.preferred_since = None;
                return false;
            };
            let since = *replica.preferred_since.get_or_insert(now.monotonic);
            // While leadership is handed over nothing is proposed. Who does not take it, perhaps because its disk hangs,
            // is asked ever more rarely.
            let doubled = self.config.preferred_leader_after * (1 << replica.preferred_offers.min(16));
            let pause = doubled.min(PREFERRED_LEADER_AFTER_MAX);
            // So does one that is held before an entry: it is not heard of.
            let is_heard = replica.group.progress_of(preferred).is_some_and(|progress| progress.recently_active);
            let is_due = now.monotonic.since(since) >= pause && transfers < TRANSFERS_MAX && is_heard;
            if is_due {
                transfers += 1;
                replica.preferred_since = None;
                replica.preferred_offers += 1;
                // A refusal means that this replica stopped leading meanwhile.
                let _ = replica.group.transfer_leader(preferred);
            }
            is_due
        });
    }

    /// Nobody needs this, but leadership may move at any time, and simulations see to it that it does.
    #[cfg(feature = "simulation")]
    fn move_leaders(&mut self, now: Now) {
        for (id, replica) in &mut self.replicas {
            // A coordinator that never leads for longer than a session can call nobody silent.
            let is_needed = replica.machine.coordinator().is_some()
                && replica.led_since.is_none_or(|since| now.monotonic.since(since) < COORDINATES_MIN);
            if replica.is_serving() && !is_needed && rare!(LeadershipMoves) {
                let progress = replica.group.progress();
                let own = replica.group.replica();
                let able = progress.iter().filter(|member| member.replica != own && has_most(replica, member.matched));
                if let Some(to) = able.map(|member| member.replica).next_back() {
                    // A learner, or a leader that has just been deposed, is refused.
                    let _ = replica.group.transfer_leader(to);
                    self.schedule.mark(*id);
                }
            }
        }
    }
}

/// The replicas that vote. A change that is not applied yet may promote any learner.
fn voters(replica: &Replica) -> Vec<ReplicaId> {
    let membership = replica.group.membership();
    Vec::from_iter(if replica.group.is_changing() { membership.members() } else { membership.voters.clone() })
}

/// Nodes that are up and whose replicas have nearly everything, the leader's own included. Whether a node is up is asked
/// of its connections: an idle group beats too rarely to know.
pub(super) fn in_sync(peers: &Peers, replica: &Replica, now: Now) -> Vec<NodeId> {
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

/// The preferred leader of a group that this node (`own`) leads for it, if it could take over now. `unfit`: see [`Broker::unfit_leaders`].
pub(super) fn able_successor(
    peers: &Peers,
    unfit: &BTreeSet<NodeId>,
    own: NodeId,
    replica: &Replica,
) -> Option<ReplicaId> {
    let voters = &replica.group.membership().voters;
    let preferred = replica.places.ranked().find(|(member, _)| voters.contains(member));
    let (preferred, node) = preferred.filter(|(_, node)| *node != own)?;
    let progress = replica.group.progress_of(preferred)?;
    can_take_over(peers, unfit, replica, node, &progress).then_some(preferred)
}

/// Whether the voter on `node` could take over from this leader now.
pub(super) fn can_take_over(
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
pub(super) fn takes_over(replica: &Replica, progress: &ReplicaProgress) -> bool {
    progress.state == ReplicationState::Replicate || progress.matched >= replica.group.last_index()
}

/// Whether a member that has the leader's log up to here has nearly everything.
pub(super) fn has_most(replica: &Replica, matched: LogIndex) -> bool {
    replica.group.lacks_at_most(matched, IN_SYNC_LAG_ENTRIES_MAX, IN_SYNC_LAG_BYTES_MAX)
}

impl Broker {
    /// What a new leader has to have in its log before it serves. `false`: something was proposed, ask again when it
    /// is applied.
    pub(super) fn prepare_leader(&mut self, now: Now, id: GroupId) -> bool {
        let Some(replica) = self.replicas.get_mut(&id) else { return false };
        match &replica.machine {
            Machine::Metadata(state) => {
                let Some(cluster) = self.identity.cluster else { return false };
                let Some(intent) = state.on_leader().pop() else { return true };
                let command = match intent {
                    MetadataIntent::FormCluster => {
                        MetadataCommand::FormCluster(FormCluster { cluster, members: replica.creation.members.clone() })
                    }
                };
                if replica.configured.is_none() {
                    replica.configured = Some(crate::ids::ImageVersion(0));
                    self.propose_first(now, id, command.kind(), command.encode());
                }
                false
            }
            // The metadata needs none: after a full stop, nodes register before they serve.
            Machine::Coordinator(_) | Machine::Partition(_) if replica.group.needs_distinct_entry() => {
                if replica.group.applied() == replica.group.last_index() {
                    // Commands without an effect, which a full disk takes too.
                    let nothing = PartitionCommand::ExpireProducers { before: Wall(i64::MIN) };
                    let (kind, data) = match replica.partition() {
                        Some(_) => (nothing.kind(), nothing.into_data()),
                        None => (batch::ENTRY_KIND, bytes::Bytes::new()),
                    };
                    self.propose_first(now, id, kind, data);
                }
                false
            }
            Machine::Coordinator(_) => true,
            // Its configuration goes into the log ahead of the first batch.
            Machine::Partition(_) => self.image.topic_of_group(id).is_some(),
        }
    }

    /// Proposes a command ahead of everything that waits for the group to serve.
    fn propose_first(&mut self, now: Now, id: GroupId, kind: u8, data: bytes::Bytes) {
        let stamp = self.wall(now);
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let header = crate::command::CommandHeader {
            kind,
            level: replica.machine.level(),
            origin: replica.group.replica(),
            token: crate::command::WaiterToken::NONE,
            stamp,
            correction: None,
            transaction: None,
        };
        if replica.group.propose(vec![(header.encode(), data)]).is_err() {
            // Leadership is being handed over, or much is not applied yet: the next tick asks again, not this turn.
            replica.configured = None;
            return;
        }
        self.schedule.mark(id);
    }
}

const _: () = assert!(limits::HEARTBEAT_TICKS as u64 > DUTY_TICKS);
