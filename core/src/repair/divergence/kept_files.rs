//! The `diverged/` directory, which preserves the files of discarded replicas.
//!
//! Invariant: a replica counts as preserved only when its segments and its [`FileName::Diverged`] are durable there.
//! Nothing here deletes a file. The files are the only record of a divergence, so deleting them clears the alert.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::{
    ids::OperationId,
    io::{
        Directory, DiscardedReplica, DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, Exit,
        FileName, Issuer, OperationIds, PreviousFiles,
    },
    time::Monotonic,
};

/// How often to list `diverged/` while it is not empty, and to retry a write on a full disk.
const PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(in crate::repair) struct KeptFiles {
    /// The replicas in the directory; `None` before the first listing.
    kept: Option<Vec<DiscardedReplica>>,
    /// The replica whose files are being preserved, and the remaining disk actions.
    keeping: Option<(DiscardedReplica, VecDeque<DiskAction>)>,
    operation: Option<OperationId>,
    list_at: Monotonic,
    retry_at: Monotonic,
}

impl KeptFiles {
    pub(super) fn list(&self) -> &[DiscardedReplica] {
        self.kept.as_deref().unwrap_or_default()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.keeping.is_none() && self.operation.is_none()
    }

    /// Starts preserving a replica whose segments are flushed. Must be called only while idle.
    pub(super) fn keep(&mut self, given_up: DiscardedReplica, rest: Bytes) {
        let file = FileName::Diverged(given_up);
        let actions = [
            DiskAction::Previous(PreviousFiles::KeepDiverged { group: given_up.group, replica: given_up.replica }),
            DiskAction::Write { file, offset: 0, slices: vec![rest] },
            DiskAction::Sync { file },
            DiskAction::SyncDirectory { directory: Directory::Diverged },
        ];
        self.keeping = Some((given_up, actions.into()));
    }

    /// The replica whose files have just become durable.
    pub(super) fn take_finished(&mut self) -> Option<DiscardedReplica> {
        let (given_up, _) = self.keeping.take_if(|(_, actions)| actions.is_empty())?;
        let kept = self.kept.get_or_insert_default();
        if !kept.contains(&given_up) {
            kept.push(given_up);
        }
        Some(given_up)
    }

    pub(super) fn poll(&mut self, now: Monotonic, effects: &mut Effects, ids: &mut OperationIds) {
        let action = match &self.keeping {
            _ if self.operation.is_some() => None,
            Some((_, actions)) => actions.front().filter(|_| self.retry_at <= now).cloned(),
            None => (self.kept.as_ref().is_none_or(|kept| !kept.is_empty()) && self.list_at <= now)
                .then_some(DiskAction::List { directory: Directory::Diverged }),
        };
        if let Some(action) = action {
            effects.disk.push(DiskOperation { id: *self.operation.insert(ids.next_id(Issuer::DivergedFiles)), action });
        }
    }

    /// Completes the one operation in flight.
    pub(in crate::repair) fn handle(&mut self, now: Monotonic, result: &DiskResult) -> Result<(), Exit> {
        self.operation = None;
        self.list_at = now + PAUSE;
        match (&mut self.keeping, result) {
            (Some((_, actions)), Ok(_)) => drop(actions.pop_front()),
            // Never retry a failed sync: the written bytes may be lost.
            (Some((_, actions)), Err(DiskError::Full)) if !matches!(actions[0], DiskAction::Sync { .. }) => {
                self.retry_at = now + PAUSE;
            }
            (Some(_), Err(error)) => {
                return Err(Exit::DiskFailed { operation: "write", file: Directory::Diverged.path(), error: *error });
            }
            (None, Ok(DiskOutput::List(files))) => {
                let given_up =
                    |(file, _): &(FileName, u64)| if let FileName::Diverged(it) = file { Some(*it) } else { None };
                self.kept = Some(files.iter().filter_map(given_up).collect());
            }
            (None, _) => {}
        }
        Ok(())
    }
}
