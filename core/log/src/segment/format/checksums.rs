//! The checksum file of a segment: a CRC-32C and an index entry for each finished chunk of its raw bytes.
//!
//! Invariant: an entry is written only after its chunk and all earlier entry writes are synced, so a valid entry
//! *proves* its chunk durable. An invalid entry is damage if a later write follows it, and otherwise a torn write.
//!
//! The layout (version 2) is in docs/reference/segment-format.md. Entries take 32 bytes and never straddle a sector.
//! Only a closed segment's last entry covers a partial, possibly empty, chunk.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use kauri_base::{
    ids::{GroupId, Offset},
    io::{FileName, SegmentFile},
    limits::{SEGMENT_BYTES_MAX, SEGMENT_CHUNK_BYTES, segment_chunk_bytes},
};
use kauri_protocol::crc;

use super::{
    content::Closing,
    damage::{Damage, DamageKind},
    discarded::Discarded,
    index::IndexEntry,
};

pub(crate) const HEADER_BYTES: usize = 32;
pub(super) const ENTRY_BYTES: usize = 32;
/// The encoded size of a [`ChunkEntry`].
pub(super) const ENTRY_FIELDS_BYTES: usize = 24;
/// The maximum size of a checksum file. A segment exceeds [`SEGMENT_BYTES_MAX`] by less than one batch.
pub(crate) const FILE_BYTES_MAX: u64 =
    (HEADER_BYTES as u64) + (SEGMENT_BYTES_MAX * 2 / SEGMENT_CHUNK_BYTES as u64 + 1) * ENTRY_BYTES as u64;

const MAGIC: [u8; 4] = *b"KCRC";
const VERSION: u16 = 2;
/// Header flag: the segment has a discarded prefix.
const HAS_DISCARDED: u16 = 1;
/// Stored as the first batch's position if no batch starts in the chunk.
const NO_BATCH: u32 = u32::MAX;
/// A flag bit in an entry's batch position field: a control batch starts in the chunk.
const HAS_CONTROL: u32 = 1 << 31;

/// The checksum and index entry of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkEntry {
    pub(crate) bytes: u32,
    pub(crate) crc: u32,
    /// `None` if no batch starts in the chunk.
    pub(crate) index_entry: Option<IndexEntry>,
}

/// The valid entries of a checksum file. Their chunks are durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProvenChunks {
    pub(crate) discarded: Discarded,
    pub(crate) chunks: Vec<ChunkEntry>,
    /// Present if the segment was closed.
    pub(crate) closing: Option<ChunkEntry>,
}

impl ChunkEntry {
    pub(crate) fn closing(&self) -> Closing {
        Closing { bytes: self.bytes, crc: self.crc }
    }

    /// Encodes the 24 bytes of an entry that are the same in checksum files and in checkpoint images.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.bytes);
        out.put_u32_le(self.crc);
        match self.index_entry {
            Some(index_entry) => {
                let flags = if index_entry.has_control { HAS_CONTROL } else { 0 };
                out.put_u32_le(flags | (index_entry.file_pos % segment_chunk_bytes() as u32));
                out.put_u32_le(index_entry.offset_delta);
                out.put_i64_le(index_entry.max_timestamp);
            }
            None => {
                out.put_u32_le(NO_BATCH);
                out.put_u32_le(0);
                out.put_i64_le(0);
            }
        }
    }

    /// Decodes the entry of chunk `number`. Returns `None` if it is invalid.
    pub(crate) fn decode(number: usize, fields: &[u8]) -> Option<Self> {
        let u32_at = |at: usize| u32::from_le_bytes(fields[at..at + 4].try_into().expect("the slice has 4 bytes"));
        let (bytes, crc, file_pos, offset_delta) = (u32_at(0), u32_at(4), u32_at(8), u32_at(12));
        let max_timestamp = i64::from_le_bytes(fields[16..24].try_into().expect("the slice has 8 bytes"));
        let has_control = file_pos & HAS_CONTROL != 0;
        let index_entry = match file_pos & !HAS_CONTROL {
            _ if file_pos == NO_BATCH => None,
            file_pos if file_pos < bytes => {
                let file_pos = u32::try_from(number * segment_chunk_bytes() + file_pos as usize).ok()?;
                Some(IndexEntry { offset_delta, file_pos, max_timestamp, has_control })
            }
            _ => return None,
        };
        (bytes as usize <= segment_chunk_bytes()).then_some(Self { bytes, crc, index_entry })
    }
}

impl ProvenChunks {
    pub(crate) fn entries(&self) -> usize {
        self.chunks.len() + usize::from(self.closing.is_some())
    }

    /// The segment bytes that the entries cover.
    pub(crate) fn segment_bytes(&self) -> u64 {
        (self.chunks.len() * segment_chunk_bytes()) as u64 + self.closing.map_or(0, |closing| u64::from(closing.bytes))
    }

    /// Keeps the first `chunks` entries, and the closing entry if `closed`.
    pub(crate) fn shorten(&mut self, chunks: usize, closed: bool) {
        self.chunks.truncate(chunks);
        if !closed {
            self.closing = None;
        }
    }

