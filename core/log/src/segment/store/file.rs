//! One segment: its length in memory and on disk, its checksums, its index.
//!
//! Invariant: `disk_bytes` counts synced bytes, and `crcs` and `disk_rest_crc` cover all of them. During WAL replay
//! `disk_bytes` may exceed `bytes`: appended batches are then compared with the checksums instead of written.

use std::ops::{Range, RangeInclusive};

use kauri_base::{
    ids::{GroupId, Offset, ReplicaId},
    io::{FileName, SegmentFile},
    limits::segment_chunk_bytes,
};
use kauri_protocol::crc;

use super::damage_marks::Marks;
use crate::segment::format::{
    BatchHeader, ChunkEntry, Closing, ContentCrc, Damage, DamageKind, Discarded, Entry, Index, IndexEntry, Position,
    ProvenChunks, References, Salvaged, SegmentId, SegmentImage, checksums, chunk_size, chunks_in,
};

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) group: GroupId,
    pub(crate) base: Offset,
    /// The partition position of the file's first byte.
    pub(crate) start: Position,
    /// Bytes restored or appended so far.
    pub(crate) bytes: u64,
    /// The offset after the last appended batch.
    pub(crate) next_offset: Offset,
    pub(crate) index: Index,
    /// Largest timestamp and the base offset of the first batch that has it.
    pub(crate) max_timestamp: Option<(i64, Offset)>,
    /// Largest timestamp of the first batch.
    pub(crate) first_timestamp: Option<i64>,
    /// The segment is no longer active.
    pub(crate) rolled: bool,
    /// Checksums and index are loaded. Otherwise the segment is closed and only its checksum file has them.
    pub(crate) is_loaded: bool,
    /// CRCs of all full chunks, whether appended or already on disk.
    crcs: Vec<u32>,
    /// CRC of the appended bytes after the last full chunk.
    rest_crc: u32,
    pub(crate) disk_bytes: u64,
    /// CRC of the partial chunk on disk.
    disk_rest_crc: u32,
    /// The number of full chunks with a synced entry in the checksum file.
    pub(crate) proven_chunks: usize,
    /// The entry that closes the checksum file, once it is synced.
    pub(crate) proven_closing: Option<Closing>,
    /// Both files exist and their directory was synced since.
    pub(crate) created: bool,
    /// Set once a flush has begun to write the reference file.
    pub(crate) references: Option<References>,
    pub(crate) marks: Marks,
    pub(crate) discarded: Discarded,
    /// The CRC of a closed segment that a scrub found intact.
    pub(crate) digest: Option<u32>,
    /// The number of reads in flight.
    pub(crate) reads: usize,
    /// Eviction sweeps since the last read.
    pub(crate) idle_sweeps: u32,
}

impl Segment {
    pub(crate) fn new(group: GroupId, base: Offset, start: Position) -> Self {
        Self {
            group,
            base,
            start,
            bytes: 0,
            next_offset: base,
            index: Index::default(),
            max_timestamp: None,
            first_timestamp: None,
            rolled: false,
            is_loaded: true,
            crcs: Vec::new(),
            rest_crc: 0,
            disk_bytes: 0,
            disk_rest_crc: 0,
            proven_chunks: 0,
            proven_closing: None,
            created: false,
            references: None,
            marks: Marks::default(),
            discarded: Discarded::default(),
            digest: None,
            reads: 0,
            idle_sweeps: 0,
        }
    }

    /// A segment on disk whose batches WAL replay will append again.
    pub(crate) fn proven(group: GroupId, base: Offset, start: Position, proof: ProvenChunks) -> Self {
        let mut segment = Self::new(group, base, start);
        segment.discard(proof.discarded);
        Self {
            disk_bytes: proof.segment_bytes(),
            disk_rest_crc: proof.closing.map_or(0, |closing| closing.crc),
            proven_chunks: proof.chunks.len(),
            proven_closing: proof.closing.map(|closing| closing.closing()),
            crcs: proof.chunks.iter().map(|chunk| chunk.crc).collect(),
            created: true,
            ..segment
        }
    }

