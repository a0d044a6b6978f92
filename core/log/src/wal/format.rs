//! The WAL format, version 1. See docs/reference/wal-format.md.
//!
//! A write has a header, a *directory* (its records without payloads), a copy of the previous write's directory, the
//! payloads, and padding to a whole block. Numbers are little-endian. Checksums form a chain: the header holds the CRCs
//! of the previous header and both directories, which hold the CRC of each payload.
//!
//! Invariant: a length is used only after its checksum was verified. Does no I/O.

use bytes::{BufMut, Bytes};
use kauri_base::{
    ids::{FileSequence, GroupId, LogIndex, Offset, ReplicaId, Term, WriteNumber},
    limits::WAL_BLOCK_BYTES,
};
use kauri_protocol::crc;

use crate::record::{BatchOrigin, EntryFile, EntryKind, EntryLocation, EntryRecord, WalRecord};

pub(crate) const HEADER_BYTES: usize = 128;
/// The version this build writes, and the only one it reads.
pub(crate) const VERSION: u16 = 1;
/// Marks the first write after startup.
const FLAG_OPENS: u16 = 1;
const MAGIC: [u8; 8] = *b"KauriWAL";
/// Byte offset of the CRC within a header.
const CRC_AT: usize = 12;

/// A random number generated with the data directory. It is in every header, so that payload bytes sent by a client, or
/// files of another directory, are never taken for a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalKey(pub u64);

/// The fixed part at the start of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) key: WalKey,
    /// Whether this is the first write after startup, which may hold records copied from files that recovery dropped.
    pub(crate) opens: bool,
    pub(crate) file: FileSequence,
    /// Where the write starts in its file.
    pub(crate) offset: u64,
    pub(crate) number: WriteNumber,
    /// Every write up to this one was synced before this one was issued.
    pub(crate) synced: WriteNumber,
    /// Where the previous write ended, and the CRC of its header. All zero in the very first write.
    pub(crate) previous: PreviousWrite,
    pub(crate) items: u32,
    pub(crate) directory: Extent,
    pub(crate) previous_directory: Extent,
    pub(crate) payload_length: u64,
    /// The file's initial size, to detect truncation.
    pub(crate) file_bytes: u64,
}

/// A write's link to its predecessor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PreviousWrite {
    pub(crate) file: FileSequence,
    /// The file offset after the predecessor's padding.
    pub(crate) end: u64,
    pub(crate) header_crc: u32,
}

/// Length and checksum of some bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) length: u32,
    pub(crate) crc: u32,
}

/// Why bytes are not a header this build can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// Zeros, other bytes, or a header that is not intact.
    Absent,
    /// An intact header of another data directory.
    Foreign,
    /// An intact header of this data directory, of a version this build does not know.
    Version(u16),
}

impl Extent {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self { length: length32(bytes.len()), crc: crc::of(bytes) }
    }

    pub(crate) fn matches(self, bytes: &[u8]) -> bool {
        self.length as usize == bytes.len() && self.crc == crc::of(bytes)
    }
}

impl Header {
    /// Returns the header's bytes and CRC.
    pub(crate) fn encode(&self) -> ([u8; HEADER_BYTES], u32) {
        let mut bytes = [0; HEADER_BYTES];
        let mut out = &mut bytes[..];
        out.put_slice(&MAGIC);
        out.put_u16_le(VERSION);
        out.put_u16_le(if self.opens { FLAG_OPENS } else { 0 });
        out.put_u32_le(0); // CRC, below
        out.put_u64_le(self.key.0);
        out.put_u64_le(self.file.0);
        out.put_u64_le(self.offset);
        out.put_u64_le(self.number.0);
        out.put_u64_le(self.synced.0);
        out.put_u64_le(self.previous.file.0);
        out.put_u64_le(self.previous.end);
        out.put_u32_le(self.previous.header_crc);
        out.put_u32_le(self.items);
        out.put_u32_le(self.directory.length);
        out.put_u32_le(self.directory.crc);
        out.put_u32_le(self.previous_directory.length);
        out.put_u32_le(self.previous_directory.crc);
        out.put_u64_le(self.payload_length);
        out.put_u64_le(self.file_bytes);
        let crc = header_crc(&bytes);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        round_trip!(&(*self, crc), &bytes, |bytes| Self::decode(bytes, self.key).ok());
        (bytes, crc)
    }

