//! Reads and searches below a partition's local start. They never wait: a miss starts a load, and is tried again.
//!
//! Invariant: a read returns the batch that holds its offset, or the next one. It never passes an offset that it could
//! not load, unless that was given up. A read of committed records succeeds only while the pages of their aborted
//! transactions are in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::records::HEADER_BYTES;

use super::{
    cache::{Cache, Content, IDLE_MAX, Key, Miss, Part},
    store::Store,
};
use crate::{
    ids::{GroupId, LeaderEpoch, Offset},
    io::OperationIds,
    log::segment::{AppliedBatch, Batches, Block, Read, Row, RowKind},
    partition::PartitionState,
    storage::ReadStart,
    time::Monotonic,
};

const READ_AHEAD_BLOCKS_MAX: u32 = 16;

/// One partition's view of the cache.
pub(super) struct Reader<'a> {
    pub(super) cache: &'a mut Cache,
    pub(super) markers: &'a mut Markers,
    pub(super) store: &'a mut Store,
    pub(super) ids: &'a mut OperationIds,
    pub(super) group: GroupId,
    pub(super) state: &'a PartitionState,
    pub(super) directory: String,
}

/// Copies of the abort markers that hold pages of aborted transactions. A response needs several at once, so they do
/// not compete with blocks.
#[derive(Debug, Default)]
pub(super) struct Markers {
    batches: BTreeMap<(GroupId, Offset), Marker>,
    bytes: usize,
    budget_bytes: usize,
}

#[derive(Debug)]
struct Marker {
    batch: Bytes,
    used_at: Monotonic,
}

/// Where a descent through the manifest ends.
enum Found {
    Block(Key),
    /// This part must be loaded. It may be on its way.
    Absent(Part),
    Local,
}

impl Reader<'_> {
    /// Reads from one block. `read.from` lies between the kept start and the local start, and in no gap.
    pub(super) fn read(&mut self, read: Read, is_committed: bool) -> Result<Batches, Miss> {
        let marker = self.markers.get(self.group, read.from, self.cache.now());
        if let Some(batch) = marker.filter(|_| read.upper == read.from.plus(1) && read.at_least_one) {
            let bytes = batch.len();
            return Ok(Batches { slices: vec![batch], bytes, held_bytes: bytes, next_offset: Some(read.upper) });
        }
        let key = self.load(&mut { read.from }, i64::MIN)?.expect("the manifest covers the offsets that are not local");
        let batches = self.block(key).read(read);
        self.cache.used(key, false);
        let Some(end) = batches.next_offset else {
            // The next batch is too large for this response, and will be the first of a later one.
            if !read.at_least_one {
                self.cache.hold(key);
            }
            return Ok(batches);
        };
        if is_committed {
            self.load_markers(read.from, end)?;
        }
        if end == key.end {
            self.cache.used(key, true);
            self.read_ahead(key);
        } else if end < read.upper {
            // Only now, because a reader that waits for markers must hold no memory.
            self.cache.hold(key);
        }
        sometimes!(RemoteRead);
        Ok(batches)
    }

    /// The first batch from `from` on whose largest timestamp is at least `timestamp`. `None` if the search continues
    /// in the local log. `from` moves past what holds no such batch, also after a miss.
    pub(super) fn find(&mut self, from: &mut Offset, timestamp: i64) -> Result<Option<Batches>, Miss> {
        while let Some(key) = self.load(from, timestamp)? {
            self.cache.used(key, false);
            match self.block(key).find(*from, timestamp) {
                Some(batches) => return Ok(Some(batches)),
                None => *from = key.end,
            }
        }
        Ok(None)
    }

    /// The objects that a page of the manifest lists.
    pub(super) fn objects_of(&mut self, page: Row) -> Result<Vec<Row>, Miss> {
        let part = Part::index(&self.directory, page);
        let key = part.key(self.group);
        let Some(Content::Rows(rows)) = self.cache.get(key).and_then(|entry| entry.content()) else {
            return Err(self.demand(part));
        };
        let rows = rows.clone();
        self.cache.used(key, true);
        Ok(rows)
    }

    fn load(&mut self, from: &mut Offset, timestamp: i64) -> Result<Option<Key>, Miss> {
        match self.descend(from, timestamp) {
            Found::Block(key) => Ok(Some(key)),
            Found::Absent(part) => Err(self.demand(part)),
            Found::Local => Ok(None),
        }
    }

    fn demand(&mut self, part: Part) -> Miss {
        let miss = self.cache.demand(self.group, part);
        self.cache.admit(self.store, self.ids);
        miss
    }

    /// Moves `from` to the first block that may have a batch with this timestamp or a later one.
    fn descend(&mut self, from: &mut Offset, timestamp: i64) -> Found {
        let local_start = self.state.local_start();
        while *from < local_start {
            if self.state.gaps().contains(*from) {
                *from = self.state.gaps().skip(*from);
                continue;
            }
            let is_match = |row: &Row| row.end > *from && row.max_timestamp >= timestamp;
            let (child, end) = match self.cache.covering(self.group, *from) {
                None => {
                    let row = self.state.manifest().rows_after(*from).find(|row| is_match(row));
                    (row.map(|row| Part::index(&self.directory, *row)), local_start)
                }
                Some(entry) => {
                    let parent = entry.part.clone();
                    let key = entry.part.key(self.group);
                    let child = match entry.content() {
                        _ if !is_match(&parent.row) => None,
                        None => return Found::Absent(parent),
                        Some(Content::Block(_)) => return Found::Block(key),
                        Some(Content::Rows(rows)) => {
                            let child =
                                rows.iter().position(is_match).map(|nth| parent.child(&self.directory, rows, nth));
                            self.cache.used(key, false);
                            child
                        }
                    };
                    (child, parent.row.end)
                }
            };
            match child {
                Some(child) if child.row.start <= *from => return Found::Absent(child),
                Some(child) => *from = child.row.start.min(local_start),
                None => *from = end,
            }
        }
        Found::Local
    }

    fn block(&self, key: Key) -> &Block {
        match self.cache.get(key).and_then(|entry| entry.content()) {
            Some(Content::Block(block)) => block,
            Some(Content::Rows(_)) | None => unreachable!("a descent ends at a loaded block"),
        }
    }

    /// Loads the blocks after one that was read to its end: one, and twice as many after each further such block.
    fn read_ahead(&mut self, key: Key) {
        let streak = self.cache.get(key).map_or(0, |entry| entry.streak) + 1;
        let mut from = key.end;
        for number in 0..2u32.saturating_pow(streak - 1).min(READ_AHEAD_BLOCKS_MAX) {
            let next = match self.descend(&mut from, i64::MIN) {
                Found::Block(next) => next,
                Found::Absent(part) => {
                    let next = part.key(self.group);
                    let is_coming = self.cache.get(next).is_some()
                        || self.cache.read_ahead(self.store, self.ids, self.group, part.clone());
                    if !is_coming || part.row.kind != RowKind::Block {
                        return;
                    }
                    next
                }
                Found::Local => return,
            };
            self.cache.set_streak(next, streak + number);
            from = next.end;
        }
    }

    /// Keeps the markers in memory whose pages list transactions with records from `from` to `end`.
    fn load_markers(&mut self, from: Offset, end: Offset) -> Result<(), Miss> {
        let (_, pages) = self.state.aborted_in(&(from..end)).unwrap_or_default();
        let now = self.cache.now();
        let mut bytes = 0;
        for marker in pages.into_iter().take_while(|marker| *marker < self.state.local_start()) {
            bytes += match self.markers.get(self.group, marker, now) {
                Some(batch) => batch.len(),
                None => {
                    let key = self.load(&mut { marker }, i64::MIN)?.expect("the marker is not local");
                    let read = Read { from: marker, upper: marker.plus(1), max_bytes: 0, at_least_one: true };
                    let batch = self.block(key).read(read).slices.concat();
                    self.cache.used(key, false);
                    self.markers.insert((self.group, marker), batch.into(), now)
                }
            };
            if bytes > self.markers.budget_bytes {
                return Err(Miss::Failed);
            }
        }
        Ok(())
    }
}

