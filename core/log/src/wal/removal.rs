//! Durably removes unused WAL files.
//!
//! Invariant: a removal is done only after the directory is synced, so no file reappears.

use kauri_base::{
    ids::{FileSequence, OperationId},
    io::{Directory, DiskAction, DiskOperation, DiskResult, Effects, Exit, FileName, Issuer, OperationIds},
};

#[derive(Debug)]
pub(crate) struct Removal {
    files: Vec<FileSequence>,
    operation: Option<(OperationId, Option<FileSequence>)>,
    is_synced: bool,
}

impl Removal {
    pub(crate) fn new(files: Vec<FileSequence>) -> Self {
        Self { is_synced: files.is_empty(), files, operation: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_synced
    }

    pub(crate) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.is_synced || self.operation.is_some() {
            return;
        }
        let file = self.files.pop();
        let action = match file {
            Some(file) => DiskAction::Remove { file: FileName::Wal(file) },
            None => DiskAction::SyncDirectory { directory: Directory::Wal },
        };
        let id = ids.next_id(Issuer::Wal);
        self.operation = Some((id, file));
        effects.disk.push(DiskOperation { id, action });
    }

    pub(crate) fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        let Some((_, file)) = self.operation.take_if(|(id, _)| *id == operation) else { return Ok(false) };
        if let Err(error) = result {
            let (operation, file) = match file {
                Some(file) => ("removal", FileName::Wal(file).path()),
                None => ("sync", Directory::Wal.path()),
            };
            return Err(Exit::DiskFailed { operation, file, error: *error });
        }
        self.is_synced = file.is_none();
        Ok(true)
    }
}
