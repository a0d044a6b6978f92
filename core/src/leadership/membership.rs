//! Leaders bring the membership of their groups to the target in the metadata.
//!
//! A target replica is added as an empty learner and fetches a snapshot. Once it has caught up, one joint change
//! promotes it and removes the voter that it replaces. Every step follows from the applied membership and the image, so
//! any leader can continue. Replicas are deleted only after the leader reports the move's end to the controller.
//!
//! Invariants: a group never has fewer voters than the smaller of its old and new voter counts. Each change carries the
//! number of its target, and a leader whose image has an older target does nothing. A leader never removes itself. A
//! move drops a voter only after the replicas that stay have verified their segments. A new voter replaces the old one
//! on its host in the same change, so that no host gets two votes, unless the target is that single voter.

use std::collections::BTreeSet;

use super::{Host, Leadership};
use crate::{
    ids::{AssignmentNumber, GroupId, ReplicaId},
    limits::{REASSIGNMENTS_MAX, REPLICAS_MAX},
    metadata::{
        MetadataImage,
        commands::{MoveReport, ReportMoves},
    },
    replicas::{Machine, Replica, is_within_lag},
    replication::{
        group::{Membership, MembershipStep},
        peer::campaign::majority_up,
    },
    time::Now,
};

/// The most changes proposed per periodic run, so that a new node does not receive all its replicas at once.
const CHANGES_MAX: usize = 100;

/// The membership that the metadata assigns to a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Target {
    number: AssignmentNumber,
    /// The target voters, preferred leader first.
    voters: Vec<ReplicaId>,
    learners: Vec<ReplicaId>,
    /// Whether this is a move, whose completion must be reported to the controller.
    is_move: bool,
}

/// The leader's view of its group.
#[derive(Clone, Copy)]
struct GroupView<'a> {
    own: ReplicaId,
    membership: &'a Membership,
    removed: &'a BTreeSet<ReplicaId>,
    has_caught_up: &'a dyn Fn(ReplicaId) -> bool,
    /// The replica's node is up, and its lag is small.
    is_in_sync: &'a dyn Fn(ReplicaId) -> bool,
    /// The replica has responded within the last election timeout.
    is_responsive: &'a dyn Fn(ReplicaId) -> bool,
    /// The replica's data directory was replaced, so it never comes back.
    is_lost: &'a dyn Fn(ReplicaId) -> bool,
    share_host: &'a dyn Fn(ReplicaId, ReplicaId) -> bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Next {
    Change(Vec<MembershipStep>),
    HandOver(ReplicaId),
    Report(MoveReport),
}

impl Target {
    fn of(image: &MetadataImage, id: GroupId, replica: &Replica) -> Option<Self> {
        match &replica.machine {
            Machine::Metadata(_) => {
                let members = image.metadata_members();
                let of = |voter| members.iter().filter(|member| member.voter == voter).map(|m| m.replica).collect();
                Some(Self {
                    number: image.metadata_assignment(),
                    voters: of(true),
                    learners: of(false),
                    is_move: false,
                })
            }
            Machine::Partition(_) | Machine::Coordinator(_) => image.partition_of_group(id).map(|partition| Self {
                number: partition.assignment,
                voters: partition.replicas.iter().map(|replica| replica.id).collect(),
                learners: Vec::new(),
                is_move: partition.moving.is_some(),
            }),
        }
    }

