//! Prepares a WAL file: creates it with zeros or renames a recycled one, then syncs it and its directory.
//!
//! Invariant: a file is ready only after all three steps, so writes change no metadata and cannot be lost with the
//! file's name. A recycled file keeps its stale blocks; the file sequence in each header identifies them.
//!
//! A file that will be kept is only allocated, because zeros would double its writes. Its syncs cover its metadata.

use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
};

#[derive(Debug)]
pub(crate) struct FileCreation {
    file: FileSequence,
    size: u64,
    stage: Stage,
    is_only_allocated: bool,
    operation: Option<OperationId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Create,
    /// Renames a recycled file.
    Rename {
        from: FileSequence,
    },
    Sync,
    SyncDirectory,
    Ready,
    /// The disk is full, so the partial file is removed.
    Remove,
    NoRoom,
}

impl FileCreation {
    pub(crate) fn new(file: FileSequence, size: u64) -> Self {
        Self { file, size, stage: Stage::Create, is_only_allocated: false, operation: None }
    }

    /// Creates a file without writing its blocks.
    pub(crate) fn allocate(file: FileSequence, size: u64) -> Self {
        Self { is_only_allocated: true, ..Self::new(file, size) }
    }

    pub(crate) fn is_only_allocated(&self) -> bool {
        self.is_only_allocated
    }

    /// Adopts a file that was created but never written, for example before a crash. It may be unsynced.
    pub(crate) fn adopt(file: FileSequence, size: u64) -> Self {
        Self { stage: Stage::Sync, ..Self::new(file, size) }
    }

    /// Recycles a released file.
    pub(crate) fn reuse(from: FileSequence, file: FileSequence, size: u64) -> Self {
        assert!(from < file, "a recycled WAL file gets a higher sequence number");
        Self { stage: Stage::Rename { from }, ..Self::new(file, size) }
    }

    pub(crate) fn file(&self) -> FileSequence {
        self.file
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// Whether creation failed on a full disk and was cleaned up.
    pub(crate) fn has_no_room(&self) -> bool {
        self.stage == Stage::NoRoom
    }

    pub(crate) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.operation.is_some() {
            return;
        }
        let file = FileName::Wal(self.file);
        let action = match self.stage {
            Stage::Create if self.is_only_allocated => DiskAction::Allocate { file, size: self.size },
            Stage::Create => DiskAction::Create { file, size: self.size },
            Stage::Rename { from } => DiskAction::Rename { from: FileName::Wal(from), to: file },
            Stage::Sync => DiskAction::Sync { file },
            Stage::SyncDirectory => DiskAction::SyncDirectory { directory: Directory::Wal },
            Stage::Remove => DiskAction::Remove { file },
            Stage::Ready | Stage::NoRoom => return,
        };
        let id = ids.next_id(Issuer::Wal);
        self.operation = Some(id);
        effects.disk.push(DiskOperation { id, action });
    }

    /// Returns false if the operation belongs to another component.
    pub(crate) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        if self.operation != Some(operation) {
            return Ok(false);
        }
        self.operation = None;
        let failed = |operation, error| Exit::DiskFailed { operation, file: FileName::Wal(self.file).path(), error };
        self.stage = match (self.stage, result) {
            (Stage::Create | Stage::Rename { .. }, Ok(_)) => Stage::Sync,
            (Stage::Sync, Ok(_)) => Stage::SyncDirectory,
            (Stage::SyncDirectory, Ok(_)) => Stage::Ready,
            (Stage::Remove, Ok(_)) => Stage::NoRoom,
            // The file holds no data yet, so a full disk is not fatal.
            (Stage::Create | Stage::Sync, Err(DiskError::Full)) => Stage::Remove,
            (Stage::Create, Err(error)) => return Err(failed("creation", *error)),
            (Stage::Rename { .. }, Err(error)) => return Err(failed("renaming", *error)),
            (Stage::Sync | Stage::SyncDirectory, Err(error)) => return Err(failed("sync", *error)),
            (Stage::Remove, Err(error)) => return Err(failed("removal", *error)),
            (Stage::Ready | Stage::NoRoom, Ok(_) | Err(_)) => panic!("a finished file creation has no operation"),
        };
        Ok(true)
    }
}
