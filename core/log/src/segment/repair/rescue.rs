//! Keeps the intact batches of a chunk readable when the chunk cannot be repaired.
//!
//! The chunk's checksum cannot verify these batches. So each must pass its own CRC, have the leader epoch recorded in
//! the replicated state, and link to an indexed batch through consecutive offsets.
//!
//! Invariant: only consumers get rescued batches, from memory. The chunk stays unchanged on disk and marked as damaged,
//! so it can still be fully repaired from a replica that comes back.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use kauri_base::ids::{LeaderEpoch, Offset};
use kauri_protocol::records::HEADER_BYTES;

use super::{
    chunks::{ChunkPlan, ChunkRead},
    damaged_range::DamagedRange,
    merge::{distinct, intact_batch},
};
use crate::segment::{
    compacted::Compacted,
    format::{BatchHeader, Entry, chunk_size, chunks_in},
    store::{Batches, Read, ReadLimits, Segments, Selection, Tail},
};

/// The maximum size of the batches that overlap a chunk under rescue. A rescue uses up to this much memory per copy.
const SPAN_BYTES_MAX: u64 = 4 << 20;

fn copied_bytes(range: &DamagedRange) -> usize {
    range.copies.iter().map(Bytes::len).sum()
}

/// Finds intact batches in `sources`, which are copies of the range `first..end`. Scans backwards from `end`, and also
/// forwards from `first` if `is_anchored`.
pub(crate) fn intact_batches(
    sources: &[Bytes],
    first: Entry,
    is_anchored: bool,
    end: Offset,
) -> Vec<(BatchHeader, Bytes)> {
    let length = sources.first().map_or(0, Bytes::len);
    let headers = |at: usize| sources.iter().filter_map(move |source| BatchHeader::read(source.get(at..)?).ok()?);
    let intact = |at, offset| {
        let versions = distinct(sources.iter().filter_map(|source| intact_batch(source, at, offset)));
        let [(batch, _)] = &versions[..] else { return None };
        Some((BatchHeader::read(batch).ok()??, batch.clone()))
    };
    let mut found = Vec::new();
    let (mut at, mut offset, mut verified) = (0, first.offset, 0);
    while is_anchored && let Some(mut header) = headers(at).find(|header| header.base_offset == offset) {
        // The header of a damaged batch only says where to look next.
        if let Some(batch) = intact(at, offset).filter(|(header, _)| header.next_offset <= end) {
            header = batch.0;
            verified = at + header.bytes;
            found.push(batch);
        }
        (at, offset) = (at + header.bytes, header.next_offset);
    }
    // Of the headers that claim the same batch end, keep the earliest: a record's value may look like a batch.
    let mut by_end = BTreeMap::new();
    for at in verified..length {
        for header in headers(at) {
            by_end.entry((at + header.bytes, header.next_offset)).or_insert((at, header.base_offset));
        }
    }
    let mut next = (length, end);
    while let Some(&(at, offset)) = by_end.get(&next) {
        found.extend(intact(at, offset).filter(|(header, _)| header.next_offset == next.1 && offset >= first.offset));
        next = (at, offset);
    }
    found
}

pub(crate) fn plan_rescue(segments: &mut Segments, range: &DamagedRange) -> Option<ChunkPlan> {
    let segment = &segments[segments.segment_at(range.position)?];
    let (first, end) = segment.span(&range.chunks);
    let is_new =
        segment.marks.rescued.attempts.get(&range.chunks.start).is_none_or(|earlier| *earlier < copied_bytes(range));
    if !is_new || segment.marks.first_unknown().is_some() || end.file_pos.checked_sub(first.file_pos)? > SPAN_BYTES_MAX
    {
        return None;
    }
    let chunks = chunks_in(first.file_pos)..chunks_in(end.file_pos + chunk_size() - 1).min(segment.disk_chunks());
    DamagedRange { chunks, ..range.clone() }.plan_salvage(segments)
}

pub(crate) fn rescue_batches(
    segments: &mut Segments,
    tail: &mut Tail,
    local_start: Offset,
    range: &DamagedRange,
    read: &ChunkRead,
    epoch_at: impl Fn(Offset) -> Option<LeaderEpoch>,
    budget: &mut usize,
) -> Option<Vec<Range<Offset>>> {
    let number = segments.segment_at(range.position)?;
    let segment = &mut segments[number];
    let (first, end) = segment.span(&range.chunks);
    let read_from = read.chunks.start as u64 * chunk_size();
    let mut own = read.bytes.to_vec();
    if end.file_pos > segment.disk_bytes && read_from + own.len() as u64 == segment.disk_bytes {
        own.extend(tail.slices(segment.disk_end()..segment.start + end.file_pos).concat());
    }
    let own = own.get(first.file_pos.checked_sub(read_from)? as usize..(end.file_pos - read_from) as usize)?;
    let at = (range.chunks.start as u64 * chunk_size() - first.file_pos) as usize;
    let sources =
        range.copies.iter().map(|copy| Some([own.get(..at)?, copy, own.get(at + copy.len()..)?].concat().into()));
    let sources: Vec<Bytes> = sources.collect::<Option<_>>()?;

    // A misdirected write could put another partition's batch, with the expected offset, at the file's start. So scan
    // from there only if the first chunk is intact, or two copies agree on the first header.
    let is_anchored = match range.chunks.start {
        0 => distinct(sources.iter().map(|source| source.get(..HEADER_BYTES))).len() < sources.len(),
        _ => first.file_pos > 0 || segment.marks.next_marked(0) != Some(0),
    };
    let rescued = &mut segment.marks.rescued;
    rescued.attempts.insert(range.chunks.start, copied_bytes(range));
    for (header, batch) in intact_batches(&sources, first, is_anchored, end.offset) {
        if epoch_at(Offset(header.next_offset.0 - 1)).unwrap_or(LeaderEpoch::UNKNOWN) == header.leader_epoch
            && !rescued.batches.contains_key(&header.base_offset)
            && let Some(left) = budget.checked_sub(batch.len())
        {
            *budget = left;
            rescued.batches.insert(header.base_offset, (header, Bytes::copy_from_slice(&batch)));
        }
    }
    let (mut lost, mut next) = (Vec::new(), first.offset.max(local_start));
    for (_, (header, _)) in rescued.batches.range(first.offset..end.offset) {
        lost.push(next..header.base_offset);
        next = next.max(header.next_offset);
    }
    lost.push(next..end.offset);
    lost.retain(|offsets| !offsets.is_empty());
    Some(lost)
}

/// The rescued batch that holds the first offset of the read, if there is one. Moves the read past rescued fillers.
pub(crate) fn read_rescued(segments: &Segments, compacted: &Compacted, read: &mut Read) -> Option<Batches> {
    let Read { from, upper, max_bytes, at_least_one } = *read;
    let (_, (header, batch)) =
        segments.get(segments.segment_of(from))?.marks.rescued.batches.range(..=from).next_back()?;
    if from >= header.next_offset || from < compacted.until() {
        return None;
    }
    if header.is_filler {
        read.from = header.next_offset;
        return read_rescued(segments, compacted, read);
    }
    let mut selection = Selection::new(ReadLimits { upper, max_bytes, at_least_one, skips_fillers: true });
    if selection.wants(header) {
        selection.take(batch.clone());
        selection.hold(batch.len());
    }
    Some(selection.finish())
}
