//! Who leads: campaigns where a leader is missing, gossip about leaders, spreading leadership over nodes.
//!
//! Invariant: nothing here affects safety. A node acts on its own observation of its peers only.

use std::collections::{BTreeMap, BTreeSet};

use super::{Broker, Machine, Replica};
use crate::{
    command::StateMachine,
    ids::{GroupId, LogIndex, NodeId, ReplicaId},
    limits::{self, PEER_GROUP_WINDOW_BYTES, PREFERRED_LEADER_AFTER_MAX},
    metadata::{
        MetadataCommand, NodeIntent,
        commands::{FormCluster, SetNodeLiveness},
        state::MetadataIntent,
    },
    replication::{
        group::{ReplicaProgress, ReplicationState},
        peer::{
            Peers,
            campaign::{Campaign, Electorate, majority_up},
        },
    },
    time::{Monotonic, Now, earliest},
};

/// A node whose disk is full leads its partitions for so long, should there soon be room again.
const FULL_LEADER_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// A simulation leaves a coordinator of groups alone for so long.
#[cfg(feature = "simulation")]
const COORDINATES_MIN: std::time::Duration = std::time::Duration::from_secs(30);
/// Leaderships handed over per round of duties, so that a node that comes back is not flooded.
const TRANSFERS_MAX: usize = 50;
/// Duties are looked at once in so many ticks.
const DUTY_TICKS: u64 = 5;
/// The leader of the metadata group calls a node down that it missed for so long: it may just have started itself, and not
/// be connected yet.
pub(super) const CONNECT_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// A node that went down is still named to clients for so long: Kafka's is the session of a broker.
pub(super) const LISTED_AFTER_DOWN: std::time::Duration = std::time::Duration::from_secs(30);
/// Entries that an in-sync replica may be behind.
const IN_SYNC_LAG_ENTRIES_MAX: u64 = 1000;
/// And bytes: what a group may have on its way to a node, and as much again.
const IN_SYNC_LAG_BYTES_MAX: usize = 2 * PEER_GROUP_WINDOW_BYTES;
/// A new leader has heard of nobody. It takes the replicas of nodes that are up to be in sync until it has, for so long.
const IN_SYNC_UNHEARD_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// What the leader of the metadata group proposed about nodes.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Nodes about which a command is under way. One that is refused, as while leadership is handed over, is proposed
    /// again.
    proposed: BTreeSet<NodeId>,
    /// Nodes that are not up as this node sees it, and since when. It is seen by all: whoever begins to lead the metadata
    /// group knows it, however soon the next one does.
    missed: BTreeMap<NodeId, Monotonic>,
    /// Nodes that went down, as the metadata have it, and when this node saw that.
    went_down: BTreeMap<NodeId, Monotonic>,
    /// Those of them that clients are still told about.
    pub(super) lately_down: BTreeSet<NodeId>,
}

impl Liveness {
    /// Zero for a node that is up. It counts from this node's start at the earliest.
    pub(super) fn down_for(&self, now: Monotonic, node: NodeId) -> std::time::Duration {
        self.went_down.get(&node).map(|since| now.since(*since)).unwrap_or_default()
    }
}

/// Where a leader is missed.
#[derive(Debug, Default)]
pub(super) struct Campaigns {
    /// Groups that may have a campaign; whoever ends one leaves it to the next look to take it out.
    groups: BTreeSet<GroupId>,
    /// When the first campaign is due, or earlier.
    pub(super) at: Option<Monotonic>,
    /// Other nodes are up than before: whoever waited for one that is gone moves up at once.
    view_changed: bool,
    /// Campaigns that were begun and may still succeed, as of the last look and but for those that ended since.
    under_way: usize,
    /// Others are due, and wait until there are fewer.
    is_crowded: bool,
}

impl Campaigns {
    /// One that was under way succeeded, or somebody else's did.
    fn ended(&mut self, now: Monotonic) {
        self.under_way = self.under_way.saturating_sub(1);
        // Each look is at all of them, so it has to be worth it.
        if self.is_crowded && self.under_way <= limits::CAMPAIGNS_MAX / 2 {
            self.at = Some(now);
        }
    }
}

impl Broker {
    /// After a start no leader is known anywhere.
    pub(super) fn start_campaigns(&mut self, now: Now) {
        let groups: Vec<GroupId> = self.replicas.keys().copied().collect();
        for group in groups {
            self.on_leader_lost(now, group, false);
        }
    }

