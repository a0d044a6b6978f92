//! Copies what some segments have in some WAL files, one segment after the other.
//!
//! Invariant: a file counts as copied only if each of the segments has synced its copy, or has left its log.

use std::collections::{BTreeSet, VecDeque};

use crate::{
    ids::{FileSequence, OperationId},
    io::{DiskResult, Exit, Issuer, SegmentFile},
    log::segment::{CopyOutcome, SegmentCopy, SegmentId, Step},
    storage::{Host, Queues, Removals, steps::PendingStep},
};

#[derive(Debug)]
pub(super) struct Round {
    files: BTreeSet<FileSequence>,
    waiting: VecDeque<SegmentId>,
    copy: Option<SegmentCopy>,
    step: PendingStep,
    outcome: Outcome,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) copied: BTreeSet<FileSequence>,
    /// Files in which a damaged chunk may lie.
    pub(super) blocked: BTreeSet<FileSequence>,
    pub(super) is_disk_full: bool,
    pub(super) bytes: u64,
}

impl Round {
    pub(super) fn new(files: BTreeSet<FileSequence>, segments: VecDeque<SegmentId>) -> Self {
        Self { files, waiting: segments, copy: None, step: PendingStep::default(), outcome: Outcome::default() }
    }

    /// Starts the next copy if none is under way. Returns the outcome when all have ended.
    pub(super) fn poll(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
    ) -> Option<Outcome> {
        while self.copy.is_none() {
            let Some(segment) = self.waiting.front().filter(|_| !self.outcome.is_disk_full) else {
                return Some(self.finish());
            };
            let log = host.replicas.log_mut(segment.group);
            if let Some(log) = log.filter(|log| log.references_of(segment.base).is_some()) {
                // If a flush is in the way, its end causes another turn.
                self.copy = Some(log.begin_segment_copy(segment.base, &self.files)?);
                self.advance(host, queues, removals, Vec::new()).expect("only the result of an operation fails a copy");
            }
            self.waiting.pop_front();
        }
        None
    }

    fn finish(&mut self) -> Outcome {
        let mut outcome = std::mem::take(&mut self.outcome);
        if !outcome.is_disk_full {
            outcome.copied = &self.files - &outcome.blocked;
        }
        outcome
    }

    pub(super) fn handle(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        match self.step.complete(id, result) {
            Some(results) => self.advance(host, queues, removals, results),
            None => Ok(()),
        }
    }

    fn advance(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        removals: &mut Removals,
        results: Vec<DiskResult>,
    ) -> Result<(), Exit> {
        let mut copy = self.copy.take().expect("only a copy has operations");
        let step = copy.advance(results)?;
        let segment = copy.segment();
        let Some(log) = host.replicas.log_mut(segment.group) else {
            removals.read_ended(segment.group, segment.file(SegmentFile::Log));
            return Ok(());
        };
        match step {
            Step::Disk(actions) => {
                for operation in self.step.start(host.ids, Issuer::KeptFiles, actions) {
                    queues.reads.issue(operation);
                }
                self.copy = Some(copy);
                return Ok(());
            }
            Step::Done(CopyOutcome::Synced { still_needed }) => self.outcome.blocked.extend(still_needed),
            Step::Done(CopyOutcome::DiskFull) => self.outcome.is_disk_full = true,
        }
        // A trim may have waited for the copy.
        if let Some(damage) = queues.writer.change(log).end_segment_copy(&copy) {
            queues.damage.report(segment.group, &damage.into());
        }
        for file in copy.unreadable_files() {
            host.replicas.avoid_wal_file(*file);
        }
        self.outcome.bytes += copy.copied_bytes();
        Ok(())
    }
}
