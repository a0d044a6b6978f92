//! The state of one group in a checkpoint, or in the WAL record of an installed snapshot.
//!
//! See docs/reference/checkpoint-format.md for the encoding. Numbers are little-endian.
//!
//! Invariant: the decoder never panics, and the input's length bounds its allocations. The caller checks that
//! membership and indexes are consistent.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use kauri_base::ids::{CheckpointNumber, FeatureLevel, FileSequence, GroupId, LogIndex, ReplicaId, Term, WriteNumber};

use crate::record::{BatchOrigin, EntryFile, EntryKind, EntryLocation};

/// All state that restores one replica, together with the files that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSection {
    /// The feature level of the group's state, which selects the section's format.
    pub level: FeatureLevel,
    pub group: GroupId,
    pub replica: ReplicaId,
    /// Replay skips the group's records up to this WAL write. It may repeat later changes, which is harmless.
    pub write: WriteNumber,
    /// A creation record, as in the WAL.
    pub creation: Bytes,
    pub term: Term,
    /// Zero: no vote in this term.
    pub vote: ReplicaId,
    pub commit: LogIndex,
    /// `image` and `log` include all entries up to this index.
    pub applied: LogIndex,
    /// The index before the first of `entries`, and its term. At most `applied`.
    pub truncated: LogIndex,
    pub truncated_term: Term,
    /// The encoded running hash of the entries up to `truncated`.
    pub history: Bytes,
    /// Set if a snapshot transfer has already stored record batches that belong to entries after `applied`.
    pub fetched: Option<BatchOrigin>,
    /// The encoded membership as of `applied`.
    pub membership: Bytes,
    /// Replicas whose messages are accepted although they are not in the membership.
    pub introduced: BTreeSet<ReplicaId>,
    /// Former members.
    pub removed: BTreeSet<ReplicaId>,
    pub image: MachineImage,
    /// An encoded image of the log of batches, in slices; `None` for groups without segments.
    pub log: Option<Vec<Bytes>>,
    /// The Raft log from `truncated` on.
    pub entries: Vec<SectionEntry>,
    /// Set if the replica is quarantined. The index is above `applied`.
    pub quarantine: Option<Quarantine>,
}

/// Marks a Raft entry that a Kauri build failed to apply. The replica stops applying before that entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    pub index: LogIndex,
    /// The name of the failing build.
    pub build: Bytes,
}

/// A serialised state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineImage {
    Inline(Bytes),
    File(ImageFile),
}

/// A large image in its own file, which several checkpoints may share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageFile {
    /// The checkpoint that wrote the file.
    pub checkpoint: CheckpointNumber,
    /// Length in bytes, without the file header.
    pub length: u64,
    pub crc: u32,
}

/// A Raft entry. Its index follows from its position in the section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SectionEntry {
    pub term: Term,
    pub kind: EntryKind,
    pub payload: SectionPayload,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SectionPayload {
    /// An applied entry that followers may still need. Its payload is in another file, which may have been removed.
    Located(EntryLocation),
    /// An entry that is not applied.
    Inline { context: Bytes, data: Bytes, crc: u32 },
    /// An unapplied entry whose payload at this location is damaged and needs repair.
    Lost(EntryLocation),
}

