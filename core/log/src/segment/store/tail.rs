//! The batches of a partition that are in memory: write buffer and fetch source in one.
//!
//! Invariant: the tail holds the log's last batches without a gap, and drops only synced ones. Batches below
//! [`BATCH_SHARED_BYTES_MIN`] are copied once into shared buffers, unless they have an allocation of their own and at
//! least [`BATCH_DETACHED_BYTES_MIN`]. The others keep their original slices. `bytes` counts the full size of every
//! allocation that the tail keeps alive.

use std::{collections::VecDeque, ops::Range};

use bytes::{Bytes, BytesMut};
use kauri_base::{
    ids::Offset,
    limits::{BATCH_DETACHED_BYTES_MIN, BATCH_SHARED_BYTES_MIN, SEGMENT_CHUNK_BYTES, TAIL_CHUNK_BYTES_MIN},
    time::Monotonic,
};
use kauri_protocol::records::HEADER_BYTES;

use super::selection::Selection;
use crate::segment::format::{BatchHeader, Position, batches};

#[derive(Debug)]
pub(crate) struct Tail {
    pieces: VecDeque<Piece>,
    /// The capacity of the next buffer for small batches.
    chunk_bytes: usize,
    bytes: usize,
}

/// One allocation (or, for a shared batch, the two of its header and its body).
#[derive(Debug)]
struct Piece {
    start: Position,
    end: Position,
    base_offset: Offset,
    charge: usize,
    storage: Storage,
}

#[derive(Debug)]
enum Storage {
    Chunk(Chunk),
    Shared { header: Bytes, body: Bytes, since: Monotonic },
}

/// Whole batches, back to back in one allocation, all of one segment.
#[derive(Debug)]
struct Chunk {
    /// Frozen runs of whole batches, which reads and writes share.
    runs: Vec<Run>,
    /// The batches since the last freeze, and the spare capacity.
    open: BytesMut,
    open_start: Position,
    open_offset: Offset,
    open_since: Monotonic,
}

#[derive(Debug)]
struct Run {
    start: Position,
    base_offset: Offset,
    /// When the run's first batch was appended.
    since: Monotonic,
    bytes: Bytes,
}

/// One batch as it is appended.
pub(crate) struct NewBatch {
    pub(crate) header: Bytes,
    pub(crate) body: Bytes,
    /// Bytes of the allocations that `header` and `body` keep alive.
    pub(crate) allocation_bytes: usize,
    /// See [`AppliedBatch::is_detached`](crate::segment::AppliedBatch::is_detached).
    pub(crate) is_detached: bool,
    pub(crate) position: Position,
    pub(crate) base_offset: Offset,
    pub(crate) at: Monotonic,
}

impl NewBatch {
    fn bytes(&self) -> usize {
        self.header.len() + self.body.len()
    }

    fn end(&self) -> Position {
        self.position + self.bytes() as u64
    }
}

impl Default for Tail {
    fn default() -> Self {
        Self { pieces: VecDeque::new(), chunk_bytes: TAIL_CHUNK_BYTES_MIN, bytes: 0 }
    }
}

impl Tail {
    pub(crate) fn assert_invariants(&self) {
        assert_eq!(self.bytes, self.pieces.iter().map(|piece| piece.charge).sum::<usize>(), "the tail's bytes add up");
        let mut pairs = self.pieces.iter().zip(self.pieces.iter().skip(1));
        assert!(pairs.all(|(piece, next)| piece.end == next.start), "the tail has no gap");
    }

    /// Memory kept alive.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The first offset in memory; `None` if no batch is.
    pub(crate) fn first_offset(&self) -> Option<Offset> {
        self.pieces.front().map(|piece| piece.base_offset)
    }

    /// The append time of the run or batch that holds `position`.
    pub(crate) fn since(&self, position: Position) -> Option<Monotonic> {
        self.pieces.get(self.piece_after(position)).map(|piece| match &piece.storage {
            Storage::Chunk(chunk) => chunk.since(position),
            Storage::Shared { since, .. } => *since,
        })
    }

    pub(crate) fn append(&mut self, new_batch: NewBatch) {
        if let Some(last) = self.pieces.back() {
            assert_eq!(last.end, new_batch.position, "the tail has no gap");
        }
        let shared_from = if new_batch.is_detached { BATCH_DETACHED_BYTES_MIN } else { BATCH_SHARED_BYTES_MIN };
        if new_batch.bytes() < shared_from { self.copy(&new_batch) } else { self.share(new_batch) }
    }

    /// Resets the buffer size to the minimum, because the new segment may receive few bytes.
    pub(crate) fn begin_segment(&mut self) {
        self.seal();
        self.chunk_bytes = TAIL_CHUNK_BYTES_MIN;
    }

    /// Closes the last buffer to further batches.
    fn seal(&mut self) {
        let Some(piece) = self.pieces.back_mut() else { return };
        self.bytes += piece.freeze();
        if let Storage::Chunk(chunk) = &mut piece.storage {
            chunk.open = BytesMut::new();
        }
    }

