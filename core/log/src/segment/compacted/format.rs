//! The index and trailer at the end of a compacted file.
//!
//! Invariant: both are written only after the batches are synced. The trailer has the data length and the index's CRC,
//! and the index has each chunk's CRC. The layout (version 1) is in docs/reference/segment-format.md.

use bytes::{BufMut, Bytes, BytesMut};
use kauri_base::{
    ids::{GroupId, Offset},
    limits::segment_chunk_bytes,
};
use kauri_protocol::crc;

use super::Compaction;

pub(super) const TRAILER_BYTES: usize = 72;
const ENTRY_BYTES: usize = 24;
const MAGIC: [u8; 4] = *b"KCMP";
const VERSION: u16 = 1;
/// Stored as the first batch's position if no batch starts in the chunk.
const NO_BATCH: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trailer {
    pub(super) compaction: Compaction,
    /// The offset after the last batch. No records remain between it and `until`.
    pub(super) end: Offset,
    /// Bytes of all batches.
    pub(super) data_bytes: u64,
}

/// The checksum and index entry of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) crc: u32,
    pub(super) first: Option<FirstBatch>,
}

/// The batches that begin in a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FirstBatch {
    /// The first batch's byte position within the chunk.
    pub(super) file_pos: u32,
    pub(super) offset: Offset,
    /// The maximum over these batches, in milliseconds since 1970.
    pub(super) max_timestamp: i64,
}

/// The size of index and trailer for `data_bytes` of batches.
pub(super) fn tail_bytes(data_bytes: u64) -> u64 {
    data_bytes.div_ceil(segment_chunk_bytes() as u64) * ENTRY_BYTES as u64 + TRAILER_BYTES as u64
}

/// Encodes the index and trailer.
pub(super) fn encode(group: GroupId, head: Trailer, chunks: &[Chunk]) -> Bytes {
    let mut out = BytesMut::with_capacity(chunks.len() * ENTRY_BYTES + TRAILER_BYTES);
    for chunk in chunks {
        out.put_u32_le(chunk.crc);
        out.put_u32_le(chunk.first.map_or(NO_BATCH, |first| first.file_pos));
        out.put_i64_le(chunk.first.map_or(0, |first| first.offset.0));
        out.put_i64_le(chunk.first.map_or(0, |first| first.max_timestamp));
    }
    let index = out.len();
    let index_crc = crc::of(&out);
    out.put_slice(&MAGIC);
    out.put_u16_le(VERSION);
    out.put_u16_le(0);
    out.put_u32_le(segment_chunk_bytes() as u32);
    out.put_u32_le(u32::try_from(chunks.len()).expect("a partition has fewer than 2^32 chunks"));
    out.put_u64_le(group.0);
    out.put_i64_le(head.compaction.until.0);
    out.put_i64_le(head.compaction.tombstones.0);
    out.put_i64_le(head.end.0);
    out.put_u64_le(head.data_bytes);
    out.put_u64_le(0);
    out.put_u32_le(index_crc);
    let crc = crc::of(&out[index..]);
    out.put_u32_le(crc);
    round_trip!(&(head, chunks.to_vec()), &out, |tail| {
        let decoded = decode_head(group, tail, head.data_bytes + tail.len() as u64)?;
        Some((decoded, decode_index(decoded, tail)?))
    });
    out.freeze()
}

/// Decodes the trailer from a file's last bytes. `None` if the file is incomplete, damaged or of another group.
pub(super) fn decode_head(group: GroupId, tail: &[u8], file_bytes: u64) -> Option<Trailer> {
    let trailer: &[u8; TRAILER_BYTES] = tail.last_chunk()?;
    let u32_at = |at: usize| u32::from_le_bytes(trailer[at..at + 4].try_into().expect("the slice has 4 bytes"));
    let u64_at = |at: usize| u64::from_le_bytes(trailer[at..at + 8].try_into().expect("the slice has 8 bytes"));
    let checked = TRAILER_BYTES - 4;
    let is_ours = trailer[..4] == MAGIC
        && trailer[4..8] == [VERSION as u8, (VERSION >> 8) as u8, 0, 0]
        && u32_at(8) == segment_chunk_bytes() as u32
        && u64_at(16) == group.0
        && u32_at(checked) == crc::of(&trailer[..checked]);
    let offset_at = |at: usize| Offset(u64_at(at).cast_signed());
    let (until, tombstones, end, data_bytes) = (offset_at(24), offset_at(32), offset_at(40), u64_at(48));
    let is_possible = data_bytes <= file_bytes
        && data_bytes + tail_bytes(data_bytes) == file_bytes
        && (end > Offset(0)) == (data_bytes > 0)
        && Offset(0) <= end
        && end <= until;
    let head = Trailer { compaction: Compaction { until, tombstones }, end, data_bytes };
    (is_ours && is_possible).then_some(head)
}