    /// The length of a checksum file with these entries.
    pub(crate) fn file_bytes(&self) -> u64 {
        entry_offset(self.entries())
    }
}

/// The byte offset of an entry in the checksum file.
pub(crate) fn entry_offset(number: usize) -> u64 {
    (HEADER_BYTES + number * ENTRY_BYTES) as u64
}

pub(crate) fn encode_header(group: GroupId, base: Offset, discarded: Discarded) -> Bytes {
    let mut header = BytesMut::with_capacity(HEADER_BYTES);
    header.put_slice(&MAGIC);
    header.put_u16_le(VERSION);
    if discarded == Discarded::default() {
        header.put_u16_le(0);
        header.put_u32_le(u32::try_from(segment_chunk_bytes()).expect("a chunk is below 4 GiB"));
        header.put_u64_le(group.0);
        header.put_i64_le(base.0);
    } else {
        header.put_u16_le(HAS_DISCARDED);
        let Discarded { file_pos, offset_delta, verified_from, crc } = discarded;
        for field in [file_pos, offset_delta, verified_from, crc, entry_check(group, base, 0, &[])] {
            header.put_u32_le(field);
        }
    }
    header.put_u32_le(crc::of(&header));
    round_trip!(&discarded, &header, |bytes| decode_header(group, base, bytes).ok());
    header.freeze()
}

/// The entries of one write, for the chunks from number `first` on.
pub(crate) fn encode_entries(group: GroupId, base: Offset, first: usize, entries: &[ChunkEntry]) -> Bytes {
    let mut out = BytesMut::with_capacity(entries.len() * ENTRY_BYTES);
    for (number, entry) in (first..).zip(entries) {
        let start = out.len();
        out.put_u32_le(number_u32(first));
        entry.encode(&mut out);
        let check = entry_check(group, base, number, &out[start..]);
        out.put_u32_le(check);
        round_trip!(entry, &out[start..], |bytes| Some(Entry::decode(group, base, number, bytes)?.chunk));
    }
    out.freeze()
}

/// The intact parts of a possibly damaged checksum file. Each entry has its own CRC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Salvaged {
    pub(crate) has_header: bool,
    pub(crate) discarded: Discarded,
    /// Indexed by chunk. `None` for a damaged entry.
    pub(crate) entries: Vec<Option<ChunkEntry>>,
}

impl Salvaged {
    /// Returns the entries, with placeholders for lost ones among the first `recorded`, and the lost entries' numbers.
    /// `rest` is the length of the partial chunk, if the last recorded entry closes the segment.
    pub(crate) fn fill(&self, recorded: usize, rest: Option<u32>) -> (ProvenChunks, Vec<usize>) {
        let (mut proof, mut lost) = (ProvenChunks { discarded: self.discarded, ..ProvenChunks::default() }, Vec::new());
        let closing = rest.map(|_| recorded - 1);
        for number in 0..recorded.max(self.entries.len()) {
            let bytes = rest.filter(|_| closing == Some(number)).unwrap_or(segment_chunk_bytes() as u32);
            let found = self.entries.get(number).copied().flatten();
            let entry = match found {
                Some(entry) if number >= recorded || entry.bytes == bytes => entry,
                _ if number >= recorded => break,
                _ => {
                    lost.push(number);
                    ChunkEntry { bytes, crc: 0, index_entry: None }
                }
            };
            if entry.bytes as usize == segment_chunk_bytes() {
                proof.chunks.push(entry);
            } else {
                proof.closing = Some(entry);
                break;
            }
        }
        (proof, lost)
    }
}

/// Decodes a possibly damaged checksum file. Fails only for an unknown version.
pub(crate) fn salvage(group: GroupId, base: Offset, bytes: &[u8]) -> Result<Salvaged, DamageKind> {
    let header = decode_header(group, base, bytes);
    if let Err(kind @ DamageKind::ChecksumVersion { .. }) = header {
        return Err(kind);
    }
    let entries = bytes.get(HEADER_BYTES..).unwrap_or_default().chunks_exact(ENTRY_BYTES).enumerate();
    let entries = entries.map(|(number, entry)| Some(Entry::decode(group, base, number, entry)?.chunk)).collect();
    Ok(Salvaged { has_header: header.is_ok(), discarded: header.unwrap_or_default(), entries })
}