    fn copy(&mut self, new_batch: &NewBatch) {
        if !self.pieces.back().is_some_and(|piece| piece.has_room(new_batch.bytes())) {
            self.seal();
            let capacity = self.chunk_bytes.max(new_batch.bytes().next_power_of_two());
            self.chunk_bytes = (capacity * 2).min(SEGMENT_CHUNK_BYTES);
            self.bytes += capacity;
            self.pieces.push_back(Piece {
                start: new_batch.position,
                end: new_batch.position,
                base_offset: new_batch.base_offset,
                charge: capacity,
                storage: Storage::Chunk(Chunk {
                    runs: Vec::new(),
                    open: BytesMut::with_capacity(capacity),
                    open_start: new_batch.position,
                    open_offset: new_batch.base_offset,
                    open_since: new_batch.at,
                }),
            });
        }
        let piece = self.pieces.back_mut().expect("a chunk with room was found or pushed");
        let Storage::Chunk(chunk) = &mut piece.storage else { unreachable!("only a chunk of copied batches has room") };
        if chunk.open.is_empty() {
            chunk.open_start = new_batch.position;
            chunk.open_offset = new_batch.base_offset;
            chunk.open_since = new_batch.at;
        }
        chunk.open.extend_from_slice(&new_batch.header);
        chunk.open.extend_from_slice(&new_batch.body);
        piece.end = new_batch.end();
    }

    fn share(&mut self, new_batch: NewBatch) {
        self.seal();
        // Otherwise each small batch between shared ones would get a buffer of the largest size.
        self.chunk_bytes = TAIL_CHUNK_BYTES_MIN;
        let charge = new_batch.allocation_bytes.max(new_batch.bytes());
        self.bytes += charge;
        self.pieces.push_back(Piece {
            start: new_batch.position,
            end: new_batch.end(),
            base_offset: new_batch.base_offset,
            charge,
            storage: Storage::Shared { header: new_batch.header, body: new_batch.body, since: new_batch.at },
        });
    }

    /// Returns the bytes of a range without copying them.
    pub(crate) fn slices(&mut self, range: Range<Position>) -> Vec<Bytes> {
        let mut slices = Vec::new();
        let first = self.piece_after(range.start);
        for piece in self.pieces.range_mut(first..) {
            if piece.start >= range.end {
                break;
            }
            self.bytes += piece.freeze();
            piece.push_range(&range, &mut slices);
        }
        assert_eq!(
            slices.iter().map(|slice| slice.len() as u64).sum::<u64>(),
            range.end - range.start,
            "unsynced bytes are in memory"
        );
        slices
    }

    /// The position and base offset of the batch that holds `position`, if it is in memory.
    pub(crate) fn batch_at(&self, position: Position) -> Option<(Position, Offset)> {
        let piece = self.pieces.get(self.piece_after(position)).filter(|piece| piece.start <= position)?;
        Some(piece.batch_at(position))
    }

    /// The base offset of the first batch in `from..until` with at least this timestamp.
    pub(crate) fn find_timestamp(&self, from: Offset, until: Offset, timestamp: i64) -> Option<Offset> {
        let first = self.pieces.partition_point(|piece| piece.base_offset <= from).saturating_sub(1);
        self.pieces
            .range(first..)
            .take_while(|piece| piece.base_offset < until)
            .flat_map(Piece::headers)
            .take_while(|header| header.next_offset <= until)
            .find(|header| header.next_offset > from && header.max_timestamp >= timestamp)
            .map(|header| header.base_offset)
    }

    /// Offers batches to `selection` until it is full, starting with the batch that holds offset `from`.
    pub(crate) fn select(&mut self, from: Offset, selection: &mut Selection) {
        let first = self.pieces.partition_point(|piece| piece.base_offset <= from).saturating_sub(1);
        for piece in self.pieces.range_mut(first..) {
            self.bytes += piece.freeze();
            let before = selection.taken();
            let more = piece.select(from, selection);
            if selection.taken() > before {
                selection.hold(piece.charge);
            }
            if !more {
                return;
            }
        }
    }

    /// Drops the oldest pieces that end by `synced`, with their spare capacity, until at most `keep` bytes are held.
    pub(crate) fn release(&mut self, synced: Position, keep: usize) {
        while self.bytes > keep && self.pieces.front().is_some_and(|piece| piece.end <= synced) {
            let piece = self.pieces.pop_front().expect("the tail is not empty");
            self.bytes -= piece.charge;
        }
        if self.pieces.is_empty() {
            assert_eq!(self.bytes, 0, "an empty tail accounts for no memory");
            self.chunk_bytes = TAIL_CHUNK_BYTES_MIN;
        }
    }

    /// The first piece that ends after `position`.
    fn piece_after(&self, position: Position) -> usize {
        self.pieces.partition_point(|piece| piece.end <= position)
    }
}

