//! Flushes a log's tail to its segments.
//!
//! Two pipelines each run one step at a time. Data is written, then synced, along with the directories for a new
//! segment. Checksum entries are batched, written, then synced. Invariant: an entry is written only after its chunk,
//! and all entries of earlier segments, are synced.
//!
//! A flush either copies bytes into the `.log`, or *refers*: it appends lists to the reference file instead.
//!
//! The first flush after a restart also rewrites the last partial block; see [`partial_block`].
//!
//! The caller starts a flush by passing a budget.

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, OperationId},
    io::{
        Directory, DiskAction, DiskError, DiskResult, Effects, Exit, Issuer, LogComponent, OperationIds, SegmentFile,
    },
    limits::SEGMENT_WRITE_BYTES_MAX,
};

use super::{
    file::{LogSettings, Segment},
    operations::Operations,
    places::{EncodedList, Places},
    tail::Tail,
};
use crate::{
    record::FileRange,
    segment::format::{
        Closing, Position, References, checksums, chunk_size, partial_block,
        references::{List, list_offset, stripe_size},
    },
};

const DATA: Issuer = Issuer::Log(LogComponent::SegmentData);
const CHECKSUMS: Issuer = Issuer::Log(LogComponent::SegmentChecksums);

#[derive(Debug)]
pub(crate) struct Writeback {
    group: GroupId,
    /// The position after the last synced byte. During replay it may be ahead of the appended bytes.
    synced: Position,
    /// The partial block that ends at `synced`. Empty if there is none or it is unknown.
    partial_block: Bytes,
    /// The value of `partial_block` after the write in flight.
    next_partial_block: Bytes,
    /// This process has not rewritten the partial last block yet. A killed process may have left it unsynced.
    may_be_torn: bool,
    pub(crate) places: Places,
    data: DataStage,
    data_operations: Operations,
    /// The number of pending entries that triggers a write to the checksum file.
    pub(crate) prove_chunks: usize,
    checksum_stage: ChecksumStage,
    checksum_operations: Operations,
    /// The directories above the segments are durable.
    directories_synced: bool,
    /// The last write found the disk full. It is retried only when `poll` is called with a nonzero budget.
    disk_full: bool,
}

fn sync_of(segment: &Segment) -> DiskAction {
    DiskAction::Sync { file: segment.log_file() }
}

#[derive(Debug)]
enum DataStage {
    Idle,
    /// `full` if one of the writes found no room.
    Writing {
        job: Job,
        full: bool,
    },
    Syncing(Job),
}

/// One flush of one segment.
#[derive(Clone, Copy, Debug)]
struct Job {
    segment: usize,
    target: Position,
    /// CRC of the partial chunk that ends at `target`.
    rest_crc: u32,
    new_file: bool,
    /// The flush also rewrites the previous segment's last block.
    with_partial_block: bool,
    /// The files that the flush refers to. `None` if it copies.
    refers_to: Option<FileRange>,
}

#[derive(Debug)]
enum ChecksumStage {
    Idle,
    Writing(Entries),
    Syncing(Entries),
}

#[derive(Clone, Copy, Debug)]
struct Entries {
    segment: usize,
    chunks: usize,
    closing: Option<Closing>,
}

impl Writeback {
    /// `synced` is the end of the files, and `partial_block` their partial last block.
    pub(crate) fn new(
        settings: &LogSettings,
        synced: Position,
        partial_block: Bytes,
        directories_synced: bool,
    ) -> Self {
        Self {
            group: settings.group,
            prove_chunks: settings.prove_chunks,
            synced,
            may_be_torn: !partial_block.is_empty(),
            partial_block,
            next_partial_block: Bytes::new(),
            places: Places::default(),
            data: DataStage::Idle,
            data_operations: Operations::default(),
            checksum_stage: ChecksumStage::Idle,
            checksum_operations: Operations::default(),
            directories_synced,
            disk_full: false,
        }
    }

    pub(crate) fn synced(&self) -> Position {
        self.synced
    }

    pub(crate) fn partial_block(&self) -> &Bytes {
        &self.partial_block
    }

    pub(crate) fn disk_full(&self) -> bool {
        self.disk_full
    }

    /// Advances the synced position over bytes that need no flush.
    pub(crate) fn adopt(&mut self, disk_end: Position) {
        assert!(disk_end >= self.synced, "segments follow one another");
        self.synced = disk_end;
        self.places.forget_flushed(disk_end);
        self.partial_block = Bytes::new();
        self.may_be_torn = false;
    }

