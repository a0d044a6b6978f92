//! Graceful shutdown. Leaderships are transferred first, so that clients need not wait for elections. A final
//! checkpoint follows, to speed up the next start. Writes from other leaders do not delay the shutdown.

use std::{collections::BTreeSet, time::Duration};

use super::{Host, Leadership};
use crate::{
    ids::{GroupId, NodeId},
    io::Exit,
    limits::ELECTION_TICKS,
    metadata::Node,
    replicas::{Replica, is_replicating},
    replication::group::ReplicaProgress,
    time::{Monotonic, Now},
};

/// The node exits after this long even if transfers are incomplete. This loses no data.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

impl Leadership {
    pub(crate) fn begin_shutdown(&mut self, host: &mut Host<'_>, now: Now) {
        host.process.begin_stop(now.monotonic + HAND_OVER_MAX);
        // Retry the transfers that were attempted earlier because of a full disk.
        self.handing_over.clear();
        self.hand_over(host, |_, _| true, |_| true);
    }

    /// Transfers leaderships to ready replicas, and exits after the final checkpoint. Called in every turn.
    pub(crate) fn advance_shutdown(&mut self, host: &mut Host<'_>, now: Now) {
        if !host.process.is_stopping() {
            return;
        }
        if self.last_checkpoint.is_none() && !self.hand_over(host, |_, _| true, |_| true) {
            self.last_checkpoint = Some(host.storage.begin_last_checkpoint(host.replicas, now));
        }
        let is_over = self.last_checkpoint.is_some_and(|last| host.storage.checkpoints().newest() >= Some(last));
        if is_over || host.process.is_stop_overdue(now.monotonic) {
            host.process.end(Exit::Stopped);
        }
    }

    /// Tries once to transfer each partition that this node has led since before `led_before`. The target is the most
    /// up-to-date replica with disk space.
    pub(super) fn hand_over_partitions(&mut self, host: &mut Host<'_>, led_before: Monotonic) {
        let has_led = |replica: &Replica| replica.led_since.is_some_and(|since| since <= led_before);
        let others: BTreeSet<NodeId> = host.network.others().filter(|node| !host.replicas.is_full(*node)).collect();
        if !others.is_empty() {
            self.hand_over(
                host,
                |group, replica| group != GroupId::METADATA && has_led(replica),
                |node| others.contains(&node),
            );
        }
    }

    /// In maintenance, transfers every leadership that another node can take. Called periodically.
    pub(crate) fn hand_over_for_maintenance(&mut self, host: &mut Host<'_>) {
        if host.cluster.image().node(host.config.node).is_some_and(Node::is_in_maintenance) {
            // Retry failed transfers. A transfer lasts at most one election timeout.
            if host.replicas.schedule().ticks().is_multiple_of(2 * ELECTION_TICKS as u64) {
                self.handing_over.clear();
            }
            let ineligible = host.cluster.ineligible_leaders(host.replicas);
            self.hand_over(host, |_, _| true, |node| !ineligible.contains(&node));
        }
    }

    /// Transfers leadership of the groups that match `is_selected` to nodes that match `is_eligible`. Returns whether
    /// any transferable group is still led here.
    pub(super) fn hand_over(
        &mut self,
        host: &mut Host<'_>,
        is_selected: impl Fn(GroupId, &Replica) -> bool,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> bool {
        let (mut leads, mut transfers) = (false, Vec::new());
        for (id, replica) in host.replicas.iter() {
            if !is_selected(*id, replica) || !replica.group.is_leader() {
                continue;
            }
            let own = replica.group.replica();
            let candidates: Vec<ReplicaProgress> = replica
                .group
                .progress()
                .into_iter()
                .filter(|member| {
                    member.replica != own
                        && replica.group.membership().is_voter(member.replica)
                        && replica
                            .node_of(member.replica)
                            .is_some_and(|node| host.network.is_up(node) && is_eligible(node))
                })
                .collect();
            leads |= !candidates.is_empty();
            let ready = candidates.into_iter().filter(|member| is_replicating(replica, member));
            // Prefer responsive members: a quarantined replica may have the whole log but never responds.
            if let Some(best) = ready.max_by_key(|member| (member.recently_active, member.matched))
                && self.handing_over.insert(*id)
            {
                transfers.push((*id, best.replica));
            }
        }
        for (id, successor) in transfers {
            host.replicas.transfer_leader(id, successor);
        }
        leads
    }
}