    /// The group's leader is gone as far as this node can see, or none is known.
    pub(super) fn on_leader_lost(&mut self, now: Now, group: GroupId, ignore_lease: bool) {
        // A replica that is held leaves it to the others.
        let Some(replica) = self.replicas.get_mut(&group).filter(|replica| replica.hold.is_none()) else { return };
        if ignore_lease {
            replica.group.ignore_lease(true);
        }
        // Whoever is about to stop votes, and leaves it to the others to lead.
        if replica.campaign.is_none() && !self.shutdown.has_begun() {
            let electorate = electorate(&self.peers, replica);
            let campaign = electorate.start(now, &mut self.jitter);
            self.campaigns.at = earliest(self.campaigns.at, campaign.next_deadline());
            self.campaigns.groups.insert(group);
            replica.campaign = Some(campaign);
        }
    }

    pub(super) fn campaign_where_due(&mut self, now: Now) {
        let view_changed = std::mem::take(&mut self.campaigns.view_changed);
        if !view_changed && self.campaigns.at.is_none_or(|at| at > now.monotonic) {
            return;
        }
        let Self { campaigns, replicas, peers, jitter, dirty, shutdown, .. } = self;
        let (mut due, mut under_way, mut next) = (Vec::new(), 0, None);
        campaigns.groups.retain(|id| {
            let Some(replica) = replicas.get_mut(id) else { return false };
            let Some(mut campaign) = replica.campaign.take().filter(|_| !shutdown.has_begun()) else { return false };
            if view_changed {
                campaign.follow(now.monotonic, &electorate(peers, replica).as_ref(), jitter);
            }
            match campaign.next_deadline() {
                Some(at) if at <= now.monotonic => {
                    // Clients and other nodes may need a group that served before; nobody has come to need a new one.
                    let has_served = replica.group.last_index() > LogIndex::TRUNCATED_AT_CREATION;
                    due.push((!(has_served && campaign.is_fresh()), at, *id));
                }
                at => {
                    under_way += usize::from(campaign.is_under_way(now.monotonic));
                    next = earliest(next, at);
                }
            }
            replica.campaign = Some(campaign);
            true
        });
        due.sort_unstable();
        campaigns.is_crowded = false;
        for (_, _, id) in due {
            // The first of those under way whose time is over makes room at the latest.
            if under_way >= limits::CAMPAIGNS_MAX {
                campaigns.is_crowded = true;
                break;
            }
            let replica = replicas.get_mut(&id).expect("it was just looked at");
            let electorate = electorate(peers, replica);
            let Some(campaign) = &mut replica.campaign else { continue };
            let campaigns = campaign.poll(now.monotonic, &electorate.as_ref(), jitter);
            next = earliest(next, campaign.next_deadline());
            if campaigns && !replica.is_paused() && replica.campaigns_from <= now.monotonic {
                under_way += 1;
                replica.group.campaign();
                dirty.insert(id);
            }
        }
        campaigns.under_way = under_way;
        campaigns.at = next;
    }

    /// A group's term, role or leader changed here.
    pub(super) fn follow_leader(&mut self, now: Now, id: GroupId, leader: Option<NodeId>, leads: bool) {
        let replica = self.replicas.get_mut(&id).expect("the caller looked it up");
        if leader.is_some_and(|node| self.peers.is_up(node)) {
            if replica.campaign.take().is_some_and(|campaign| campaign.is_under_way(now.monotonic)) {
                self.campaigns.ended(now.monotonic);
            }
            replica.group.ignore_lease(false);
        }
        // A new leader is announced when it serves.
        if !leads {
            if let Some(known) = self.leaders.leader(id)
                && known.node == self.config.node
            {
                let term = known.term;
                self.leaders.withdraw(id, term);
            }
            if leader.is_none() {
                self.on_leader_lost(now, id, false);
            }
        }
    }

