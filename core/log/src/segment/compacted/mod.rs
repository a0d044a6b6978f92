//! The compacted prefix of a log: one immutable file, which each compaction pass replaces.
//!
//! A log is this file up to `until`, then segments. Invariants: compacted segments are removed only when the file is
//! durable and apply has passed its end. A replaced file is removed only when its successor is durable and no read is
//! in flight. Partition positions still count compacted bytes, so they stay equal on all replicas.
//!
//! A replicated command of the partition decides when and how far to compact.

mod check;
mod copy;
mod due;
mod format;
mod keys;
mod opening;
mod part;
mod pass;
mod reading;
mod scratch;
mod spill;
mod steps;
mod transactions;
mod writer;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_base::{
    ids::{Offset, OperationId},
    io::{CompactionFile, DiskAction, DiskResult, Effects, Exit, FileName, Issuer, LogComponent, OperationIds},
    time::Monotonic,
};

pub use self::{
    check::CompactedCheck,
    copy::{CopyMismatch, Offer},
    due::CompactionPolicy,
    pass::PassSettings,
    reading::CompactedPlan,
    steps::{PassResult, PassStep, PassWork},
};
use self::{
    copy::Copy,
    format::{Chunk, Trailer},
    part::CompactedFile,
    scratch::Scratch,
    steps::Progress,
    writer::Writer,
};
pub(super) use self::{opening::Opening, part::ChunkSummary};
use crate::segment::store::{LogSettings, Operations, Segments};

/// How long a compacted file is kept after another replica last requested a part of it.
const COMPACTED_OFFER: Duration = Duration::from_secs(30);

record! {
    /// The extent of a compaction. Together with the log, it determines the result.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Compaction {
        /// Below this offset, only the newest record of each key remains.
        pub until: Offset,
        /// Tombstones below this offset are removed.
        pub tombstones: Offset,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Compacted {
    part: Option<CompactedFile>,
    pending: Option<PendingFile>,
    /// The highest file number used so far.
    last_number: u64,
    /// The number of reads in flight, by file.
    pinned: BTreeMap<FileName, usize>,
    /// Files that other replicas are copying, with their length and the time of the last request.
    offered: Vec<(FileName, u64, Monotonic)>,
    /// Damaged or incomplete files, kept because they may be the last copy.
    damaged: Vec<FileName>,
    /// Files to remove once no read is in flight.
    obsolete: BTreeSet<FileName>,
    removals: Operations,
    /// No replica has records below this offset.
    deleted_before: Offset,
    /// The offset that a compaction pass was meant to reach when it failed on damaged segments.
    unreadable_before: Offset,
}

/// A compacted file that is being written.
#[derive(Debug)]
struct PendingFile {
    writer: Writer,
    scratch: Scratch,
    source: Source,
}

#[derive(Debug)]
enum Source {
    Pass(Progress),
    Copy(Box<Copy>),
}

impl Compacted {
    /// Everything before this offset is compacted.
    pub(super) fn until(&self) -> Offset {
        self.part.as_ref().map_or(Offset(0), |part| part.head.compaction.until)
    }

    /// The size of the current file.
    pub(super) fn bytes(&self) -> u64 {
        self.part.as_ref().map_or(0, CompactedFile::file_bytes)
    }

    pub(super) fn chunk_summaries(&self) -> impl Iterator<Item = ChunkSummary> {
        self.part.iter().flat_map(CompactedFile::chunk_summaries)
    }

    /// See `PartitionLog::max_timestamp`.
    pub(super) fn max_timestamp(&self, from: Offset) -> Option<(i64, Offset)> {
        self.part.as_ref()?.max_timestamp(from)
    }

    pub(super) fn damaged_chunks(&self) -> usize {
        self.part.as_ref().map_or(0, CompactedFile::damaged_chunks)
    }

    pub(super) fn reads(&self) -> usize {
        self.pinned.values().sum()
    }

    pub(super) fn in_flight(&self) -> bool {
        !self.removals.is_empty()
            || self.pending.as_ref().is_some_and(|pending| pending.writer.in_flight() || pending.scratch.in_flight())
    }

