//! Runs a compaction pass step by step: a read, then computation that may leave the log's thread, then writes.
//!
//! Invariant: the state of a pass is either in its log or in one [`PassWork`]. The result of a step is dropped if its
//! pass was abandoned meanwhile.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use kauri_base::{ids::Offset, io::FileName};

use super::{
    Compacted, Compaction, PendingFile, Source,
    format::{self, Chunk, Trailer},
    pass::{Output, Pass, PassInput, PassSettings},
};
use crate::segment::store::{LogSettings, Read, ReadResult};

#[derive(Debug)]
pub(super) enum Progress {
    Ready(Box<Pass>),
    Computing,
    Finished(Trailer, Vec<Chunk>),
}

/// The next step of a compaction pass.
#[derive(Debug)]
#[must_use]
pub enum PassStep {
    /// Batches for `PartitionLog::feed_pass`, or a plan for reading them from disk.
    Read(ReadResult),
    Compute(PassWork),
    /// The pass waits for a disk operation.
    Waiting,
    /// The pass has finished or was abandoned.
    Over,
}

/// The computation of one step.
#[derive(Debug)]
#[must_use]
pub struct PassWork {
    file: FileName,
    pass: Box<Pass>,
    input: Vec<Bytes>,
    local_start: Offset,
}

/// The input of `PartitionLog::complete_step`.
#[derive(Debug)]
#[must_use]
pub struct PassResult {
    file: FileName,
    pass: Box<Pass>,
    read_bytes: usize,
    output: Output,
}

impl PassWork {
    /// Takes milliseconds, and seconds if it compresses very large batches.
    pub fn run(self) -> PassResult {
        let Self { file, mut pass, input, local_start } = self;
        let input = <[Bytes; 1]>::try_from(input).map_or_else(|many| many.concat().into(), |[one]| one);
        PassResult { file, read_bytes: input.len(), output: pass.step(input, local_start), pass }
    }
}

impl PassResult {
    /// Bytes read and written by the step.
    pub fn disk_bytes(&self) -> usize {
        self.read_bytes + self.output.kept.len() + self.output.spilled.iter().map(Bytes::len).sum::<usize>()
    }
}

impl Compacted {
    pub(crate) fn begin_pass(
        &mut self,
        log: &LogSettings,
        local_start: Offset,
        target: Compaction,
        settings: PassSettings,
    ) {
        let pass = Pass::new(settings, target, local_start, self.until());
        self.begin(log, Source::Pass(Progress::Ready(Box::new(pass))));
    }

    pub(crate) fn pass_work(&mut self, local_start: Offset, input: Vec<Bytes>) -> Option<PassWork> {
        let pending = self.pending.as_mut().filter(|pending| pending.writer.is_open())?;
        let Source::Pass(progress) = &mut pending.source else { return None };
        let Progress::Ready(pass) = std::mem::replace(progress, Progress::Computing) else {
            panic!("a pass takes one step at a time")
        };
        Some(PassWork { file: pending.writer.file, pass, input, local_start })
    }

    pub(crate) fn complete_step(&mut self, settings: &LogSettings, PassResult { file, pass, output, .. }: PassResult) {
        let pending = self.pending.as_mut();
        let Some(pending) = pending.filter(|pending| pending.writer.file == file && pending.writer.is_open()) else {
            return;
        };
        if !output.kept.is_empty() {
            pending.writer.append(output.kept.into());
        }
        pending.scratch.append(output.spilled);
        pending.source = Source::Pass(match pass.wants() {
            PassInput::Batches { .. } => Progress::Ready(pass),
            PassInput::Block(block) => {
                pending.scratch.load(block);
                Progress::Ready(pass)
            }
            PassInput::Nothing => {
                let (head, chunks) = pass.finish();
                pending.writer.close(format::encode(settings.group, head, &chunks));
                Progress::Finished(head, chunks)
            }
        });
    }

    /// Returns the pass's next step, or `Continue` with a log read that the caller must perform for the pass.
    pub(crate) fn next_step(&mut self, local_start: Offset) -> ControlFlow<PassStep, Read> {
        let Some(PendingFile { writer, scratch, source: Source::Pass(progress) }) = &mut self.pending else {
            return Break(PassStep::Over);
        };
        let want = match progress {
            Progress::Ready(pass) if writer.has_room() && scratch.has_room() => pass.wants(),
            Progress::Ready(_) | Progress::Computing | Progress::Finished(..) => PassInput::Nothing,
        };
        match want {
            PassInput::Batches { from, upper, max_bytes } => {
                let from = from.max(local_start);
                Continue(Read { from, upper, max_bytes, at_least_one: true })
            }
            PassInput::Block(_) => {
                let block = scratch.take_loaded();
                Break(
                    block
                        .and_then(|block| self.pass_work(local_start, vec![block]))
                        .map_or(PassStep::Waiting, PassStep::Compute),
                )
            }
            PassInput::Nothing => Break(PassStep::Waiting),
        }
    }
}
