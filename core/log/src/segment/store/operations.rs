//! Tracks the disk operations that one component of a log has in flight.

use bytes::Bytes;
use kauri_base::{
    ids::OperationId,
    io::{
        Directory, DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer,
        OperationIds,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Operations(Vec<Operation>);

#[derive(Debug)]
pub(crate) struct Operation {
    id: OperationId,
    verb: &'static str,
    target: Target,
}

#[derive(Debug)]
enum Target {
    File(FileName),
    Directory(Directory),
}

impl Operations {
    pub(crate) fn start(&mut self, issuer: Issuer, action: DiskAction, effects: &mut Effects, ids: &mut OperationIds) {
        let (verb, target) = match &action {
            DiskAction::Create { file, .. } | DiskAction::Allocate { file, .. } => ("creation", Target::File(*file)),
            DiskAction::Write { file, .. } => ("write", Target::File(*file)),
            DiskAction::Sync { file } => ("sync", Target::File(*file)),
            DiskAction::SyncDirectory { directory } => ("sync", Target::Directory(*directory)),
            DiskAction::Read { file, .. } => ("read", Target::File(*file)),
            DiskAction::Truncate { file, .. } => ("truncation", Target::File(*file)),
            DiskAction::Rename { from, .. } => ("rename", Target::File(*from)),
            DiskAction::Remove { file } => ("removal", Target::File(*file)),
            DiskAction::Previous(_) => unreachable!("a log has no previous incarnation"),
            DiskAction::List { directory } => ("listing", Target::Directory(*directory)),
        };
        let id = ids.next_id(issuer);
        self.0.push(Operation { id, verb, target });
        effects.disk.push(DiskOperation { id, action });
    }

    /// Removes a completed operation.
    pub(crate) fn take(&mut self, id: OperationId) -> Operation {
        let index = self.0.iter().position(|operation| operation.id == id);
        self.0.swap_remove(index.expect("a component tracks each operation that it issued until its result arrives"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Operation {
    pub(crate) fn failed(&self, error: DiskError) -> Exit {
        let file = match self.target {
            Target::File(file) => file.path(),
            Target::Directory(directory) => format!("{}/", directory.path()),
        };
        Exit::DiskFailed { operation: self.verb, file, error }
    }

    /// Makes any error fatal.
    pub(crate) fn check(&self, result: DiskResult) -> Result<DiskOutput, Exit> {
        result.map_err(|error| self.failed(error))
    }
}

/// The bytes of a completed read.
pub(crate) fn read_bytes(output: DiskOutput) -> Bytes {
    let DiskOutput::Read(bytes) = output else { unreachable!("a read returns bytes") };
    bytes
}
