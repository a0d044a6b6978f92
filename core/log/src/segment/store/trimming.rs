//! Files of segments that a log let go.
//!
//! Invariant: a file is removed only when the write-ahead log says durably that the partition's log begins behind it. So
//! no start looks for it, whichever checkpoint it begins with, and room is made without one. A crash may leave files:
//! the next start hands them over again.

use kauri_base::{
    ids::{Offset, OperationId},
    io::{DiskAction, DiskError, DiskOutput, Effects, Exit, FileName, OperationIds},
};

use super::operations::Operations;

#[derive(Debug, Default)]
pub(crate) struct Trimming {
    /// A start may look for them still.
    named: Vec<FileName>,
    /// All of those are before a place that is being recorded.
    is_told: bool,
    /// Nothing names them.
    useless: Vec<FileName>,
    /// Nothing is written before these are gone: a new file may have the name of one of them.
    holds_writes: bool,
    operations: Operations,
}

impl Trimming {
    /// Files that checkpoints may name.
    pub(crate) fn add(&mut self, files: impl IntoIterator<Item = FileName>) {
        let before = self.named.len();
        self.named.extend(files);
        self.is_told &= self.named.len() == before;
        if planted!(SegmentsRemovedEarly) {
            self.useless.append(&mut self.named);
        }
    }

    /// Files that no checkpoint names, and whose names may be wanted again.
    pub(crate) fn add_useless(&mut self, files: impl IntoIterator<Item = FileName>) {
        self.useless.extend(files);
        self.holds_writes |= !self.useless.is_empty();
    }

    /// Whether it has to be recorded where the log begins, so that files can go. Says so once.
    pub(crate) fn wants_record(&mut self) -> bool {
        let waits = self.waits_for_record();
        self.is_told = true;
        waits
    }

    /// Whether nobody was told yet that files wait.
    pub(crate) fn waits_for_record(&self) -> bool {
        !self.is_told && !self.named.is_empty()
    }

    /// It is durable that the log begins at this offset or behind it.
    pub(crate) fn recorded(&mut self, begin: Offset) {
        let is_before = |file: &mut FileName| matches!(file, FileName::Segment { base, .. } if *base < begin);
        self.useless.extend(self.named.extract_if(.., is_before));
    }

    pub(crate) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        for file in self.useless.drain(..) {
            self.operations.start(DiskAction::Remove { file }, effects, ids);
        }
    }

    pub(crate) fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    pub(crate) fn in_flight(&self) -> bool {
        !self.operations.is_empty()
    }

    pub(crate) fn owns(&self, id: OperationId) -> bool {
        self.operations.holds(id)
    }

    /// An operation that is [owned](Self::owns) is over.
    pub(crate) fn handle(&mut self, id: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit> {
        self.operations.take(id).expect("the caller asked whose it is").check(result)?;
        self.holds_writes &= self.in_flight() || !self.useless.is_empty();
        Ok(())
    }
}
