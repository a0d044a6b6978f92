//! The damaged start of a segment that holds only deleted records and that no other replica has.
//!
//! Segments end at different positions on different replicas. One replica may therefore hold records that all others have
//! removed, in the same chunk as records that are needed. Nobody can restore that chunk if it is damaged. The segment then
//! discards everything before a batch boundary. Its side file records the boundary and a checksum for the rest of the chunk.
//!
//! Invariant: only bytes before [`PartitionLog::needed_from`] are discarded, and they are never verified or served again.

use kauri_base::ids::{GroupId, Offset};
use kauri_protocol::records::HEADER_BYTES;

use super::{
    PartitionLog, checksums,
    content::without_end,
    file::{CHUNK, Segment, chunks_in},
    repair::Want,
};

/// The discarded start of a segment. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Discarded {
    /// File position of the first remaining batch.
    pub(super) place: u32,
    /// Its base offset, relative to the segment's.
    pub(super) offset_delta: u32,
    /// File position where verification starts: in that batch's chunk, and not after the batch's start.
    pub(super) verified_from: u32,
    /// The CRC that the bytes of that chunk before `verified_from` had. Verification continues from this value, so the
    /// chunk's checksum in older checkpoints stays valid, and the chunk can still grow.
    pub(super) crc: u32,
}

impl Discarded {
    /// The first chunk that is verified.
    pub(super) fn first_chunk(self) -> usize {
        chunks_in(self.place.into())
    }

    /// How many of the first `bytes` of a chunk are not verified.
    pub(super) fn skipped(self, chunk: usize, bytes: usize) -> usize {
        let skipped = u64::from(self.verified_from).saturating_sub(chunk as u64 * CHUNK);
        usize::try_from(skipped).unwrap_or(usize::MAX).min(bytes)
    }

    /// The checksum of a chunk from [`Discarded::first_chunk`] on.
    pub(super) fn checksum(self, chunk: usize, bytes: &[u8]) -> u32 {
        let before = if chunk == self.first_chunk() { self.crc } else { 0 };
        crc32c::crc32c_append(before, &bytes[self.skipped(chunk, bytes.len())..])
    }

    /// Whether the remaining bytes of a chunk are intact.
    pub(super) fn verifies(self, chunk: usize, bytes: &[u8], recorded: u32) -> bool {
        let is_all_skipped = !bytes.is_empty() && self.skipped(chunk, bytes.len()) == bytes.len();
        is_all_skipped || self.checksum(chunk, bytes) == recorded
    }

    /// Sets the CRC from a chunk whose remaining bytes are known to be right.
    pub(super) fn with_rest_of(self, chunk: usize, bytes: &[u8], recorded: u32) -> Self {
        let rest = &bytes[self.skipped(chunk, bytes.len())..];
        let crc = if chunk == self.first_chunk() { without_end(recorded, crc32c::crc32c(rest), rest.len()) } else { 0 };
        Self { crc, ..self }
    }
}

/// Base offset and file position of the first batch of a segment that is not discarded, according to its side file.
pub fn first_batch(group: GroupId, base: Offset, side_file: &[u8]) -> (Offset, usize) {
    let discarded = checksums::decode_header(group, base, side_file).unwrap_or_default();
    (base.plus(discarded.offset_delta), discarded.place as usize)
}

impl Segment {
    pub(super) fn discard(&mut self, discarded: Discarded) {
        self.discarded = discarded;
        self.marks.ignore_before(discarded.first_chunk());
    }

    /// Base offset of the first batch that is not discarded.
    pub(super) fn first_offset(&self) -> Offset {
        self.base.plus(self.discarded.offset_delta)
    }
}

impl PartitionLog {
    /// As [`PartitionLog::begins`], but after any discarded bytes: the first batch that another replica can get.
    pub fn served_from(&self) -> (Offset, u64) {
        let needed_from = self.needed_from();
        let old = self.segments.iter().take_while(|segment| segment.first_offset() <= needed_from);
        old.filter(|segment| segment.discarded.place > 0).last().map_or(self.begins(), |segment| {
            (segment.first_offset(), segment.start.0 + u64::from(segment.discarded.place))
        })
    }

    /// Reduces `want` to the bytes after the deleted records at its start. Returns false if no batch boundary is known
    /// that has only deleted records before it. `peer_begin` is [`PartitionLog::served_from`] of another replica.
    pub fn skip_deleted(&self, want: &mut Want, peer_begin: Option<(Offset, u64)>) -> bool {
        let Some(discarded) = self.discardable(want, peer_begin) else { return false };
        want.skipped = discarded.skipped(want.chunks.start, want.bytes);
        want.discard = Some(discarded);
        want.witnesses.extend(want.copies.first().filter(|own| own.len() == want.bytes).cloned());
        true
    }

    fn discardable(&self, want: &Want, peer_begin: Option<(Offset, u64)>) -> Option<Discarded> {
        let segment = Some(&self.segments[self.segment_at(want.position)?]).filter(|segment| segment.known)?;
        let chunk = want.chunks.start;
        if want.chunks.len() != 1 {
            return None;
        }
        let position_of = |place: u32| (segment.start + u64::from(place)).0;
        let indexed = segment.index.stretch_from(chunk + 1);
        let indexed = indexed.map(|next| (segment.base.plus(next.offset_delta), position_of(next.place)));
        // The peer's boundary must leave room for the first batch that starts in this chunk.
        let first = segment.index.of_chunk(chunk).map(|first| position_of(first.place));
        let cuts_header =
            |position: u64| first.is_some_and(|first| (first + 1..first + HEADER_BYTES as u64).contains(&position));
        let peer_begin = peer_begin.filter(|(_, position)| !cuts_header(*position));
        let is_usable = |(offset, position): &(Offset, u64)| {
            (segment.base < *offset && segment.first_offset() <= *offset && *offset <= self.needed_from())
                && (want.position + (want.skipped as u64) < *position && *position <= segment.end().0)
        };
        // The end of an earlier discard may lie in this chunk, with deleted bytes before it that are still verified.
        let own = (segment.first_offset(), position_of(segment.discarded.place));
        let (offset, position) = indexed.into_iter().chain(peer_begin).chain([own]).find(is_usable)?;
        let place = position - segment.start.0;
        // The recorded checksum covers only what is on disk.
        let verified_from = place.min(chunk as u64 * CHUNK + want.bytes as u64).max(place / CHUNK * CHUNK);
        Some(Discarded {
            place: u32::try_from(place).ok()?,
            offset_delta: u32::try_from(offset.0 - segment.base.0).ok()?,
            verified_from: u32::try_from(verified_from).ok()?,
            crc: 0,
        })
    }
}