    /// Parses the first [`HEADER_BYTES`] of `bytes`; also returns the header's CRC. Magic, CRC and key keep their
    /// positions in all versions.
    pub(crate) fn decode(bytes: &[u8], key: WalKey) -> Result<(Self, u32), HeaderError> {
        let Some(bytes) = bytes.get(..HEADER_BYTES) else { return Err(HeaderError::Absent) };
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("the slice has 4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice has 8 bytes"));
        if bytes[..8] != MAGIC || u32_at(CRC_AT) != header_crc(bytes) {
            return Err(HeaderError::Absent);
        }
        if u64_at(16) != key.0 {
            return Err(HeaderError::Foreign);
        }
        let version = u16::from_le_bytes([bytes[8], bytes[9]]);
        // Other flags and the reserved tail are zero in version 1: a later build that uses them raises the version.
        let flags = u16::from_le_bytes([bytes[10], bytes[11]]);
        if version != VERSION {
            return Err(HeaderError::Version(version));
        }
        // No real log reaches such numbers. Rejecting them lets readers increment without overflow.
        if [24, 40, 48, 56].into_iter().any(|at| u64_at(at) > u64::MAX / 2) {
            return Err(HeaderError::Absent);
        }
        let header = Self {
            key,
            opens: flags & FLAG_OPENS != 0,
            file: FileSequence(u64_at(24)),
            offset: u64_at(32),
            number: WriteNumber(u64_at(40)),
            synced: WriteNumber(u64_at(48)),
            previous: PreviousWrite { file: FileSequence(u64_at(56)), end: u64_at(64), header_crc: u32_at(72) },
            items: u32_at(76),
            directory: Extent { length: u32_at(80), crc: u32_at(84) },
            previous_directory: Extent { length: u32_at(88), crc: u32_at(92) },
            payload_length: u64_at(96),
            file_bytes: u64_at(104),
        };
        Ok((header, u32_at(CRC_AT)))
    }

    /// False for a misplaced header, or a stale one in a recycled file.
    pub(crate) fn belongs(&self, file: FileSequence, offset: u64) -> bool {
        self.file == file && self.offset == offset
    }

    /// The file offset of this write's record directory.
    pub(crate) fn directory_start(&self) -> u64 {
        self.offset.saturating_add(HEADER_BYTES as u64)
    }

    /// The total length of this write's record directory and its copy of the previous write's record directory.
    pub(crate) fn directories_length(&self) -> u64 {
        u64::from(self.directory.length) + u64::from(self.previous_directory.length)
    }

    /// Offset in the file of the first payload.
    pub(crate) fn payload_start(&self) -> u64 {
        self.directory_start().saturating_add(self.directories_length())
    }

    /// Offset in the file where the next write starts.
    pub(crate) fn end(&self) -> u64 {
        block_end(self.payload_start().saturating_add(self.payload_length))
    }

    /// The next write's link to this one.
    pub(crate) fn as_previous(&self, crc: u32) -> PreviousWrite {
        PreviousWrite { file: self.file, end: self.end(), header_crc: crc }
    }
}

/// The next multiple of the block size.
pub(crate) fn block_end(offset: u64) -> u64 {
    let block = WAL_BLOCK_BYTES as u64;
    offset.checked_next_multiple_of(block).unwrap_or(u64::MAX)
}

fn header_crc(bytes: &[u8]) -> u32 {
    let crc = crc::of(&bytes[..CRC_AT]);
    crc::append(crc, &bytes[CRC_AT + 4..HEADER_BYTES])
}

fn length32(length: usize) -> u32 {
    u32::try_from(length).expect("a write holds less than 4 GiB")
}