    /// A peer cannot be reached: the groups it leads need another leader.
    pub(super) fn peer_down(&mut self, now: Now, node: NodeId) {
        self.lost_majority.node_down(now.monotonic, node);
        self.wake_groups_of(node);
        self.campaigns.view_changed = true;
        let groups: Vec<GroupId> = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.leader_node() == Some(node))
            .map(|(id, _)| *id)
            .collect();
        for group in groups {
            self.on_leader_lost(now, group, true);
        }
        self.unreachable(node);
        self.controller_client.on_peer_lost(node);
    }

    /// A peer is reachable again: if it still leads its groups, nobody needs to campaign.
    pub(super) fn peer_up(&mut self, node: NodeId) {
        self.lost_majority.node_up(node);
        self.wake_groups_of(node);
        self.campaigns.view_changed = true;
        for replica in self.replicas.values_mut() {
            if replica.leader_node() == Some(node) {
                replica.campaign = None;
                replica.group.ignore_lease(false);
            }
        }
    }

    pub(super) fn unreachable(&mut self, node: NodeId) {
        for (id, replica) in &mut self.replicas {
            if replica.group.is_leader() {
                for (member, _) in replica.places.ranked().filter(|(_, at)| *at == node) {
                    replica.group.unreachable(member);
                    self.dirty.insert(*id);
                }
            }
        }
    }

    /// What is looked after now and then.
    pub(super) fn run_periodic_tasks(&mut self, now: Now) {
        if !self.ticks.is_multiple_of(DUTY_TICKS) {
            return;
        }
        self.announce_in_sync(now);
        self.reveal_partitions(now);
        let before = now.monotonic - FULL_LEADER_MAX;
        if self.has_full_disk() && self.full_since <= before {
            // Others have room, and producers wait.
            self.hand_over_partitions(before);
        }
        self.give_way(now);
        self.prefer_leaders(now);
        #[cfg(feature = "simulation")]
        self.move_leaders(now);
        self.reconcile_memberships(now);
        self.creations.retry_deferred(self.wal.durable());
        self.hand_over_for_maintenance();
        self.remove_leftovers_if_refilled();
        self.know_if_needed();
        self.watch_nodes(now);
        self.balance(now);
        self.active.for_each(&mut self.replicas, |_, replica| {
            if !replica.is_paused()
                && let Some(record) = replica.group.commit_record()
            {
                self.wal.append([record]);
            }
        });
        self.deactivate_hibernating_groups();
    }

    fn announce_in_sync(&mut self, now: Now) {
        for (id, replica) in self.active.iter(&self.replicas) {
            if replica.is_serving() {
                self.leaders.announce(*id, replica.group.term(), in_sync(&self.peers, replica, now));
            }
        }
    }

    /// A leader of this node serves: everybody may send clients to it.
    pub(super) fn announce_leader(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        self.leaders.announce(id, replica.group.term(), in_sync(&self.peers, replica, now));
        self.reveal_partition(now, id);
    }

    /// Nodes that are not handed a leadership: their disks are full, or they are in maintenance.
    pub(super) fn unfit_leaders(&self) -> BTreeSet<NodeId> {
        let resting = self.image.nodes().filter(|node| node.intent == NodeIntent::Maintenance);
        resting.map(|node| node.id).chain(self.full_nodes()).collect()
    }

    /// Hands leadership to the preferred replica once it is up and has everything.
    fn prefer_leaders(&mut self, now: Now) {
        let mut transfers = 0;
        let unfit = self.unfit_leaders();
        self.active.for_each(&mut self.replicas, |id, replica| {
            let able = able_successor(&self.peers, &unfit, self.config.node, replica);
            let Some(preferred) = able.filter(|_| !self.shutdown.has_begun()) else {
                replica.preferred_since = None;
                return;
            };
            let since = *replica.preferred_since.get_or_insert(now.monotonic);
            // While leadership is handed over nothing is proposed. Who does not take it, perhaps because its disk hangs,
            // is asked ever more rarely.
            let doubled = self.config.preferred_leader_after * (1 << replica.preferred_offers.min(16));
            let pause = doubled.min(PREFERRED_LEADER_AFTER_MAX);
            // So does one that is held before an entry: it is not heard of.
            let is_heard = replica.group.progress_of(preferred).is_some_and(|progress| progress.recently_active);
            if now.monotonic.since(since) >= pause && transfers < TRANSFERS_MAX && is_heard {
                transfers += 1;
                replica.preferred_since = None;
                replica.preferred_offers += 1;
                // A refusal means that this replica stopped leading meanwhile.
                let _ = replica.group.transfer_leader(preferred);
                self.dirty.insert(*id);
            }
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
                    self.dirty.insert(*id);
                }
            }
        }
    }

    /// The leader of the metadata group tells it which nodes are up.
    fn watch_nodes(&mut self, now: Now) {
        self.liveness.went_down.retain(|node, _| self.image.node(*node).is_some());
        self.liveness.missed.retain(|node, _| self.image.node(*node).is_some());
        for node in self.image.nodes() {
            if node.is_live() {
                self.liveness.went_down.remove(&node.id);
            } else {
                self.liveness.went_down.entry(node.id).or_insert(now.monotonic);
            }
            // A process with another directory is not this node yet.
            if self.peers.is_up_with(node.id, node.directory) {
                self.liveness.missed.remove(&node.id);
            } else {
                self.liveness.missed.entry(node.id).or_insert(now.monotonic);
            }
        }
        let is_alone = !self.reaches_metadata_voters();
        if is_alone {
            // It is this node that is missed by the others, and it can say nothing of them.
            self.liveness.missed.clear();
        }
        self.lost_majority.watch(now.monotonic, is_alone, &self.peers);
        let lately = |since: &Monotonic| now.monotonic.since(*since) < LISTED_AFTER_DOWN;
        self.liveness.lately_down =
            self.liveness.went_down.iter().filter(|(_, since)| lately(since)).map(|(node, _)| *node).collect();
        let Some(replica) = self.replicas.get(&GroupId::METADATA) else { return };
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
                    None => self.peers.boot_of(node.id) == Some(registration.boot),
                    Some(since) => now.monotonic.since(*since) >= CONNECT_MAX,
                }
            {
                changes.push(SetNodeLiveness { node: node.id, boot: registration.boot, up });
            }
        }
        for change in changes {
            let node = change.node;
            self.liveness.proposed.insert(node);
            self.propose_metadata(
                MetadataCommand::SetNodeLiveness(change),
                super::replica::ProposalOrigin::Liveness(node),
            );
        }
    }

    /// Whether this node reaches a majority of the voters that the metadata group should have, or of those that it has.
    fn reaches_metadata_voters(&self) -> bool {
        let voters: Vec<NodeId> = match self.joining.members() {
            [] => self.config.peers.iter().filter(|peer| peer.voter).map(|peer| peer.node).collect(),
            members => members.iter().filter(|member| member.voter).map(|member| member.node).collect(),
        };
        let is_electable = |replica: &Replica| {
            !replica.group.membership().voters.is_empty() && electorate(&self.peers, replica).electable
        };
        2 * voters.iter().filter(|node| self.peers.is_up(**node)).count() > voters.len()
            || self.replicas.get(&GroupId::METADATA).is_some_and(is_electable)
    }

    /// What was proposed about a node is applied, or will not be by this leader.
    pub(super) fn liveness_settled(&mut self, node: NodeId) {
        self.liveness.proposed.remove(&node);
    }
}

