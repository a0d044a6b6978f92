//! Where the WAL has the bodies of a log's unflushed batches, and the reference lists that a flush makes of that.
//!
//! Invariant: a place is durable, and lies in a file that the WAL has not released.

use std::collections::VecDeque;

use bytes::Bytes;
use kauri_base::{
    ids::FileSequence,
    limits::{long_run_bytes, segment_stripe_bytes},
    time::Wall,
};

use super::{file::Segment, tail::Tail};
use crate::{
    record::FileRange,
    segment::format::{
        Extent, Position, chunks_in,
        references::{LIST_BYTES, List, Piece, stripe_size},
    },
};

/// The body of a batch in the WAL.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub extent: Extent,
    pub applied_at: Wall,
}

#[derive(Debug, Default)]
pub(crate) struct Places(VecDeque<Body>);

#[derive(Debug)]
struct Body {
    start: Position,
    end: Position,
    place: Place,
}

/// A list that is ready for the disk.
pub(super) struct EncodedList {
    pub(super) block: Bytes,
    pub(super) files: FileRange,
    pub(super) since: Wall,
}

impl Places {
    /// Notes the place of the bytes that end at `end`.
    pub(crate) fn add(&mut self, end: Position, place: Place) {
        let start = end - u64::from(place.extent.length);
        assert!(self.0.back().is_none_or(|last| last.end <= start), "places are added in the order of the log");
        self.0.push_back(Body { start, end, place });
    }

    pub(crate) fn forget_files_before(&mut self, file: FileSequence) {
        self.0.retain(|body| body.place.extent.file >= file);
    }

    pub(super) fn forget_flushed(&mut self, synced: Position) {
        let flushed = self.0.partition_point(|body| body.end <= synced);
        self.0.drain(..flushed);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The list of an unflushed stripe. `None` if the stripe is incomplete, or should be copied: its batches are too
    /// many for a list or have no places, or its runs are short.
    pub(super) fn list(&self, segment: &Segment, tail: &mut Tail, stripe: u64) -> Option<EncodedList> {
        let start = segment.start + stripe * stripe_size();
        let end = start + stripe_size();
        if end > segment.end() {
            return None;
        }
        let first = self.0.partition_point(|body| body.end <= start);
        let since = self.0.get(first)?.place.applied_at;

        let mut inline_room = LIST_BYTES as u64;
        let mut inline = |from: Position, to: Position| {
            inline_room = inline_room.checked_sub(to - from)?;
            Some(Bytes::from(tail.slices(from..to).concat()))
        };
        let mut list = List::default();
        let mut at = start;
        for body in self.0.range(first..).take_while(|body| body.start < end) {
            let from = body.start.max(start);
            let to = body.end.min(end);
            let extent = Extent {
                file: body.place.extent.file,
                offset: body.place.extent.offset + (from - body.start),
                length: u32::try_from(to - from).expect("a stripe is below 4 GiB"),
            };
            list.pieces.push(Piece { inline: inline(at, from)?, extent });
            at = to;
        }
        if at < end {
            list.pieces.push(Piece { inline: inline(at, end)?, extent: Extent::default() });
        }

        let neighbours = list.extents().zip(list.extents().skip(1));
        let seeks = neighbours.filter(|(extent, next)| !extent.is_close_before(*next)).count();
        if seeks * long_run_bytes() > segment_stripe_bytes() {
            return None;
        }
        let chunks = chunks_in(start - segment.start)..chunks_in(end - segment.start);
        list.checksums.extend(chunks.map(|chunk| segment.chunk_crc(chunk)));
        let files = list.extents().map(|extent| FileRange::of(extent.file)).reduce(FileRange::join)?;
        Some(EncodedList { block: list.encode(segment.id(), stripe)?, files, since })
    }
}