/// One item of a WAL write's record directory: a record without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Entry(EntryItem),
    HardState { group: GroupId, replica: ReplicaId, term: Term, vote: ReplicaId, commit: LogIndex },
    Fill(EntryItem),
    Create { group: GroupId, replica: ReplicaId, blob: Blob },
    Destroy { group: GroupId, replica: ReplicaId },
    Switch { group: GroupId, replica: ReplicaId, blob: Blob },
    Quarantine { group: GroupId, replica: ReplicaId, index: LogIndex, blob: Blob },
    CheckpointDone { blob: Blob },
    Trim { group: GroupId, replica: ReplicaId, before: Offset, position: u64 },
    Fetched { group: GroupId, replica: ReplicaId, origin: BatchOrigin },
}

/// An entry. Its payload, context then data, starts at byte `payload_pos` of the write's payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryItem {
    pub(crate) group: GroupId,
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) kind: EntryKind,
    pub(crate) payload_pos: u32,
    pub(crate) context_length: u32,
    pub(crate) data_length: u32,
    pub(crate) crc: u32,
}

/// Opaque bytes that start at byte `payload_pos` of the write's payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) payload_pos: u32,
    pub(crate) length: u32,
    pub(crate) crc: u32,
}

/// Why a record directory with a valid checksum cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DirectoryError {
    #[error("record kind {0} is unknown to this build")]
    UnknownKind(u8),
    #[error("entry type {0} is unknown to this build")]
    UnknownEntryKind(u8),
    #[error("the directory ends within an item or holds more or fewer items than its header says")]
    Length,
    #[error("payloads do not lie one after the other")]
    Position,
}

const KIND_ENTRY: u8 = 1;
const KIND_HARD_STATE: u8 = 2;
const KIND_FILL: u8 = 3;
const KIND_CREATE: u8 = 4;
const KIND_DESTROY: u8 = 5;
const KIND_SWITCH: u8 = 6;
const KIND_QUARANTINE: u8 = 7;
const KIND_CHECKPOINT_DONE: u8 = 8;
const KIND_TRIM: u8 = 9;
const KIND_FETCHED: u8 = 10;

/// CRC-32C of an entry's group, index, term and payload. It is equal on all replicas.
pub fn entry_crc(group: GroupId, index: LogIndex, term: Term, context: &[u8], data: &[u8]) -> u32 {
    let identity = entry_identity(group, index, term, length32(context.len()));
    let crc = crc::append(crc::of(&identity), context);
    crc::append(crc, data)
}

/// Like [`entry_crc`], for an entry whose context and data are concatenated in one slice.
pub(crate) fn entry_payload_crc(
    group: GroupId,
    index: LogIndex,
    term: Term,
    context_length: u32,
    payload: &[u8],
) -> u32 {
    crc::append(crc::of(&entry_identity(group, index, term, context_length)), payload)
}

fn entry_identity(group: GroupId, index: LogIndex, term: Term, context_length: u32) -> [u8; 28] {
    let mut identity = [0; 28];
    let mut out = &mut identity[..];
    out.put_u64_le(group.0);
    out.put_u64_le(index.0);
    out.put_u64_le(term.0);
    out.put_u32_le(context_length);
    identity
}

