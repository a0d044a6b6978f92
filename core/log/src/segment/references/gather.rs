//! Puts a range of a segment together from its lists and from reads of WAL files.
//!
//! Invariant: bytes that cannot be read are zeros. The caller verifies the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use kauri_base::{
    ids::FileSequence,
    io::{DiskAction, DiskError, DiskResult, FileName},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
};

use crate::segment::{
    format::{
        Extent,
        references::{List, Piece},
    },
    store::read_bytes,
};

/// Intact lists, by stripe.
pub(super) type Lists = BTreeMap<usize, List>;

/// The CRC that its list has for a chunk. `None` if the list is damaged or empty.
pub(super) fn listed_checksum(lists: &Lists, chunk: usize) -> Option<u32> {
    let chunks = segment_stripe_bytes() / segment_chunk_bytes();
    lists.get(&(chunk / chunks))?.checksums.get(chunk % chunks).copied()
}

/// The reads for a range of a segment.
#[derive(Debug)]
pub(super) struct Gather {
    range: Range<usize>,
    /// The pieces of the range, by their positions in the segment.
    pieces: Vec<(usize, Piece)>,
    /// Each has the extents of one or more consecutive pieces.
    runs: Vec<Run>,
}

#[derive(Debug)]
struct Run {
    extent: Extent,
    pieces: Range<usize>,
}

impl Gather {
    pub(super) fn new(lists: &Lists, range: Range<usize>) -> Self {
        let stripes = range.start / segment_stripe_bytes()..range.end.div_ceil(segment_stripe_bytes());
        let mut gather = Self { range, pieces: Vec::new(), runs: Vec::new() };
        for (stripe, list) in lists.range(stripes) {
            let mut position = stripe * segment_stripe_bytes();
            for piece in &list.pieces {
                gather.add(position, piece);
                position += piece.inline.len() + piece.extent.length as usize;
            }
        }
        gather
    }

    /// Adds the part of a piece that lies within the range.
    fn add(&mut self, position: usize, piece: &Piece) {
        let Range { start, end } = self.range;
        let within = |at: usize, bytes: usize| start.saturating_sub(at).min(bytes)..end.saturating_sub(at).min(bytes);
        let inline = within(position, piece.inline.len());
        let body = within(position + piece.inline.len(), piece.extent.length as usize);
        if inline.is_empty() && body.is_empty() {
            return;
        }
        let offset = piece.extent.offset + body.start as u64;
        let extent = Extent { file: piece.extent.file, offset, length: body.len() as u32 };
        let number = self.pieces.len();
        self.pieces.push((position.max(start), Piece { inline: piece.inline.slice(inline), extent }));
        match self.runs.last_mut() {
            _ if body.is_empty() => {}
            Some(run) if run.extent.is_close_before(extent) => {
                run.extent.length = (extent.offset - run.extent.offset) as u32 + extent.length;
                run.pieces.end = number + 1;
            }
            Some(_) | None => self.runs.push(Run { extent, pieces: number..number + 1 }),
        }
    }

    pub(super) fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    pub(super) fn files(&self) -> impl Iterator<Item = FileSequence> {
        self.runs.iter().map(|run| run.extent.file)
    }

    pub(super) fn actions(&self) -> impl Iterator<Item = DiskAction> {
        self.runs.iter().map(|Run { extent, .. }| DiskAction::Read {
            file: FileName::Wal(extent.file),
            offset: extent.offset,
            length: extent.length as usize,
        })
    }

    /// Takes the results of [`Gather::actions`] from `results`, and adds the files with device errors to `unreadable`.
    pub(super) fn assemble(
        &self,
        results: &mut impl Iterator<Item = DiskResult>,
        unreadable: &mut BTreeSet<FileSequence>,
    ) -> Vec<u8> {
        let mut bytes = vec![0; self.range.len()];
        let mut fill = |position: usize, found: &[u8]| {
            bytes[position - self.range.start..][..found.len()].copy_from_slice(found);
        };
        for (position, piece) in &self.pieces {
            fill(*position, &piece.inline);
        }
        for run in &self.runs {
            let result = results.next().expect("each read has a result");
            if let Err(DiskError::Io { .. }) = result {
                unreadable.insert(run.extent.file);
            }
            // A file that is missing was copied and freed.
            let found = result.map(read_bytes).unwrap_or_default();
            for (position, Piece { inline, extent }) in &self.pieces[run.pieces.clone()] {
                let start = extent.offset.saturating_sub(run.extent.offset) as usize;
                fill(position + inline.len(), found.get(start..start + extent.length as usize).unwrap_or_default());
            }
        }
        bytes
    }
}
