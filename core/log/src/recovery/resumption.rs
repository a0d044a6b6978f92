//! Continues the log in its last file, when the disk has no room for another one.
//!
//! The result is a log that one run could have written. Invariants: the next write goes behind the last complete one,
//! so it overwrites only what was never acknowledged. It proves its predecessor, which may be only in the page cache,
//! so the file is synced first. No newer file can reappear, because recovery would end the log where that file says.

use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{Directory, DiskAction, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
};

use super::{reader::WriteRange, repair::Tail};

/// The log with every complete write where it is now.
#[derive(Debug)]
pub(super) struct LogInPlace {
    /// Oldest first.
    pub(super) write_ranges: Vec<WriteRange>,
    pub(super) tail: Tail,
    /// The size of the last file according to its headers.
    pub(super) file_bytes: u64,
}

impl LogInPlace {
    pub(super) fn new(proven: &[WriteRange], tail: Tail, file_bytes: u64) -> Self {
        let mut write_ranges = proven.to_vec();
        end_ranges_at(&mut write_ranges, tail.previous.file, tail.previous.end);
        Self { write_ranges, tail, file_bytes }
    }

    pub(super) fn file(&self) -> FileSequence {
        self.tail.previous.file
    }
}

/// Extends the ranges to byte `end` of `file`, which is their last file or a newer one.
pub(super) fn end_ranges_at(write_ranges: &mut Vec<WriteRange>, file: FileSequence, end: u64) {
    write_ranges.pop_if(|range| range.file == file);
    write_ranges.push(WriteRange { file, start: 0, end });
}

/// Makes durable what recovery has read. Poll it only once all newer files are removed.
#[derive(Debug)]
pub(super) struct Resumption {
    pub(super) log: LogInPlace,
    stage: Stage,
    operation: Option<OperationId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    SyncFile,
    SyncDirectory,
    Ready,
}

impl Resumption {
    pub(super) fn new(log: LogInPlace) -> Self {
        Self { log, stage: Stage::SyncFile, operation: None }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.operation.is_some() {
            return;
        }
        let action = match self.stage {
            Stage::SyncFile => DiskAction::Sync { file: FileName::Wal(self.log.file()) },
            Stage::SyncDirectory => DiskAction::SyncDirectory { directory: Directory::Wal },
            Stage::Ready => return,
        };
        let id = ids.next_id(Issuer::Wal);
        self.operation = Some(id);
        effects.disk.push(DiskOperation { id, action });
    }

    /// Returns false if the operation belongs to another component.
    pub(super) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        if self.operation != Some(operation) {
            return Ok(false);
        }
        self.operation = None;
        if let Err(error) = *result {
            return Err(Exit::DiskFailed { operation: "sync", file: FileName::Wal(self.log.file()).path(), error });
        }
        self.stage = match self.stage {
            Stage::SyncFile => Stage::SyncDirectory,
            Stage::SyncDirectory | Stage::Ready => Stage::Ready,
        };
        Ok(true)
    }
}
