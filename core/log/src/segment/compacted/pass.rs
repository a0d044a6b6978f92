//! A compaction pass keeps the newest record of every key. Pure computation, which may run on any thread.
//!
//! A pass notes the keys of the records that were never compacted, and then rewrites the log from its start. If the
//! keys do not fit into memory, it starts again with a [`Spill`].
//!
//! Invariant: the result depends only on the log and the [`Compaction`], not on earlier passes or available memory. A
//! record is removed only if its key recurs below `until`, or if it is a tombstone below `tombstones`. Keyless records
//! and malformed batches stay. Markers, empty and aborted batches are removed and supersede nothing.

use bytes::Bytes;
use kauri_base::{ids::Offset, limits::COMPACTION_RECORDS_BYTES_MAX};
use kauri_protocol::records::{BatchView, Batches as RecordBatches, Retained};

use super::{
    Compaction,
    format::{Chunk, Trailer},
    keys::{self, Entry, Keys},
    spill::{Block, Spill},
    transactions::Transactions,
    writer::Chunks,
};
use crate::segment::format::BatchHeader;

/// The largest read of a step. Each step takes two event loop turns, so small reads would be slow on a busy node.
const READ_BYTES_MAX: usize = 4 << 20;
const READ_BYTES_MIN: usize = 32 << 10;
/// A step ends after this many records, which bounds its output, or after this many uncompressed bytes.
const STEP_RECORDS_MAX: usize = 1 << 19;
const STEP_BYTES_MAX: usize = 64 << 20;

/// The resources of a compaction pass, and what it must know about the partition.
#[derive(Clone, Copy, Debug)]
pub struct PassSettings {
    /// Memory for keys. A single batch may exceed it.
    pub memory_bytes: usize,
    /// Whether excess keys go to a scratch file. Otherwise the pass stops short of its target.
    pub may_spill: bool,
    /// Random bytes that no client knows.
    pub secret: [u8; 16],
    /// Batches before this offset are imported, so they are committed even if they are transactional and lack a marker.
    pub imported_until: Offset,
}

#[derive(Debug)]
pub(super) struct Pass {
    settings: PassSettings,
    target: Compaction,
    /// The log below this offset is already compacted, so its keys are unique.
    compacted: Offset,
    /// The log start offset, which may advance during the pass.
    start: Offset,
    stage: Stage,
    /// Where the stage reads next.
    from: Offset,
    keys: Keys,
    spill: Option<Spill>,
    /// `None` until the first transactional batch.
    transactions: Option<Transactions>,
    /// A malformed batch was kept. A later tombstone may delete a key in it, so all later tombstones are kept too.
    keeps_tombstones: bool,
    chunks: Chunks,
    end: Offset,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Indexing,
    /// Interrupts `Indexing` at this offset, to find the results of all transactions that begin before `until`.
    Resolving(Offset),
    /// Adds the records before `compacted` to the spill.
    IndexingCompacted,
    /// Waiting for this block of the scratch file.
    Loading(Block),
    Rewriting,
    Done,
}

/// The input of the next step.
#[derive(Clone, Copy, Debug)]
pub(super) enum PassInput {
    Batches { from: Offset, upper: Offset, max_bytes: usize },
    Block(Block),
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Output {
    /// Batches for the compacted file. They are copied, because a small slice would keep a whole read in memory.
    pub(super) kept: Vec<u8>,
    /// Blocks for the scratch file.
    pub(super) spilled: Vec<Bytes>,
    records: usize,
    record_bytes: usize,
}

impl Pass {
    /// `start` is the log start offset. Keys are already unique below `compacted`.
    pub(super) fn new(settings: PassSettings, target: Compaction, start: Offset, compacted: Offset) -> Self {
        Self {
            settings,
            target,
            compacted,
            start,
            stage: Stage::Indexing,
            from: compacted.max(start),
            keys: Keys::default(),
            spill: None,
            transactions: None,
            keeps_tombstones: false,
            chunks: Chunks::default(),
            end: Offset(0),
        }
    }