    /// The segment whose last block is written again along with the next bytes.
    pub(crate) fn rewrites(&self, segments: &[Segment]) -> Option<usize> {
        let next = segments.partition_point(|segment| segment.end() <= self.synced);
        let grows = segments.get(next)?.start < self.synced;
        if self.partial_block.is_empty() {
            None
        } else if grows {
            Some(next)
        } else {
            next.checked_sub(1).filter(|_| self.may_be_torn)
        }
    }

    /// Renumbers the work in flight after the first `count` segments were removed.
    pub(crate) fn segments_removed(&mut self, count: usize) {
        let renumber = |segment: &mut usize| {
            *segment = segment.checked_sub(count).expect("a segment is not removed during a write");
        };
        match &mut self.data {
            DataStage::Idle => {}
            DataStage::Writing { job, .. } | DataStage::Syncing(job) => renumber(&mut job.segment),
        }
        match &mut self.checksum_stage {
            ChecksumStage::Idle => {}
            ChecksumStage::Writing(entries) | ChecksumStage::Syncing(entries) => renumber(&mut entries.segment),
        }
    }

    /// Whether both pipelines are idle.
    pub(crate) fn is_idle(&self) -> bool {
        matches!((&self.data, &self.checksum_stage), (DataStage::Idle, ChecksumStage::Idle))
    }

    pub(crate) fn in_flight(&self) -> bool {
        !self.data_operations.is_empty() || !self.checksum_operations.is_empty()
    }

    /// The files that the flush in flight refers to.
    pub(crate) fn refers_to(&self) -> Option<FileRange> {
        match &self.data {
            DataStage::Idle => None,
            DataStage::Writing { job, .. } | DataStage::Syncing(job) => job.refers_to,
        }
    }

    /// Bytes on their way to the disk.
    pub(crate) fn writing(&self) -> u64 {
        match &self.data {
            DataStage::Idle => 0,
            DataStage::Writing { job, .. } | DataStage::Syncing(job) => job.target - self.synced,
        }
    }

    /// Advances data and checksum writes. Starts a flush of about `budget` bytes if none is in flight, and returns the
    /// bytes in that flush.
    pub(crate) fn poll(
        &mut self,
        segments: &mut [Segment],
        tail: &mut Tail,
        budget: usize,
        effects: &mut Effects,
        ids: &mut OperationIds,
    ) -> u64 {
        self.sync_data(segments, effects, ids);
        let written = if budget > 0 { self.write_data(segments, tail, budget, effects, ids) } else { 0 };
        self.sync_entries(segments, effects, ids);
        if budget > 0 || !self.disk_full {
            self.write_entries(segments, effects, ids);
        }
        written
    }

    fn write_data(
        &mut self,
        segments: &mut [Segment],
        tail: &mut Tail,
        budget: usize,
        effects: &mut Effects,
        ids: &mut OperationIds,
    ) -> u64 {
        let DataStage::Idle = self.data else { return 0 };
        let number = segments.partition_point(|segment| segment.end() <= self.synced);
        let Some(segment) = segments.get(number) else { return 0 };
        let from = self.synced;
        assert_eq!(from, segment.disk_end(), "a write begins where the file ends");
        let rewritten = self.rewrites(segments);
        let with_partial_block = rewritten.is_some_and(|rewritten| rewritten < number);
        let mut job = Job { with_partial_block, ..job(number, segment, from, budget) };
        let lists = plan_lists(&self.places, segment, tail, &mut job);
        let mut start = |action| self.data_operations.start(DATA, action, effects, ids);
        let mut slices = Vec::new();
        if with_partial_block {
            let before = &segments[number - 1];
            let offset = before.disk_bytes - self.partial_block.len() as u64;
            start(DiskAction::Write { file: before.log_file(), offset, slices: vec![self.partial_block.clone()] });
        } else if rewritten.is_some() {
            slices.push(self.partial_block.clone());
        }
        let offset = from - segment.start - slices.iter().map(|partial_block| partial_block.len() as u64).sum::<u64>();
        if lists.is_empty() {
            slices.extend(tail.slices(from..job.target));
            self.next_partial_block = partial_block(&slices, job.target - segment.start);
            start(DiskAction::Write { file: segment.log_file(), offset, slices });
        } else {
            self.next_partial_block = Bytes::new();
            if job.new_file {
                // Every segment has a `.log`, even if it stays empty.
                start(DiskAction::Write { file: segment.log_file(), offset: 0, slices: Vec::new() });
            }
        }
        if job.new_file {
            let header = checksums::encode_header(self.group, segment.base, segment.discarded);
            start(DiskAction::Write { file: segment.checksum_file(), offset: 0, slices: vec![header] });
        }
        if let Some(files) = job.refers_to {
            sometimes!(FlushRefers);
            start(begin_references(&mut segments[number], files, lists));
        }
        self.data = DataStage::Writing { job, full: false };
        job.target - from
    }

