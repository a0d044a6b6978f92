//! Decides whether a rollout may go on from this node to the next one.
//!
//! Invariant: a node becomes ready only when each group that needs its vote can count on it. So while all are ready,
//! any one can stop or lose its disk. No node waits for another's readiness, so a cold start cannot deadlock.

use std::cell::Cell;

use super::Assignment;
use crate::{
    broker::Broker,
    cluster::Admission,
    ids::{GroupId, NodeId},
    metadata::NodeIntent,
    replicas::{Replica, is_quorum},
};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    #[error("the node is starting; a new cluster forms when all its nodes run, and the log names the missing ones")]
    Starting,
    #[error("the node is stopping")]
    Stopping,
    #[error("the node does not reach the controller: a majority of the voters must run")]
    NoController,
    #[error("the disk is full, so the replicas on this node take no records")]
    DiskFull,
    #[error("node {0} is down and its replicas are still being replaced: `kauri balance` shows the progress")]
    Replacing(NodeId),
    #[error(
        "{count} partitions are not in sync yet, such as {example}: run `kauri doctor` if the number does not fall"
    )]
    NotInSync { count: usize, example: String },
}

impl NotReady {
    /// Whether clients can use the node although it is not ready.
    pub fn serves_clients(&self) -> bool {
        !matches!(self, Self::Starting | Self::Stopping | Self::NoController)
    }
}

/// One group's contribution to this node's readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupReadiness {
    /// The leader counts the replica as an in-sync voter, or does not need it.
    Confirmed,
    /// The group has no majority because other nodes are down, which does not make this node unready.
    Stopped,
    /// An election, a creation or a membership change is under way.
    Unconfirmed,
    Behind,
}

/// The state that readiness checks keep between calls.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// All groups were confirmed at one check, and no later check has failed. The node then stays ready while a group
    /// is unconfirmed: otherwise each election and each new topic would make all nodes unready.
    is_confirmed: Cell<bool>,
}

impl Readiness {
    /// Checks whether the node is ready. Visits every partition of the cluster.
    pub(crate) fn check(&self, broker: &Broker) -> Result<(), NotReady> {
        let (was_confirmed, image) = (self.is_confirmed.take(), broker.cluster.image());
        check_node(broker)?;
        // This node may replace a lost disk or machine, so it is not ready until the lost node's replicas have moved.
        let may_be_successor =
            !was_confirmed && broker.cluster.joining().admission(&broker.config) != Admission::Formation;
        let mut leaving = image.nodes().filter(|node| may_be_successor && node.intent == NodeIntent::Leaving);
        if let Some(node) = leaving.find(|node| !broker.network.is_up(node.id)) {
            return Err(NotReady::Replacing(node.id));
        }
        let partitions = image.partitions().filter(|it| it.is_on(broker.config.node) || it.moving.is_some());
        let (mut waiting, mut has_stopped) = (Vec::new(), false);
        for assignment in partitions.map(Assignment::of_partition).chain([Assignment::of_metadata(image)]) {
            match group_readiness(broker, &assignment, may_be_successor) {
                GroupReadiness::Confirmed => {}
                GroupReadiness::Stopped => has_stopped = true,
                GroupReadiness::Unconfirmed if was_confirmed => {}
                GroupReadiness::Unconfirmed | GroupReadiness::Behind => waiting.push(assignment.group),
            }
        }
        if let Some(group) = waiting.first() {
            let name = image.topic_of_group(*group).map(|(topic, index)| format!("{}-{index}", topic.name));
            // With security on, hide the topic name: ACLs protect it, and the readiness probe needs no login.
            let example = name.filter(|_| broker.config.security.is_none()).unwrap_or_else(|| format!("group {group}"));
            return Err(NotReady::NotInSync { count: waiting.len(), example });
        }
        self.is_confirmed.set(was_confirmed || !has_stopped);
        Ok(())
    }
}

fn check_node(broker: &Broker) -> Result<(), NotReady> {
    if broker.process.is_stopping() {
        Err(NotReady::Stopping)
    } else if !broker.accepts_requests() {
        Err(NotReady::Starting)
    } else if !broker.cluster.controller_client().is_registered()
        || !broker.cluster.is_served(&broker.network, &broker.replicas, GroupId::METADATA)
        || !broker.cluster.image().is_live(broker.config.node)
    {
        Err(NotReady::NoController)
    } else if broker.replicas.has_full_disk() {
        Err(NotReady::DiskFull)
    } else {
        Ok(())
    }
}

fn group_readiness(broker: &Broker, assignment: &Assignment, may_be_successor: bool) -> GroupReadiness {
    let (id, node) = (assignment.group, broker.config.node);
    let own = assignment.replicas.iter().find(|replica| replica.node == node).map(|replica| replica.id);
    let replica = broker.replicas.get(&id).filter(|replica| Some(replica.group.replica()) == own);
    let voter = replica.filter(|replica| replica.group.membership().is_voter(replica.group.replica()));
    let leader = broker.cluster.leaders().leader(id).filter(|leader| broker.network.is_up(leader.node));
    let is_required = assignment.required.contains(&node);
    let is_announced = leader.zip(own).is_some_and(|(leader, own)| leader.voters.contains(&own));

    if !is_required && !is_announced {
        let has_lost_voter = leader.is_some_and(|leader| leader.voters.iter().any(|voter| assignment.is_lost(*voter)));
        match leader {
            // A move brings this replica in place of the lost one, whose node may have left the cluster by now.
            Some(_) if has_lost_voter && own.is_some() && assignment.required.is_empty() => {
                return GroupReadiness::Behind;
            }
            Some(_) if has_lost_voter && may_be_successor => return GroupReadiness::Unconfirmed,
            Some(_) => return GroupReadiness::Confirmed,
            None if own.is_none() && !may_be_successor => return GroupReadiness::Confirmed,
            None => {}
        }
    }
    let Some(voter) = voter else {
        let is_being_created =
            broker.cluster.image().partition_of_group(id).is_some_and(|partition| !partition.has_moved());
        return if is_required && !is_announced && !is_being_created {
            GroupReadiness::Behind
        } else {
            GroupReadiness::Unconfirmed
        };
    };
    if voter.is_paused() || voter.group.is_faulty() || broker.repair.is_receiving(id) {
        return GroupReadiness::Behind;
    }
    let group = &voter.group;
    match leader.filter(|leader| leader.term >= group.term()) {
        None if lacks_nodes(broker, voter) => GroupReadiness::Stopped,
        Some(leader) if is_announced && !group.membership().is_joint() => {
            if !leader.in_sync.contains(&node) {
                GroupReadiness::Behind
            } else if leader.term == group.term()
                && group.commit_is_current_term()
                && (group.is_leader() || group.is_history_confirmed())
            {
                GroupReadiness::Confirmed
            } else {
                // A new leader only assumes that replicas are in sync, so wait for a committed entry of its term.
                GroupReadiness::Unconfirmed
            }
        }
        Some(_) | None => GroupReadiness::Unconfirmed,
    }
}

/// Whether so many voters are down that the group cannot elect a leader. A voter counts as down only if the metadata
/// says so too, because a node that has just started may not be connected yet.
fn lacks_nodes(broker: &Broker, replica: &Replica) -> bool {
    let may_run = |node| broker.cluster.image().is_live(node) || broker.network.is_up(node);
    !is_quorum(replica.group.membership(), |voter| replica.node_of(voter).is_none_or(may_run))
}