    /// Restores a segment from its image and its checksum file (`proof`), which may be ahead of the image.
    pub(crate) fn restored(
        group: GroupId,
        image: &SegmentImage,
        start: Position,
        next_offset: Offset,
        proof: ProvenChunks,
    ) -> Self {
        let bytes = u64::from(image.bytes);
        let full = chunks_in(bytes);
        let rest = image.rest().or(proof.closing.filter(|_| image.closed));
        let rest_crc = rest.map_or(0, |rest| rest.crc);
        let proven_chunks = image.proven_chunks as usize;
        let own = &image.entries[..full - proven_chunks];
        let mut index = Index::default();
        let kept = proof.chunks[..proven_chunks].iter().chain(own).chain(rest.as_ref());
        kept.filter_map(|entry| entry.index_entry).for_each(|index_entry| index.restore(index_entry));
        let proven = proof.segment_bytes();
        let mut segment = Self::proven(group, image.base, start, proof);
        if proven < bytes {
            let known = segment.crcs.len() - proven_chunks;
            segment.crcs.extend(own[known..].iter().map(|entry| entry.crc));
            assert_eq!(segment.crcs.len(), full, "an image and a checksum file cover what was synced");
            segment.disk_bytes = bytes;
            segment.disk_rest_crc = rest_crc;
        }
        let (max_timestamp, first_timestamp) = (image.max_timestamp, Some(image.first_timestamp));
        Self {
            bytes,
            next_offset,
            index,
            max_timestamp,
            first_timestamp,
            rest_crc,
            references: image.references,
            ..segment
        }
    }

    /// Restores a closed segment. Its checksum file is loaded on demand.
    pub(crate) fn settled(group: GroupId, image: &SegmentImage, start: Position, next_offset: Offset) -> Self {
        let bytes = u64::from(image.bytes);
        let rest = u32::try_from(bytes % chunk_size()).expect("a chunk is below 4 GiB");
        Self {
            bytes,
            disk_bytes: bytes,
            next_offset,
            max_timestamp: image.max_timestamp,
            first_timestamp: Some(image.first_timestamp),
            rolled: true,
            is_loaded: false,
            references: image.references,
            proven_chunks: chunks_in(bytes),
            proven_closing: Some(Closing { bytes: rest, crc: 0 }),
            created: true,
            ..Self::new(group, image.base, start)
        }
    }

    /// The length of a closed segment's checksum file.
    pub(crate) fn checksum_file_bytes(&self) -> u64 {
        checksums::entry_offset(chunks_in(self.disk_bytes) + 1)
    }

    /// Loads checksums and index from the checksum file, and marks lost entries.
    pub(crate) fn load_checksums(&mut self, found: &Salvaged) {
        self.marks.clear_suspect();
        if self.is_loaded {
            return;
        }
        let rest = u32::try_from(self.bytes % chunk_size()).expect("a chunk is below 4 GiB");
        let (proof, lost) = found.fill(self.full_chunks() + 1, Some(rest));
        let closing = proof.closing.expect("a closed segment has a closing checksum entry");
        self.crcs = proof.chunks.iter().map(|chunk| chunk.crc).collect();
        let stretches = proof.chunks.iter().chain([&closing]).filter_map(|entry| entry.index_entry);
        stretches.for_each(|index_entry| self.index.restore(index_entry));
        self.rest_crc = closing.crc;
        self.disk_rest_crc = closing.crc;
        self.proven_closing = Some(closing.closing());
        self.is_loaded = true;
        self.discard(proof.discarded);
        self.mark_lost(&lost, found.has_header);
    }

    /// The reverse of [`Segment::load_checksums`].
    pub(crate) fn evict(&mut self) {
        (self.is_loaded, self.crcs, self.index) = (false, Vec::new(), Index::default());
    }

