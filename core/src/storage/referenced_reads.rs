//! Replaces each read of a `.log` that has holes by a [`SegmentRead`].
//!
//! Invariant: the reader gets one result with the id of its own operation, so no reader knows about references.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use super::steps::PendingStep;
use crate::{
    ids::{FileSequence, OperationId},
    io::{DiskAction, DiskOperation, DiskResult, FileName, Issuer, OperationIds, SegmentFile},
    log::segment::{SegmentId, SegmentRead, Step},
    replicas::Replicas,
};

#[derive(Debug, Default)]
pub(super) struct ReferencedReads {
    /// By the id of the reader's operation.
    reads: BTreeMap<OperationId, OpenRead>,
    /// The reader's operation for each one in flight.
    owners: BTreeMap<OperationId, OperationId>,
    queued: Vec<DiskOperation>,
    unreadable: BTreeSet<FileSequence>,
}

#[derive(Debug)]
struct OpenRead {
    read: SegmentRead,
    step: PendingStep,
}

impl ReferencedReads {
    /// Queues an operation, or those that replace it.
    pub(super) fn start(&mut self, replicas: &Replicas, ids: &mut OperationIds, operation: DiskOperation) {
        let Some(read) = replacement(replicas, &operation) else { return self.queued.push(operation) };
        self.reads.insert(operation.id, OpenRead { read, step: PendingStep::default() });
        let result = self.advance(ids, operation.id, Vec::new());
        assert!(result.is_none(), "a read of referenced bytes begins with their list");
    }

    /// Returns the reader's operation and its result, once that is complete.
    pub(super) fn complete(
        &mut self,
        ids: &mut OperationIds,
        id: OperationId,
        result: DiskResult,
    ) -> Option<(OperationId, DiskResult)> {
        let Some(owner) = self.owners.remove(&id) else { return Some((id, result)) };
        let results = self.reads.get_mut(&owner).expect(OPEN).step.complete(id, result)?;
        Some((owner, self.advance(ids, owner, results)?))
    }

    fn advance(&mut self, ids: &mut OperationIds, owner: OperationId, results: Vec<DiskResult>) -> Option<DiskResult> {
        let OpenRead { read, step } = self.reads.get_mut(&owner).expect(OPEN);
        match read.advance(results) {
            Step::Disk(actions) => {
                for operation in step.start(ids, owner.issuer, actions) {
                    self.owners.insert(operation.id, owner);
                    self.queued.push(operation);
                }
                None
            }
            Step::Done(result) => {
                self.unreadable.extend(read.unreadable_files());
                self.reads.remove(&owner);
                Some(result)
            }
        }
    }

    pub(super) fn take_operations(&mut self) -> impl Iterator<Item = DiskOperation> {
        self.queued.drain(..)
    }

    /// The WAL files that had device errors since the last call.
    pub(super) fn take_unreadable(&mut self) -> BTreeSet<FileSequence> {
        take(&mut self.unreadable)
    }
}

const OPEN: &str = "a read is open until its last result arrives";

/// `None` if the `.log` has all the bytes, or the operation is no read that a log has planned.
fn replacement(replicas: &Replicas, operation: &DiskOperation) -> Option<SegmentRead> {
    let Issuer::LogRead(_) = operation.id.issuer else { return None };
    let DiskAction::Read { file, offset, length } = operation.action else { return None };
    let FileName::Segment { group, base, kind: SegmentFile::Log } = file else { return None };
    let listed_bytes = replicas.get(&group)?.partition()?.log.references_of(base)?.listed_bytes();
    (offset < listed_bytes).then(|| SegmentRead::new(SegmentId { group, base }, listed_bytes, offset, length))
}
