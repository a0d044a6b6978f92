//! Copies the chunks that lie in some WAL files into the `.log` of their segment, so that the files can be freed.
//!
//! Invariants: a chunk that verifies in the `.log` is never written, since that may be its only place. A copy always
//! ends with a sync, because the chunks that it finds there may be the unsynced writes of an earlier one.

use std::{
    collections::{BTreeSet, VecDeque},
    mem::take,
    ops::Range,
};

use bytes::Bytes;
use kauri_base::{
    ids::FileSequence,
    io::{Directory, DiskAction, DiskError, DiskResult, Exit, SegmentFile},
    limits::{segment_chunk_bytes, segment_stripe_bytes},
};

use super::{
    Step,
    gather::{Gather, Lists, listed_checksum},
};
use crate::segment::{
    format::{
        Discarded, SegmentId, checksums,
        references::{LIST_BYTES, List, list_offset},
    },
    store::{Segment, read_bytes},
};

const LISTS_PER_READ: usize = 64;

/// The copy of one segment. It holds one stripe in memory at a time.
#[derive(Debug)]
pub struct SegmentCopy {
    segment: SegmentId,
    files: BTreeSet<FileSequence>,
    /// By chunk; `None` for a lost one. Empty until the checksum file is read.
    checksums: Vec<Option<u32>>,
    discarded: Discarded,
    /// The stripes whose lists are not read yet.
    unread: Range<usize>,
    lists_per_read: usize,
    lists: Lists,
    /// The stripes whose lists were read last, and that are not copied yet.
    waiting: Range<usize>,
    /// Consecutive chunks, by the number of the first.
    writes: VecDeque<(usize, Vec<Bytes>)>,
    stage: Stage,
    damaged: Vec<usize>,
    still_needed: BTreeSet<FileSequence>,
    unreadable: BTreeSet<FileSequence>,
    copied_bytes: u64,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Start,
    Checksums,
    Lists(Range<usize>),
    /// Reads both places of each chunk.
    Chunks(Vec<Gather>),
    Writing,
    Syncing,
    SyncingDirectory,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyOutcome {
    /// The segment no longer needs the files, except those in which a damaged chunk may lie.
    Synced {
        still_needed: BTreeSet<FileSequence>,
    },
    DiskFull,
}

impl SegmentCopy {
    pub(crate) fn new(segment: &Segment, files: &BTreeSet<FileSequence>) -> Self {
        let range = segment.references.expect("only a segment with references is copied").files;
        let lists = segment.lists() as usize;
        let loaded_chunks = if segment.is_loaded { first_chunk(lists) } else { 0 };
        Self {
            segment: segment.id(),
            files: files.range(range.first..=range.last).copied().collect(),
            checksums: (0..loaded_chunks).map(|chunk| segment.checksum_of(chunk)).collect(),
            discarded: segment.discarded,
            unread: 0..lists,
            lists_per_read: LISTS_PER_READ,
            lists: Lists::new(),
            waiting: 0..0,
            writes: VecDeque::new(),
            stage: Stage::Start,
            damaged: Vec::new(),
            still_needed: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            copied_bytes: 0,
        }
    }

    pub fn segment(&self) -> SegmentId {
        self.segment
    }

    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// The WAL files for which the device has reported an error.
    pub fn unreadable_files(&self) -> &BTreeSet<FileSequence> {
        &self.unreadable
    }

    /// The chunks that verify in neither place.
    pub(crate) fn damaged_chunks(&self) -> &[usize] {
        &self.damaged
    }

    /// Takes the results of the last step, or none at first. An operation that changes the disk is alone in its step.
    ///
    /// # Errors
    ///
    /// [`Exit::DiskFailed`] if a write or sync has failed.
    pub fn advance(&mut self, mut results: Vec<DiskResult>) -> Result<Step<CopyOutcome>, Exit> {
        let log = self.segment.file(SegmentFile::Log);
        let failed = |operation, error| Exit::DiskFailed { operation, file: log.path(), error };
        match take(&mut self.stage) {
            // The only flush that referred has found the disk full, so the files may not even exist.
            Stage::Start if self.unread.is_empty() => return Ok(self.synced()),
            Stage::Start if self.checksums.is_empty() => {
                let file = self.segment.file(SegmentFile::Checksums);
                let length = checksums::entry_offset(first_chunk(self.unread.end)) as usize;
                return Ok(self.start(Stage::Checksums, DiskAction::Read { file, offset: 0, length }));
            }
            Stage::Start => {}
            Stage::Checksums => self.take_checksums(results.remove(0)),
            Stage::Lists(stripes) => self.take_lists(stripes, results.remove(0)),
            Stage::Chunks(gathers) => {
                let results = &mut results.into_iter();
                gathers.iter().for_each(|gather| self.take_chunk(gather, results));
            }
            Stage::Writing => match results.remove(0) {
                Ok(_) => {}
                Err(DiskError::Full) => return Ok(Step::Done(CopyOutcome::DiskFull)),
                Err(error) => return Err(failed("write", error)),
            },
            Stage::Syncing => match results.remove(0) {
                // A write may have created a `.log` that was lost.
                Ok(_) => {
                    let directory = Directory::Group(self.segment.group);
                    return Ok(self.start(Stage::SyncingDirectory, DiskAction::SyncDirectory { directory }));
                }
                // The `.log` is lost, so no chunk was found in it or written to it.
                Err(DiskError::NotFound) => return Ok(self.synced()),
                Err(error) => return Err(failed("sync", error)),
            },
            Stage::SyncingDirectory => {
                results.remove(0).map_err(|error| failed("sync", error))?;
                return Ok(self.synced());
            }
        }
        Ok(self.next_step())
    }