    /// Memory that [`Segment::evict`] frees.
    pub(crate) fn index_bytes(&self) -> usize {
        self.crcs.capacity() * size_of::<u32>() + self.index.bytes()
    }

    /// Marks entries of the checksum file as lost.
    pub(crate) fn mark_lost(&mut self, entries: &[usize], has_header: bool) {
        for entry in entries {
            self.marks.mark_entry_lost(*entry);
            // A closing entry may cover zero bytes, and then no checksum is lost.
            if (*entry as u64) * chunk_size() < self.disk_bytes {
                self.marks.forget_checksum(*entry);
            }
        }
        if !has_header {
            self.marks.mark_header_lost();
        }
    }

    /// Installs the rebuilt entry of a chunk.
    pub(crate) fn restore_entry(&mut self, chunk: usize, entry: ChunkEntry) {
        if self.marks.knows_checksum(chunk) {
            return;
        }
        if let Some(crc) = self.crcs.get_mut(chunk) {
            *crc = entry.crc;
        } else {
            assert_eq!(chunk, chunks_in(self.disk_bytes), "only a segment's last chunk is partial");
            (self.rest_crc, self.disk_rest_crc) = (entry.crc, entry.crc);
            self.proven_closing = Some(entry.closing());
        }
        if let Some(index_entry) = entry.index_entry {
            self.index.insert(index_entry);
        }
        self.marks.restore_checksum(chunk);
    }

    pub(crate) fn log_file(&self) -> FileName {
        FileName::Segment { group: self.group, base: self.base, kind: SegmentFile::Log }
    }

    pub(crate) fn checksum_file(&self) -> FileName {
        FileName::Segment { group: self.group, base: self.base, kind: SegmentFile::Checksums }
    }

