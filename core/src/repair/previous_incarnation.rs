//! Stops a node whose disk has lost acknowledged writes, and removes the files of its previous incarnations.
//!
//! Invariant: a file in `previous/` is kept while it may be the last copy. A partition's files are deleted once a
//! leader contacts the new replica, which proves that the group has a majority without the old replica. The remaining
//! files are deleted once all local replicas vote again, or have all been contacted while the disk is short of room.

use std::collections::{BTreeSet, VecDeque};

use slog::{info, warn};

use super::{Host, Repair};
use crate::{
    ids::{GroupId, OperationId},
    io::{DiskAction, DiskOperation, DiskResult, DiskSpace, Effects, Exit, Issuer, OperationIds, PreviousFiles},
    log::identity::DirectoryState,
    process::cluster_survives_loss,
    replicas::{Replica, has_majority_without},
    replication::peer::Rejection,
};

/// Removals in `previous/`, one at a time.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// Groups whose removal this process has queued.
    groups: BTreeSet<GroupId>,
    queue: VecDeque<PreviousFiles>,
    /// The pending disk operation for the head of the queue.
    operation: Option<OperationId>,
}

impl Repair {
    /// Completes a removal in `previous/`.
    pub(crate) fn finish_leftover_removal(&mut self, host: &mut Host<'_>, result: &DiskResult) -> Result<(), Exit> {
        self.leftovers.operation = None;
        if let Err(error) = *result {
            return Err(Exit::DiskFailed { operation: "removal", file: PreviousFiles::PATH.to_owned(), error });
        }
        if self.leftovers.queue.pop_front() == Some(PreviousFiles::RemoveAll) {
            sometimes!(LeftoversRemoved);
            info!(host.logger, "removed the files of the previous incarnation");
            self.leftovers = Leftovers::default();
            host.process.forget_previous_files();
        }
        Ok(())
    }

    /// Deletes `previous/` once all local replicas have caught up. Called periodically.
    pub(crate) fn remove_leftovers_if_refilled(&mut self, host: &mut Host<'_>) {
        if host.process.identity().has_previous_files && self.leftovers.queue.is_empty() && self.is_filled(host) {
            info!(host.logger, "all replicas are replaced: removing the files of the previous incarnation");
            self.leftovers.queue.push_back(PreviousFiles::RemoveAll);
        }
    }

    fn is_filled(&self, host: &Host<'_>) -> bool {
        let is_member = |group: &GroupId| {
            let replica = host.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().contains(replica.group.replica()))
        };
        let votes = |group: &GroupId| {
            let replica = host.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().voters.contains(&replica.group.replica()))
        };
        // Kept WAL files hold most records, and must make room for the new replicas.
        let is_short = host.storage.disk_space().is_some_and(DiskSpace::is_short);
        let is_replaced = |group: &GroupId| votes(group) || is_short && self.leftovers.groups.contains(group);
        let mut own = host.cluster.image().partitions().filter(|partition| partition.is_on(host.config.node));
        // The old files may be among the last copies of a partition that was moving away.
        let mut moves = host.cluster.moving_partitions().filter_map(|partition| partition.moving.as_ref());
        host.cluster.controller_client().is_registered()
            && is_member(&GroupId::METADATA)
            && !moves.any(|moving| moving.from.contains(&host.config.node))
            && own.all(|partition| is_replaced(&partition.group))
    }

    /// Records in the identity file whether some group has no majority without this node. Start-up uses that flag if
    /// the WAL is unreadable.
    pub(crate) fn update_needed(&mut self, host: &mut Host<'_>) {
        let keeps_quorum =
            |replica: &Replica| has_majority_without(replica.group.membership(), replica.group.replica());
        // Check the active groups first, to avoid a full scan: the membership of a hibernating group cannot change.
        let may_be_needed =
            host.process.identity().is_needed || !host.replicas.active().all(|(_, replica)| keeps_quorum(replica));
        let is_needed = may_be_needed && !host.replicas.values().all(keeps_quorum);
        host.process.set_needed(is_needed);
    }

    /// Handles proof that the disk lost votes or acknowledgements: records it in the identity file, then exits.
    pub(crate) fn on_acks_lost(&mut self, host: &mut Host<'_>, proof: &Rejection) {
        if host.process.is_halted() {
            return;
        }
        let reason = format!("{proof}: this disk lost what it had made durable, so this node must not vote as itself");
        self.update_needed(host);
        let (trust, next) = if cluster_survives_loss(host.config) && !host.process.identity().is_needed {
            (DirectoryState::AcksLost, "the next start goes on as with an empty disk, and the other nodes fill it")
        } else {
            (
                DirectoryState::NeedsOperator,
                "no majority of other replicas has all that lies here, so that this takes a decision",
            )
        };
        host.process.keeper_mut().set_trust(trust);
        warn!(host.logger, "this node must not continue under its directory id"; "reason" => &reason);
        host.process.halt(Exit::Refused(format!("{reason}; {next}")));
    }

    pub(crate) fn remove_leftovers_of(&mut self, group: GroupId) {
        if group != GroupId::METADATA && self.leftovers.groups.insert(group) {
            self.leftovers.queue.push_back(PreviousFiles::RemoveGroup(group));
        }
    }

    pub(crate) fn poll_leftovers(&mut self, ids: &mut OperationIds, effects: &mut Effects) {
        if let (None, Some(action)) = (self.leftovers.operation, self.leftovers.queue.front()) {
            let id = *self.leftovers.operation.insert(ids.next_id(Issuer::PreviousFiles));
            effects.disk.push(DiskOperation { id, action: DiskAction::Previous(*action) });
        }
    }
}
