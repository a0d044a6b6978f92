//! The sparse offset and time index of one segment.
//!
//! The index has one entry per chunk in which a batch starts. It is built while appending and stored in the checksum
//! file, so a restored segment has it without reading any batches.

use kauri_base::{ids::Offset, limits::segment_chunk_bytes};

#[derive(Debug, Default)]
pub(crate) struct Index {
    entries: Vec<IndexEntry>,
}

/// The index entry for the batches that start in one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The first batch's base offset, relative to the segment's.
    pub(crate) offset_delta: u32,
    /// The first batch's file position.
    pub(crate) file_pos: u32,
    /// The maximum over these batches, in milliseconds since 1970.
    pub(crate) max_timestamp: i64,
    /// A control batch starts in the chunk.
    pub(crate) has_control: bool,
}

/// A batch boundary at which a scan can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Base offset of a batch.
    pub(crate) offset: Offset,
    /// The batch's file position.
    pub(crate) file_pos: u64,
}

impl Index {
    /// Memory used.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.capacity() * size_of::<IndexEntry>()
    }

    /// Indexes a batch at file position `file_pos`. `base` is the segment's base offset.
    pub(crate) fn append(&mut self, base: Offset, offset: Offset, file_pos: u64, max_timestamp: i64, is_control: bool) {
        let file_pos = u32::try_from(file_pos).expect("a segment is smaller than 4 GiB");
        match self.entries.last_mut() {
            Some(last) if last.chunk() == chunk_of(file_pos) => {
                last.max_timestamp = last.max_timestamp.max(max_timestamp);
                last.has_control |= is_control;
            }
            Some(_) | None => self.entries.push(IndexEntry {
                offset_delta: u32::try_from(offset.0 - base.0)
                    .expect("a segment rolls before its offsets leave 32 bits"),
                file_pos,
                max_timestamp,
                has_control: is_control,
            }),
        }
    }

    /// Appends a stored entry.
    pub(crate) fn restore(&mut self, indexed: IndexEntry) {
        assert!(
            self.entries.last().is_none_or(|last| last.chunk() < indexed.chunk()),
            "chunks are restored in their order"
        );
        self.entries.push(indexed);
    }

    /// Inserts a rebuilt entry, replacing the partial one that startup creates for a partly written batch.
    pub(crate) fn insert(&mut self, indexed: IndexEntry) {
        let nth = self.entries.partition_point(|known| known.chunk() < indexed.chunk());
        match self.entries.get_mut(nth).filter(|known| known.chunk() == indexed.chunk()) {
            Some(known) => *known = indexed,
            None => self.entries.insert(nth, indexed),
        }
    }

    /// The last entry before a chunk.
    pub(crate) fn before_chunk(&self, chunk: usize) -> Option<IndexEntry> {
        let end = self.entries.partition_point(|indexed| indexed.chunk() < chunk);
        self.entries[..end].last().copied()
    }

    /// The first entry at or after a chunk.
    pub(crate) fn entry_from(&self, chunk: usize) -> Option<IndexEntry> {
        self.entries.get(self.entries.partition_point(|indexed| indexed.chunk() < chunk)).copied()
    }

    pub(crate) fn of_chunk(&self, chunk: usize) -> Option<IndexEntry> {
        let nth = self.entries.binary_search_by_key(&chunk, IndexEntry::chunk).ok()?;
        Some(self.entries[nth])
    }

    /// The last indexed batch at or before `offset`.
    pub(crate) fn at_or_before(&self, base: Offset, offset: Offset) -> Entry {
        let end = self.entries.partition_point(|indexed| base.0 + i64::from(indexed.offset_delta) <= offset.0);
        // A segment starts with a batch even if its first entry is lost.
        self.entries[..end].last().map_or(Entry { offset: base, file_pos: 0 }, |indexed| indexed.entry(base))
    }

    /// Where a scan for `timestamp` from offset `from` starts. `None` if all later batches are older.
    pub(crate) fn timestamp(&self, base: Offset, from: Offset, timestamp: i64) -> Option<Entry> {
        let later = &self.entries[self.entry_of(base, from)..];
        later.iter().find(|indexed| indexed.max_timestamp >= timestamp).map(|indexed| indexed.entry(base))
    }

    fn entry_of(&self, base: Offset, offset: Offset) -> usize {
        let end = self.entries.partition_point(|indexed| base.0 + i64::from(indexed.offset_delta) <= offset.0);
        end.saturating_sub(1)
    }
}

impl IndexEntry {
    pub(crate) fn chunk(&self) -> usize {
        chunk_of(self.file_pos)
    }

    pub(crate) fn entry(&self, base: Offset) -> Entry {
        Entry { offset: Offset(base.0 + i64::from(self.offset_delta)), file_pos: u64::from(self.file_pos) }
    }
}

fn chunk_of(file_pos: u32) -> usize {
    file_pos as usize / segment_chunk_bytes()
}
