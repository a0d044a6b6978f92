//! Finds the replaced records of a log whose keys do not fit into memory: a hash join through a scratch file.
//!
//! 1. The entries of all records are split by digest into buckets, each of which has few enough keys for memory.
//! 2. Bucket by bucket, the offsets of replaced records are found and split by ranges of the log.
//! 3. The offsets of one range at a time are loaded, while the pass rewrites that range.
//!
//! Every entry and offset is written and read at most once, so the cost is linear. Invariant: a record is named as
//! replaced only if a later entry of its key was seen, and every block from the disk has passed its checksum.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use kauri_base::ids::Offset;
use kauri_protocol::crc;

use super::keys::{self, ENTRY_BYTES, Entry, Keys};

/// More buckets would make their blocks too small for a disk.
const BUCKETS_MAX: usize = 1024;
/// Up to this many buckets are used even if fewer would do, so that a table of [`CACHED_KEYS`] fits the CPU cache.
const BUCKETS_FOR_SPEED: usize = 32;
const CACHED_KEYS: usize = 1 << 16;
const BLOCK_BYTES_MIN: usize = 64;
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// A part of the scratch file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    pub(super) offset: u64,
    pub(super) length: usize,
    pub(super) crc: u32,
}

/// Bytes that are read back in the order in which they were added.
#[derive(Clone, Debug, Default)]
struct Bucket {
    blocks: VecDeque<Block>,
    /// The bytes after the last block, which stay in memory.
    rest: Vec<u8>,
}

/// The end of the scratch file.
#[derive(Debug, Default)]
struct Blocks {
    unwritten: Vec<Bytes>,
    end: u64,
}

/// The hash join's state. Key buckets and offset buckets each get a quarter of its memory. The other half holds the key
/// table or the replaced offsets of one range.
#[derive(Debug)]
pub(super) struct Spill {
    memory_bytes: usize,
    /// Records before this offset have distinct keys. They are added last, and need no place in the table.
    compacted: Offset,
    blocks: Blocks,
    /// The buckets of entries that are not joined yet.
    entries: VecDeque<Bucket>,
    keys: Keys,
    keys_per_bucket: usize,
    /// The ranges that are not loaded yet: the base offset of the first batch, and the replaced offsets.
    ranges: VecDeque<(i64, Bucket)>,
    /// Entries since the last range began.
    range_entries: usize,
    /// The replaced offsets of the loaded range, highest first.
    replaced: Vec<i64>,
}

impl Bucket {
    fn add(&mut self, bytes: &[u8], block_bytes: usize, blocks: &mut Blocks) {
        if self.rest.len() + bytes.len() > block_bytes {
            let full = std::mem::replace(&mut self.rest, Vec::with_capacity(block_bytes));
            self.blocks.push_back(Block { offset: blocks.end, length: full.len(), crc: crc::of(&full) });
            blocks.end += full.len() as u64;
            blocks.unwritten.push(full.into());
        }
        self.rest.extend_from_slice(bytes);
    }
}

impl Spill {
    /// The most uncompacted records that one join can handle: two billion with 128 MiB.
    pub(super) fn records_max(memory_bytes: usize) -> usize {
        keys::capacity(memory_bytes / 2).saturating_mul(limit!(SpillBuckets, BUCKETS_MAX))
    }

    /// Sizes the join for at most `records` records from offset `compacted` on, and any number below that offset.
    pub(super) fn new(memory_bytes: usize, records: usize, compacted: Offset) -> Self {
        let records = records.clamp(1, Self::records_max(memory_bytes));
        let needed = records.div_ceil(keys::capacity(memory_bytes / 2));
        let buckets = needed.max((records / CACHED_KEYS).min(BUCKETS_FOR_SPEED));
        Self {
            memory_bytes,
            compacted,
            blocks: Blocks::default(),
            entries: vec![Bucket::default(); buckets].into(),
            keys: Keys::default(),
            // Buckets differ a little in size.
            keys_per_bucket: records / buckets * 33 / 32,
            ranges: [(i64::MIN, Bucket::default())].into(),
            range_entries: usize::MAX,
            replaced: Vec::new(),
        }
    }

    fn block_bytes(&self, buckets: usize) -> usize {
        (self.memory_bytes / 4 / buckets).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX)
    }

    /// Adds the entries of the batch with this base offset.
    pub(super) fn add(&mut self, base_offset: i64, entries: &[Entry]) {
        if self.range_entries >= self.memory_bytes / 2 / size_of::<i64>() {
            let nth = self.ranges.partition_point(|(start, _)| *start < base_offset);
            self.ranges.insert(nth, (base_offset, Bucket::default()));
            self.range_entries = 0;
        }
        self.range_entries += entries.len();
        let (buckets, block_bytes) = (self.entries.len() as u64, self.block_bytes(self.entries.len()));
        for &([first, second], offset) in entries {
            let bytes = [first, second, offset.cast_unsigned()].map(u64::to_le_bytes);
            // The digest's second half picks the bucket, because the hash table indexes by the first half.
            self.entries[(second % buckets) as usize].add(bytes.as_flattened(), block_bytes, &mut self.blocks);
        }
    }

    /// The blocks to append to the scratch file.
    pub(super) fn take_unwritten(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.blocks.unwritten)
    }

    /// Continues loading the next range's replaced offsets; all entries must have been added. Returns the block to read
    /// and pass as `read` next, or `None` when done. The first call for a range passes an empty `read`.
    pub(super) fn load_range(&mut self, read: &[u8]) -> Option<Block> {
        if self.entries.is_empty() {
            self.load(read);
        } else {
            self.join(read);
        }
        while let Some(bucket) = self.entries.front_mut() {
            if let Some(block) = bucket.blocks.pop_front() {
                return Some(block);
            }
            let rest = std::mem::take(&mut bucket.rest);
            self.join(&rest);
            self.entries.pop_front();
            self.keys = Keys::default();
        }
        if let Some(block) = self.ranges[0].1.blocks.pop_front() {
            return Some(block);
        }
        let (_, bucket) = self.ranges.pop_front().expect("the spill has another range");
        self.load(&bucket.rest);
        self.replaced.sort_unstable_by(|one, other| other.cmp(one));
        None
    }

    fn join(&mut self, entries: &[u8]) {
        self.keys.reserve(self.keys_per_bucket);
        let block_bytes = self.block_bytes(self.ranges.len());
        for mut bytes in entries.chunks_exact(ENTRY_BYTES) {
            let entry @ (_, offset) = ([bytes.get_u64_le(), bytes.get_u64_le()], bytes.get_i64_le());
            let replaced = if offset < self.compacted.0 {
                self.keys.has_newer(entry).then_some(offset)
            } else {
                self.keys.track(entry)
            };
            if let Some(replaced) = replaced {
                let range = self.ranges.partition_point(|(start, _)| *start <= replaced) - 1;
                self.ranges[range].1.add(&replaced.to_le_bytes(), block_bytes, &mut self.blocks);
            }
        }
    }

    fn load(&mut self, offsets: &[u8]) {
        self.replaced.extend(offsets.chunks_exact(size_of::<i64>()).map(|mut bytes| bytes.get_i64_le()));
    }

    /// Where the loaded range ends; `None` if it is the last.
    pub(super) fn range_end(&self) -> Option<Offset> {
        self.ranges.front().map(|(start, _)| Offset(*start))
    }

    /// Whether a later record has the same key. Call with ascending offsets, within the loaded range.
    pub(super) fn is_replaced(&mut self, offset: i64) -> bool {
        while self.replaced.pop_if(|next| *next < offset).is_some() {}
        self.replaced.last() == Some(&offset)
    }
}
