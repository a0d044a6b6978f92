//! A requested stop: leaderships are handed over first, so that clients wait for a moment instead of an election. One last
//! checkpoint follows, for the next start to have little to read. What others lead and write meanwhile holds nothing up.

use std::{collections::BTreeSet, time::Duration};

use super::{Host, Leadership};
use crate::{
    ids::{GroupId, NodeId},
    io::Exit,
    limits::ELECTION_TICKS,
    metadata::Node,
    replicas::{Replica, takes_over},
    replication::group::ReplicaProgress,
    time::{Monotonic, Now},
};

/// A shutdown that cannot hand everything over within this time ends all the same: nothing is lost by it.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

impl Leadership {
    pub(crate) fn begin_shutdown(&mut self, host: &mut Host<'_>, now: Now) {
        host.process.begin_stop(now.monotonic + HAND_OVER_MAX);
        // What was offered before, because the disk was full, and not taken is offered once more.
        self.handing_over.clear();
        self.hand_over(host, |_, _| true, |_| true);
    }

    /// Called every turn; asks where somebody is able to take over now, and ends once nothing is led.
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

    /// Each partition is offered once to whoever has most of it and room for more.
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

    /// Called periodically. A node in maintenance leads only what no other node can lead.
    pub(crate) fn hand_over_for_maintenance(&mut self, host: &mut Host<'_>) {
        if host.cluster.image().node(host.config.node).is_some_and(Node::is_in_maintenance) {
            // An offer that was not taken is made again. A transfer under way lasts an election timeout at most.
            if host.replicas.schedule().ticks().is_multiple_of(2 * ELECTION_TICKS as u64) {
                self.handing_over.clear();
            }
            let unfit = host.cluster.unfit_leaders(host.replicas);
            self.hand_over(host, |_, _| true, |node| !unfit.contains(&node));
        }
    }

    /// Whether anything of these is still led that one of those nodes could lead.
    fn hand_over(
        &mut self,
        host: &mut Host<'_>,
        is_meant: impl Fn(GroupId, &Replica) -> bool,
        is_able: impl Fn(NodeId) -> bool,
    ) -> bool {
        let (mut leads, mut transfers) = (false, Vec::new());
        for (id, replica) in host.replicas.iter() {
            if !is_meant(*id, replica) || !replica.group.is_leader() {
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
                        && replica.node_of(member.replica).is_some_and(|node| host.network.is_up(node) && is_able(node))
                })
                .collect();
            leads |= !candidates.is_empty();
            let ready = candidates.into_iter().filter(|member| takes_over(replica, member));
            // One that is held before an entry has everything, perhaps, and answers nothing.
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
