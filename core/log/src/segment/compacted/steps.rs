//! Runs a compaction pass step by step: a read, then computation that may leave the log's thread, then writes.
//!
//! Invariant: the state of a pass is either in its log or in one [`PassWork`]. The result of a step is dropped if its pass
//! was abandoned meanwhile.

use bytes::Bytes;
use kauri_base::{ids::Offset, io::FileName};

use super::{
    super::{Batches, PartitionLog, Read, ReadResult},
    Compaction, Making, Source,
    format::{self, Chunk, Head},
    pass::{Output, Pass, PassSettings, Want},
};

/// The state of a compaction pass.
#[derive(Debug)]
pub(super) enum Progress {
    Ready(Box<Pass>),
    Computing,
    Finished(Head, Vec<Chunk>),
}

/// What a pass needs to go on.
#[derive(Debug)]
#[must_use]
pub enum PassStep {
    /// Batches for [`PartitionLog::feed_pass`], or a plan that leads to them.
    Read(ReadResult),
    Compute(PassWork),
    /// It waits for an operation of its files.
    Waits,
    /// It has ended or was abandoned.
    Over,
}

/// The computation of one step.
#[derive(Debug)]
#[must_use]
pub struct PassWork {
    file: FileName,
    pass: Box<Pass>,
    input: Vec<Bytes>,
    log_start: Offset,
}

/// For [`PartitionLog::complete_step`].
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
        let Self { file, mut pass, input, log_start } = self;
        let input = <[Bytes; 1]>::try_from(input).map_or_else(|many| many.concat().into(), |[one]| one);
        PassResult { file, read_bytes: input.len(), output: pass.step(input, log_start), pass }
    }
}

impl PassResult {
    /// What the step reads and writes.
    pub fn disk_bytes(&self) -> usize {
        self.read_bytes + self.output.kept.len() + self.output.spilled.iter().map(Bytes::len).sum::<usize>()
    }
}

impl PartitionLog {
    /// Begins to compact. The state machine has passed `target.until`, and nothing is lacking.
    pub fn begin_pass(&mut self, target: Compaction, settings: PassSettings) {
        let pass = Pass::new(settings, target, self.log_start, self.compacted.until());
        self.compacted.begin(&self.settings, Source::Pass(Progress::Ready(Box::new(pass))));
    }

    /// The next step. To be called after each step, and after each operation while the pass waits.
    pub fn advance_pass(&mut self) -> PassStep {
        let Some(Making { writer, scratch, source: Source::Pass(progress) }) = &mut self.compacted.making else {
            return PassStep::Over;
        };
        let want = match progress {
            Progress::Ready(pass) if writer.has_room() && scratch.has_room() => pass.wants(),
            Progress::Ready(_) | Progress::Computing | Progress::Finished(..) => Want::Nothing,
        };
        match want {
            Want::Batches { from, upper, max_bytes } => {
                let from = from.max(self.log_start);
                PassStep::Read(self.read(Read { from, upper, max_bytes, at_least_one: true }))
            }
            Want::Block(_) => {
                let block = scratch.take_loaded();
                block.and_then(|block| self.pass_work(vec![block])).map_or(PassStep::Waits, PassStep::Compute)
            }
            Want::Nothing => PassStep::Waits,
        }
    }

    /// Gives a pass what was read for it. `None` if it was abandoned.
    pub fn feed_pass(&mut self, batches: Batches) -> Option<PassWork> {
        self.pass_work(batches.slices)
    }

    fn pass_work(&mut self, input: Vec<Bytes>) -> Option<PassWork> {
        let making = self.compacted.making.as_mut().filter(|making| making.writer.is_open())?;
        let Source::Pass(progress) = &mut making.source else { return None };
        let Progress::Ready(pass) = std::mem::replace(progress, Progress::Computing) else {
            panic!("a pass takes one step at a time")
        };
        Some(PassWork { file: making.writer.file, pass, input, log_start: self.log_start })
    }

    /// Takes the result of [`PassWork::run`]; [`PartitionLog::poll`] must follow.
    pub fn complete_step(&mut self, PassResult { file, pass, output, .. }: PassResult) {
        let making = self.compacted.making.as_mut();
        let Some(making) = making.filter(|making| making.writer.file == file && making.writer.is_open()) else {
            return;
        };
        if !output.kept.is_empty() {
            making.writer.append(output.kept.into());
        }
        making.scratch.append(output.spilled);
        making.source = Source::Pass(match pass.wants() {
            Want::Batches { .. } => Progress::Ready(pass),
            Want::Block(block) => {
                making.scratch.load(block);
                Progress::Ready(pass)
            }
            Want::Nothing => {
                let (head, chunks) = pass.finish();
                making.writer.close(format::encode(self.settings.group, head, &chunks));
                Progress::Finished(head, chunks)
            }
        });
    }
}