    /// Completes an operation. Call [`Compacted::poll`] afterwards.
    pub(super) fn handle(&mut self, file: CompactionFile, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        match (file, &mut self.pending) {
            (CompactionFile::Obsolete, _) => return self.removals.take(id).check(result).map(drop),
            (CompactionFile::Output, Some(pending)) => pending.writer.handle(id, result)?,
            (CompactionFile::Scratch, Some(pending)) => {
                if !pending.scratch.handle(id, result)? {
                    pending.writer.abandon();
                }
            }
            (_, None) => unreachable!("a pending compacted file is kept until its operations complete"),
        }
        if let Some(PendingFile { writer, scratch, source }) = self.pending.take_if(|it| it.writer.is_durable()) {
            assert!(!scratch.in_flight(), "a pass reads all that it has spilled before it ends");
            self.obsolete.extend(scratch.file());
            let (head, chunks) = source.into_found().expect("a durable compacted file is complete");
            self.adopt(writer.file, head, &chunks);
        }
        Ok(())
    }

    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if let Some(pending) = &mut self.pending {
            pending.writer.poll(effects, ids);
            if pending.writer.is_open() {
                pending.scratch.poll(effects, ids);
            }
            if pending.writer.is_over() && !pending.scratch.in_flight() {
                self.obsolete.extend(pending.scratch.file());
                self.obsolete.insert(pending.writer.file);
                self.pending = None;
            }
        }
        let Self { obsolete, pinned, removals, .. } = self;
        obsolete.retain(|file| {
            let is_read = pinned.contains_key(file);
            if !is_read {
                let issuer = Issuer::Log(LogComponent::Compaction(CompactionFile::Obsolete));
                removals.start(issuer, DiskAction::Remove { file: *file }, effects, ids);
            }
            is_read
        });
    }

    /// Makes this the current file.
    fn adopt(&mut self, file: FileName, head: Trailer, chunks: &[Chunk]) {
        sometimes!(LogCompacted);
        let FileName::Compacted { group, .. } = file else { unreachable!("a compacted file has a number") };
        let before = self.part.replace(CompactedFile::new(file, group, head, chunks));
        let before = before.map(|part| part.file);
        self.obsolete.extend(before.filter(|file| !self.is_offered(*file)));
        self.obsolete.extend(self.damaged.drain(..));
    }

    fn is_offered(&self, file: FileName) -> bool {
        self.offered.iter().any(|(offered, ..)| *offered == file)
    }

    /// Pins the file with this number for a copy, and returns its name and length.
    fn offered(&mut self, now: Monotonic, number: u64) -> Option<(FileName, u64)> {
        let has_number =
            |file: FileName| matches!(file, FileName::Compacted { number: own_number, .. } if own_number == number);
        if let Some(part) = self.part.as_ref().filter(|part| has_number(part.file) && !self.is_offered(part.file)) {
            self.offered.push((part.file, part.file_bytes(), now));
        }
        let (file, bytes, requested_at) = self.offered.iter_mut().find(|(file, ..)| has_number(*file))?;
        *requested_at = now;
        Some((*file, *bytes))
    }

    fn begin(&mut self, settings: &LogSettings, source: Source) {
        assert!(self.pending.is_none(), "a log writes one compacted file at a time");
        // The scratch file has the lower number, so startup removes it once the finished file exists.
        let [scratch, file] = [1, 2].map(|step| FileName::Compacted {
            group: settings.group,
            replica: settings.replica,
            number: self.last_number + step,
        });
        self.last_number += 2;
        self.pending = Some(PendingFile { writer: Writer::new(file), scratch: Scratch::new(scratch), source });
    }

