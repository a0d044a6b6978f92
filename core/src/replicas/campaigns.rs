//! Starts campaigns for the groups of this node that have no leader.
//!
//! Owns which groups campaign and when, and bounds how many do so at a time. [`Campaign`] decides for one group.
//!
//! Invariant: nothing here affects safety. A node acts on its own observation of its peers only.

use std::collections::BTreeSet;

use super::{Replicas, in_sync::is_quorum, replica::Replica};
use crate::{
    ids::{GroupId, LogIndex, NodeId, ReplicaId},
    limits,
    network::Network,
    process::Process,
    replication::{
        group::Role,
        peer::{
            Peers,
            campaign::{Campaign, VoterStatus},
        },
    },
    rng::Rng,
    time::{Monotonic, Now, earliest},
};

#[derive(Debug)]
pub(crate) struct Campaigns {
    /// Groups that may have a campaign. Finished campaigns are removed at the next scan.
    pub(super) groups: BTreeSet<GroupId>,
    /// A lower bound on when the next campaign is due.
    at: Option<Monotonic>,
    /// A peer went up or down, so campaigns must recompute their rank.
    view_changed: bool,
    /// The number of started campaigns that may still succeed. Recounted at each scan.
    running: usize,
    /// More campaigns are due than may run at once.
    is_saturated: bool,
    /// Times that a replica of this node became the leader.
    won: u64,
    jitter: Rng,
}

impl Campaigns {
    pub(super) fn new(jitter: Rng) -> Self {
        Self { groups: BTreeSet::new(), at: None, view_changed: false, running: 0, is_saturated: false, won: 0, jitter }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        self.at
    }

    pub(crate) fn won(&self) -> u64 {
        self.won
    }

    /// Records that a running campaign ended because the group elected a leader.
    fn ended(&mut self, now: Monotonic) {
        self.running = self.running.saturating_sub(1);
        // Finding the next campaigns to start scans all of them, so wait until half of the slots are free.
        if self.is_saturated && self.running <= limits::CAMPAIGNS_MAX / 2 {
            self.at = Some(now);
        }
    }
}

impl Replicas {
    /// Schedules a campaign for every group, since no leader is known after start-up.
    pub(crate) fn start_campaigns(&mut self, network: &Network, process: &Process, now: Now) {
        let groups: Vec<GroupId> = self.replicas.keys().copied().collect();
        for group in groups {
            self.on_leader_lost(network, process, now, group, false);
        }
    }

    /// Schedules a campaign for a group whose leader is unreachable or unknown.
    pub(crate) fn on_leader_lost(
        &mut self,
        network: &Network,
        process: &Process,
        now: Now,
        group: GroupId,
        ignore_lease: bool,
    ) {
        // A quarantined replica does not campaign.
        let Some(replica) = self.replicas.get_mut(&group).filter(|replica| replica.hold.is_none()) else { return };
        if ignore_lease {
            replica.group.ignore_lease(true);
        }
        // A node that is shutting down votes, but does not campaign.
        if replica.campaign.is_none() && !process.is_stopping() {
            let voter_status = voter_status(network, replica);
            let mut campaign = voter_status.start(now, &mut self.campaigns.jitter);
            if replica.group.role() == Role::Candidate {
                // A leader transfer has already started an election. Count it as the campaign's first attempt, because
                // a second election would discard the votes.
                campaign.poll(now.monotonic, &voter_status.as_ref(), &mut self.campaigns.jitter);
            }
            self.campaigns.at = earliest(self.campaigns.at, campaign.next_deadline());
            self.campaigns.groups.insert(group);
            replica.campaign = Some(campaign);
        }
    }

    pub(crate) fn campaign_where_due(&mut self, network: &Network, process: &Process, now: Now) {
        let view_changed = std::mem::take(&mut self.campaigns.view_changed);
        if !view_changed && self.campaigns.at.is_none_or(|at| at > now.monotonic) {
            return;
        }
        let Self { campaigns, replicas, schedule, .. } = self;
        let jitter = &mut campaigns.jitter;
        let (mut due, mut running, mut next) = (Vec::new(), 0, None);
        campaigns.groups.retain(|id| {
            let Some(replica) = replicas.get_mut(id) else { return false };
            let Some(mut campaign) = replica.campaign.take().filter(|_| !process.is_stopping()) else { return false };
            if view_changed {
                campaign.reschedule(now.monotonic, &voter_status(network, replica).as_ref(), jitter);
            }
            match campaign.next_deadline() {
                Some(at) if at <= now.monotonic => {
                    // Groups that have served before go first: no client depends on a new group yet.
                    let has_served = replica.group.last_index() > LogIndex::TRUNCATED_AT_CREATION;
                    due.push((!(has_served && campaign.is_fresh()), at, *id));
                }
                at => {
                    running += usize::from(campaign.is_running(now.monotonic));
                    next = earliest(next, at);
                }
            }
            replica.campaign = Some(campaign);
            true
        });
        due.sort_unstable();
        campaigns.is_saturated = false;
        for (_, _, id) in due {
            // A slot frees up at the latest when the first running campaign times out.
            if running >= limits::CAMPAIGNS_MAX {
                campaigns.is_saturated = true;
                break;
            }
            let replica = replicas.get_mut(&id).expect("a campaigning group is hosted here");
            let voter_status = voter_status(network, replica);
            let Some(campaign) = &mut replica.campaign else { continue };
            let campaigns = campaign.poll(now.monotonic, &voter_status.as_ref(), jitter);
            next = earliest(next, campaign.next_deadline());
            if campaigns && !replica.is_paused() && replica.campaigns_from <= now.monotonic {
                running += 1;
                replica.group.campaign();
                schedule.mark(id);
            }
        }
        campaigns.running = running;
        campaigns.at = next;
    }