    fn sync_data(&mut self, segments: &[Segment], effects: &mut Effects, ids: &mut OperationIds) {
        let DataStage::Writing { job, .. } = self.data else { return };
        if !self.data_operations.is_empty() {
            return;
        }
        let segment = &segments[job.segment];
        let mut start = |action| self.data_operations.start(DATA, action, effects, ids);
        if job.refers_to.is_some() {
            start(DiskAction::Sync { file: segment.id().file(SegmentFile::References) });
            if segment.lists() == 0 && !job.new_file {
                start(DiskAction::SyncDirectory { directory: Directory::Group(self.group) });
            }
        }
        if job.refers_to.is_none() || job.new_file {
            start(sync_of(segment));
        }
        if job.with_partial_block {
            start(sync_of(&segments[job.segment - 1]));
        }
        if job.new_file {
            start(DiskAction::Sync { file: segment.checksum_file() });
            start(DiskAction::SyncDirectory { directory: Directory::Group(self.group) });
            if !self.directories_synced {
                start(DiskAction::SyncDirectory { directory: Directory::Groups });
                start(DiskAction::SyncDirectory { directory: Directory::Root });
            }
        }
        self.data = DataStage::Syncing(job);
    }

    fn write_entries(&mut self, segments: &[Segment], effects: &mut Effects, ids: &mut OperationIds) {
        let ChecksumStage::Idle = self.checksum_stage else { return };
        // Checksum files are completed in order, so only the first segment without a closing entry can get new entries.
        let number = segments.partition_point(|segment| segment.proven_closing.is_some());
        let Some(segment) = segments.get(number) else { return };
        if self.may_be_torn && segment.rolled && segment.disk_end() == self.synced {
            // A closed segment must be fully durable, so wait until its last block is rewritten.
            return;
        }
        let (entries, closing) = segment.unproven(self.prove_chunks);
        if entries.is_empty() {
            return;
        }
        let chunks = entries.len() - usize::from(closing.is_some());
        let slice: Bytes = checksums::encode_entries(self.group, segment.base, segment.proven_chunks, &entries);
        let offset = checksums::entry_offset(segment.proven_chunks);
        let action = DiskAction::Write { file: segment.checksum_file(), offset, slices: vec![slice] };
        self.checksum_operations.start(CHECKSUMS, action, effects, ids);
        self.checksum_stage = ChecksumStage::Writing(Entries { segment: number, chunks, closing });
    }

    fn sync_entries(&mut self, segments: &[Segment], effects: &mut Effects, ids: &mut OperationIds) {
        let ChecksumStage::Writing(entries) = self.checksum_stage else { return };
        if !self.checksum_operations.is_empty() {
            return;
        }
        let file = segments[entries.segment].checksum_file();
        self.checksum_operations.start(CHECKSUMS, DiskAction::Sync { file }, effects, ids);
        self.checksum_stage = ChecksumStage::Syncing(entries);
    }

    /// Completes an operation. Call [`Writeback::poll`] afterwards.
    pub(crate) fn handle(&mut self, segments: &mut [Segment], id: OperationId, result: DiskResult) -> Result<(), Exit> {
        if id.issuer == DATA {
            let operation = self.data_operations.take(id);
            match (&mut self.data, result) {
                (DataStage::Writing { full, .. }, Err(DiskError::Full)) => *full = true,
                (DataStage::Idle | DataStage::Writing { .. } | DataStage::Syncing(_), result) => {
                    operation.check(result)?;
                }
            }
            if self.data_operations.is_empty() {
                self.data_step_done(segments);
            }
            return Ok(());
        }
        let operation = self.checksum_operations.take(id);
        match (&self.checksum_stage, result) {
            (ChecksumStage::Writing(_), Err(DiskError::Full)) => {
                self.disk_full = true;
                self.checksum_stage = ChecksumStage::Idle;
            }
            (ChecksumStage::Idle | ChecksumStage::Writing(_) | ChecksumStage::Syncing(_), result) => {
                operation.check(result)?;
                self.entries_step_done(segments);
            }
        }
        Ok(())
    }

    /// Completes an operation of a removed log, without starting another.
    pub(crate) fn abandon(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        let operation =
            if id.issuer == DATA { self.data_operations.take(id) } else { self.checksum_operations.take(id) };
        match result {
            Err(DiskError::Full) => Ok(()),
            result => operation.check(result).map(drop),
        }
    }