    /// Abandons the pass or copy in progress.
    pub(super) fn abandon(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.writer.abandon();
        }
    }

    /// Drops the file if it ends below the log start offset, or if it is damaged and segments still have its records.
    pub(super) fn forget_before(&mut self, local_start: Offset, begin: Offset) {
        let is_damaged = self.part.as_ref().is_some_and(CompactedFile::is_damaged);
        if self.until() <= local_start || is_damaged && begin <= local_start {
            if self.until() > local_start && matches!(self.pending, Some(PendingFile { source: Source::Pass(_), .. })) {
                // The pass knows no transactions below the dropped file's end, so it would keep aborted batches there.
                self.abandon();
            }
            self.obsolete.extend(self.part.take().map(|part| part.file));
        }
    }

    fn pin(&mut self, file: FileName) {
        *self.pinned.entry(file).or_default() += 1;
    }

    pub(super) fn unpin(&mut self, file: FileName) {
        let reads = self.pinned.get_mut(&file).expect("each read releases its file once");
        *reads -= 1;
        if *reads == 0 {
            self.pinned.remove(&file);
        }
    }

    pub(crate) fn is_compacting(&self) -> bool {
        self.pending.is_some()
    }

    pub(crate) fn abandon_damaged_pass(&mut self, target: Compaction) {
        self.unreadable_before = target.until;
        self.abandon();
    }

    pub(crate) fn missing_before(&self, segments: &Segments, local_start: Offset) -> Option<Offset> {
        let begin = segments.begin().offset;
        let part = self.part.as_ref();
        let is_whole = part.is_some_and(|part| part.head.compaction.until >= begin && !part.is_damaged());
        let is_needed = begin > local_start.max(self.deleted_before);
        let lacking = (is_needed && !is_whole).then_some(begin);
        let gone = local_start.max(self.deleted_before);
        let covered_until = gone.max(self.until());
        let unreadable = Some(self.unreadable_before).filter(|before| *before > covered_until);
        lacking.max(unreadable)
    }

    pub(crate) fn set_deleted_before(&mut self, offset: Offset) {
        self.deleted_before = self.deleted_before.max(offset);
    }

    pub(crate) fn forget_damage(&mut self) {
        self.unreadable_before = Offset(0);
        if let Some(part) = &mut self.part {
            part.forget_damage();
        }
    }

    pub(crate) fn offer(&self, before: Offset) -> Option<Offer> {
        let part = self.part.as_ref().filter(|part| part.head.compaction.until >= before)?;
        let FileName::Compacted { number, .. } = part.file else { unreachable!("a compacted file has a number") };
        Some(Offer { number, until: part.head.compaction.until, data_bytes: part.head.data_bytes })
    }

    pub(crate) fn forget_offers(&mut self, now: Monotonic) -> bool {
        let current = self.part.as_ref().map(|part| part.file);
        let is_over =
            |(_, _, requested_at): &mut (FileName, u64, Monotonic)| now.since(*requested_at) >= COMPACTED_OFFER;
        let over = self.offered.extract_if(.., is_over).map(|(file, ..)| file);
        let old: Vec<FileName> = over.filter(|file| Some(*file) != current).collect();
        self.obsolete.extend(&old);
        !old.is_empty()
    }

    pub(crate) fn begin_copy(&mut self, settings: &LogSettings, offer: Offer) {
        let copy = Copy::new(settings.group, offer);
        self.begin(settings, Source::Copy(Box::new(copy)));
    }

    pub(crate) fn copied(&self) -> Option<u64> {
        match &self.pending {
            Some(PendingFile { writer, source: Source::Copy(copy), .. }) if writer.has_room() => Some(copy.taken()),
            Some(_) | None => None,
        }
    }

    pub(crate) fn copy(&mut self, bytes: Bytes) -> Result<(), CopyMismatch> {
        let Some(PendingFile { writer, source: Source::Copy(copy), .. }) = &mut self.pending else { return Ok(()) };
        let taken = if writer.has_room() { copy.take(bytes, writer) } else { Ok(()) };
        taken.inspect_err(|_| writer.abandon())
    }
}

impl Source {
    fn into_found(self) -> Option<(Trailer, Vec<Chunk>)> {
        match self {
            Self::Pass(Progress::Finished(head, chunks)) => Some((head, chunks)),
            Self::Pass(_) => None,
            Self::Copy(copy) => copy.into_found(),
        }
    }
}
