//! Ends an incarnation that has lost acknowledgements, and removes the files of previous ones.
//!
//! Invariant: a file in `previous/` stays while it may be the last copy. A partition's files go when a leader contacts the
//! new replica, which proves a majority without the old one. The rest goes when all replicas of this node vote again.

use std::collections::{BTreeSet, VecDeque};

use slog::{info, warn};

use super::{Broker, Replica};
use crate::{
    ids::{GroupId, OperationId},
    io::{DiskAction, DiskError, DiskOperation, DiskOutput, Effects, Exit, OperationIds, PreviousFiles},
    log::identity::DirectoryState,
    startup::{cluster_goes_on, goes_on_without},
};

/// Removals in `previous/`, one at a time.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// Groups whose removal this process has queued.
    groups: BTreeSet<GroupId>,
    queue: VecDeque<PreviousFiles>,
    /// For the head of the queue.
    operation: Option<OperationId>,
}

impl Leftovers {
    pub(super) fn remove_group(&mut self, group: GroupId) {
        if group != GroupId::METADATA && self.groups.insert(group) {
            self.queue.push_back(PreviousFiles::RemoveGroup(group));
        }
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if let (None, Some(action)) = (self.operation, self.queue.front()) {
            let id = *self.operation.insert(ids.next_id());
            effects.disk.push(DiskOperation { id, action: DiskAction::Previous(*action) });
        }
    }
}

impl Broker {
    /// Records at once if a new replica has no majority elsewhere.
    pub(super) fn note_if_needed(&mut self, id: GroupId) {
        let replica = &self.replicas[&id];
        if !goes_on_without(replica.group.membership(), replica.group.replica()) && !self.identity.is_needed {
            self.identity.is_needed = true;
            self.keeper.set_needed(true);
        }
    }

    /// Returns false if the operation is no removal in `previous/`.
    pub(super) fn finish_leftover_removal(
        &mut self,
        operation: OperationId,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<bool, Exit> {
        if self.leftovers.operation.take_if(|own| *own == operation).is_none() {
            return Ok(false);
        }
        if let Err(error) = *result {
            return Err(Exit::DiskFailed { operation: "removal", file: PreviousFiles::PATH.to_owned(), error });
        }
        if self.leftovers.queue.pop_front() == Some(PreviousFiles::RemoveAll) {
            sometimes!(LeftoversRemoved);
            info!(self.logger, "removed the files of the previous incarnation");
            self.leftovers = Leftovers::default();
            self.identity.has_previous_files = false;
            self.keeper.forget_previous_files();
        }
        Ok(true)
    }

    /// Called periodically.
    pub(super) fn remove_leftovers_if_refilled(&mut self) {
        if self.identity.has_previous_files && self.leftovers.queue.is_empty() && self.is_filled() {
            info!(self.logger, "all replicas have caught up: removing the files of the previous incarnation");
            self.leftovers.queue.push_back(PreviousFiles::RemoveAll);
        }
    }

    fn is_filled(&self) -> bool {
        let is_member = |group: &GroupId| {
            let replica = self.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().contains(replica.group.replica()))
        };
        let votes = |group: &GroupId| {
            let replica = self.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().voters.contains(&replica.group.replica()))
        };
        let mut own = self.image.partitions().filter(|partition| partition.is_on(self.config.node));
        // The old files may be among the last copies of a partition that was moving away.
        let mut moves = self.moving_partitions().filter_map(|partition| partition.moving.as_ref());
        self.controller_client.is_registered()
            && is_member(&GroupId::METADATA)
            && !moves.any(|moving| moving.from.contains(&self.config.node))
            && own.all(|partition| votes(&partition.group))
    }

    /// Whether somebody else has what lies here, for the start that has to know it without being able to read.
    pub(super) fn know_if_needed(&mut self) {
        let goes_on = |replica: &Replica| goes_on_without(replica.group.membership(), replica.group.replica());
        // The membership of a group changes only while it is active.
        let may_be_needed =
            self.identity.is_needed || !self.schedule.active(&self.replicas).all(|(_, replica)| goes_on(replica));
        let is_needed = may_be_needed && !self.replicas.values().all(goes_on);
        if is_needed != self.identity.is_needed {
            self.identity.is_needed = is_needed;
            self.keeper.set_needed(is_needed);
        }
    }

    /// It is certain that the disk lost something that this node had promised: the process ends, once the next start
    /// can know that.
    pub(super) fn lose_trust(&mut self, reason: String) {
        if self.distrusted.is_some() {
            return;
        }
        self.know_if_needed();
        let (trust, next) = if cluster_goes_on(&self.config) && !self.identity.is_needed {
            (DirectoryState::AcksLost, "the next start goes on as with an empty disk, and the other nodes fill it")
        } else {
            (
                DirectoryState::NeedsOperator,
                "no majority of other replicas has all that lies here, so that this takes a decision",
            )
        };
        self.keeper.set_trust(trust);
        warn!(self.logger, "this node must not continue under its directory id"; "reason" => &reason);
        self.distrusted = Some(Exit::Refused(format!("{reason}; {next}")));
    }

    /// Whether this node has to end, and does nothing else any more.
    pub(super) fn ends_distrusted(&mut self, effects: &mut Effects) -> bool {
        let Some(exit) = &self.distrusted else { return false };
        self.keeper.poll(effects, &mut self.ids);
        if self.keeper.is_durable() {
            self.exit.get_or_insert(exit.clone());
        }
        true
    }
}
