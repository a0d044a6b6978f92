//! Reads of the compacted file, for clients, the scrubber and other replicas.
//!
//! Invariant: a read of a removed offset returns the next batch, from this file or the segments. Client reads are
//! verified. A copy for another replica is verified by its receiver. The sender also verifies whole chunks, so the
//! leader notices its own damage.

use std::ops::{
    ControlFlow::{self, Break, Continue},
    Range,
};

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{DiskAction, DiskOutput, DiskResult, FileName},
    limits::SEGMENT_REPAIR_CHUNKS_MAX,
    time::Monotonic,
};

use super::Compacted;
use crate::segment::{
    format::{Damage, DamageKind, ReadError},
    store::{Goal, ReadPlan, ReadResult, Scan, read_bytes},
};

/// A raw read of a compacted file. Like a [`ReadPlan`], it must be returned to its log.
#[derive(Debug)]
#[must_use]
pub struct CompactedPlan {
    pub(crate) file: FileName,
    offset: u64,
    length: usize,
    /// The chunks to mark if a scrub read fails.
    chunks: Range<usize>,
}

impl CompactedPlan {
    pub fn action(&self) -> DiskAction {
        DiskAction::Read { file: self.file, offset: self.offset, length: self.length }
    }

    pub fn bytes(&self) -> usize {
        self.length
    }

    fn span(&self) -> Range<u64> {
        self.offset..self.offset + self.length as u64
    }
}

impl Compacted {
    /// Searches the compacted file. A timestamp search starts at `chunk`. `None` if the file has no match.
    pub(crate) fn search_file(&mut self, from: Offset, chunk: usize, goal: Goal) -> Option<ReadResult> {
        let part = self.part.as_ref()?;
        let file_pos = match goal {
            Goal::Batches(allowance) if from >= allowance.upper => return Some(ReadResult::Empty),
            Goal::Batches(_) => (from < part.head.end).then(|| part.position_of(from))?,
            Goal::Timestamp { timestamp, upper } => {
                part.find_timestamp(from, chunk, timestamp).filter(|_| from < part.head.end && from < upper)?
            }
        };
        Some(self.plan_read(file_pos, 0, from, goal))
    }

    fn plan_read(&mut self, file_pos: u64, needed: usize, from: Offset, goal: Goal) -> ReadResult {
        let part = self.part.as_ref().expect("a read is planned only if the compacted file exists");
        let Some(plan) = part.plan(file_pos, needed, from, goal) else { return ReadResult::Damaged };
        let file = part.file;
        self.pin(file);
        ReadResult::NeedsDisk(plan)
    }

    /// Extracts batches from a completed read. `Continue` has the offset at which the search starts again.
    pub(crate) fn complete_read(
        &mut self,
        plan: &ReadPlan,
        result: DiskResult,
    ) -> Result<ControlFlow<ReadResult, Offset>, ReadError> {
        self.unpin(plan.file);
        // The file may have been replaced meanwhile. The batches that were read are still valid.
        let current = self.part.as_mut().filter(|part| part.file == plan.file);
        let data_bytes = current.as_ref().map(|part| part.head.data_bytes);
        match plan.scan(result) {
            Err(error) => {
                if let Some(part) = current {
                    part.damage(plan.chunks());
                }
                Err(error)
            }
            Ok(Scan::Found(batches)) => Ok(Break(ReadResult::Ready(batches))),
            Ok(Scan::Checksums(_)) => unreachable!("a compacted file has no checksum file"),
            // The file was replaced, so its positions are stale.
            Ok(Scan::NoMatch { next }) if data_bytes.is_none() => Ok(Continue(next)),
            Ok(Scan::NoMatch { next }) => {
                Ok(self.search_file(next, plan.chunks().end, plan.goal).map_or(Continue(next.max(self.until())), Break))
            }
            Ok(Scan::Short { file_pos, needed, next }) => match data_bytes {
                Some(bytes) if file_pos + needed as u64 <= bytes => {
                    Ok(Break(self.plan_read(file_pos, needed, next, plan.goal)))
                }
                Some(bytes) if file_pos < bytes => Err(plan.no_batch(file_pos).into()),
                Some(_) => Ok(Continue(next.max(self.until()))),
                None => Ok(Continue(next)),
            },
        }
    }

    pub(crate) fn plan_offered(
        &mut self,
        now: Monotonic,
        number: u64,
        offset: u64,
        bytes_max: usize,
    ) -> Option<CompactedPlan> {
        let (file, bytes) = self.offered(now, number)?;
        let left = bytes.checked_sub(offset).filter(|left| *left > 0)?;
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(bytes_max);
        let plan = CompactedPlan { file, offset, length, chunks: 0..0 };
        self.pin(plan.file);
        Some(plan)
    }

    pub(crate) fn complete_offered(&mut self, plan: CompactedPlan, result: DiskResult) -> Option<Bytes> {
        self.unpin(plan.file);
        match result {
            Ok(DiskOutput::Read(bytes)) if bytes.len() == plan.length => {
                match self.part.as_mut().filter(|part| part.file == plan.file) {
                    Some(part) => part.for_copy(plan.offset, bytes),
                    None => Some(bytes),
                }
            }
            Ok(DiskOutput::Read(_)) | Err(_) => None,
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
        }
    }

    /// Plans a scrub read from `chunk` on, and returns the chunk after it.
    pub(crate) fn plan_scrub(&mut self, chunk: usize) -> Option<(CompactedPlan, usize)> {
        let part = self.part.as_ref()?;
        let (chunks, span) = part.chunks_from(chunk, SEGMENT_REPAIR_CHUNKS_MAX)?;
        let length = usize::try_from(span.end - span.start).expect("a read of a compacted file fits into memory");
        let next = chunks.end;
        let plan = CompactedPlan { file: part.file, offset: span.start, length, chunks };
        self.pin(plan.file);
        Some((plan, next))
    }

    pub(crate) fn complete_scrub(&mut self, plan: &CompactedPlan, result: DiskResult) -> Option<ReadError> {
        self.unpin(plan.file);
        let part = self.part.as_mut().filter(|part| part.file == plan.file)?;
        let bytes = match result.map(read_bytes) {
            Ok(bytes) => bytes,
            Err(error) => {
                part.damage(plan.chunks.clone());
                return Some(ReadError::Disk { file: plan.file, error });
            }
        };
        let first = part.verify(plan.span(), &bytes)?;
        let Range { start, end } = part.span(first);
        Some(Damage { file: plan.file, offset: start, bytes: end - start, kind: DamageKind::ChunkChecksum }.into())
    }
}
