//! Restores replicas that Raft cannot bring up to date: snapshots, lost entries, quarantine, divergence, lost disks.
//!
//! [`Repair`] owns the progress of that work. [`Replicas`] carries out each change to a Raft group.
//! Invariant: every suspended replica has a snapshot, a rebuild or a removal under way.

mod divergence;
mod lost_entries;
mod previous_incarnation;
mod quarantine;
mod transfer;

use slog::Logger;

pub(crate) use self::divergence::partition_of;
use self::{
    divergence::Divergences, lost_entries::Repairs, previous_incarnation::Leftovers, quarantine::Quarantines,
    transfer::Transfers,
};
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    ids::{GroupId, OperationId},
    io::{DiskResult, Effects, Exit, OperationIds},
    network::Network,
    process::Process,
    replicas::Replicas,
    storage::Storage,
    time::{Monotonic, Now, earliest},
    waits::Waits,
};

#[derive(Debug, Default)]
pub struct Repair {
    transfers: Transfers,
    repairs: Repairs,
    quarantines: Quarantines,
    divergences: Divergences,
    leftovers: Leftovers,
    /// See [`Self::take_stopped`].
    stopped: Vec<GroupId>,
}

/// The parts of the node that [`Repair`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) ids: &'a mut OperationIds,
    pub(crate) waits: &'a mut Waits,
    pub(crate) network: &'a mut Network,
    pub(crate) process: &'a mut Process,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) storage: &'a mut Storage,
    pub(crate) cluster: &'a mut Cluster,
}

impl Repair {
    pub(crate) fn on_quarantine_read(&mut self, operation: OperationId, result: &DiskResult) {
        self.quarantines.handle(operation, result);
    }

    pub(crate) fn on_diverged_files_result(&mut self, now: Now, result: &DiskResult) -> Result<(), Exit> {
        self.divergences.files.handle(now.monotonic, result)
    }

    pub(crate) fn poll(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        self.advance_divergences(host, now, effects);
        self.advance_entry_repairs(host, now);
        self.advance_receivers(host, now);
        self.send_snapshot_responses(host, now);
    }

    pub(crate) fn next_deadline(&self, replicas: &Replicas, storage: &Storage) -> Option<Monotonic> {
        earliest(self.transfers.next_deadline(storage.moves()), self.entry_repair_deadline(replicas))
    }

    /// The replicas that were permanently paused since the last call. The broker fails the requests that wait for them.
    pub(crate) fn take_stopped(&mut self) -> Vec<GroupId> {
        self.stopped.iter().for_each(|id| self.transfers.forget(*id));
        std::mem::take(&mut self.stopped)
    }

    pub(crate) fn forget(&mut self, id: GroupId) {
        self.transfers.forget(id);
        self.repairs.forget(id);
        self.quarantines.forget(id);
        self.divergences.forget(id);
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        assert!(self.stopped.is_empty(), "the requests of stopped replicas fail within the turn");
        for (id, replica) in replicas.iter() {
            let is_replaced = self.is_switching(*id) || self.is_quarantine_pending(*id);
            assert!(
                !replica.suspended || is_replaced || replica.has_diverged,
                "group {id} is suspended only for a snapshot or a divergence"
            );
            assert!(
                replica.suspended || !self.is_switching(*id),
                "group {id} is suspended while it installs a snapshot"
            );
            assert_eq!(
                replica.has_diverged,
                self.divergences.leaving.contains_key(id),
                "group {id} is being discarded exactly if it has diverged"
            );
        }
    }

    pub(crate) fn divergences(&self) -> &Divergences {
        &self.divergences
    }

    pub(crate) fn repairs(&self) -> &Repairs {
        &self.repairs
    }
}