#[derive(Clone, Debug)]
pub struct EncodedSection {
    /// To be written one after the other; large payloads are shared, not copied.
    pub slices: Vec<Bytes>,
    pub length: usize,
    /// For each inline entry: its index in `entries`, and the byte offset of its payload.
    pub payloads: Vec<(usize, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SectionError {
    #[error("sections of version {0} are unknown to this build")]
    Version(u8),
    #[error("the section ends too early, or a length in it is larger than what is left")]
    Truncated,
    #[error("bytes follow the end of the section")]
    Trailing,
    #[error("{0} has a value it cannot have")]
    Value(&'static str),
}

/// When a section is encoded, slices below this size are copied into one buffer.
const GATHERED_BYTES_MAX: usize = 4 << 10;

const INLINE: u8 = 0;
const ELSEWHERE: u8 = 1;
const LOST: u8 = 2;

/// Bounds on the encoded size of an entry, without its payload.
const ENTRY_BYTES_MIN: usize = 8 + 1 + 1 + 12;
const ENTRY_BYTES_MAX: usize = ENTRY_BYTES_MIN + 1 + 8 + 8;
/// Estimated size of a section's fixed fields and replica sets.
const FIXED_BYTES: usize = 256;

#[derive(Debug, Default)]
struct Pieces {
    slices: Vec<Bytes>,
    open: Vec<u8>,
    length: usize,
}

impl Pieces {
    fn put(&mut self, bytes: &Bytes) {
        self.length += bytes.len();
        if bytes.len() < GATHERED_BYTES_MAX {
            self.open.extend_from_slice(bytes);
            return;
        }
        self.close();
        self.slices.push(bytes.clone());
    }

    fn write(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let before = self.open.len();
        write(&mut self.open);
        self.length += self.open.len() - before;
    }

    fn put_counted(&mut self, bytes: &Bytes) {
        self.write(|out| out.put_u32_le(length32(bytes.len())));
        self.put(bytes);
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.slices.push(std::mem::take(&mut self.open).into());
        }
    }
}

fn length32(length: usize) -> u32 {
    u32::try_from(length).expect("limits keep every part of a section below 4 GiB")
}

impl GroupSection {
    pub fn encode(&self) -> EncodedSection {
        let mut out = Pieces { open: Vec::with_capacity(self.gathered_bytes()), ..Pieces::default() };
        out.write(|out| {
            out.put_u8(self.level.0);
            out.put_u64_le(self.group.0);
            out.put_u64_le(self.replica.0);
            out.put_u64_le(self.write.0);
            out.put_u64_le(self.term.0);
            out.put_u64_le(self.vote.0);
            out.put_u64_le(self.commit.0);
            out.put_u64_le(self.applied.0);
            out.put_u64_le(self.truncated.0);
            out.put_u64_le(self.truncated_term.0);
        });
        out.put_counted(&self.creation);
        out.put_counted(&self.membership);
        out.put_counted(&self.history);
        out.write(|out| {
            out.put_u8(self.fetched.is_some().into());
            self.fetched.into_iter().flat_map(BatchOrigin::words).for_each(|word| out.put_u64_le(word));
        });
        for replicas in [&self.introduced, &self.removed] {
            out.write(|out| {
                out.put_u32_le(length32(replicas.len()));
                replicas.iter().for_each(|replica| out.put_u64_le(replica.0));
            });
        }
        match &self.image {
            MachineImage::Inline(image) => {
                out.write(|out| out.put_u8(INLINE));
                out.put_counted(image);
            }
            MachineImage::File(file) => out.write(|out| {
                out.put_u8(ELSEWHERE);
                out.put_u64_le(file.checkpoint.0);
                out.put_u64_le(file.length);
                out.put_u32_le(file.crc);
            }),
        }
        match &self.log {
            None => out.write(|out| out.put_u8(0)),
            Some(slices) => {
                let length = slices.iter().map(Bytes::len).sum();
                out.write(|out| {
                    out.put_u8(1);
                    out.put_u32_le(length32(length));
                });
                slices.iter().for_each(|slice| out.put(slice));
            }
        }
        out.write(|out| out.put_u32_le(length32(self.entries.len())));
        let mut payloads = Vec::new();
        for (nth, entry) in self.entries.iter().enumerate() {
            out.write(|out| {
                out.put_u64_le(entry.term.0);
                out.put_u8(kind_number(entry.kind));
            });
            match &entry.payload {
                SectionPayload::Inline { context, data, crc } => {
                    out.write(|out| {
                        out.put_u8(INLINE);
                        out.put_u32_le(length32(context.len()));
                        out.put_u32_le(length32(data.len()));
                        out.put_u32_le(*crc);
                    });
                    payloads.push((nth, out.length as u64));
                    out.put(context);
                    out.put(data);
                }
                SectionPayload::Located(location) | SectionPayload::Lost(location) => out.write(|out| {
                    let is_lost = matches!(entry.payload, SectionPayload::Lost(_));
                    out.put_u8(if is_lost { LOST } else { ELSEWHERE });
                    out.put_u32_le(location.context_length);
                    out.put_u32_le(location.data_length);
                    out.put_u32_le(location.crc);
                    let (kind, number) = match location.file {
                        EntryFile::Wal(sequence) => (0, sequence.0),
                        EntryFile::Checkpoint(number) => (1, number.0),
                    };
                    out.put_u8(kind);
                    out.put_u64_le(number);
                    out.put_u64_le(location.offset);
                }),
            }
        }
        out.write(|out| out.put_u8(self.quarantine.is_some().into()));
        if let Some(Quarantine { index, build }) = &self.quarantine {
            out.write(|out| out.put_u64_le(index.0));
            out.put_counted(build);
        }
        out.close();
        // A decoded section has its log in one slice.
        let _joined = || Self { log: self.log.as_ref().map(|log| vec![log.concat().into()]), ..self.clone() };
        let _decode = |bytes: &[u8]| Self::decode(&Bytes::copy_from_slice(bytes)).ok();
        round_trip!(unchecked & (_joined(), payloads.clone()), &out.slices.concat(), _decode);
        EncodedSection { slices: out.slices, length: out.length, payloads }
    }

    /// A capacity hint for the buffer of small slices.
    fn gathered_bytes(&self) -> usize {
        let small = |bytes: &Bytes| if bytes.len() < GATHERED_BYTES_MAX { bytes.len() } else { 0 };
        let image = if let MachineImage::Inline(image) = &self.image { small(image) } else { 0 };
        let log: usize = self.log.iter().flatten().map(small).sum();
        FIXED_BYTES
            + small(&self.creation)
            + small(&self.membership)
            + small(&self.history)
            + image
            + log
            + self.entries.len() * ENTRY_BYTES_MAX
    }

    /// Returns the section, which shares memory with `bytes`, and its [`EncodedSection::payloads`].
    pub fn decode(bytes: &Bytes) -> Result<(Self, Vec<(usize, u64)>), SectionError> {
        let mut from = Fields { bytes, at: 0 };
        let level = from.u8()?;
        let mut section = Self {
            level: FeatureLevel::supported(level).ok_or(SectionError::Version(level))?,
            group: GroupId(from.u64()?),
            replica: ReplicaId(from.u64()?),
            write: WriteNumber(from.u64()?),
            term: Term(from.u64()?),
            vote: ReplicaId(from.u64()?),
            commit: LogIndex(from.u64()?),
            applied: LogIndex(from.u64()?),
            truncated: LogIndex(from.u64()?),
            truncated_term: Term(from.u64()?),
            creation: from.counted()?,
            membership: from.counted()?,
            history: from.counted()?,
            fetched: from
                .flag("the presence of fetched batches")?
                .then(|| BatchOrigin::from_words(|| from.u64()))
                .transpose()?,
            introduced: from.replicas()?,
            removed: from.replicas()?,
            image: from.image()?,
            log: from.flag("the presence of a log")?.then(|| from.counted()).transpose()?.map(|log| vec![log]),
            entries: Vec::new(),
            quarantine: None,
        };
        let count = from.count(ENTRY_BYTES_MIN)?;
        section.entries.reserve_exact(count);
        let mut payloads = Vec::new();
        for nth in 0..count {
            let term = Term(from.u64()?);
            let kind = kind_of_number(from.u8()?)?;
            let place_kind = from.u8()?;
            if place_kind > LOST {
                return Err(SectionError::Value("the place of an entry"));
            }
            let (context_length, data_length, crc) = (from.u32()?, from.u32()?, from.u32()?);
            let payload = if place_kind != INLINE {
                let kind = from.flag("the file of an entry")?;
                let number = from.u64()?;
                if number == 0 || number >> 63 != 0 {
                    return Err(SectionError::Value("the number of a file"));
                }
                let file = match kind {
                    false => EntryFile::Wal(FileSequence(number)),
                    true => EntryFile::Checkpoint(CheckpointNumber(number)),
                };
                let location = EntryLocation { file, offset: from.u64()?, context_length, data_length, crc };
                if place_kind == LOST { SectionPayload::Lost(location) } else { SectionPayload::Located(location) }
            } else {
                payloads.push((nth, from.at as u64));
                let context = from.take(context_length as usize)?;
                let data = from.take(data_length as usize)?;
                SectionPayload::Inline { context, data, crc }
            };
            section.entries.push(SectionEntry { term, kind, payload });
        }
        if from.flag("the presence of a quarantine")? {
            section.quarantine = Some(Quarantine { index: LogIndex(from.u64()?), build: from.counted()? });
        }
        if from.at != bytes.len() {
            return Err(SectionError::Trailing);
        }
        if section.applied < section.truncated {
            return Err(SectionError::Value("the applied index"));
        }
        if section.quarantine.as_ref().is_some_and(|quarantine| quarantine.index <= section.applied) {
            return Err(SectionError::Value("the index of a quarantine"));
        }
        Ok((section, payloads))
    }
}

fn kind_number(kind: EntryKind) -> u8 {
    match kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    }
}

fn kind_of_number(number: u8) -> Result<EntryKind, SectionError> {
    match number {
        0 => Ok(EntryKind::Normal),
        1 => Ok(EntryKind::ConfChange),
        2 => Ok(EntryKind::ConfChangeV2),
        _ => Err(SectionError::Value("the kind of an entry")),
    }
}

struct Fields<'a> {
    bytes: &'a Bytes,
    at: usize,
}