    pub(crate) fn id(&self) -> SegmentId {
        SegmentId { group: self.group, base: self.base }
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = FileName> {
        let reference_file = self.references.map(|_| self.id().file(SegmentFile::References));
        [self.log_file(), self.checksum_file()].into_iter().chain(reference_file)
    }

    /// The number of synced reference lists.
    pub(crate) fn lists(&self) -> u32 {
        self.references.map_or(0, |references| references.lists)
    }

    /// The position after the last appended byte.
    pub(crate) fn end(&self) -> Position {
        self.start + self.bytes
    }

    /// The position after the last synced byte.
    pub(crate) fn disk_end(&self) -> Position {
        self.start + self.disk_bytes
    }

    /// Whether the segment must roll before this batch. Without a `timestamp`, age is ignored.
    pub(crate) fn ends_before(
        &self,
        bytes: u64,
        last_offset: Offset,
        timestamp: Option<i64>,
        limits: &LogSettings,
    ) -> bool {
        if self.proven_closing.is_some() {
            // The segment was closed before the restart, so replay must roll at its old end, whatever the current
            // limits. A batch that crosses that end is damage.
            return self.bytes >= self.disk_bytes;
        }
        // Bytes on disk stay in this segment, even if the size or age limit has been lowered.
        let is_late = || {
            self.first_timestamp
                .zip(timestamp)
                .is_some_and(|(first, next)| next.saturating_sub(first) > limits.segment_ms)
        };
        self.bytes >= self.disk_bytes
            && self.bytes > 0
            && (self.bytes + bytes > limits.segment_bytes
                || last_offset.0 - self.base.0 > i64::from(i32::MAX)
                || is_late())
    }

    /// Indexes and checksums a batch, compares it with existing checksums, and adds full chunks to `content`. The
    /// batch's first `present` bytes are already in the segment, because the checkpointed file ended mid-batch.
    pub(crate) fn append(
        &mut self,
        slices: [&[u8]; 2],
        present: usize,
        offset: Offset,
        next_offset: Offset,
        max_timestamp: i64,
        content: &mut ContentCrc,
    ) -> Result<(), Damage> {
        let is_control = matches!(BatchHeader::read(slices[0]), Ok(Some(header)) if header.is_control);
        self.index.append(self.base, offset, self.bytes - present as u64, max_timestamp, is_control);
        if self.max_timestamp.is_none_or(|(largest, _)| max_timestamp > largest) {
            self.max_timestamp = Some((max_timestamp, offset));
        }
        self.first_timestamp.get_or_insert(max_timestamp);
        self.next_offset = next_offset;
        let mut present = present;
        for slice in slices {
            let known = present.min(slice.len());
            present -= known;
            self.extend(&slice[known..], content)?;
        }
        let Some(closing) = self.proven_closing else { return Ok(()) };
        if self.bytes > self.disk_bytes {
            let bytes = self.bytes - self.disk_bytes;
            let kind = DamageKind::SegmentRegenerated;
            return Err(Damage { file: self.log_file(), offset: self.disk_bytes, bytes, kind });
        }
        if self.bytes == self.disk_bytes && self.rest_crc != closing.crc {
            return Err(Damage::chunk(self.log_file(), self.full_chunks(), DamageKind::ChunkRegenerated));
        }
        Ok(())
    }

    fn extend(&mut self, mut slice: &[u8], content: &mut ContentCrc) -> Result<(), Damage> {
        while !slice.is_empty() {
            let room =
                usize::try_from(chunk_size() - self.bytes % chunk_size()).expect("a chunk's size fits into usize");
            let (now, later) = slice.split_at(room.min(slice.len()));
            self.rest_crc = crc::append(self.rest_crc, now);
            self.bytes += now.len() as u64;
            slice = later;
            if self.bytes.is_multiple_of(chunk_size()) {
                let chunk = self.full_chunks() - 1;
                let crc = std::mem::take(&mut self.rest_crc);
                match self.crcs.get(chunk) {
                    Some(&proven) if proven != crc => {
                        return Err(Damage::chunk(self.log_file(), chunk, DamageKind::ChunkRegenerated));
                    }
                    Some(_) => {}
                    None => self.crcs.push(crc),
                }
                content.append_chunk(crc);
            }
        }
        Ok(())
    }

    /// Bounds the size of the batches from `offset` on. They are a chunk apart if the index is loaded.
    pub(crate) fn bytes_from(&self, offset: Offset) -> RangeInclusive<u64> {
        let entry = self.index.at_or_before(self.base, offset);
        let most = self.bytes - entry.file_pos;
        if offset >= self.next_offset {
            0..=0
        } else if offset <= entry.offset {
            most..=most
        } else if self.is_loaded && self.marks.is_empty() {
            most.saturating_sub(chunk_size())..=most
        } else {
            0..=most
        }
    }

    /// The partial chunk at the end of the appended bytes.
    pub(crate) fn rest(&self) -> Closing {
        assert!(self.is_loaded, "a segment's checksums are loaded before its last chunk is used");
        Closing { bytes: u32::try_from(self.bytes % chunk_size()).expect("a chunk is below 4 GiB"), crc: self.rest_crc }
    }

    fn full_chunks(&self) -> usize {
        chunks_in(self.bytes)
    }

    pub(crate) fn chunk_crc(&self, chunk: usize) -> u32 {
        self.crcs[chunk]
    }

    pub(super) fn disk_rest_crc(&self) -> u32 {
        self.disk_rest_crc
    }

    /// The number of synced checksum file entries whose batches have been restored or appended.
    pub(crate) fn recorded_entries(&self) -> usize {
        let closed = self.proven_closing.is_some() && self.bytes == self.disk_bytes;
        self.proven_chunks.min(self.full_chunks()) + usize::from(closed)
    }

    /// The expected contents of an entry of the checksum file.
    pub(crate) fn checksum_entry(&self, number: usize) -> ChunkEntry {
        if number < self.proven_chunks { self.entry(number) } else { self.rest_entry(self.bytes, self.rest_crc) }
    }

    /// The entry of a full chunk.
    fn entry(&self, chunk: usize) -> ChunkEntry {
        ChunkEntry {
            bytes: segment_chunk_bytes() as u32,
            crc: self.crcs[chunk],
            index_entry: self.index.of_chunk(chunk),
        }
    }

    /// The entry of the partial chunk that ends at `length`.
    fn rest_entry(&self, length: u64, crc: u32) -> ChunkEntry {
        let bytes = u32::try_from(length % chunk_size()).expect("a chunk is below 4 GiB");
        let begun =
            self.index.of_chunk(chunks_in(length)).filter(|index_entry| u64::from(index_entry.file_pos) < length);
        ChunkEntry { bytes, crc, index_entry: begun }
    }

    /// The checkpoint image of the segment's first `length` bytes, which must be synced.
    pub(crate) fn image(&self, length: u64) -> SegmentImage {
        assert!(length > 0 && length <= self.disk_bytes && length <= self.bytes, "an image covers only bytes on disk");
        let full = chunks_in(length);
        let proven = self.proven_chunks.min(full);
        let closed = self.proven_closing.is_some() && length == self.disk_bytes;
        let mut entries: Vec<ChunkEntry> = (proven..full).map(|chunk| self.entry(chunk)).collect();
        if !closed && !length.is_multiple_of(chunk_size()) {
            assert!(length == self.bytes || length == self.disk_bytes, "the CRC of the unfinished chunk is known here");
            let crc = if length == self.bytes { self.rest_crc } else { self.disk_rest_crc };
            entries.push(self.rest_entry(length, crc));
        }
        SegmentImage {
            base: self.base,
            bytes: u32::try_from(length).expect("a segment is smaller than 4 GiB"),
            max_timestamp: self.max_timestamp,
            first_timestamp: self.first_timestamp.expect("a segment begins with a batch"),
            closed,
            proven_chunks: u32::try_from(proven).expect("a segment has fewer than 2^32 chunks"),
            entries,
            references: self.references.filter(|references| references.lists > 0),
        }
    }

    /// The bytes up to `disk_bytes` of the file are synced; `rest_crc` covers those after the last full chunk.
    pub(crate) fn synced(&mut self, disk_bytes: u64, rest_crc: u32) {
        assert!(disk_bytes > self.disk_bytes && disk_bytes <= self.bytes, "a sync covers what was written");
        self.disk_bytes = disk_bytes;
        self.disk_rest_crc = rest_crc;
    }

    /// The entries to append to the checksum file, including the closing one if it is due. Empty if there are fewer
    /// than `chunks_min` and the segment stays open.
    pub(crate) fn unproven(&self, chunks_min: usize) -> (Vec<ChunkEntry>, Option<Closing>) {
        let full = chunks_in(self.disk_bytes);
        let closes = self.rolled && self.disk_bytes == self.bytes;
        if self.proven_closing.is_some() || !closes && full - self.proven_chunks < chunks_min {
            return (Vec::new(), None);
        }
        let mut entries: Vec<_> = (self.proven_chunks..full).map(|chunk| self.entry(chunk)).collect();
        if closes {
            entries.push(self.rest_entry(self.bytes, self.rest_crc));
        }
        (entries, closes.then(|| self.rest()))
    }

    /// The bytes covered by synced entries of the checksum file.
    pub(crate) fn proven_bytes(&self) -> u64 {
        self.proven_chunks as u64 * chunk_size() + self.proven_closing.map_or(0, |closing| u64::from(closing.bytes))
    }

    /// The file position of the next marked chunk from `from` on, or `u64::MAX`.
    pub(crate) fn intact_until(&self, from: u64) -> u64 {
        self.marks.next_marked(chunks_in(from)).map_or(u64::MAX, |chunk| chunk as u64 * chunk_size())
    }

    /// The CRCs for a read of `from..to`. Both are chunk boundaries, or `to` is the end of the file.
    pub(crate) fn checksums(&self, from: u64, to: u64) -> Vec<u32> {
        assert!(self.is_loaded, "a segment's checksums are loaded before its data is read");
        assert!(
            from.is_multiple_of(chunk_size()) && from < to && to <= self.disk_bytes,
            "a read covers what is on disk"
        );
        assert!(self.intact_until(from) >= to, "damaged chunks are not read");
        let mut crcs = self.crcs[chunks_in(from)..chunks_in(to)].to_vec();
        if !to.is_multiple_of(chunk_size()) {
            assert_eq!(to, self.disk_bytes, "a read ends with a chunk or with what is on disk");
            crcs.push(self.disk_rest_crc);
        }
        crcs
    }

    /// The number of chunks on disk, including a partial one.
    pub(crate) fn disk_chunks(&self) -> usize {
        chunks_in(self.disk_bytes + chunk_size() - 1)
    }

    /// Bytes of a chunk that are on disk.
    pub(crate) fn chunk_bytes(&self, chunk: usize) -> u64 {
        (self.disk_bytes - chunk as u64 * chunk_size()).min(chunk_size())
    }

    /// The checksum of the chunk's bytes on disk, or `None` if it is lost.
    pub(crate) fn checksum_of(&self, chunk: usize) -> Option<u32> {
        assert!(self.is_loaded, "a segment's checksums are loaded before its data is read");
        self.marks.knows_checksum(chunk).then(|| self.stored_checksum(chunk))
    }

    /// As [`Segment::checksum_of`], with a placeholder if it is lost.
    pub(crate) fn stored_checksum(&self, chunk: usize) -> u32 {
        if chunk < chunks_in(self.disk_bytes) { self.chunk_crc(chunk) } else { self.disk_rest_crc() }
    }

    pub(crate) fn discard(&mut self, discarded: Discarded) {
        self.discarded = discarded;
        self.marks.ignore_before(discarded.first_chunk());
    }

    /// Base offset of the first batch that is not discarded.
    pub(crate) fn first_offset(&self) -> Offset {
        self.base.plus(self.discarded.offset_delta)
    }

    /// The number of chunks that cannot grow.
    pub(crate) fn finished_chunks(&self) -> usize {
        if self.proven_closing.is_some() { self.disk_chunks() } else { chunks_in(self.disk_bytes) }
    }

    /// Marks the entries of the checksum file that differ from memory. Returns the first.
    pub(crate) fn compare_checksum_file(&mut self, found: &Salvaged, entries: usize) -> Option<usize> {
        let differs = |number: &usize| {
            let known = self.checksum_entry(*number);
            let found = found.entries.get(*number).copied().flatten();
            found.is_none_or(|found| (found.bytes, found.crc) != (known.bytes, known.crc))
        };
        let known = (0..entries).filter(|entry| self.marks.knows_checksum(*entry));
        let lost: Vec<usize> = known.filter(differs).collect();
        lost.iter().for_each(|entry| self.marks.mark_entry_lost(*entry));
        let has_header = found.has_header && found.discarded == self.discarded;
        if !has_header {
            self.marks.mark_header_lost();
        }
        lost.first().copied().or((!has_header).then_some(0))
    }

    /// The indexed batch boundaries before and after the chunks.
    pub(crate) fn span(&self, chunks: &Range<usize>) -> (Entry, Entry) {
        let entry = |index_entry: IndexEntry| index_entry.entry(self.base);
        (
            self.index.before_chunk(chunks.start).map_or(Entry { offset: self.base, file_pos: 0 }, entry),
            self.index.entry_from(chunks.end).map_or(Entry { offset: self.next_offset, file_pos: self.bytes }, entry),
        )
    }
}

/// The identity and segment limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSettings {
    pub group: GroupId,
    /// Distinguishes this replica's compacted files from those of an earlier replica in the same directory.
    pub replica: ReplicaId,
    /// The offset of the first batch that will be appended.
    pub start: Offset,
    /// A segment rolls before a batch would take it past this size.
    pub segment_bytes: u64,
    /// A segment rolls before a batch that is more than this many milliseconds newer than its first one.
    pub segment_ms: i64,
    /// The number of pending entries that triggers a write to the checksum file.
    pub prove_chunks: usize,
}
