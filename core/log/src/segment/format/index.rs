//! The sparse offset and time index of one segment.
//!
//! The index has one entry per chunk in which a batch starts. It is built while appending and stored in the checksum
//! file, so a restored segment has it without reading any batches.

use kauri_base::{ids::Offset, limits::SEGMENT_CHUNK_BYTES};

#[derive(Debug, Default)]
pub(crate) struct Index {
    stretches: Vec<IndexEntry>,
}

/// The index entry for the batches that start in one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The first batch's base offset, relative to the segment's.
    pub(crate) offset_delta: u32,
    /// The first batch's file position.
    pub(crate) place: u32,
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
    pub(crate) place: u64,
}

impl Index {
    /// Memory used.
    pub(crate) fn bytes(&self) -> usize {
        self.stretches.capacity() * size_of::<IndexEntry>()
    }

    /// Indexes a batch at file position `place`. `base` is the segment's base offset.
    pub(crate) fn append(&mut self, base: Offset, offset: Offset, place: u64, max_timestamp: i64, is_control: bool) {
        let place = u32::try_from(place).expect("a segment is smaller than 4 GiB");
        match self.stretches.last_mut() {
            Some(last) if last.chunk() == chunk_of(place) => {
                last.max_timestamp = last.max_timestamp.max(max_timestamp);
                last.has_control |= is_control;
            }
            Some(_) | None => self.stretches.push(IndexEntry {
                offset_delta: u32::try_from(offset.0 - base.0)
                    .expect("a segment rolls before its offsets leave 32 bits"),
                place,
                max_timestamp,
                has_control: is_control,
            }),
        }
    }

    /// Appends a stored entry.
    pub(crate) fn restore(&mut self, stretch: IndexEntry) {
        assert!(
            self.stretches.last().is_none_or(|last| last.chunk() < stretch.chunk()),
            "chunks are restored in their order"
        );
        self.stretches.push(stretch);
    }

    /// Inserts a rebuilt entry, replacing the partial one that startup creates for a partly written batch.
    pub(crate) fn insert(&mut self, stretch: IndexEntry) {
        let place = self.stretches.partition_point(|known| known.chunk() < stretch.chunk());
        match self.stretches.get_mut(place).filter(|known| known.chunk() == stretch.chunk()) {
            Some(known) => *known = stretch,
            None => self.stretches.insert(place, stretch),
        }
    }

    /// The last entry before a chunk.
    pub(crate) fn before_chunk(&self, chunk: usize) -> Option<IndexEntry> {
        let behind = self.stretches.partition_point(|stretch| stretch.chunk() < chunk);
        self.stretches[..behind].last().copied()
    }

    /// The first entry at or after a chunk.
    pub(crate) fn stretch_from(&self, chunk: usize) -> Option<IndexEntry> {
        self.stretches.get(self.stretches.partition_point(|stretch| stretch.chunk() < chunk)).copied()
    }

    pub(crate) fn of_chunk(&self, chunk: usize) -> Option<IndexEntry> {
        let place = self.stretches.binary_search_by_key(&chunk, IndexEntry::chunk).ok()?;
        Some(self.stretches[place])
    }

    /// The last indexed batch at or before `offset`.
    pub(crate) fn at_or_before(&self, base: Offset, offset: Offset) -> Entry {
        let behind = self.stretches.partition_point(|stretch| base.0 + i64::from(stretch.offset_delta) <= offset.0);
        // A segment starts with a batch even if its first entry is lost.
        self.stretches[..behind].last().map_or(Entry { offset: base, place: 0 }, |stretch| stretch.entry(base))
    }

    /// Where a scan for `timestamp` from offset `from` starts. `None` if all later batches are older.
    pub(crate) fn timestamp(&self, base: Offset, from: Offset, timestamp: i64) -> Option<Entry> {
        let later = &self.stretches[self.stretch_of(base, from)..];
        later.iter().find(|stretch| stretch.max_timestamp >= timestamp).map(|stretch| stretch.entry(base))
    }

    fn stretch_of(&self, base: Offset, offset: Offset) -> usize {
        let behind = self.stretches.partition_point(|stretch| base.0 + i64::from(stretch.offset_delta) <= offset.0);
        behind.saturating_sub(1)
    }
}

impl IndexEntry {
    pub(crate) fn chunk(&self) -> usize {
        chunk_of(self.place)
    }

    pub(crate) fn entry(&self, base: Offset) -> Entry {
        Entry { offset: Offset(base.0 + i64::from(self.offset_delta)), place: u64::from(self.place) }
    }
}

fn chunk_of(place: u32) -> usize {
    place as usize / SEGMENT_CHUNK_BYTES
}
