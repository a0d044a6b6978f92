//! Deletes the files of removed replicas.
//!
//! Invariant: no file is deleted before the replica's removal record is durable, or a restart would find the replica
//! damaged. A bounded number of removals run at once, and each completion goes directly to its removal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    ids::{GroupId, OperationId, WriteNumber},
    io::{DiskResult, Effects, Exit, FileName, OperationIds},
    log::{record::FileRange, segment::Removal},
};

/// Groups whose files are removed at the same time.
const REMOVALS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Removals {
    all: BTreeMap<GroupId, Removal>,
    /// Removals not yet started, ordered by the WAL write that holds their record.
    waiting: VecDeque<(WriteNumber, GroupId)>,
    begun: BTreeSet<GroupId>,
    /// Started removals that can make progress.
    due: BTreeSet<GroupId>,
    operations: BTreeMap<OperationId, GroupId>,
}

impl Removals {
    /// Resumes the removals found at start-up, which a crash may have interrupted.
    pub(super) fn new(groups: impl Iterator<Item = GroupId>) -> Self {
        let mut removals = Self::default();
        groups.for_each(|group| removals.add(WriteNumber(0), Removal::new(group)));
        removals
    }

    /// Queues a removal whose record is in WAL write `write`. Calls must come in write order.
    pub(super) fn add(&mut self, write: WriteNumber, removal: Removal) {
        assert!(self.waiting.back().is_none_or(|(last, _)| *last <= write), "removals are queued in WAL order");
        let group = removal.group();
        self.waiting.push_back((write, group));
        let before = self.all.insert(group, removal);
        assert!(before.is_none(), "a group has at most one removal in progress");
    }

    /// Whether files of the group are still to be removed.
    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.all.contains_key(&group)
    }

    /// The WAL files that removed replicas refer to.
    pub(super) fn referenced_files(&self) -> impl Iterator<Item = FileRange> {
        self.all.values().filter_map(Removal::referenced_files)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Advances the removals whose record is in a write up to `durable`.
    pub(super) fn poll(&mut self, durable: WriteNumber, effects: &mut Effects, ids: &mut OperationIds) {
        loop {
            while self.begun.len() < REMOVALS_MAX
                && let Some(&(write, group)) = self.waiting.front()
                && write <= durable
            {
                self.waiting.pop_front();
                self.begun.insert(group);
                self.due.insert(group);
            }
            let Some(group) = self.due.pop_first() else { return };
            let removal = self.all.get_mut(&group).expect("only unfinished removals are scheduled");
            let first = effects.disk.len();
            removal.poll(effects, ids);
            self.operations.extend(effects.disk[first..].iter().map(|operation| (operation.id, group)));
            if removal.is_done() {
                self.all.remove(&group);
                self.begun.remove(&group);
            }
        }
    }

    /// Passes a disk completion to its removal.
    pub(super) fn handle(&mut self, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        let group = self.operations.remove(&operation).expect("a removal's operation is tracked until it completes");
        self.handle_of(group, operation, result)
    }

    /// Completes a disk operation that the log started before its replica was removed.
    pub(super) fn handle_of(&mut self, group: GroupId, operation: OperationId, result: DiskResult) -> Result<(), Exit> {
        if let Some(removal) = self.all.get_mut(&group) {
            removal.handle(operation, result)?;
            self.mark_due(group);
        }
        Ok(())
    }

    /// Completes a read of a removed replica.
    pub(super) fn read_ended(&mut self, group: GroupId, file: FileName) {
        if let Some(removal) = self.all.get_mut(&group) {
            removal.read_ended(file);
            self.mark_due(group);
        }
    }

    fn mark_due(&mut self, group: GroupId) {
        if self.begun.contains(&group) {
            self.due.insert(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{DiskAction, DiskError, DiskOutput};

    const SYNC: &str = "sync";

    fn listed(effects: &mut Effects) -> Vec<(OperationId, String)> {
        let operations = effects.disk.drain(..);
        operations
            .map(|operation| match operation.action {
                DiskAction::List { directory } => (operation.id, directory.path()),
                DiskAction::SyncDirectory { .. } => (operation.id, SYNC.to_owned()),
                other => panic!("there is no file to remove: {other:?}"),
            })
            .collect()
    }

    #[test]
    fn files_are_deleted_only_after_the_removal_record_is_durable() {
        let (mut effects, mut ids) = (Effects::default(), OperationIds::default());
        let mut removals = Removals::default();
        removals.add(WriteNumber(4), Removal::new(GroupId(7)));
        removals.add(WriteNumber(5), Removal::new(GroupId(3)));
        removals.poll(WriteNumber(3), &mut effects, &mut ids);
        assert!(effects.disk.is_empty());
        removals.poll(WriteNumber(4), &mut effects, &mut ids);
        assert_eq!(listed(&mut effects)[0].1, "groups/7");
        removals.poll(WriteNumber(5), &mut effects, &mut ids);
        assert_eq!(listed(&mut effects)[0].1, "groups/3");
    }

    #[test]
    fn concurrent_removals_are_bounded_and_all_finish() {
        let (mut effects, mut ids) = (Effects::default(), OperationIds::default());
        let mut removals = Removals::new((0..1000).map(GroupId));
        let mut syncs = 0;
        loop {
            removals.poll(WriteNumber(0), &mut effects, &mut ids);
            let operations = listed(&mut effects);
            assert!(operations.len() <= REMOVALS_MAX);
            if operations.is_empty() {
                break;
            }
            for (id, what) in operations {
                syncs += usize::from(what == SYNC);
                let result = if what == SYNC { Err(DiskError::NotFound) } else { Ok(DiskOutput::List(Vec::new())) };
                removals.handle(id, result).unwrap();
            }
        }
        assert_eq!(syncs, 1000);
        assert!(removals.all.is_empty() && removals.operations.is_empty() && removals.begun.is_empty());
    }
}
