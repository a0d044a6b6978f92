//! Removes the files of a deleted replica.
//!
//! Invariant: no file is removed while the log has an operation in flight. Files are removed in any order, so the WAL
//! record of the removal must be durable first. After a crash the removal is repeated. The empty directory stays.

use kauri_base::{
    ids::{GroupId, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOutput, DiskResult, Effects, Exit, FileName, OperationIds},
};

use super::{
    compacted::{Compacted, PartPlan},
    repair::{ChunkPlan, RepairWriter, ScrubPlan, ServePlan},
    store::{Operations, ReadPlan, Trimming, Writeback},
};

/// Removes every segment file of a group. [`Removal::poll`] must be called once, and after each `handle` or
/// `read_ended` that returned true, until [`Removal::is_done`].
#[derive(Debug)]
pub struct Removal {
    group: GroupId,
    /// The log's components, kept until their operations complete.
    writeback: Option<Writeback>,
    mending: RepairWriter,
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
            mending: RepairWriter::default(),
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
        mending: RepairWriter,
        trimming: Trimming,
        compacted: Compacted,
        reads: usize,
    ) -> Self {
        Self { writeback: Some(writeback), mending, trimming, compacted, reads, ..Self::new(group) }
    }

    pub fn group(&self) -> GroupId {
        self.group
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
                || self.mending.in_flight()
                || self.trimming.in_flight()
                || self.compacted.in_flight()
                || self.writeback.as_ref().is_some_and(Writeback::in_flight))
    }

    /// Starts the next stage. No operation may be in flight.
    fn advance(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let directory = Directory::Group(self.group);
        self.stage = match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::Waiting => {
                self.operations.start(DiskAction::List { directory }, effects, ids);
                Stage::Listing
            }
            Stage::Removing(files) if !files.is_empty() => {
                for file in files {
                    self.operations.start(DiskAction::Remove { file }, effects, ids);
                }
                Stage::RemovalStarted
            }
            // Sync even an empty directory: recovery or a killed process may have left unsynced removals.
            Stage::Removing(_) | Stage::RemovalStarted => {
                self.operations.start(DiskAction::SyncDirectory { directory }, effects, ids);
                Stage::Syncing
            }
            Stage::Syncing | Stage::Done => Stage::Done,
            Stage::Listing => unreachable!("the listing is in flight"),
        };
    }

    /// Returns false if the operation belongs to another component.
    pub fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<bool, Exit> {
        if let Some(operation) = self.operations.take(id) {
            // A group that never wrote a file has no directory.
            if matches!((&self.stage, &result), (Stage::Syncing, Err(DiskError::NotFound))) {
                return Ok(true);
            }
            match operation.check(result)? {
                DiskOutput::List(files) => {
                    let files = files.into_iter().map(|(file, _)| file).collect();
                    self.stage = Stage::Removing(files);
                }
                DiskOutput::Done | DiskOutput::Read(_) => {}
            }
            return Ok(true);
        }
        if self.mending.owns(id) {
            self.mending.abandon(id, result)?;
            return Ok(true);
        }
        if self.trimming.owns(id) {
            self.trimming.handle(id, result)?;
            return Ok(true);
        }
        if self.compacted.owns(id) {
            self.compacted.handle(id, result)?;
            return Ok(true);
        }
        match &mut self.writeback {
            Some(writeback) => writeback.abandon(id, result),
            None => Ok(false),
        }
    }

    /// Reports that a read of the removed log completed or was cancelled.
    pub fn read_ended(&mut self, plan: ReadPlan) {
        self.ended(plan.file);
    }

    /// As [`Removal::read_ended`].
    pub fn chunks_ended(&mut self, plan: ChunkPlan) {
        self.ended(plan.file());
    }

    /// As [`Removal::read_ended`].
    pub fn serve_ended(&mut self, plan: ServePlan) {
        self.ended(plan.file());
    }

    /// As [`Removal::read_ended`].
    pub fn scrub_ended(&mut self, plan: ScrubPlan) {
        self.ended(plan.file());
    }

    /// As [`Removal::read_ended`].
    pub fn part_ended(&mut self, plan: PartPlan) {
        self.ended(plan.file);
    }

    fn ended(&mut self, file: FileName) {
        assert_eq!(file.directory(), Directory::Group(self.group), "a plan returns to the log that made it");
        self.reads = self.reads.checked_sub(1).expect("every plan is given back once");
    }
}