impl Piece {
    fn has_room(&self, bytes: usize) -> bool {
        match &self.storage {
            Storage::Chunk(chunk) => chunk.open.capacity() - chunk.open.len() >= bytes,
            Storage::Shared { .. } => false,
        }
    }

    /// Makes all bytes shareable. Returns the additional memory charge.
    fn freeze(&mut self) -> usize {
        match &mut self.storage {
            Storage::Chunk(chunk) => {
                let added = chunk.freeze();
                self.charge += added;
                added
            }
            Storage::Shared { .. } => 0,
        }
    }

    fn push_range(&self, range: &Range<Position>, slices: &mut Vec<Bytes>) {
        let mut push = |start: Position, bytes: &Bytes| {
            let end = start + bytes.len() as u64;
            let (from, to) = (start.max(range.start), end.min(range.end));
            if from < to {
                let relative = |at: Position| usize::try_from(at - start).expect("the position is within the slice");
                slices.push(bytes.slice(relative(from)..relative(to)));
            }
        };
        match &self.storage {
            Storage::Chunk(chunk) => chunk.runs.iter().for_each(|run| push(run.start, &run.bytes)),
            Storage::Shared { header, body, .. } => {
                push(self.start, header);
                push(self.start + header.len() as u64, body);
            }
        }
    }

    fn batch_at(&self, position: Position) -> (Position, Offset) {
        let chunk = match &self.storage {
            Storage::Shared { .. } => return (self.start, self.base_offset),
            Storage::Chunk(chunk) => chunk,
        };
        let runs = chunk.runs.iter().map(|run| (run.start, &run.bytes[..]));
        let mut runs = runs.chain([(chunk.open_start, &chunk.open[..])]);
        let (start, bytes) = runs
            .find(|(start, bytes)| *start + bytes.len() as u64 > position)
            .expect("the piece contains the position");
        batches(bytes)
            .map(|batch| batch.expect(CHECKED))
            .map(|(relative, header)| (start + relative as u64, header))
            .find(|(relative, header)| *relative + header.bytes as u64 > position)
            .map(|(relative, header)| (relative, header.base_offset))
            .expect("a run holds whole batches")
    }

    fn headers(&self) -> impl Iterator<Item = BatchHeader> {
        let (runs, open, shared) = match &self.storage {
            Storage::Chunk(chunk) => (chunk.runs.as_slice(), &chunk.open[..], None),
            Storage::Shared { header, .. } => (&[][..], &[][..], Some(shared_header(header))),
        };
        let runs = runs.iter().map(|run| &run.bytes[..]);
        let copied = runs.chain([open]).flat_map(batches).map(|batch| batch.expect(CHECKED).1);
        copied.chain(shared)
    }

    /// Returns whether `selection` may want more.
    fn select(&self, from: Offset, selection: &mut Selection) -> bool {
        match &self.storage {
            Storage::Chunk(chunk) => {
                let first = chunk.runs.partition_point(|run| run.base_offset <= from).saturating_sub(1);
                chunk.runs[first..].iter().all(|run| select_run(&run.bytes, from, selection))
            }
            Storage::Shared { header, body, .. } => {
                let view = shared_header(header);
                if view.next_offset <= from {
                    return true;
                }
                let wanted = selection.wants(&view);
                if wanted {
                    selection.take(header.clone());
                    selection.take(body.clone());
                }
                wanted
            }
        }
    }
}

const CHECKED: &str = "headers were checked when they were appended";

fn shared_header(header: &[u8]) -> BatchHeader {
    BatchHeader::read(header).ok().flatten().expect(CHECKED)
}

fn select_run(run: &Bytes, from: Offset, selection: &mut Selection) -> bool {
    let mut taken: Option<Range<usize>> = None;
    let mut more = true;
    for batch in batches(run) {
        let (relative, header) = batch.expect(CHECKED);
        if header.next_offset <= from {
            continue;
        }
        if selection.skips(&header) {
            taken.take().into_iter().for_each(|range| selection.take(run.slice(range)));
            continue;
        }
        if !selection.wants(&header) {
            more = false;
            break;
        }
        let start = taken.map_or(relative, |range| range.start);
        taken = Some(start..relative + header.bytes);
    }
    if let Some(range) = taken {
        selection.take(run.slice(range));
    }
    more
}

impl Chunk {
    fn since(&self, position: Position) -> Monotonic {
        let first_after = self.runs.partition_point(|run| run.start + run.bytes.len() as u64 <= position);
        self.runs.get(first_after).map_or(self.open_since, |run| run.since)
    }

    /// Turns the batches appended since the last freeze into an immutable [`Run`]. Returns the extra memory charge.
    fn freeze(&mut self) -> usize {
        if self.open.is_empty() {
            return 0;
        }
        assert!(self.open.len() >= HEADER_BYTES, "a chunk holds whole batches");
        let (start, base_offset, since) = (self.open_start, self.open_offset, self.open_since);
        self.runs.push(Run { start, base_offset, since, bytes: self.open.split().freeze() });
        size_of::<Run>()
    }
}
