//! Finds the compacted file that counts, at a start.
//!
//! Invariant: of several the newest that is whole counts, and only when it is durable: a process that ended may have left the
//! last word on it to the page cache. What is older goes, and what a crash left unfinished; but a file that may hold what
//! nothing else here does stays until something takes its place.

use std::collections::VecDeque;

use kauri_base::{
    ids::{GroupId, Offset, ReplicaId},
    io::{Directory, DiskAction, DiskError, DiskOutput, FileName},
};

use super::{
    Compacted,
    format::{Head, TRAILER_BYTES, decode_head, decode_index, tail_bytes},
    part::Part,
};
use crate::segment::store::read_bytes;

/// What is read of a file at first: the whole index of most.
const FIRST_READ_BYTES: u64 = 16 << 10;

#[derive(Debug)]
pub(crate) struct Opening {
    group: GroupId,
    /// With their lengths, the newest first.
    waiting: VecDeque<(FileName, u64)>,
    /// Its head says that more must be read.
    head: Option<Head>,
    compacted: Compacted,
    is_durable: bool,
}

impl Opening {
    /// Of what was found in the directory of a group.
    pub(crate) fn new(group: GroupId, own: ReplicaId, files: &[(FileName, u64)]) -> Self {
        let mut waiting = Vec::new();
        let mut compacted = Compacted::default();
        for &(file, bytes) in files {
            // What a replica left that had the place of this one may not be what its group goes on with, and is not this
            // log's to remove.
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

    /// What is to be done next, all at once; nothing when it is known which file counts.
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

    /// Whether the newest file that is whole is being synced.
    pub(crate) fn is_syncing(&self) -> bool {
        self.compacted.part.is_some()
    }

    /// All syncs are over.
    pub(crate) fn synced(&mut self) {
        self.is_durable = true;
    }

    /// The read is over. What cannot be read is not whole.
    pub(crate) fn take(&mut self, result: Result<DiskOutput, DiskError>) {
        let tail = result.map(read_bytes).unwrap_or_default();
        let (file, bytes) = *self.waiting.front().expect("it was read");
        let Some(head) = decode_head(self.group, &tail, bytes) else { return self.pass_over() };
        let length = usize::try_from(tail_bytes(head.data_bytes)).expect("an index fits into memory");
        debug_assert!(length >= TRAILER_BYTES);
        let Some(begin) = tail.len().checked_sub(length) else {
            if self.head.replace(head).is_some() {
                // The whole of it was wanted, and is not there.
                self.pass_over();
            }
            return;
        };
        match decode_index(head, &tail[begin..]) {
            Some(chunks) => {
                self.waiting.pop_front();
                self.compacted.part = Some(Part::new(file, self.group, head, &chunks));
            }
            None => self.pass_over(),
        }
    }

    /// This one is not whole: an older one may be.
    fn pass_over(&mut self) {
        let (file, _) = self.waiting.pop_front().expect("it was read");
        self.head = None;
        self.compacted.damaged.push(file);
    }

    /// `needed`: before this offset there are no segments.
    pub(crate) fn finish(mut self, needed: Offset) -> Compacted {
        self.compacted.useless.extend(self.waiting.into_iter().map(|(file, _)| file));
        if self.compacted.until() >= needed {
            self.compacted.useless.extend(self.compacted.damaged.drain(..));
        }
        self.compacted
    }
}