impl Item {
    /// Builds the directory item of a record whose payload starts at byte `payload_pos` of the write's payloads.
    pub(crate) fn of(record: &WalRecord, payload_pos: u32) -> Self {
        let blob = |bytes: &Bytes| Blob { payload_pos, length: length32(bytes.len()), crc: crc::of(bytes) };
        match *record {
            WalRecord::Entry(ref entry) => Self::Entry(EntryItem::of(entry, payload_pos)),
            WalRecord::Fill(ref entry) => Self::Fill(EntryItem::of(entry, payload_pos)),
            WalRecord::HardState { group, replica, term, vote, commit } => {
                Self::HardState { group, replica, term, vote, commit }
            }
            WalRecord::Create { group, replica, ref creation } => Self::Create { group, replica, blob: blob(creation) },
            WalRecord::Destroy { group, replica } => Self::Destroy { group, replica },
            WalRecord::Switch { group, replica, ref state } => Self::Switch { group, replica, blob: blob(state) },
            WalRecord::Quarantine { group, replica, index, ref build } => {
                Self::Quarantine { group, replica, index, blob: blob(build) }
            }
            WalRecord::CheckpointDone { ref checkpoint } => Self::CheckpointDone { blob: blob(checkpoint) },
            WalRecord::Trim { group, replica, before, position } => Self::Trim { group, replica, before, position },
            WalRecord::Fetched { group, replica, origin } => Self::Fetched { group, replica, origin },
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let _start = out.len();
        match *self {
            Self::Entry(entry) => entry.encode(KIND_ENTRY, out),
            Self::Fill(entry) => entry.encode(KIND_FILL, out),
            Self::HardState { group, replica, term, vote, commit } => {
                out.put_u8(KIND_HARD_STATE);
                out.put_u64_le(group.0);
                out.put_u64_le(replica.0);
                out.put_u64_le(term.0);
                out.put_u64_le(vote.0);
                out.put_u64_le(commit.0);
            }
            Self::Create { group, replica, blob } => {
                encode_replica(KIND_CREATE, group, replica, out);
                blob.encode(out);
            }
            Self::Destroy { group, replica } => encode_replica(KIND_DESTROY, group, replica, out),
            Self::Switch { group, replica, blob } => {
                encode_replica(KIND_SWITCH, group, replica, out);
                blob.encode(out);
            }
            Self::Quarantine { group, replica, index, blob } => {
                encode_replica(KIND_QUARANTINE, group, replica, out);
                out.put_u64_le(index.0);
                blob.encode(out);
            }
            Self::CheckpointDone { blob } => {
                out.put_u8(KIND_CHECKPOINT_DONE);
                blob.encode(out);
            }
            Self::Trim { group, replica, before, position } => {
                encode_replica(KIND_TRIM, group, replica, out);
                out.put_i64_le(before.0);
                out.put_u64_le(position);
            }
            Self::Fetched { group, replica, origin } => {
                encode_replica(KIND_FETCHED, group, replica, out);
                origin.words().into_iter().for_each(|word| out.put_u64_le(word));
            }
        }
        round_trip!(unchecked self, &out[_start..], |bytes| Self::decode(&mut Fields(bytes)).ok());
    }

    fn decode(input: &mut Fields<'_>) -> Result<Self, DirectoryError> {
        let [kind] = input.take()?;
        match kind {
            KIND_ENTRY => Ok(Self::Entry(EntryItem::decode(input)?)),
            KIND_FILL => Ok(Self::Fill(EntryItem::decode(input)?)),
            KIND_HARD_STATE => Ok(Self::HardState {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                term: Term(input.u64()?),
                vote: ReplicaId(input.u64()?),
                commit: LogIndex(input.u64()?),
            }),
            KIND_CREATE => Ok(Self::Create {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                blob: Blob::decode(input)?,
            }),
            KIND_DESTROY => Ok(Self::Destroy { group: GroupId(input.u64()?), replica: ReplicaId(input.u64()?) }),
            KIND_SWITCH => Ok(Self::Switch {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                blob: Blob::decode(input)?,
            }),
            KIND_QUARANTINE => Ok(Self::Quarantine {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                index: LogIndex(input.u64()?),
                blob: Blob::decode(input)?,
            }),
            KIND_CHECKPOINT_DONE => Ok(Self::CheckpointDone { blob: Blob::decode(input)? }),
            KIND_FETCHED => Ok(Self::Fetched {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                origin: BatchOrigin::from_words(|| input.u64())?,
            }),
            KIND_TRIM => Ok(Self::Trim {
                group: GroupId(input.u64()?),
                replica: ReplicaId(input.u64()?),
                before: Offset(i64::from_le_bytes(input.take()?)),
                position: input.u64()?,
            }),
            unknown => Err(DirectoryError::UnknownKind(unknown)),
        }
    }

    /// Position and length of the payload, if the record has one.
    pub(crate) fn payload(&self) -> Option<(u32, u64)> {
        match *self {
            Self::Entry(entry) | Self::Fill(entry) => {
                Some((entry.payload_pos, u64::from(entry.context_length) + u64::from(entry.data_length)))
            }
            Self::Create { blob, .. }
            | Self::Switch { blob, .. }
            | Self::Quarantine { blob, .. }
            | Self::CheckpointDone { blob } => Some((blob.payload_pos, u64::from(blob.length))),
            Self::HardState { .. } | Self::Destroy { .. } | Self::Trim { .. } | Self::Fetched { .. } => None,
        }
    }

    /// The CRC its payload must have, and the CRC to start from when computing it.
    pub(crate) fn checksum(&self) -> (u32, u32) {
        match *self {
            Self::Entry(entry) | Self::Fill(entry) => {
                let identity = entry_identity(entry.group, entry.index, entry.term, entry.context_length);
                (entry.crc, crc::of(&identity))
            }
            Self::Create { blob, .. }
            | Self::Switch { blob, .. }
            | Self::Quarantine { blob, .. }
            | Self::CheckpointDone { blob } => (blob.crc, 0),
            Self::HardState { .. } | Self::Destroy { .. } | Self::Trim { .. } | Self::Fetched { .. } => (0, 0),
        }
    }

    /// The payload location of an `Entry` or `Fill` record, given the file offset of the write's payloads.
    pub(crate) fn location(&self, file: FileSequence, payload_start: u64) -> Option<EntryLocation> {
        match *self {
            Self::Entry(entry) | Self::Fill(entry) => Some(EntryLocation {
                file: EntryFile::Wal(file),
                offset: payload_start + u64::from(entry.payload_pos),
                context_length: entry.context_length,
                data_length: entry.data_length,
                crc: entry.crc,
            }),
            Self::HardState { .. }
            | Self::Create { .. }
            | Self::Destroy { .. }
            | Self::Switch { .. }
            | Self::Quarantine { .. }
            | Self::CheckpointDone { .. }
            | Self::Trim { .. }
            | Self::Fetched { .. } => None,
        }
    }

    /// The `Entry` or `Fill` record with an empty payload, for when the payload is damaged. `None` for other kinds.
    pub(crate) fn without_payload(self) -> Option<WalRecord> {
        let empty = |entry: EntryItem| EntryRecord {
            group: entry.group,
            index: entry.index,
            term: entry.term,
            kind: entry.kind,
            context: Bytes::new(),
            data: Bytes::new(),
            data_crc: None,
        };
        match self {
            Self::Entry(entry) => Some(WalRecord::Entry(empty(entry))),
            Self::Fill(entry) => Some(WalRecord::Fill(empty(entry))),
            Self::HardState { .. }
            | Self::Create { .. }
            | Self::Destroy { .. }
            | Self::Switch { .. }
            | Self::Quarantine { .. }
            | Self::CheckpointDone { .. }
            | Self::Trim { .. }
            | Self::Fetched { .. } => None,
        }
    }

    /// Rebuilds the record from its verified payload.
    pub(crate) fn into_record(self, payload: Bytes) -> WalRecord {
        match self {
            Self::Entry(entry) => WalRecord::Entry(entry.into_record(payload)),
            Self::Fill(entry) => WalRecord::Fill(entry.into_record(payload)),
            Self::HardState { group, replica, term, vote, commit } => {
                WalRecord::HardState { group, replica, term, vote, commit }
            }
            Self::Create { group, replica, .. } => WalRecord::Create { group, replica, creation: payload },
            Self::Destroy { group, replica } => WalRecord::Destroy { group, replica },
            Self::Switch { group, replica, .. } => WalRecord::Switch { group, replica, state: payload },
            Self::Quarantine { group, replica, index, .. } => {
                WalRecord::Quarantine { group, replica, index, build: payload }
            }
            Self::CheckpointDone { .. } => WalRecord::CheckpointDone { checkpoint: payload },
            Self::Trim { group, replica, before, position } => WalRecord::Trim { group, replica, before, position },
            Self::Fetched { group, replica, origin } => WalRecord::Fetched { group, replica, origin },
        }
    }
}

fn encode_replica(kind: u8, group: GroupId, replica: ReplicaId, out: &mut Vec<u8>) {
    out.put_u8(kind);
    out.put_u64_le(group.0);
    out.put_u64_le(replica.0);
}

impl EntryItem {
    fn of(entry: &EntryRecord, payload_pos: u32) -> Self {
        let before_data = entry_crc(entry.group, entry.index, entry.term, &entry.context, &[]);
        let crc = crc::append_known(before_data, &entry.data, entry.data_crc);
        Self {
            group: entry.group,
            index: entry.index,
            term: entry.term,
            kind: entry.kind,
            payload_pos,
            context_length: length32(entry.context.len()),
            data_length: length32(entry.data.len()),
            crc,
        }
    }