/// Decodes the index. `tail` must be exactly the index and trailer.
pub(super) fn decode_index(head: Trailer, tail: &[u8]) -> Option<Vec<Chunk>> {
    let index = tail.get(..tail.len().checked_sub(TRAILER_BYTES)?)?;
    let crc = &tail[tail.len() - 8..tail.len() - 4];
    if tail.len() as u64 != tail_bytes(head.data_bytes) || crc::of(index).to_le_bytes() != crc {
        return None;
    }
    let chunks: Vec<Chunk> = index
        .chunks_exact(ENTRY_BYTES)
        .map(|entry| {
            let u32_at = |at: usize| u32::from_le_bytes(entry[at..at + 4].try_into().expect("the slice has 4 bytes"));
            let i64_at = |at: usize| i64::from_le_bytes(entry[at..at + 8].try_into().expect("the slice has 8 bytes"));
            let file_pos = u32_at(4);
            let first = FirstBatch { file_pos, offset: Offset(i64_at(8)), max_timestamp: i64_at(16) };
            Chunk { crc: u32_at(0), first: (file_pos != NO_BATCH).then_some(first) }
        })
        .collect();
    // The index may come from another replica, so validate the properties that lookups rely on.
    let first_batches = || chunks.iter().enumerate().filter_map(|(number, chunk)| Some((number, chunk.first?)));
    let is_inside = |(number, first): (usize, FirstBatch)| {
        let file_pos = (number * segment_chunk_bytes()) as u64 + u64::from(first.file_pos);
        (first.file_pos as usize) < segment_chunk_bytes() && file_pos < head.data_bytes
    };
    let begins = chunks.first().is_none_or(|chunk| chunk.first.is_some_and(|first| first.file_pos == 0));
    let is_sorted = first_batches().is_sorted_by(|(_, one), (_, next)| one.offset < next.offset);
    (begins && is_sorted && first_batches().all(is_inside)).then_some(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: Trailer = Trailer {
        compaction: Compaction { until: Offset(1000), tombstones: Offset(90) },
        end: Offset(980),
        data_bytes: kauri_base::limits::SEGMENT_CHUNK_BYTES as u64 + 5,
    };

    fn chunks() -> Vec<Chunk> {
        let first = FirstBatch { file_pos: 0, offset: Offset(30), max_timestamp: -1 };
        vec![Chunk { crc: 1, first: Some(first) }, Chunk { crc: 2, first: None }]
    }

    #[test]
    fn golden_bytes() {
        let hex: String = encode(GroupId(9), HEAD, &chunks()).iter().map(|byte| format!("{byte:02x}")).collect();
        let index = "01000000000000001e00000000000000ffffffffffffffff02000000ffffffff00000000000000000000000000000000";
        let trailer = "4b434d50010000000000010002000000090000000000000\
                       0e8030000000000005a00000000000000d40300000000000005000100000000000000000000000000";
        let checks = &hex[index.len() + trailer.len()..];
        assert_eq!(hex, format!("{index}{trailer}{checks}"));
        assert_eq!(checks.len(), 16);
    }

    #[test]
    fn only_an_intact_index_and_trailer_decode() {
        let tail = encode(GroupId(9), HEAD, &chunks());
        let bytes = HEAD.data_bytes + tail.len() as u64;
        assert_eq!(decode_head(GroupId(9), &tail, bytes), Some(HEAD));
        assert_eq!(decode_index(HEAD, &tail), Some(chunks()));
        assert_eq!(decode_head(GroupId(8), &tail, bytes), None, "another group's file is rejected");
        assert_eq!(decode_head(GroupId(9), &tail, bytes - 1), None, "a truncated file is rejected");
        assert_eq!(decode_head(GroupId(9), &tail[..20], bytes), None);
        for at in 0..tail.len() {
            let mut damaged = tail.to_vec();
            damaged[at] ^= 1;
            let head = decode_head(GroupId(9), &damaged, bytes);
            assert_eq!(head.and_then(|head| decode_index(head, &damaged)), None, "byte {at}");
        }
    }
}
