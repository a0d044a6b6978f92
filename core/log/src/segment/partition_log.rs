//! A partition's log, which holds the storage components and calls them in order.
//!
//! Invariant: `local_start <= next_offset`, and every byte after the synced position is in the tail.

mod references;

use std::{
    collections::VecDeque,
    ops::{
        ControlFlow::{Break, Continue},
        Range, RangeInclusive,
    },
};

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LeaderEpoch, Offset, OperationId},
    io::{DiskResult, Effects, Exit, FileName, Issuer, LogComponent, OperationIds, SegmentFile},
    limits::{SEGMENT_BYTES_MAX, SEGMENT_FLUSH_BYTES, SEGMENT_SMALL_BYTES, SEGMENTS_SMALL_OWN, SEGMENTS_UNSYNCED_OWN},
    time::Monotonic,
};

use super::{
    compacted::{
        Compacted, CompactedPlan, Compaction, CompactionPolicy, CopyMismatch, Offer, PassResult, PassSettings,
        PassStep, PassWork,
    },
    flush_policy::Unwritten,
    format::{
        AppliedBatch, AppliedImage, Begin, Content, Damage, DamageKind, LogImage, Position, ProvenSegment, ReadError,
        applied_batch, check_header, last_block,
    },
    object::Row,
    removal::Removal,
    repair::{
        ChunkPlan, ChunkRead, DamagedRange, RepairOutcome, RepairPlanner, RepairStep, RepairWriter, ScrubCursor,
        ScrubPlan, Scrubbed, ServeMode, ServePlan, Serving, mark_unread, plan_rescue, read_rescued, rescue_batches,
        serve, still_damaged,
    },
    retention::Retention,
    store::{
        AheadError, ApplyCursor, Batches, Goal, LogSettings, NewBatch, Read, ReadLimits, ReadPlan, ReadResult, Reader,
        Segment, Segments, Tail, Trimming, Writeback, check_ahead, skip_batch,
    },
};

/// The applied batches of one partition. [`PartitionLog::poll`] must be called after each `handle`,
/// and whenever the caller wants bytes written.
#[derive(Debug)]
pub struct PartitionLog {
    settings: LogSettings,
    segments: Segments,
    compacted: Compacted,
    trimming: Trimming,
    /// Segments on disk that WAL replay has not reached yet.
    proven: VecDeque<ProvenSegment>,
    tail: Tail,
    writeback: Writeback,
    repairs: RepairWriter,
    planner: RepairPlanner,
    /// The log start offset, or a later one if the records before it are in tiered storage.
    local_start: Offset,
    /// Set while the state machine is behind the log.
    apply_cursor: Option<ApplyCursor>,
    missing_segments: usize,
    /// Start-up has cut off reference lists.
    has_cut_references: bool,
    /// The partial last block of the bytes replayed so far, until WAL replay passes the end of the segment files.
    replayed_block: Bytes,
    /// With this many unsynced segments, segments roll only by size.
    unsynced_segments_max: usize,
    /// With this many [`PartitionLog::extra_small_segments`], segments roll only by size.
    small_segments_max: usize,
}

impl PartitionLog {
    /// A new partition, without files.
    pub fn new(settings: LogSettings) -> Self {
        Self::with_segments(settings, &LogImage::empty(settings.start), Vec::new(), VecDeque::new())
    }

    /// Adopts the files that recovery found. `gone` lists files of trimmed segments. They are removed only after a new
    /// trim record is durable, because the previous one may be unsynced.
    pub(super) fn adopt_files(&mut self, compacted: Compacted, gone: Vec<FileName>, missing: usize) {
        self.trimming.add(gone);
        (self.compacted, self.missing_segments) = (compacted, missing);
    }

    pub(super) fn with_segments(
        settings: LogSettings,
        image: &LogImage,
        segments: Vec<Segment>,
        proven: VecDeque<ProvenSegment>,
    ) -> Self {
        let synced = segments.last().map_or(image.begin.position, Segment::disk_end);
        let is_closed = segments.last().is_some_and(|last| last.proven_closing.is_some());
        let partial_block = Bytes::copy_from_slice(&image.partial_block);
        let (partial_block, replayed_block) =
            if image.ends_at(synced) { (partial_block, Bytes::new()) } else { (Bytes::new(), partial_block) };
        // A closed segment is fully durable, so its last block needs no rewrite.
        let partial_block = if is_closed { Bytes::new() } else { partial_block };
        let has_files = !segments.is_empty() || !proven.is_empty();
        Self {
            settings: LogSettings { segment_bytes: settings.segment_bytes.min(SEGMENT_BYTES_MAX), ..settings },
            apply_cursor: image.applied.map(|applied| ApplyCursor::restored(applied, image.begin, &segments)),
            segments: Segments::new(image, segments),
            compacted: Compacted::default(),
            trimming: Trimming::default(),
            tail: Tail::default(),
            writeback: Writeback::new(&settings, synced, partial_block, has_files),
            proven,
            repairs: RepairWriter::default(),
            planner: RepairPlanner::default(),
            local_start: image.local_start,
            missing_segments: 0,
            has_cut_references: false,
            replayed_block,
            unsynced_segments_max: SEGMENTS_UNSYNCED_OWN,
            small_segments_max: usize::MAX,
        }
    }

