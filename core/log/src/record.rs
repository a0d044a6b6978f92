//! The records of the WAL.
//!
//! Defines the records and the locations of entry payloads. [`super::wal`] encodes them. `creation`, `state`,
//! `checkpoint` and `build` are opaque here.
//!
//! Invariant: records of one group are replayed in the order they were appended. An entry replaces every entry of its
//! group with the same or a higher index that came before it; nothing else truncates.

use bytes::Bytes;
use kauri_base::{
    ids::{CheckpointNumber, FileSequence, GroupId, LogIndex, Offset, ReplicaId, Term, WriteNumber},
    io::FileName,
};

/// A state change that must survive a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalRecord {
    /// A Raft entry. Truncates its group's log from its index on.
    Entry(EntryRecord),
    /// A Raft hard state. The group's newest one wins.
    HardState {
        group: GroupId,
        replica: ReplicaId,
        term: Term,
        /// Zero: no vote in this term.
        vote: ReplicaId,
        commit: LogIndex,
    },
    /// The payload of an entry whose copy on this disk was damaged, fetched from another replica: same index, term
    /// and payload as the entry it repairs. Truncates nothing.
    Fill(EntryRecord),
    /// A replica was created on this node.
    Create { group: GroupId, replica: ReplicaId, creation: Bytes },
    /// A replica was permanently removed from this node.
    Destroy { group: GroupId, replica: ReplicaId },
    /// A snapshot replaced the group's state.
    Switch { group: GroupId, replica: ReplicaId, state: Bytes },
    /// This build failed to apply the entry at `index`, so the replica stops before it.
    Quarantine { group: GroupId, replica: ReplicaId, index: LogIndex, build: Bytes },
    /// Commits a checkpoint whose files are all durable.
    CheckpointDone { checkpoint: Bytes },
    /// Removes the segments that start below `before`, even if a checkpoint lists them. `position` is that offset's
    /// byte position in the partition.
    Trim { group: GroupId, replica: ReplicaId, before: Offset, position: u64 },
    /// A snapshot transfer is storing batches beyond the replica's applied state. The newest such record wins.
    Fetched { group: GroupId, replica: ReplicaId, origin: BatchOrigin },
}

/// Identifies the Raft history of batches from a snapshot transfer, by the last entry that the sender had applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchOrigin {
    pub index: LogIndex,
    pub term: Term,
    /// The running hash of the Raft log up to `index`.
    pub hash: u64,
    /// The running hash at the last milestone up to `index`: the log's first entry, or a term's first command.
    pub milestone: u64,
    /// The sender's term. Leaders of earlier terms may lack the entry.
    pub sender_term: Term,
}

impl BatchOrigin {
    /// The fields, in the order of every encoding.
    pub fn words(self) -> [u64; 5] {
        [self.index.0, self.term.0, self.hash, self.milestone, self.sender_term.0]
    }

    /// The inverse of [`BatchOrigin::words`]. Fails if `next` does.
    pub fn from_words<E>(mut next: impl FnMut() -> Result<u64, E>) -> Result<Self, E> {
        let (index, term) = (LogIndex(next()?), Term(next()?));
        Ok(Self { index, term, hash: next()?, milestone: next()?, sender_term: Term(next()?) })
    }
}

/// A Raft entry as bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRecord {
    pub group: GroupId,
    pub index: LogIndex,
    pub term: Term,
    pub kind: EntryKind,
    pub context: Bytes,
    pub data: Bytes,
    /// The CRC-32C of `data`, if it is known. The WAL then need not read the data for the entry's checksum.
    pub data_crc: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    Normal,
    ConfChange,
    ConfChangeV2,
}

/// The file that holds the payload of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryFile {
    Wal(FileSequence),
    /// An entry that was not applied when the checkpoint was taken.
    Checkpoint(CheckpointNumber),
}

impl EntryFile {
    pub fn name(self) -> FileName {
        match self {
            Self::Wal(sequence) => FileName::Wal(sequence),
            Self::Checkpoint(number) => FileName::Checkpoint(number),
        }
    }
}

/// The WAL files from `first` to `last`, both included. Some of them may not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileRange {
    pub first: FileSequence,
    pub last: FileSequence,
}

impl FileRange {
    pub fn of(file: FileSequence) -> Self {
        Self { first: file, last: file }
    }

    /// The smallest range that contains both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }

    pub fn contains(self, file: FileSequence) -> bool {
        self.first <= file && file <= self.last
    }
}

/// The location of an entry's payload on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLocation {
    pub file: EntryFile,
    /// Byte offset of context ++ data in the file.
    pub offset: u64,
    pub context_length: u32,
    pub data_length: u32,
    /// CRC-32C over group, index, term, the length of the context, context and data: the same on every replica.
    pub crc: u32,
}

/// One record as recovery found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredRecord {
    /// The WAL write that holds the record. Writes are atomic.
    pub write: WriteNumber,
    /// Entries carry their payload if it is intact, and none if it is damaged.
    pub record: WalRecord,
    /// The payload's position, length and CRC, even if it is damaged. Set for `Entry` and `Fill` records.
    pub location: Option<EntryLocation>,
    /// Whether the payload is intact. Only `Entry` and `Fill` records are returned with a damaged one.
    pub payload: PayloadState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadState {
    Intact,
    /// The payload was durable and now fails its checksum. Group, index, term, length and CRC are still known.
    Damaged,
}

/// The WAL's progress reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalEvent {
    /// The payload location of an `Entry` or `Fill` record. Reported before the write is durable.
    Placed { group: GroupId, index: LogIndex, term: Term, location: EntryLocation },
    /// Every write up to this one is on disk.
    Durable(WriteNumber),
    /// No space for another WAL file. Queued writes still fit, but produce requests must wait for [`WalEvent::Room`].
    Full,
    /// The disk has space again after [`WalEvent::Full`].
    Room,
}