/// Decodes a checksum file strictly. An error includes the number of the bad entry, if any.
pub(crate) fn decode(group: GroupId, base: Offset, bytes: &[u8]) -> Result<ProvenChunks, (Option<usize>, DamageKind)> {
    let entries = bytes.get(HEADER_BYTES..).unwrap_or_default().chunks_exact(ENTRY_BYTES);
    let mut valid =
        entries.enumerate().filter_map(|(number, entry)| Entry::decode(group, base, number, entry)).peekable();
    let header = decode_header(group, base, bytes);
    if let Err(kind) = header {
        // The header is synced before the first entry is written: without any entry it is merely torn.
        let torn = kind == DamageKind::ChecksumHeader && valid.peek().is_none();
        return if torn { Ok(ProvenChunks::default()) } else { Err((None, kind)) };
    }
    let mut proof = ProvenChunks { discarded: header.unwrap_or_default(), ..ProvenChunks::default() };
    while let Some(entry) = valid.next_if(|entry| entry.number == proof.entries()) {
        if proof.closing.is_some() {
            return Err((Some(entry.number), DamageKind::ChecksumBehindClosing));
        }
        if entry.chunk.bytes as usize == segment_chunk_bytes() {
            proof.chunks.push(entry.chunk);
        } else {
            proof.closing = Some(entry.chunk);
        }
    }
    let missing = proof.entries();
    match valid.find(|entry| entry.first_of_write > missing) {
        Some(_) => Err((Some(missing), DamageKind::ChecksumEntry)),
        None => Ok(proof),
    }
}

struct Entry {
    number: usize,
    first_of_write: usize,
    chunk: ChunkEntry,
}

impl Entry {
    fn decode(group: GroupId, base: Offset, number: usize, entry: &[u8]) -> Option<Self> {
        let u32_at = |at: usize| u32::from_le_bytes(entry[at..at + 4].try_into().expect("the slice has 4 bytes"));
        let checked = ENTRY_BYTES - 4;
        if u32_at(checked) != entry_check(group, base, number, &entry[..checked]) {
            return None;
        }
        let chunk = ChunkEntry::decode(number, &entry[4..checked])?;
        let first_of_write = u32_at(0) as usize;
        (first_of_write <= number).then_some(Self { number, first_of_write, chunk })
    }
}

pub(crate) fn decode_header(group: GroupId, base: Offset, bytes: &[u8]) -> Result<Discarded, DamageKind> {
    let header = bytes.get(..HEADER_BYTES).ok_or(DamageKind::ChecksumHeader)?;
    let (fields, check) = header.split_at(HEADER_BYTES - 4);
    if fields[..4] != MAGIC || crc::of(fields).to_le_bytes() != check {
        return Err(DamageKind::ChecksumHeader);
    }
    let version = u16::from_le_bytes([fields[4], fields[5]]);
    if version != VERSION {
        return Err(DamageKind::ChecksumVersion { version });
    }
    let mut discarded = Discarded::default();
    if fields[6..8] == HAS_DISCARDED.to_le_bytes() {
        let u32_at = |at: usize| u32::from_le_bytes(fields[at..at + 4].try_into().expect("the slice has 4 bytes"));
        discarded =
            Discarded { file_pos: u32_at(8), offset_delta: u32_at(12), verified_from: u32_at(16), crc: u32_at(20) };
    }
    // A valid header of another group, segment or chunk size is a misplaced file, not a torn one.
    if header != encode_header(group, base, discarded) { Err(DamageKind::ChecksumOwner) } else { Ok(discarded) }
}

fn entry_check(group: GroupId, base: Offset, number: usize, fields: &[u8]) -> u32 {
    let check = crc::of(&group.0.to_le_bytes());
    let check = crc::append(check, &base.0.to_le_bytes());
    let check = crc::append(check, &number_u32(number).to_le_bytes());
    crc::append(check, fields)
}

fn number_u32(number: usize) -> u32 {
    u32::try_from(number).expect("a segment has fewer than 2^32 chunks")
}

/// The base offset and file position of a segment's first undiscarded batch, according to its checksum file.
pub fn first_batch(group: GroupId, base: Offset, checksum_file: &[u8]) -> (Offset, usize) {
    let discarded = decode_header(group, base, checksum_file).unwrap_or_default();
    (base.plus(discarded.offset_delta), discarded.file_pos as usize)
}

/// A segment created after the checkpoint. WAL replay need not rewrite the bytes that its checksums cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProvenSegment {
    pub(crate) base: Offset,
    pub(crate) proof: ProvenChunks,
}

impl Damage {
    /// Damage in an entry of a checksum file.
    pub(crate) fn entry(file: FileName, number: usize, kind: DamageKind) -> Self {
        let offset = entry_offset(number);
        Self { file, offset, bytes: ENTRY_BYTES as u64, kind }
    }

    /// The numbers of the chunks whose data or checksum is lost. `None` if the whole segment is affected.
    pub fn lost_chunks(&self) -> Option<Range<u64>> {
        let FileName::Segment { kind, .. } = self.file else { unreachable!("this damage is in a segment file") };
        let end = self.offset + self.bytes;
        match kind {
            SegmentFile::Log if self.bytes > 0 => {
                let chunk = segment_chunk_bytes() as u64;
                Some(self.offset / chunk..end.div_ceil(chunk))
            }
            SegmentFile::Checksums if self.bytes > 0 && self.offset >= entry_offset(0) => {
                let entry = |at: u64| (at - entry_offset(0)) / ENTRY_BYTES as u64;
                Some(entry(self.offset)..entry(end))
            }
            SegmentFile::Log | SegmentFile::Checksums | SegmentFile::References => None,
        }
    }
}
