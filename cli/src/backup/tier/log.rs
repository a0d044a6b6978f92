//! Reads one log out of a partition's objects, without its manifest.
//!
//! Objects overlap where a leader failed after its upload. They differ where `kauri recover` continued from a stale
//! copy, and then the higher leader epoch wins, as in Raft.
//!
//! Invariant: each batch has matched the checksum of its block, offsets ascend, leader epochs never fall, and every
//! uploaded offset that no intact block covers is in an [`Item::Gap`].

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    ops::Range,
    rc::Rc,
};

use futures_util::{StreamExt, future::try_join_all, stream};
use kauri_core::log::segment::Row;
use kauri_protocol::{
    crc,
    records::{BatchHeader, BatchView, Batches},
};

use super::{
    TierError,
    catalog::{REQUESTS_AT_ONCE, Source, StoredPartition},
};

const BLOCKS_AT_ONCE: usize = 8;
/// A marker has at most a page of aborted transactions.
const MARKER_BYTES_MAX: usize = 1 << 20;

pub(super) struct StoredBlock {
    object: Rc<str>,
    position: u64,
    pub(super) row: Row,
}

pub(super) enum Item {
    Batch(BatchView),
    Gap(Range<i64>),
    /// Objects have different batches at this offset, and nothing tells which came later.
    Conflict(i64),
    End,
}

#[derive(Clone)]
pub(super) struct Log<'a> {
    source: Source<'a>,
    /// Not read yet, by their starts.
    blocks: &'a [StoredBlock],
    /// Read, by their starts and then with the newest leader epoch first.
    candidates: VecDeque<Candidate>,
    /// The offsets to read.
    offsets: Range<i64>,
    /// The newest history reaches this far, even if a superseded one has the last object.
    described_end: i64,
    next: i64,
    last_epoch: i32,
    /// The offsets of the batches that a later leader epoch has replaced.
    superseded: Option<Range<i64>>,
}

#[derive(Clone)]
struct Candidate {
    /// Its block proves that no batch lies between this offset and the batch.
    start: i64,
    batch: BatchView,
}

/// Finds the markers of transactions with a second reader, because a transaction may not fit into memory.
pub(super) struct Markers<'a> {
    log: Log<'a>,
    /// The offsets and outcomes of the markers that were read ahead, by producer id.
    found: BTreeMap<i64, BTreeMap<i64, Outcome>>,
    /// The last gap that was read. It may have held the marker of any transaction that began before it.
    gap: Option<Range<i64>>,
}

#[derive(Clone)]
pub(super) enum Outcome {
    Committed,
    Aborted,
    /// Its marker was not uploaded.
    Unknown,
    /// Its marker may have been in this gap.
    Gap(Range<i64>),
    /// See [`Item::Conflict`].
    Conflict(i64),
}

/// The blocks that end after `from`, by their starts.
pub(super) async fn blocks_after(
    source: Source<'_>,
    partition: &StoredPartition,
    from: i64,
) -> Result<Vec<StoredBlock>, TierError> {
    let objects = partition.objects.iter().filter(|object| object.end.0 > from);
    let indexes = objects.map(|object| async move { (object, source.blocks(object).await) });
    let mut indexes = stream::iter(indexes).buffered(REQUESTS_AT_ONCE);
    let mut blocks = Vec::new();
    while let Some((object, rows)) = indexes.next().await {
        let mut position = 0;
        for row in rows? {
            blocks.push(StoredBlock { object: Rc::clone(&object.name), position, row });
            position += row.bytes;
        }
    }
    blocks.retain(|block| block.row.end.0 > from);
    blocks.sort_by_key(|block| block.row.start);
    Ok(blocks)
}

impl<'a> Log<'a> {
    /// `last_epoch` is that of the batch before `from`.
    pub(super) fn new(
        source: Source<'a>,
        partition: &StoredPartition,
        blocks: &'a [StoredBlock],
        from: i64,
        last_epoch: i32,
    ) -> Self {
        Self {
            source,
            blocks,
            candidates: VecDeque::new(),
            offsets: from..partition.end().0,
            described_end: partition.bounds.unwrap_or_default().uploaded_end.0,
            next: from,
            last_epoch,
            superseded: None,
        }
    }

    /// The end of the last item.
    pub(super) fn position(&self) -> i64 {
        self.next
    }

    pub(super) fn superseded(&self) -> Option<Range<i64>> {
        self.superseded.clone()
    }