    /// Appends the batches that an image carries.
    pub(super) fn append_tail(&mut self, at: Monotonic, image: &LogImage) -> Result<(), Damage> {
        let last = self.segments.last().map(Segment::checksum_file);
        let mut on_disk = image.overlap as usize;
        for (header, bytes) in image.tail_batches() {
            self.append_from(at, applied_batch(header, &bytes), std::mem::take(&mut on_disk))?;
            // Segment boundaries may differ after a restart, so recompute the applied position.
            if image.applied.is_some_and(|applied| applied.next_offset == self.next_offset()) {
                self.apply_cursor = Some(ApplyCursor::at_end(&self.segments, self.next_offset()));
            }
        }
        match last {
            // Blame the checksum file: its closing entry is the only input that did not come from the checkpoint.
            Some(file) if self.segments.content() != image.content => {
                Err(Damage::whole(file, DamageKind::ChecksumContradiction))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The log's state for a checkpoint. Does no I/O and copies no batch.
    pub fn image(&mut self) -> LogImage {
        self.drop_obsolete();
        let end = self.segments.end();
        let synced = self.writeback.synced().min(end);
        let (begin, next_offset) = if synced == end {
            (end, self.next_offset())
        } else {
            self.tail.batch_at(synced).expect("unsynced batches are in memory")
        };
        let (segments, content_crc) = self.segments.image(synced);
        let partial_block = match segments.last() {
            Some(last) if last.closed => Bytes::new(),
            Some(_) if synced < self.writeback.synced() => self.replayed_block.clone(),
            Some(_) => self.writeback.partial_block().clone(),
            None => Bytes::new(),
        };
        LogImage {
            local_start: self.local_start,
            begin: self.segments.begin(),
            next_offset,
            content_crc,
            content: self.segments.content(),
            segments,
            overlap: u32::try_from(synced - begin).expect("a batch is below 4 GiB"),
            applied: self.apply_cursor.map(|apply_cursor| apply_cursor.image(self.segments.begin(), &self.segments)),
            partial_block,
            tail: self.tail.slices(begin..end),
            only_trimmed: false,
        }
    }

    /// Sets the size and age at which segments roll.
    pub fn limit_segments(&mut self, bytes: u64, milliseconds: i64) {
        self.settings.segment_bytes = bytes.min(SEGMENT_BYTES_MAX);
        self.settings.segment_ms = milliseconds;
    }

    /// Segments that are not on disk, beyond the [`SEGMENTS_UNSYNCED_OWN`] that every log may have.
    pub fn extra_unsynced_segments(&self) -> usize {
        self.unsynced_segments().saturating_sub(SEGMENTS_UNSYNCED_OWN)
    }

    /// Stops rolling by age once [`PartitionLog::extra_unsynced_segments`] reaches `count`. The default is 0.
    pub fn allow_extra_unsynced_segments(&mut self, count: usize) {
        self.unsynced_segments_max = SEGMENTS_UNSYNCED_OWN + count;
    }

    /// The number of segments over the log's allowance: [`SEGMENTS_SMALL_OWN`], plus one per [`SEGMENT_SMALL_BYTES`]
    /// stored.
    pub fn extra_small_segments(&self) -> usize {
        let allowed_by_size =
            usize::try_from((self.bytes() - self.begins().1) / SEGMENT_SMALL_BYTES).unwrap_or(usize::MAX);
        self.segments.len().saturating_sub(SEGMENTS_SMALL_OWN).saturating_sub(allowed_by_size)
    }

    /// Stops rolling by age once [`PartitionLog::extra_small_segments`] reaches `count`. The default is no limit.
    pub fn allow_extra_small_segments(&mut self, count: usize) {
        self.small_segments_max = count;
    }

    fn unsynced_segments(&self) -> usize {
        self.segments.len() - self.segments.partition_point(|segment| segment.end() <= self.writeback.synced())
    }

    pub fn group(&self) -> GroupId {
        self.settings.group
    }

    pub fn local_start(&self) -> Offset {
        self.local_start
    }

    /// The log end offset.
    pub fn next_offset(&self) -> Offset {
        self.segments.next_offset()
    }

    /// The size of all batches ever appended, including deleted ones.
    pub fn bytes(&self) -> u64 {
        self.segments.end().0
    }

    /// The size of the segments and the compacted file.
    pub fn kept_bytes(&self) -> u64 {
        self.segments.end() - self.segments.begin().position + self.compacted.bytes()
    }

    /// Bounds the size of the segments' batches from `offset` on.
    pub fn bytes_from(&self, offset: Offset) -> RangeInclusive<u64> {
        let Some(first) = self.segments_after(offset).first() else { return 0..=0 };
        let ((least, most), later) = (first.bytes_from(offset).into_inner(), self.segments.end() - first.end());
        least + later..=most + later
    }

    /// The end of the last closed segment that ends within `bytes` after `offset`.
    pub fn segment_end_within(&self, offset: Offset, bytes: u64) -> Option<Offset> {
        let (segments, after) = (self.segments_after(offset), *self.bytes_from(offset).end());
        let within = segments.iter().take_while(|it| it.rolled && after - (self.segments.end() - it.end()) <= bytes);
        within.last().map(|segment| segment.next_offset)
    }

    fn segments_after(&self, offset: Offset) -> &[Segment] {
        &self.segments[self.segments.partition_point(|segment| segment.next_offset <= offset)..]
    }

    /// The number of non-empty segment files that were missing at startup.
    pub fn missing_segments(&self) -> usize {
        self.missing_segments
    }

    /// The memory that the tail keeps alive.
    pub fn memory_bytes(&self) -> usize {
        self.tail.bytes()
    }

    /// Bytes that are neither synced nor being written.
    pub fn unwritten_bytes(&self) -> u64 {
        self.unsynced_bytes().saturating_sub(self.writeback.writing())
    }

    /// The input for the flush policy.
    pub fn unwritten(&self) -> Unwritten {
        let repairs = self.writeback.rewrites(&self.segments).is_some_and(|number| {
            let segment = &self.segments[number];
            segment.intact_until(segment.disk_bytes - 1) != u64::MAX
        });
        Unwritten { group: self.group(), bytes: self.unwritten_bytes(), since: self.dirty_since(), repairs }
    }

    pub fn unsynced_bytes(&self) -> u64 {
        self.segments.end().0.saturating_sub(self.writeback.synced().0)
    }

    /// When the oldest unsynced byte was appended, or earlier.
    pub fn dirty_since(&self) -> Option<Monotonic> {
        if self.unsynced_bytes() == 0 { None } else { self.tail.since(self.writeback.synced()) }
    }

    /// Whether enough bytes are unwritten to justify a sync.
    pub fn wants_flush(&self) -> bool {
        self.unwritten_bytes() >= limit!(SegmentFlush, SEGMENT_FLUSH_BYTES) as u64
    }

    /// Whether the last write found the disk full. A poll with a budget retries it.
    pub fn disk_full(&self) -> bool {
        self.writeback.disk_full()
    }

    /// The fingerprint by which replicas are compared.
    pub fn content(&self) -> Content {
        self.segments.content()
    }

    /// The segment files, each with the length that its synced checksums cover.
    pub fn files(&self) -> impl Iterator<Item = (FileName, u64)> {
        self.segments.iter().map(|segment| (segment.log_file(), segment.proven_bytes()))
    }

    /// Appends the next applied batch, or compares it if already stored. After a mismatch the log must not be used.
    pub fn append(&mut self, at: Monotonic, batch: AppliedBatch) -> Result<(), Damage> {
        check_header(&batch);
        assert_eq!(batch.base_offset, self.applied_offset(), "batches are appended without offset gaps");
        self.apply_cursor = match self.apply_cursor {
            Some(ApplyCursor::Before { position, .. }) => skip_batch(&self.segments, &self.settings, position, &batch)?,
            Some(ApplyCursor::Within(mut within)) => {
                within.compare(&self.segments, &batch)?.then_some(ApplyCursor::Within(within))
            }
            None => return self.append_from(at, batch, 0),
        };
        Ok(())
    }

    /// Adds a batch after the last one. Its first `present` bytes are in the last segment already.
    fn append_from(&mut self, at: Monotonic, batch: AppliedBatch, present: usize) -> Result<(), Damage> {
        assert_eq!(batch.base_offset, self.next_offset(), "batches are appended without offset gaps");
        let bytes = batch.header.len() + batch.body.len();
        let last_offset = Offset(batch.base_offset.0 + batch.records - 1);
        // Limit rolling by age: a producer's timestamps could force one file per batch, exhausting syncs and inodes.
        let may_roll_by_age = self.unsynced_segments() < self.unsynced_segments_max
            && self.extra_small_segments() < self.small_segments_max;
        let timestamp = may_roll_by_age.then_some(batch.max_timestamp);
        let rolls = |last: &Segment| last.ends_before(bytes as u64, last_offset, timestamp, &self.settings);
        if present == 0 && self.segments.last().is_none_or(rolls) {
            self.roll();
        }
        let position = self.segments.end() - present as u64;
        let segment = self.segments.append(&batch, present)?;
        if segment.end() > self.writeback.synced() {
            self.replayed_block = Bytes::new();
        } else {
            let in_header = present.min(batch.header.len());
            let (header, body) = (batch.header.slice(in_header..), batch.body.slice(present - in_header..));
            self.replayed_block =
                last_block::partial_block(&[self.replayed_block.clone(), header, body], segment.bytes);
        }
        // Replayed batches that are already on disk need no copy in memory.
        if self.segments.end() > self.writeback.synced() || self.tail.first_offset().is_some() {
            let AppliedBatch { header, body, base_offset, allocation_bytes, is_detached, .. } = batch;
            self.tail.append(NewBatch { header, body, allocation_bytes, is_detached, position, base_offset, at });
        }
        Ok(())
    }

    /// Begins the next segment: the one on disk if there is one, else a new one.
    fn roll(&mut self) {
        let start = self.segments.end();
        let (group, base) = (self.settings.group, self.next_offset());
        self.tail.begin_segment();
        let continues_log = self.proven.front().is_some_and(|proven| proven.base == base);
        let segment = match if continues_log { self.proven.pop_front() } else { None } {
            None => {
                // Files that do not continue the log are leftovers of a removal that a crash interrupted.
                self.discard_proven();
                Segment::new(group, base, start)
            }
            Some(proven) => {
                let segment = Segment::proven(group, proven.base, start, proven.proof);
                self.writeback.adopt(segment.disk_end());
                segment
            }
        };
        self.segments.push(segment);
        self.replayed_block = Bytes::new();
    }

    /// Advances the offset from which this replica keeps batches. [`PartitionLog::trim`] then removes older segments.
    pub fn advance_local_start(&mut self, offset: Offset) {
        assert!(offset <= self.applied_offset(), "the log starts at or before its end");
        self.local_start = self.local_start.max(offset);
    }

    /// Continues pending disk work, and starts a flush of about `budget` bytes if none is in flight. Returns the bytes
    /// in that flush.
    pub fn poll(&mut self, budget: usize, effects: &mut Effects, ids: &mut OperationIds) -> u64 {
        assert!(self.local_start <= self.next_offset(), "the log starts at or before its end");
        assert!(self.writeback.synced() >= self.segments.begin().position, "removed segments are not written");
        self.trimming.poll(effects, ids);
        self.compacted.poll(effects, ids);
        // A file that is being removed may have the name of the next segment.
        let budget = if self.trimming.holds_writes() { 0 } else { budget };
        let bytes = self.writeback.poll(&mut self.segments, &mut self.tail, budget, effects, ids);
        self.repairs.poll(self.settings.group, &self.segments, effects, ids);
        bytes
    }

    /// Completes an operation that [`PartitionLog::poll`] issued.
    pub fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<(), Exit> {
        let Issuer::Log(component) = id.issuer else { unreachable!("a log gets only the results of its operations") };
        match component {
            LogComponent::SegmentData | LogComponent::SegmentChecksums => {
                self.writeback.handle(&mut self.segments, id, result)
            }
            LogComponent::Repair => self.repairs.handle(&mut self.segments, id, result),
            LogComponent::Trimming => self.trimming.handle(id, result),
            LogComponent::Compaction(file) => self.compacted.handle(file, id, result),
        }
    }

    /// Whether a write or sync is in flight.
    pub fn is_writing(&self) -> bool {
        self.writeback.in_flight()
    }

    /// Frees the oldest batches that are on disk until at most `keep` bytes of memory are held.
    pub fn release(&mut self, keep: usize) {
        self.tail.release(self.writeback.synced(), keep);
    }

    /// Reads batches from `read.from` on, skipping compacted offsets and fillers. Batches in memory are not copied.
    pub fn read(&mut self, mut read: Read) -> ReadResult {
        if read.from < self.local_start || read.from > self.next_offset() {
            return ReadResult::OutOfRange;
        }
        if let Some(batches) = read_rescued(&self.segments, &self.compacted, &mut read) {
            return ReadResult::Ready(batches);
        }
        self.search(read.from, Goal::Batches(self.limits(read)))
    }

    /// Like [`PartitionLog::read`], for state transfer: returns fillers, and ignores compaction and the local start.
    pub fn read_kept(&mut self, read: Read) -> ReadResult {
        if read.from < self.segments.begin().offset || read.from > self.next_offset() {
            return ReadResult::OutOfRange;
        }
        let goal = Goal::Batches(ReadLimits { skips_fillers: false, ..self.limits(read) });
        self.reader().search(read.from, goal)
    }

    fn limits(&self, read: Read) -> ReadLimits {
        let Read { upper, max_bytes, at_least_one, .. } = read;
        ReadLimits { upper: upper.min(self.next_offset()), max_bytes, at_least_one, skips_fillers: true }
    }

    fn reader(&mut self) -> Reader<'_> {
        Reader { segments: &mut self.segments, tail: &mut self.tail }
    }

    /// Reads the first batch in `from..upper` whose maximum timestamp is at least `timestamp`. If the batch's header
    /// overstates its records' timestamps, the caller must search again after that batch.
    pub fn find_timestamp(&mut self, from: Offset, upper: Offset, timestamp: i64) -> ReadResult {
        self.search(from.max(self.local_start), Goal::Timestamp { timestamp, upper: upper.min(self.next_offset()) })
    }

    /// The largest timestamp, and the base offset of the first batch that has it. If `from` lies within a segment,
    /// that batch may already be deleted, and the timestamp is then only an upper bound.
    pub fn max_timestamp(&self, from: Offset) -> Option<(i64, Offset)> {
        let from = from.max(self.local_start);
        let read_from = from.max(self.compacted.until());
        let kept = self.segments.iter().filter(|segment| segment.next_offset > read_from);
        let compacted = self.compacted.max_timestamp(from);
        compacted
            .into_iter()
            .chain(kept.filter_map(|segment| segment.max_timestamp))
            .reduce(|best, next| if next.0 > best.0 { next } else { best })
    }

    /// Extracts the batches from a completed read. Returns `NeedsDisk` if another read is required.
    pub fn complete_read(&mut self, plan: ReadPlan, result: DiskResult) -> Result<ReadResult, ReadError> {
        if let FileName::Compacted { .. } = plan.file {
            return Ok(match self.compacted.complete_read(&plan, result)? {
                Break(found) => found,
                Continue(next) => self.search(next, plan.goal),
            });
        }
        self.segments.unpin(plan.file);
        let scanned =
            plan.scan(result).inspect_err(|error| mark_unread(&mut self.segments, &self.repairs, &plan, error))?;
        self.reader().resume(&plan, scanned)
    }

    /// Releases the file pinned by a read plan that was not executed, or whose result is not needed.
    pub fn cancel_read(&mut self, plan: ReadPlan) {
        match plan.file {
            FileName::Compacted { .. } => self.compacted.unpin(plan.file),
            file => self.segments.unpin(file),
        }
    }

    /// The number of reads in flight.
    fn reads(&self) -> usize {
        self.segments.iter().map(|segment| segment.reads).sum::<usize>() + self.compacted.reads()
    }

    /// Closes the log and removes its files once no operation is in flight.
    pub fn remove(self) -> Removal {
        let reads = self.reads();
        let Self { settings, segments, writeback, repairs, mut trimming, mut compacted, .. } = self;
        trimming.add_segments(&segments);
        compacted.abandon();
        Removal::after(settings.group, writeback, repairs, trimming, compacted, reads)
    }

    /// The next offset to apply. Below [`PartitionLog::next_offset`] if batches were appended by a state transfer.
    pub fn applied_offset(&self) -> Offset {
        self.apply_cursor.map_or(self.next_offset(), |apply_cursor| apply_cursor.next_offset())
    }

    /// The partition position of [`PartitionLog::applied_offset`].
    pub fn applied_bytes(&self) -> u64 {
        self.apply_cursor
            .map_or(self.bytes(), |apply_cursor| apply_cursor.image(self.segments.begin(), &self.segments).position)
    }

    /// Moves the applied position to an installed snapshot's. False, with no change, if the log cannot continue there.
    #[must_use]
    pub fn applied_to(&mut self, next_offset: Offset, position: u64) -> bool {
        if next_offset == self.next_offset() {
            self.apply_cursor = None;
            return true;
        }
        let applied = AppliedImage { next_offset, position, rest_crc: None };
        // If the snapshot ends before the first segment starts, the batches in between are missing.
        let ApplyCursor::Within(within) = ApplyCursor::restored(applied, self.segments.begin(), &self.segments) else {
            return false;
        };
        // Apply will compare its batches with all later segments, so their checksums must be in memory.
        let is_known =
            self.segments.get(within.segment..).is_some_and(|rest| rest.iter().all(|segment| segment.is_loaded));
        if next_offset > self.next_offset() || position >= self.bytes() || !is_known {
            return false;
        }
        self.apply_cursor = Some(ApplyCursor::Within(within));
        true
    }

    /// Appends a state transfer's batches, or none if any is invalid. Returns the new log end offset.
    pub fn append_ahead(&mut self, at: Monotonic, bytes: &Bytes) -> Result<Offset, AheadError> {
        let batches = check_ahead(&self.segments, bytes)?;
        for (header, bytes) in batches {
            let apply_cursor =
                self.apply_cursor.unwrap_or_else(|| ApplyCursor::at_end(&self.segments, self.next_offset()));
            self.append_from(at, applied_batch(header, &bytes), 0)?;
            self.apply_cursor = Some(apply_cursor);
        }
        Ok(self.next_offset())
    }

    /// The offset and partition position of the first stored batch, or of the log's end.
    pub fn begins(&self) -> (Offset, u64) {
        (self.segments.begin().offset, self.segments.begin().position.0)
    }

    /// Drops leading segments that are obsolete and not in use. Returns the new start ([`PartitionLog::begins`]) if a
    /// WAL trim record must precede the files' removal. Call [`PartitionLog::trim_recorded`] once it is durable.
    pub fn trim(&mut self) -> Option<(Offset, u64)> {
        self.drop_obsolete();
        self.trimming.wants_record().then(|| self.begins())
    }

    fn drop_obsolete(&mut self) {
        self.compacted.forget_before(self.local_start, self.segments.begin().offset);
        let count = (0..self.segments.len()).take_while(|number| self.is_obsolete(*number)).count();
        if count == 0 {
            return;
        }
        sometimes!(SegmentsTrimmed);
        let gone = self.segments.remove_front(count);
        if self.writeback.synced() < self.segments.begin().position {
            self.writeback.adopt(self.segments.begin().position);
        }
        self.writeback.segments_removed(count);
        self.repairs.segments_removed(count);
        self.planner.segments_removed(count);
        if let Some(ApplyCursor::Within(within)) = &mut self.apply_cursor {
            within.segments_removed(count);
        }
        self.trimming.add_segments(&gone);
    }

    fn is_obsolete(&self, number: usize) -> bool {
        let segment = &self.segments[number];
        let is_free =
            segment.next_offset <= self.needed_from() && segment.reads == 0 && !self.repairs.targets_segment(number);
        // Unflushed bytes of an obsolete segment are never written.
        let is_over = segment.proven_closing.is_some() || self.proven.is_empty() && self.writeback.is_idle();
        is_free && is_over && segment.bytes >= segment.disk_bytes
    }

    /// The lowest offset that is still read from segments.
    fn needed_from(&self) -> Offset {
        let compacted = if self.compacted.damaged_chunks() == 0 { self.compacted.until() } else { Offset(0) };
        // Compacted segments stay until apply has passed them.
        if compacted <= self.applied_offset() { self.local_start.max(compacted) } else { self.local_start }
    }

    /// Reports that the trim record for `begin` is durable. Call [`PartitionLog::poll`] afterwards.
    pub fn trim_recorded(&mut self, begin: Offset) {
        self.trimming.recorded(begin);
    }

    /// Whether obsolete segments wait for another [`PartitionLog::trim`].
    pub fn holds_old_segments(&self) -> bool {
        self.trimming.waits_for_record()
            || self.segments.first().is_some_and(|first| first.next_offset <= self.needed_from())
    }

    /// Whether no read, flush or repair is in progress.
    pub fn is_quiescent(&self) -> bool {
        self.reads() == 0 && self.repairs.is_idle() && self.writeback.is_idle() && !self.trimming.holds_writes()
    }

    /// Drops all segments and restarts the log at a later offset and position, because peers have deleted the batches
    /// up to there. Applied batches below that offset are skipped. Requires [`PartitionLog::is_quiescent`].
    pub fn begin_at(&mut self, offset: Offset, position: u64) {
        assert!(self.is_quiescent(), "a log is reset only while no disk work is in flight");
        assert!(offset > self.next_offset() && position > self.bytes(), "a log is reset only past its end");
        self.compacted.abandon();
        let apply_cursor =
            ApplyCursor::Before { next_offset: self.applied_offset(), position: Position(self.applied_bytes()) };
        self.discard_proven();
        self.trimming.add_segments(&self.segments);
        let position = Position(position);
        self.segments.reset(Begin { offset, position, counted: position });
        self.tail = Tail::default();
        self.writeback = Writeback::new(&self.settings, position, Bytes::new(), true);
        self.planner = RepairPlanner::default();
        self.apply_cursor = Some(apply_cursor);
    }

    /// Removes the segments that replay never reached. No checkpoint lists them, and new files may reuse their names.
    fn discard_proven(&mut self) {
        let group = self.settings.group;
        let unlisted = self.proven.drain(..).flat_map(|proven| {
            [SegmentFile::Log, SegmentFile::Checksums].map(|kind| FileName::Segment { group, base: proven.base, kind })
        });
        self.trimming.add_obsolete(unlisted);
    }

    /// Panics unless the segments and the tail have no gaps, and their counters are right.
    pub fn assert_invariants(&self) {
        self.tail.assert_invariants();
        for (segment, next) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            let continues = segment.start + segment.bytes == next.start && segment.next_offset <= next.base;
            assert!(segment.rolled && continues, "segment {} ends where the next one begins", segment.base);
        }
    }

    /// The first offset that retention keeps, at least `start`. Records in segments without timestamps expire below
    /// `untimed_until`, even mid-segment, because such segments never roll by age. `tiered` counts in place of the
    /// segments, as far as it reaches.
    pub fn start_to_keep(&self, retention: Retention, start: Offset, tiered: &[Row], untimed_until: Offset) -> Offset {
        retention.start_to_keep(&self.segments, &self.compacted, tiered, start, untimed_until)
    }

    /// Memory that the indexes and checksums of its segments take.
    pub fn index_bytes(&self) -> usize {
        self.segments.iter().map(Segment::index_bytes).sum()
    }

    fn evictable(&mut self) -> impl Iterator<Item = &mut Segment> {
        let is_idle = self.repairs.is_idle() && self.planner.is_idle();
        self.segments.evictable(self.applied_offset()).filter(move |_| is_idle)
    }

    /// As [`PartitionLog::begins`], but after any discarded bytes: the first batch that another replica can get.
    pub fn served_from(&self) -> (Offset, u64) {
        let needed_from = self.needed_from();
        let old = self.segments.iter().take_while(|segment| segment.first_offset() <= needed_from);
        old.filter(|segment| segment.discarded.file_pos > 0).last().map_or(self.begins(), |segment| {
            (segment.first_offset(), segment.start.0 + u64::from(segment.discarded.file_pos))
        })
    }

    /// Shrinks the damaged `range` to skip deleted records at its start. Returns false if it finds no batch
    /// boundary preceded only by deleted records. `peer_begin` is another replica's [`PartitionLog::served_from`].
    pub fn skip_deleted(&self, range: &mut DamagedRange, peer_begin: Option<(Offset, u64)>) -> bool {
        range.skip_deleted(&self.segments, self.needed_from(), peer_begin)
    }

    /// Plans a page-by-page read of the damaged range. `None` if the range is no longer valid.
    pub fn plan_salvage(&mut self, range: &DamagedRange) -> Option<ChunkPlan> {
        range.plan_salvage(&mut self.segments)
    }

    /// Verifies the chunks that were read and marks damaged ones.
    pub fn complete_chunks(&mut self, plan: ChunkPlan, result: DiskResult) -> ChunkRead {
        plan.complete(&mut self.segments, &self.repairs, result)
    }

    /// Like [`PartitionLog::complete_chunks`], but also for page-by-page reads. `Err` has the next read.
    #[expect(clippy::result_large_err, reason = "the plan moves once for each read of the disk")]
    pub fn complete_piece(&mut self, plan: ChunkPlan, result: DiskResult) -> Result<ChunkRead, ChunkPlan> {
        plan.complete_piece(&mut self.segments, &self.repairs, result)
    }

    /// Reads bytes at a partition position for another replica's repair.
    pub fn serve(&mut self, position: u64, length: usize, mode: ServeMode) -> Serving {
        serve(&mut self.segments, &mut self.tail, position, length, mode)
    }

    /// Continues [`PartitionLog::serve`] with the result of its read.
    pub fn complete_serve(&mut self, plan: ServePlan, result: DiskResult) -> Serving {
        match plan {
            ServePlan::LoadChecksums { plan, position, length, mode } => match self.complete_read(plan, result) {
                Ok(ReadResult::Empty) => self.serve(position, length, mode),
                Ok(ReadResult::Ready(_) | ReadResult::NeedsDisk(_) | ReadResult::OutOfRange | ReadResult::Damaged) => {
                    unreachable!("a read of a checksum file returns no batches")
                }
                Err(_) => Serving::Unavailable,
            },
            ServePlan::Chunks { plan, position, length, mode } => match self.complete_piece(plan, result) {
                Ok(read) => read.served(&self.segments, &mut self.tail, position, length, mode),
                Err(plan) => Serving::NeedsDisk(ServePlan::Chunks { plan, position, length, mode }),
            },
        }
    }

    /// Releases the file pinned by a plan that was not executed.
    pub fn cancel_serve(&mut self, plan: ServePlan) {
        self.segments.unpin(plan.file());
    }

    /// Whether any segment has known damage.
    pub fn is_damaged(&self) -> bool {
        self.segments.iter().any(|segment| !segment.marks.is_empty())
    }

    /// The number of chunks that are marked as damaged.
    pub fn damaged_chunks(&self) -> usize {
        self.segments.iter().map(|segment| segment.marks.chunks()).sum::<usize>() + self.compacted.damaged_chunks()
    }

    /// Whether a repair write is in progress.
    pub fn is_repairing(&self) -> bool {
        !self.repairs.is_idle()
    }

    /// Whether the last repair found the disk full. Nothing was repaired then.
    pub fn repair_found_disk_full(&self) -> bool {
        self.repairs.disk_full()
    }

    /// Plans the next repair step from partition position `from`, wrapping around. The order is: chunks with a known
    /// checksum, lost checksums, then chunks that lost both.
    pub fn plan_repair(&mut self, from: u64) -> RepairStep {
        self.planner.plan_repair(&mut self.segments, &mut self.repairs, from)
    }

    /// Continues a checksum rebuild. Returns the number of rebuilt entries when it ends.
    pub fn complete_rebuild(&mut self, plan: ChunkPlan, result: DiskResult) -> Option<usize> {
        self.planner.complete_rebuild(&mut self.segments, &self.repairs, plan, result)
    }

    /// The first range that is still damaged after a reread.
    pub fn still_damaged(&self, read: &ChunkRead) -> Option<DamagedRange> {
        still_damaged(&self.segments, read)
    }

    /// Verifies a fetched copy of the damaged range and writes it. If the local checksum is lost, two copies must
    /// agree, unless `is_only_copy` is set: the sender is the only other replica, and has verified its copy.
    pub fn install_repair(&mut self, range: &DamagedRange, bytes: &Bytes, is_only_copy: bool) -> RepairOutcome {
        range.install_repair(&mut self.segments, &mut self.repairs, bytes, is_only_copy)
    }

    /// The offsets that may be unreadable until `range` is repaired.
    pub fn offsets_of(&self, range: &DamagedRange) -> Option<Range<Offset>> {
        let segment = &self.segments[self.segments.segment_at(range.position)?];
        let (first, end) = segment.span(&range.chunks);
        Some(first.offset..end.offset)
    }

    /// Assembles the range from its damaged copies. `None` if the result fails the checksums.
    pub fn merge(&self, range: &DamagedRange) -> Option<Bytes> {
        range.merge(&self.segments)
    }

    /// The read for [`PartitionLog::rescue`]. `None` if a rescue is impossible or would find nothing new.
    pub fn plan_rescue(&mut self, range: &DamagedRange) -> Option<ChunkPlan> {
        plan_rescue(&mut self.segments, range)
    }

    /// Keeps in memory the damaged range's batches that are intact in some copy, and deducts their size from `budget`.
    /// Returns the offsets that remain unreadable, or `None` if the segment changed during the read.
    pub fn rescue(
        &mut self,
        range: &DamagedRange,
        read: &ChunkRead,
        epoch_at: impl Fn(Offset) -> Option<LeaderEpoch>,
        budget: &mut usize,
    ) -> Option<Vec<Range<Offset>>> {
        rescue_batches(&mut self.segments, &mut self.tail, self.local_start, range, read, epoch_at, budget)
    }

    /// The next scrub read, or `None` when the log is done.
    pub fn scrub(&mut self, cursor: &mut ScrubCursor) -> Option<ScrubPlan> {
        cursor.next_read(&mut self.segments, &mut self.compacted)
    }

    /// Verifies a scrub read and advances the cursor.
    pub fn complete_scrub(&mut self, cursor: &mut ScrubCursor, plan: ScrubPlan, result: DiskResult) -> Scrubbed {
        cursor.complete(&mut self.segments, &self.repairs, &mut self.compacted, plan, result)
    }

    /// The CRC of the segment with exactly this position and size, if a scrub found it intact.
    pub fn digest(&self, position: u64, bytes: u64) -> Option<u32> {
        self.segments.digest(position, bytes)
    }

    /// Everything before this offset is compacted here.
    pub fn compacted_until(&self) -> Offset {
        self.compacted.until()
    }

    /// Whether a compaction pass or copy is in progress.
    pub fn is_compacting(&self) -> bool {
        self.compacted.is_compacting()
    }

    /// Abandons the compaction pass or copy in progress.
    pub fn abandon_compaction(&mut self) {
        self.compacted.abandon();
    }

    /// Abandons a pass that hit damage. Peers may have compacted those segments, so this log may copy their file.
    pub fn abandon_damaged_pass(&mut self, target: Compaction) {
        self.compacted.abandon_damaged_pass(target);
    }

    /// Set if this log must copy a peer's compacted file that reaches at least this offset.
    pub fn missing_before(&self) -> Option<Offset> {
        self.compacted.missing_before(&self.segments, self.local_start)
    }

    /// Whether this log has all records from `local_start` on.
    pub fn reaches_back_to(&self, local_start: Offset) -> bool {
        self.segments.begin().offset <= local_start.max(self.compacted.until())
    }

    /// Records that a complete replica has no records below this offset.
    pub fn set_deleted_before(&mut self, offset: Offset) {
        self.compacted.set_deleted_before(offset);
    }

    /// Clears the compacted file's damage marks when no peer has a copy, so the next read checks again.
    pub fn forget_compacted_damage(&mut self) {
        self.compacted.forget_damage();
    }

    /// Offers the compacted file to another replica, if it reaches `before`.
    pub fn offer(&self, before: Offset) -> Option<Offer> {
        self.compacted.offer(before)
    }

    /// Expires the copies that peers have abandoned. Returns whether files can now be removed.
    pub fn forget_offers(&mut self, now: Monotonic) -> bool {
        self.compacted.forget_offers(now)
    }

    /// Starts to copy a peer's compacted file. Panics if a pass or copy is in progress.
    pub fn begin_copy(&mut self, offer: Offer) {
        self.compacted.begin_copy(&self.settings, offer);
    }

    /// The bytes copied so far. `None` without a copy, or while it waits for the disk.
    pub fn copied(&self) -> Option<u64> {
        self.compacted.copied()
    }

    /// Appends received bytes to the copy.
    pub fn copy(&mut self, bytes: Bytes) -> Result<(), CopyMismatch> {
        self.compacted.copy(bytes)
    }

    /// Bytes of the segments before `until` that are not compacted here.
    pub fn uncompacted_bytes(&self, until: Offset) -> u64 {
        let done = self.compacted.until().max(self.local_start);
        let before = self.segments.iter().take_while(|segment| segment.base.max(done) < until);
        before.filter(|segment| segment.next_offset > done).map(|segment| segment.bytes).sum()
    }

    /// The offset to compact up to, or `None` if compaction is not due.
    pub fn compaction_due(&self, policy: CompactionPolicy) -> Option<Offset> {
        self.compacted.compaction_due(&self.segments, self.local_start, policy)
    }

    /// Starts a compaction pass. Apply must have passed `target.until`, and no records may be missing.
    pub fn begin_pass(&mut self, target: Compaction, settings: PassSettings) {
        self.compacted.begin_pass(&self.settings, self.local_start, target, settings);
    }

    /// Returns the compaction pass's next step. Call after each step, and after each disk operation that it waits for.
    pub fn advance_pass(&mut self) -> PassStep {
        match self.compacted.next_step(self.local_start) {
            Break(step) => step,
            Continue(read) => PassStep::Read(self.read(read)),
        }
    }

    /// Feeds the requested batches to the pass. `None` if it was abandoned.
    pub fn feed_pass(&mut self, batches: Batches) -> Option<PassWork> {
        self.compacted.pass_work(self.local_start, batches.slices)
    }

    /// Takes the result of [`PassWork::run`]; [`PartitionLog::poll`] must follow.
    pub fn complete_step(&mut self, result: PassResult) {
        self.compacted.complete_step(&self.settings, result);
    }

    /// Searches the compacted file, then the segments.
    fn search(&mut self, from: Offset, goal: Goal) -> ReadResult {
        let until = self.compacted.until();
        if from < until
            && let Some(result) = self.compacted.search_file(from, 0, goal)
        {
            // If the compacted file is damaged, do not fall back to segments: they still hold aborted batches, which
            // readers do not expect in the compacted range.
            return result;
        }
        let from = from.max(until);
        if from < self.segments.begin().offset { ReadResult::Damaged } else { self.reader().search(from, goal) }
    }

    /// Plans a read of compacted file `number` for another replica. `None` if the file is gone.
    pub fn plan_offered(
        &mut self,
        now: Monotonic,
        number: u64,
        offset: u64,
        bytes_max: usize,
    ) -> Option<CompactedPlan> {
        self.compacted.plan_offered(now, number, offset, bytes_max)
    }

    /// Returns the bytes for another replica, or `None` if they are damaged.
    pub fn complete_offered(&mut self, plan: CompactedPlan, result: DiskResult) -> Option<Bytes> {
        self.compacted.complete_offered(plan, result)
    }
}

/// Evicts the least recently read indexes of these logs, until the evictable ones take at most `budget_bytes`.
pub fn evict_indexes<'a>(logs: impl Iterator<Item = &'a mut PartitionLog>, budget_bytes: usize) {
    let mut segments: Vec<&mut Segment> = logs.flat_map(PartitionLog::evictable).collect();
    segments.sort_by_key(|segment| segment.idle_sweeps);
    let mut bytes = 0;
    for segment in segments {
        bytes += segment.index_bytes();
        segment.idle_sweeps = segment.idle_sweeps.saturating_add(1);
        if bytes > budget_bytes {
            sometimes!(IndexEvicted);
            segment.evict();
        }
    }
}

#[cfg(test)]
impl PartitionLog {
    pub(super) fn segments(&self) -> &Segments {
        &self.segments
    }

    pub(super) fn compacted(&self) -> &Compacted {
        &self.compacted
    }

    pub(super) fn plan_chunks(&mut self, segment: usize, chunks: Range<usize>) -> ChunkPlan {
        ChunkPlan::new(&mut self.segments, segment, chunks)
    }

    pub(super) fn prove_chunks(&mut self, chunks: usize) {
        (self.settings.prove_chunks, self.writeback.prove_chunks) = (chunks, chunks);
    }
}
