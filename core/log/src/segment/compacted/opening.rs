//! Finds the current compacted file at startup.
//!
//! Invariant: the newest complete file is used, after a sync, because a killed process may have left its trailer in the
//! page cache. Older and unfinished files are removed. A damaged file that may hold the only copy of records stays
//! until it is replaced.

use std::collections::VecDeque;

use kauri_base::{
    ids::{GroupId, Offset, ReplicaId},
    io::{Directory, DiskAction, DiskResult, FileName},
};

use super::{
    Compacted,
    format::{TRAILER_BYTES, Trailer, decode_head, decode_index, tail_bytes},
    part::CompactedFile,
};
use crate::segment::store::read_bytes;

/// Large enough for the whole index of most files.
const FIRST_READ_BYTES: u64 = 16 << 10;

#[derive(Debug)]
pub(crate) struct Opening {
    group: GroupId,
    /// Unexamined files and their lengths, newest first.
    waiting: VecDeque<(FileName, u64)>,
    /// Set if the index is larger than the first read.
    head: Option<Trailer>,
    compacted: Compacted,
    is_durable: bool,
}

impl Opening {
    /// `files` is the listing of the group's directory.
    pub(crate) fn new(group: GroupId, own: ReplicaId, files: &[(FileName, u64)]) -> Self {
        let mut waiting = Vec::new();
        let mut compacted = Compacted::default();
        for &(file, bytes) in files {
            // Files of an earlier replica on this node may have diverged, and this log does not own them.
            if let FileName::Compacted { replica, number, .. } = file
                && replica == own
            {
                compacted.last_number = compacted.last_number.max(number);
                waiting.push((file, bytes));
            }
        }
        waiting.sort_unstable_by(|one, other| other.cmp(one));
        Self { group, waiting: waiting.into(), head: None, compacted, is_durable: false }
    }

    /// The next operations, which may run concurrently. Empty when done.
    pub(crate) fn next_actions(&self) -> Vec<DiskAction> {
        match &self.compacted.part {
            Some(_) if self.is_durable => Vec::new(),
            Some(part) => {
                let directories = [part.file.directory(), Directory::Groups, Directory::Root];
                let syncs = directories.map(|directory| DiskAction::SyncDirectory { directory });
                std::iter::once(DiskAction::Sync { file: part.file }).chain(syncs).collect()
            }
            None => self.next_read().into_iter().collect(),
        }
    }

    fn next_read(&self) -> Option<DiskAction> {
        let (file, bytes) = *self.waiting.front()?;
        let wanted = self.head.map_or(FIRST_READ_BYTES, |head| tail_bytes(head.data_bytes)).min(bytes);
        let length = usize::try_from(wanted).expect("an index fits into memory");
        Some(DiskAction::Read { file, offset: bytes - wanted, length })
    }

    /// Whether the chosen file is being synced.
    pub(crate) fn is_syncing(&self) -> bool {
        self.compacted.part.is_some()
    }

    pub(crate) fn synced(&mut self) {
        self.is_durable = true;
    }

    /// Handles a completed read. An unreadable file counts as damaged.
    pub(crate) fn take(&mut self, result: DiskResult) {
        let tail = result.map(read_bytes).unwrap_or_default();
        let (file, bytes) = *self.waiting.front().expect("the compacted file that was read is still queued");
        let Some(head) = decode_head(self.group, &tail, bytes) else { return self.skip_file() };
        let length = usize::try_from(tail_bytes(head.data_bytes)).expect("an index fits into memory");
        debug_assert!(length >= TRAILER_BYTES);
        let Some(begin) = tail.len().checked_sub(length) else {
            if self.head.replace(head).is_some() {
                // The second read did not return the whole index either.
                self.skip_file();
            }
            return;
        };
        match decode_index(head, &tail[begin..]) {
            Some(chunks) => {
                self.waiting.pop_front();
                self.compacted.part = Some(CompactedFile::new(file, self.group, head, &chunks));
            }
            None => self.skip_file(),
        }
    }

    /// Skips a damaged or incomplete file.
    fn skip_file(&mut self) {
        let (file, _) = self.waiting.pop_front().expect("the compacted file that was read is still queued");
        self.head = None;
        self.compacted.damaged.push(file);
    }

    /// Ends the opening. Damaged files are removed only if the chosen file reaches `needed`, where segments take over.
    pub(crate) fn finish(mut self, needed: Offset) -> Compacted {
        self.compacted.obsolete.extend(self.waiting.into_iter().map(|(file, _)| file));
        if self.compacted.until() >= needed {
            self.compacted.obsolete.extend(self.compacted.damaged.drain(..));
        }
        self.compacted
    }
}