    pub(super) fn wants(&self) -> PassInput {
        let upper = match self.stage {
            Stage::Indexing => self.target.until,
            Stage::Resolving(_) => Offset(i64::MAX),
            Stage::IndexingCompacted => self.compacted,
            Stage::Rewriting => self.range_end().unwrap_or(self.target.until),
            Stage::Loading(block) => return PassInput::Block(block),
            Stage::Done => return PassInput::Nothing,
        };
        PassInput::Batches {
            from: self.from,
            upper,
            max_bytes: limit!(CompactionRead, self.settings.memory_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX)),
        }
    }

    /// Processes the requested input: a verified block, or batches. Empty input ends the stage.
    pub(super) fn step(&mut self, input: Bytes, start: Offset) -> Output {
        self.start = start;
        if matches!(self.stage, Stage::Resolving(_)) && self.from < start {
            // Retention deleted all scanned batches, and the read may have skipped markers.
            self.transactions = Some(Transactions::default());
        }
        let mut output = Output::default();
        if matches!(self.stage, Stage::Loading(_)) {
            self.load_range(&input);
        } else if input.is_empty() {
            self.end_stage();
        } else {
            self.take_batches(input, &mut output);
        }
        while matches!(self.wants(), PassInput::Batches { from, upper, .. } if from >= upper) {
            self.end_stage();
        }
        output.spilled = self.spill.as_mut().map(Spill::take_unwritten).unwrap_or_default();
        output
    }

    /// The trailer and index of the finished file.
    pub(super) fn finish(mut self) -> (Trailer, Vec<Chunk>) {
        self.chunks.finish();
        (Trailer { compaction: self.target, end: self.end, data_bytes: self.chunks.data_bytes }, self.chunks.finished)
    }

    fn take_batches(&mut self, bytes: Bytes, output: &mut Output) {
        if matches!(self.stage, Stage::Rewriting) {
            output.kept.reserve(bytes.len());
        }
        let mut entries = Vec::new();
        for batch in RecordBatches::new(bytes) {
            let batch = batch.expect("a log returns whole batches");
            self.from = Offset(batch.header().next_offset());
            let wants_next = match self.stage {
                Stage::Indexing | Stage::IndexingCompacted => self.track(&batch, &mut entries, output),
                Stage::Resolving(_) => self.resolve(&batch),
                Stage::Rewriting => {
                    self.keep(&batch, output);
                    true
                }
                Stage::Loading(_) | Stage::Done => unreachable!("a pass gets only the batches that it requests"),
            };
            if !wants_next || output.records > STEP_RECORDS_MAX || output.record_bytes > STEP_BYTES_MAX {
                break;
            }
        }
        output.kept.shrink_to_fit();
    }

    fn end_stage(&mut self) {
        match self.stage {
            Stage::Resolving(from) => (self.stage, self.from) = (Stage::Indexing, from),
            Stage::Indexing if self.spill.is_some() => (self.stage, self.from) = (Stage::IndexingCompacted, self.start),
            Stage::Indexing => (self.stage, self.from) = (Stage::Rewriting, self.start),
            Stage::IndexingCompacted => {
                self.from = self.start;
                self.load_range(&[]);
            }
            Stage::Rewriting if self.range_end().is_some() => self.load_range(&[]),
            // Free the keys within the step, which may run off the log's thread.
            Stage::Rewriting => (self.stage, self.keys, self.spill) = (Stage::Done, Keys::default(), None),
            Stage::Loading(_) | Stage::Done => unreachable!("a pass gets only the batches that it requests"),
        }
    }

    fn range_end(&self) -> Option<Offset> {
        self.spill.as_ref()?.range_end()
    }

    fn load_range(&mut self, read: &[u8]) {
        let spill = self.spill.as_mut().expect("only a pass that has spilled keys loads ranges");
        self.stage = spill.load_range(read).map_or(Stage::Rewriting, Stage::Loading);
    }

    /// An upper bound of the records before `end` that were never compacted.
    fn new_records(&self, end: Offset) -> usize {
        usize::try_from((end.0 - self.compacted.max(self.start).0).max(0)).unwrap_or(usize::MAX)
    }

