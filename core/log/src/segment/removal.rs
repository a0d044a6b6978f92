//! Removes the files of a deleted replica.
//!
//! Invariant: no file is removed while the log has an operation in flight. Files are removed in any order, so the WAL
//! record of the removal must be durable first. After a crash the removal is repeated. The empty directory stays.

use kauri_base::{
    ids::{GroupId, OperationId},
    io::{
        Directory, DiskAction, DiskError, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer, LogComponent,
        OperationIds,
    },
};

use super::{
    compacted::Compacted,
    repair::RepairWriter,
    store::{Operations, Trimming, Writeback},
};
use crate::record::FileRange;

/// Removes every segment file of a group. [`Removal::poll`] must be called once, and after each `handle` or
/// `read_ended`, until [`Removal::is_done`].
#[derive(Debug)]
pub struct Removal {
    group: GroupId,
    /// The log's components, kept until their operations complete.
    writeback: Option<Writeback>,
    repairs: RepairWriter,
    trimming: Trimming,
    compacted: Compacted,
    reads: usize,
    stage: Stage,
    operations: Operations,
}

#[derive(Debug)]
enum Stage {
    /// Waits for the log's operations and reads.
    Waiting,
    Listing,
    Removing(Vec<FileName>),
    RemovalStarted,
    Syncing,
    Done,
}

impl Removal {
    /// For a group without an open log: one whose deletion may have been interrupted by a crash.
    pub fn new(group: GroupId) -> Self {
        Self {
            group,
            writeback: None,
            repairs: RepairWriter::default(),
            trimming: Trimming::default(),
            compacted: Compacted::default(),
            reads: 0,
            stage: Stage::Waiting,
            operations: Operations::default(),
        }
    }

    pub(super) fn after(
        group: GroupId,
        writeback: Writeback,
        repairs: RepairWriter,
        trimming: Trimming,
        compacted: Compacted,
        reads: usize,
    ) -> Self {
        Self { writeback: Some(writeback), repairs, trimming, compacted, reads, ..Self::new(group) }
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The WAL files that a restart would still need, because the record of the removal may not be durable.
    pub fn referenced_files(&self) -> Option<FileRange> {
        self.trimming.referenced_files()
    }

    pub fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    pub fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        while self.operations.is_empty() && !self.is_done() && !self.is_waiting() {
            self.advance(effects, ids);
        }
    }

    fn is_waiting(&self) -> bool {
        matches!(self.stage, Stage::Waiting)
            && (self.reads > 0
                || self.repairs.in_flight()
                || self.trimming.in_flight()
                || self.compacted.in_flight()
                || self.writeback.as_ref().is_some_and(Writeback::in_flight))
    }

    /// Starts the next stage. No operation may be in flight.
    fn advance(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let directory = Directory::Group(self.group);
        self.stage = match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::Waiting => {
                self.operations.start(Issuer::Removal, DiskAction::List { directory }, effects, ids);
                Stage::Listing
            }
            Stage::Removing(files) if !files.is_empty() => {
                for file in files {
                    self.operations.start(Issuer::Removal, DiskAction::Remove { file }, effects, ids);
                }
                Stage::RemovalStarted
            }
            // Sync even an empty directory: recovery or a killed process may have left unsynced removals.
            Stage::Removing(_) | Stage::RemovalStarted => {
                self.operations.start(Issuer::Removal, DiskAction::SyncDirectory { directory }, effects, ids);
                Stage::Syncing
            }
            Stage::Syncing | Stage::Done => Stage::Done,
            Stage::Listing => unreachable!("a removal does not advance before its listing completes"),
        };
    }

    /// Completes an operation of the removal, or one that the log issued before it was removed.
    pub fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        if let Issuer::Log(component) = id.issuer {
            return match component {
                LogComponent::SegmentData | LogComponent::SegmentChecksums => {
                    self.writeback.as_mut().expect("only a log that was open writes segments").abandon(id, result)
                }
                LogComponent::Repair => self.repairs.abandon(id, result),
                LogComponent::Trimming => self.trimming.handle(id, result),
                LogComponent::Compaction(file) => self.compacted.handle(file, id, result),
            };
        }
        let operation = self.operations.take(id);
        // A group that never wrote a file has no directory.
        if matches!((&self.stage, &result), (Stage::Syncing, Err(DiskError::NotFound))) {
            return Ok(());
        }
        if let DiskOutput::List(files) = operation.check(result)? {
            self.stage = Stage::Removing(files.into_iter().map(|(file, _)| file).collect());
        }
        Ok(())
    }

    /// Reports that a read of a file of the removed log completed.
    pub fn read_ended(&mut self, file: FileName) {
        assert_eq!(file.directory(), Directory::Group(self.group), "a log reads only its group's files");
        self.reads = self.reads.checked_sub(1).expect("each read releases its file once");
    }
}
