//! A write-ahead log that a start refuses, read up to the first place that cannot be explained.
//!
//! What lies behind that place is not looked at: the log is shown as if it had ended there, which every start can read.
//! [`Cut::carry_out`] makes the disk what was shown. Both need no rule of their own for what a log may look like.
//!
//! Invariants: a cut is only shown until somebody says that the rest may go. A crash while it is carried out leaves a place
//! that cannot be explained, no later than this one. Whoever reads a log like this has forgotten votes and
//! acknowledgements, and must not be counted on by its group.

use bytes::Bytes;

use super::Disks;
use crate::{
    ids::FileSequence,
    io::{Directory, DiskAction, DiskError, DiskOutput, Exit, FileName},
};

/// Zeros that are written at once.
const ZEROS: usize = 1 << 20;

/// The place in the log that everything behind is given up from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    file: FileSequence,
    offset: u64,
    /// Of that file; zero if it is not there.
    size: u64,
    /// Files behind it.
    later: Vec<FileSequence>,
    /// What a start says to it.
    pub reason: Exit,
}

impl Cut {
    /// The cut before the damage that a reading ended with; `None` if it is not in the log, or was cut off already.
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
                | FileName::Checkpoint(_)
                | FileName::Image { .. }
                | FileName::Diverged(_)
                | FileName::Segment { .. }
                | FileName::Compacted { .. } => {}
            }
        }
        // The newest goes first.
        cut.later.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(earlier) = earlier {
            cut.reason = earlier.reason.clone();
        }
        Some(cut)
    }

    /// What an operation that reads finds, if the log ends here.
    pub(super) fn show(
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
                let length =
                    |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).expect("as long as was asked");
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
            | DiskAction::Write { .. }
            | DiskAction::Sync { .. }
            | DiskAction::SyncDirectory { .. }
            | DiskAction::Truncate { .. }
            | DiskAction::Rename { .. }
            | DiskAction::Previous(_)
            | DiskAction::Remove { .. }) => disks(number, action),
        }
    }

    /// Gives up everything behind the place, for good.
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
