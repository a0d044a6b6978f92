//! Reads of what is compacted: for clients, for whoever looks for damage, and for other replicas.
//!
//! Invariant: a batch that was taken out is no reason to end: whoever asks for an offset gets the next batch that is left,
//! here or in the segments behind. Bytes for readers are verified. Those for other replicas are verified by them, and here as
//! far as a read holds whole chunks: a replica that joins knows only the leader, which must notice its own damage.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    io::{DiskAction, DiskError, DiskOutput, FileName},
    limits::SEGMENT_REPAIR_CHUNKS_MAX,
    time::Monotonic,
};

use super::super::{
    PartitionLog, ReadPlan, ReadResult,
    damage::{Damage, DamageKind, ReadError},
    read::{Goal, Scan},
};

/// A read of a compacted file as bytes. Must be given back to its log, as a [`ReadPlan`].
#[derive(Debug)]
#[must_use]
pub struct PartPlan {
    pub(in super::super) file: FileName,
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

impl PartitionLog {
    /// Looks where readers may look: in what is compacted, then in segments.
    pub(in super::super) fn look_everywhere(&mut self, from: Offset, goal: Goal) -> ReadResult {
        let until = self.compacted.until();
        if from < until
            && let Some(result) = self.look_in_part(from, 0, goal)
        {
            // Segments are no substitute for a damaged file: they hold aborted batches, and readers expect none here.
            return result;
        }
        let from = from.max(until);
        if from < self.begin.offset { ReadResult::Damaged } else { self.look_for(from, goal) }
    }

    /// Looks in the compacted file for what begins in a chunk from this one on; `None` if nothing there is wanted.
    fn look_in_part(&mut self, from: Offset, chunk: usize, goal: Goal) -> Option<ReadResult> {
        let part = self.compacted.part.as_ref()?;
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
        let part = self.compacted.part.as_ref().expect("the caller looked");
        let Some(plan) = part.plan(place, needed, from, goal) else { return ReadResult::Damaged };
        let file = part.file;
        self.compacted.lend(file);
        ReadResult::NeedsDisk(plan)
    }

    /// Makes batches of what a read of a compacted file returned.
    pub(in super::super) fn complete_part_read(
        &mut self,
        plan: &ReadPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<ReadResult, ReadError> {
        self.compacted.given_back(plan.file);
        // Another one may have taken its place; what was read is as good.
        let current = self.compacted.part.as_mut().filter(|part| part.file == plan.file);
        let data_bytes = current.as_ref().map(|part| part.head.data_bytes);
        match plan.scan(result) {
            Err(error) => {
                if let Some(part) = current {
                    part.damage(plan.chunks());
                }
                Err(error)
            }
            Ok(Scan::Found(batches)) => Ok(ReadResult::Ready(batches)),
            Ok(Scan::Learnt(_)) => unreachable!("a compacted file has no side file"),
            // Another file has its batches elsewhere.
            Ok(Scan::Passed { next }) if data_bytes.is_none() => Ok(self.look_everywhere(next, plan.goal)),
            Ok(Scan::Passed { next }) => {
                Ok(self.look_in_part(next, plan.chunks().end, plan.goal).unwrap_or_else(|| {
                    let until = self.compacted.until();
                    self.look_everywhere(next.max(until), plan.goal)
                }))
            }
            Ok(Scan::Short { place, needed, next }) => match data_bytes {
                Some(bytes) if place + needed as u64 <= bytes => Ok(self.plan_part(place, needed, next, plan.goal)),
                Some(bytes) if place < bytes => Err(plan.no_batch(place).into()),
                Some(_) => {
                    let until = self.compacted.until();
                    Ok(self.look_everywhere(next.max(until), plan.goal))
                }
                None => Ok(self.look_everywhere(next, plan.goal)),
            },
        }
    }

    /// Bytes of the compacted file with this number for another replica, from a place on; `None` if it is gone.
    pub fn plan_offered(&mut self, now: Monotonic, number: u64, offset: u64, bytes_max: usize) -> Option<PartPlan> {
        let (file, bytes) = self.compacted.offered(now, number)?;
        let left = bytes.checked_sub(offset).filter(|left| *left > 0)?;
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(bytes_max);
        let plan = PartPlan { file, offset, length, chunks: 0..0 };
        self.compacted.lend(plan.file);
        Some(plan)
    }

    /// What was read for another replica; `None` if it is damaged.
    pub fn complete_offered(&mut self, plan: PartPlan, result: Result<DiskOutput, DiskError>) -> Option<Bytes> {
        self.compacted.given_back(plan.file);
        match result {
            Ok(DiskOutput::Read(bytes)) if bytes.len() == plan.length => {
                match self.compacted.part.as_mut().filter(|part| part.file == plan.file) {
                    Some(part) => part.for_copy(plan.offset, bytes),
                    None => Some(bytes),
                }
            }
            Ok(DiskOutput::Read(_)) | Err(_) => None,
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
        }
    }

    /// The next read of a walk over the compacted file, from a chunk on, and the chunk behind it.
    pub(in super::super) fn scrub_part(&mut self, chunk: usize) -> Option<(PartPlan, usize)> {
        let part = self.compacted.part.as_ref()?;
        let (chunks, span) = part.chunks_from(chunk, SEGMENT_REPAIR_CHUNKS_MAX)?;
        let length = usize::try_from(span.end - span.start).expect("a few chunks, or the index that is in memory too");
        let next = chunks.end;
        let plan = PartPlan { file: part.file, offset: span.start, length, chunks };
        self.compacted.lend(plan.file);
        Some((plan, next))
    }

    pub(in super::super) fn complete_part_scrub(
        &mut self,
        plan: &PartPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Option<ReadError> {
        self.compacted.given_back(plan.file);
        let part = self.compacted.part.as_mut().filter(|part| part.file == plan.file)?;
        let bytes = match result {
            Ok(DiskOutput::Read(bytes)) => bytes,
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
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