/// Serves a read whose offsets were all given up. A batch without records takes the consumer to the end of the log.
pub(in crate::storage) fn read_last_gap(state: &PartitionState, read: Read) -> ReadStart {
    if !read.at_least_one && read.max_bytes < HEADER_BYTES {
        return ReadStart::Empty;
    }
    let last = read.upper.plus(-1);
    let batch = AppliedBatch::empty_header(last, state.epochs().epoch_at(last).unwrap_or(LeaderEpoch::UNKNOWN));
    let bytes = batch.len();
    ReadStart::Ready(Batches { slices: vec![batch], bytes, held_bytes: bytes, next_offset: Some(read.upper) })
}

impl Markers {
    pub(super) fn new(budget_bytes: usize) -> Self {
        Self { budget_bytes, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops the markers that were not used for a while, and those of a removed replica.
    pub(super) fn sweep(&mut self, now: Monotonic, removed: Option<GroupId>) {
        self.batches.retain(|(group, _), marker| Some(*group) != removed && now.since(marker.used_at) < IDLE_MAX);
        self.bytes = self.batches.values().map(|marker| marker.batch.len()).sum();
    }

    fn get(&mut self, group: GroupId, offset: Offset, now: Monotonic) -> Option<Bytes> {
        let marker = self.batches.get_mut(&(group, offset))?;
        marker.used_at = now;
        Some(marker.batch.clone())
    }

    /// Evicts the least recently used markers, and returns the size of the new one.
    fn insert(&mut self, key: (GroupId, Offset), batch: Bytes, now: Monotonic) -> usize {
        let bytes = batch.len();
        self.bytes += bytes;
        while self.bytes > self.budget_bytes
            && let Some((&oldest, _)) = self.batches.iter().min_by_key(|(_, marker)| marker.used_at)
        {
            self.bytes -= self.batches.remove(&oldest).map_or(0, |marker| marker.batch.len());
        }
        self.batches.insert(key, Marker { batch, used_at: now });
        bytes
    }
}