    fn encode(&self, kind: u8, out: &mut Vec<u8>) {
        out.put_u8(kind);
        out.put_u8(match self.kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
        });
        out.put_u64_le(self.group.0);
        out.put_u64_le(self.index.0);
        out.put_u64_le(self.term.0);
        out.put_u32_le(self.payload_pos);
        out.put_u32_le(self.context_length);
        out.put_u32_le(self.data_length);
        out.put_u32_le(self.crc);
    }

    fn decode(input: &mut Fields<'_>) -> Result<Self, DirectoryError> {
        let [kind] = input.take()?;
        let kind = match kind {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            2 => EntryKind::ConfChangeV2,
            unknown => return Err(DirectoryError::UnknownEntryKind(unknown)),
        };
        Ok(Self {
            group: GroupId(input.u64()?),
            index: LogIndex(input.u64()?),
            term: Term(input.u64()?),
            kind,
            payload_pos: input.u32()?,
            context_length: input.u32()?,
            data_length: input.u32()?,
            crc: input.u32()?,
        })
    }

    fn into_record(self, mut payload: Bytes) -> EntryRecord {
        let context = payload.split_to(self.context_length as usize);
        EntryRecord {
            group: self.group,
            index: self.index,
            term: self.term,
            kind: self.kind,
            context,
            data: payload,
            data_crc: None,
        }
    }
}

