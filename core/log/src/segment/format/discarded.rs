//! Discards a segment's damaged prefix if it holds only deleted records that no other replica has.
//!
//! Segments end at different positions on different replicas. One replica may therefore hold records that all others
//! have removed, in the same chunk as records that are needed. Nobody can restore that chunk if it is damaged. The
//! segment then discards everything before a batch boundary. Its checksum file records the boundary and a checksum for
//! the rest of the chunk.
//!
//! Invariant: only bytes before `PartitionLog::needed_from` are discarded, and they are never verified or served
//! again.

use kauri_protocol::crc;

use super::{
    content::without_end,
    position::{chunk_size, chunks_in},
};

/// The discarded start of a segment. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Discarded {
    /// File position of the first batch after the discarded prefix.
    pub(crate) file_pos: u32,
    /// The first remaining batch's base offset, relative to the segment's.
    pub(crate) offset_delta: u32,
    /// File position where verification starts: at or before `file_pos`, and in the same chunk.
    pub(crate) verified_from: u32,
    /// The original CRC of the chunk's bytes before `verified_from`. Verification continues from this value, so the
    /// chunk's checksum in older checkpoints stays valid, and the chunk can still grow.
    pub(crate) crc: u32,
}

impl Discarded {
    /// The first chunk that is verified.
    pub(crate) fn first_chunk(self) -> usize {
        chunks_in(self.file_pos.into())
    }

    /// How many of the first `bytes` of a chunk are not verified.
    pub(crate) fn skipped(self, chunk: usize, bytes: usize) -> usize {
        let skipped = u64::from(self.verified_from).saturating_sub(chunk as u64 * chunk_size());
        usize::try_from(skipped).unwrap_or(usize::MAX).min(bytes)
    }

    /// Computes a chunk's checksum, skipping discarded bytes. `chunk` must be at least [`Discarded::first_chunk`].
    pub(crate) fn checksum(self, chunk: usize, bytes: &[u8]) -> u32 {
        let before = if chunk == self.first_chunk() { self.crc } else { 0 };
        crc::append(before, &bytes[self.skipped(chunk, bytes.len())..])
    }

    /// Whether the remaining bytes of a chunk are intact.
    pub(crate) fn verifies(self, chunk: usize, bytes: &[u8], recorded: u32) -> bool {
        let is_all_skipped = !bytes.is_empty() && self.skipped(chunk, bytes.len()) == bytes.len();
        is_all_skipped || self.checksum(chunk, bytes) == recorded
    }

    /// Derives `crc` from the chunk's `recorded` checksum and its undiscarded bytes, which must be intact.
    pub(crate) fn with_rest_of(self, chunk: usize, bytes: &[u8], recorded: u32) -> Self {
        let rest = &bytes[self.skipped(chunk, bytes.len())..];
        let crc = if chunk == self.first_chunk() { without_end(recorded, crc::of(rest), rest.len()) } else { 0 };
        Self { crc, ..self }
    }
}