    /// Updates the campaign after a group's term, role or leader changed.
    pub(super) fn track_leader(
        &mut self,
        network: &Network,
        process: &Process,
        now: Now,
        id: GroupId,
        leader: Option<NodeId>,
        leads: bool,
    ) {
        self.campaigns.won += u64::from(leads);
        let replica = self.replicas.get_mut(&id).expect("a group that changes leader is hosted here");
        if leader.is_some_and(|node| network.is_up(node)) {
            if replica.campaign.take().is_some_and(|campaign| campaign.is_running(now.monotonic)) {
                self.campaigns.ended(now.monotonic);
            }
            replica.group.ignore_lease(false);
        }
        if !leads && leader.is_none() {
            self.on_leader_lost(network, process, now, id, false);
        }
    }

    /// Schedules campaigns for the groups led by a peer that became unreachable.
    pub(crate) fn on_node_down(&mut self, network: &Network, process: &Process, now: Now, node: NodeId) {
        self.wake_groups_of(node);
        self.campaigns.view_changed = true;
        let groups: Vec<GroupId> = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.leader_node() == Some(node))
            .map(|(id, _)| *id)
            .collect();
        for group in groups {
            self.on_leader_lost(network, process, now, group, true);
        }
        self.unreachable(node);
    }

    /// Cancels the campaigns of groups whose leader is reachable again.
    pub(crate) fn on_node_up(&mut self, node: NodeId) {
        self.wake_groups_of(node);
        self.campaigns.view_changed = true;
        for replica in self.replicas.values_mut() {
            if replica.leader_node() == Some(node) {
                replica.campaign = None;
                replica.group.ignore_lease(false);
            }
        }
    }

    pub(crate) fn unreachable(&mut self, node: NodeId) {
        for (id, replica) in &mut self.replicas {
            if replica.group.is_leader() {
                for (member, _) in replica.assignment.ranked().filter(|(_, at)| *at == node) {
                    replica.group.unreachable(member);
                    self.schedule.mark(*id);
                }
            }
        }
    }

    /// Starts the campaign of a pre-candidate again, because its requests were dropped.
    pub(crate) fn repeat_pre_vote(&mut self, network: &Network, process: &Process, now: Now, id: GroupId) {
        if let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.group.role() == Role::PreCandidate) {
            replica.campaign = None;
            self.on_leader_lost(network, process, now, id, false);
        }
    }
}

/// Whether this node reaches a majority of the group's voters.
pub(crate) fn is_electable(peers: &Peers, replica: &Replica) -> bool {
    !replica.group.membership().voters.is_empty() && voter_status(peers, replica).electable
}

/// The voters of a group, and whether this node can reach each.
struct VoterView {
    voters: Vec<(ReplicaId, bool)>,
    own: ReplicaId,
    electable: bool,
}

impl VoterView {
    fn as_ref(&self) -> VoterStatus<'_> {
        VoterStatus { voters: &self.voters, own: self.own, electable: self.electable }
    }

    fn start(&self, now: Now, jitter: &mut Rng) -> Campaign {
        Campaign::new(now.monotonic, &self.as_ref(), jitter)
    }
}

fn voter_status(peers: &Peers, replica: &Replica) -> VoterView {
    let membership = replica.group.membership();
    let up = |id: ReplicaId| replica.node_of(id).is_some_and(|node| peers.is_up(node));
    // Order the voters by rank, so that the preferred leader campaigns first. Voters without a node come last: they
    // lost their disks, or are newer than the local metadata.
    let (placed, voters) = (&replica.assignment, &membership.voters);
    let ranked = placed.ranked().map(|(member, _)| member).filter(|member| membership.is_voter(*member));
    let others = voters.union(&membership.voters_outgoing).copied().filter(|member| placed.node_of(*member).is_none());
    let voters: Vec<(ReplicaId, bool)> = ranked.chain(others).map(|member| (member, up(member))).collect();
    let electable = is_quorum(membership, up);
    VoterView { voters, own: replica.group.replica(), electable }
}
