//! The queues into which all parts of storage put their work: reads, writes, trims, repairs and events.
//!
//! Invariant: reads reach the driver in the order in which they were started. Every read plan is given back to its log,
//! even if the bytes are no longer needed, because an open plan keeps its file from being deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{StorageEvent, damaged_logs::DamagedLogs, retention::Trims, writer::LogWriter};
use crate::{
    ids::{GroupId, OperationId, Waiter},
    io::{Directory, DiskAction, DiskOperation, DiskResult, FileName, Issuer, LogReader, OperationIds, SegmentFile},
    time::Monotonic,
    waits::ReadOutcome,
};

pub(super) struct Queues {
    pub(super) reads: Reads,
    pub(super) writer: LogWriter,
    /// Partitions to flush before the next checkpoint.
    pub(super) checkpoint_flushes: VecDeque<GroupId>,
    pub(super) trims: Trims,
    pub(super) damage: DamagedLogs,
    /// The partitions whose reads of the tier should be tried again.
    pub(super) loaded: BTreeSet<GroupId>,
    pub(super) events: Vec<StorageEvent>,
}

impl Queues {
    pub(super) fn new(writer: LogWriter, damage: DamagedLogs) -> Self {
        let (reads, checkpoint_flushes, trims, loaded, events) = Default::default();
        Self { reads, writer, checkpoint_flushes, trims, damage, loaded, events }
    }

    pub(super) fn notify_read(&mut self, waiter: Waiter, outcome: ReadOutcome) {
        self.events.push(StorageEvent::Read(waiter, outcome));
    }
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Issued, not yet handed to the driver.
    queued: Vec<DiskOperation>,
    /// The reads of partition logs that are in flight. Their readers keep the plans.
    open: BTreeMap<OperationId, FileName>,
    checksum_file_bytes: usize,
}

/// The result of a read of a partition log. Its reader gets it with the log, or with `None` if that was removed.
pub(super) struct FinishedRead {
    pub(super) id: OperationId,
    pub(super) group: GroupId,
    pub(super) file: FileName,
    pub(super) ended_at: Monotonic,
    pub(super) result: DiskResult,
}

impl FinishedRead {
    /// Removes what the reader has stored under the id that [`Reads::start`] returned.
    pub(super) fn take_plan<P>(&self, plans: &mut BTreeMap<OperationId, P>) -> P {
        plans.remove(&self.id).expect("a reader keeps the plan of each read until its result arrives")
    }
}

impl Reads {
    /// Starts a read that a partition log has planned.
    pub(super) fn start(&mut self, ids: &mut OperationIds, reader: LogReader, action: DiskAction) -> OperationId {
        let DiskAction::Read { file, length, .. } = action else { unreachable!("a read plan only reads") };
        if let FileName::Segment { kind: SegmentFile::Checksums, .. } = file {
            self.checksum_file_bytes += length;
        }
        let id = ids.next_id(Issuer::LogRead(reader));
        self.open.insert(id, file);
        self.issue(DiskOperation { id, action });
        id
    }

    pub(super) fn finish(&mut self, now: Monotonic, id: OperationId, result: DiskResult) -> FinishedRead {
        let file = self.open.remove(&id).expect("a read of a log is open until its result arrives");
        let Directory::Group(group) = file.directory() else { unreachable!("a log reads only its group's files") };
        FinishedRead { id, group, file, ended_at: now, result }
    }

    /// Queues an operation on any file, without tracking it.
    pub(super) fn issue(&mut self, operation: DiskOperation) {
        self.queued.push(operation);
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn take_operations(&mut self) -> impl Iterator<Item = DiskOperation> {
        self.queued.drain(..)
    }

    /// Bytes read from checksum files since the last call.
    pub(super) fn take_checksum_file_bytes(&mut self) -> usize {
        std::mem::take(&mut self.checksum_file_bytes)
    }
}