    pub(super) async fn read(&mut self) -> Result<Item, TierError> {
        loop {
            // Every rival of a batch must be known before it is taken.
            while let Some(block) = self.blocks.first()
                && self.candidates.front().is_none_or(|it| block.row.start.0 <= it.batch.header().base_offset)
            {
                self.load().await?;
            }
            let Some(Candidate { start, batch }) = self.candidates.front().cloned() else { return Ok(self.finish()) };
            let header = *batch.header();
            if header.partition_leader_epoch < self.last_epoch {
                let known = self.superseded.get_or_insert(header.base_offset..header.next_offset());
                known.end = known.end.max(header.next_offset());
                self.candidates.pop_front();
                continue;
            }
            if start > self.next {
                return Ok(self.skip_to(start));
            }
            // Only the log start may lie inside of a batch.
            if header.base_offset < self.next && self.next > self.offsets.start {
                return Ok(Item::Conflict(header.base_offset));
            }
            let same_place = self.candidates.iter().take_while(|it| {
                let other = it.batch.header();
                other.base_offset == header.base_offset && other.partition_leader_epoch == header.partition_leader_epoch
            });
            if same_place.clone().any(|it| *it.batch.header() != header) {
                return Ok(Item::Conflict(header.base_offset));
            }
            let copies = same_place.count();
            self.candidates.drain(..copies);
            self.next = header.next_offset();
            self.last_epoch = header.partition_leader_epoch;
            return Ok(Item::Batch(batch));
        }
    }

    fn finish(&mut self) -> Item {
        let is_superseded = self.superseded.as_ref().is_some_and(|it| it.end >= self.offsets.end);
        let end = if is_superseded { self.described_end } else { self.offsets.end };
        if self.next < end { self.skip_to(end) } else { Item::End }
    }

    fn skip_to(&mut self, end: i64) -> Item {
        Item::Gap(std::mem::replace(&mut self.next, end)..end)
    }

    async fn load(&mut self) -> Result<(), TierError> {
        let (blocks, rest) = self.blocks.split_at(self.blocks.len().min(BLOCKS_AT_ONCE));
        let reads = blocks.iter().map(|it| self.source.get(&it.object, it.position..it.position + it.row.bytes));
        let contents = try_join_all(reads).await?;
        self.blocks = rest;
        for (block, bytes) in blocks.iter().zip(contents) {
            let Some(bytes) = bytes.filter(|bytes| crc::of(bytes) == block.row.crc) else { continue };
            let mut start = block.row.start.0;
            for batch in Batches::new(bytes).map_while(Result::ok) {
                let end = batch.header().next_offset();
                if end > self.offsets.start {
                    self.candidates.push_back(Candidate { start: start.max(self.offsets.start), batch });
                }
                start = end;
            }
        }
        let order = |it: &Candidate| (it.start, Reverse(it.batch.header().partition_leader_epoch));
        self.candidates.make_contiguous().sort_by_key(order);
        Ok(())
    }
}

impl<'a> Markers<'a> {
    /// It reads nothing until it is asked.
    pub(super) fn new(log: Log<'a>) -> Self {
        Self { log, found: BTreeMap::new(), gap: None }
    }

    /// How the transaction of a batch has ended. Ask in the order of the offsets.
    pub(super) async fn outcome(&mut self, batch: &BatchHeader) -> Result<Outcome, TierError> {
        loop {
            let markers = self.found.get(&batch.producer.id);
            if let Some((_, outcome)) = markers.and_then(|markers| markers.range(batch.base_offset..).next()) {
                return Ok(outcome.clone());
            }
            if let Some(gap) = self.gap.clone().filter(|gap| gap.end > batch.base_offset) {
                return Ok(Outcome::Gap(gap));
            }
            match self.log.read().await? {
                Item::Batch(read) => {
                    let header = read.header();
                    if header.attributes.is_control() && header.base_offset > batch.base_offset {
                        self.found.entry(header.producer.id).or_default().insert(header.base_offset, outcome_of(&read));
                    }
                }
                Item::Gap(gap) => self.gap = Some(gap),
                Item::Conflict(offset) => return Ok(Outcome::Conflict(offset)),
                Item::End => return Ok(Outcome::Unknown),
            }
        }
    }

    /// Call it for each marker that the restore passes.
    pub(super) fn forget(&mut self, marker: &BatchHeader) {
        let Some(markers) = self.found.get_mut(&marker.producer.id) else { return };
        markers.remove(&marker.base_offset);
        if markers.is_empty() {
            self.found.remove(&marker.producer.id);
        }
    }
}

/// The key of a marker is a version, then 0 for an abort or 1 for a commit, in 16 bits each.
fn outcome_of(marker: &BatchView) -> Outcome {
    let record = marker.records(MARKER_BYTES_MAX).ok().and_then(|mut records| records.next()?.ok());
    match record.and_then(|record| record.key).as_deref() {
        Some([_, _, 0, 0]) => Outcome::Aborted,
        Some([_, _, 0, 1]) => Outcome::Committed,
        Some(_) | None => Outcome::Unknown,
    }
}
