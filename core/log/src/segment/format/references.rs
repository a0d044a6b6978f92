//! The reference file of a segment, which says where the WAL has the bytes that the `.log` lacks.
//!
//! A segment is divided into *stripes* of eight chunks. Block N of the file is the *list* of stripe N. The layout is in
//! docs/reference/segment-format.md.
//!
//! Invariant: the file has no gap, and a synced list never changes. A stripe that was copied has an empty list, so a
//! block that fails its checksum is always damage.

use bytes::{Buf, BufMut, Bytes};
use kauri_base::{
    ids::{FileSequence, GroupId, Offset},
    io::{FileName, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
    time::Wall,
};
use kauri_protocol::crc;

use super::last_block::BLOCK;
use crate::record::FileRange;

/// Each list has a block of its own, so that a torn write cannot destroy an older one.
pub(crate) const LIST_BYTES: usize = BLOCK as usize;
/// The bytes of a list before its checksum.
const CHECKED_BYTES: usize = LIST_BYTES - size_of::<u32>();

/// What an image says about the reference file of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct References {
    /// Contains every file that a list names, also one that is still being written.
    pub files: FileRange,
    /// The number of synced lists.
    pub lists: u32,
    /// How many of those are not empty.
    pub stripes: u32,
    /// When the first referenced batch was applied.
    pub since: Wall,
}

/// Names a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentId {
    pub group: GroupId,
    pub base: Offset,
}

/// Consecutive bytes of a WAL file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub file: FileSequence,
    pub offset: u64,
    pub length: u32,
}

/// The contents of one stripe. The default is the empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct List {
    pub(crate) pieces: Vec<Piece>,
    /// The CRC of each chunk.
    pub(crate) checksums: Vec<u32>,
}

/// Bytes that the list holds itself, followed by bytes in the WAL. Either part may be empty. Usually they are the
/// header of a batch, which apply has changed, and its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) inline: Bytes,
    pub(crate) extent: Extent,
}

/// [`segment_stripe_bytes`] for positions in files.
pub(crate) fn stripe_size() -> u64 {
    segment_stripe_bytes() as u64
}

/// The position of a stripe's list in the reference file.
pub(crate) fn list_offset(stripe: u64) -> u64 {
    stripe * BLOCK
}

/// The bytes of a segment that a reference file of this length has lists for.
pub fn listed_bytes(file_bytes: u64) -> u64 {
    file_bytes / BLOCK * stripe_size()
}

impl References {
    /// The bytes at the start of the segment that have lists.
    pub fn listed_bytes(&self) -> u64 {
        listed_bytes(self.file_bytes())
    }

    /// The bytes that flushes have left in the WAL. Copies do not change it.
    pub fn referenced_bytes(&self) -> u64 {
        u64::from(self.stripes) * stripe_size()
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        list_offset(self.lists.into())
    }

    pub(super) const ENCODED_BYTES: usize = 32;

    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.files.first.0);
        out.put_u64_le(self.files.last.0);
        out.put_u32_le(self.lists);
        out.put_u32_le(self.stripes);
        out.put_i64_le(self.since.0);
    }

    /// `None` if the bytes end early or contradict themselves.
    pub(super) fn decode(bytes: &mut Bytes) -> Option<Self> {
        let first = FileSequence(bytes.try_get_u64_le().ok()?);
        let last = FileSequence(bytes.try_get_u64_le().ok()?);
        let lists = bytes.try_get_u32_le().ok()?;
        let stripes = bytes.try_get_u32_le().ok()?;
        let since = Wall(bytes.try_get_i64_le().ok()?);
        let is_valid = first <= last && (1..=lists).contains(&stripes);
        is_valid.then_some(Self { files: FileRange { first, last }, lists, stripes, since })
    }
}

impl SegmentId {
    pub fn file(self, kind: SegmentFile) -> FileName {
        FileName::Segment { group: self.group, base: self.base, kind }
    }
}

impl Extent {
    /// Whether one read should fetch both. No whole page lies between them, so it touches no page without need.
    pub(crate) fn is_close_before(self, next: Self) -> bool {
        let end = self.offset + u64::from(self.length);
        self.file == next.file && next.offset.checked_sub(end).is_some_and(|gap| gap < BLOCK)
    }
}

impl List {
    /// The extents that are not empty.
    pub(crate) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.pieces.iter().map(|piece| piece.extent).filter(|extent| extent.length > 0)
    }

    /// `None` if the list does not fit into its block.
    pub(crate) fn encode(&self, segment: SegmentId, stripe: u64) -> Option<Bytes> {
        let mut block = Vec::with_capacity(LIST_BYTES);
        block.put_u16_le(self.pieces.len().try_into().ok()?);
        for checksum in &self.checksums {
            block.put_u32_le(*checksum);
        }
        for Piece { inline, extent } in &self.pieces {
            block.put_u64_le(extent.file.0);
            block.put_u64_le(extent.offset);
            block.put_u32_le(extent.length);
            block.put_u16_le(inline.len().try_into().ok()?);
            block.put_slice(inline);
        }
        block.put_bytes(0, CHECKED_BYTES.checked_sub(block.len())?);
        block.put_u32_le(list_check(segment, stripe, &block));
        round_trip!(self, &block, |bytes| Self::decode(segment, stripe, Bytes::copy_from_slice(bytes)));
        Some(block.into())
    }

    /// `None` if the block is damaged, or was written for another segment or stripe.
    pub(crate) fn decode(segment: SegmentId, stripe: u64, mut block: Bytes) -> Option<Self> {
        let (fields, check) = block.split_at_checked(CHECKED_BYTES)?;
        if check != list_check(segment, stripe, fields).to_le_bytes() {
            return None;
        }
        block.truncate(CHECKED_BYTES);
        let mut list = Self::default();
        let pieces = block.get_u16_le();
        if pieces == 0 {
            return Some(list);
        }
        for _ in 0..segment_stripe_bytes() / segment_chunk_bytes() {
            list.checksums.push(block.get_u32_le());
        }
        let mut bytes = 0;
        for _ in 0..pieces {
            let file = FileSequence(block.try_get_u64_le().ok()?);
            let offset = block.try_get_u64_le().ok()?;
            let length = block.try_get_u32_le().ok()?;
            let inline_bytes = block.try_get_u16_le().ok()?;
            if usize::from(inline_bytes) > block.len() || offset.checked_add(length.into()).is_none() {
                return None;
            }
            bytes += u64::from(inline_bytes) + u64::from(length);
            let inline = block.split_to(inline_bytes.into());
            list.pieces.push(Piece { inline, extent: Extent { file, offset, length } });
        }
        (bytes == stripe_size()).then_some(list)
    }
}

fn list_check(segment: SegmentId, stripe: u64, fields: &[u8]) -> u32 {
    let check = crc::of(&segment.group.0.to_le_bytes());
    let check = crc::append(check, &segment.base.0.to_le_bytes());
    let check = crc::append(check, &stripe.to_le_bytes());
    crc::append(check, fields)
}