impl Fields<'_> {
    fn take(&mut self, length: usize) -> Result<Bytes, SectionError> {
        let end = self.at.checked_add(length).filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(SectionError::Truncated)?;
        let taken = self.bytes.slice(self.at..end);
        self.at = end;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], SectionError> {
        let array = self.bytes.get(self.at..).and_then(<[u8]>::first_chunk::<N>).ok_or(SectionError::Truncated)?;
        self.at += N;
        Ok(*array)
    }

    fn u8(&mut self) -> Result<u8, SectionError> {
        self.array::<1>().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Result<u32, SectionError> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, SectionError> {
        self.array().map(u64::from_le_bytes)
    }

    /// Accepts only 0 and 1, so the encoding is canonical.
    fn flag(&mut self, what: &'static str) -> Result<bool, SectionError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(SectionError::Value(what)),
        }
    }

    /// Reads a count, and checks that the input has room for that many items of `bytes_min` bytes.
    fn count(&mut self, bytes_min: usize) -> Result<usize, SectionError> {
        let count = self.u32()? as usize;
        let bytes = count.checked_mul(bytes_min).ok_or(SectionError::Truncated)?;
        if bytes > self.bytes.len() - self.at {
            return Err(SectionError::Truncated);
        }
        Ok(count)
    }

    fn counted(&mut self) -> Result<Bytes, SectionError> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Requires ascending order, so the encoding is canonical.
    fn replicas(&mut self) -> Result<BTreeSet<ReplicaId>, SectionError> {
        let count = self.count(8)?;
        let mut replicas = BTreeSet::new();
        for _ in 0..count {
            let replica = ReplicaId(self.u64()?);
            if replicas.last().is_some_and(|last| *last >= replica) {
                return Err(SectionError::Value("the order of replicas"));
            }
            replicas.insert(replica);
        }
        Ok(replicas)
    }

    fn image(&mut self) -> Result<MachineImage, SectionError> {
        if !self.flag("the place of an image")? {
            return Ok(MachineImage::Inline(self.counted()?));
        }
        let file = ImageFile { checkpoint: CheckpointNumber(self.u64()?), length: self.u64()?, crc: self.u32()? };
        Ok(MachineImage::File(file))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replicas(numbers: &[u64]) -> BTreeSet<ReplicaId> {
        numbers.iter().map(|number| ReplicaId(*number)).collect()
    }

    fn section() -> GroupSection {
        let located = |file, offset| {
            SectionPayload::Located(EntryLocation { file, offset, context_length: 3, data_length: 4, crc: 0x0102_0304 })
        };
        let inline = SectionPayload::Inline {
            context: Bytes::from_static(b"ctx"),
            data: Bytes::from_static(b"data"),
            crc: 0x0506_0708,
        };
        let entry = |term, kind, payload| SectionEntry { term: Term(term), kind, payload };
        GroupSection {
            level: FeatureLevel::FIRST,
            group: GroupId(1),
            replica: ReplicaId(2),
            write: WriteNumber(3),
            creation: Bytes::from_static(b"created"),
            term: Term(4),
            vote: ReplicaId(5),
            commit: LogIndex(6),
            applied: LogIndex(7),
            truncated: LogIndex(5),
            truncated_term: Term(2),
            history: Bytes::from_static(b"h"),
            fetched: Some(BatchOrigin {
                index: LogIndex(20),
                term: Term(3),
                hash: 21,
                milestone: 22,
                sender_term: Term(4),
            }),
            membership: Bytes::from_static(b"members"),
            introduced: replicas(&[9]),
            removed: replicas(&[10, 11]),
            image: MachineImage::Inline(Bytes::from_static(b"image")),
            log: Some(vec![Bytes::from_static(b"log")]),
            entries: vec![
                entry(2, EntryKind::Normal, located(EntryFile::Wal(FileSequence(12)), 13)),
                entry(3, EntryKind::ConfChange, located(EntryFile::Checkpoint(CheckpointNumber(14)), 15)),
                entry(4, EntryKind::ConfChangeV2, inline),
            ],
            quarantine: None,
        }
    }

    fn bytes_of(section: &GroupSection) -> Bytes {
        let encoded = section.encode();
        let bytes = encoded.slices.concat();
        assert_eq!(bytes.len(), encoded.length);
        bytes.into()
    }

    /// These bytes are in checkpoints and in the WAL: a change of the format needs a new version.
    #[test]
    fn version_1_matches_golden_bytes() {
        let eight = u64::to_le_bytes;
        #[rustfmt::skip]
        let golden: Vec<u8> = [
            &[1][..], &eight(1), &eight(2), &eight(3), &eight(4), &eight(5), &eight(6), &eight(7), &eight(5), &eight(2),
            &[7, 0, 0, 0], b"created", &[7, 0, 0, 0], b"members", &[1, 0, 0, 0], b"h",
            &[1], &eight(20), &eight(3), &eight(21), &eight(22), &eight(4),
            &[1, 0, 0, 0], &eight(9), &[2, 0, 0, 0], &eight(10), &eight(11),
            &[0, 5, 0, 0, 0], b"image", &[1, 3, 0, 0, 0], b"log",
            &[3, 0, 0, 0],
            &eight(2), &[0, 1, 3, 0, 0, 0, 4, 0, 0, 0, 4, 3, 2, 1, 0], &eight(12), &eight(13),
            &eight(3), &[1, 1, 3, 0, 0, 0, 4, 0, 0, 0, 4, 3, 2, 1, 1], &eight(14), &eight(15),
            &eight(4), &[2, 0, 3, 0, 0, 0, 4, 0, 0, 0, 8, 7, 6, 5], b"ctxdata",
            &[0],
        ]
        .concat();
        assert_eq!(bytes_of(&section()), golden);
        let (decoded, payloads) = GroupSection::decode(&golden.clone().into()).unwrap();
        assert_eq!(decoded, section());
        assert_eq!(payloads, section().encode().payloads);
        let (nth, at) = payloads[0];
        assert_eq!((nth, &golden[at as usize..]), (2, &b"ctxdata\0"[..]));

        let file = ImageFile { checkpoint: CheckpointNumber(7), length: 8, crc: 9 };
        let large = GroupSection { image: MachineImage::File(file), log: None, ..section() };
        let golden = [&[1][..], &eight(7), &eight(8), &[9, 0, 0, 0], &[0]].concat();
        let bytes = bytes_of(&large);
        assert!(bytes.windows(golden.len()).any(|window| window == golden));
        assert_eq!(GroupSection::decode(&bytes).unwrap().0, large);
    }

    #[test]
    fn truncated_padded_and_newer_sections_are_rejected() {
        let bytes = bytes_of(&section());
        for end in 0..bytes.len() {
            assert!(GroupSection::decode(&bytes.slice(..end)).is_err());
        }
        let longer = Bytes::from([&bytes[..], &[0]].concat());
        assert_eq!(GroupSection::decode(&longer), Err(SectionError::Trailing));
        let level = FeatureLevel::ARTIFICIAL.0 + 1;
        let newer = Bytes::from([&[level], &bytes[1..]].concat());
        assert_eq!(GroupSection::decode(&newer), Err(SectionError::Version(level)));
    }

    #[test]
    fn lost_entries_round_trip() {
        let file = EntryFile::Wal(FileSequence(12));
        let lost = EntryLocation { file, offset: 13, context_length: 3, data_length: 4, crc: 0x0102_0304 };
        let entry = SectionEntry { term: Term(4), kind: EntryKind::Normal, payload: SectionPayload::Lost(lost) };
        let section = GroupSection { entries: vec![entry], ..section() };
        let bytes = bytes_of(&section);
        let golden =
            [&[0, 2, 3, 0, 0, 0, 4, 0, 0, 0, 4, 3, 2, 1, 0][..], &12u64.to_le_bytes(), &13u64.to_le_bytes(), &[0]]
                .concat();
        assert!(bytes.ends_with(&golden));
        assert_eq!(GroupSection::decode(&bytes), Ok((section.clone(), Vec::new())));
    }

    #[test]
    fn a_section_holds_a_quarantine() {
        let quarantine = Quarantine { index: LogIndex(8), build: Bytes::from_static(b"kauri") };
        let held = GroupSection { quarantine: Some(quarantine), ..section() };
        let bytes = bytes_of(&held);
        let golden = [&8u64.to_le_bytes()[..], &[5, 0, 0, 0], b"kauri"].concat();
        assert_eq!(bytes, [bytes_of(&section()).strip_suffix(&[0]).unwrap(), &[1], &golden].concat());
        assert_eq!(GroupSection::decode(&bytes), Ok((held.clone(), held.encode().payloads)));
        for end in 0..bytes.len() {
            assert!(GroupSection::decode(&bytes.slice(..end)).is_err());
        }
        let applied = Quarantine { index: LogIndex(7), build: Bytes::new() };
        let bytes = bytes_of(&GroupSection { quarantine: Some(applied), ..section() });
        assert_eq!(GroupSection::decode(&bytes), Err(SectionError::Value("the index of a quarantine")));
    }

    #[test]
    fn a_duplicate_replica_is_rejected() {
        let bytes = bytes_of(&section());
        let twice = [replicas(&[10, 11]), replicas(&[11])];
        let [in_order, last] = twice.map(|set| set.iter().flat_map(|id| id.0.to_le_bytes()).collect::<Vec<u8>>());
        let at = bytes.windows(16).position(|window| window == in_order).unwrap();
        let damaged = [&bytes[..at], &last, &bytes[at + 8..]].concat();
        assert_eq!(GroupSection::decode(&damaged.into()), Err(SectionError::Value("the order of replicas")));
    }

    #[test]
    fn large_payloads_are_not_copied() {
        let data = Bytes::from(vec![7; 64 << 10]);
        let inline = SectionPayload::Inline { context: Bytes::from_static(b"c"), data: data.clone(), crc: 1 };
        let entry = SectionEntry { term: Term(4), kind: EntryKind::Normal, payload: inline };
        let section = GroupSection { entries: vec![entry], ..section() };
        let encoded = section.encode();
        assert!(encoded.slices.iter().any(|slice| slice.as_ptr() == data.as_ptr()));
        let bytes = bytes_of(&section);
        let (decoded, payloads) = GroupSection::decode(&bytes).unwrap();
        assert_eq!((&decoded, &payloads), (&section, &encoded.payloads));
        let SectionPayload::Inline { data, .. } = &decoded.entries[0].payload else { panic!() };
        assert_eq!(data.as_ptr(), bytes[payloads[0].1 as usize + 1..].as_ptr());
    }

    proptest! {
        #[test]
        fn damaged_bytes_never_panic(at in 0usize..400, value: u8, cut in 0usize..400) {
            let mut bytes = bytes_of(&section()).to_vec();
            let nth = at % bytes.len();
            bytes[nth] = value;
            bytes.truncate(cut.max(1));
            if let Ok((decoded, _)) = GroupSection::decode(&bytes.clone().into()) {
                prop_assert_eq!(bytes_of(&decoded).len(), bytes.len());
            }
        }
    }
}
