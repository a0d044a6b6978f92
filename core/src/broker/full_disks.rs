//! Which nodes have room for what producers send.
//!
//! A leader that goes on while the disks of its followers are full gets batches into its log that nobody else takes. They
//! cannot be committed, and nothing behind them can: not even what would delete records and make room. So a node tells
//! the others when its disk is full, leaders refuse batches while a majority has no room, and followers have a reserve for
//! what was on its way ([`Wal::takes_appends`](crate::log::wal::Wal::takes_appends)). If that did not do, the leader gives
//! way to a replica without those batches, if there is one that can be elected: of two voters there is none.
//!
//! Invariant: nothing here affects safety. What is believed of another node may be a moment old.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use slog::{info, warn};

use super::{Broker, Replica};
use crate::{
    codec::{CodecError, Decoder, Encode},
    ids::{GroupId, LogIndex, NodeId, ReplicaId},
    replication::{
        group::ReplicaProgress,
        peer::{ControlKind, Peers, campaign::majority_up},
    },
    time::{Monotonic, Now},
};

pub(super) const FULL_DISK: ControlKind = ControlKind(5);
/// Version of the messages.
const VERSION: u8 = 1;
/// A leader that can commit nothing for so long, because others have no room, gives way.
const STUCK_MAX: Duration = Duration::from_secs(2);
/// And leaves it to the others to campaign for so long.
const GIVES_WAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct FullDisks {
    /// Other nodes that said so.
    others: BTreeSet<NodeId>,
    /// What this node said last.
    own_is_full: bool,
}

/// A leader whose log does not get committed any further.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stuck {
    committed: LogIndex,
    since: Monotonic,
}

impl Broker {
    /// Tells the others when the disk is full, and when it is not any more.
    pub(super) fn tell_full_disk(&mut self, now: Now) {
        let is_full = self.has_full_disk();
        if self.full_disks.own_is_full != is_full {
            self.full_disks.own_is_full = is_full;
            let others: Vec<NodeId> = self.other_nodes().collect();
            for node in others {
                self.outbox.send(now, &mut self.peers, node, FULL_DISK, encode(is_full));
            }
        }
    }

    /// For a node that may have heard something else, or nothing.
    pub(super) fn tell_full_disk_to(&mut self, now: Now, node: NodeId) {
        let bytes = encode(self.full_disks.own_is_full);
        self.outbox.send(now, &mut self.peers, node, FULL_DISK, bytes);
    }

    pub(super) fn heard_full_disk(&mut self, from: NodeId, bytes: &[u8]) {
        match decode(bytes) {
            Ok(true) => {
                if self.full_disks.others.insert(from) {
                    info!(self.logger, "the disk of another node is full"; "node" => from.0);
                }
            }
            Ok(false) => {
                if self.full_disks.others.remove(&from) {
                    info!(self.logger, "the disk of another node has room again"; "node" => from.0);
                }
            }
            Err(error) => {
                warn!(self.logger, "malformed disk status message"; "from" => from.0, "reason" => %error);
            }
        }
    }

    pub(super) fn is_full(&self, node: NodeId) -> bool {
        if node == self.config.node { self.has_full_disk() } else { self.full_disks.others.contains(&node) }
    }

    /// The others of which that is known.
    pub(super) fn full_nodes(&self) -> BTreeSet<NodeId> {
        self.full_disks.others.clone()
    }

    /// Whether what this node proposes to a group finds a majority that writes it. Without full disks that is not asked:
    /// nodes that are down may be back in a moment.
    pub(super) fn majority_has_room(&self, replica: &Replica) -> bool {
        if self.full_disks.others.is_empty() && !self.has_full_disk() {
            return true;
        }
        let has_room = |member: ReplicaId| {
            replica.node_of(member).is_some_and(|node| self.peers.is_up(node) && !self.is_full(node))
        };
        let membership = replica.group.membership();
        majority_up(membership.voters.iter().copied(), has_room)
            && majority_up(membership.voters_outgoing.iter().copied(), has_room)
    }

    /// Leaders whose last batches find no majority with room give way to a replica that has none of them.
    pub(super) fn give_way(&mut self, now: Now) {
        let stuck: BTreeSet<GroupId> = self
            .schedule
            .active(&self.replicas)
            .filter(|(id, replica)| {
                **id != GroupId::METADATA
                    && replica.group.is_leader()
                    && replica.group.commit_index() < replica.group.last_index()
                    && !self.majority_has_room(replica)
            })
            .map(|(id, _)| *id)
            .collect();
        self.schedule.visit_active(&mut self.replicas, |id, replica| {
            if !stuck.contains(id) {
                replica.stuck = None;
                return false;
            }
            let committed = replica.group.commit_index();
            let stuck = replica.stuck.filter(|stuck| stuck.committed == committed);
            let stuck = *replica.stuck.insert(stuck.unwrap_or(Stuck { committed, since: now.monotonic }));
            if now.monotonic.since(stuck.since) >= STUCK_MAX
                && let Some(successor) = successor(&self.peers, replica)
            {
                info!(self.logger, "followers have no room for the last batches: transferring leadership";
                    "group" => id.0, "successor" => successor.0);
                replica.stuck = None;
                replica.campaigns_from = now.monotonic + GIVES_WAY;
                replica.group.yield_to(successor);
                return true;
            }
            false
        });
        // What they hold shall not keep others from producing.
        stuck.into_iter().for_each(|group| self.report_proposed(group));
    }
}

/// The voter with the longest log that a majority has no more than, and votes for.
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
        majority_up(membership.voters.iter().copied(), votes)
            && majority_up(membership.voters_outgoing.iter().copied(), votes)
    };
    others.iter().find(|member| is_electable(member)).map(|member| member.replica)
}

fn encode(is_full: bool) -> Bytes {
    let mut out = vec![VERSION];
    out.put_bool(is_full);
    out.into()
}

fn decode(bytes: &[u8]) -> Result<bool, CodecError> {
    let mut from = Decoder::new(bytes);
    from.version("a message about a full disk", VERSION)?;
    let is_full = from.bool()?;
    from.finish()?;
    Ok(is_full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_is_heard() {
        assert_eq!(encode(true), Bytes::from_static(&[1, 1]));
        assert_eq!((decode(&encode(true)), decode(&encode(false))), (Ok(true), Ok(false)));
        assert!(decode(&[1]).is_err() && decode(&[2, 0]).is_err() && decode(&[1, 0, 0]).is_err());
    }
}
