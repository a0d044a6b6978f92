//! On a disk that no fault has harmed, every chunk of a segment is durable in the segment or in the WAL.
//!
//! Each disk is checked alone, after every start and whenever a WAL file goes. Repair from a peer would hide a loss,
//! and a power cut hits the peers too. A copy never writes a chunk that the segment has, and no list is written twice.

use kauri_core::{
    ids::FileSequence,
    io::{DiskAction, DiskOperation, FileName, PreviousFiles, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
    log::segment::PartitionLog,
};

use crate::{
    failure::Failure,
    world::{
        World,
        core::Core,
        disk::{Disk, segments::LIST_BYTES},
        node::node_id,
    },
};

impl<C: Core> World<C> {
    /// Checks all chunks of a node.
    pub(crate) fn check_references(&self, node: usize) -> Result<(), Failure> {
        self.check_logs(node, |disk, log| check_log(disk, log, Wal::Stays))
    }

    /// Checks the operations that a node is about to start.
    pub(crate) fn check_references_before(&self, node: usize, operations: &[DiskOperation]) -> Result<(), Failure> {
        operations.iter().try_for_each(|operation| match operation.action {
            DiskAction::Rename { from: FileName::Wal(file), .. } | DiskAction::Remove { file: FileName::Wal(file) } => {
                self.check_logs(node, |disk, log| check_log(disk, log, Wal::Loses(file)))
            }
            DiskAction::Write { file: file @ FileName::Segment { .. }, offset, .. } => {
                self.check_logs(node, |disk, log| check_write(disk, log, file, offset as usize))
            }
            DiskAction::Previous(PreviousFiles::KeepDiverged { group, .. }) => {
                self.check_logs(
                    node,
                    |disk, log| if log.group() == group { check_log(disk, log, Wal::LeftBehind) } else { Ok(()) },
                )
            }
            _ => Ok(()),
        })
    }

    fn check_logs(
        &self,
        node: usize,
        check: impl Fn(&Disk, &PartitionLog) -> Result<(), String>,
    ) -> Result<(), Failure> {
        let is_checked = self.plan.writes_once() && self.is_undamaged(node);
        let Some(process) = self.nodes[node].process.as_ref().filter(|_| is_checked) else { return Ok(()) };
        let checked = process.core.logs().into_iter().try_for_each(|log| check(self.disk(node), log));
        checked
            .map_err(|what| Failure::new("references_hold", format!("node {}: {what}", node_id(node))).at(self.now()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wal {
    Stays,
    /// Only the chunks that lie in this file are checked.
    Loses(FileSequence),
    /// The log's files are set aside without it.
    LeftBehind,
}

fn check_log(disk: &Disk, log: &PartitionLog, wal: Wal) -> Result<(), String> {
    for (file, proven_bytes) in log.files() {
        let FileName::Segment { base, .. } = file else { continue };
        let lists = log.references_of(base).map_or(0, |references| references.lists as usize);
        let stored = |position| disk.readable(file, position as u64, segment_chunk_bytes()).unwrap_or_default();
        let lost = |position| Err(format!("the chunk at byte {position} of {} is lost", file.path()));
        for stripe in 0..lists {
            let chunks =
                disk.list_of(file, stripe).ok_or_else(|| format!("list {stripe} of {} is lost", file.path()))?;
            for chunk in chunks {
                let is_in_wal = match wal {
                    Wal::Stays => chunk.gather(disk).is_some(),
                    Wal::Loses(file) => !chunk.lies_in(file, &(0..u64::MAX)),
                    Wal::LeftBehind => false,
                };
                if !is_in_wal && !chunk.verifies(&stored(chunk.position)) {
                    return lost(chunk.position);
                }
            }
        }
        // A stripe that does not refer to the WAL must have its bytes in the `.log`.
        for stripe in (lists..proven_bytes as usize / segment_stripe_bytes()).filter(|_| wal == Wal::Stays) {
            let start = stripe * segment_stripe_bytes();
            if disk.seek_data(file, start as u64).is_none_or(|data| data as usize >= start + segment_stripe_bytes()) {
                return lost(start);
            }
        }
    }
    Ok(())
}

/// A torn write could destroy what it overwrites.
fn check_write(disk: &Disk, log: &PartitionLog, file: FileName, offset: usize) -> Result<(), String> {
    let FileName::Segment { group, base, kind } = file else { return Ok(()) };
    let Some(references) = log.references_of(base).filter(|_| group == log.group()) else { return Ok(()) };
    let overwrites = match kind {
        SegmentFile::References => offset < references.lists as usize * LIST_BYTES,
        // A repair may rewrite a chunk whose checksum a power cut has destroyed.
        SegmentFile::Log if (offset as u64) < references.listed_bytes() && !log.is_repairing() => {
            let chunks = disk.list_of(file, offset / segment_stripe_bytes()).unwrap_or_default();
            let stored = disk.readable(file, offset as u64, segment_chunk_bytes()).unwrap_or_default();
            chunks.iter().any(|chunk| chunk.position == offset && chunk.verifies(&stored))
        }
        SegmentFile::Log | SegmentFile::Checksums => false,
    };
    if overwrites { Err(format!("the synced bytes at {offset} of {} are written again", file.path())) } else { Ok(()) }
}