    fn members(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    fn is_reached(&self, membership: &Membership) -> bool {
        let equals = |ours: &[ReplicaId], theirs: &BTreeSet<ReplicaId>| {
            ours.len() == theirs.len() && ours.iter().all(|replica| theirs.contains(replica))
        };
        equals(&self.voters, &membership.voters) && equals(&self.learners, &membership.learners)
    }

    /// The next step towards the target. `None` if the target is reached or the leader must wait.
    fn next(&self, group: GroupView<'_>) -> Option<Next> {
        let GroupView { membership, removed, .. } = group;
        let is_outdated = self.number < membership.assignment;
        if membership.is_joint() || is_outdated {
            return None;
        }
        if self.is_reached(membership) {
            return self.is_move.then(|| match membership.assignment == self.number {
                true => Next::Report(MoveReport::Reached(self.number)),
                // Commit the target's number first, or a leader with an older image could still follow an older target.
                false => Next::Change(vec![MembershipStep::Confirm]),
            });
        }
        // A removed replica id can never rejoin, so a move reports it to get a new id. Outside of a move, a node gets a
        // new replica id only when its disk is replaced.
        if let Some(spent) = self.members().find(|replica| self.is_move && removed.contains(replica)) {
            return Some(Next::Report(MoveReport::Retired(spent)));
        }
        if let Some(missing) =
            self.members().find(|replica| !membership.contains(*replica) && !removed.contains(replica))
        {
            return Some(Next::Change(vec![MembershipStep::AddLearner(missing)]));
        }
        if let Some(extra) = membership.learners.iter().find(|replica| self.members().all(|kept| kept != **replica)) {
            return Some(Next::Change(vec![MembershipStep::Remove(*extra)]));
        }
        self.swap_voters(group)
    }

    fn swap_voters(&self, group: GroupView<'_>) -> Option<Next> {
        let GroupView { own, membership, has_caught_up, is_in_sync, is_responsive, is_lost, share_host, .. } = group;
        let is_ready = |replica: &ReplicaId| membership.learners.contains(replica) && has_caught_up(*replica);
        let mut promoted: Vec<ReplicaId> = self.voters.iter().copied().filter(is_ready).collect();
        // A leader cannot remove itself, so the learner on its host waits until another voter leads.
        let waits =
            |learner: &ReplicaId| share_host(*learner, own) && !self.voters.contains(&own) && self.voters.len() > 1;
        let is_in_the_way = promoted.iter().any(waits);
        promoted.retain(|learner| !waits(learner));
        let mut extra: Vec<ReplicaId> =
            membership.voters.iter().copied().filter(|voter| *voter != own && !self.voters.contains(voter)).collect();
        let is_displaced = |voter: ReplicaId| promoted.iter().any(|learner| share_host(*learner, voter));
        extra.sort_by_key(|voter| (!is_displaced(*voter), !is_lost(*voter), is_in_sync(*voter)));
        let least = self.voters.len().min(membership.voters.len());
        // Surplus voters stay while learners are catching up.
        let is_filled = self.voters.iter().all(|voter| membership.voters.contains(voter) || promoted.contains(voter));
        let surplus = membership.voters.len() + promoted.len() - least;
        let dropped = if is_filled { surplus } else { promoted.len() };
        if is_in_the_way || !self.voters.contains(&own) && dropped > extra.len() {
            let can_lead =
                |voter: &&ReplicaId| membership.voters.contains(voter) && is_in_sync(**voter) && is_responsive(**voter);
            if let Some(successor) = self.voters.iter().find(can_lead) {
                return Some(Next::HandOver(*successor));
            }
        }
        extra.truncate(dropped);
        // If the leader is the last voter to leave, the group briefly has one extra voter.
        promoted.truncate(REPLICAS_MAX + extra.len() - membership.voters.len());
        let voters = membership.voters.iter().filter(|voter| !extra.contains(voter)).chain(&promoted).copied();
        if promoted.is_empty() && extra.is_empty() || !majority_up(voters, |voter| voter == own || is_in_sync(voter)) {
            return None;
        }
        let drop = |voter: ReplicaId| match self.learners.contains(&voter) {
            true => MembershipStep::Demote(voter),
            false => MembershipStep::Remove(voter),
        };
        Some(Next::Change(
            promoted.into_iter().map(MembershipStep::Promote).chain(extra.into_iter().map(drop)).collect(),
        ))
    }
}

/// The replicas that must verify their segments before a voter with data is dropped: the remaining in-sync voters.
fn to_verify(group: GroupView<'_>, steps: &[MembershipStep]) -> Vec<ReplicaId> {
    let GroupView { own, membership, is_in_sync, is_lost, .. } = group;
    let is_dropped = |voter: &ReplicaId| steps.contains(&MembershipStep::Remove(*voter));
    if !membership.voters.iter().any(|voter| is_dropped(voter) && !is_lost(*voter)) {
        return Vec::new();
    }
    let promoted = membership.learners.iter().filter(|learner| steps.contains(&MembershipStep::Promote(**learner)));
    let staying =
        membership.voters.iter().filter(|voter| !is_dropped(voter) && (**voter == own || is_in_sync(**voter)));
    staying.chain(promoted).copied().collect()
}

/// Whether this replica leads a group that has not reached its target, or has to report that it has.
pub(super) fn has_changes_pending(image: &MetadataImage, id: GroupId, replica: &Replica) -> bool {
    let is_pending = |target: Target| target.is_move || !target.is_reached(replica.group.membership());
    replica.has_moved && replica.group.is_leader() && Target::of(image, id, replica).is_some_and(is_pending)
}

impl Leadership {
    /// Takes the next membership step in each led group whose target changed since creation. Called periodically.
    pub(crate) fn reconcile_memberships(&mut self, host: &mut Host<'_>, now: Now) {
        let led = host.replicas.active().filter(|(_, replica)| replica.has_moved && replica.is_serving());
        let (mut proposed, mut reports) = (0, Vec::new());
        for id in led.map(|(id, _)| *id).collect::<Vec<_>>() {
            match self.next_step(host, now, id) {
                Some((Next::Change(steps), number)) if proposed < CHANGES_MAX => {
                    proposed += usize::from(host.replicas.propose_change(id, &steps, number));
                }
                Some((Next::HandOver(successor), _)) => {
                    sometimes!(LeaderMovedAway);
                    assert!(
                        host.replicas.transfer_leader(id, successor),
                        "this replica leads, and the successor is another voter"
                    );
                }
                Some((Next::Report(report), _)) if reports.len() < REASSIGNMENTS_MAX => {
                    if let MoveReport::Retired(_) = report {
                        sometimes!(SpentReplicaReported);
                    }
                    reports.push((id, report));
                }
                Some(_) | None => {}
            }
        }
        host.cluster.controller_client_mut().report_moves(now.monotonic, ReportMoves(reports));
    }

