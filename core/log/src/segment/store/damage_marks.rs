//! The known damage of a segment.
//!
//! Invariant: readers never get a marked chunk. A mark is cleared when the chunk verifies or its repair is durable.
//! Marks are not persisted: after a restart the damage is found again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use kauri_base::ids::Offset;

use crate::segment::format::BatchHeader;

#[derive(Debug, Default)]
pub(crate) struct Marks {
    /// Chunks that are unreadable or fail their checksum.
    data: BTreeSet<usize>,
    /// Chunks whose checksum is lost.
    unknown: BTreeSet<usize>,
    /// Entries to rewrite in the checksum file.
    entries: BTreeSet<usize>,
    /// The checksum file's header must be rewritten.
    header: bool,
    /// The checksum file is missing or short, and has not been read yet.
    suspect: bool,
    /// Earlier chunks are discarded, so their damage does not matter.
    first: usize,
    pub(crate) rescued: Rescued,
}

impl Marks {
    pub(crate) fn is_empty(&self) -> bool {
        self.data.is_empty() && self.unknown.is_empty() && !self.has_lost_entries() && !self.suspect
    }

    /// The number of marked chunks.
    pub(crate) fn chunks(&self) -> usize {
        self.data.union(&self.unknown).count()
    }

    /// The first marked chunk from `chunk` on.
    pub(crate) fn next_marked(&self, chunk: usize) -> Option<usize> {
        let data = self.data.range(chunk..).next();
        let unknown = self.unknown.range(chunk..).next();
        data.into_iter().chain(unknown).min().copied()
    }

    /// The first run of at most `most` damaged chunks from `chunk` on, with checksums all known or all lost.
    pub(crate) fn damaged_run(&self, chunk: usize, most: usize, is_known: bool) -> Option<Range<usize>> {
        let is_in_run = |chunk: &usize| self.data.contains(chunk) && self.knows_checksum(*chunk) == is_known;
        let first = *self.data.range(chunk..).find(|chunk| is_in_run(chunk))?;
        let more = (first..first + most).take_while(is_in_run).count();
        Some(first..first + more)
    }

    pub(crate) fn has_damaged_bytes(&self, chunks: Range<usize>) -> bool {
        self.data.range(chunks).next().is_some()
    }

    pub(crate) fn damage(&mut self, chunk: usize) {
        if chunk >= self.first {
            self.data.insert(chunk);
        }
    }

    pub(super) fn ignore_before(&mut self, first: usize) {
        self.first = first;
        self.data.retain(|chunk| *chunk >= first);
        self.unknown.retain(|chunk| *chunk >= first);
    }

    /// Clears a chunk's damage mark.
    pub(crate) fn mark_intact(&mut self, chunk: usize) {
        if self.data.remove(&chunk) && self.data.is_empty() {
            self.rescued = Rescued::default();
        }
    }

    pub(super) fn forget_checksum(&mut self, chunk: usize) {
        if chunk >= self.first {
            self.unknown.insert(chunk);
        }
    }

    pub(crate) fn knows_checksum(&self, chunk: usize) -> bool {
        !self.unknown.contains(&chunk)
    }

    /// The first chunk whose checksum is lost.
    pub(crate) fn first_unknown(&self) -> Option<usize> {
        self.unknown.first().copied()
    }

    /// The checksum of a chunk is known again; its entry is still to be written.
    pub(super) fn restore_checksum(&mut self, chunk: usize) {
        self.unknown.remove(&chunk);
    }

    /// Requests a read of the checksum file.
    pub(crate) fn suspect(&mut self) {
        self.suspect = true;
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect
    }

    /// Records that the checksum file was read.
    pub(super) fn clear_suspect(&mut self) {
        self.suspect = false;
    }

    pub(super) fn mark_entry_lost(&mut self, entry: usize) {
        self.entries.insert(entry);
    }

    pub(crate) fn mark_header_lost(&mut self) {
        self.header = true;
    }

    pub(crate) fn has_lost_entries(&self) -> bool {
        self.header || !self.entries.is_empty()
    }

    pub(crate) fn has_lost_header(&self) -> bool {
        self.header
    }

    pub(crate) fn lost_entries(&self) -> impl Iterator<Item = usize> {
        self.entries.iter().copied()
    }

    /// Clears the marks of rewritten entries, and of the header if the range starts at 0.
    pub(crate) fn restored(&mut self, entries: Range<usize>) {
        self.header &= entries.start > 0;
        self.entries.retain(|entry| !entries.contains(entry));
    }
}

/// Intact batches from a segment's irreparable chunks.
#[derive(Debug, Default)]
pub(crate) struct Rescued {
    pub(crate) batches: BTreeMap<Offset, (BatchHeader, Bytes)>,
    /// By chunk, the total size of the copies that its last rescue used. A rescue is retried only with more bytes.
    pub(crate) attempts: BTreeMap<usize, usize>,
}