impl Blob {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.payload_pos);
        out.put_u32_le(self.length);
        out.put_u32_le(self.crc);
    }

    fn decode(input: &mut Fields<'_>) -> Result<Self, DirectoryError> {
        Ok(Self { payload_pos: input.u32()?, length: input.u32()?, crc: input.u32()? })
    }
}

/// An iterator that parses a WAL write's record directory, whose checksum has been verified.
#[derive(Debug)]
pub(crate) struct Directory {
    bytes: Bytes,
    items_left: u32,
    /// Where the next payload must start.
    payload_pos: u64,
    payload_length: u64,
}

impl Directory {
    pub(crate) fn new(bytes: Bytes, header: &Header) -> Self {
        Self { bytes, items_left: header.items, payload_pos: 0, payload_length: header.payload_length }
    }

    /// Returns the number of items in a record directory, and their total payload length.
    pub(crate) fn measure(bytes: &[u8]) -> Result<(u32, u64), DirectoryError> {
        let mut fields = Fields(bytes);
        let (mut items, mut payload_length) = (0, 0);
        while !fields.0.is_empty() {
            let item = Item::decode(&mut fields)?;
            items += 1;
            payload_length += item.payload().map_or(0, |(_, length)| length);
        }
        Ok((items, payload_length))
    }

    /// The next item, or `None` when all were read and account for every byte of directory and payloads.
    pub(crate) fn next_item(&mut self) -> Result<Option<Item>, DirectoryError> {
        if self.items_left == 0 {
            if !self.bytes.is_empty() {
                return Err(DirectoryError::Length);
            }
            return if self.payload_pos == self.payload_length { Ok(None) } else { Err(DirectoryError::Position) };
        }
        let mut fields = Fields(&self.bytes);
        let item = Item::decode(&mut fields)?;
        let used = self.bytes.len() - fields.0.len();
        self.bytes = self.bytes.slice(used..);
        self.items_left -= 1;
        if let Some((payload_pos, length)) = item.payload() {
            if u64::from(payload_pos) != self.payload_pos {
                return Err(DirectoryError::Position);
            }
            self.payload_pos += length;
            if self.payload_pos > self.payload_length {
                return Err(DirectoryError::Position);
            }
        }
        Ok(Some(item))
    }
}

struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], DirectoryError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(DirectoryError::Length)?;
        self.0 = rest;
        Ok(*head)
    }

    fn u32(&mut self) -> Result<u32, DirectoryError> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, DirectoryError> {
        self.take().map(u64::from_le_bytes)
    }
}
