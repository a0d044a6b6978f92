//! Reads compacted files from a disk's durable bytes, as `docs/reference/segment-format.md` describes them, to know
//! which replicas have the beginning of a partition.
//!
//! The parser follows the format reference and shares no code with the core. Invariant: a file counts only if it is
//! fully readable and all its checksums match.

use bytes::Bytes;
use kauri_core::{
    ids::{GroupId, Offset},
    io::FileName,
    limits::segment_chunk_bytes,
};

use crate::{plan::DiskRegion, world::disk::Disk};

const TRAILER_BYTES: usize = 72;
const ENTRY_BYTES: usize = 24;

/// A group's newest intact compacted file, and the offset up to which it covers the log.
pub(super) fn newest(disk: &Disk, group: GroupId) -> Option<(FileName, Offset)> {
    let files = disk.durable_files(DiskRegion::Compacted).into_iter();
    let of_group = files.filter(|(file, _)| matches!(file, FileName::Compacted { group: of, .. } if *of == group));
    let whole = of_group.filter_map(|(file, size)| {
        let bytes = disk.readable(file, 0, usize::try_from(size).expect("simulated files fit into memory"))?;
        Some((file, until(&bytes)?))
    });
    whole.max()
}

/// The offset up to which a compacted file covers the log. `None` if the file is damaged.
fn until(bytes: &Bytes) -> Option<Offset> {
    let trailer: &[u8; TRAILER_BYTES] = bytes.last_chunk()?;
    let u32_at = |at: usize| u32::from_le_bytes(trailer[at..at + 4].try_into().expect("the slice has 4 bytes"));
    let u64_at = |at: usize| u64::from_le_bytes(trailer[at..at + 8].try_into().expect("the slice has 8 bytes"));
    let data_bytes = usize::try_from(u64_at(48)).ok()?;
    let index = bytes.get(data_bytes..bytes.len() - TRAILER_BYTES)?;
    let is_sound = crc32c::crc32c(&trailer[..68]) == u32_at(68) && crc32c::crc32c(index) == u32_at(64);
    let chunks = bytes[..data_bytes].chunks(segment_chunk_bytes());
    let is_whole = chunks.len() == index.len() / ENTRY_BYTES
        && chunks
            .zip(index.chunks(ENTRY_BYTES))
            .all(|(chunk, entry)| entry[..4] == crc32c::crc32c(chunk).to_le_bytes());
    (is_sound && is_whole).then(|| Offset(u64_at(24).cast_signed()))
}