/// Nodes that are up and whose replicas have nearly everything, the leader's own included. Whether a node is up is asked
/// of its connections: an idle group beats too rarely to know.
pub(super) fn in_sync(peers: &Peers, replica: &Replica, now: Now) -> Vec<NodeId> {
    let is_new = replica.led_since.is_some_and(|since| now.monotonic.since(since) < IN_SYNC_UNHEARD_MAX);
    let progress = replica.group.progress();
    let voters = progress.iter().filter(|member| replica.group.membership().is_voter(member.replica));
    let keeps_up = voters.filter_map(|member| {
        let node = replica.node_of(member.replica)?;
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
    let is_able = replica.is_serving()
        && peers.is_up(node)
        && !unfit.contains(&node)
        && takes_over(replica, &progress)
        && has_most(replica, progress.matched);
    is_able.then_some(preferred)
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

/// The voters of a group and what this node sees of them.
struct Seen {
    voters: Vec<(ReplicaId, bool)>,
    own: ReplicaId,
    electable: bool,
}

impl Seen {
    fn as_ref(&self) -> Electorate<'_> {
        Electorate { voters: &self.voters, own: self.own, electable: self.electable }
    }

    fn start(&self, now: Now, jitter: &mut crate::rng::Stream) -> Campaign {
        Campaign::new(now.monotonic, &self.as_ref(), jitter)
    }
}

fn electorate(peers: &Peers, replica: &Replica) -> Seen {
    let membership = replica.group.membership();
    let up = |id: ReplicaId| replica.node_of(id).is_some_and(|node| peers.is_up(node));
    // The preferred leader campaigns first. Voters without a place are gone with their disks, or newer than the metadata
    // that this node has.
    let (placed, voters) = (&replica.places, &membership.voters);
    let ranked = placed.ranked().map(|(member, _)| member).filter(|member| membership.is_voter(*member));
    let others = voters.union(&membership.voters_outgoing).copied().filter(|member| placed.node_of(*member).is_none());
    let voters: Vec<(ReplicaId, bool)> = ranked.chain(others).map(|member| (member, up(member))).collect();
    let electable = majority_up(membership.voters.iter().copied(), up)
        && majority_up(membership.voters_outgoing.iter().copied(), up);
    Seen { voters, own: replica.group.replica(), electable }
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
        self.dirty.insert(id);
    }
}

const _: () = assert!(limits::HEARTBEAT_TICKS as u64 > DUTY_TICKS);
