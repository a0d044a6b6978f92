//! A requested stop: leaderships are handed over first, so that clients wait for a moment instead of an election. One last
//! checkpoint follows, for the next start to have little to read. What others lead and write meanwhile holds nothing up.

use std::{collections::BTreeSet, time::Duration};

use slog::info;

use super::{Broker, Replica, leadership::takes_over};
use crate::{
    ids::{CheckpointNumber, GroupId, NodeId},
    io::Exit,
    limits::ELECTION_TICKS,
    metadata::Node,
    replication::group::ReplicaProgress,
    time::{Monotonic, Now},
};

/// A shutdown that cannot hand everything over within this time ends all the same: nothing is lost by it.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Shutdown {
    give_up: Option<Monotonic>,
    /// Nothing was led for a moment, and the end follows this checkpoint. What others hand over from then on is not handed
    /// back.
    last_checkpoint: Option<CheckpointNumber>,
}

impl Shutdown {
    pub(super) fn has_begun(&self) -> bool {
        self.give_up.is_some()
    }
}

impl Broker {
    pub(super) fn begin_shutdown(&mut self, now: Now) {
        if self.shutdown.give_up.is_none() {
            info!(self.logger, "stopping");
            self.shutdown.give_up = Some(now.monotonic + HAND_OVER_MAX);
            self.stop_serving_as_follower();
            // What was offered before, because the disk was full, and not taken is offered once more.
            self.replicas.values_mut().for_each(|replica| replica.handing_over = false);
            self.hand_over(|_, _| true, |_| true);
        }
    }

    /// Called every turn; asks where somebody is able to take over now, and ends once nothing is led.
    pub(super) fn advance_shutdown(&mut self, now: Now) {
        let Some(give_up) = self.shutdown.give_up else { return };
        if self.shutdown.last_checkpoint.is_none() && !self.hand_over(|_, _| true, |_| true) {
            self.shutdown.last_checkpoint = Some(self.begin_last_checkpoint(now));
        }
        let is_over = self.shutdown.last_checkpoint.is_some_and(|last| self.checkpoints.newest() >= Some(last));
        if is_over || now.monotonic >= give_up {
            self.exit.get_or_insert(Exit::Stopped);
        }
    }

    /// Each partition is offered once to whoever has most of it and room for more.
    pub(super) fn hand_over_partitions(&mut self, led_before: Monotonic) {
        let has_led = |replica: &Replica| replica.led_since.is_some_and(|since| since <= led_before);
        let others: BTreeSet<NodeId> = self.other_nodes().filter(|node| !self.is_full(*node)).collect();
        if !others.is_empty() {
            self.hand_over(
                |group, replica| group != GroupId::METADATA && has_led(replica),
                |node| others.contains(&node),
            );
        }
    }

    /// Called periodically. A node in maintenance leads only what no other node can lead.
    pub(super) fn hand_over_for_maintenance(&mut self) {
        if self.image.node(self.config.node).is_some_and(Node::is_in_maintenance) {
            // An offer that was not taken is made again. A transfer under way lasts an election timeout at most.
            if self.schedule.ticks().is_multiple_of(2 * ELECTION_TICKS as u64) {
                self.replicas.values_mut().for_each(|replica| replica.handing_over = false);
            }
            let unfit = self.unfit_leaders();
            self.hand_over(|_, _| true, |node| !unfit.contains(&node));
        }
    }

    /// Whether anything of these is still led that one of those nodes could lead.
    fn hand_over(&mut self, is_meant: impl Fn(GroupId, &Replica) -> bool, is_able: impl Fn(NodeId) -> bool) -> bool {
        let mut leads = false;
        for (id, replica) in &mut self.replicas {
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
                        && replica.node_of(member.replica).is_some_and(|node| self.peers.is_up(node) && is_able(node))
                })
                .collect();
            leads |= !candidates.is_empty();
            let ready = candidates.into_iter().filter(|member| takes_over(replica, member));
            // One that is held before an entry has everything, perhaps, and answers nothing.
            if let Some(best) = ready.max_by_key(|member| (member.recently_active, member.matched))
                && !replica.handing_over
            {
                replica.handing_over = true;
                // A refusal means that this replica stopped leading meanwhile.
                let _ = replica.group.transfer_leader(best.replica);
                self.schedule.mark(*id);
            }
        }
        leads
    }
}
