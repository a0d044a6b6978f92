//! Writes repaired chunks and rebuilt checksum entries.
//!
//! One step at a time: write, sync, sync the directory. Invariant: only verified bytes are written, in place, and their
//! damage marks are cleared only after the syncs.

use std::ops::Range;

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, OperationId},
    io::{Directory, DiskAction, DiskError, DiskResult, Effects, Exit, FileName, Issuer, LogComponent, OperationIds},
};

use crate::segment::{
    format::{checksums, chunk_size},
    store::{Operations, Segment},
};

const ISSUER: Issuer = Issuer::Log(LogComponent::Repair);

/// Repair rewrites all known entries of a checksum file that share a block of this size with a lost entry.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug, Default)]
pub(crate) struct RepairWriter {
    stage: Stage,
    operations: Operations,
    /// The last write found the disk full. No write starts until the caller retries.
    disk_full: bool,
}

#[derive(Clone, Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// Verified, and about to be written.
    Wanted(RepairWrite, Vec<Bytes>),
    Writing(RepairWrite),
    Syncing(RepairWrite),
    SyncingDirectory(RepairWrite),
}

#[derive(Clone, Debug)]
struct RepairWrite {
    segment: usize,
    file: FileName,
    offset: u64,
    what: RepairTarget,
}

#[derive(Clone, Debug)]
enum RepairTarget {
    Chunks(Range<usize>),
    Entries(Range<usize>),
}

impl Stage {
    fn job(&self) -> Option<&RepairWrite> {
        match self {
            Self::Idle => None,
            Self::Wanted(job, _) | Self::Writing(job) | Self::Syncing(job) | Self::SyncingDirectory(job) => Some(job),
        }
    }
}

impl RepairWriter {
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    pub(crate) fn disk_full(&self) -> bool {
        self.disk_full
    }

    /// Allows a retry after a full disk.
    pub(super) fn allow_retry(&mut self) {
        self.disk_full = false;
    }

    pub(crate) fn in_flight(&self) -> bool {
        !self.operations.is_empty()
    }

    /// Whether this segment is being repaired.
    pub(crate) fn targets_segment(&self, segment: usize) -> bool {
        self.stage.job().is_some_and(|job| job.segment == segment)
    }

    /// Renumbers the repair after the first `count` segments were removed.
    pub(crate) fn segments_removed(&mut self, count: usize) {
        match &mut self.stage {
            Stage::Idle => {}
            Stage::Wanted(job, _) | Stage::Writing(job) | Stage::Syncing(job) | Stage::SyncingDirectory(job) => {
                job.segment = job.segment.checked_sub(count).expect("a segment is not removed during a repair");
            }
        }
    }

    /// Whether this chunk is being rewritten.
    pub(crate) fn is_repairing(&self, segment: usize, chunk: usize) -> bool {
        self.stage.job().is_some_and(|job| {
            job.segment == segment && matches!(&job.what, RepairTarget::Chunks(chunks) if chunks.contains(&chunk))
        })
    }

    /// Queues verified bytes to overwrite these chunks.
    pub(super) fn write_chunks(&mut self, number: usize, segment: &Segment, chunks: Range<usize>, bytes: Vec<Bytes>) {
        assert!(self.is_idle(), "a log writes one repair at a time");
        self.disk_full = false;
        let offset = chunks.start as u64 * chunk_size();
        let job = RepairWrite { segment: number, file: segment.log_file(), offset, what: RepairTarget::Chunks(chunks) };
        self.stage = Stage::Wanted(job, bytes);
    }

    pub(crate) fn poll(&mut self, group: GroupId, segments: &[Segment], effects: &mut Effects, ids: &mut OperationIds) {
        if !self.operations.is_empty() {
            return;
        }
        if self.is_idle()
            && !self.disk_full
            && let Some((job, slice)) =
                segments.iter().enumerate().find_map(|(number, segment)| entries_of(number, segment))
        {
            self.stage = Stage::Wanted(job, vec![slice]);
        }
        self.stage = match std::mem::take(&mut self.stage) {
            Stage::Idle => Stage::Idle,
            Stage::Wanted(job, slices) => {
                let RepairWrite { file, offset, .. } = job;
                self.operations.start(ISSUER, DiskAction::Write { file, offset, slices }, effects, ids);
                Stage::Writing(job)
            }
            Stage::Writing(job) => {
                self.operations.start(ISSUER, DiskAction::Sync { file: job.file }, effects, ids);
                Stage::Syncing(job)
            }
            Stage::Syncing(job) => {
                // The write may have recreated a missing file.
                let directory = Directory::Group(group);
                self.operations.start(ISSUER, DiskAction::SyncDirectory { directory }, effects, ids);
                Stage::SyncingDirectory(job)
            }
            Stage::SyncingDirectory(_) => unreachable!("a repair ends when its directory sync completes"),
        };
    }

    /// Completes an operation. Call [`RepairWriter::poll`] afterwards.
    pub(crate) fn handle(&mut self, segments: &mut [Segment], id: OperationId, result: DiskResult) -> Result<(), Exit> {
        let operation = self.operations.take(id);
        match (&self.stage, result) {
            // The damage stays marked, so the repair is retried.
            (Stage::Writing(_), Err(DiskError::Full)) => {
                self.stage = Stage::Idle;
                self.disk_full = true;
            }
            (_, result) => {
                operation.check(result)?;
            }
        }
        if let Stage::SyncingDirectory(job) = &self.stage {
            let marks = &mut segments[job.segment].marks;
            match job.what.clone() {
                RepairTarget::Chunks(chunks) => chunks.for_each(|chunk| marks.mark_intact(chunk)),
                RepairTarget::Entries(entries) => marks.restored(entries),
            }
            self.stage = Stage::Idle;
        }
        Ok(())
    }

    /// Completes an operation of a removed log, without starting another.
    pub(crate) fn abandon(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        let operation = self.operations.take(id);
        match result {
            Err(DiskError::Full) => Ok(()),
            result => operation.check(result).map(drop),
        }
    }
}

/// Builds a write that restores lost checksum file entries from memory, along with the others in the same block.
fn entries_of(number: usize, segment: &Segment) -> Option<(RepairWrite, Bytes)> {
    if !segment.is_loaded || !segment.marks.has_lost_entries() {
        return None;
    }
    let entries = segment.recorded_entries();
    let is_known = |entry: usize| entry < entries && segment.marks.knows_checksum(entry);
    let has_header = segment.marks.has_lost_header();
    let lost = if has_header { 0 } else { segment.marks.lost_entries().find(|entry| is_known(*entry))? };
    let block = |entry: usize| checksums::entry_offset(entry) / BLOCK_BYTES;
    let shares_block = |entry: &usize| is_known(*entry) && block(*entry) == block(lost);
    let first = (0..lost).rev().take_while(shares_block).last().unwrap_or(lost);
    let end = (lost..entries).take_while(shares_block).last().map_or(lost, |last| last + 1);
    let mut slice = Vec::new();
    if first == 0 {
        slice.extend_from_slice(&checksums::encode_header(segment.group, segment.base, segment.discarded));
    }
    // Encode each entry as its own write: its chunk is durable even if the other entries are torn.
    for entry in first..end {
        let bytes = checksums::encode_entries(segment.group, segment.base, entry, &[segment.checksum_entry(entry)]);
        slice.extend_from_slice(&bytes);
    }
    let offset = if first == 0 { 0 } else { checksums::entry_offset(first) };
    let job =
        RepairWrite { segment: number, file: segment.checksum_file(), offset, what: RepairTarget::Entries(first..end) };
    Some((job, slice.into()))
}
