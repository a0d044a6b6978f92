//! Reads a damaged write-ahead log up to its first unexplained damage.
//!
//! A [`Cut`] presents the log as if it ended there, so that normal recovery can read it. [`Cut::carry_out`] then makes
//! the disk match. Neither needs to know the log's format.
//!
//! Invariants: the disk is not changed until the operator accepts the loss. A crash during the truncation leaves damage
//! at the same position or earlier. A replica read this way may have lost votes and acknowledgements, so it must not
//! count towards a majority.

use bytes::Bytes;

use super::Disks;
use crate::{
    ids::FileSequence,
    io::{Directory, DiskAction, DiskError, DiskOutput, Exit, FileName},
};

/// The size of each write that zeroes the rest of a file.
const ZEROS: usize = 1 << 20;

/// The WAL position from which everything is discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    file: FileSequence,
    offset: u64,
    /// The size of `file`; zero if it is missing.
    size: u64,
    /// The WAL files after `file`.
    later: Vec<FileSequence>,
    /// The error that start-up reports for this WAL.
    pub reason: Exit,
}

impl Cut {
    /// The cut at the damage that `exit` reports; `None` if that is outside the WAL or already cut off.
    pub(super) fn before(exit: &Exit, earlier: Option<&Self>, number: usize, disks: &mut Disks<'_>) -> Option<Self> {
        let Exit::Damaged { file, offset, .. } = exit else { return None };
        let name = file.strip_prefix(&Directory::Wal.path())?.strip_prefix('/')?;
        let FileName::Wal(file) = FileName::parse(Directory::Wal, name)? else { return None };
        if earlier.is_some_and(|cut| (cut.file, cut.offset) <= (file, *offset)) {
            return None;
        }
        let Ok(DiskOutput::List(files)) = disks(number, DiskAction::List { directory: Directory::Wal }) else {
            return None;
        };
        let mut cut = Self { file, offset: *offset, size: 0, later: Vec::new(), reason: exit.clone() };
        for (name, size) in files {
            match name {
                FileName::Wal(found) if found == file => cut.size = size,
                FileName::Wal(found) if found > file => cut.later.push(found),
                FileName::Wal(_)
                | FileName::Identity
                | FileName::IdentityNew
                | FileName::Reserve
                | FileName::Checkpoint(_)
                | FileName::Image { .. }
                | FileName::Diverged(_)
                | FileName::Segment { .. }
                | FileName::Compacted { .. } => {}
            }
        }
        // Remove the newest file first.
        cut.later.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(earlier) = earlier {
            cut.reason = earlier.reason.clone();
        }
        Some(cut)
    }

    /// Runs a disk operation as if the WAL ended at the cut.
    pub(super) fn run_masked(
        &self,
        number: usize,
        action: DiskAction,
        disks: &mut Disks<'_>,
    ) -> Result<DiskOutput, DiskError> {
        match action {
            DiskAction::List { directory: Directory::Wal } => {
                let output = disks(number, action)?;
                let DiskOutput::List(mut files) = output else { return Ok(output) };
                files.retain(|(file, _)| !matches!(file, FileName::Wal(file) if self.later.contains(file)));
                Ok(DiskOutput::List(files))
            }
            DiskAction::Read { file: FileName::Wal(file), offset, length } if file == self.file => {
                let end = offset.saturating_add(length as u64).min(self.size);
                let length = |from: u64, to: u64| {
                    usize::try_from(to.saturating_sub(from)).expect("the range is within one read")
                };
                let mut bytes = Vec::new();
                if offset < self.offset {
                    let length = length(offset, end.min(self.offset));
                    let output = disks(number, DiskAction::Read { file: FileName::Wal(file), offset, length })?;
                    let DiskOutput::Read(found) = output else { return Ok(output) };
                    bytes.extend_from_slice(&found);
                }
                bytes.resize(length(offset, end), 0);
                Ok(DiskOutput::Read(Bytes::from(bytes)))
            }
            action @ (DiskAction::Read { .. }
            | DiskAction::List { .. }
            | DiskAction::Create { .. }
            | DiskAction::Allocate { .. }
            | DiskAction::Write { .. }
            | DiskAction::Sync { .. }
            | DiskAction::SyncDirectory { .. }
            | DiskAction::Truncate { .. }
            | DiskAction::Rename { .. }
            | DiskAction::Previous(_)
            | DiskAction::Remove { .. }) => disks(number, action),
        }
    }

    /// Permanently discards the WAL after the cut.
    pub(super) fn carry_out(&self, number: usize, disks: &mut Disks<'_>) -> Result<(), Exit> {
        let file = FileName::Wal(self.file);
        let mut run = |operation: &'static str, file: FileName, action: DiskAction| {
            disks(number, action).map(drop).map_err(|error| Exit::DiskFailed { operation, file: file.path(), error })
        };
        for later in &self.later {
            let later = FileName::Wal(*later);
            run("removal", later, DiskAction::Remove { file: later })?;
        }
        let zeros = Bytes::from(vec![0; ZEROS]);
        let mut offset = self.offset;
        while offset < self.size {
            let length = usize::try_from(self.size - offset).unwrap_or(usize::MAX).min(ZEROS);
            run("write", file, DiskAction::Write { file, offset, slices: vec![zeros.slice(..length)] })?;
            offset += length as u64;
        }
        if self.size > 0 {
            run("sync", file, DiskAction::Sync { file })?;
        }
        run("sync", file, DiskAction::SyncDirectory { directory: Directory::Wal })
    }
}
