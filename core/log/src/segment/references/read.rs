//! A read of a segment that has reference lists. It gives the result that a read of a complete `.log` would have.
//!
//! Invariant: a whole chunk comes from a place where it is intact, if there is one. The caller still verifies it.

use std::{collections::BTreeSet, mem::take, ops::Range};

use kauri_base::{
    ids::FileSequence,
    io::{DiskAction, DiskError, DiskOutput, DiskResult, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
};
use kauri_protocol::crc;

use super::{
    Step,
    gather::{Gather, Lists, listed_checksum},
};
use crate::segment::{
    format::{
        SegmentId,
        references::{LIST_BYTES, List, list_offset},
    },
    store::read_bytes,
};

/// Reads the lists, then the WAL, and then the `.log` for whatever is left.
#[derive(Debug)]
pub struct SegmentRead {
    segment: SegmentId,
    range: Range<usize>,
    /// The stripes of the range that have lists.
    stripes: Range<usize>,
    lists: Lists,
    bytes: Vec<u8>,
    unreadable: BTreeSet<FileSequence>,
    stage: Stage,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Start,
    Lists,
    Wal(Gather),
    /// A bad sector fails a whole run, so the missing chunks are read one by one.
    WalByChunk(Vec<Gather>),
    Log(Vec<Range<usize>>),
}

impl SegmentRead {
    /// A read of `length` bytes at `offset`, in a segment whose first `listed_bytes` have lists.
    pub fn new(segment: SegmentId, listed_bytes: u64, offset: u64, length: usize) -> Self {
        let start = usize::try_from(offset).expect("a segment is smaller than 4 GiB");
        let listed_end = listed_bytes.min(offset + length as u64) as usize;
        Self {
            segment,
            range: start..start + length,
            stripes: start / segment_stripe_bytes()..listed_end.div_ceil(segment_stripe_bytes()),
            lists: Lists::new(),
            bytes: Vec::new(),
            unreadable: BTreeSet::new(),
            stage: Stage::Start,
        }
    }

    /// Carries out the whole read, for callers that may block.
    pub fn run(mut self, mut disk: impl FnMut(DiskAction) -> DiskResult) -> DiskResult {
        let mut results = Vec::new();
        loop {
            match self.advance(results) {
                Step::Disk(actions) => results = actions.into_iter().map(&mut disk).collect(),
                Step::Done(result) => return result,
            }
        }
    }

    /// Takes the results of the last step, or none at first.
    pub fn advance(&mut self, results: Vec<DiskResult>) -> Step<DiskResult> {
        let results = &mut results.into_iter();
        let actions = match take(&mut self.stage) {
            Stage::Start => self.read_lists(),
            Stage::Lists => self.read_wal(results),
            Stage::Wal(gather) => {
                self.bytes = gather.assemble(results, &mut self.unreadable);
                if self.unreadable.is_empty() { self.read_log() } else { self.read_wal_by_chunk() }
            }
            Stage::WalByChunk(gathers) => {
                for gather in gathers {
                    let found = gather.assemble(results, &mut self.unreadable);
                    self.fill(gather.range().start, &found);
                }
                self.read_log()
            }
            Stage::Log(ranges) => return Step::Done(self.finish(ranges, results)),
        };
        if actions.is_empty() { self.advance(Vec::new()) } else { Step::Disk(actions) }
    }

    /// The WAL files for which the device has reported an error.
    pub fn unreadable_files(&self) -> &BTreeSet<FileSequence> {
        &self.unreadable
    }

    fn read_lists(&mut self) -> Vec<DiskAction> {
        sometimes!(ReferencesRead);
        self.stage = Stage::Lists;
        let file = self.segment.file(SegmentFile::References);
        // One read for each, so that a bad sector costs only its own list.
        let read = |stripe| DiskAction::Read { file, offset: list_offset(stripe as u64), length: LIST_BYTES };
        self.stripes.clone().map(read).collect()
    }

    fn read_wal(&mut self, results: impl Iterator<Item = DiskResult>) -> Vec<DiskAction> {
        for (stripe, result) in self.stripes.clone().zip(results) {
            let block = result.map(read_bytes).unwrap_or_default();
            self.lists.extend(List::decode(self.segment, stripe as u64, block).map(|list| (stripe, list)));
        }
        let gather = Gather::new(&self.lists, self.range.clone());
        let actions = gather.actions().collect();
        self.stage = Stage::Wal(gather);
        actions
    }

    fn read_wal_by_chunk(&mut self) -> Vec<DiskAction> {
        let gathers = Vec::from_iter(self.missing().map(|part| Gather::new(&self.lists, part)));
        let actions = gathers.iter().flat_map(Gather::actions).collect();
        self.stage = Stage::WalByChunk(gathers);
        actions
    }

    fn read_log(&mut self) -> Vec<DiskAction> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for part in self.missing() {
            match ranges.last_mut() {
                Some(last) if last.end == part.start => last.end = part.end,
                Some(_) | None => ranges.push(part),
            }
        }
        let file = self.segment.file(SegmentFile::Log);
        let read = |range: &Range<usize>| DiskAction::Read { file, offset: range.start as u64, length: range.len() };
        let actions = ranges.iter().map(read).collect();
        self.stage = Stage::Log(ranges);
        actions
    }

    fn finish(
        &mut self,
        ranges: Vec<Range<usize>>,
        results: impl Iterator<Item = DiskResult>,
    ) -> Result<DiskOutput, DiskError> {
        for (range, result) in ranges.into_iter().zip(results) {
            let bytes = read_bytes(result?);
            for part in parts(range.start..range.start + bytes.len()) {
                let found = &bytes[part.start - range.start..][..part.len()];
                // If neither place is intact, the WAL's bytes are of more use to a repair than a hole.
                let is_hole = found.iter().all(|byte| *byte == 0);
                if !is_hole || self.verifies(part.start, found) {
                    self.fill(part.start, found);
                }
            }
        }
        Ok(DiskOutput::Read(take(&mut self.bytes).into()))
    }

    /// The parts of the range that are not known to be intact.
    fn missing(&self) -> impl Iterator<Item = Range<usize>> {
        let found = |part: &Range<usize>| &self.bytes[part.start - self.range.start..][..part.len()];
        parts(self.range.clone()).filter(move |part| !self.verifies(part.start, found(part)))
    }

    fn verifies(&self, position: usize, bytes: &[u8]) -> bool {
        let checksum = listed_checksum(&self.lists, position / segment_chunk_bytes());
        bytes.len() == segment_chunk_bytes() && checksum.is_some_and(|checksum| crc::of(bytes) == checksum)
    }

    fn fill(&mut self, position: usize, found: &[u8]) {
        self.bytes[position - self.range.start..][..found.len()].copy_from_slice(found);
    }
}

/// Splits a range where chunks end.
fn parts(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let size = segment_chunk_bytes();
    let chunks = range.start / size..range.end.div_ceil(size);
    chunks.map(move |chunk| range.start.max(chunk * size)..range.end.min((chunk + 1) * size))
}