    fn next_step(&mut self) -> Step<CopyOutcome> {
        let file = self.segment.file(SegmentFile::Log);
        if let Some((chunk, slices)) = self.writes.pop_front() {
            sometimes!(ChunksCopied);
            self.copied_bytes += (slices.len() * segment_chunk_bytes()) as u64;
            let offset = (chunk * segment_chunk_bytes()) as u64;
            return self.start(Stage::Writing, DiskAction::Write { file, offset, slices });
        }
        while let Some(stripe) = self.waiting.next() {
            let gathers = self.chunks_to_copy(stripe);
            let mut actions = Vec::new();
            for gather in &gathers {
                actions.push(DiskAction::Read {
                    file,
                    offset: gather.range().start as u64,
                    length: gather.range().len(),
                });
                actions.extend(gather.actions());
            }
            if !actions.is_empty() {
                self.stage = Stage::Chunks(gathers);
                return Step::Disk(actions);
            }
        }
        if self.unread.is_empty() {
            return self.start(Stage::Syncing, DiskAction::Sync { file });
        }
        let stripes = self.unread.start..self.unread.end.min(self.unread.start + self.lists_per_read);
        let read = DiskAction::Read {
            file: self.segment.file(SegmentFile::References),
            offset: list_offset(stripes.start as u64),
            length: stripes.len() * LIST_BYTES,
        };
        self.start(Stage::Lists(stripes), read)
    }

    fn start(&mut self, stage: Stage, action: DiskAction) -> Step<CopyOutcome> {
        self.stage = stage;
        Step::Disk(vec![action])
    }

    fn synced(&mut self) -> Step<CopyOutcome> {
        Step::Done(CopyOutcome::Synced { still_needed: take(&mut self.still_needed) })
    }

    fn take_checksums(&mut self, result: DiskResult) {
        let bytes = result.map(read_bytes).unwrap_or_default();
        let found = checksums::salvage(self.segment.group, self.segment.base, &bytes).unwrap_or_default();
        self.checksums = found.entries.iter().map(|entry| entry.map(|entry| entry.crc)).collect();
        self.discarded = found.discarded;
    }

    fn take_lists(&mut self, stripes: Range<usize>, result: DiskResult) {
        if result.is_err() && stripes.len() > 1 {
            // A bad sector must cost only its own list.
            self.lists_per_read = 1;
            return;
        }
        let mut blocks = result.map(read_bytes).unwrap_or_default();
        self.lists.clear();
        for stripe in stripes.clone() {
            let block = blocks.split_to(LIST_BYTES.min(blocks.len()));
            self.lists.extend(List::decode(self.segment, stripe as u64, block).map(|list| (stripe, list)));
        }
        self.unread.start = stripes.end;
        self.waiting = stripes;
    }

    /// The chunks of a stripe that may lie in one of the files.
    fn chunks_to_copy(&self, stripe: usize) -> Vec<Gather> {
        let size = segment_chunk_bytes();
        let chunks = first_chunk(stripe).max(self.discarded.first_chunk())..first_chunk(stripe + 1);
        let gathers = chunks.map(|chunk| Gather::new(&self.lists, chunk * size..(chunk + 1) * size));
        gathers.filter(|gather| !self.files_of(gather).is_empty()).collect()
    }

    /// Those of the files in which a chunk may lie.
    fn files_of(&self, gather: &Gather) -> BTreeSet<FileSequence> {
        if self.lists.contains_key(&(gather.range().start / segment_stripe_bytes())) {
            gather.files().filter(|file| self.files.contains(file)).collect()
        } else {
            // The list may be readable again later, and name any of them.
            self.files.clone()
        }
    }

    fn take_chunk(&mut self, gather: &Gather, results: &mut impl Iterator<Item = DiskResult>) {
        let chunk = gather.range().start / segment_chunk_bytes();
        let in_log = results.next().expect("each read has a result").map(read_bytes).unwrap_or_default();
        let in_wal = gather.assemble(results, &mut self.unreadable);
        if self.verifies(chunk, &in_log) {
            return;
        }
        if !self.verifies(chunk, &in_wal) {
            self.damaged.push(chunk);
            self.still_needed.extend(self.files_of(gather));
            return;
        }
        match self.writes.back_mut() {
            Some((first, slices)) if *first + slices.len() == chunk => slices.push(in_wal.into()),
            Some(_) | None => self.writes.push_back((chunk, vec![in_wal.into()])),
        }
    }

    fn verifies(&self, chunk: usize, bytes: &[u8]) -> bool {
        let recorded = self.checksums.get(chunk).copied().flatten();
        let checksum = recorded.or_else(|| listed_checksum(&self.lists, chunk));
        bytes.len() == segment_chunk_bytes() && checksum.is_some_and(|crc| self.discarded.verifies(chunk, bytes, crc))
    }
}

fn first_chunk(stripe: usize) -> usize {
    stripe * segment_stripe_bytes() / segment_chunk_bytes()
}
