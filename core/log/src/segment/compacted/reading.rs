//! Reads of what is compacted: for clients, for whoever looks for damage, and for other replicas.
//!
//! Invariant: a batch that was taken out is no reason to end: whoever asks for an offset gets the next batch that is left,
//! here or in the segments behind. Bytes for readers are verified. Those for other replicas are verified by them, and here as
//! far as a read holds whole chunks: a replica that joins knows only the leader, which must notice its own damage.

use std::ops::{
    ControlFlow::{self, Break, Continue},
    Range,
};

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{DiskAction, DiskError, DiskOutput, FileName},
    limits::SEGMENT_REPAIR_CHUNKS_MAX,
    time::Monotonic,
};

use super::Compacted;
use crate::segment::{
    format::{Damage, DamageKind, ReadError},
    store::{Goal, ReadPlan, ReadResult, Scan, read_bytes},
};

/// A read of a compacted file as bytes. Must be given back to its log, as a [`ReadPlan`].
#[derive(Debug)]
#[must_use]
pub struct PartPlan {
    pub(crate) file: FileName,
    offset: u64,
    length: usize,
    /// What counts as damaged if the disk fails the read of a walk.
    chunks: Range<usize>,
}

impl PartPlan {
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
    /// Looks in the compacted file for what begins in a chunk from this one on; `None` if nothing there is wanted.
    pub(crate) fn look_in_part(&mut self, from: Offset, chunk: usize, goal: Goal) -> Option<ReadResult> {
        let part = self.part.as_ref()?;
        let place = match goal {
            Goal::Batches(allowance) if from >= allowance.upper => return Some(ReadResult::Empty),
            Goal::Batches(_) => (from < part.head.end).then(|| part.place_of(from))?,
            Goal::Timestamp { timestamp, upper } => {
                part.find_timestamp(from, chunk, timestamp).filter(|_| from < part.head.end && from < upper)?
            }
        };
        Some(self.plan_part(place, 0, from, goal))
    }

    fn plan_part(&mut self, place: u64, needed: usize, from: Offset, goal: Goal) -> ReadResult {
        let part = self.part.as_ref().expect("the caller looked");
        let Some(plan) = part.plan(place, needed, from, goal) else { return ReadResult::Damaged };
        let file = part.file;
        self.lend(file);
        ReadResult::NeedsDisk(plan)
    }

    /// Extracts batches from a completed read. `Continue` has the offset at which the search starts again.
    pub(crate) fn complete_part_read(
        &mut self,
        plan: &ReadPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<ControlFlow<ReadResult, Offset>, ReadError> {
        self.given_back(plan.file);
        // Another one may have taken its place; what was read is as good.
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
            Ok(Scan::Learnt(_)) => unreachable!("a compacted file has no side file"),
            // Another file has its batches elsewhere.
            Ok(Scan::Passed { next }) if data_bytes.is_none() => Ok(Continue(next)),
            Ok(Scan::Passed { next }) => Ok(self
                .look_in_part(next, plan.chunks().end, plan.goal)
                .map_or(Continue(next.max(self.until())), Break)),
            Ok(Scan::Short { place, needed, next }) => match data_bytes {
                Some(bytes) if place + needed as u64 <= bytes => {
                    Ok(Break(self.plan_part(place, needed, next, plan.goal)))
                }
                Some(bytes) if place < bytes => Err(plan.no_batch(place).into()),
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
    ) -> Option<PartPlan> {
        let (file, bytes) = self.offered(now, number)?;
        let left = bytes.checked_sub(offset).filter(|left| *left > 0)?;
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(bytes_max);
        let plan = PartPlan { file, offset, length, chunks: 0..0 };
        self.lend(plan.file);
        Some(plan)
    }

    pub(crate) fn complete_offered(&mut self, plan: PartPlan, result: Result<DiskOutput, DiskError>) -> Option<Bytes> {
        self.given_back(plan.file);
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

    /// The next read of a walk over the compacted file, from a chunk on, and the chunk behind it.
    pub(crate) fn scrub_part(&mut self, chunk: usize) -> Option<(PartPlan, usize)> {
        let part = self.part.as_ref()?;
        let (chunks, span) = part.chunks_from(chunk, SEGMENT_REPAIR_CHUNKS_MAX)?;
        let length = usize::try_from(span.end - span.start).expect("a few chunks, or the index that is in memory too");
        let next = chunks.end;
        let plan = PartPlan { file: part.file, offset: span.start, length, chunks };
        self.lend(plan.file);
        Some((plan, next))
    }

    pub(crate) fn complete_part_scrub(
        &mut self,
        plan: &PartPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Option<ReadError> {
        self.given_back(plan.file);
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