    fn data_step_done(&mut self, segments: &mut [Segment]) {
        match self.data {
            DataStage::Idle => unreachable!("an idle segment writer has no operation in flight"),
            // A partial write is harmless, because the retry writes the same bytes.
            DataStage::Writing { full: true, .. } => {
                self.disk_full = true;
                self.data = DataStage::Idle;
            }
            DataStage::Writing { full: false, .. } => self.disk_full = false,
            DataStage::Syncing(job) => {
                let segment = &mut segments[job.segment];
                segment.synced(job.target - segment.start, job.rest_crc);
                segment.created = true;
                if job.refers_to.is_some() {
                    let references =
                        segment.references.as_mut().expect("a flush that refers has set the range of its segment");
                    references.lists = stripes_in(job.target - segment.start);
                    references.stripes += stripes_in(job.target - self.synced);
                }
                self.places.forget_flushed(job.target);
                self.directories_synced = true;
                self.synced = job.target;
                self.partial_block = std::mem::take(&mut self.next_partial_block);
                self.may_be_torn = false;
                self.data = DataStage::Idle;
            }
        }
    }

    fn entries_step_done(&mut self, segments: &mut [Segment]) {
        if let ChecksumStage::Syncing(entries) = self.checksum_stage {
            let segment = &mut segments[entries.segment];
            segment.proven_chunks += entries.chunks;
            segment.proven_closing = entries.closing;
            self.checksum_stage = ChecksumStage::Idle;
        }
    }
}

/// Plans a flush of about `budget` bytes. It ends at a chunk boundary or the segment's end, where the CRC is known.
fn job(number: usize, segment: &Segment, from: Position, budget: usize) -> Job {
    let budget = budget.min(SEGMENT_WRITE_BYTES_MAX) as u64;
    let rest = segment.end() - from;
    let begin = from - segment.start;
    let (target, rest_crc) = if rest <= budget {
        (segment.end(), segment.rest().crc)
    } else {
        let boundary = ((begin + budget) / chunk_size()).max(begin / chunk_size() + 1) * chunk_size();
        if boundary >= segment.bytes { (segment.end(), segment.rest().crc) } else { (segment.start + boundary, 0) }
    };
    Job { segment: number, target, rest_crc, new_file: !segment.created, with_partial_block: false, refers_to: None }
}

/// Shortens a flush so that it only refers or only copies. Returns its lists, or none if it copies.
fn plan_lists(places: &Places, segment: &Segment, tail: &mut Tail, job: &mut Job) -> Vec<EncodedList> {
    let mut lists = Vec::new();
    if places.is_empty() {
        return lists;
    }
    let first = segment.disk_bytes / stripe_size();
    let target = job.target - segment.start;
    if segment.disk_bytes.is_multiple_of(stripe_size()) {
        lists.extend((first..target / stripe_size()).map_while(|stripe| places.list(segment, tail, stripe)));
    }
    let end = if lists.is_empty() {
        // The copy stops where the next flush can refer, or may do so once more batches have come.
        let may_refer = |stripe: &u64| {
            let is_growing = !segment.rolled && (stripe + 1) * stripe_size() > segment.bytes;
            is_growing || places.list(segment, tail, *stripe).is_some()
        };
        (first + 1..target.div_ceil(stripe_size())).find(may_refer)
    } else {
        Some(first + lists.len() as u64)
    };
    if let Some(stripe) = end {
        job.target = segment.start + stripe * stripe_size();
        job.rest_crc = 0;
    }
    job.refers_to = lists.iter().map(|list| list.files).reduce(FileRange::join);
    lists
}

/// Returns the write of the lists. The segment's range grows now, because the WAL may release `files` before the sync.
fn begin_references(segment: &mut Segment, files: FileRange, lists: Vec<EncodedList>) -> DiskAction {
    let first = References { files, lists: 0, stripes: 0, since: lists[0].since };
    let references = segment.references.get_or_insert(first);
    references.files = references.files.join(files);

    let copied = u64::from(segment.lists())..segment.disk_bytes / stripe_size();
    let offset = list_offset(copied.start);
    let empty = copied.map(|stripe| List::default().encode(segment.id(), stripe).expect("an empty list fits"));
    let slices = empty.chain(lists.into_iter().map(|list| list.block)).collect();
    DiskAction::Write { file: segment.id().file(SegmentFile::References), offset, slices }
}

fn stripes_in(bytes: u64) -> u32 {
    u32::try_from(bytes / stripe_size()).expect("a segment is smaller than 4 GiB")
}