    /// Promotes caught-up learners. Called in each turn of a group, before it applies: under load, a learner is caught
    /// up only briefly after each acknowledgement, which a periodic check would miss.
    pub(crate) fn promote_if_caught_up(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) {
        let Some(replica) = host.replicas.get(&id).filter(|replica| replica.has_moved && id != GroupId::METADATA)
        else {
            return;
        };
        if replica.group.membership().learners.iter().any(|learner| replica.group.has_caught_up(*learner))
            && let Some((Next::Change(steps), number)) = self.next_step(host, now, id)
            && matches!(steps[0], MembershipStep::Promote(_))
        {
            host.replicas.propose_change(id, &steps, number);
        }
    }

    /// The leader's next membership step, and the number of the target.
    fn next_step(&mut self, host: &mut Host<'_>, now: Now, id: GroupId) -> Option<(Next, AssignmentNumber)> {
        let replica = host.replicas.get(&id)?;
        let group = &replica.group;
        if replica.is_paused() || !replica.is_serving() || group.is_changing() || host.process.is_stopping() {
            return None;
        }
        let mut target = Target::of(host.cluster.image(), id, replica)?;
        if !target.voters.contains(&group.replica()) {
            // A node that is unfit to lead is the last choice for a successor.
            let ineligible = host.cluster.ineligible_leaders(host.replicas);
            target.voters.sort_by_key(|voter| replica.node_of(*voter).is_some_and(|node| ineligible.contains(&node)));
        }
        let is_in_sync = &|member| {
            replica.node_of(member).is_some_and(|node| host.network.is_up(node))
                && group.progress_of(member).is_some_and(|progress| is_within_lag(replica, progress.matched))
        };
        let is_responsive = &|member| group.progress_of(member).is_some_and(|progress| progress.recently_active);
        let is_lost = &|member| replica.node_of(member).is_none();
        let has_caught_up = &|member| group.has_caught_up(member);
        let share_host = &|one, other| {
            let nodes = replica.node_of(one).zip(replica.node_of(other));
            nodes.is_some_and(|(one, other)| host.cluster.image().share_host(one, other))
        };
        let (own, membership, removed) = (group.replica(), group.membership(), group.removed());
        let view =
            GroupView { own, membership, removed, has_caught_up, is_in_sync, is_responsive, is_lost, share_host };
        let next = match target.next(view)? {
            // Reporting makes the old replicas get deleted, so the voters must first know that the membership change is
            // committed. Any later entry tells them, so propose one if none is in flight.
            Next::Report(_) if !group.is_membership_known() => {
                (group.commit_index() == group.last_index()).then(|| Next::Change(vec![MembershipStep::Confirm]))?
            }
            next => next,
        };
        if let Next::Change(steps) = &next
            && target.is_move
            && replica.partition().is_some()
        {
            let staying = to_verify(view, steps);
            if !staying.is_empty()
                && !host.storage.verifications_mut().are_verified(now.monotonic, (id, own), target.number, &staying)
            {
                return None;
            }
        }
        Some((next, target.number))
    }
}

#[cfg(test)]
mod tests;
