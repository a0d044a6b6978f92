//! Removes the files of trimmed segments.
//!
//! Invariant: a file is removed only after the WAL's trim record is durable. Then recovery from any checkpoint ignores
//! it, and freeing space needs no new checkpoint. Recovery finds the files that a crash leaves.

use std::collections::BTreeMap;

use kauri_base::{
    ids::{Offset, OperationId},
    io::{DiskAction, DiskResult, Effects, Exit, FileName, Issuer, LogComponent, OperationIds},
};

use super::{file::Segment, operations::Operations};
use crate::record::FileRange;

#[derive(Debug, Default)]
pub(crate) struct Trimming {
    /// Files that wait for a durable trim record.
    awaiting_record: Vec<FileName>,
    /// The WAL files that those segments refer to, by their base offsets.
    referenced: BTreeMap<Offset, FileRange>,
    /// A trim record has been requested for all `awaiting_record` files.
    is_reported: bool,
    /// Files that can be removed now.
    obsolete: Vec<FileName>,
    /// Flushes wait for the removals, because a new file may reuse a name.
    holds_writes: bool,
    operations: Operations,
}

impl Trimming {
    /// Adds files that a checkpoint may list.
    pub(crate) fn add(&mut self, files: impl IntoIterator<Item = FileName>) {
        let before = self.awaiting_record.len();
        self.awaiting_record.extend(files);
        self.is_reported &= self.awaiting_record.len() == before;
    }

    /// Adds segments that a checkpoint may list.
    pub(crate) fn add_segments(&mut self, segments: &[Segment]) {
        self.add(segments.iter().flat_map(Segment::files));
        self.referenced.extend(segments.iter().filter_map(|segment| Some((segment.base, segment.references?.files))));
    }

    /// The WAL files that a restart would still need for trimmed segments.
    pub(crate) fn referenced_files(&self) -> Option<FileRange> {
        self.referenced.values().copied().reduce(FileRange::join)
    }

    /// Adds files that no checkpoint lists, and whose names may be reused.
    pub(crate) fn add_obsolete(&mut self, files: impl IntoIterator<Item = FileName>) {
        self.obsolete.extend(files);
        self.holds_writes |= !self.obsolete.is_empty();
    }

    /// Returns true once when a trim record is needed.
    pub(crate) fn wants_record(&mut self) -> bool {
        let waits = self.waits_for_record();
        self.is_reported = true;
        waits
    }

    /// Whether a trim record is needed and not yet requested.
    pub(crate) fn waits_for_record(&self) -> bool {
        !self.is_reported && !self.awaiting_record.is_empty()
    }

    /// Allows removal of the segment files below offset `begin`, whose trim record is now durable.
    pub(crate) fn recorded(&mut self, begin: Offset) {
        let is_before = |file: &mut FileName| matches!(file, FileName::Segment { base, .. } if *base < begin);
        self.obsolete.extend(self.awaiting_record.extract_if(.., is_before));
        self.referenced.retain(|base, _| *base >= begin);
    }

    pub(crate) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        for file in self.obsolete.drain(..) {
            self.operations.start(Issuer::Log(LogComponent::Trimming), DiskAction::Remove { file }, effects, ids);
        }
    }

    pub(crate) fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    pub(crate) fn in_flight(&self) -> bool {
        !self.operations.is_empty()
    }

    /// Completes an operation.
    pub(crate) fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        self.operations.take(id).check(result)?;
        self.holds_writes &= self.in_flight() || !self.obsolete.is_empty();
        Ok(())
    }
}