    /// Tracks the transaction that a batch opens or ends. Returns whether to continue with the next batch.
    fn resolve(&mut self, batch: &BatchView) -> bool {
        let (header, transactions) = (batch.header(), self.transactions.get_or_insert_default());
        if header.attributes.is_control() {
            transactions.end(batch);
        } else if header.attributes.is_transactional() && self.from <= self.target.until {
            transactions.track(header);
            if transactions.bytes() > self.settings.memory_bytes / 2 {
                self.target.until = self.from;
            }
        }
        let wants_next = self.from < self.target.until || transactions.has_open();
        if !wants_next {
            self.end_stage();
        }
        wants_next
    }

    /// Records the keys of a batch. Returns whether to continue with the next batch. `entries` is a scratch buffer.
    fn track(&mut self, batch: &BatchView, entries: &mut Vec<Entry>, output: &mut Output) -> bool {
        let (header, base) = (batch.header(), Offset(batch.header().base_offset));
        match &self.transactions {
            _ if header.attributes.is_control() => return true,
            None if header.attributes.is_transactional()
                && base >= self.compacted.max(self.settings.imported_until) =>
            {
                (self.stage, self.from) = (Stage::Resolving(base), base);
                self.transactions = Some(Transactions::default());
                return false;
            }
            Some(transactions) if !transactions.is_committed(header) => return true,
            Some(_) | None => {}
        }
        let PassSettings { memory_bytes, may_spill, secret, .. } = self.settings;
        entries.clear();
        let visited = batch.visit_keys(COMPACTION_RECORDS_BYTES_MAX, |record| {
            output.record_bytes += record.bytes;
            entries.extend(record.key.map(|key| (keys::digest(&secret, key), record.offset)));
        });
        output.records += entries.len();
        if visited.is_err() {
            // Consumers cannot read this batch, so its records must not supersede earlier ones.
            return true;
        }
        if let Some(spill) = &mut self.spill {
            spill.add(base.0, entries);
            let has_room = self.new_records(self.from) < Spill::records_max(memory_bytes);
            if !has_room {
                self.target.until = self.from;
            }
            return has_room;
        }
        let (capacity, records) = (keys::capacity(memory_bytes), self.new_records(self.target.until));
        if self.keys.len() == 0 || self.keys.len() + entries.len() <= capacity {
            // Imported offsets may be far apart, so the first keys must show that there are many records.
            if self.keys.len() + entries.len() > capacity / 64 {
                self.keys.reserve(capacity.min(records));
            }
            for entry in entries {
                self.keys.track(*entry);
            }
            return true;
        }
        if may_spill {
            (self.keys, self.from) = (Keys::default(), self.compacted.max(self.start));
            self.spill = Some(Spill::new(memory_bytes, records, self.compacted));
        } else {
            self.target.until = base;
        }
        false
    }

    fn keep(&mut self, batch: &BatchView, output: &mut Output) {
        let is_aborted = self.transactions.as_ref().is_some_and(|all| all.is_aborted(batch.header()));
        if batch.header().attributes.is_control() || is_aborted || batch.header().record_count == 0 {
            return;
        }
        let tombstones = if self.keeps_tombstones { Offset(0) } else { self.target.tombstones };
        let retained = batch.retain(COMPACTION_RECORDS_BYTES_MAX, |record| {
            output.record_bytes += record.bytes;
            let Some(key) = record.key else { return true };
            let offset = record.offset;
            let is_replaced = match &mut self.spill {
                Some(spill) => spill.is_replaced(offset),
                None => self.keys.has_newer((keys::digest(&self.settings.secret, key), offset)),
            };
            let is_expired = record.is_tombstone && record.offset < tombstones.0;
            !is_replaced && !is_expired
        });
        let kept = match &retained {
            Ok(Retained::Nothing) => return,
            Ok(Retained::Some(bytes)) => bytes,
            Ok(Retained::All) | Err(_) => batch.bytes(),
        };
        self.keeps_tombstones |= retained.is_err();
        let header = BatchHeader::read(kept).ok().flatten().expect("a batch begins with its header");
        self.chunks.begin_batch(header.base_offset, header.max_timestamp);
        self.chunks.append(kept);
        self.end = header.next_offset;
        output.kept.extend_from_slice(kept);
    }
}
