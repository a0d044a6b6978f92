//! Chooses the next step of a log's repair, and owns the rebuild of lost checksums.
//!
//! Invariant: no step starts while a repair write is in flight, and at most one rebuild runs.

use kauri_base::{
    io::DiskResult,
    limits::{SEGMENT_REPAIR_CHUNKS_MAX, segment_chunk_bytes},
};

use super::{
    checksum_rebuild::{Rebuild, Step},
    chunks::ChunkPlan,
    writes::RepairWriter,
};
use crate::segment::{
    format::{chunk_size, chunks_in},
    store::{ReadPlan, Segments},
};

#[derive(Debug, Default)]
pub(crate) struct RepairPlanner {
    rebuild: Option<Rebuild>,
}

#[derive(Debug)]
#[must_use]
pub enum RepairStep {
    /// Load a checksum file, then call `PartitionLog::complete_read`.
    LoadChecksums(ReadPlan),
    /// Read batches to rebuild lost checksums, then call `PartitionLog::complete_rebuild`.
    Rebuild(ChunkPlan),
    Chunks {
        plan: ChunkPlan,
        /// The partition position after these chunks, where the next step starts.
        position: u64,
        /// No damage follows these chunks.
        is_last: bool,
    },
    /// A repair write is in flight, or no damage is left.
    Nothing,
}

impl RepairPlanner {
    /// Renumbers the rebuild after the first `count` segments were removed.
    pub(crate) fn segments_removed(&mut self, count: usize) {
        if let Some(rebuild) = &mut self.rebuild {
            match rebuild.segment.checked_sub(count) {
                Some(segment) => rebuild.segment = segment,
                None => self.rebuild = None,
            }
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.rebuild.is_none()
    }

    pub(crate) fn plan_repair(&mut self, segments: &mut Segments, repairs: &mut RepairWriter, from: u64) -> RepairStep {
        if !repairs.is_idle() {
            return RepairStep::Nothing;
        }
        repairs.allow_retry();
        if let Some(number) = segments.iter().position(|segment| segment.marks.is_suspect()) {
            segments.pin(number);
            return RepairStep::LoadChecksums(ReadPlan::to_load(&segments[number]));
        }
        if let Some(look) = plan_reread(segments, from, true) {
            return look;
        }
        self.rebuild_plan(segments).or_else(|| plan_reread(segments, from, false)).unwrap_or(RepairStep::Nothing)
    }

    /// Plans the next read of a checksum rebuild.
    fn rebuild_plan(&mut self, segments: &mut Segments) -> Option<RepairStep> {
        if self.rebuild.is_none() {
            let mut segments = segments.iter().enumerate();
            self.rebuild = segments.find_map(|(number, segment)| {
                let rebuild = Rebuild::new(number, Some(segment).filter(|segment| segment.is_loaded)?)?;
                (!segment.marks.has_damaged_bytes(rebuild.chunk..rebuild.lost().end + 1)).then_some(rebuild)
            });
        }
        let rebuild = self.rebuild.as_ref()?;
        let (number, chunk) = (rebuild.segment, rebuild.chunk);
        let end = segments[number].disk_chunks().min(chunk + SEGMENT_REPAIR_CHUNKS_MAX);
        if chunk >= end {
            self.rebuild = None;
            return None;
        }
        Some(RepairStep::Rebuild(ChunkPlan::new(segments, number, chunk..end)))
    }

    pub(crate) fn complete_rebuild(
        &mut self,
        segments: &mut Segments,
        repairs: &RepairWriter,
        plan: ChunkPlan,
        result: DiskResult,
    ) -> Option<usize> {
        let read = plan.complete(segments, repairs, result);
        let rebuild = self.rebuild.as_mut()?;
        let segment = &mut segments[rebuild.segment];
        if read.damage.is_some() || segment.base != read.base || rebuild.chunk != read.chunks.start {
            // Abandon the rebuild: damaged chunks whose checksums are known must be repaired first.
            self.rebuild = None;
            return Some(0);
        }
        let mut rest = read.bytes;
        while !rest.is_empty() {
            let chunk = rest.split_to(rest.len().min(segment_chunk_bytes()));
            match rebuild.take(segment, &chunk) {
                Step::More => {}
                Step::Done(entries) => {
                    let found = entries.iter().filter(|(chunk, _)| !segment.marks.knows_checksum(*chunk)).count();
                    entries.into_iter().for_each(|(chunk, entry)| segment.restore_entry(chunk, entry));
                    self.rebuild = None;
                    return Some(found);
                }
                Step::Incomplete => {
                    self.rebuild = None;
                    return Some(0);
                }
                Step::Unproven => {
                    for chunk in rebuild.lost() {
                        segment.marks.damage(chunk);
                    }
                    self.rebuild = None;
                    return Some(0);
                }
            }
        }
        None
    }
}

fn plan_reread(segments: &mut Segments, from: u64, is_known: bool) -> Option<RepairStep> {
    // One chunk at a time: a bad sector fails a whole read, so two replicas with different bad chunks could not serve
    // each other a larger range.
    let run = |from: u64| {
        segments.iter().enumerate().find_map(|(number, segment)| {
            let first = chunks_in(from.saturating_sub(segment.start.0) + chunk_size() - 1);
            Some((number, segment.marks.damaged_run(first, 1, is_known)?))
        })
    };
    let (number, chunks) = run(from).or_else(|| run(0))?;
    let segment = &segments[number];
    if !segment.is_loaded {
        let plan = ReadPlan::to_load(segment);
        segments.pin(number);
        return Some(RepairStep::LoadChecksums(plan));
    }
    let position = (segment.start + chunks.end as u64 * chunk_size()).0;
    let is_last = run(position).is_none();
    Some(RepairStep::Chunks { plan: ChunkPlan::new(segments, number, chunks), position, is_last })
}
