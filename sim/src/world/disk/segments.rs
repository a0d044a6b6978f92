//! The contents of segments that refer to WAL files, as `docs/reference/segment-format.md` describes them.
//!
//! The parser shares no code with the core, so that it cannot share its bugs. Invariant: lists and WAL files count only
//! as far as they are durable and readable.

use std::ops::Range;

use bytes::{Buf, Bytes};
use kauri_core::{
    ids::FileSequence,
    io::{FileName, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
};

use super::Disk;

pub(crate) const LIST_BYTES: usize = 4096;

/// A chunk that a list describes.
#[derive(Debug, Default)]
pub(crate) struct ListedChunk {
    pub(crate) position: usize,
    crc: u32,
    parts: Vec<Part>,
}

#[derive(Debug)]
enum Part {
    Inline(Bytes),
    Wal(FileSequence, Range<u64>),
}

impl ListedChunk {
    /// Whether the chunk has bytes in this part of a WAL file.
    pub(crate) fn lies_in(&self, file: FileSequence, range: &Range<u64>) -> bool {
        self.parts.iter().any(
            |part| matches!(part, Part::Wal(of, own) if *of == file && own.start < range.end && range.start < own.end),
        )
    }

    pub(crate) fn verifies(&self, bytes: &[u8]) -> bool {
        bytes.len() == segment_chunk_bytes() && crc32c::crc32c(bytes) == self.crc
    }

    /// The chunk, if the WAL has it intact.
    pub(crate) fn gather(&self, disk: &Disk) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for part in &self.parts {
            match part {
                Part::Inline(inline) => bytes.extend_from_slice(inline),
                Part::Wal(file, range) => {
                    let length = (range.end - range.start) as usize;
                    bytes.extend_from_slice(&disk.readable(FileName::Wal(*file), range.start, length)?);
                }
            }
        }
        self.verifies(&bytes).then_some(bytes)
    }
}

impl Disk {
    /// The chunks in the list of a stripe of `log`. `None` if the list is missing or damaged.
    pub(crate) fn list_of(&self, log: FileName, stripe: usize) -> Option<Vec<ListedChunk>> {
        let FileName::Segment { group, base, .. } = log else { return None };
        let mut block = self.readable(reference_file(log)?, (stripe * LIST_BYTES) as u64, LIST_BYTES)?;
        let (fields, check) = block.split_at_checked(LIST_BYTES - 4)?;
        let owner = [group.0.to_le_bytes(), base.0.to_le_bytes(), (stripe as u64).to_le_bytes()].concat();
        if check != crc32c::crc32c_append(crc32c::crc32c(&owner), fields).to_le_bytes() {
            return None;
        }
        let pieces = block.get_u16_le();
        let mut chunks = Vec::new();
        if pieces == 0 {
            return Some(chunks);
        }
        let start = stripe * segment_stripe_bytes();
        for position in (start..start + segment_stripe_bytes()).step_by(segment_chunk_bytes()) {
            chunks.push(ListedChunk { position, crc: block.get_u32_le(), parts: Vec::new() });
        }
        let mut at = 0;
        // Divides some bytes among the chunks. `take` cuts off the next ones.
        let mut add = |bytes: usize, take: &mut dyn FnMut(usize) -> Part| {
            let end = at + bytes;
            while at < end {
                let length = (end - at).min(segment_chunk_bytes() - at % segment_chunk_bytes());
                chunks[at / segment_chunk_bytes()].parts.push(take(length));
                at += length;
            }
        };
        for _ in 0..pieces {
            let file = FileSequence(block.get_u64_le());
            let mut offset = block.get_u64_le();
            let length = block.get_u32_le();
            add(block.get_u16_le().into(), &mut |length| Part::Inline(block.split_to(length)));
            add(length as usize, &mut |length| {
                offset += length as u64;
                Part::Wal(file, offset - length as u64..offset)
            });
        }
        Some(chunks)
    }

    /// The number of lists in the reference file of `log`.
    pub(crate) fn lists_of(&self, log: FileName) -> usize {
        reference_file(log).map_or(0, |file| self.size(file) as usize / LIST_BYTES)
    }

    /// As [`Disk::content`] of a `.log`, with the chunks that are intact in the WAL.
    pub fn segment_content(&self, log: FileName) -> Option<Bytes> {
        Some(self.with_references(log, 0, usize::MAX, self.content(log)?))
    }

    /// As [`Disk::durable_content`] of a `.log`, with the chunks that are intact in the WAL.
    pub(crate) fn durable_segment(&self, log: FileName, offset: u64, length: usize) -> Option<Bytes> {
        Some(self.with_references(log, offset as usize, length, self.durable_content(log, offset, length)?))
    }

    /// `stored` is what the `.log` has of the range.
    fn with_references(&self, log: FileName, start: usize, length: usize, stored: Bytes) -> Bytes {
        let end = start.saturating_add(length).min(self.lists_of(log) * segment_stripe_bytes());
        if end <= start {
            return stored;
        }
        let mut bytes = stored.to_vec();
        bytes.resize(bytes.len().max(end - start), 0);
        let stripes = start / segment_stripe_bytes()..end.div_ceil(segment_stripe_bytes());
        for chunk in stripes.filter_map(|stripe| self.list_of(log, stripe)).flatten() {
            let from = chunk.position.max(start);
            let to = end.min(chunk.position + segment_chunk_bytes());
            if from < to
                && let Some(found) = chunk.gather(self)
            {
                bytes[from - start..to - start].copy_from_slice(&found[from - chunk.position..to - chunk.position]);
            }
        }
        bytes.into()
    }
}

fn reference_file(log: FileName) -> Option<FileName> {
    let FileName::Segment { group, base, .. } = log else { return None };
    Some(FileName::Segment { group, base, kind: SegmentFile::References })
}
