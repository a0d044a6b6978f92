//! Passes the orders of share groups' coordinators out, and the partitions' confirmations back in.

use super::{Coordinators, Host};
use crate::{
    coordinator::{
        group::{
            commands::{Action, GroupCommand, ShareChange},
            names::GroupName,
            share::{Confirmation, Order},
            state::GroupsState,
        },
        runtime::Caller,
    },
    ids::GroupId,
    time::Now,
};

impl Coordinators {
    /// The orders that the last poll has made, each with its coordinator's Raft group.
    pub(crate) fn take_share_orders(&mut self) -> Vec<(GroupId, Order)> {
        std::mem::take(&mut self.share_orders)
    }

    pub(super) fn collect_share_orders(&mut self, host: &mut Host<'_>, now: Now) {
        for partition in self.runtime.led_partitions().collect::<Vec<_>>() {
            let Some(leader) = self.runtime.leader::<GroupsState>(partition) else { continue };
            self.share_orders.extend(leader.take_orders().into_iter().map(|order| (partition, order)));
            if leader.take_needs_current_image() {
                let version = host.cluster.image().version();
                // This starts a linearizable read.
                host.cluster.controller_client_mut().is_current(version, now.monotonic);
            }
        }
    }

    /// Records the confirmations that change something. If this node no longer leads, the next leader orders again.
    pub(crate) fn confirm_share_orders(
        &mut self,
        host: &mut Host<'_>,
        (partition, group): (GroupId, GroupName),
        mut confirmations: Vec<Confirmation>,
    ) {
        let known = host.replicas.coordinator::<GroupsState>(partition).filter(|_| self.runtime.leads(partition));
        let known = known.and_then(|groups| groups.get(&group)?.share());
        confirmations.retain(|confirmation| known.is_some_and(|known| known.awaits(*confirmation)));
        if !confirmations.is_empty() {
            let command =
                GroupCommand { group, user: None, action: Action::Share(ShareChange::Confirm(confirmations)) };
            self.submit::<GroupsState>(host, partition, &command, Caller::Nobody);
        }
    }
}
