//! Rebuilds a damaged WAL header from the neighbouring writes.
//!
//! The next write holds its predecessor's end, header CRC and record directory. The previous write supplies the other
//! fields. Invariant: a header is returned only if it has that CRC.

use bytes::Bytes;
use kauri_base::ids::{FileSequence, WriteNumber};

use crate::wal::format::{Directory, Extent, Header, PreviousWrite};

/// The last write that was read. The next header must refer to it.
#[derive(Clone, Debug, Default)]
pub(super) struct Tail {
    /// The last write; 0 before the first.
    pub(super) number: WriteNumber,
    pub(super) previous: PreviousWrite,
    pub(super) directory: Bytes,
    pub(super) directory_extent: Extent,
}

/// Rebuilds the header of the write after `tail`; that write must not be the first of its file. `directory` is the copy
/// of its record directory in the write `next`. `file_bytes` comes from the file's other headers.
pub(super) fn rebuild(
    tail: &Tail,
    (file, offset, file_bytes): (FileSequence, u64, u64),
    next: &Header,
    directory: &[u8],
) -> Option<(Header, u32)> {
    let directory_extent = Extent::of(directory);
    let (items, payload_length) = Directory::measure(directory).ok()?;
    let number = WriteNumber(tail.number.0 + 1);
    let header = Header {
        key: next.key,
        opens: false,
        file,
        offset,
        number,
        synced: tail.number,
        previous: tail.previous,
        items,
        directory: directory_extent,
        previous_directory: tail.directory_extent,
        payload_length,
        file_bytes,
    };
    let (_, header_crc) = header.encode();
    let named = PreviousWrite { file, end: header.end(), header_crc };
    (next.previous == named && next.previous_directory == directory_extent).then_some((header, header_crc))
}
